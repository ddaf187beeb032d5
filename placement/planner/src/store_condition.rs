//! What the map records about the condition of the stores. The modules `schedulers::slow_stores`, `schedulers::load` and
//! `schedulers::leader_zones` determine it.

use std::collections::BTreeSet;

use braid_proto::id::StoreId;

/// What a store is slow at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LatencyKind {
    /// Synced writes of its log.
    Disk,
    /// Waking up its raft thread.
    Processor,
    /// The responses of other stores.
    Network,
}

/// How a store is slow. The printed text follows the store's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slowness {
    /// What it is slow at.
    pub measure: LatencyKind,
    /// What is to blame. Everything that is measured also waits for a CPU, and the raft thread for the disk.
    pub cause: LatencyKind,
    /// Whether the network is blamed although the CPUs at either end are saturated. Not every wait for them is measured.
    pub may_be_cpu: bool,
    /// How many milliseconds that takes.
    pub ms: u32,
    /// Half of the stores take at most this many milliseconds.
    pub usual_ms: u32,
}

/// What is remembered about the usage of one store.
#[derive(Clone, Copy, Debug)]
pub struct Utilisation {
    /// Its usage in per cent, smoothed.
    pub usage: f64,
    /// The same over a time that is longer than a flush or a compaction.
    pub(crate) lasting: f64,
    /// Its [`leading_percent`](crate::StoreView::leading_percent), smoothed like `usage`.
    pub(crate) leading: f64,
    /// What it can bear, relative to the strongest stores: above 0, at most 1.
    pub strength: f64,
    pub(crate) high_since_ms: Option<u64>,
    pub(crate) saturated_since_ms: Option<u64>,
    pub(crate) strained_until_ms: u64,
    /// Since when its strength has stayed the same, and nothing has moved; 0 before the first tick.
    pub(crate) steady_since_ms: u64,
}

impl Default for Utilisation {
    fn default() -> Self {
        Self {
            usage: 0.0,
            lasting: 0.0,
            leading: 0.0,
            strength: 1.0,
            high_since_ms: None,
            saturated_since_ms: None,
            strained_until_ms: 0,
            steady_since_ms: 0,
        }
    }
}

/// A condition that is remembered after it has ended: briefly the first time, and for a day if it has come back within a day. So a daily
/// cycle changes the state on its first two days only.
#[derive(Clone, Copy, Debug, Default)]
pub struct Recurrence {
    /// When it was last true.
    pub last_ms: Option<u64>,
    /// Whether it has come back within a day of being forgotten.
    pub recurs: bool,
}

/// Whether leaders gather, and what that decision remembers.
#[derive(Clone, Debug, Default)]
pub struct GatheringState {
    /// The stores on which leaders gather; empty while they do not.
    pub stores: BTreeSet<StoreId>,
    /// Whether that is the store in the process of the placement leader.
    pub is_beside_sequencer: bool,
    /// Whether the leaders of regions without load gather too.
    pub takes_idle_regions: bool,
    /// The usage from which a store receives no more leaders.
    pub calm_percent: f64,
    /// The load has been high enough for gathering.
    pub load: Recurrence,
    /// Since when the load has been that high without interruption.
    pub loaded_since_ms: Option<u64>,
    /// The load has been too high for the gathered leaders.
    pub release: Recurrence,
    /// When gathering last began.
    pub began_ms: u64,
    /// The cluster's operations per second at the last release, if that came soon after gathering began.
    pub unfit_ops: Option<u64>,
    /// Until when the transfers of the last release are urgent.
    pub releasing_until_ms: u64,
    /// Since when a leading store has been too busy without interruption.
    pub busy_since_ms: Option<u64>,
    /// The number of stores at the last tick; 0 before the first.
    pub known_stores: usize,
    /// The same without those that are being drained or replaced.
    pub staying_stores: usize,
    /// Until when copies count as a result of the last change of `staying_stores`.
    pub resizing_until_ms: u64,
    /// Whether leaders stay spread because of such copies.
    pub yields_to_copies: bool,
}

/// Whether load is spread.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoadBalanceState {
    /// Set while load is spread: until when, if the stores stay calm.
    pub spreads_until_ms: Option<u64>,
    /// Whether load is spread and a store is still busy. Only then is load a reason to copy a replica.
    pub copies: bool,
    /// When an operator was last in progress while load was spread.
    pub moved_ms: u64,
    /// The mean level of the stores at the last tick.
    pub mean_work: f64,
}

impl LoadBalanceState {
    pub fn spreads(&self) -> bool {
        self.spreads_until_ms.is_some()
    }
}

/// Why a store should not lead, the weaker reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaderExclusion {
    /// It is in none of the leader zones, and a store there could lead.
    Zone,
    Evicted,
}
