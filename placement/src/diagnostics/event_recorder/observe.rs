//! Makes events of what placement's leader learns about regions, stores, proxies and backups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use braid_host::explain_leader;
use braid_planner::{
    EndedOperator, Operator, OperatorId, OperatorOutcome, OperatorStep, PlanOrigin, Planner, RegionMapChange,
};
use braid_proto::id::{RegionId, StoreId, Term};
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::store_stats::Full;
use braid_proto::pb::{ClusterEvent, LeaderCause, RegisterStoreRequest};
use braid_world::world;
use tokio::time::{Instant, sleep};

use crate::context::PlacementContext;
use crate::context::event_log::{ClusterEventLog, event, store_event};
use crate::state::PlacementState;
use crate::state::backup_state::expected;
use crate::stores::liveness::{LivenessTracker, PROXY_DOWN};

/// Time between two observations.
const INTERVAL: Duration = Duration::from_secs(1);

/// Records that this member leads.
pub fn elected(context: &PlacementContext, term: Term) {
    let member = context.members().into_iter().find(|member| member.id == context.member);
    let name = member.map(|member| member.name).unwrap_or_default();
    context.event_log.record(event(term, Kind::PlacementLeader), || format!("{name} became placement leader"));
}

/// Records that a store has registered. It does so at each start, and may repeat it.
pub fn registered(context: &PlacementContext, term: Term, id: StoreId, request: &RegisterStoreRequest) {
    if context.leader_cache(term).registered_lives.insert(id, request.life) == Some(request.life) {
        return;
    }
    let (kind, what) =
        if request.store_id == 0 { (Kind::StoreJoined, "joined") } else { (Kind::StoreRestarted, "started") };
    let how = if request.has_crashed { " after an unclean shutdown" } else { "" };
    let text = || format!("{} has {what}{how}, with version {}", id.with_name(&request.name), request.version);
    context.event_log.record(ClusterEvent { is_warning: request.has_crashed, ..store_event(term, kind, id) }, text);
}

/// Observes the leader's memory for as long as it is polled.
pub async fn run(context: &PlacementContext, term: Term) {
    let mut observer = context.replica.read(|state| EventObserver::new(&context.event_log, term, state));
    loop {
        observer.observe(context);
        sleep(INTERVAL).await;
    }
}

struct EventObserver<'a> {
    event_log: &'a ClusterEventLog,
    term: Term,
    /// The last event about each store's presence. Stores without one have always been there.
    stores: BTreeMap<StoreId, Kind>,
    /// Whether each store was full at its last such event.
    full: BTreeMap<StoreId, bool>,
    /// The listed proxies, and whether each has stopped, if this leader has recorded that. The chronicle may have dropped the event.
    proxies: BTreeMap<u64, Option<bool>>,
    /// The places of backups that are late.
    late: BTreeSet<String>,
    /// The failed operators in the planner's history that have their event.
    failed: BTreeSet<OperatorId>,
}

impl<'a> EventObserver<'a> {
    /// Continues from the events of earlier leaders, so that none is repeated.
    fn new(event_log: &'a ClusterEventLog, term: Term, state: &PlacementState) -> Self {
        let known = event_log.events(0).into_iter().map(|event| (StoreId(event.store_id), event.kind()));
        let known = known.filter(|(_, kind)| matches!(kind, Kind::StoreSilent | Kind::StoreDown | Kind::StoreBack));
        let removed = state.stores().filter(|record| record.removed.is_some());
        let mut stores = BTreeMap::new();
        stores.extend(known.chain(removed.map(|record| (StoreId(record.store.id), Kind::StoreRemoved))));
        let mut full = BTreeMap::new();
        let of_space = event_log.events(0).into_iter().filter(|event| event.kind() == Kind::StoreFull);
        full.extend(of_space.map(|event| (StoreId(event.store_id), event.is_warning)));
        Self { event_log, term, stores, full, proxies: BTreeMap::new(), late: BTreeSet::new(), failed: BTreeSet::new() }
    }

    fn observe(&mut self, context: &PlacementContext) {
        let (mut leader_cache, now) = (context.leader_cache(self.term), Instant::now());
        let changes = leader_cache.dispatch.take_changes();
        context.replica.read(|state| {
            self.observe_stores(state, &leader_cache.liveness, now);
            self.observe_space(state, &leader_cache.liveness);
            self.observe_proxies(state, &leader_cache.liveness, now);
            self.observe_backups(state);
        });
        let planner = leader_cache.dispatch.planner();
        self.observe_operators(planner);
        let details: Vec<_> = changes.iter().map(|(region, change)| detail(planner, *region, change)).collect();
        drop(leader_cache);
        for ((region, change), detail) in changes.into_iter().zip(details) {
            context.replica.read(|state| self.record_change(state, region, change, detail));
        }
    }

    fn observe_operators(&mut self, planner: &Planner) {
        let failures =
            planner.operators().history().filter_map(|EndedOperator { operator, outcome, .. }| match outcome {
                OperatorOutcome::Failed(why) => Some((operator, why)),
                _ => None,
            });
        let mut failed = BTreeSet::new();
        for (Operator { id, plan, .. }, why) in failures {
            failed.insert(*id);
            if self.failed.contains(id) {
                continue;
            }
            let target = plan.receivers().next();
            let event = ClusterEvent {
                region_id: plan.region.0,
                store_id: target.map_or(0, |store| store.0),
                // Schedulers repeat their splits and transfers, which often lose a race, at almost no cost.
                is_warning: plan.by == PlanOrigin::Admin || target.is_some(),
                ..event(self.term, Kind::OperatorFailed)
            };
            self.event_log.record(event, || format!("{id} on {} by {} has failed: {why}", plan.region, plan.by));
        }
        self.failed = failed;
    }

    fn observe_stores(&mut self, state: &PlacementState, liveness: &LivenessTracker, now: Instant) {
        for record in state.stores() {
            let id = StoreId(record.store.id);
            let before = self.stores.get(&id).copied().unwrap_or(Kind::StoreBack);
            let kind = match record.removed {
                Some(_) => Kind::StoreRemoved,
                None if liveness.is_heartbeating(id, now) => Kind::StoreBack,
                // A new leader counts every silence from the start of its term.
                None if liveness.is_up(id, now) || before == Kind::StoreDown => before,
                None if liveness.is_down(id, now) => Kind::StoreDown,
                None => Kind::StoreSilent,
            };
            if kind == before {
                continue;
            }
            self.stores.insert(id, kind);
            let (name, silence) = (id.with_name(&record.name), liveness.unresponsive_across_terms(id, now).as_secs());
            self.event_log.record(store_event(self.term, kind, id), || match (&record.removed, kind) {
                (Some(why), _) => format!("{name} was removed: {why}"),
                (None, Kind::StoreBack) => format!("{name} is back"),
                (None, Kind::StoreDown) => format!("{name} is down: it has been unresponsive for {silence} s"),
                (None, _) => format!("{name} has been unresponsive for {silence} s"),
            });
        }
    }

    fn observe_space(&mut self, state: &PlacementState, liveness: &LivenessTracker) {
        for record in state.present_stores() {
            let id = StoreId(record.store.id);
            let Some(full) = liveness.stats(id).map(|stats| stats.full()) else { continue };
            let is_warning = full != Full::NotFull;
            if self.full.insert(id, is_warning).unwrap_or(false) == is_warning {
                continue;
            }
            let what = match full {
                Full::NotFull => "accepts puts again",
                Full::Quota => "rejects puts, because its quota is exhausted",
                Full::Disk => "rejects puts, because its disk is full",
            };
            let event = ClusterEvent { is_warning, ..store_event(self.term, Kind::StoreFull, id) };
            self.event_log.record(event, || format!("{} {what}", id.with_name(&record.name)));
        }
    }

    /// Observes separate proxies. For that of a server, there are the events of its store.
    fn observe_proxies(&mut self, state: &PlacementState, liveness: &LivenessTracker, now: Instant) {
        self.proxies.retain(|id, _| state.proxy(*id).is_some());
        let known = self.event_log.proxy_events();
        // A clean shutdown is recorded when it is reported.
        for proxy in
            state.proxies().filter(|proxy| proxy.peer_urls.is_empty() && !liveness.has_proxy_stopped(proxy.member_id))
        {
            let (member_id, name) = (proxy.member_id, &proxy.name);
            let Some(recorded) = self.proxies.get_mut(&member_id) else {
                // A new proxy is listed a moment before its heartbeat counts.
                self.proxies.insert(member_id, None);
                continue;
            };
            let silence = liveness.proxy_unresponsive_for(member_id, now);
            let has_stopped = silence >= PROXY_DOWN;
            let had_stopped = recorded.or_else(|| Some(known.get(&member_id)?.kind() == Kind::ProxyStopped));
            // A proxy that was never known to be up may have been stopped long ago, before this chronicle began.
            let is_unknown = had_stopped.is_none() && has_stopped;
            if had_stopped == Some(has_stopped) || is_unknown || liveness.may_be_up_unheard(member_id, now) {
                continue;
            }
            *recorded = Some(has_stopped);
            let (kind, what) = match has_stopped {
                false => (Kind::ProxyBack, "is up".to_owned()),
                true => (Kind::ProxyStopped, format!("has been unresponsive for {} s", silence.as_secs())),
            };
            let event = ClusterEvent { member_id, is_warning: has_stopped, ..event(self.term, kind) };
            self.event_log.record(event, || format!("proxy {name} {what}"));
        }
    }

    fn observe_backups(&mut self, state: &PlacementState) {
        let late: BTreeSet<String> = expected::late(state.holds(), world::unix_ms()).map(|(place, _)| place).collect();
        // A destination that was forgotten has not caught up.
        self.late.retain(|late| expected::all(state.holds()).any(|(place, _)| place == *late));
        for place in late.symmetric_difference(&self.late) {
            let is_warning = late.contains(place);
            let text = || format!("the backup to {place} is {}", if is_warning { "late" } else { "no longer late" });
            self.event_log.record(ClusterEvent { is_warning, ..event(self.term, Kind::Backup) }, text);
        }
        self.late = late;
    }

    fn record_change(
        &self,
        state: &PlacementState,
        region: RegionId,
        change: RegionMapChange,
        detail: Option<ChangeDetail>,
    ) {
        let (kind, store, other) = match change {
            RegionMapChange::Elected {
                store,
                after,
                cause: LeaderCause::Unknown | LeaderCause::Elected | LeaderCause::First,
            } => (Kind::Election, Some(store), after),
            RegionMapChange::Elected { store, after, .. } => (Kind::Handover, Some(store), after),
            RegionMapChange::Split { .. } => (Kind::Split, None, None),
            RegionMapChange::Merged => (Kind::Merge, None, None),
            RegionMapChange::Moved { from, to } => (Kind::Move, to, from),
        };
        let [store_id, other_store_id] = [store, other].map(|store| store.map_or(0, |store| store.0));
        let event = ClusterEvent { region_id: region.0, store_id, other_store_id, ..event(self.term, kind) };
        let name = |id: StoreId| id.with_name(state.store(id).map_or("", |record| record.name.as_str()));
        self.event_log.record(event, || match (change, store.map(name), other.map(name)) {
            (RegionMapChange::Elected { cause, .. }, Some(store), other) => {
                let after = other.map(|other| format!(", after {other}")).unwrap_or_default();
                match detail {
                    Some(ChangeDetail::Origin(PlanOrigin::Scheduler(kind))) => {
                        format!("{store} leads {region}{after}: transferred by the {kind} scheduler")
                    }
                    _ => format!("{store} leads {region}{after}: {}", explain_leader(cause)),
                }
            }
            (_, Some(to), Some(from)) => format!("a replica of {region} has moved from {from} to {to}"),
            (_, Some(to), None) => format!("{region} has a new replica on {to}"),
            (_, None, Some(from)) => format!("the replica of {region} on {from} was removed"),
            (RegionMapChange::Merged, None, None) => match detail {
                Some(ChangeDetail::Absorbed(source)) => format!("{source} was merged into {region}"),
                _ => format!("a neighbour was merged into {region}"),
            },
            (_, None, None) => match detail {
                Some(ChangeDetail::Child(child)) => format!("{region} was split, and its upper keys became {child}"),
                _ => format!("{region} was split"),
            },
        });
    }
}

/// What the planner knows about a change, beyond the region's report.
#[derive(Clone, Copy)]
enum ChangeDetail {
    /// The region that a split has created. Events never contain keys, so this is all that tells splits apart.
    Child(RegionId),
    /// The region that a merge has ended. Unknown if an earlier placement leader ordered the merge.
    Absorbed(RegionId),
    /// What has ordered a leader transfer. Stores know only that placement has.
    Origin(PlanOrigin),
}

fn detail(planner: &Planner, region: RegionId, change: &RegionMapChange) -> Option<ChangeDetail> {
    match change {
        RegionMapChange::Split { at } => {
            let child = planner.map().at(at).filter(|child| !at.is_empty() && child.reported.region.start == *at)?;
            Some(ChangeDetail::Child(child.id()))
        }
        RegionMapChange::Merged => {
            let ended = planner.operators().history().map(|ended| &ended.operator);
            let merges = ended.chain(planner.operators().active()).filter(|one| one.plan.with == Some(region));
            let done = merges.filter(|one| planner.map().get(one.plan.region).is_none());
            Some(ChangeDetail::Absorbed(done.max_by_key(|one| one.id)?.plan.region))
        }
        RegionMapChange::Elected { store, cause: LeaderCause::Ordered, .. } => {
            // A change of voters also transfers the leader, without a step of its own.
            let transfers =
                |step: &OperatorStep| step.changes_voters() || *step == OperatorStep::TransferLeader { store: *store };
            let is_cause = |one: &&Operator| one.plan.region == region && one.plan.steps.iter().any(transfers);
            let ended = planner.operators().history().map(|ended| &ended.operator);
            let operator = ended.chain(planner.operators().on(region)).filter(is_cause).max_by_key(|one| one.id)?;
            Some(ChangeDetail::Origin(operator.plan.by))
        }
        _ => None,
    }
}
