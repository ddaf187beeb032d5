//! Whether a drain fits. One that does not would fill the other stores to their reserve, and then wait for ever.
//!
//! Each replica is assigned to the store with the most room, among those that lack its region and isolate it no worse than the drain
//! scheduler accepts. Replicas of stores that are already being drained or rebuilt go first.
//! What is unknown counts as fitting, because scripts run drains without `--yes`.

use std::collections::BTreeMap;

use braid_planner::RegionMap;
use braid_proto::id::StoreId;
use braid_proto::pb::RegionState;

use crate::store::list::StoreList;
use crate::store::view::StoreStateView;
use crate::table::{count, size};

pub struct DrainEstimate<'a> {
    pub stores: &'a StoreList,
    /// The locations of these stores.
    pub map: &'a RegionMap,
    /// The ids of the stores whose drain is requested.
    pub drained: &'a [u64],
    /// The replication factor.
    pub replicas: usize,
    /// The share of each store's capacity that moves leave free.
    pub reserve: f64,
}

impl DrainEstimate<'_> {
    /// A warning if some replicas of `regions` do not fit. A region may be listed more than once.
    pub fn risk(&self, regions: &[RegionState]) -> Option<String> {
        let stays =
            |store: &&StoreStateView| !store.is_removed() && store.drain.is_none() && !self.drained.contains(&store.id);
        let mut rooms: BTreeMap<StoreId, u64> =
            self.stores.stores.iter().filter(stays).map(|store| (StoreId(store.id), self.room(store))).collect();
        let reports = regions.iter().filter_map(|state| state.report.as_ref());
        let regions: BTreeMap<u64, _> = reports
            .filter_map(|it| it.region.as_ref().map(|region| (region.id, (region, it.approximate_bytes))))
            .collect();
        let mut regions: Vec<_> = regions.into_values().collect();
        regions.sort_by_key(|(region, _)| region.peers.iter().any(|peer| self.drained.contains(&peer.store_id)));
        let (mut left, mut left_bytes) = (0, 0);
        for (region, bytes) in regions {
            let voters = region.peers.iter().filter(|peer| !peer.learner).map(|peer| StoreId(peer.store_id));
            let (leaving, mut staying): (Vec<StoreId>, Vec<_>) = voters.partition(|id| !rooms.contains_key(id));
            for from in leaving.into_iter().take(self.replicas.saturating_sub(staying.len())) {
                let crowding = |id: StoreId| self.map.crowding_added(&staying, id);
                let free = || rooms.keys().copied().filter(|id| !staying.contains(id));
                // Without any store, placement rejects the drain.
                let Some(best) = free().map(crowding).min() else { break };
                let allowed = free().filter(|id| crowding(*id) <= best.max(crowding(from)));
                let bytes = self.on_disk(from, bytes);
                // A learner has its space already.
                let needs = |id: StoreId| if region.peer_on(id).is_some() { 0 } else { bytes };
                match allowed.filter_map(|id| Some((rooms[&id].checked_sub(needs(id))?, id))).max() {
                    Some((room, to)) => {
                        rooms.insert(to, room);
                        staying.push(to);
                    }
                    None if self.drained.contains(&from.0) => (left, left_bytes) = (left + 1, left_bytes + bytes),
                    None => {}
                }
            }
        }
        (left > 0).then(|| {
            format!(
                "The stores that can take its replicas lack the space for about {} ({}): the drain would fill them to their reserve \
                 (space-reserve), and then wait. First add a store, raise their quota, or delete keys and compact.",
                count(left, "replica"),
                size(left_bytes)
            )
        })
    }

    /// How many bytes a store can receive.
    fn room(&self, store: &StoreStateView) -> u64 {
        match (store.is_full, store.capacity_bytes) {
            (true, _) => 0,
            (false, 0) => u64::MAX,
            (false, capacity) => store.available_bytes.saturating_sub((capacity as f64 * self.reserve) as u64),
        }
    }

    /// The space that a replica of `bytes` takes on a store. Sizes of regions are estimates, and may add up to more than the store uses.
    fn on_disk(&self, store: StoreId, bytes: u64) -> u64 {
        let store = self.stores.by_id(store.0).ok().filter(|store| store.used_bytes < store.replica_bytes);
        store.map_or(bytes, |store| (bytes as f64 * store.used_bytes as f64 / store.replica_bytes as f64) as u64)
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{DrainProgress, Peer, Region, RegionReport};

    use super::*;
    use crate::store::view::tests::store;

    const MIB: u64 = 1 << 20;

    /// Drains the first store. One in the zone `draining` is being drained already.
    /// Stores have a zone, and this many MiB free of 1,000. Six regions of 100 MiB have their voters on `on`.
    fn risk(stores: &[(&str, u64)], on: &[u64], used_mib: u64) -> Option<String> {
        let view = |(id, (zone, free)): (u64, &(&str, u64))| StoreStateView {
            labels: [("zone".to_owned(), zone.replace("draining", "a"))].into(),
            capacity_bytes: 1_000 * MIB,
            available_bytes: free * MIB,
            used_bytes: used_mib * MIB,
            replica_bytes: 600 * MIB,
            ..store(id, "up", (*zone == "draining").then(DrainProgress::default))
        };
        let stores = StoreList { stores: (1..).zip(stores).map(view).collect(), ..StoreList::default() };
        let region = |id| {
            let peers = on.iter().map(|store| Peer::voter(*store, *store)).collect();
            let region = Some(Region { id, peers, ..Region::default() });
            let report = Some(RegionReport { region, approximate_bytes: 100 * MIB, ..RegionReport::default() });
            RegionState { report, ..RegionState::default() }
        };
        let estimate =
            DrainEstimate { stores: &stores, map: &stores.topology("zone"), drained: &[1], replicas: 3, reserve: 0.1 };
        estimate.risk(&(1..=6).map(region).collect::<Vec<_>>())
    }

    #[test]
    fn only_the_room_above_the_reserve_on_stores_that_lack_the_region_counts() {
        let stores = |free| [("a", 400), ("a", 900), ("a", 900), ("a", free), ("a", 400)];
        assert_eq!(risk(&stores(400), &[1, 2, 3], 600), None);
        let short = risk(&stores(399), &[1, 2, 3], 600).unwrap();
        assert!(short.contains("lack the space for about 1 replica (100.0 MiB)"), "{short}");
        assert_eq!(risk(&stores(100), &[1, 2, 3], 300), None, "the regions are smaller than reported");
        assert_eq!(risk(&stores(100), &[1, 2, 3, 4], 600), None, "they have enough replicas without it");
    }

    #[test]
    fn a_drain_in_progress_needs_its_room_too() {
        let stores = |third| [("a", 400), ("a", 900), (third, 400), ("a", 700), ("a", 100)];
        assert_eq!(risk(&stores("a"), &[1, 2, 3], 600), None);
        assert!(risk(&stores("draining"), &[3, 2, 1], 600).is_some());
    }

    #[test]
    fn with_zones_only_the_room_in_its_own_zone_counts() {
        let stores = |zone| [("a", 400), ("b", 400), ("c", 400), ("a", 300), (zone, 900)];
        assert_eq!(risk(&stores("a"), &[1, 2, 3], 600), None);
        assert!(risk(&stores("b"), &[1, 2, 3], 600).unwrap().contains("about 4 replicas"));
    }
}
