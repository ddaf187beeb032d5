//! Which stores are much slower than the others. `schedulers::evict_leaders` moves their leaders away until they have recovered.
//!
//! 1. Every store reports how long its own work takes: a synced write of its log, the delay until its raft thread wakes up, the responses
//!    of other stores. It is slow if one of these reaches a limit and is a multiple of the median. If all stores are equally slow, none
//!    counts as slow. A busy store among busy ones is allowed more: its leaders would only overload the next one.
//!    A *degraded* disk is below the limit. It needs more evidence, because load alone can make a disk that slow.
//! 2. A store counts as slow when it has been slow for some seconds. The slowest ones come first, and never more than a minority of the
//!    stores counts. A store that is down does not count.
//! 3. Its leaders move to other stores, the busiest regions first, and no scheduler gives it new ones. Its replicas stay, because a
//!    majority of fast ones does not wait for it.
//! 4. It counts as slow until it has been clearly below the limits for the whole of its probation. The probation gets longer each time that
//!    the store soon becomes slow again: leaders that move back and forth are worse than a slow store.
//!
//! A new leader of placement starts from nothing: stores that are slow at that moment count at once, and probations are forgotten. What a
//! store says about other stores is deliberately not used.
//!
//! People are shown the [`suspects`]: the stores that are slow by the same figures and limits now, also if moving leaders would not help.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use braid_proto::id::StoreId;
use braid_proto::pb::StorePace;
use braid_proto::slow_thresholds::{DOUBTFUL_SYNC_MS, SATURATED_PERCENT, SATURATED_SYNC_MS};

use crate::map::{RegionMap, StoreAvailability, StoreView};
pub use crate::store_condition::{LatencyKind, Slowness};

/// A store with such syncs is slow if they last, and if stores that write as much sync much faster.
const DEGRADED_SYNC_MS: u32 = 40;
/// A store with such syncs, or whose raft thread wakes up this late, is slow.
pub(crate) const SLOW_MS: u32 = 100;
/// The same for round trips. Stores at most distant sites answer sooner.
const SLOW_ROUND_TRIP_MS: u32 = 150;
/// A store that uses this much of its CPU cannot take all the leaders of a busy one.
const OCCUPIED_PERCENT: u32 = 35;
/// From this usage on, a store delays its own work.
const BUSY_PERCENT: u32 = 60;
// A slow store has recovered at half of the limit. Its disk must be tested until then.
const _: () = assert!(DOUBTFUL_SYNC_MS <= DEGRADED_SYNC_MS / 2 && DEGRADED_SYNC_MS < SLOW_MS);
// Cheap reactions come first. Leaders leave a store last.
const _: () = assert!(SATURATED_SYNC_MS < SLOW_MS / 2 && SLOW_MS <= SLOW_ROUND_TRIP_MS);
const _: () = assert!(OCCUPIED_PERCENT < BUSY_PERCENT && BUSY_PERCENT < SATURATED_PERCENT);

/// From this multiple of the median on, a store is much slower.
const FACTOR: u32 = 5;
/// How long a store has to be slow before it counts. Its figures already leave out single hiccups.
const SLOW_MS_MIN: u64 = 2_000;
/// The same for a degraded disk: longer than a flush or a burst of writes.
const DEGRADED_MS_MIN: u64 = 10_000;
/// How long it has to be healthy before it no longer counts.
const PROBATION_MS: u64 = 60_000;
/// If a store is slow again within this time after its probation, the next probation is twice as long.
const RELAPSE_MS: u64 = 10 * PROBATION_MS;
/// How often the probation is doubled: up to 16 minutes.
const DOUBLED_MAX: u32 = 4;
/// The delay that is put down to load, if a store is busy and most others are occupied.
const QUEUEING_MS: u32 = 1_000;

impl LatencyKind {
    const ALL: [Self; 3] = [Self::Disk, Self::Processor, Self::Network];

    fn of(self, pace: StorePace) -> u32 {
        match self {
            Self::Disk => pace.sync_ms,
            Self::Processor => pace.late_ms,
            Self::Network => pace.round_trip_ms,
        }
    }

    /// Milliseconds below which no store is slow, unless its disk is degraded.
    fn bound(self) -> u32 {
        match self {
            Self::Disk | Self::Processor => SLOW_MS,
            Self::Network => SLOW_ROUND_TRIP_MS,
        }
    }

    /// What is to blame if this measure of `pace` is slow. Waits for a CPU are, if they explain half of it.
    fn cause(self, pace: StorePace, usual: MedianLatencies) -> Self {
        // A round trip waits twice at each end.
        let trip_waits_ms = pace.cpu_wait_ms().saturating_add(usual.cpu_wait_ms).saturating_mul(2);
        let is_disks = pace.sync_ms / 2 > pace.wake_ms;
        match self {
            Self::Disk if !is_disks => Self::Processor,
            Self::Processor if is_disks && pace.late_ms / 2 <= pace.sync_ms => Self::Disk,
            Self::Network if pace.round_trip_ms / 2 <= trip_waits_ms => Self::Processor,
            _ => self,
        }
    }
}

impl Slowness {
    /// The value as a percentage of its limit, which makes different measures comparable.
    fn degree(self) -> u32 {
        self.ms.saturating_mul(100) / self.measure.bound()
    }

    fn is_only_degraded(self) -> bool {
        self.ms < self.measure.bound()
    }

    /// How long it has to last before the store counts as slow.
    fn duration_ms_min(self) -> u64 {
        if self.is_only_degraded() { DEGRADED_MS_MIN } else { SLOW_MS_MIN }
    }

    /// Whether most stores are much faster.
    pub fn stands_out(self) -> bool {
        self.ms >= self.usual_ms.saturating_mul(FACTOR)
    }

    /// Describes what takes how long.
    pub fn figure(self) -> String {
        let what = match self.measure {
            LatencyKind::Disk => "a raft log sync takes",
            LatencyKind::Processor => "its raft thread is delayed by",
            LatencyKind::Network => "round trips to other stores take",
        };
        let why = match self.cause {
            _ if self.may_be_cpu => " while CPUs are saturated",
            cause if cause == self.measure => "",
            LatencyKind::Disk => " including disk wait",
            LatencyKind::Processor | LatencyKind::Network => " including CPU wait",
        };
        let usual = match self.usual_ms {
            _ if !self.stands_out() => String::new(),
            0 => ", and less than 1 ms on most stores".to_owned(),
            ms => format!(", and {ms} ms on most stores"),
        };
        format!("{what} {} ms{why}{usual}", self.ms)
    }
}

impl fmt::Display for Slowness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self.cause {
            LatencyKind::Disk => "its disk",
            LatencyKind::Processor => "for CPU contention",
            LatencyKind::Network if self.may_be_cpu => "for CPU contention, then its network",
            LatencyKind::Network => "its network",
        };
        let figure = self.figure();
        write!(
            f,
            "is much slower than the others: {figure}; other stores lead its regions until it has recovered; check {cause}"
        )
    }
}

/// The medians of the stores that are heard.
#[derive(Clone, Copy)]
struct MedianLatencies {
    /// In the order of [`LatencyKind::ALL`].
    ms: [u32; 3],
    cpu_wait_ms: u32,
    machine_percent: u32,
}

impl MedianLatencies {
    fn of(map: &RegionMap) -> Self {
        let paces = || map.stores().filter(|store| store.is_fresh()).map(|store| store.pace);
        let ms = LatencyKind::ALL.map(|measure| median(paces().map(|pace| measure.of(pace)).collect()));
        let cpu_wait_ms = median(paces().map(|pace| pace.cpu_wait_ms()).collect());
        Self { ms, cpu_wait_ms, machine_percent: median(paces().map(|pace| pace.machine_percent).collect()) }
    }

    /// How `pace` compares, in each measure.
    fn compare(self, pace: StorePace) -> impl Iterator<Item = Slowness> {
        let is_saturated = pace.machine_percent.max(self.machine_percent) >= SATURATED_PERCENT;
        LatencyKind::ALL.into_iter().zip(self.ms).map(move |(measure, usual_ms)| {
            let cause = measure.cause(pace, self);
            let may_be_cpu = cause == LatencyKind::Network && is_saturated;
            Slowness { measure, cause, may_be_cpu, ms: measure.of(pace), usual_ms }
        })
    }

    /// The most telling of the measures that have reached their limit, or show a degraded disk.
    fn slowness(self, map: &RegionMap, store: &StoreView, pace: StorePace) -> Option<Slowness> {
        let slow = self.compare(pace).filter(|it| it.ms >= it.measure.bound() || is_degraded_disk(map, store, *it));
        slow.max_by_key(|it| (it.stands_out(), !it.is_only_degraded(), it.cause == it.measure, it.degree()))
    }
}

/// Whether a store's syncs stand out, and neither CPU waits, raft snapshots nor its write load explain that.
fn is_degraded_disk(map: &RegionMap, store: &StoreView, slowness: Slowness) -> bool {
    let written = store.load().written;
    let comparable = map.stores().filter(|other| other.is_fresh() && other.load().written >= written.div_ceil(2));
    (slowness.measure, slowness.cause) == (LatencyKind::Disk, LatencyKind::Disk)
        && slowness.ms >= DEGRADED_SYNC_MS
        && slowness.stands_out()
        && store.receiving + store.sending == 0
        // Idle stores have no current figures to compare with.
        && written > 0
        && slowness.ms / FACTOR >= median(comparable.map(|other| other.pace.sync_ms).collect())
}

/// The stores that are slow at the moment, whether they stand out or not.
pub fn suspects(map: &RegionMap) -> Vec<(StoreId, Slowness)> {
    let usual = MedianLatencies::of(map);
    let heard = map.stores().filter(|store| store.is_fresh());
    heard.filter_map(|store| Some((store.id, usual.slowness(map, store, store.pace)?))).collect()
}

/// Decides which stores are slow, from the current figures and earlier ones.
#[derive(Debug, Default)]
pub struct SlowStoreDetector(BTreeMap<StoreId, SlownessHistory>);

/// What is known about one store.
#[derive(Debug, Default)]
struct SlownessHistory {
    /// How it is slow, and since when without interruption.
    slow: Option<(Slowness, u64)>,
    /// Since when it has been clearly healthy without interruption.
    healthy_since_ms: Option<u64>,
    /// Set while it counts as slow: how it was slow most recently.
    counts: Option<Slowness>,
    /// When its last probation ended.
    probation_ended_ms: Option<u64>,
    /// How often its probation has been doubled.
    doubled: u32,
}

impl SlowStoreDetector {
    /// Evaluates what the stores report about themselves. Returns those that count as slow.
    pub fn check(&mut self, map: &RegionMap, now_ms: u64) -> BTreeMap<StoreId, Slowness> {
        let there = || map.stores().filter(|store| store.state != StoreAvailability::Removed);
        self.0.retain(|id, _| map.store(*id).is_some_and(|store| store.state != StoreAvailability::Removed));
        let heard = || there().filter(|store| store.is_fresh());
        let usual = MedianLatencies::of(map);
        // Stores that have just joined cannot take leaders.
        let holders = heard().filter(|store| !store.replicas.is_empty()).count();
        let occupied = heard().filter(|store| store.pace.busy_percent >= OCCUPIED_PERCENT).count();
        let is_crowded = occupied >= holders.div_ceil(2).max(2);
        for store in heard() {
            let is_queueing = is_crowded && store.pace.busy_percent >= BUSY_PERCENT;
            let pace = if is_queueing { without_queueing(store.pace) } else { store.pace };
            // The figures cover some seconds, so a store that is slow at the first check has been slow for long enough.
            let since_ms = if self.0.contains_key(&store.id) { now_ms } else { now_ms.saturating_sub(DEGRADED_MS_MIN) };
            let slowness = usual.slowness(map, store, pace).filter(|slowness| slowness.stands_out());
            self.0.entry(store.id).or_default().observe(slowness, pace, usual, now_ms, since_ms);
        }
        for store in there().filter(|store| !store.is_up()) {
            // Nothing is known about it, not even that it is healthy: its probation starts again when it is back.
            if let Some(history) = self.0.get_mut(&store.id) {
                (history.slow, history.healthy_since_ms) = (None, None);
                // A store that is down leads nothing, and must not keep another slow store from counting.
                history.counts = history.counts.filter(|_| store.may_come_back());
            }
        }
        // With two stores none may count, because every majority needs both.
        let most = there().count().saturating_sub(1) / 2;
        let due = |(id, history): (&StoreId, &SlownessHistory)| {
            let lasts = history.slow.filter(|(it, since_ms)| now_ms.saturating_sub(*since_ms) >= it.duration_ms_min());
            let slowness = history.counts.or(lasts.map(|(slowness, _)| slowness))?;
            // Stores that already count keep their place, unless there are too many by now.
            Some((history.counts.is_none(), Reverse(slowness.degree()), *id, slowness))
        };
        let mut due: Vec<_> = self.0.iter().filter_map(due).collect();
        // A degraded disk yields its place to a store that is twice as slow.
        let worst = due.iter().map(|(.., slowness)| slowness.degree()).max().unwrap_or(0);
        let yields = |slowness: Slowness| slowness.is_only_degraded() && slowness.degree() <= worst / 2;
        due.sort_unstable_by_key(|(new, degree, id, slowness)| (*new || yields(*slowness), *degree, *id));
        for (rank, (_, _, id, slowness)) in due.into_iter().enumerate() {
            let history = self.0.entry(id).or_default();
            match rank < most {
                true => history.count(slowness, now_ms),
                false => history.counts = None,
            }
        }
        self.0.iter().filter_map(|(id, history)| Some((*id, history.counts?))).collect()
    }
}

impl SlownessHistory {
    /// `since_ms`: since when it is slow, if it was not slow before.
    fn observe(
        &mut self,
        slowness: Option<Slowness>,
        pace: StorePace,
        usual: MedianLatencies,
        now_ms: u64,
        since_ms: u64,
    ) {
        self.slow = slowness.map(|slowness| (slowness, self.slow.map_or(since_ms, |(_, since_ms)| since_ms)));
        // Half of what makes a store slow, so that a store near the limit does not switch back and forth.
        let was_degraded = self.counts.is_some_and(Slowness::is_only_degraded);
        let bound = |measure: LatencyKind| match measure {
            LatencyKind::Disk if was_degraded => DEGRADED_SYNC_MS,
            _ => measure.bound(),
        };
        let well = slowness.is_none()
            && usual
                .compare(pace)
                .all(|it| it.ms < bound(it.measure) / 2 || it.ms < it.usual_ms.saturating_mul(FACTOR) / 2);
        self.healthy_since_ms = well.then(|| self.healthy_since_ms.unwrap_or(now_ms));
        let over = |since_ms: u64| now_ms.saturating_sub(since_ms) >= PROBATION_MS << self.doubled;
        if self.counts.is_some() && self.healthy_since_ms.is_some_and(over) {
            (self.counts, self.probation_ended_ms) = (None, Some(now_ms));
        }
    }

    fn count(&mut self, slowness: Slowness, now_ms: u64) {
        if self.counts.is_none() {
            let relapse = self.probation_ended_ms.is_some_and(|ended_ms| now_ms.saturating_sub(ended_ms) < RELAPSE_MS);
            self.doubled = if relapse { DOUBLED_MAX.min(self.doubled + 1) } else { 0 };
        }
        self.counts = Some(self.slow.map_or(slowness, |(newest, _)| newest));
    }
}

fn without_queueing(pace: StorePace) -> StorePace {
    let [late_ms, round_trip_ms] = [pace.late_ms, pace.round_trip_ms].map(|ms| ms.saturating_sub(QUEUEING_MS));
    // Round trips wait for the CPU but not for the disk, so they show how much of a sync can be queueing.
    let sync_ms = pace.sync_ms.saturating_sub(pace.round_trip_ms.saturating_mul(FACTOR).min(QUEUEING_MS));
    StorePace { sync_ms, late_ms, round_trip_ms, ..pace }
}

/// The median; of an even number of values, the lower one in the middle; 0 if there are no values.
fn median(mut of: Vec<u32>) -> u32 {
    of.sort_unstable();
    of.get(of.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests;
