//! A store as schedulers see it.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::store_stats::Full;
use braid_proto::pb::{StorePace, StoreStats};

use super::{RegionMap, ReportedLoad, SpaceTrend};
use crate::store_condition::{LeaderExclusion, Slowness, Utilisation};

/// A store that has been unresponsive for longer is not chosen for anything new. This is two heartbeats, and half of one for delays.
const FRESH_MS: u64 = 2_500;
/// No replica takes more than this many times its reported size.
const COST_FACTOR_MAX: u64 = 8;

/// Whether a store responds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreAvailability {
    /// It has responded recently.
    #[default]
    Up,
    /// It has missed some heartbeats. Nothing is moved because of that, and nothing is moved to it.
    Disconnected {
        /// When it last responded.
        since_ms: u64,
    },
    /// It has been silent for long. Once that is longer than `store_down_ms_max`, its replicas are rebuilt elsewhere.
    Down {
        /// When it last responded.
        since_ms: u64,
    },
    /// It was removed from the cluster, and does not respond. Its replicas are rebuilt at once.
    Removed,
}

/// How far the removal of a store has progressed, whether or not its process still runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreRemovalState {
    /// The store stays, although it may be drained.
    None,
    /// Its member is leaving or is a learner. It can be removed as soon as no region needs it.
    Pending,
    /// It may be powered off at any time.
    Done,
}

/// The sums over the regions on a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreTotals {
    /// Replicas, including learners.
    pub replicas: u64,
    pub leaders: u64,
    /// Bytes of all replicas. Each region counts at least `REGION_BYTES_MIN`.
    pub bytes: u64,
    /// The same without that minimum.
    pub reported_bytes: u64,
    /// Operations per second of the regions that it leads.
    pub ops: u64,
    /// Bytes written per second to all replicas.
    pub written: u64,
    /// The work of its leaders and replicas, see `ReportedLoad`.
    pub work: u64,
    /// Like `ops`, but by steady loads, as `work` is.
    pub steady_ops: u64,
}

/// What schedulers know about a store. Replicas, leaders and sums are counted from the regions.
#[derive(Clone, Debug)]
pub struct StoreView {
    pub id: StoreId,
    /// Its name; empty if it is known only because regions name it.
    pub name: String,
    /// Whether it has joined. Otherwise it is known only because regions name it.
    pub(super) joined: bool,
    /// Its labels, which determine its location.
    pub labels: BTreeMap<String, String>,
    /// Its share of leaders and load relative to other stores; above 0. It is 1 unless an administrator has set it.
    pub weight: f64,
    /// Its share of the data relative to other stores; above 0. See `weights`.
    pub data_weight: f64,
    /// The part of all data of which it should hold a replica, 0 to 1. See `data_shares`.
    pub share: f64,
    /// The stores with which it shares regions after the operators in progress, and how many regions.
    pub partners: BTreeMap<StoreId, usize>,
    /// The capacity by which it was last weighed.
    pub(super) weighed_bytes: u64,
    /// How many bytes it may hold, limited by its disk and its quota; 0 if it has not reported yet.
    pub capacity_bytes: u64,
    /// How many more bytes it may hold.
    pub available_bytes: u64,
    /// How fast that changes.
    pub trend: SpaceTrend,
    /// It may have restarted in the last seconds, so balancing gives it nothing yet.
    pub is_warming_up: bool,
    /// Whether it responds.
    pub state: StoreAvailability,
    /// How long it has been silent.
    pub unresponsive_ms: u64,
    /// How fast it does its own work.
    pub pace: StorePace,
    /// How near it is to the limit of what it can bear.
    pub utilisation: Utilisation,
    /// Set while it counts as slow. Other stores then lead its regions.
    pub slow: Option<Slowness>,
    /// Set while an administrator wants leaders elsewhere.
    pub leader_exclusion: Option<LeaderExclusion>,
    /// It rejects puts, or is about to. Other stores then lead its regions, and it receives no more replicas.
    pub full: bool,
    /// It has set all its replicas aside, and regions still miss them. They could not come back beside new ones, so it takes none.
    pub is_set_aside: bool,
    /// It sends heartbeats, but others cannot connect to it. It gets no replicas and no leaders, and adds no room.
    pub is_unreachable: bool,
    /// Balancing gives it no replicas until this store, which may share a machine with another, reports its kernel (`Gate::Since0_8`).
    pub awaits_upgrade_of: Option<StoreId>,
    /// Its last heartbeat announced a shutdown.
    pub is_stopping: bool,
    /// The store reports that new connections between it and other stores fail, so other stores lead its regions.
    pub new_connections_fail: bool,
    /// The most bytes that were still available when it became full. Filling it that far again would only move the replicas back.
    pub full_at_bytes: u64,
    /// Set while it is short of space: how many bytes of replicas it may keep.
    pub bytes_limit: Option<u64>,
    /// How many times its size a replica is assumed to take here. A small store also needs room to rewrite it, and sizes are estimates.
    /// This doubles whenever the store runs short after it has received replicas, so that they do not come and go for ever.
    pub(super) cost_factor: u64,
    /// Whether a replica has arrived since it was last short of space.
    pub(super) has_received: bool,
    /// When a replica last left it.
    pub replica_left_ms: Option<u64>,
    pub draining: bool,
    /// An administrator has told the store to give its leaders away.
    pub evicts_leaders: bool,
    pub removal: StoreRemovalState,
    /// Regions with a peer on this store.
    pub replicas: BTreeSet<RegionId>,
    /// Regions led by this store.
    pub leaders: BTreeSet<RegionId>,
    pub held: StoreTotals,
    /// The sums after all operators in progress have succeeded. Balancing uses these, so that nothing is moved twice.
    pub planned: StoreTotals,
    /// Peers that operators still have to copy to this store.
    pub receiving: usize,
    /// Their size.
    pub receiving_bytes: u64,
    /// Operators that copy a peer from this store.
    pub sending: usize,
    /// Its load from regions that have too little to report it, which the sums lack.
    pub(super) thin: ReportedLoad,
    /// A hash of its value of each location label; `None`: unknown.
    pub(super) location: Vec<Option<u64>>,
}

impl StoreView {
    pub(super) fn new(id: StoreId) -> Self {
        Self {
            id,
            name: String::new(),
            joined: false,
            labels: BTreeMap::new(),
            weight: 1.0,
            data_weight: 1.0,
            share: 0.0,
            partners: BTreeMap::new(),
            weighed_bytes: 0,
            capacity_bytes: 0,
            available_bytes: 0,
            is_warming_up: false,
            trend: SpaceTrend::default(),
            state: StoreAvailability::Up,
            unresponsive_ms: 0,
            pace: StorePace::default(),
            utilisation: Utilisation::default(),
            slow: None,
            leader_exclusion: None,
            full: false,
            is_set_aside: false,
            is_unreachable: false,
            awaits_upgrade_of: None,
            is_stopping: false,
            new_connections_fail: false,
            full_at_bytes: 0,
            bytes_limit: None,
            cost_factor: 1,
            has_received: false,
            replica_left_ms: None,
            draining: false,
            evicts_leaders: false,
            removal: StoreRemovalState::None,
            replicas: BTreeSet::new(),
            leaders: BTreeSet::new(),
            held: StoreTotals::default(),
            planned: StoreTotals::default(),
            receiving: 0,
            receiving_bytes: 0,
            sending: 0,
            thin: ReportedLoad::default(),
            location: Vec::new(),
        }
    }

    /// `name (s3)`.
    pub fn title(&self) -> String {
        self.id.with_name(&self.name)
    }

    /// Whether it responds.
    pub fn is_up(&self) -> bool {
        self.state == StoreAvailability::Up
    }

    /// Whether it responds, or did until recently.
    pub fn may_come_back(&self) -> bool {
        matches!(self.state, StoreAvailability::Up | StoreAvailability::Disconnected { .. })
    }

    /// Whether it may receive leaders and replicas, apart from limits and space.
    pub fn is_in_service(&self) -> bool {
        self.is_up() && !self.draining && !self.is_unreachable
    }

    /// Whether it may receive leaders, apart from limits.
    pub fn may_lead(&self) -> bool {
        self.is_fit_to_lead() && self.leader_exclusion.is_none()
    }

    /// Whether it could lead well, wherever an administrator wants leaders.
    pub fn is_fit_to_lead(&self) -> bool {
        self.is_in_service() && self.slow.is_none() && !self.full && !self.new_connections_fail
    }

    /// Whether its last heartbeats have arrived. A store that has just died would delay an operator until its time limit. So a store is not
    /// chosen for anything new long before it counts as disconnected. Neither is one that has announced its shutdown.
    pub fn is_fresh(&self) -> bool {
        self.is_up() && self.unresponsive_ms <= FRESH_MS && !self.is_stopping
    }

    /// Whether its replicas should be rebuilt elsewhere.
    pub fn is_lost(&self, now_ms: u64, store_down_ms_max: u64) -> bool {
        match self.state {
            StoreAvailability::Up => false,
            // If it was being drained anyway, nobody waits for it.
            StoreAvailability::Down { .. } if self.draining => true,
            StoreAvailability::Disconnected { since_ms } | StoreAvailability::Down { since_ms } => {
                now_ms.saturating_sub(since_ms) > store_down_ms_max
            }
            StoreAvailability::Removed => true,
        }
    }

    /// The number of regions that depend on it, now or after the operators in progress. If it is 0, the store is empty.
    pub fn counted_on(&self) -> u64 {
        self.held.replicas.max(self.planned.replicas)
    }

    /// Whether its share of the data follows from its capacity, because it has the default weight.
    pub fn follows_capacity(&self) -> bool {
        self.weight == 1.0
    }

    /// The operations of all regions that it leads, and the bytes written to all its replicas.
    pub fn load(&self) -> ReportedLoad {
        ReportedLoad { ops: self.held.ops + self.thin.ops, written: self.held.written + self.thin.written }
    }

    /// Its last reported usage of the resources that leaders need more of than followers do, in per cent.
    pub fn leading_percent(&self) -> u32 {
        self.pace.busy_percent.max(self.pace.read_percent)
    }

    /// The work of all its leaders and replicas.
    pub fn work(&self) -> u64 {
        self.held.work + self.thin.leader_work() + self.thin.replica_work()
    }

    /// Planned bytes per unit of data weight.
    pub fn bytes_score(&self) -> f64 {
        self.planned.bytes as f64 / self.data_weight
    }

    /// Its share of the work relative to other stores.
    pub fn load_weight(&self) -> f64 {
        self.weight * self.utilisation.strength
    }

    /// Planned work per unit of power.
    pub fn load_score(&self) -> f64 {
        self.planned.work as f64 / self.load_weight()
    }

    /// Planned leaders per unit of weight.
    pub fn leader_score(&self) -> f64 {
        self.planned.leaders as f64 / self.weight
    }

    /// Whether the reserve stays free with this many more bytes, in addition to those of the operators in progress. A full store has no
    /// space. A store that has not reported its capacity is assumed to have enough.
    pub fn has_space(&self, bytes: u64, reserve: f64) -> bool {
        let after = self.available_bytes as f64 - self.coming_bytes() as f64 - bytes as f64;
        !self.full && (self.capacity_bytes == 0 || after >= self.capacity_bytes as f64 * reserve)
    }

    /// The same for a move that is not needed for safety. It allows for what the store has shown when it ran short before.
    pub fn has_spare_space(&self, bytes: u64, reserve: f64) -> bool {
        let overhead = (bytes + self.coming_bytes()) * (self.cost_factor - 1);
        self.has_space(bytes + overhead + self.full_at_bytes, reserve)
    }

    /// Sets how many bytes of replicas it may keep.
    pub(crate) fn set_limit(&mut self, bytes_limit: Option<u64>) {
        if bytes_limit.is_some() && std::mem::take(&mut self.has_received) {
            self.cost_factor = COST_FACTOR_MAX.min(2 * self.cost_factor);
        }
        self.bytes_limit = bytes_limit;
    }

    fn coming_bytes(&self) -> u64 {
        // A learner counts as held before its data has arrived.
        self.planned.bytes.saturating_sub(self.held.bytes).max(self.receiving_bytes)
    }
}

impl RegionMap {
    /// Whether there are more stores than replicas of a region. Stores that are down count.
    pub fn is_wide(&self, replicas: usize) -> bool {
        self.stores().filter(|store| store.state != StoreAvailability::Removed).nth(replicas).is_some()
    }

    /// A store, for changes on which no sum or index depends. If it is unknown, it is added as one that has not joined.
    pub fn store_mut(&mut self, id: StoreId) -> &mut StoreView {
        self.stores.entry(id).or_insert_with(|| StoreView::new(id))
    }

    /// The same for all stores, including those that only regions name.
    pub(crate) fn stores_mut(&mut self) -> impl Iterator<Item = &mut StoreView> {
        self.stores.values_mut()
    }

    pub fn load(&self) -> ReportedLoad {
        ReportedLoad { ops: self.index.ops + self.thin.ops, written: self.index.written + self.thin.written }
    }

    /// Takes the load that stores report only as a sum. Only leaders count it, so its writes are assumed to be even over all regions.
    pub fn set_thin_load(&mut self, stats: impl Fn(StoreId) -> Option<StoreStats>) {
        self.thin = ReportedLoad::default();
        for store in self.stores.values_mut() {
            let stats = stats(store.id).filter(|_| store.is_up()).unwrap_or_default();
            store.thin.ops = stats.thin_ops_per_second;
            self.thin.ops += stats.thin_ops_per_second;
            self.thin.written += stats.thin_written_per_second;
        }
        for store in self.stores.values_mut() {
            store.thin.written = self.thin.written * store.held.replicas / self.regions.len().max(1) as u64;
        }
    }

    /// Updates whether a store is full, and whether its replicas are set aside, according to its own report.
    pub fn set_full(&mut self, id: StoreId, stats: &StoreStats) {
        if let Some(store) = self.stores.get_mut(&id) {
            let full = stats.refuses_leaders || stats.full() != Full::NotFull;
            if full && !store.full {
                store.full_at_bytes = store.full_at_bytes.max(stats.available_bytes);
            }
            store.full = full;
            store.is_stopping = stats.is_stopping;
            store.new_connections_fail = stats.new_connections_fail;
            store.is_set_aside = stats.damaged_replicas > 0 && stats.regions == 0;
        }
    }
}
