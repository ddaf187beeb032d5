//! What is really on the disks of a simulated cluster, whatever servers report: the newest configuration of each region, and which replicas
//! were destroyed. Pure.

use std::collections::{BTreeMap, BTreeSet};

use braid_host::memory_disk::DiskReplica;
use braid_host::{votes_new, votes_old};
use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::Region;

/// Each region as its most advanced peer has applied it. Regions that were merged into others are left out.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OnDiskRegions {
    /// By their ids.
    pub regions: BTreeMap<u64, Region>,
    /// The ids of the regions that were merged into others.
    ended: BTreeSet<u64>,
    /// Peers that were destroyed, by their ids: the region as each had applied it.
    destroyed: BTreeMap<u64, Region>,
}

impl OnDiskRegions {
    /// Adds what these replicas know.
    pub fn add_replicas(&mut self, replicas: Vec<DiskReplica>) {
        for DiskReplica { region, is_gone, destroyed, absorbed } in replicas {
            self.ended.extend(absorbed);
            if let Some(peer) = destroyed {
                self.destroyed.insert(peer.id, region);
            } else if !is_gone && self.regions.get(&region.id).is_none_or(|known| age(known) < age(&region)) {
                self.regions.insert(region.id, region);
            }
        }
        self.regions.retain(|id, _| !self.ended.contains(id));
    }

    /// The regions that have a peer on `store`.
    pub fn regions_on(&self, store: u64) -> impl Iterator<Item = &Region> {
        self.regions.values().filter(move |region| region.peers.iter().any(|peer| peer.store_id == store))
    }

    /// Regions of which a majority of the new or of the old voters is on stores for which `is_away` holds.
    pub fn without_quorum(&self, is_away: impl Fn(u64) -> bool) -> impl Iterator<Item = &Region> {
        self.regions.values().filter(move |region| {
            [votes_new, votes_old].into_iter().any(|votes| {
                let voters = || region.peers.iter().filter(|peer| votes(peer));
                voters().filter(|peer| is_away(peer.store_id)).count() * 2 >= voters().count()
            })
        })
    }

    /// Describes the destroyed replicas that their regions still have.
    pub fn wrongly_destroyed(&self) -> Vec<String> {
        let counts = |(id, last): (&u64, &Region)| {
            let now = self.regions.get(&last.id)?;
            let found = now.peer(PeerId(*id))?;
            // Only learners are removed, and one may apply its removal before the others do.
            let was_learner = last.peer(PeerId(*id)).is_some_and(|peer| peer.learner && !peer.changing);
            if was_learner && age(last) >= age(now) {
                return None;
            }
            let (peer, store, epoch) = (PeerId(*id), StoreId(found.store_id), now.epoch.unwrap_or_default());
            Some(format!("{peer} on {store} was destroyed, and {} at {epoch} counts on it", RegionId(now.id)))
        };
        self.destroyed.iter().filter_map(counts).collect()
    }
}

impl From<Vec<DiskReplica>> for OnDiskRegions {
    fn from(replicas: Vec<DiskReplica>) -> Self {
        let mut truth = Self::default();
        truth.add_replicas(replicas);
        truth
    }
}

/// Orders the configurations of one region.
fn age(region: &Region) -> Option<(u64, u64)> {
    region.epoch.map(|epoch| (epoch.version, epoch.conf_ver))
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{Peer, RegionEpoch};

    use super::*;

    fn replica(id: u64, conf_ver: u64, stores: &[u64]) -> DiskReplica {
        let peers = stores.iter().map(|store| Peer::voter(id * 10 + store, *store)).collect();
        let epoch = Some(RegionEpoch { conf_ver, version: 1 });
        let region = Region { id, epoch, peers, ..Region::default() };
        DiskReplica { region, is_gone: false, destroyed: None, absorbed: Vec::new() }
    }

    fn destroyed(of: DiskReplica, peer: u64) -> DiskReplica {
        DiskReplica { is_gone: true, destroyed: Some(Peer::voter(peer, peer % 10)), ..of }
    }

    #[test]
    fn the_newest_configuration_says_who_counts() {
        let old = replica(7, 1, &[1, 2, 3]);
        let truth = OnDiskRegions::from(vec![old.clone(), replica(7, 3, &[2, 3, 4]), destroyed(old.clone(), 71)]);
        assert_eq!(truth.wrongly_destroyed(), Vec::<String>::new());
        assert_eq!([1, 4].map(|store| truth.regions_on(store).count()), [0, 1]);
        assert_eq!(truth.without_quorum(|store| store <= 2).count(), 0);
        assert_eq!(truth.without_quorum(|store| store <= 3).count(), 1);

        let truth = OnDiskRegions::from(vec![old.clone(), destroyed(old, 71)]);
        assert_eq!(truth.wrongly_destroyed(), ["p71 on s1 was destroyed, and r7 at e1.1 counts on it"]);
    }

    /// Region 7 on four stores, of which the third has a learner, or a voter that is `changing` into one.
    fn with_learner(conf_ver: u64, changing: bool) -> DiskReplica {
        let mut replica = replica(7, conf_ver, &[1, 2, 3, 4]);
        replica.region.peers[2] = Peer { changing, ..Peer::learner(73, 3) };
        replica.region.peers[3].changing = changing;
        replica
    }

    #[test]
    fn only_a_learner_that_is_not_behind_may_be_the_first_to_know_of_its_removal() {
        let is_wrong =
            |others, last| !OnDiskRegions::from(vec![others, destroyed(last, 73)]).wrongly_destroyed().is_empty();
        assert!(!is_wrong(with_learner(4, false), with_learner(4, false)));
        assert!(!is_wrong(with_learner(3, true), with_learner(4, false)));
        assert!(is_wrong(with_learner(5, false), with_learner(4, false)));
        assert!(is_wrong(with_learner(3, true), with_learner(3, true)), "it still votes");
    }

    #[test]
    fn a_region_needs_its_old_voters_until_a_change_has_ended() {
        let lost = |replica| OnDiskRegions::from(vec![replica]).without_quorum(|store| [2, 3].contains(&store)).count();
        assert_eq!([with_learner(3, true), with_learner(4, false)].map(lost), [1, 0]);
    }

    #[test]
    fn a_removal_counts_although_a_power_failure_has_undone_it_on_its_only_disk() {
        let mut truth = OnDiskRegions::from(vec![replica(7, 3, &[2, 3, 4])]);
        truth.add_replicas(vec![replica(7, 1, &[1, 2, 3]), destroyed(replica(7, 1, &[1, 2, 3]), 71)]);
        assert_eq!(truth.wrongly_destroyed(), Vec::<String>::new());
    }

    #[test]
    fn a_region_that_another_one_has_taken_in_counts_on_nobody() {
        let into = DiskReplica { absorbed: vec![7], ..replica(8, 2, &[1, 2, 3]) };
        let truth =
            OnDiskRegions::from(vec![into, replica(7, 1, &[1, 2, 3]), destroyed(replica(7, 1, &[1, 2, 3]), 71)]);
        assert_eq!(truth.regions.keys().collect::<Vec<_>>(), [&8]);
        assert_eq!(truth.wrongly_destroyed(), Vec::<String>::new());
    }
}
