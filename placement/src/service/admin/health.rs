//! The problems of the cluster, for administrators: what is wrong, where, and what to do. The worst come first.
//!
//! Each kind of problem has a file with a function that checks the [`Scene`] and adds what it finds to [`Findings`]. [`CHECKS`] lists these
//! functions. Decisions that need judgement are in pure functions beside them, with a table of test cases.
//!
//! What is not known is neither bad nor good (rules K2 and K3):
//!
//! 1. No finding rests on a report that could not have arrived yet. So checks ask [`Scene::is_silent`] and [`Scene::responds`], not the
//!    planner's map, for which a store is down until it has reported.
//! 2. A report that is awaited is a finding of its own, [`Kind::NotKnownYet`]. The answer waits a moment for it ([`settled`]).
//! 3. Advice that cannot be undone is given only when its evidence has lasted.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_insight::calls::HighFailureRate;
use braid_planner::{RegionMap, RegionView, Settings, StoreState, StoreView};
use braid_proto::election_timing;
use braid_proto::id::{PeerId, StoreId, Term};
use braid_proto::pb::{HealthFinding, HealthResponse, MemberState, Peer};
use braid_world::backoff::Backoff;
use braid_world::sabotage;
use tokio::time::{Instant, sleep_until};

use crate::dispatch::Dispatch;
use crate::founding;
use crate::leader::{Memory, Shared};
use crate::state::StoreRecord;

mod alarms;
mod backups;
pub mod calls;
mod certificates;
mod crashes;
mod damage;
mod deletes;
mod differences;
pub mod guards;
mod impact;
mod kind;
mod links;
mod members;
pub mod namesakes;
mod processes;
mod proxies;
mod recoveries;
mod regions;
mod replicas;
mod schedulers;
mod sequencer;
mod space;
mod stores;
mod zones;

pub use kind::Kind;

/// How long an answer waits for reports, which are sent every second. Callers try another member after two seconds.
const REPORTS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The pause between two checks meanwhile.
const PAUSE: Backoff = Backoff::from_millis(50, 400);

/// Adds the problems that it finds.
type Check = fn(&Scene<'_>, &mut Findings);

/// In the order in which problems of the same severity are listed.
const CHECKS: [Check; 21] = [
    calls::check,
    sequencer::check,
    alarms::check,
    members::check,
    stores::check,
    crashes::check,
    regions::check,
    replicas::check,
    damage::check,
    recoveries::check,
    differences::check,
    space::check,
    zones::check,
    links::check,
    processes::check,
    deletes::check,
    certificates::check,
    guards::check,
    backups::check,
    schedulers::check,
    proxies::check,
];

/// How urgent a problem is, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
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
pub struct Findings(Vec<(Kind, Rank, String)>);

impl Findings {
    pub fn add(&mut self, kind: Kind, rank: Rank, text: String) {
        self.0.push((kind, rank, text));
    }

    pub fn outage(&mut self, kind: Kind, text: String) {
        self.add(kind, Rank::Outage, text);
    }

    pub fn error(&mut self, kind: Kind, text: String) {
        self.add(kind, Rank::Error, text);
    }

    pub fn warning(&mut self, kind: Kind, text: String) {
        self.add(kind, Rank::Warning, text);
    }

    /// The findings and notices of an answer. What clients get comes first, and then the most urgent.
    pub fn into_response(mut self) -> HealthResponse {
        self.0.sort_by_key(|(kind, rank, _)| (!matches!(kind, Kind::CallsFail | Kind::CallsRefused), *rank));
        let mut response = HealthResponse::default();
        for (kind, rank, text) in self.0 {
            let (list, severity) = match rank {
                Rank::Outage | Rank::Error => (&mut response.findings, "error"),
                Rank::Warning => (&mut response.findings, "warning"),
                Rank::Notice => (&mut response.notices, "notice"),
            };
            list.push(HealthFinding { severity: severity.to_owned(), text, kind: kind.name().to_owned() });
        }
        response
    }
}

/// The cluster at one moment, as placement's leader knows it.
pub struct Scene<'a> {
    /// The state of this member, which leads.
    shared: &'a Shared,
    /// What it has learned from reports.
    memory: &'a Memory,
    /// The members of placement's group.
    members: &'a [MemberState],
    /// What processes have said about their guards.
    guards: &'a guards::Asked,
    /// The calls that fail, if they are many.
    failing: Option<&'a HighFailureRate>,
    /// What a new cluster is waiting for before it starts; empty: it has started.
    waiting_for: String,
    /// Every store that ever joined.
    records: BTreeMap<StoreId, StoreRecord>,
    now: Instant,
}

impl Scene<'_> {
    /// `name (s3)`.
    fn name(&self, id: StoreId) -> String {
        id.with_name(self.records.get(&id).map_or("", |record| &record.name))
    }

    /// Whether a store has missed several heartbeats that this leader could have received (rule K3).
    fn is_silent(&self, store: StoreId) -> bool {
        sabotage!(K3, return !self.map().store(store).is_some_and(StoreView::is_up));
        !self.memory.presence.is_up(store, self.now)
    }

    /// Whether a store has been silent for so long that it may be lost for good (rule K3).
    fn is_long_silent(&self, store: StoreId) -> bool {
        sabotage!(K3, return self.is_silent(store));
        self.is_silent(store) && self.memory.presence.is_down(store, self.now)
    }

    /// Whether a peer responds, as far as nobody has reported otherwise.
    fn responds(&self, region: &RegionView, peer: &Peer) -> bool {
        !self.is_silent(StoreId(peer.store_id)) && !region.news.down.contains(&PeerId(peer.id))
    }

    /// Whether a store is in the process of a member: they share an address.
    fn is_colocated(&self, store: StoreId, member: &MemberState) -> bool {
        self.records.get(&store).is_some_and(|record| record.store.peer_addr == member.peer_addr)
    }

    /// The stores in the process of a member. There are two if it has lost its folder.
    fn colocated(&self, member: &MemberState) -> Vec<&StoreView> {
        let there = |store: &&StoreView| store.state != StoreState::Removed && self.is_colocated(store.id, member);
        self.map().stores().filter(there).collect()
    }

    /// `a (s3), b (s4)`.
    fn names(&self, ids: impl IntoIterator<Item = StoreId>) -> String {
        ids.into_iter().map(|id| self.name(id)).collect::<Vec<_>>().join(", ")
    }

    fn dispatch(&self) -> &Dispatch {
        &self.memory.dispatch
    }

    fn map(&self) -> &RegionMap {
        self.memory.map()
    }

    fn settings(&self) -> &Settings {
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
    shared: &Shared,
    term: Term,
    members: &[MemberState],
    guards: &guards::Asked,
    failing: Option<&HighFailureRate>,
) -> HealthResponse {
    let waiting_for = founding::waiting_for(shared, term);
    let record = |record: &StoreRecord| (StoreId(record.store.id), record.clone());
    let records = shared.replica.read(|state| state.stores().map(record).collect());
    let memory = shared.memory(term);
    let scene = Scene { shared, memory: &memory, members, guards, failing, waiting_for, records, now: Instant::now() };
    let mut found = Findings::default();
    CHECKS.iter().for_each(|check| check(&scene, &mut found));
    HealthResponse { failure: failing.map(|failing| failing.most_frequent.clone()), ..found.into_response() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_answer_waits_for_reports_but_not_for_long() {
        let settle = async |reported_after: Duration| {
            let asked = Instant::now();
            let check = || {
                let mut found = Findings::default();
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
        let mut found = Findings::default();
        found.warning(Kind::Space, String::new());
        found.outage(Kind::NoQuorum, String::new());
        found.add(Kind::CallsRefused, Rank::Notice, String::new());
        found.warning(Kind::CallsFail, String::new());
        let HealthResponse { findings, notices, .. } = found.into_response();
        let short = |all: &[HealthFinding]| -> Vec<String> {
            all.iter().map(|one| format!("{} {}", one.severity, one.kind)).collect()
        };
        assert_eq!(short(&findings), ["warning calls_fail", "error no_quorum", "warning space"]);
        assert_eq!(short(&notices), ["notice calls_refused"]);
    }
}
