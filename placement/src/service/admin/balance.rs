//! How far the cluster is from being balanced: operators in progress, what schedulers would start, and why they do not.

use std::collections::BTreeSet;

use braid_control::pb::BalanceResponse;
use braid_planner::forecast::{Forecast, Projection};
use braid_planner::map::REGION_BYTES_MIN;
use braid_planner::{Operator, PlanOrigin, SchedulerKind, StoreAvailability};
use braid_proto::id::Term;
use braid_world::world;

use crate::context::{AdminFailure, PlacementContext};
use crate::membership::growth::{self, GrowthObstacle};
use crate::membership::tolerance;
use crate::regions::dispatch::OperatorDispatcher;
use crate::regions::texts;
use crate::stores::liveness::DISCONNECTED;

/// How many operators in progress are listed; the others are counted.
const NAMED_MAX: usize = 5;

/// A forecast is reused for about twenty times as long as it takes, so that following a long rebalance costs little CPU.
const REUSE_MS_PER_MOVE: u64 = 10;
const REGIONS_PER_REUSE_MS: u64 = 20;

/// Schedulers that find out only as they go how much they will copy. While one of them is at work, no time is known.
const OPEN_ENDED: [SchedulerKind; 3] = [SchedulerKind::Hot, SchedulerKind::Merge, SchedulerKind::MergeEmpty];

/// What is still to be done.
pub async fn run(context: &PlacementContext, term: Term) -> Result<BalanceResponse, AdminFailure> {
    context.resync(term);
    let (mut found, has_time, projection) = {
        let leader_cache = context.leader_cache(term);
        let dispatch = &leader_cache.dispatch;
        let (mut found, has_time) = current(dispatch, &context.setup.paused);
        let is_current = dispatch.forecast.as_ref().is_some_and(|(_, until_ms)| dispatch.now_ms() < *until_ms);
        let projection =
            (!found.balanced).then(|| (!is_current).then(|| dispatch.planner().project(dispatch.now_ms())));
        if let Some(growth) = growth::pending_replicas(context, &leader_cache)
            && growth.obstacle != Some(GrowthObstacle::Unavailable)
        {
            found.balanced &= growth.obstacle.is_some();
            let lines = if growth.obstacle.is_some() { &mut found.stays } else { &mut found.waits_for };
            lines.push(tolerance::describe_growth(&leader_cache, growth));
        }
        (found, has_time, projection)
    };
    let Some(projection) = projection else { return Ok(found) };
    if let Some(projection) = projection {
        let regions = projection.map.region_count() as u64;
        let forecast = forecast(projection).await?;
        let dispatch = &mut context.leader_cache(term).dispatch;
        let followed = forecast.operators - forecast.estimated.replicas;
        let until_ms = dispatch.now_ms() + followed * REUSE_MS_PER_MOVE + regions / REGIONS_PER_REUSE_MS;
        dispatch.forecast = Some((forecast, until_ms));
    }
    let dispatch = &context.leader_cache(term).dispatch;
    let (forecast, _) = dispatch.forecast.as_ref().ok_or("the placement leader has changed; try again")?;
    let copies = forecast.total();
    found.moves_left = found.moves_left.max(u64::from(found.operators) + forecast.operators);
    found.bytes_left += copies.bytes;
    (found.bytes_to_move, found.leaders_to_move) = (forecast.balancing_bytes, forecast.transfers as u32);
    let seconds =
        dispatch.planner().seconds_for(found.bytes_left.max(copies.replicas * REGION_BYTES_MIN), dispatch.now_ms());
    Ok(BalanceResponse { seconds_left: seconds.filter(|_| has_time).unwrap_or(0), ..found })
}

/// Computes a forecast on another thread, so that heartbeats do not wait for it.
pub async fn forecast(projection: Projection) -> Result<Forecast, AdminFailure> {
    world::off_thread(|| projection.forecast()).await.map_err(|error| format!("cannot plan the moves: {error}"))
}

/// The state without the moves that have not started, and whether the time for those can be known. `defaults_paused`: the schedulers that
/// are paused in new clusters. Their proposals do not count.
fn current(dispatch: &OperatorDispatcher, defaults_paused: &[String]) -> (BalanceResponse, bool) {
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
    let is_at_work = |kind: &SchedulerKind| {
        wanted.contains(kind) || operators.active().any(|one| one.plan.by == PlanOrigin::Scheduler(*kind))
    };
    let has_time = moves && !OPEN_ENDED.iter().any(is_at_work);
    let rests = wanted.is_empty() && draining == 0 && map.scatter.is_empty() && replicas_to_repair == 0;
    let found = BalanceResponse {
        balanced: dispatch.complete_map().is_ok() && count == 0 && rests && starting.is_none(),
        replicas_to_repair: replicas_to_repair as u32,
        operators: count as u32,
        operators_done: operators.stats().done(),
        bytes_moved: operators.stats().copied_bytes,
        waits_for,
        stays,
        moves_left: (count + usize::from(!wanted.is_empty())) as u64,
        bytes_left: map.stores().map(|store| store.receiving_bytes).sum(),
        gathering: planner.gathering().unwrap_or_default(),
        ..BalanceResponse::default()
    };
    (found, has_time)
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
