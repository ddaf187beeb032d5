//! How far the cluster is from being balanced: operators in progress, what schedulers would start, and why they do not.

use std::collections::BTreeSet;

use braid_control::pb::BalanceResponse;
use braid_planner::map::REGION_BYTES_MIN;
use braid_planner::schedulers::low_space;
use braid_planner::{Operator, PlanOrigin, Planner, SchedulerKind, StoreAvailability, StoreView};

use super::texts;
use crate::dispatch::OperatorDispatcher;
use crate::liveness::DISCONNECTED;

/// How many operators in progress are listed; the others are counted.
const NAMED_MAX: usize = 5;

/// Schedulers that find out only as they go how much they will copy. While one of them is at work, no time is known.
const OPEN_ENDED: [SchedulerKind; 6] = [
    SchedulerKind::Hot,
    SchedulerKind::Labels,
    SchedulerKind::Scatter,
    SchedulerKind::Merge,
    SchedulerKind::MergeEmpty,
    SchedulerKind::Teams,
];

/// How much a store has of something, and its weight for that.
type Amount = fn(&StoreView) -> (u64, f64);

/// What is still to be done. `defaults_paused`: the schedulers that are paused in new clusters. Their proposals do not count.
pub fn balance(dispatch: &OperatorDispatcher, defaults_paused: &[String]) -> BalanceResponse {
    let (planner, now_ms) = (dispatch.planner(), dispatch.now_ms());
    let (map, config, operators) = (planner.map(), planner.config(), planner.operators());
    let (mut waits_for, mut stays) = (Vec::from_iter(dispatch.complete_map().err()), Vec::new());
    let mut wanted = BTreeSet::new();
    let mut moves = operators.active().len() > 0;
    // Administrators see such a store as up from its registration on, but schedulers use it only after its first heartbeat.
    let starting = map.stores().find(|store| {
        matches!(store.state, StoreAvailability::Disconnected { .. })
            && u128::from(store.unresponsive_ms) < DISCONNECTED.as_millis()
    });
    waits_for.extend(starting.map(|store| format!("{} has not sent its first heartbeat yet", store.title())));
    for kind in SchedulerKind::ALL {
        let proposal = planner.propose(kind, now_ms);
        if proposal.stays {
            stays.push(format!("{kind}: {}", proposal.message));
        }
        if !proposal.has_work() {
            continue;
        }
        if planner.is_paused(kind) {
            let paused = format!("{}: {}", texts::paused(kind, defaults_paused), proposal.message);
            if texts::begins_paused(kind, defaults_paused) {
                stays.push(paused);
                continue;
            }
            waits_for.push(paused);
        } else if proposal.plans.is_empty() {
            waits_for.push(format!("{kind}: {}", proposal.message));
        } else if let Some(why) = planner.rejection_reason(&proposal.plans) {
            waits_for.push(format!("{kind}: {}, waiting: {why}", proposal.message));
        }
        wanted.insert(kind);
        moves |= !planner.is_paused(kind) && !proposal.plans.is_empty();
    }
    waits_for.extend(under_way(dispatch));
    let draining = map.stores().filter(|store| config.is_drained(store) && !store.replicas.is_empty()).count();
    let replicas_to_repair = replicas_to_repair(dispatch, now_ms);
    let count = operators.active().len();
    // If a scheduler does not propose anything, there is nothing to move for it.
    let beyond = |kind, of: Amount, tolerance| match wanted.contains(&kind) {
        true => beyond(dispatch, of, tolerance),
        false => 0,
    };
    let bytes_to_move =
        beyond(SchedulerKind::Replicas, |store| (store.planned.bytes, store.data_weight), config.balance_tolerance);
    let excess: u64 = map.in_service().filter(|_| wanted.contains(&SchedulerKind::Room)).map(low_space::excess).sum();
    let leaders_to_move =
        beyond(SchedulerKind::Leaders, |store| (store.planned.leaders, store.weight), config.leader_tolerance);
    let bytes_to_move = bytes_to_move.max(excess);
    let (copies, bytes) = copies_left(planner, bytes_to_move, now_ms);
    let load = planner.load_left(now_ms);
    let bytes_left = bytes + load.bytes + map.stores().map(|store| store.receiving_bytes).sum::<u64>();
    let misplaced =
        map.stores().filter(|store| store.leader_exclusion.is_some() && wanted.contains(&SchedulerKind::Zones));
    let misplaced: u64 = misplaced.map(|store| store.planned.leaders).sum();
    let leaders_to_move = leaders_to_move.max(misplaced);
    let not_begun = (copies + load.moves + misplaced).max((!wanted.is_empty()).into());
    let is_at_work = |kind: &SchedulerKind| {
        wanted.contains(kind) || operators.active().any(|one| one.plan.by == PlanOrigin::Scheduler(*kind))
    };
    let has_time = moves && !OPEN_ENDED.iter().any(is_at_work);
    let rests = wanted.is_empty() && draining == 0 && map.scatter.is_empty() && replicas_to_repair == 0;
    BalanceResponse {
        header: None,
        balanced: dispatch.complete_map().is_ok() && count == 0 && rests && starting.is_none(),
        bytes_to_move,
        leaders_to_move: leaders_to_move as u32,
        replicas_to_repair: replicas_to_repair as u32,
        operators: count as u32,
        operators_done: operators.stats().done(),
        bytes_moved: operators.stats().copied_bytes,
        waits_for,
        stays,
        seconds_left: planner.seconds_for(bytes_left, now_ms).filter(|_| has_time).unwrap_or(0),
        moves_left: count as u64 + not_begun,
        bytes_left,
        gathering: planner.gathering().unwrap_or_default(),
    }
}

/// About how many replicas have to be copied for which no operator has started, and their bytes: those that leave their stores and those
/// that regions lack, or `bytes_to_move` if that is more.
fn copies_left(planner: &Planner, bytes_to_move: u64, now_ms: u64) -> (u64, u64) {
    let (map, config) = (planner.map(), planner.config());
    let total = |of: fn(&StoreView) -> u64| map.stores().map(of).sum::<u64>();
    let mean_bytes =
        (total(|store| store.held.bytes) / total(|store| store.held.replicas).max(1)).max(REGION_BYTES_MIN);
    let wanted = (map.regions().len() * config.replicas) as u64;
    let lacking = wanted.saturating_sub(total(|store| store.planned.replicas));
    let leaving = map.stores().filter(|store| config.is_drained(store) || config.should_replace_store(store, now_ms));
    let (copies, bytes) = leaving.fold((lacking, lacking * mean_bytes), |(copies, bytes), store| {
        (copies + store.planned.replicas, bytes + store.planned.bytes)
    });
    if bytes >= bytes_to_move { (copies, bytes) } else { (bytes_to_move.div_ceil(mean_bytes), bytes_to_move) }
}

/// The operators in progress, the oldest first.
fn under_way(dispatch: &OperatorDispatcher) -> Vec<String> {
    let mut active: Vec<&Operator> = dispatch.planner().operators().active().collect();
    active.sort_by_key(|operator| (operator.started_ms, operator.id));
    let named = active.iter().take(NAMED_MAX).map(|operator| texts::line(operator, dispatch.now_ms()));
    let mut lines: Vec<String> = named.collect();
    if let Some(more) = active.len().checked_sub(NAMED_MAX).filter(|more| *more > 0) {
        lines.push(format!("{more} more operators, which `braid admin operator list` shows"));
    }
    lines
}

/// How much stores have above the mean, if they differ by more than the tolerance. Up to half the tolerance above the mean remains.
fn beyond(dispatch: &OperatorDispatcher, of: Amount, tolerance: f64) -> u64 {
    let map = dispatch.planner().map();
    let shares = || map.in_service().map(of).map(|(amount, weight)| amount as f64 / weight);
    let (sum, weights) = map.in_service().map(of).fold((0, 0.0), |all, one| (all.0 + one.0, all.1 + one.1));
    let mean = sum as f64 / weights;
    let apart = shares().fold(0.0, f64::max) - shares().fold(f64::INFINITY, f64::min);
    // A difference of one leader cannot be avoided.
    if apart <= tolerance * mean || (apart <= 1.0 && mean > 0.0) {
        return 0;
    }
    let most = mean * (1.0 + tolerance / 2.0);
    map.in_service().map(of).map(|(amount, weight)| (amount as f64 - most * weight).max(0.0) as u64).sum()
}

/// The number of missing and surplus voters, of replicas on stores that are given up, and of regions with leftover learners that no
/// operator promotes.
fn replicas_to_repair(dispatch: &OperatorDispatcher, now_ms: u64) -> usize {
    let planner = dispatch.planner();
    let (map, config) = (planner.map(), planner.config());
    let off: usize =
        map.index().by_voters.iter().map(|(voters, regions)| voters.abs_diff(config.replicas) * regions.len()).sum();
    let lost = map.stores().filter(|store| config.should_replace_store(store, now_ms));
    let lost: usize = lost.map(|store| store.replicas.len()).sum();
    let unwell = map.index().unhealthy.iter().filter_map(|id| map.region(*id));
    let learners = unwell.filter(|region| region.goal.is_none() && region.leftover_learner(&config.learning).is_some());
    off.saturating_sub(planner.operators().with_extra_voters(map, config.replicas)) + lost + learners.count()
}
