//! The planner at work: what the leader of a term keeps in memory to move regions, and where its input comes from. The shell around
//! `planner`.
//!
//! ```text
//!  heartbeats ────► OperatorDispatcher ──► Planner ──► OrderQueue ──► send ───► the region's leader
//!  replicated state ── sync ─────┘ one tick a second    one order per operator    │
//!       stores, weights, labels, drains, settings, pauses                         │
//!                                   ▲                                             │
//!                                   └───────────────────── its answer ◄───────────┘
//! ```
//!
//! 1. A new leader starts or resumes no operator before every store that is up has reported all the regions it leads. If a store has
//!    never reported to this leader, its silence counts from the start of the term. To decide whether an unresponsive store is given up, the
//!    reports to earlier leaders count as well (`liveness::earlier_leaders`).
//! 2. Orders of operators are sent in a limited number of concurrent calls, one for each operator. The planner interprets the answers.
//! 3. Before a store gets its first peer, that is recorded in the replicated state: from then on, the store's id cannot be used again.
//! 4. A store is removed by an administrator. If another store has its name, it is also removed automatically after a long silence, when no
//!    region depends on it (`removal_checks`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use braid_planner::forecast::Forecast;
use braid_planner::locations::Machines;
use braid_planner::replaced_stores::ReplacedStores;
use braid_planner::{
    OperatorId, OperatorOrder, OperatorPlan, OperatorStats, OrderResponse, Planner, PlannerConfig, RegionMapChange,
    ReportedRegion, ScatterOutcome, SchedulerKind, SchedulerSettings,
};
use braid_proto::frozen_text::TOO_EARLY;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{AbsorbedRegion, Region, ReplicaDifference, StalePeer, StoreHeartbeatRequest};
use braid_world::{sabotage, world};
use tokio::time::Instant;

use crate::context::event_log::DIFFERENCES_MAX;
use crate::context::member_list;
use crate::regions::replica_check::schedule::CheckSchedule;
use crate::state::{self, PlacementState};
use crate::stores::liveness::LivenessTracker;

pub mod handover_notes;
pub mod id_pool;
mod leader_transfer;
pub mod machines;
mod metrics;
pub mod reachability;
mod removal_checks;
pub mod run;
mod send;
mod stores;
#[cfg(test)]
mod tests;

pub use removal_checks::RemovalBlocker;

/// Time between two runs of the schedulers.
const TICK: Duration = Duration::from_secs(1);
/// See [`DispatchConfig::stores_wait_max`]. All servers of a new cluster have met shortly before.
const STORES_WAIT_MAX: Duration = Duration::from_secs(30);
/// How many lonely peers of one heartbeat are checked.
const LONELY_MAX: usize = 1_000;

/// The initial configuration of a member's schedulers.
#[derive(Clone, Debug)]
pub struct DispatchConfig {
    /// The settings that apply if no administrator has changed them.
    pub defaults: SchedulerSettings,
    /// Whether the operator has chosen the replication factor of these defaults.
    pub has_replicas_flag: bool,
    /// Schedulers that are paused in a new cluster.
    pub paused: Vec<String>,
    /// Time between two runs of the schedulers.
    pub tick: Duration,
    /// How long a new cluster waits for stores that it needs only because it starts with more replicas than the default.
    pub stores_wait_max: Duration,
    /// When replicas are compared.
    pub replica_check: CheckSchedule,
    /// Whether this member compacts history when it leads.
    pub has_auto_compaction: bool,
}

impl DispatchConfig {
    /// The usual configuration, with this number of replicas for each region.
    pub fn new(replicas: usize) -> Self {
        let mut defaults = SchedulerSettings::default();
        defaults.config.replicas = replicas;
        Self {
            defaults,
            has_replicas_flag: false,
            paused: vec![SchedulerKind::Merge.name().to_owned()],
            tick: TICK,
            stores_wait_max: STORES_WAIT_MAX,
            replica_check: CheckSchedule::default(),
            has_auto_compaction: false,
        }
    }
}

/// Orders waiting to be sent, one at a time for each operator. So their number is limited by that of operators.
#[derive(Debug, Default)]
pub struct OrderQueue {
    waiting: VecDeque<OperatorOrder>,
    /// Operators with an order that is waiting or being sent.
    busy: BTreeSet<OperatorId>,
    /// The newest further order of each busy operator. A region's report can overtake the response, and start the next step.
    deferred: BTreeMap<OperatorId, OperatorOrder>,
}

impl OrderQueue {
    fn push(&mut self, order: OperatorOrder) {
        if self.busy.insert(order.operator) {
            self.waiting.push_back(order);
        } else {
            self.deferred.insert(order.operator, order);
        }
    }

    /// Returns the operator's deferred order.
    fn done(&mut self, operator: OperatorId) -> Option<OperatorOrder> {
        self.busy.remove(&operator);
        self.deferred.remove(&operator)
    }
}

impl Extend<OperatorOrder> for OrderQueue {
    fn extend<T: IntoIterator<Item = OperatorOrder>>(&mut self, orders: T) {
        orders.into_iter().for_each(|order| self.push(order));
    }
}

#[derive(Debug)]
pub struct OperatorDispatcher {
    planner: Planner,
    queue: OrderQueue,
    settings: SchedulerSettings,
    kept: state::SchedulingRecord,
    /// How many replicas regions can have, if the cluster has grown or its members have changed.
    copies: Option<usize>,
    has_replicas_flag: bool,
    /// Whether the replication factor follows the cluster's growth.
    has_default_replicas: bool,
    /// Regions whose replicas differed according to an earlier leader's notes, and that this leader has not compared yet.
    pub inherited_mismatches: BTreeSet<RegionId>,
    /// The last forecast for `rebalance`, and until when it is reused.
    pub forecast: Option<(Forecast, u64)>,
    machines: Machines,
    /// The stores that send heartbeats, but cannot be reached.
    pub unreachable: BTreeMap<StoreId, reachability::FailedCheck>,
    /// See [`member_list::surge_voters`].
    surge_voters: usize,
    /// Whether every store that is up has reported all its regions.
    ready: bool,
    /// Since when some region has been unknown.
    unknown_since: Option<Instant>,
    began: Instant,
    began_ms: u64,
    counted: OperatorStats,
}

impl OperatorDispatcher {
    /// A leader that has not received any reports yet, in a cluster that started with these regions.
    ///
    /// # Panics
    /// If the defaults contradict each other.
    pub fn new(setup: &DispatchConfig, first: impl IntoIterator<Item = Region>, now: Instant) -> Self {
        let settings = setup.defaults.clone();
        let mut planner = Planner::new(settings.config.clone(), settings.location_labels.clone())
            .unwrap_or_else(|error| panic!("the default settings cannot be used: {error}"));
        first.into_iter().for_each(|region| planner.map_mut().begin_with(region));
        let began_ms = world::unix_ms();
        let (queue, kept, counted) =
            (OrderQueue::default(), state::SchedulingRecord::default(), OperatorStats::default());
        Self {
            planner,
            queue,
            settings,
            kept,
            copies: None,
            has_replicas_flag: setup.has_replicas_flag,
            has_default_replicas: false,
            inherited_mismatches: BTreeSet::new(),
            forecast: None,
            machines: Machines::default(),
            unreachable: BTreeMap::new(),
            surge_voters: 0,
            ready: false,
            unknown_since: Some(now),
            began: now,
            began_ms,
            counted,
        }
    }

    /// Milliseconds since 1970: the clock's time when this leader started, plus the time since then, so that setting the clock has no
    /// effect.
    pub fn now_ms(&self) -> u64 {
        self.began_ms + self.began.elapsed().as_millis() as u64
    }

    /// Operators, schedulers, and their view of the cluster.
    pub fn planner(&self) -> &Planner {
        &self.planner
    }

    /// The settings in effect. During a surge, the planner's own configuration has more replicas.
    pub fn settings(&self) -> &SchedulerSettings {
        &self.settings
    }

    /// Whether the replication factor follows the cluster's growth.
    pub fn has_default_replicas(&self) -> bool {
        self.has_default_replicas
    }

    /// Where processes run, as of the last [`Self::sync`].
    pub fn machines(&self) -> &Machines {
        &self.machines
    }

    /// Keeps schedulers off the regions with these differences. If further ones were not remembered, that holds for every region on their
    /// stores.
    pub fn set_differences(&mut self, differences: &[ReplicaDifference]) {
        let (map, now_ms) = (self.planner.map(), self.now_ms());
        let mut regions = self.inherited_mismatches.clone();
        for difference in differences {
            let keys = KeyRange { start: difference.start.clone(), end: difference.end.clone() };
            regions.insert(RegionId(difference.region_id));
            regions.extend(map.overlapping(&keys).map(|region| region.id()));
        }
        if differences.len() >= DIFFERENCES_MAX {
            let stores: BTreeSet<&u64> = differences.iter().flat_map(|difference| &difference.stores).collect();
            regions
                .extend(stores.into_iter().filter_map(|id| map.store(StoreId(*id))).flat_map(|store| &store.replicas));
        }
        self.planner.set_differing(regions, now_ms);
    }

    /// Whether enough has been reported to start operators.
    ///
    /// # Errors
    /// What is missing.
    pub fn ready(&self) -> Result<(), String> {
        if self.ready {
            return Ok(());
        }
        let since = self.began.elapsed().as_secs();
        Err(format!(
            "this member has been placement leader for {since} s and is still waiting for reports; {TOO_EARLY}"
        ))
    }

    /// The limit that stores apply to copies; `None` while the stored settings may not have been read.
    pub fn move_rate(&self) -> Option<u64> {
        self.ready.then_some(self.settings.config.move_bytes_per_second)
    }

    /// Starts what an administrator requested.
    ///
    /// # Errors
    /// Why it cannot be started.
    pub fn start(&mut self, plan: OperatorPlan) -> Result<OperatorId, String> {
        self.ready()?;
        let now_ms = self.now_ms();
        let (id, order) = self.planner.start(plan, now_ms)?;
        self.queue.extend(order);
        Ok(id)
    }

    /// Starts the voter removals that are due on leaving stores, without waiting for the next tick. Returns whether any are due.
    pub fn start_voter_removals(&mut self, stores: &[StoreId]) -> bool {
        let are_due = self.ready && self.voter_removals_due(stores) > 0;
        if are_due {
            self.start_repairs();
        }
        are_due
    }

    /// Runs the repair scheduler without waiting for the next tick.
    pub fn start_repairs(&mut self) {
        if self.ready && !self.planner.is_paused(SchedulerKind::Repair) {
            let now_ms = self.now_ms();
            self.queue.extend(self.planner.repair_now(now_ms));
        }
    }

    /// Cancels a region's operator. Returns whether there was one.
    pub fn cancel(&mut self, region: RegionId, why: &str) -> bool {
        let now_ms = self.now_ms();
        self.planner.cancel(region, why, now_ms)
    }

    /// Requests that these regions be scattered.
    ///
    /// # Errors
    /// Why they cannot be.
    pub fn scatter(&mut self, regions: &[RegionId]) -> Result<ScatterOutcome, String> {
        self.ready()?;
        let mut scattered = self.planner.scatter(regions)?;
        if scattered.moving > 0 && self.planner.is_paused(SchedulerKind::Scatter) {
            scattered.message += "; nothing moves until you run `braid admin scheduler resume scatter`";
        }
        Ok(scattered)
    }

    /// Takes the part of a store's heartbeat that must be processed first, see `RegionMap::begin_heartbeat`.
    pub fn begin_heartbeat(&mut self, beat: &mut StoreHeartbeatRequest) {
        let now_ms = self.now_ms();
        self.planner.map_mut().begin_heartbeat(beat, now_ms);
    }

    /// Takes a store's reports on regions. Returns peers on that store that no longer belong to a region, each with the proof.
    pub fn on_region_reports(&mut self, beat: StoreHeartbeatRequest) -> Vec<StalePeer> {
        let (store, now_ms) = (StoreId(beat.store_id), self.now_ms());
        if beat.full {
            let led = beat.leaders.iter().filter_map(|report| report.region.as_ref().map(Region::region_id)).collect();
            self.planner.map_mut().leads_only(store, &led, now_ms);
        }
        for reported in beat.leaders.into_iter().filter_map(ReportedRegion::of) {
            self.queue.extend(self.planner.on_region_report(reported, now_ms));
        }
        let unled = beat.unled;
        sabotage!(K2, let unled = Vec::new());
        unled.into_iter().for_each(|replica| self.planner.on_leaderless_replica(replica, now_ms));
        for AbsorbedRegion { region_id, into } in beat.absorbed {
            self.planner.on_region_merged(RegionId(region_id), RegionId(into), now_ms);
        }
        let lonely = beat.lonely.iter().take(world::limit(LONELY_MAX));
        let mut gone: Vec<StalePeer> = lonely.filter_map(|peer| self.planner.check_stale_peer(peer, now_ms)).collect();
        gone.extend(self.planner.map_mut().removed_peers_to_send(store, now_ms));
        gone
    }

    pub fn has_orders(&self) -> bool {
        !self.queue.waiting.is_empty()
    }

    /// Regions that a store is asked about: whether they have been merged into a region that has a replica there.
    pub fn suspected_merged(&mut self) -> Vec<u64> {
        let now_ms = self.now_ms();
        self.planner.map_mut().suspected_merged(now_ms).into_iter().map(|id| id.0).collect()
    }

    /// What has happened to regions since the last call.
    pub fn take_changes(&mut self) -> Vec<(RegionId, RegionMapChange)> {
        self.planner.map_mut().take_changes()
    }

    /// Takes what is known about a region from another source than its leader's report.
    pub fn learn(&mut self, region: Region) {
        let now_ms = self.now_ms();
        self.planner.learn(region, now_ms);
    }

    fn on_order_response(&mut self, order: &OperatorOrder, answer: OrderResponse) {
        // The response decides when the same step is repeated.
        let next_step = self.queue.done(order.operator).filter(|deferred| deferred.step != order.step);
        let now_ms = self.now_ms();
        self.queue.extend(self.planner.on_order_response(order, answer, now_ms));
        if !self.queue.busy.contains(&order.operator) {
            self.queue.extend(next_step);
        }
    }

    /// Updates stores and settings from the replicated state, and which stores are up.
    pub fn sync(&mut self, state: &PlacementState, liveness: &LivenessTracker, defaults: &SchedulerSettings) {
        self.sync_settings(state, defaults);
        self.sync_stores(state, liveness);
        self.planner.map_mut().is_restoring = crate::state::backup_state::is_loading(state, world::unix_ms());
        if self.planner.map().first_borders.is_empty() {
            self.planner.map_mut().first_borders = state.first_regions().map(|region| region.start.clone()).collect();
        }
        let now = Instant::now();
        let heard = |id| !liveness.is_awaited(id, now);
        let mut there = state.stores().filter(|record| record.removed.is_none());
        let ids_at_hand = self.planner.ids_wanted() == 0;
        let can_start = state.regions_started() && ids_at_hand;
        if !self.ready && can_start && there.all(|record| heard(StoreId(record.store.id))) {
            self.ready = true;
            self.read_notes(state.notes());
        }
    }

    fn sync_settings(&mut self, state: &PlacementState, defaults: &SchedulerSettings) {
        let kept = state.scheduling();
        let is_chosen = self.has_replicas_flag || member_list::replicas_set(state).is_some();
        let is_default = !is_chosen && !member_list::has_fixed_replicas(state.member_list());
        let grown = Some(state.member_list().grown_replicas as usize).filter(|grown| *grown > 0 && !is_chosen);
        let (copies, learning) = (member_list::replica_count(state).or(grown), member_list::learner_stores(state));
        let surge_voters = member_list::surge_voters(state);
        let same_members =
            (copies, surge_voters, is_default) == (self.copies, self.surge_voters, self.has_default_replicas);
        if *kept == self.kept && same_members && learning == self.settings.config.learning {
            return;
        }
        let (mut settings, unused) = defaults.with_stored(pairs(&kept.settings));
        for why in unused {
            tracing::warn!(why, "invalid stored scheduler setting; using the nearest valid value or the default");
        }
        for kind in SchedulerKind::ALL {
            match kept.paused.contains(kind.name()) {
                true => self.planner.pause(kind),
                false => self.planner.resume(kind),
            }
        }
        self.planner.map_mut().set_location_labels(settings.location_labels.clone());
        if let Some(copies) = copies {
            if Some(copies) != self.copies {
                tracing::info!(copies, "replication factor changed with the size of the cluster");
            }
            settings.config.replicas = copies;
        }
        settings.config.learning = learning;
        settings.config.keeps_only_copies = is_default && settings.config.replicas.max(surge_voters) == 1;
        self.has_default_replicas = is_default;
        (self.settings, self.kept, self.copies, self.surge_voters) = (settings, kept.clone(), copies, surge_voters);
        self.configure(self.planner.config().replaced_stores.clone());
    }

    /// Applies the settings to the planner, together with the surge, and the stores that replace others of the same name.
    fn configure(&mut self, replaced_stores: ReplacedStores) {
        let replicas = self.settings.config.replicas.max(self.surge_voters);
        let configured =
            self.planner.configure(PlannerConfig { replicas, replaced_stores, ..self.settings.config.clone() });
        configured.unwrap_or_else(|error| panic!("validated settings cannot be used: {error}"));
    }

    /// Does what depends on time.
    fn tick(&mut self) {
        self.unknown_since = match self.planner.map().complete_map() {
            Ok(_) => None,
            Err(_) => self.unknown_since.or_else(|| Some(Instant::now())),
        };
        if self.ready {
            let now_ms = self.now_ms();
            self.queue.extend(self.planner.tick(now_ms));
        }
    }

    /// The next order to send whose operator is still in progress.
    fn next_order(&mut self) -> Option<OperatorOrder> {
        while let Some(order) = self.queue.waiting.pop_front() {
            if self.planner.operators().under_way(order.operator).is_some() {
                return Some(order);
            }
            self.queue.done(order.operator);
        }
        None
    }
}

fn pairs(values: &BTreeMap<String, String>) -> impl Iterator<Item = (&str, &str)> {
    values.iter().map(|(name, value)| (name.as_str(), value.as_str()))
}
