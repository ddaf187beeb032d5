//! Whether a drain fits. One that does not would fill the other stores to their reserve, and then wait for ever.
//!
//! Each replica is assigned to the store with the most room, among those that lack its region and isolate it no worse than the drain
//! scheduler accepts. Replicas of stores that are already being drained or rebuilt go first.
//! What is unknown counts as fitting, because scripts run drains without `--yes`.

use std::collections::BTreeMap;

use braid_control::pb::{Risk, StoreState};
use braid_proto::byte_size::rounded;
use braid_proto::id::StoreId;
use braid_proto::text::counted;

use crate::risks::{ClusterLists, RiskKind, is_full, voters};

/// The risk that some replicas of the `drained` stores do not fit.
pub fn risk(lists: &ClusterLists, drained: &[StoreId]) -> Option<Risk> {
    let map = lists.topology();
    let staying = lists.in_use().filter(|(id, _)| !drained.contains(id));
    let mut rooms: BTreeMap<StoreId, u64> = staying.map(|(id, store)| (id, room(store, lists.space_reserve))).collect();
    let mut regions: Vec<_> = lists.reports().collect();
    regions.sort_by_key(|(region, _)| (drained.iter().any(|id| region.peer_on(*id).is_some()), region.id));
    let (mut left, mut left_bytes) = (0_u32, 0);
    for (region, report) in regions {
        let (leaving, mut staying): (Vec<StoreId>, Vec<_>) =
            voters(region).map(|peer| StoreId(peer.store_id)).partition(|id| !rooms.contains_key(id));
        for from in leaving.into_iter().take(lists.replicas.saturating_sub(staying.len())) {
            let crowding = |id: StoreId| map.crowding_added(&staying, id);
            let free = || rooms.keys().copied().filter(|id| !staying.contains(id));
            // Without any store, placement rejects the drain.
            let Some(best) = free().map(crowding).min() else { break };
            let allowed = free().filter(|id| crowding(*id) <= best.max(crowding(from)));
            let bytes = on_disk(lists.stores.get(&from), report.approximate_bytes);
            // A learner has its space already.
            let needs = |id: StoreId| if region.peer_on(id).is_some() { 0 } else { bytes };
            match allowed.filter_map(|id| Some((rooms[&id].checked_sub(needs(id))?, id))).max() {
                Some((room, to)) => {
                    rooms.insert(to, room);
                    staying.push(to);
                }
                None if drained.contains(&from) => (left, left_bytes) = (left + 1, left_bytes + bytes),
                None => {}
            }
        }
    }
    (left > 0).then(|| {
        let text = format!(
            "The stores that can take its replicas lack the space for about {} ({}): the drain would fill them to their reserve \
             (space-reserve), and then wait. First add a store, raise their quota, or delete keys and compact.",
            counted(left, "replica", "replicas"),
            rounded(left_bytes)
        );
        Risk { regions: left, ..RiskKind::Space.error(text) }
    })
}

/// How many bytes a store can receive.
fn room(store: &StoreState, reserve: f64) -> u64 {
    let stats = store.stats.unwrap_or_default();
    match (is_full(store), stats.capacity_bytes) {
        (true, _) => 0,
        (false, 0) => u64::MAX,
        (false, capacity) => stats.available_bytes.saturating_sub((capacity as f64 * reserve) as u64),
    }
}

/// The space that a replica of `bytes` takes on a store. Sizes of regions are estimates, and may add up to more than the store uses.
fn on_disk(store: Option<&StoreState>, bytes: u64) -> u64 {
    let sizes = store.map(|store| (store.stats.unwrap_or_default().used_bytes, store.bytes));
    let smaller = sizes.filter(|(used, reported)| used < reported);
    smaller.map_or(bytes, |(used, reported)| (bytes as f64 * used as f64 / reported as f64) as u64)
}

#[cfg(test)]
mod tests {
    use braid_control::pb::DrainProgress;
    use braid_proto::pb::StoreStats;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Stores with this many MiB `free` of 1,000. Six regions of 100 MiB have their voters on `on`.
    fn cluster(zones: &str, free: [u64; 5], on: &[u64], used_mib: u64) -> ClusterLists {
        let mut lists = (1..=6).fold(ClusterLists::in_zones(zones), |lists, id| lists.with_region(id, on));
        for (id, free) in (1..).zip(free) {
            let (capacity_bytes, available_bytes, used_bytes) = (1_000 * MIB, free * MIB, used_mib * MIB);
            lists.store(id).stats =
                Some(StoreStats { capacity_bytes, available_bytes, used_bytes, ..StoreStats::default() });
            lists.store(id).bytes = 600 * MIB;
        }
        lists
    }

    fn of_first(lists: &ClusterLists) -> Option<String> {
        risk(lists, &[StoreId(1)]).map(|risk| risk.text)
    }

    #[test]
    fn only_the_room_above_the_reserve_on_stores_that_lack_the_region_counts() {
        let with = |free, on: &[u64], used| of_first(&cluster("aaaaa", [400, 900, 900, free, 400], on, used));
        assert_eq!(with(400, &[1, 2, 3], 600), None);
        let short = with(399, &[1, 2, 3], 600).unwrap();
        assert!(short.contains("lack the space for about 1 replica (100.0 MiB)"), "{short}");
        assert_eq!(with(100, &[1, 2, 3], 300), None, "the regions are smaller than reported");
        assert_eq!(with(100, &[1, 2, 3, 4], 600), None, "they have enough replicas without it");
    }

    #[test]
    fn a_drain_in_progress_needs_its_room_too() {
        let mut lists = cluster("aaaaa", [400, 900, 400, 700, 100], &[3, 2, 1], 600);
        assert_eq!(of_first(&lists), None);
        lists.store(3).drain = Some(DrainProgress::default());
        assert!(of_first(&lists).is_some());
    }

    #[test]
    fn with_zones_only_the_room_in_its_own_zone_counts() {
        let with = |zones| of_first(&cluster(zones, [400, 400, 400, 300, 900], &[1, 2, 3], 600));
        assert_eq!(with("abcaa"), None);
        assert!(with("abcab").unwrap().contains("about 4 replicas"));
    }
}
