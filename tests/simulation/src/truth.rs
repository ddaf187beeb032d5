//! What is really on the disks of a simulated cluster, whatever servers report: the newest configuration of each region, and which replicas
//! were destroyed. Pure, except for [`Truth::of`].

use std::collections::{BTreeMap, BTreeSet};

use braid_host::memory::{MemoryDisk, Replica};
use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::Region;

/// Each region as its most advanced peer has applied it. Regions that were merged into others are left out.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Truth {
    /// By their ids.
    pub regions: BTreeMap<u64, Region>,
    /// Peers that were destroyed, by their ids: the region of each.
    destroyed: BTreeMap<u64, u64>,
}

impl Truth {
    /// Reads these disks.
    pub fn of<'a>(disks: impl Iterator<Item = &'a MemoryDisk>) -> Self {
        Self::from(disks.flat_map(MemoryDisk::replicas).collect::<Vec<_>>())
    }

    /// The regions that have a peer on `store`.
    pub fn count_on(&self, store: u64) -> impl Iterator<Item = &Region> {
        self.regions.values().filter(move |region| region.peers.iter().any(|peer| peer.store_id == store))
    }

    /// Regions of which a majority of voters is on stores for which `is_away` holds.
    pub fn without_quorum(&self, is_away: impl Fn(u64) -> bool) -> impl Iterator<Item = &Region> {
        self.regions.values().filter(move |region| {
            let voters = || region.peers.iter().filter(|peer| !peer.learner);
            voters().filter(|peer| is_away(peer.store_id)).count() * 2 >= voters().count()
        })
    }

    /// Describes the destroyed replicas that their regions still depend on. Not learners: one may apply its removal before the
    /// others do.
    pub fn wrongly_destroyed(&self) -> Vec<String> {
        let counts = |(peer, region): (&u64, &u64)| {
            let now = self.regions.get(region)?;
            let found = now.peers.iter().find(|known| known.id == *peer && !known.learner)?;
            let (peer, store, epoch) = (PeerId(*peer), StoreId(found.store_id), now.epoch.unwrap_or_default());
            Some(format!("{peer} on {store} was destroyed, and {} at {epoch} counts on it", RegionId(*region)))
        };
        self.destroyed.iter().filter_map(counts).collect()
    }
}

impl From<Vec<Replica>> for Truth {
    fn from(replicas: Vec<Replica>) -> Self {
        let ended: BTreeSet<u64> = replicas.iter().flat_map(|replica| &replica.absorbed).copied().collect();
        let destroyed = replicas.iter().filter_map(|replica| Some((replica.destroyed.as_ref()?.id, replica.region.id)));
        let destroyed = destroyed.collect();
        let mut regions = BTreeMap::<u64, Region>::new();
        for Replica { region, .. } in replicas.into_iter().filter(|replica| !replica.is_gone) {
            let age = |region: &Region| region.epoch.map(|epoch| (epoch.version, epoch.conf_ver));
            if !ended.contains(&region.id) && regions.get(&region.id).is_none_or(|known| age(known) < age(&region)) {
                regions.insert(region.id, region);
            }
        }
        Self { regions, destroyed }
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{Peer, RegionEpoch};

    use super::*;

    fn replica(id: u64, conf_ver: u64, stores: &[u64]) -> Replica {
        let peers = stores.iter().map(|store| Peer::voter(id * 10 + store, *store)).collect();
        let epoch = Some(RegionEpoch { conf_ver, version: 1 });
        let region = Region { id, epoch, peers, ..Region::default() };
        Replica { region, is_gone: false, destroyed: None, absorbed: Vec::new() }
    }

    fn destroyed(of: Replica, peer: u64) -> Replica {
        Replica { is_gone: true, destroyed: Some(Peer::voter(peer, peer % 10)), ..of }
    }

    #[test]
    fn the_newest_configuration_says_who_counts() {
        let old = replica(7, 1, &[1, 2, 3]);
        let truth = Truth::from(vec![old.clone(), replica(7, 3, &[2, 3, 4]), destroyed(old.clone(), 71)]);
        assert_eq!(truth.wrongly_destroyed(), Vec::<String>::new());
        assert_eq!([1, 4].map(|store| truth.count_on(store).count()), [0, 1]);
        assert_eq!(truth.without_quorum(|store| store <= 2).count(), 0);
        assert_eq!(truth.without_quorum(|store| store <= 3).count(), 1);

        let truth = Truth::from(vec![old.clone(), destroyed(old, 71)]);
        assert_eq!(truth.wrongly_destroyed(), ["p71 on s1 was destroyed, and r7 at e1.1 counts on it"]);
    }

    #[test]
    fn a_region_that_another_one_has_taken_in_counts_on_nobody() {
        let into = Replica { absorbed: vec![7], ..replica(8, 2, &[1, 2, 3]) };
        let truth = Truth::from(vec![into, replica(7, 1, &[1, 2, 3]), destroyed(replica(7, 1, &[1, 2, 3]), 71)]);
        assert_eq!(truth.regions.keys().collect::<Vec<_>>(), [&8]);
        assert_eq!(truth.wrongly_destroyed(), Vec::<String>::new());
    }
}
