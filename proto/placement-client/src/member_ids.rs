//! Which member answers at which address. Pure.
//!
//! An address does not identify a member: one member may have several, and when its machine is gone, another cluster may get its address.
//! So every answer says which member of which cluster has sent it.

use std::collections::HashMap;

use braid_common::generation::{Generation, GenerationTracker};
use braid_proto::id::ClusterId;
use braid_proto::pb::PlacementHeader;

/// The leader, according to some member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlacementLeaderHint {
    /// Its address, as that member spells it.
    pub(crate) address: String,
    /// Its id; 0: unknown.
    pub(crate) id: u64,
}

/// The members that have answered, by address. There are never more than the addresses of one cluster's members.
#[derive(Debug, Default)]
pub(crate) struct MemberIds {
    /// Only members of this cluster are accepted; invalid: those of any.
    pub(crate) cluster: ClusterId,
    members: HashMap<String, u64>,
    foreign: HashMap<String, ClusterId>,
}

impl MemberIds {
    /// Records which member has answered at `address`.
    ///
    /// # Errors
    /// If it belongs to another cluster.
    pub(crate) fn record_member(&mut self, address: &str, header: &PlacementHeader) -> Result<(), String> {
        let found = ClusterId(header.cluster_id);
        if self.cluster.is_valid() && found.is_valid() && found != self.cluster {
            let why =
                format!("{address} belongs to another cluster, {found}; this process belongs to {}", self.cluster);
            if self.foreign.insert(address.to_owned(), found) != Some(found) {
                tracing::warn!("{why}: skipping the address; correct it, or remove the member that had it");
            }
            return Err(why);
        }
        if !self.foreign.is_empty() {
            self.foreign.remove(address);
        }
        if header.member != 0 && self.members.get(address) != Some(&header.member) {
            self.members.insert(address.to_owned(), header.member);
        }
        Ok(())
    }

    /// Tells `generations` of that of the member at `address`, if it is known to be of this cluster (rule G3).
    ///
    /// # Errors
    /// If its placement does not count.
    pub(crate) fn record_generation(
        &self,
        address: &str,
        header: &PlacementHeader,
        generations: &GenerationTracker,
    ) -> Result<(), String> {
        let generation = Generation(header.generation);
        if generations.is_invalid(address, generation) {
            return Err(format!("{address} was permanently removed, and has recovered a separate placement group"));
        }
        if self.cluster.is_valid() && ClusterId(header.cluster_id) == self.cluster {
            generations.observe(generation);
        }
        match generations.is_past(generation) {
            true => Err(format!("{address} has placement state that predates a recovery")),
            false => Ok(()),
        }
    }

    /// Whether it is known which member is at `address`.
    pub(crate) fn knows(&self, address: &str) -> bool {
        self.members.contains_key(address)
    }

    /// Whether `leader` is the member at `address`, as far as is known.
    pub(crate) fn is_at(&self, address: &str, leader: &PlacementLeaderHint) -> bool {
        leader.address == address || (leader.id != 0 && self.members.get(address) == Some(&leader.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(cluster_id: u64, member: u64) -> PlacementHeader {
        PlacementHeader { cluster_id, member, ..PlacementHeader::default() }
    }

    #[test]
    fn recovery_generation_ignored_from_foreign_or_removed_server() {
        let (mut member_ids, generations) = (MemberIds::default(), GenerationTracker::default());
        let see = |member_ids: &MemberIds, address, cluster, generation| {
            let seen =
                member_ids.record_generation(address, &PlacementHeader { generation, ..of(cluster, 1) }, &generations);
            (seen.is_ok(), generations.newest().0)
        };
        assert_eq!(see(&member_ids, "a:1", 8, 20), (true, 0), "the own cluster is not known yet");
        member_ids.cluster = ClusterId(7);
        generations.set_removed(vec!["b:1".to_owned()]);
        assert_eq!(see(&member_ids, "a:1", 7, 9), (true, 9));
        assert_eq!(see(&member_ids, "b:1", 7, 12), (false, 9));
        assert_eq!(see(&member_ids, "c:1", 7, 1), (false, 9));
    }

    #[test]
    fn a_process_of_another_cluster_is_a_stranger_until_its_address_is_ours_again() {
        let mut member_ids = MemberIds::default();
        assert_eq!(
            member_ids.record_member("a:1", &of(8, 1)),
            Ok(()),
            "before the own cluster is known, any is accepted"
        );
        member_ids.cluster = ClusterId(7);
        assert!(
            member_ids
                .record_member("a:1", &of(8, 1))
                .is_err_and(|why| why.starts_with("a:1 belongs to another cluster"))
        );
        assert_eq!(member_ids.record_member("a:1", &of(7, 2)), Ok(()));
        assert!(member_ids.foreign.is_empty());
        assert_eq!(member_ids.record_member("a:1", &of(0, 0)), Ok(()), "an answer without a cluster is accepted");
    }

    #[test]
    fn a_member_is_the_same_however_its_address_is_spelt() {
        let leader = |address: &str, id| PlacementLeaderHint { address: address.to_owned(), id };
        let mut member_ids = MemberIds::default();
        assert_eq!(member_ids.record_member("localhost:1", &of(7, 3)), Ok(()));
        assert!(member_ids.is_at("localhost:1", &leader("127.0.0.1:1", 3)));
        assert!(!member_ids.is_at("localhost:1", &leader("127.0.0.1:2", 4)));
        assert!(!member_ids.is_at("localhost:1", &leader("127.0.0.1:1", 0)), "the id is unknown");
        assert!(member_ids.is_at("localhost:1", &leader("localhost:1", 0)));
        assert!(!member_ids.is_at("b:1", &leader("a:1", 0)));
    }
}
