//! What the subjects of a member share: configuration, replicated state, sequencer, and the leader's memory.
//!
//! `regions` and `quotas` keep their values in the leader's memory, because each heartbeat updates them under one lock. The other subjects
//! import this module, and this module knows nothing of them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use braid_common::generation::{Generation, GenerationTracker};
use braid_common::task_monitor::failing_tasks;
use braid_common::version_tracker::{PeerRelease, VersionTracker};
use braid_control::pb::placement_command::Op;
use braid_control::pb::{AllocateIds, HoldPeers, Room};
use braid_host::{Host, PeerHandle};
use braid_planner::{PlannerConfig, RegionMap};
use braid_proto::cluster_version::{ClusterVersion, Release};
use braid_proto::id::{ClusterId, StoreId, Term};
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::{
    ClusterEvent, MemberResponse, PlacementHeader, Region, StateSummary, Store, StoreStats, StoresSize,
};
use braid_world::{crashes, world};
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::{Notify, OwnedMutexGuard, oneshot, watch};
use tokio::time::{Instant, timeout};

use crate::context::event_log::{ClusterEventLog, event};
use crate::context::member_client::{MemberRpc, MemberStatusResult};
use crate::context::member_dir::MemberDir;
use crate::context::member_list::MemberConfig;
use crate::context::store_admin::StoreOrders;
use crate::quotas::QuotaTracker;
use crate::regions::bootstrap::BootstrapPlan;
use crate::regions::dispatch::{DispatchConfig, OperatorDispatcher};
use crate::regions::heatmap::HeatmapHistory;
use crate::sequencer::local::LocalSequencer;
use crate::state::state_machine::{PlacementReplica, PlacementRole, ProposeError, REGION};
use crate::state::{PlacementApplyResult, PlacementState, StoreRecord};
use crate::stores::history_cursors::CursorReport;
use crate::stores::inventory::InventoryCollector;
use crate::stores::liveness::LivenessTracker;
use crate::stores::overview::{StoreOverview, VersionedAddresses};
use crate::stores::release_reports::{HeartbeatReports, MemberReports};
use crate::stores::room;

pub mod event_log;
pub mod findings;
pub mod member_client;
pub mod member_dir;
pub mod member_list;
pub mod planning_thread;
pub mod store_admin;

/// Why the outcome of a change is unknown after its time limit.
pub const NO_MAJORITY: &str = "the placement group has not responded in time; is a majority of its members up?";
/// How long a change waits for the previous change.
const TURN_WAIT_MAX: Duration = Duration::from_secs(5);

/// Why the replicated state was not changed.
#[derive(Debug, Error)]
pub enum CommitError {
    /// The operation was not committed, or its outcome is unknown.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The state machine rejected the operation, or the previous change takes too long.
    #[error("{0}")]
    Refused(String),
}

/// Why something was not done, for the administrator.
pub type AdminFailure = String;

/// What an administrator is told if a change was not committed.
pub fn not_committed(error: CommitError) -> AdminFailure {
    match error {
        CommitError::Refused(why) => why,
        CommitError::Propose(error) => format!("{error}; check the current state, and try again"),
    }
}

/// What a leader has learned in its term. Not replicated, because stores and proxies report everything again to the next leader.
#[derive(Debug)]
pub struct LeaderCache {
    term: Term,
    /// Which processes are alive.
    pub liveness: LivenessTracker,
    /// Where the regions are, and how they move.
    pub dispatch: OperatorDispatcher,
    /// A client is waiting until stores have dropped all history below this revision. 0: none has asked for that. Stores learn it from the
    /// responses to their heartbeats. A client that still waits asks the next leader again.
    pub drop_below: i64,
    /// The highest revision below which some store has let go of its history.
    pub history_floor: i64,
    /// The revision below which each store has let go of its history.
    pub store_floors: BTreeMap<StoreId, i64>,
    /// The history cursors, for `health`. `None`: no prefix is set, or the cursors have not been read yet.
    pub cursors: Option<CursorReport>,
    /// [`Self::room`] at the last run of the schedulers, as proxies get it.
    pub data_size: StoresSize,
    /// The load of the regions over time.
    pub heat: HeatmapHistory,
    /// How much of each quota is used.
    pub quotas: QuotaTracker,
    /// Whether anything was ever written to a replica, according to the stores.
    pub is_used: bool,
    /// Valid after [`Self::refresh_overview`].
    pub overview: StoreOverview,
    addresses: VersionedAddresses,
    /// What the stores hold, for recoveries.
    pub inventory: InventoryCollector,
    /// The process that has last registered for each store.
    pub registered_lives: BTreeMap<StoreId, u64>,
    /// The releases of stores and proxies.
    pub releases: HeartbeatReports,
}

impl LeaderCache {
    /// Nothing is known yet. The cluster started with the regions `first`.
    fn new(term: Term, setup: &DispatchConfig, first: Vec<Region>) -> Self {
        let now = Instant::now();
        Self {
            term,
            liveness: LivenessTracker::new(now),
            dispatch: OperatorDispatcher::new(setup, first, now),
            drop_below: 0,
            history_floor: 0,
            store_floors: BTreeMap::new(),
            cursors: None,
            data_size: StoresSize::default(),
            heat: HeatmapHistory::default(),
            quotas: QuotaTracker::new(now),
            is_used: false,
            overview: StoreOverview::default(),
            addresses: VersionedAddresses::default(),
            inventory: InventoryCollector::default(),
            registered_lives: BTreeMap::new(),
            releases: HeartbeatReports::default(),
        }
    }

    /// Looks at all stores, unless that was done a moment ago.
    pub fn refresh_overview(&mut self, state: &PlacementState, now: Instant) {
        if self.overview.is_valid(now) {
            return;
        }
        self.overview = StoreOverview::of(state, &self.liveness, self.map(), now);
        // Others may have to reach a removed store that is back.
        let there = |record: &&StoreRecord| {
            record.removed.is_none() || self.liveness.is_heartbeating(StoreId(record.store.id), now)
        };
        let stores = state.stores().filter(there).map(|record| &record.store);
        let stores: Vec<(StoreId, &str)> = stores.map(|store| (StoreId(store.id), store.peer_addr.as_str())).collect();
        self.addresses.set(&stores);
    }

    /// The stores whose addresses a process with the version `known` lacks, and its version afterwards. As of the last
    /// [`Self::refresh_overview`].
    pub fn stores_since(&self, state: &PlacementState, known: u64) -> (Vec<Store>, u64) {
        let records = self.addresses.since(known).into_iter().filter_map(|id| state.store(id));
        (records.map(StoreRecord::as_seen).collect(), self.addresses.version())
    }

    pub fn map(&self) -> &RegionMap {
        self.dispatch.planner().map()
    }

    /// Whether a store has less than its reserve available. Holds on history then give way.
    pub fn is_short_of_space(&self, id: StoreId) -> bool {
        let reserve = self.dispatch.settings().config.space_reserve;
        let is_short = |stats: StoreStats| (stats.available_bytes as f64) < stats.capacity_bytes as f64 * reserve;
        self.liveness.stats(id).is_some_and(is_short)
    }

    /// How much more data the cluster can take.
    pub fn room(&self) -> Room {
        self.room_with(self.dispatch.planner().config().replicas)
    }

    /// How much more data the cluster could take with another replication factor.
    pub fn room_with(&self, replicas: usize) -> Room {
        let config = PlannerConfig { replicas, ..self.dispatch.planner().config().clone() };
        match self.dispatch.ready() {
            Ok(()) => room::of(self.map(), &config, |id| self.liveness.stats(id), self.dispatch.now_ms()),
            Err(unknown) => Room { unknown, ..Room::default() },
        }
    }

    /// See [`room::shortfall`].
    pub fn shortfall(&self, replicas: usize, leaving: &[StoreId]) -> Result<Option<room::Shortfall>, String> {
        let config = PlannerConfig { replicas, ..self.dispatch.planner().config().clone() };
        room::shortfall(self.map(), &config, |id| self.liveness.stats(id), self.dispatch.now_ms(), leaving)
    }
}

/// The configuration with which a member was started.
pub struct StartConfig {
    /// The members from `--initial-cluster`, or those that the directory remembers.
    pub founders: Vec<MemberConfig>,
    /// Replicas that each region should have if there are enough stores.
    pub replicas_max: usize,
    pub has_peer_tls: bool,
    /// The plan for the first regions.
    pub plan: BootstrapPlan,
    /// See [`PlacementContext::founding_version`].
    pub first_version: ClusterVersion,
    /// When the member was opened, in milliseconds since 1970.
    pub opened_ms: u64,
}

/// A member's part in a recovery of placement's own group ([`crate::force_new_cluster`]).
#[derive(Default)]
pub struct GroupRecovery {
    /// Whether this start has to make the member the only one. Set before other members can ask.
    pub is_forced: AtomicBool,
    /// The state that the member had when this start made it the only one.
    pub forced_from: OnceLock<StateSummary>,
    /// Whether the member's log may lack committed entries, and the member has not made up for them yet.
    pub has_lost_entries: watch::Sender<bool>,
}

/// What the subjects of a member share.
pub struct PlacementContext {
    pub cluster_id: ClusterId,
    pub member: u64,
    pub config: StartConfig,
    /// The initial configuration of the schedulers.
    pub setup: DispatchConfig,
    /// The replicated state.
    pub replica: Arc<PlacementReplica>,
    pub sequencer: Arc<LocalSequencer>,
    /// Events, and how far replicas have been compared.
    pub event_log: ClusterEventLog,
    pub orders: Arc<dyn StoreOrders>,
    pub member_dir: MemberDir,
    pub recovery: GroupRecovery,
    /// The newest generation that this process has heard of.
    pub generations: GenerationTracker,
    /// What this process knows of the cluster version. Gates in placement ask the replicated state instead, which may be older after a
    /// recovery.
    pub versions: VersionTracker,
    /// The releases of the other members.
    pub member_reports: MemberReports,
    /// Asks the other members.
    pub member_client: Arc<dyn MemberRpc>,
    /// The raft host, once it is open.
    pub host: OnceLock<Weak<Host>>,
    /// Held while a member is being admitted or removed.
    pub joining: tokio::sync::Mutex<()>,
    /// See [`Self::lock_changes`].
    changing: Arc<tokio::sync::Mutex<()>>,
    /// A report has arrived that a new cluster, or an order in progress, may be waiting for.
    pub report_arrived: Notify,
    /// There may be orders to send.
    pub work: Notify,
    /// A recovery of regions is under way, or fenced replicas wait for one.
    pub recovering: Notify,
    /// Users or roles may have changed in the replicated state.
    pub users_changed: watch::Sender<()>,
    leader_cache: Mutex<LeaderCache>,
}

impl PlacementContext {
    /// The parts of a member that has not heard anything yet.
    #[allow(clippy::too_many_arguments, reason = "each is a part of its own, and it is called in one place")]
    pub fn new(
        cluster_id: ClusterId,
        member: u64,
        config: StartConfig,
        setup: DispatchConfig,
        replica: Arc<PlacementReplica>,
        orders: Arc<dyn StoreOrders>,
        member_dir: MemberDir,
        member_client: Arc<dyn MemberRpc>,
        generations: GenerationTracker,
        versions: VersionTracker,
    ) -> Self {
        Self {
            cluster_id,
            member,
            config,
            leader_cache: Mutex::new(LeaderCache::new(Term::INVALID, &setup, Vec::new())),
            setup,
            sequencer: LocalSequencer::new(cluster_id, Arc::clone(&replica)),
            replica,
            event_log: ClusterEventLog::default(),
            orders,
            member_dir,
            recovery: GroupRecovery::default(),
            generations,
            versions,
            member_reports: MemberReports::default(),
            member_client,
            host: OnceLock::new(),
            joining: tokio::sync::Mutex::default(),
            changing: Arc::default(),
            report_arrived: Notify::new(),
            work: Notify::new(),
            recovering: Notify::new(),
            users_changed: watch::Sender::default(),
        }
    }

    /// All members that have been started at least once: from the member list, if there is one.
    pub fn members(&self) -> Vec<MemberConfig> {
        self.replica
            .read(|state| member_list::members(state.member_list()))
            .unwrap_or_else(|| self.config.founders.clone())
    }

    /// [`Self::members`] without this member.
    pub fn other_members(&self) -> Vec<MemberConfig> {
        self.members().into_iter().filter(|member| member.id != self.member).collect()
    }

    /// Whether a member is a learner: it receives the log, but must not get a vote.
    pub fn is_learner(&self, member: u64) -> bool {
        self.replica.read(|state| state.listed_member(member).is_some_and(|member| member.learner))
    }

    /// The group's peer that is in this directory at the moment.
    pub fn peer(&self) -> Option<PeerHandle> {
        self.host.get()?.upgrade()?.handle(REGION)
    }

    /// The cluster version in this member's copy of the state, or the one with which it would found the cluster.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.replica.read(PlacementState::version_state).map_or_else(|| self.founding_version(), |state| state.version)
    }

    /// The version with which this member would found the cluster. A member of the previous release could not apply the entries of a newer
    /// one, so it lowers the version.
    pub fn founding_version(&self) -> ClusterVersion {
        let reports = self.config.founders.iter().filter_map(|founder| self.member_reports.get(founder.id));
        let releases = reports.map(|(report, _)| report.release.newest().max(Release::PREVIOUS));
        ClusterVersion(releases.fold(self.config.first_version.0, Release::min))
    }

    /// Logs that a process was refused for its release, and makes an event of it. The process may keep trying.
    pub fn record_refusal(&self, term: Term, why: &str) {
        let refusal = ClusterEvent { is_warning: true, ..event(term, Kind::ClusterVersion) };
        if self.event_log.record_once(refusal, why.to_owned()) {
            tracing::warn!(why, "refused a process of another release");
        }
    }

    /// The generation of this member's copy of the state.
    pub fn generation(&self) -> Generation {
        self.replica.read(PlacementState::generation)
    }

    /// Whether placement's group was recovered without the copy that this member has. The member then takes no part in anything (rule G3).
    pub fn is_outdated(&self) -> bool {
        let is_past =
            |state: &PlacementState| state.cluster_id().is_valid() && self.generations.is_past(state.generation());
        self.replica.read(is_past) && self.peer().is_some()
    }

    /// Whether this member may act as the leader if it is elected.
    pub fn may_lead(&self) -> bool {
        !*self.recovery.has_lost_entries.borrow() && !self.is_outdated()
    }

    /// The id of the local peer, if the peer is a voter, or this member is listed as a learner.
    pub fn active_peer_id(&self, host: &Host) -> Option<u64> {
        let voter = host.handle(REGION).map(|handle| handle.peer()).filter(|peer| !peer.learner).map(|peer| peer.id);
        let learner = || host.handle(REGION).map(|handle| handle.peer().id).filter(|_| self.is_learner(self.member));
        voter.or_else(learner).filter(|_| !self.is_outdated())
    }

    /// Whether the group's leader is this member, or has just answered it. A follower that hears nobody holds no election, so it still
    /// names a leader that is gone.
    pub fn hears_leader(&self) -> bool {
        let Some(host) = self.host.get().and_then(Weak::upgrade) else { return false };
        let leader = host.handle(REGION).and_then(|handle| handle.leader());
        leader.is_some_and(|leader| leader.store_id == self.member || host.is_responsive(leader.store_id))
    }

    /// What this member tells other members about itself.
    pub fn own_status(&self) -> MemberResponse {
        let peer_id = self.peer().map_or(0, |handle| handle.peer().id);
        let has_leader = self.peer().is_some_and(|handle| !handle.peer().learner) && self.hears_leader();
        let host = self.host.get().and_then(Weak::upgrade);
        let takes_part = host.as_ref().is_some_and(|host| self.active_peer_id(host).is_some());
        let pace = host.as_ref().map(|host| host.pace());
        let log = host.and_then(|host| host.all_replicas(Duration::MAX).pop()).unwrap_or_default();
        MemberResponse {
            peer_id,
            release: Release::CURRENT.to_wire(),
            min_release: self.versions.saved_min_release().to_wire(),
            generation: self.generation().0,
            log_term: log.term,
            log_index: log.last_index,
            given_up: self.replica.read(|state| state.given_up().map(|record| record.store.id).collect()),
            takes_part,
            has_leader,
            leader: self.peer().and_then(|handle| handle.leader()).map_or(0, |leader| leader.store_id),
            is_forced: self.recovery.is_forced.load(Ordering::Relaxed),
            recent_crashes: crashes::recent(),
            failing_tasks: failing_tasks(),
            unreachable_members: self.member_client.unreachable_from(self.member),
            pace,
            kernel: world::kernel(),
            ..self.member_dir.status()
        }
    }

    /// What another member says about itself, or why there is no answer. The answer of a refused release does not count.
    pub async fn fetch_member_status(&self, member: u64) -> MemberStatusResult {
        let known = self.other_members().into_iter().find(|known| known.id == member);
        let member = known.ok_or_else(|| format!("{member:016x} is not another member of the cluster"))?;
        let answer = self.member_client.get_status(&member).await;
        self.member_reports.record(member.id, answer.as_ref().ok());
        let says = answer?;
        self.versions.refusal(&member.name, PeerRelease::from_wire(says.release)).map_or(Ok(says), Err)
    }

    /// Asks all other members about themselves.
    pub async fn fetch_all_statuses(&self) -> Vec<(u64, MemberStatusResult)> {
        let ask = |member| async move { (member, self.fetch_member_status(member).await) };
        join_all(self.other_members().into_iter().map(|member| ask(member.id))).await
    }

    /// The term in which this member leads, if it has heard from a quorum recently. After a pause, another member may lead all the same.
    pub fn leader_term(&self) -> Option<Term> {
        let handle = self.replica.handle()?;
        let PlacementRole::Leads(term) = *self.replica.role().borrow() else { return None };
        (handle.has_quorum(term) && self.may_lead()).then_some(term)
    }

    /// Whether this member still leads in `term`, as far as it knows.
    pub fn leads(&self, term: Term) -> bool {
        *self.replica.role().borrow() == PlacementRole::Leads(term)
    }

    /// Like [`Self::header`], once a quorum has confirmed this member. State that is read afterwards includes every change that was
    /// acknowledged before the call (rule O8).
    pub async fn confirmed_header(&self) -> (PlacementHeader, Option<Term>) {
        let mut term = self.leader_term();
        if let Some(claimed) = term
            && !self.sequencer.confirm(claimed).await
        {
            term = None;
        }
        self.header_in(term)
    }

    /// The header of an answer, and [`Self::leader_term`]. Without a term the header is a refusal. This is for periodic requests, and for
    /// answers that may be old.
    pub fn header(&self) -> (PlacementHeader, Option<Term>) {
        self.header_in(self.leader_term())
    }

    fn header_in(&self, term: Option<Term>) -> (PlacementHeader, Option<Term>) {
        let (cluster_id, generation) = (self.cluster_id.0, self.generation().0);
        let versions = self.replica.read(PlacementState::version_state);
        let header = PlacementHeader {
            cluster_id,
            member: self.member,
            generation,
            release: Release::CURRENT.to_wire(),
            cluster_version: versions.map_or(0, |state| state.version.to_wire()),
            min_release: versions.map_or(0, |state| state.min_release.to_wire()),
            ..Default::default()
        };
        match term {
            Some(term) => (PlacementHeader { leader: self.member, ..header }, Some(term)),
            None => {
                let leader = self.leader().unwrap_or_default();
                (PlacementHeader { not_leader: self.leader_addr(), leader, refused: true, ..header }, None)
            }
        }
    }

    /// The leader, if that is another member and known.
    fn leader(&self) -> Option<u64> {
        let leader = self.replica.handle().and_then(|handle| handle.leader()).map(|peer| peer.store_id);
        leader.filter(|member| *member != self.member)
    }

    /// The address of the other member that leads; empty if there is none or it is unknown.
    pub fn leader_addr(&self) -> String {
        self.leader().map(|member| self.addr_of(member)).unwrap_or_default()
    }

    pub fn addr_of(&self, member: u64) -> String {
        let known = self.members().into_iter().find(|known| known.id == member);
        known.map(|known| self.member_client.addr_of(&known)).unwrap_or_default()
    }

    /// The current addresses of all members.
    pub fn addresses(&self) -> Vec<String> {
        self.members().iter().map(|member| self.member_client.addr_of(member)).collect()
    }

    /// The addresses of stores that were given up, unless other stores have them now.
    pub fn given_up_addresses(&self) -> Vec<String> {
        self.replica.read(|state| {
            let is_free = |addr: &String| state.present_stores().all(|record| record.store.peer_addr != *addr);
            state.given_up().map(|record| record.store.peer_addr.clone()).filter(is_free).collect()
        })
    }

    /// Whether a member or a store of the cluster has this address.
    pub fn has_process_at(&self, address: &str) -> bool {
        self.addresses().iter().any(|known| known == address)
            || self.replica.read(|state| state.present_stores().any(|record| record.store.peer_addr == address))
    }

    /// What the leader of `term` has learned. Everything from earlier terms is forgotten. Only for work on the thread of
    /// [`planning_thread`]: any other thread may have to wait for long.
    pub fn leader_cache(&self, term: Term) -> MutexGuard<'_, LeaderCache> {
        let mut leader_cache = self.leader_cache.lock();
        if leader_cache.term < term {
            let first = self.replica.read(|state| state.first_regions().cloned().collect::<Vec<_>>());
            *leader_cache = LeaderCache::new(term, &self.setup, first);
        }
        leader_cache.liveness.note_running(Instant::now());
        leader_cache
    }

    /// Updates the schedulers' view from the replicated state.
    pub fn resync(&self, term: Term) {
        let mut guard = self.leader_cache(term);
        let leader_cache = &mut *guard;
        self.replica.read(|state| leader_cache.dispatch.sync(state, &leader_cache.liveness, &self.setup.defaults));
    }

    /// Every store that has joined and is not removed.
    pub fn stores(&self) -> Vec<Store> {
        let there = |record: &&StoreRecord| record.removed.is_none();
        self.replica.read(|state| state.stores().filter(there).map(StoreRecord::as_seen).collect())
    }

    pub fn store(&self, id: StoreId) -> Option<Store> {
        self.record(id).filter(|record| record.removed.is_none()).map(|record| record.as_seen())
    }

    /// The record of a store, even if it was removed.
    pub fn record(&self, id: StoreId) -> Option<StoreRecord> {
        self.replica.read(|state| state.store(id).cloned())
    }

    /// Allocates `count` ids from the cluster's counter. Returns the first one.
    pub async fn allocate(&self, term: Term, count: u64) -> Result<u64, CommitError> {
        match self.commit(term, Op::AllocateIds(AllocateIds { count })).await? {
            PlacementApplyResult::Ids(first) => Ok(first),
            other => Err(CommitError::Refused(format!("the request for ids returned {other:?}"))),
        }
    }

    /// Waits until the previous change that administrators requested has been decided. Whatever a change depends on must be checked after
    /// this, not before: two changes that are possible alone may not be possible together. Then it is committed with
    /// [`Self::commit_locked`].
    ///
    /// # Errors
    /// The previous change takes too long.
    pub async fn lock_changes(&self) -> Result<OwnedMutexGuard<()>, String> {
        timeout(TURN_WAIT_MAX, Arc::clone(&self.changing).lock_owned()).await.map_err(|_| {
            "the placement group has not committed the previous change yet; is a majority of its members up?".to_owned()
        })
    }

    /// Like [`Self::commit`]. `turn` comes from [`Self::lock_changes`], and is released when the group has decided, even if the caller has
    /// stopped waiting. Otherwise the next change would be based on a state without this one, and undo it.
    pub async fn commit_locked(
        &self,
        turn: OwnedMutexGuard<()>,
        term: Term,
        op: Op,
    ) -> Result<PlacementApplyResult, CommitError> {
        let (sender, receiver) = oneshot::channel();
        let decided = move |result| {
            drop(turn);
            _ = sender.send(result);
        };
        self.replica.propose_then(term, op, Box::new(decided));
        check_applied(receiver.await.unwrap_or(Err(ProposeError::Unknown))?)
    }

    /// Commits and applies `op`.
    pub async fn commit(&self, term: Term, op: Op) -> Result<PlacementApplyResult, CommitError> {
        check_applied(self.replica.propose(term, op).await?)
    }

    /// Binds the id of a store to its directory, before the store saves the id or gets a peer. From then on, a store that returns with an
    /// empty directory gets a new one.
    pub async fn bind_id(&self, term: Term, id: StoreId) -> Result<(), CommitError> {
        let Some(binding) = self.binding(id) else { return Ok(()) };
        self.commit(term, binding).await.map(drop)
    }

    /// The command that binds the id of a store; `None` if the id is bound.
    pub fn binding(&self, id: StoreId) -> Option<Op> {
        let is_bound = self.replica.read(|state| state.store(id).is_some_and(|record| record.held_peers));
        (!is_bound).then_some(Op::HoldPeers(HoldPeers { store_id: id.0 }))
    }
}

fn check_applied(applied: PlacementApplyResult) -> Result<PlacementApplyResult, CommitError> {
    match applied {
        PlacementApplyResult::Refused(why) => Err(CommitError::Refused(why)),
        applied => Ok(applied),
    }
}
