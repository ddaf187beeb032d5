//! Keeps quorums off stores that are removed, and so may be powered off at any time.
//!
//! Placement removes a store only if every region has a quorum without it. Every later change of voters must preserve that. The same
//! holds while a removal is pending, because schedulers keep running between that check and the removal's commit.

use braid_proto::id::StoreId;

use crate::PlannerConfig;
use crate::map::{RegionMap, RegionView, StoreRemovalState};

/// How far the removal of a store has progressed.
pub(super) fn of(map: &RegionMap, store: StoreId) -> StoreRemovalState {
    map.store(store).map_or(StoreRemovalState::None, |store| store.removal)
}

/// Checks that a region may have these voters instead of its current ones: a majority is on stores that stay. A region that already
/// lacks such a majority must keep as many of these voters as it has, except lost ones.
///
/// # Errors
/// The stores on which the region would come to depend.
pub(super) fn check_voters(
    region: &RegionView,
    voters: &[StoreId],
    map: &RegionMap,
    config: &PlannerConfig,
    now_ms: u64,
) -> Result<(), String> {
    for stage in [StoreRemovalState::Done, StoreRemovalState::Pending] {
        let stays = |store: &StoreId| of(map, *store) < stage;
        let is_present = |store: &StoreId| !is_lost(region, *store, map, config, now_ms);
        let before = region.voter_stores().into_iter().filter(stays).filter(is_present).count();
        let (after, leaving): (Vec<StoreId>, Vec<StoreId>) = voters.iter().copied().partition(stays);
        if after.len() <= leaving.len() && (before >= region.quorum() || after.len() < before) {
            let (id, leaving) = (region.id(), map.titles(&leaving));
            return Err(format!("the quorum of {id} would depend on removed or leaving stores: {leaving}"));
        }
    }
    Ok(())
}

/// Whether the region's replica on a store is given up.
pub(super) fn is_lost(
    region: &RegionView,
    store: StoreId,
    map: &RegionMap,
    config: &PlannerConfig,
    now_ms: u64,
) -> bool {
    let Some(known) = map.store(store) else { return true };
    let peer = region.reported.region.peer_on(store).map(|peer| peer.id);
    let down = region.down_since.iter().find(|(id, _)| Some(id.0) == peer);
    config.should_replace_store(known, now_ms)
        || down.is_some_and(|(_, since)| now_ms.saturating_sub(*since) > config.store_down_ms_max)
}
