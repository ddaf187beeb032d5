//! Repair: gives every region the configured number of voters, on stores that are available.
//!
//! It checks regions that are unhealthy according to their last report, regions with too few or too many voters, and regions on stores that
//! are given up: unresponsive for longer than `store_down_ms_max`, unresponsive while another store has their name, or removed. A store
//! that comes back before its replicas are rebuilt keeps them. The regions with the fewest healthy voters to spare come first.
//!
//! A new replica waits for a store that labels prefer only while that has just become unresponsive. It does not wait for one that is down
//! or full, because a copy in a worse place is safer than none.
//!
//! Copies are not wasted: a learner is the first choice for a missing replica, and the finished copy of a failed move is kept.
//!
//! The store of a server that awaits its promotion gets a learner of every region, so that no majority depends on it before.

use std::collections::BTreeSet;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::Peer;
use braid_proto::text::counted;

use crate::map::{RegionView, StoreAvailability, StoreRemovalState, StoreView, around};
use crate::operator::Operator;
use crate::plan::OperatorPlan;
use crate::scheduler::{CHECKED_MAX, PlanCollector, SchedulerPass, SchedulerProposal};
use crate::{select_store, store_removal};

/// A replica that has lagged for less than this many milliseconds is not removed because of that: after a change of leader, all replicas
/// seem to lag for a moment, except for one that has just died.
const LAGS_MS: u64 = 10_000;

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let (map, config) = (pass.map, pass.config);
    let mut ill: Vec<(isize, RegionId)> = candidates(pass)
        .into_iter()
        .filter_map(|id| map.region(id))
        .filter(|region| needs_repair(pass, region) && region.goal.as_ref().is_none_or(|_| is_urgent(pass, region)))
        .map(|region| (spare(pass, region), region.id()))
        .collect();
    ill.sort_unstable();
    let mut found = PlanCollector::default();
    for (_, id) in &ill {
        let Some(region) = map.region(*id) else { continue };
        if region.goal.is_none()
            && let Some(why) = pass.blocked_reason(region).filter(|_| !is_ready(pass, region))
        {
            found.push(Err(why), config.plans_per_round);
            continue;
        }
        let plan = plan(pass, region);
        // An operator in progress may continue if it leads to the same stores, or to no lost store.
        if let (Some(goal), Ok((plan, _))) = (&region.goal, &plan)
            && (goal.stores == plan.goal.stores || !goal.stores.iter().any(|store| is_lost(pass, region, *store)))
        {
            continue;
        }
        if found.push(plan.and_then(|(plan, why)| pass.ready(plan, why)), config.plans_per_round) {
            break;
        }
    }
    let proposal = found.proposal("region", || idle(pass));
    match describe_unresponsive(pass) {
        Some(why) if !proposal.has_work() => SchedulerProposal::waits(why),
        _ => proposal,
    }
}

/// Names the unresponsive stores that hold replicas and may still come back, if there are any.
fn describe_unresponsive(pass: &SchedulerPass) -> Option<String> {
    let silent: Vec<String> = pass
        .map
        .stores()
        .filter(|store| !store.is_up() && !store.replicas.is_empty())
        .filter(|store| !pass.config.should_replace_store(store, pass.now_ms))
        .map(StoreView::title)
        .collect();
    let down_seconds = pass.config.store_down_ms_max / 1_000;
    (!silent.is_empty()).then(|| {
        format!(
            "{} may still recover: replicas are rebuilt after {down_seconds} s without a heartbeat (store-down-seconds-max)",
            silent.join(", ")
        )
    })
}

fn idle(pass: &SchedulerPass) -> String {
    let unhealthy = &pass.map.index().unhealthy;
    let stuck = unhealthy.iter().filter(|id| pass.map.region(**id).is_none_or(|region| region.goal.is_none())).count();
    if stuck == 0 && !unhealthy.is_empty() {
        return format!("{} being changed by operators", counted(unhealthy.len(), "region is", "regions are"));
    }
    if stuck > 0 {
        return format!("{} not healthy, and no repair can be started now", counted(stuck, "region is", "regions are"));
    }
    format!("every region has its {}", counted(pass.config.replicas, "replica", "replicas"))
}

fn candidates(pass: &SchedulerPass) -> BTreeSet<RegionId> {
    let (index, seed) = (pass.map.index(), pass.seed());
    let mut ids: BTreeSet<RegionId> = around(&index.unhealthy, seed).take(CHECKED_MAX).collect();
    for (voters, set) in &index.by_voters {
        if *voters != pass.config.replicas {
            ids.extend(around(set, seed).take(CHECKED_MAX));
        }
    }
    let lost = pass.map.stores().filter(|store| pass.config.should_replace_store(store, pass.now_ms));
    for store in lost {
        ids.extend(around(&store.replicas, seed).take(CHECKED_MAX));
    }
    if !pass.config.learning.is_empty() {
        let lacking = pass.map.regions().filter(|region| next_learner(pass, region).is_some());
        ids.extend(lacking.take(CHECKED_MAX).map(RegionView::id));
    }
    ids
}

/// A store that should have a learner of the region, and can get it now.
fn next_learner(pass: &SchedulerPass, region: &RegionView) -> Option<StoreId> {
    let takes = |store: &StoreView| {
        store.is_up() && !store.full && store.has_space(region.reported.bytes, pass.config.space_reserve)
    };
    let mut lacking = pass.config.learning.iter().copied().filter(|id| region.reported.region.peer_on(*id).is_none());
    lacking.find(|id| pass.map.store(*id).is_some_and(takes))
}

/// Whether the region has a learner that it should not keep.
fn has_stray_learner(pass: &SchedulerPass, region: &RegionView) -> bool {
    let is_kept = |store: StoreId| pass.config.learning.contains(&store) && !is_lost(pass, region, store);
    region.peers().iter().any(|peer| peer.learner && !is_kept(StoreId(peer.store_id)))
}

/// Whether it can be repaired now: it is not resting after a failure, and its voters are not being changed.
fn is_ready(pass: &SchedulerPass, region: &RegionView) -> bool {
    let rests = region.goal.is_none() && region.backoff.remaining_ms(pass.kind, pass.now_ms).is_some();
    !rests && !region.reported.joint
}

/// Whether it needs repair.
fn needs_repair(pass: &SchedulerPass, region: &RegionView) -> bool {
    let lost = region.stores().any(|store| is_lost(pass, region, store));
    let learners = (has_stray_learner(pass, region) || next_learner(pass, region).is_some()) && region.goal.is_none();
    let wrong = region.voters().count() != pass.config.replicas || lost || learners;
    // If voters are being changed, the operator in progress may continue.
    wrong && (region.goal.is_none() || !region.reported.joint)
}

/// Whether repair may replace an operator in progress: a voter is lost.
fn is_urgent(pass: &SchedulerPass, region: &RegionView) -> bool {
    region.voter_stores().into_iter().any(|store| is_lost(pass, region, store))
}

/// Whether the region's replica on a store is given up.
fn is_lost(pass: &SchedulerPass, region: &RegionView, store: StoreId) -> bool {
    store_removal::is_lost(region, store, pass.map, pass.config, pass.now_ms)
}

/// Healthy voters beyond a quorum; negative if the region has lost its quorum.
fn spare(pass: &SchedulerPass, region: &RegionView) -> isize {
    region.healthy_voters(pass.map) as isize - region.quorum() as isize
}

fn plan(pass: &SchedulerPass, region: &RegionView) -> Result<(OperatorPlan, String), String> {
    let (map, config) = (pass.map, pass.config);
    let id = region.id();
    if spare(pass, region) < 0 {
        let (well, voters) = (region.healthy_voters(map), region.voters().count());
        return Err(format!("{id} has lost its quorum, {well} of {voters} voters are healthy; bring its stores back"));
    }
    if !region.reported.leader.is_valid() {
        return Err(format!("no leader of {id} is known"));
    }
    let (lost, mut staying): (Vec<StoreId>, Vec<StoreId>) =
        region.voter_stores().into_iter().partition(|store| is_lost(pass, region, *store));
    // After a second failure, the learner itself may be the cause.
    if staying.len() == config.replicas && region.backoff.failures() == 1 {
        let is_new = |id: &StoreId| Some(*id) == newest(region) && !config.replaced_stores.provisional.contains_key(id);
        staying.extend(usable_learners(pass, region).find(is_new));
    }
    // A server may be removed before the learners on its successor have their votes.
    let is_leaving = |id: &StoreId| store_removal::of(map, *id) != StoreRemovalState::None;
    if staying.len() == config.replicas && region.backoff.failures() == 0 && staying.iter().any(is_leaving) {
        let can_vote =
            |id: &StoreId| is_healthy(pass, region, *id) && !config.replaced_stores.provisional.contains_key(id);
        staying.extend(usable_learners(pass, region).find(can_vote));
    }
    if staying.len() > config.replicas {
        return shrink(pass, region, staying);
    }
    let mut none = None;
    while staying.len() < config.replicas {
        match target(pass, region, &staying) {
            Ok(store) => staying.push(store),
            Err(why) => {
                none = Some(why);
                break;
            }
        }
    }
    // If too few stores take a replica, lost voters stay in the configuration, so that the quorum does not become smaller than it was.
    let with_lost = |staying: &[StoreId]| -> Vec<StoreId> {
        let missing = config.replicas.saturating_sub(staying.len());
        staying.iter().chain(lost.iter().take(missing)).copied().collect()
    };
    let kept = region.voters().count() - lost.len();
    while staying.len() > kept
        && let Err(why) = config.replaced_stores.may_vote(region, &with_lost(&staying))
    {
        staying.pop();
        none = Some(why);
    }
    let gained = staying.len() > kept;
    if let Some(store) = next_learner(pass, region).filter(|_| !gained && !has_stray_learner(pass, region)) {
        return Ok((
            OperatorPlan::add_learner(region, store),
            format!("the server of {} is a learner", map.title(store)),
        ));
    }
    if let Some(why) = none.filter(|_| !gained) {
        // Learners that will not be promoted are removed all the same.
        return match has_stray_learner(pass, region) {
            true => towards(region, &region.voter_stores(), "leftover learner".to_owned()),
            false => Err(why),
        };
    }
    let why = match lost.first() {
        Some(store) => given_up(pass, *store),
        None if region.voters().count() < config.replicas => {
            format!("{} of {} replicas", region.voters().count(), config.replicas)
        }
        None => "leftover learner".to_owned(),
    };
    towards(region, &with_lost(&staying), why)
}

/// Plans to keep only the best of the replicas on `stores`.
fn shrink(
    pass: &SchedulerPass,
    region: &RegionView,
    mut stores: Vec<StoreId>,
) -> Result<(OperatorPlan, String), String> {
    let replicas = pass.config.replicas;
    // After a surge, one store has the newest replica of every region. If it kept them all, balancing would copy them back.
    let fill = |id: &StoreId| pass.map.store(*id).map_or(0.0, StoreView::bytes_score);
    let is_kept =
        |new: &StoreId| region.backoff.failures() > 0 || stores.iter().any(|id| id != new && fill(id) >= fill(new));
    let copied = newest(region).filter(|new| stores.len() == replicas + 1 && is_kept(new));
    while stores.len() > replicas {
        let surplus = surplus(pass, region, &stores, copied);
        stores.retain(|store| *store != surplus);
    }
    store_removal::check_voters(region, &stores, pass.map, pass.config, pass.now_ms)?;
    let has_quorum = stores.iter().filter(|id| is_healthy(pass, region, **id)).count() > replicas / 2;
    // A voter on a removed store only raises the quorum once it is powered off, so it goes as soon as the others can do without it.
    let is_useful = |id| {
        region.can_lead(pass.map, id) && !(has_quorum && store_removal::of(pass.map, id) == StoreRemovalState::Done)
    };
    let drops_healthy = region.stores().any(|id| !stores.contains(&id) && is_useful(id));
    // Within `LAGS_MS` it has caught up, or is the one to go.
    match stores.iter().find(|id| drops_healthy && !is_healthy(pass, region, **id)) {
        Some(id) => Err(format!(
            "{} keeps its extra voter until the peer on {} has caught up",
            region.id(),
            pass.map.title(*id)
        )),
        None => towards(region, &stores, format!("more than {replicas} replicas")),
    }
}

/// Whether repair is about to remove the region's voter on a leaving `store` without copying data, and the region then tolerates more
/// failures than if the store were powered off now. Three of four voters tolerate none, whereas three of three tolerate one.
pub(crate) fn is_voter_removal_due(
    pass: &SchedulerPass,
    region: &RegionView,
    store: StoreId,
    operator: Option<&Operator>,
) -> bool {
    let (map, config) = (pass.map, pass.config);
    let copies = operator.is_some_and(|operator| operator.plan.receivers().next().is_some());
    if copies || region.backoff.remaining_ms(pass.kind, pass.now_ms).is_some() {
        return false;
    }
    let store_of = |peer: &Peer| StoreId(peer.store_id);
    let (staying, leaving): (Vec<&Peer>, Vec<&Peer>) =
        region.peers().iter().partition(|peer| store_removal::of(map, store_of(peer)) == StoreRemovalState::None);
    // Until a demoted peer is removed, the followers may not know that its demotion is committed.
    let is_demoted = |id| operator.is_some_and(|operator| operator.plan.steps.iter().any(|step| step.demotes(id)));
    let votes = |peer: &&Peer| !peer.learner || peer.changing || is_demoted(store_of(peer));
    let leaving: Vec<StoreId> = leaving.into_iter().filter(votes).map(store_of).collect();
    let voters = staying.iter().filter(|peer| !peer.learner && !peer.changing).count();
    let tolerance = |up: usize, all: usize| up.saturating_sub(all / 2 + 1);
    let can_promote = |id| {
        usable_learners(pass, region).any(|usable| usable == id)
            && !config.replaced_stores.provisional.contains_key(&id)
    };
    let can_vote = |peer: &&Peer| {
        let keeps_up = region.responds(map, peer) && !region.is_behind(peer, LAGS_MS, pass.now_ms);
        keeps_up && (!peer.learner || can_promote(store_of(peer)))
    };
    let successors: Vec<StoreId> = staying.into_iter().filter(can_vote).map(store_of).collect();
    leaving.contains(&store)
        && tolerance(voters, voters + leaving.len()) < tolerance(config.replicas, config.replicas)
        && successors.len() >= config.replicas
        && config.replaced_stores.may_vote(region, &successors).is_ok()
}

fn is_healthy(pass: &SchedulerPass, region: &RegionView, store: StoreId) -> bool {
    region.reported.region.peer_on(store).is_some_and(|peer| region.is_peer_healthy(pass.map, peer))
}

/// The store of the peer that was added last.
fn newest(region: &RegionView) -> Option<StoreId> {
    region.peers().iter().max_by_key(|peer| peer.id).map(|peer| StoreId(peer.store_id))
}

/// The stores of learners that have caught up, or are catching up without a failure so far.
fn usable_learners(pass: &SchedulerPass, region: &RegionView) -> impl Iterator<Item = StoreId> {
    let learners = region.peers().iter().filter(|peer| peer.learner && region.responds(pass.map, peer));
    let working = learners.filter(|peer| region.backoff.failures() == 0 || region.is_peer_healthy(pass.map, peer));
    let stores = working.filter_map(|peer| pass.map.store(StoreId(peer.store_id)));
    stores.filter(|store| select_store::accepts(store, 0, pass.config).is_ok()).map(|store| store.id)
}

/// The store for one more replica. One that may disappear again is chosen only if enough voters are on other stores, or if no other store
/// takes the replica.
fn target(pass: &SchedulerPass, region: &RegionView, staying: &[StoreId]) -> Result<StoreId, String> {
    let (map, config) = (pass.map, pass.config);
    let other = select_store::target(map, config, region, staying);
    let candidates = usable_learners(pass, region).filter(|id| !staying.contains(id)).chain(other.clone());
    let best = candidates.min_by_key(|id| map.crowding_added(staying, *id)).map_or(other, Ok)?;
    let may_return = |store: &StoreView| {
        !store.is_fresh() && store.may_come_back() && !config.should_replace_store(store, pass.now_ms)
    };
    select_store::check_place(map, config, region, staying, best, may_return)?;
    if config.replaced_stores.may_vote(region, &[staying, &[best]].concat()).is_ok() {
        return Ok(best);
    }
    let avoided: Vec<StoreId> = staying.iter().chain(config.replaced_stores.provisional.keys()).copied().collect();
    Ok(select_store::target(map, config, region, &avoided).unwrap_or(best))
}

/// Why the replica on a store is rebuilt elsewhere.
fn given_up(pass: &SchedulerPass, id: StoreId) -> String {
    let removed = pass.map.store(id).is_none_or(|store| store.state == StoreAvailability::Removed);
    let store = pass.map.title(id);
    match pass.config.replaced_stores.replaced.get(&id) {
        _ if removed => format!("{store} has been removed"),
        Some(other) => format!("{store} is unresponsive, and {other} has the same name"),
        None => format!("the replica on {store} has been unresponsive for too long"),
    }
}

fn towards(region: &RegionView, stores: &[StoreId], why: String) -> Result<(OperatorPlan, String), String> {
    let plan = OperatorPlan::towards(region, stores, None).ok_or_else(|| format!("{} needs no change", region.id()))?;
    Ok((plan, why))
}

/// The voter that can best be spared. The criteria, in this order: its store is removed, it is unhealthy, its store is being removed,
/// may disappear again or is being drained, it is close to other voters, it has not caught up, it was not just `copied`, it does not lead,
/// its store is full.
fn surplus(pass: &SchedulerPass, region: &RegionView, voters: &[StoreId], copied: Option<StoreId>) -> StoreId {
    let map = pass.map;
    let missed = |id: &&StoreId| {
        let rest: Vec<StoreId> = voters.iter().filter(|other| other != id).copied().collect();
        let store = map.store(**id);
        let keeps_up =
            region.reported.region.peer_on(**id).is_some_and(|peer| !region.is_behind(peer, LAGS_MS, pass.now_ms));
        let well = store.is_some_and(StoreView::is_up) && keeps_up;
        let lasts = !pass.config.replaced_stores.provisional.contains_key(id);
        let stays = store.is_some_and(|store| !store.draining);
        let (caught_up, is_new) = (is_healthy(pass, region, **id), copied == Some(**id));
        let emptier = store.map_or(u64::MAX, |store| u64::MAX - store.bytes_score() as u64);
        let leads = region.leader_store() == **id;
        let removal = store_removal::of(map, **id);
        let reliable = (removal != StoreRemovalState::Done, well, removal == StoreRemovalState::None, lasts, stays);
        (reliable, u64::MAX - map.crowding_added(&rest, **id), caught_up, is_new, leads, emptier, **id)
    };
    *voters.iter().min_by_key(missed).expect("a region with too many voters has some")
}
