//! The problems of the cluster, for administrators: what is wrong, where, and what to do. The worst come first.
//!
//! Each kind of problem has a file with a function that checks the [`ClusterView`] and adds what it finds to [`HealthFindings`]. [`CHECKS`]
//! lists these functions. Decisions that need judgement are in pure functions beside them, with a table of test cases.
//!
//! What is not known is neither bad nor good (rules K2 and K3):
//!
//! 1. No finding rests on a report that could not have arrived yet. So checks ask [`ClusterView::is_unresponsive`] and
//!    [`ClusterView::responds`], not the planner's map, for which a store is down until it has reported.
//! 2. A report that is awaited is a finding of its own, [`Kind::NotKnownYet`]. The answer waits a moment for it ([`settled`]).
//! 3. Advice that cannot be undone is given only when its evidence has lasted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use braid_control::pb::{HealthFinding, HealthResponse, MemberState};
use braid_insight::calls::HighFailureRate;
use braid_insight::vitals::ProxySaturation;
use braid_planner::{RegionMap, RegionView, SchedulerSettings, StoreAvailability, StoreView};
use braid_proto::election_timing;
use braid_proto::id::{PeerId, StoreId, Term};
use braid_proto::pb::Peer;
use braid_world::backoff::Backoff;
use braid_world::sabotage;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::context::{LeaderCache, PlacementContext};
use crate::dispatch::OperatorDispatcher;
use crate::init_cluster;
use crate::service::insight;
use crate::state::StoreRecord;

pub mod access_lists;
mod alarms;
mod backups;
mod calls;
mod certificates;
mod crashes;
mod cursors;
mod damage;
mod deletes;
mod growth;
mod impact;
mod kind;
mod leases;
mod members;
mod partitions;
mod processes;
mod proxies;
mod quotas;
mod recoveries;
mod regions;
pub mod replaced_stores;
mod replica_mismatch;
mod replicas;
mod schedulers;
mod sequencer;
mod space;
mod standby;
mod stores;
mod tasks;
mod upgrade;
mod zones;

pub use kind::Kind;

/// How long an answer waits for reports, which are sent every second. Callers try another member after two seconds.
const REPORTS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The pause between two checks meanwhile.
const PAUSE: Backoff = Backoff::from_millis(50, 400);

/// Adds the problems that it finds.
type HealthCheckFn = fn(&ClusterView<'_>, &mut HealthFindings);

/// In the order in which problems of the same severity are listed.
const CHECKS: [HealthCheckFn; 32] = [
    calls::check,
    sequencer::check,
    alarms::check,
    members::check,
    stores::check,
    crashes::check,
    tasks::check,
    regions::check,
    replicas::check,
    growth::check,
    damage::check,
    recoveries::check,
    replica_mismatch::check,
    space::check,
    quotas::check,
    leases::check,
    zones::check,
    partitions::check,
    processes::check,
    deletes::check,
    certificates::check,
    access_lists::check,
    standby::check,
    backups::check,
    cursors::check,
    schedulers::check,
    proxies::check,
    proxies::check_users,
    proxies::check_limits,
    proxies::check_credential,
    proxies::check_saturation,
    upgrade::check,
];

/// How urgent a problem is, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindingSeverity {
    /// Some keys cannot be read or written. To administrators this is an error.
    Outage,
    /// Data or availability is at risk.
    Error,
    /// It could lead to that.
    Warning,
    /// Clients' own mistakes, or what was done on purpose: the cluster still counts as healthy.
    Notice,
}

/// The problems found.
#[derive(Debug, Default)]
pub struct HealthFindings(Vec<(Kind, FindingSeverity, String)>);

impl HealthFindings {
    pub fn add(&mut self, kind: Kind, rank: FindingSeverity, text: String) {
        self.0.push((kind, rank, text));
    }

    pub fn outage(&mut self, kind: Kind, text: String) {
        self.add(kind, FindingSeverity::Outage, text);
    }

    pub fn error(&mut self, kind: Kind, text: String) {
        self.add(kind, FindingSeverity::Error, text);
    }

    pub fn warning(&mut self, kind: Kind, text: String) {
        self.add(kind, FindingSeverity::Warning, text);
    }

    /// The findings and notices of an answer. What clients get comes first, and then the most urgent.
    pub fn into_response(mut self) -> HealthResponse {
        self.0.sort_by_key(|(kind, rank, _)| (!matches!(kind, Kind::CallsFail | Kind::CallsRefused), *rank));
        let mut response = HealthResponse::default();
        for (kind, rank, text) in self.0 {
            let (list, severity) = match rank {
                FindingSeverity::Outage | FindingSeverity::Error => (&mut response.findings, "error"),
                FindingSeverity::Warning => (&mut response.findings, "warning"),
                FindingSeverity::Notice => (&mut response.notices, "notice"),
            };
            list.push(HealthFinding { severity: severity.to_owned(), text, kind: kind.name().to_owned() });
        }
        response
    }
}

/// What the reports of the last half minute show.
#[derive(Default)]
pub struct RecentReports {
    /// The calls that fail, if they are many.
    failing: Option<HighFailureRate>,
    proxies: ProxySaturation,
}

impl RecentReports {
    /// Asks the last hour, if this member leads.
    ///
    /// # Errors
    /// The process is stopping.
    pub async fn fetch(context: &Arc<PlacementContext>) -> Result<Self, Status> {
        let (_, Some(term)) = context.header() else { return Ok(Self::default()) };
        insight::query_view(context, term, |view| Self { failing: view.failing(), proxies: view.proxy_saturation() })
            .await
    }
}

/// The cluster at one moment, as placement's leader knows it.
pub struct ClusterView<'a> {
    /// The state of this member, which leads.
    context: &'a PlacementContext,
    /// What it has learned from reports.
    leader_cache: &'a LeaderCache,
    /// The members of placement's group.
    members: &'a [MemberState],
    /// What processes have said about their guards.
    guards: &'a access_lists::GuardsByAddress,
    recent: &'a RecentReports,
    /// What a new cluster is waiting for before it starts; empty: it has started.
    waiting_for: String,
    /// Every store that ever joined.
    records: BTreeMap<StoreId, StoreRecord>,
    now: Instant,
}

impl ClusterView<'_> {
    /// `name (s3)`.
    fn name(&self, id: StoreId) -> String {
        id.with_name(self.records.get(&id).map_or("", |record| &record.name))
    }

    /// Whether a store has missed several heartbeats that this leader could have received (rule K3).
    fn is_unresponsive(&self, store: StoreId) -> bool {
        sabotage!(K3, return !self.map().store(store).is_some_and(StoreView::is_up));
        !self.leader_cache.liveness.is_up(store, self.now)
    }

    /// Whether a store has been unresponsive for so long that it may be lost for good (rule K3).
    fn is_long_unresponsive(&self, store: StoreId) -> bool {
        sabotage!(K3, return self.is_unresponsive(store));
        self.is_unresponsive(store) && self.leader_cache.liveness.is_down(store, self.now)
    }

    /// Whether a peer responds, as far as nobody has reported otherwise.
    fn responds(&self, region: &RegionView, peer: &Peer) -> bool {
        !self.is_unresponsive(StoreId(peer.store_id)) && !region.reported.down.contains(&PeerId(peer.id))
    }

    /// Whether a store is in the process of a member: they share an address.
    fn is_colocated(&self, store: StoreId, member: &MemberState) -> bool {
        self.records.get(&store).is_some_and(|record| record.store.peer_addr == member.peer_addr)
    }

    /// The stores in the process of a member. There are two if it has lost its directory.
    fn colocated(&self, member: &MemberState) -> Vec<&StoreView> {
        let there =
            |store: &&StoreView| store.state != StoreAvailability::Removed && self.is_colocated(store.id, member);
        self.map().stores().filter(there).collect()
    }

    /// `a (s3), b (s4)`.
    fn names(&self, ids: impl IntoIterator<Item = StoreId>) -> String {
        ids.into_iter().map(|id| self.name(id)).collect::<Vec<_>>().join(", ")
    }

    fn dispatch(&self) -> &OperatorDispatcher {
        &self.leader_cache.dispatch
    }

    fn map(&self) -> &RegionMap {
        self.leader_cache.map()
    }

    fn settings(&self) -> &SchedulerSettings {
        self.dispatch().settings()
    }
}

/// The answer of `check`, as soon as it awaits no report, or when the call that was `asked` cannot wait any longer.
pub async fn settled(asked: Instant, check: impl Fn() -> HealthResponse) -> HealthResponse {
    let (deadline, mut pause) = (asked + election_timing::plus_round_trips(REPORTS_TIMEOUT), PAUSE);
    loop {
        let found = check();
        sabotage!(K3, return found);
        if found.findings.iter().all(|finding| finding.kind != Kind::NotKnownYet.name()) || Instant::now() >= deadline {
            return found;
        }
        sleep_until(deadline.min(Instant::now() + pause.advance())).await;
    }
}

/// An answer with the findings and notices alone. Without findings, the cluster is healthy.
pub fn findings(
    context: &PlacementContext,
    term: Term,
    members: &[MemberState],
    guards: &access_lists::GuardsByAddress,
    recent: &RecentReports,
) -> HealthResponse {
    let waiting_for = init_cluster::waiting_for(context, term);
    let record = |record: &StoreRecord| (StoreId(record.store.id), record.clone());
    let records = context.replica.read(|state| state.stores().map(record).collect());
    let leader_cache = context.leader_cache(term);
    let cluster_view = ClusterView {
        context,
        leader_cache: &leader_cache,
        members,
        guards,
        recent,
        waiting_for,
        records,
        now: Instant::now(),
    };
    let mut found = HealthFindings::default();
    CHECKS.iter().for_each(|check| check(&cluster_view, &mut found));
    HealthResponse {
        tolerance: super::tolerance::evaluate(context, &leader_cache, members),
        failure: recent.failing.as_ref().map(|failing| failing.most_frequent.clone()),
        backups: backups::destinations(&cluster_view),
        standby: standby::progress(&cluster_view),
        ..found.into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_answer_waits_for_reports_but_not_for_long() {
        let settle = async |reported_after: Duration| {
            let asked = Instant::now();
            let check = || {
                let mut found = HealthFindings::default();
                if asked.elapsed() < reported_after {
                    found.error(Kind::NotKnownYet, String::new());
                }
                found.into_response()
            };
            (settled(asked, check).await.findings.len(), asked.elapsed() < REPORTS_TIMEOUT)
        };
        assert_eq!(settle(Duration::from_secs(1)).await, (0, true));
        assert_eq!(settle(Duration::from_secs(60)).await, (1, false));
    }

    #[test]
    fn what_clients_get_comes_first_and_their_mistakes_are_no_findings() {
        let mut found = HealthFindings::default();
        found.warning(Kind::Space, String::new());
        found.outage(Kind::NoQuorum, String::new());
        found.add(Kind::CallsRefused, FindingSeverity::Notice, String::new());
        found.warning(Kind::CallsFail, String::new());
        let HealthResponse { findings, notices, .. } = found.into_response();
        let short = |all: &[HealthFinding]| -> Vec<String> {
            all.iter().map(|one| format!("{} {}", one.severity, one.kind)).collect()
        };
        assert_eq!(short(&findings), ["warning calls_fail", "error no_quorum", "warning space"]);
        assert_eq!(short(&notices), ["notice calls_refused"]);
    }
}
