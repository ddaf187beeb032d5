//! Problems with stores that share a name, and with removed stores that are back.

use braid_proto::id::StoreId;
use braid_proto::text::counted;
use tokio::time::Instant;

use super::regions::lacks_quorum;
use crate::context::{LeaderCache, PlacementContext};

/// The warnings for the administrator.
pub fn findings(
    context: &PlacementContext,
    leader_cache: &LeaderCache,
    name: impl Fn(StoreId) -> String,
) -> Vec<String> {
    let (map, config, now) = (leader_cache.map(), leader_cache.dispatch.planner().config(), Instant::now());
    let held = |id: StoreId| map.store(id).map_or(0, |store| store.replicas.len());
    let replaced = config.replaced_stores.replaced.iter().filter(|(old, _)| held(**old) > 0).map(|(old, new)| {
        let regions = map.store(*old).into_iter().flat_map(|store| &store.replicas).filter_map(|id| map.region(*id));
        let stopped = regions.filter(|region| lacks_quorum(region, |peer| leader_cache.liveness.is_up(StoreId(peer.store_id), now)));
        let (count, state) = match stopped.count() {
            0 => (held(*old), "are being rebuilt"),
            count => (count, "cannot be rebuilt without a quorum"),
        };
        format!(
            "{} is unresponsive, and {} has the same name: the replicas of {} {state}; if its data directory still exists, restart the \
             store with it",
            name(*old),
            name(*new),
            counted(count, "region", "regions")
        )
    });
    let twins = config.replaced_stores.duplicates.iter().map(|(new, old)| {
        format!(
            "{} and {} are both up with the same name: both serve, but store names must be unique; drain the one that you do not need with \
             `braid admin store drain`, and remove it",
            name(*old),
            name(*new)
        )
    });
    let removed: Vec<StoreId> = context.replica.read(|state| {
        let removed = state.stores().filter(|record| record.removed.is_some());
        removed.map(|record| StoreId(record.store.id)).collect()
    });
    let back = removed.into_iter().filter(|id| held(*id) > 0 && leader_cache.liveness.is_heartbeating(*id, now)).map(|id| {
        format!(
            "{} was removed but is running again: it serves until the replicas of its {} are on other stores; add one if there are too few",
            name(id),
            counted(held(id), "region", "regions")
        )
    });
    replaced.chain(twins).chain(back).collect()
}
