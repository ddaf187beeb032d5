//! What every check of the cluster's health reads ([`ClusterView`]), and what the check writes ([`HealthFindings`]).
//!
//! [`crate::diagnostics::health`] lists the checks, and has the rules that they follow.

use std::collections::BTreeMap;

use braid_control::pb::{HealthFinding, HealthResponse, MemberState};
use braid_insight::calls::HighFailureRate;
use braid_insight::vitals::ProxySaturation;
use braid_planner::{RegionMap, RegionView, SchedulerSettings, StoreAvailability, StoreView};
use braid_proto::id::{PeerId, StoreId};
use braid_proto::pb::{Guards, Peer, Suspect};
use braid_world::sabotage;
use tokio::time::Instant;

use super::{LeaderCache, PlacementContext};
use crate::regions::dispatch::OperatorDispatcher;
use crate::state::StoreRecord;

mod kind;

pub use kind::Kind;

/// How urgent a problem is, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindingSeverity {
    /// Some keys cannot be read or written. To administrators this is an error.
    Outage,
    /// Data or availability is at risk.
    Error,
    /// The problem could put data or availability at risk.
    Warning,
    /// Clients' own mistakes, or what was done on purpose: the cluster still counts as healthy.
    Notice,
}

/// The problems found.
#[derive(Debug, Default)]
pub struct HealthFindings(pub Vec<(Kind, FindingSeverity, String)>);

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
    pub failing: Option<HighFailureRate>,
    pub proxies: ProxySaturation,
    /// The user whose load slows the others.
    pub heavy_user: Option<Suspect>,
}

/// The access lists of the processes that have answered, by the address of their peer port.
pub type GuardsByAddress = BTreeMap<String, Guards>;

/// The cluster at one moment, as placement's leader knows it.
pub struct ClusterView<'a> {
    /// The state of this member, which leads.
    pub context: &'a PlacementContext,
    /// What the leader has learned from reports.
    pub leader_cache: &'a LeaderCache,
    /// The members of placement's group.
    pub members: &'a [MemberState],
    /// What processes have said about their access lists.
    pub guards: &'a GuardsByAddress,
    pub recent: &'a RecentReports,
    /// What a new cluster is waiting for before it starts; empty: it has started.
    pub waiting_for: String,
    /// Every store that ever joined.
    pub records: BTreeMap<StoreId, StoreRecord>,
    pub now: Instant,
}

impl ClusterView<'_> {
    /// `name (s3)`.
    pub fn name(&self, id: StoreId) -> String {
        id.with_name(self.records.get(&id).map_or("", |record| &record.name))
    }

    /// Whether a store has missed several heartbeats that this leader could have received (rule K3).
    pub fn is_unresponsive(&self, store: StoreId) -> bool {
        sabotage!(K3, return !self.map().store(store).is_some_and(StoreView::is_up));
        !self.leader_cache.liveness.is_up(store, self.now)
    }

    /// Whether a store has been unresponsive for so long that it may be lost for good (rule K3).
    pub fn is_long_unresponsive(&self, store: StoreId) -> bool {
        sabotage!(K3, return self.is_unresponsive(store));
        self.is_unresponsive(store) && self.leader_cache.liveness.is_down(store, self.now)
    }

    /// Whether a peer responds, as far as nobody has reported otherwise.
    pub fn responds(&self, region: &RegionView, peer: &Peer) -> bool {
        !self.is_unresponsive(StoreId(peer.store_id)) && !region.reported.down.contains(&PeerId(peer.id))
    }

    /// Whether a store is in the process of a member: they share an address.
    pub fn is_colocated(&self, store: StoreId, member: &MemberState) -> bool {
        self.records.get(&store).is_some_and(|record| record.store.peer_addr == member.peer_addr)
    }

    /// The stores in the process of a member. There are two if it has lost its directory.
    pub fn colocated(&self, member: &MemberState) -> Vec<&StoreView> {
        let there =
            |store: &&StoreView| store.state != StoreAvailability::Removed && self.is_colocated(store.id, member);
        self.map().stores().filter(there).collect()
    }

    /// `a (s3), b (s4)`.
    pub fn names(&self, ids: impl IntoIterator<Item = StoreId>) -> String {
        ids.into_iter().map(|id| self.name(id)).collect::<Vec<_>>().join(", ")
    }

    pub fn dispatch(&self) -> &OperatorDispatcher {
        &self.leader_cache.dispatch
    }

    pub fn map(&self) -> &RegionMap {
        self.leader_cache.map()
    }

    pub fn settings(&self) -> &SchedulerSettings {
        self.dispatch().settings()
    }
}
