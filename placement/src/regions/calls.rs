//! Regions: the list, and operators that administrators start on them.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_control::pb::region_plan_request::Plan as Wanted;
use braid_control::pb::{
    AddPeer, MergeInto, MovePeer, OperatorState, RegionListRequest, RegionPlanRequest, RegionState, RemovePeer,
    ScatterRequest,
};
use braid_planner::{OperatorId, OperatorPlan, PlanOrigin, PlanPriority, RegionView, ScatterOutcome, SchedulerKind};
use braid_proto::frozen_text::TOO_EARLY;
use braid_proto::id::{RegionId, StoreId, Term};
use braid_proto::key::KeyRange;
use braid_proto::pb::Region;
use tokio::time::Instant;

use super::texts;
use crate::context::{AdminFailure, LeaderCache, PlacementContext, not_committed};
use crate::regions::dispatch::id_pool;

mod operation;
mod split;
mod transfer;
pub mod unresponsive;

pub use split::split;
pub use transfer::transfer_leader;

/// In this time, a new leader of a region hears from all healthy followers, and reports that to placement.
const ANSWERS: Duration = Duration::from_secs(3);
/// Pause between two checks meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The requested regions in key order, with the operators on them.
pub fn list(context: &PlacementContext, term: Term, request: &RegionListRequest) -> Vec<RegionState> {
    let leader_cache = context.leader_cache(term);
    let (operators, now_ms) = (leader_cache.dispatch.planner().operators(), leader_cache.dispatch.now_ms());
    let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
    let here = |region: &Region| {
        (request.store_id == 0 || region.peer_on(StoreId(request.store_id)).is_some())
            && (request.region_id == 0 || region.id == request.region_id)
    };
    let now = Instant::now();
    let silent: BTreeSet<StoreId> =
        leader_cache.map().stores().map(|store| store.id).filter(|id| !leader_cache.liveness.is_up(*id, now)).collect();
    let lags = |known: &RegionView| {
        !known.reported.down.is_empty()
            || !known.reported.catching_up.is_empty()
            || known.peers().iter().any(|peer| silent.contains(&StoreId(peer.store_id)))
    };
    let range = KeyRange { start: request.start.clone(), end: request.end.clone() };
    let wanted = leader_cache.map().overlapping(&range).filter(|known| here(&known.reported.region));
    wanted
        .filter(|known| !request.lagging || lags(known))
        .take(limit)
        .map(|known| {
            let operator = operators.on(known.id()).map(|operator| texts::running(operator, now_ms));
            let mut state = RegionState { operator, ..known.state() };
            unresponsive::correct(&mut state, |store| leader_cache.liveness.is_up(store, now));
            state
        })
        .collect()
}

/// Starts an operator.
pub async fn plan(
    context: &PlacementContext,
    term: Term,
    request: RegionPlanRequest,
) -> Result<OperatorState, AdminFailure> {
    context.leader_cache(term).dispatch.ready()?;
    id_pool::refill(context, term).await.map_err(not_committed)?;
    let wanted = awaited(context, term, request).await?;
    let mut leader_cache = context.leader_cache(term);
    let plan = plan_for(context, &leader_cache, wanted)?;
    begin(context, &mut leader_cache, plan)
}

/// Fails as [`plan`] would, but starts nothing. Returns the region of the request.
pub async fn check_plan(
    context: &PlacementContext,
    term: Term,
    request: RegionPlanRequest,
) -> Result<RegionId, AdminFailure> {
    context.leader_cache(term).dispatch.ready()?;
    let wanted = awaited(context, term, request).await?;
    let leader_cache = context.leader_cache(term);
    let region = plan_for(context, &leader_cache, wanted)?.region;
    leader_cache.dispatch.planner().operators().busy(region).map_or(Ok(region), Err)
}

/// The operation in `request`, once it can be judged.
async fn awaited(context: &PlacementContext, term: Term, request: RegionPlanRequest) -> Result<Wanted, AdminFailure> {
    let wanted = request.plan.ok_or("the request specifies no region operation")?;
    // Only these two are rejected if followers lag.
    match wanted {
        Wanted::RemovePeer(remove) => caught_up(context, term, &[RegionId(remove.region_id)]).await,
        Wanted::Merge(merge) => caught_up(context, term, &[RegionId(merge.region_id), RegionId(merge.target_id)]).await,
        Wanted::AddPeer(_) | Wanted::MovePeer(_) => {}
    }
    Ok(wanted)
}

fn plan_for(
    context: &PlacementContext,
    leader_cache: &LeaderCache,
    wanted: Wanted,
) -> Result<OperatorPlan, AdminFailure> {
    match wanted {
        Wanted::AddPeer(AddPeer { region_id, store_id }) => {
            add(context, leader_cache, RegionId(region_id), StoreId(store_id))
        }
        Wanted::RemovePeer(RemovePeer { region_id, store_id }) => {
            drop_peer(leader_cache, RegionId(region_id), StoreId(store_id))
        }
        Wanted::MovePeer(wanted) => move_peer(context, leader_cache, &wanted),
        Wanted::Merge(MergeInto { region_id, target_id }) => {
            merge(context, leader_cache, RegionId(region_id), RegionId(target_id))
        }
    }
}

/// Waits a moment for followers that seem to lag: to a new leader, every follower that has not answered yet seems to lag. If one really
/// lags, the plan is rejected.
async fn caught_up(context: &PlacementContext, term: Term, regions: &[RegionId]) {
    let deadline = Instant::now() + ANSWERS;
    let lags = |leader_cache: &LeaderCache, id| {
        leader_cache.map().region(id).is_some_and(|known| !known.reported.catching_up.is_empty())
    };
    while regions.iter().any(|id| lags(&context.leader_cache(term), *id)) && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn begin(
    context: &PlacementContext,
    leader_cache: &mut LeaderCache,
    plan: OperatorPlan,
) -> Result<OperatorState, AdminFailure> {
    let id = start(context, leader_cache, plan)?;
    let (operators, now_ms) = (leader_cache.dispatch.planner().operators(), leader_cache.dispatch.now_ms());
    let running = operators.under_way(id).map(|operator| texts::running(operator, now_ms));
    let state = running.or_else(|| operators.ended(id).map(texts::ended));
    state.ok_or_else(|| "the operator ended immediately".to_owned())
}

/// Starts an operator for an administrator's plan, if there is no other one on the region.
fn start(
    context: &PlacementContext,
    leader_cache: &mut LeaderCache,
    plan: OperatorPlan,
) -> Result<OperatorId, AdminFailure> {
    if let Some(busy) = leader_cache.dispatch.planner().operators().busy(plan.region) {
        return Err(busy);
    }
    let plan = plan.with_reason(PlanOrigin::Admin, PlanPriority::Admin, "requested by an administrator".to_owned());
    let id = leader_cache.dispatch.start(plan)?;
    context.work.notify_one();
    Ok(id)
}

fn region(leader_cache: &LeaderCache, id: RegionId) -> Result<&RegionView, AdminFailure> {
    let map = leader_cache.map();
    map.region(id).ok_or_else(|| match map.get(id) {
        Some(_) => format!("no leader of {id} has reported yet; `braid admin health` shows what is missing"),
        None => format!("no region {id}; `braid admin region list` shows the regions"),
    })
}

/// Fails if most of a region's voters are on unresponsive stores. Such a region can carry out no order.
fn check_quorum(leader_cache: &LeaderCache, region: &RegionView) -> Result<(), AdminFailure> {
    let (voters, now) = (region.voter_stores(), Instant::now());
    let up = voters.iter().filter(|store| leader_cache.liveness.is_up(**store, now)).count();
    if up >= region.quorum() {
        return Ok(());
    }
    Err(format!(
        "{} has no quorum: {up} of its {} voters respond, so it has no leader; `braid admin health` shows what to do",
        region.id(),
        voters.len()
    ))
}

fn holds(region: &RegionView, store: StoreId) -> Result<(), AdminFailure> {
    match region.reported.region.peer_on(store) {
        Some(_) => Ok(()),
        None => Err(format!(
            "{store} holds no peer of {}: its peers are on {}",
            region.id(),
            region.stores().map(|store| store.to_string()).collect::<Vec<_>>().join(", ")
        )),
    }
}

/// Checks whether a store can get a peer of a region.
fn check_accepts_peer(
    context: &PlacementContext,
    leader_cache: &LeaderCache,
    region: &RegionView,
    id: StoreId,
) -> Result<(), AdminFailure> {
    let record = context
        .record(id)
        .ok_or_else(|| format!("there is no store {id}; `braid admin store list` shows the stores"))?;
    if let Some(why) = record.removed {
        return Err(format!("{id} has been removed: {why}"));
    }
    if region.reported.region.peer_on(id).is_some() {
        return Err(format!("{id} already holds a peer of {}", region.id()));
    }
    let planner = leader_cache.dispatch.planner();
    let store = planner.map().store(id).ok_or_else(|| format!("{id} has only just joined; {TOO_EARLY}"))?;
    braid_planner::select_store::accepts(store, region.reported.bytes, planner.config())
}

fn add(
    context: &PlacementContext,
    leader_cache: &LeaderCache,
    id: RegionId,
    store: StoreId,
) -> Result<OperatorPlan, AdminFailure> {
    let region = region(leader_cache, id)?;
    check_accepts_peer(context, leader_cache, region, store)?;
    check_quorum(leader_cache, region)?;
    let planner = leader_cache.dispatch.planner();
    let replicas = planner.config().replicas;
    if region.voters().count() >= replicas && !planner.is_paused(SchedulerKind::Repair) {
        return Err(format!(
            "{id} has its {replicas} replicas, and the repair scheduler would remove an extra one: move a peer instead, set `replicas` \
             higher, or pause repair"
        ));
    }
    let stores: Vec<StoreId> = region.voter_stores().into_iter().chain([store]).collect();
    OperatorPlan::towards(region, &stores, None).ok_or_else(|| format!("{id} is already on {store}"))
}

fn move_peer(
    context: &PlacementContext,
    leader_cache: &LeaderCache,
    wanted: &MovePeer,
) -> Result<OperatorPlan, AdminFailure> {
    let (from, to) = (StoreId(wanted.from_store), StoreId(wanted.to_store));
    let region = region(leader_cache, RegionId(wanted.region_id))?;
    holds(region, from)?;
    check_accepts_peer(context, leader_cache, region, to)?;
    check_quorum(leader_cache, region)?;
    if !region.voter_stores().contains(&from) {
        return Err(format!("the peer of {} on {from} is a learner: remove it instead", region.id()));
    }
    let leads = region.leader_store() == from;
    OperatorPlan::replace(region, from, to, leads.then_some(to))
        .ok_or_else(|| format!("{} is already on {to}", region.id()))
}

fn drop_peer(leader_cache: &LeaderCache, id: RegionId, store: StoreId) -> Result<OperatorPlan, AdminFailure> {
    let region = region(leader_cache, id)?;
    holds(region, store)?;
    let planner = leader_cache.dispatch.planner();
    let replicas = planner.config().replicas;
    let votes = region.voter_stores().contains(&store);
    let staying: Vec<StoreId> = region.voter_stores().into_iter().filter(|other| *other != store).collect();
    if staying.is_empty() {
        return Err(format!("{store} holds the only replica of {id}: move it to another store instead"));
    }
    if votes && staying.len() < replicas && !planner.is_paused(SchedulerKind::Repair) {
        return Err(format!(
            "{id} would have {} of {replicas} replicas, and the repair scheduler would add one again: move the peer to \
             another store instead, set `replicas` lower, or pause repair",
            staying.len()
        ));
    }
    let well = staying.iter().filter(|other| region.can_lead(planner.map(), **other)).count();
    if votes && well < staying.len() / 2 + 1 {
        let ailment = region.unhealthy_reason(planner.map(), region.voters().count()).unwrap_or_default();
        return Err(format!(
            "{id} would have {well} healthy voters of {}, which is not a quorum: bring their stores back first, or let them catch up \
             ({ailment})",
            staying.len()
        ));
    }
    OperatorPlan::towards(region, &staying, None).ok_or_else(|| format!("there is nothing to change in {id}"))
}

fn merge(
    context: &PlacementContext,
    leader_cache: &LeaderCache,
    id: RegionId,
    target: RegionId,
) -> Result<OperatorPlan, AdminFailure> {
    let (source, into) = (region(leader_cache, id)?, region(leader_cache, target)?);
    let (one, other) = (&source.reported.region, &into.reported.region);
    let adjoin = |left: &Region, right: &Region| !left.end.is_empty() && left.end == right.start;
    if id == target || !(adjoin(one, other) || adjoin(other, one)) {
        return Err(format!("{target} is not adjacent to {id}: only adjacent regions can be merged"));
    }
    if let Some(busy) = leader_cache.dispatch.planner().operators().busy(target) {
        return Err(busy);
    }
    // A learner that an earlier plan has left with the source does not matter: this plan moves the source's peers to the target's stores.
    let map = leader_cache.map();
    let unwell = [(source, source.all_peers_healthy()), (into, into.is_healthy())].into_iter().find(|(_, well)| !well);
    if let Some((region, _)) = unwell {
        let ailment = region.unhealthy_reason(map, region.voters().count());
        let ailment =
            ailment.unwrap_or_else(|| format!("{} has no leader, or a membership change is in progress", region.id()));
        return Err(format!("{id} cannot be merged into {target} in their current state: {ailment}"));
    }
    let plan = OperatorPlan::merge(source, into);
    for store in plan.receivers() {
        check_accepts_peer(context, leader_cache, source, store).map_err(|why| {
            format!("{id} cannot be merged into {target}, because it would first have to move to the stores of {target}: {why}")
        })?;
    }
    Ok(plan)
}

/// Requests that regions be scattered: the listed ones, or those that have keys in a range.
pub fn scatter(
    context: &PlacementContext,
    term: Term,
    request: &ScatterRequest,
) -> Result<ScatterOutcome, AdminFailure> {
    let mut leader_cache = context.leader_cache(term);
    let ids: Vec<RegionId> = match request.region_ids.is_empty() {
        false => request.region_ids.iter().copied().map(RegionId).collect(),
        true => {
            let range = KeyRange { start: request.start.clone(), end: request.end.clone() };
            let all = leader_cache.map().overlapping(&range).map(RegionView::id);
            // A region without a leader cannot move, and schedulers do not know it.
            interleave(&all.filter(|id| leader_cache.map().region(*id).is_some()).collect::<Vec<_>>())
        }
    };
    for id in &ids {
        region(&leader_cache, *id)?;
    }
    leader_cache.dispatch.scatter(&ids)
}

/// The regions that are planned last stay where they are. They must not all be neighbours, or a load in key order would use only their
/// stores.
fn interleave(ids: &[RegionId]) -> Vec<RegionId> {
    const PASSES: usize = 16;
    (0..PASSES).flat_map(|pass| ids.iter().copied().skip(pass).step_by(PASSES)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_that_are_planned_last_come_from_the_whole_range() {
        let ids: Vec<RegionId> = (0..300).map(RegionId).collect();
        let mut planned = interleave(&ids);
        assert!(ids.chunks(20).all(|neighbours| neighbours.iter().any(|id| planned[200..].contains(id))));
        planned.sort_unstable();
        assert_eq!(planned, ids);
    }
}
