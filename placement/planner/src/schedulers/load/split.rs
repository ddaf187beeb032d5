//! Splits by load, of regions that are too busy to be placed in one piece. Each further region makes batches smaller, so there must be a
//! store near its limit, or a load that is worth two regions (`docs/decisions/regions.md`).

use super::cost::LoadCostModel;
use super::{STORES_MAX, measuring, owned_on, owns, utilisation};
use crate::map::{RegionView, StoreView};
use crate::plan::OperatorPlan;
use crate::scheduler::{CHECKED_MAX, PlanCandidate, SchedulerPass, first_ready};
use crate::step::SplitAt;
use crate::{PlannerConfig, select_store};

/// A strained store's regions are split at once down to this many times a store's share of the operations. A larger one would take long
/// to copy, and only strain the next store.
const MOVED_SHARES_MAX: f64 = 2.0;
/// No region with less is split.
const SHARES_MIN: f64 = 0.6;

/// Operations per second below which only strain splits a region.
pub fn split_ops_min(config: &PlannerConfig) -> u64 {
    config.split_ops / 8
}

/// The split of a strained store's region that should not move as it is.
pub(super) fn too_large(pass: &SchedulerPass) -> PlanCandidate {
    let map = pass.map;
    // If every store has every region, the first transfer ends the conditions for strain. So all splits come before it.
    let shares = if map.is_wide(pass.config.replicas) { MOVED_SHARES_MAX } else { SHARES_MIN };
    let regions = map.index().busiest(CHECKED_MAX).filter(|_| map.balance.spreads()).filter_map(|id| map.region(id));
    let led = regions.filter_map(|region| Some((region, map.store(region.leader_store())?)));
    first(pass, led.filter(|(_, leader)| leader.utilisation.is_strained(pass.now_ms)), shares, true)
}

/// The split of a region on a store that has too much work, for when no move helps. `stores`: from the highest level on.
pub(super) fn to_even(pass: &SchedulerPass, cost: LoadCostModel, stores: &[&StoreView]) -> PlanCandidate {
    let (map, config) = (pass.map, pass.config);
    let relieves = stores.iter().any(|store| store.may_lead() && cost.is_unused(store));
    let (mean, mean_ops) = (
        utilisation::mean_work(map.leading()),
        select_store::mean(map.leading(), |store| (store.planned.ops, store.weight)),
    );
    let tolerated = 1.0 + 0.75 * cost.tolerance;
    let is_still = |store: &&&StoreView| store.held == store.planned && store.replicas.is_disjoint(&map.index().moving);
    stores.iter().take(STORES_MAX).filter(is_still).find_map(|store| {
        let mut regions = Vec::new();
        if store.utilisation.is_strained(pass.now_ms) && store.load_score() > tolerated * mean {
            regions = owned_on(pass, store);
        } else if store.planned.ops as f64 / store.weight > tolerated * mean_ops {
            regions.extend(
                map.index()
                    .busiest(CHECKED_MAX)
                    .filter(|id| store.leaders.contains(id))
                    .filter_map(|id| map.region(id)),
            );
            // One of a few equally busy regions is never hot, but may still have to be split for the balance of leaders.
            let may_move = |region| map.is_wide(config.replicas) || owns(map, config, region);
            regions.retain(|region| region.reported.load.ops >= split_ops_min(config) && may_move(*region));
        }
        regions.sort_by_key(|region| std::cmp::Reverse(region.steady_load().ops));
        first(pass, regions.into_iter().map(|region| (region, *store)), SHARES_MIN, relieves)
    })
}

/// The split of the first region with more than so many `shares`, for the sake of the store beside it. One that can start is preferred.
fn first<'a>(
    pass: &SchedulerPass,
    regions: impl Iterator<Item = (&'a RegionView, &'a StoreView)>,
    shares: f64,
    relieves: bool,
) -> PlanCandidate {
    let map = pass.map;
    let share = map.stores().map(|store| store.held.steady_ops).sum::<u64>() as f64 / map.leading().count() as f64;
    let least = ((shares * share) as u64).max(pass.config.hot_ops_min / 4);
    let splittable = regions.filter(|(region, _)| {
        region.steady_load().ops > least
            && region.may_be_split(&SplitAt::Load, pass.kind, pass.now_ms)
            && region.healthy_voters(map) == region.peers().len()
    });
    first_ready(splittable.map(|(region, store)| {
        // A new leader has no sample of the keys yet.
        measuring(pass, region, region.range_since_ms.max(region.led_since_ms), relieves).map_or(Ok(()), Err)?;
        let state =
            if store.utilisation.is_strained(pass.now_ms) { "is near its limit" } else { "has more than its share" };
        let why = format!("{} operations per second, and {} {state}", region.reported.load.ops, store.title());
        pass.ready(OperatorPlan::split(region, SplitAt::Load), why)
    }))
}
