//! Measures how fast a host does its own work. If it is slow, the regions whose leaders are here suffer.
//!
//! | measured | what it shows |
//! |---|---|
//! | synced writes of the log | a slow disk |
//! | ticks of the raft worker that come late | too little CPU, pauses, or a slow disk |
//! | timers of the workers that fire late | too little CPU, or pauses |
//! | round trips of support | a slow network, or too little CPU at either end |
//!
//! Measurements are combined for each second. The result is the median of the last five seconds that have any, once there are three. So
//! neither a single hiccup nor the start of the process matters, and the last result stands until there is a new one. A disk that was slow
//! and is not written to any more has to be tested, or it would never be known that it has recovered.
//!
//! Pure: time comes from the caller.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use braid_proto::pb::{RoundTrip, StoreFigures, StorePace};
use braid_proto::slow_thresholds::DOUBTFUL_SYNC_MS;
use parking_lot::Mutex;

use super::MonotonicTime;
use crate::liveness::stall_detector::pause;

/// Measurements within this time are combined.
const INTERVAL: Duration = Duration::from_secs(1);
/// Intervals that are used, and round trips for each host.
const KEPT: usize = 5;
/// Intervals that wait for [`HostLatency::take_timings`]. Older ones are dropped.
const UNTAKEN_MAX: usize = 16;
/// With fewer, there is no result.
const SAMPLES_MIN: usize = 3;
/// A write that has been running for this long is not a hiccup.
const HANGING_AFTER: Duration = Duration::from_secs(3);
/// This long after its last synced write, a disk that may be slow is tested.
const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Hosts that have not responded for this long say nothing about the network.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct HostLatency(Mutex<HostLatencyState>);

#[derive(Debug, Default)]
struct HostLatencyState {
    writes: LatencySeries,
    /// Start of a write that is in progress, moved by the pauses of the process.
    writing: Option<MonotonicTime>,
    ticks: LatencySeries,
    wakes: LatencySeries,
    /// When the workers last woke up, if that is sampled.
    woke: Option<MonotonicTime>,
    /// The last round trips to each host, and when the newest ended.
    trips: BTreeMap<u64, (VecDeque<Duration>, MonotonicTime)>,
}

impl HostLatency {
    /// Called when a synced write of the log starts. Returns whether it is measured. It is not while another one is: workers share their
    /// syncs, and one hiccup must count once.
    pub fn write_begins(&self, now: MonotonicTime) -> bool {
        let mut state = self.0.lock();
        let is_first = state.writing.is_none();
        state.writing.get_or_insert(now);
        is_first
    }

    pub fn write_ends(&self, now: MonotonicTime) {
        let mut state = self.0.lock();
        if let Some(took) = state.written_for(now) {
            state.writing = None;
            state.writes.add(took, now);
        }
    }

    /// Called for each tick of the raft worker, with its delay.
    pub fn ticked(&self, late: Duration, now: MonotonicTime) {
        self.0.lock().ticks.add(late, now);
    }

    /// Called for each sample of the workers, with its delay.
    pub fn woke(&self, late: Duration, now: MonotonicTime) {
        let mut state = self.0.lock();
        state.writing = state.written_for(now).map(|took| now.minus(took));
        state.woke = Some(now);
        state.wakes.add(late, now);
    }

    pub fn record_round_trip(&self, host: u64, took: Duration, now: MonotonicTime) {
        let mut state = self.0.lock();
        let (trips, newest) = state.trips.entry(host).or_default();
        if trips.len() == KEPT {
            trips.pop_front();
        }
        trips.push_back(took);
        *newest = now;
    }

    /// Whether the disk was slow and has been idle since. The caller then has to write something and sync it.
    pub fn needs_disk_probe(&self, now: MonotonicTime) -> bool {
        let state = self.0.lock();
        state.writing.is_none()
            && now.since(state.writes.newest) >= DISK_PROBE_INTERVAL
            && millis(median(&state.writes.closed)) >= DOUBTFUL_SYNC_MS
    }

    pub fn pace(&self, now: MonotonicTime) -> StorePace {
        let state = self.0.lock();
        StorePace {
            sync_ms: millis(state.hanging_write(now).max(median(&state.writes.closed))),
            late_ms: millis(median(&state.ticks.closed)),
            wake_ms: millis(median(&state.wakes.closed)),
            round_trip_ms: median_micros(&state.round_trips(now)) / 1_000,
            ..StorePace::default()
        }
    }

    /// The times of syncs, ticks and wake-ups since the last call, and the current round trips, the slowest first.
    pub fn take_timings(&self, now: MonotonicTime) -> (StoreFigures, Vec<RoundTrip>) {
        let mut state = self.0.lock();
        let (hanging, trips) = (state.hanging_write(now).unwrap_or_default(), state.round_trips(now));
        let (sync, sync_max) = state.writes.take();
        let figures = StoreFigures {
            sync_micros: micros(sync.max(hanging)),
            sync_micros_max: micros(sync_max.max(hanging)),
            // A tick also waits for a sync in progress, which says nothing about the CPU.
            late_micros: micros(state.ticks.take().0.saturating_sub(sync)),
            wake_micros: micros(state.wakes.take().0),
            round_trip_micros: median_micros(&trips),
            ..StoreFigures::default()
        };
        (figures, trips)
    }
}

impl HostLatencyState {
    /// How long the write in progress has taken. A pause of the whole process is not the disk's time.
    fn written_for(&self, now: MonotonicTime) -> Option<Duration> {
        self.writing.map(|begun| now.since(begun).saturating_sub(pause(self.woke, begun, now)))
    }

    fn hanging_write(&self, now: MonotonicTime) -> Option<Duration> {
        self.written_for(now).filter(|takes| *takes >= HANGING_AFTER)
    }

    /// To the hosts that respond, the slowest first.
    fn round_trips(&self, now: MonotonicTime) -> Vec<RoundTrip> {
        let hosts = self.trips.iter().filter(|(_, (_, newest))| now.since(*newest) < UNRESPONSIVE_AFTER);
        let trips =
            hosts.filter_map(|(host, (trips, _))| Some(RoundTrip { store_id: *host, micros: micros(median(trips)?) }));
        let mut trips: Vec<RoundTrip> = trips.collect();
        trips.sort_by_key(|trip| Reverse(trip.micros));
        trips
    }
}

/// The median. For an even number, the lower one of the two in the middle: a single slow host says nothing about this one.
fn median_micros(slowest_first: &[RoundTrip]) -> u32 {
    slowest_first.get(slowest_first.len() / 2).map_or(0, |trip| trip.micros)
}

/// How long operations took, one after the other.
#[derive(Debug, Default)]
struct LatencySeries {
    /// Start of the current interval.
    began: MonotonicTime,
    count: u32,
    sum: Duration,
    /// Sum of the squares, in seconds.
    squares: f64,
    /// The results of earlier intervals.
    closed: VecDeque<Duration>,
    /// When the last operation ended.
    newest: MonotonicTime,
    /// The results of intervals since the last [`Self::take`], and the longest operation.
    untaken: VecDeque<Duration>,
    longest: Duration,
}

impl LatencySeries {
    fn add(&mut self, took: Duration, now: MonotonicTime) {
        self.count += 1;
        self.sum += took;
        self.squares += took.as_secs_f64().powi(2);
        self.newest = now;
        self.longest = self.longest.max(took);
        let length = now.since(self.began).max(self.sum);
        if length < INTERVAL {
            return;
        }
        // The mean. Or, if it is longer, the expected time for a request that arrives at a random moment: a few long operations delay
        // everything, but many short ones hide them in the mean.
        let met = Duration::from_secs_f64(self.squares / length.as_secs_f64());
        let value = met.max(self.sum / self.count);
        if self.closed.len() == KEPT {
            self.closed.pop_front();
        }
        self.closed.push_back(value);
        if self.untaken.len() == UNTAKEN_MAX {
            self.untaken.pop_front();
        }
        self.untaken.push_back(value);
        (self.began, self.count, self.sum, self.squares) = (now, 0, Duration::ZERO, 0.0);
    }

    /// The usual and the longest time since the last call; zero without operations.
    fn take(&mut self) -> (Duration, Duration) {
        let mut results: Vec<Duration> = self.untaken.drain(..).collect();
        results.sort_unstable();
        let longest = std::mem::take(&mut self.longest);
        // An interval may have begun before the last call.
        (results.get(results.len() / 2).map_or(longest, |usual| longest.min(*usual)), longest)
    }
}

/// The median; `None`: there are too few values.
fn median(of: &VecDeque<Duration>) -> Option<Duration> {
    let mut sorted: Vec<Duration> = of.iter().copied().collect();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied().filter(|_| sorted.len() >= SAMPLES_MIN)
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

fn millis(time: Option<Duration>) -> u32 {
    time.map_or(0, |time| u32::try_from(time.as_millis()).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(ms * 1_000_000)
    }

    /// Writes without a pause from `from` to `to`, each as long as `takes` says.
    fn write(latency: &HostLatency, from: u64, to: u64, takes: impl Fn(u64) -> u64) {
        let mut now = from;
        while now < to {
            latency.write_begins(at(now));
            now += takes(now);
            latency.write_ends(at(now));
        }
    }

    fn sync_ms(latency: &HostLatency, now: u64) -> u32 {
        latency.pace(at(now)).sync_ms
    }

    #[test]
    fn timings_cover_the_time_since_they_were_last_taken() {
        let latency = HostLatency::default();
        let syncs = |now| {
            let figures = latency.take_timings(at(now)).0;
            [figures.sync_micros, figures.sync_micros_max]
        };
        write(&latency, 0, 10_000, |now| if now == 5_000 { 800 } else { 2 });
        assert_eq!([syncs(10_000), syncs(20_000)], [[2_000, 800_000], [0, 0]]);
        latency.write_begins(at(25_000));
        assert_eq!(syncs(30_000), [5_000_000; 2]);
        latency.write_ends(at(30_000));
        latency.ticked(Duration::from_millis(5_001), at(30_001));
        assert_eq!(latency.take_timings(at(40_000)).0.late_micros, 1_000);
    }

    #[test]
    fn one_hiccup_says_nothing_and_a_slow_disk_is_known_within_seconds() {
        let latency = HostLatency::default();
        write(&latency, 10_000, 20_000, |now| if now == 15_000 { 900 } else { 2 });
        assert_eq!(sync_ms(&latency, 20_000), 2);
        write(&latency, 20_000, 24_000, |_| 200);
        assert_eq!(sync_ms(&latency, 24_000), 200);
        write(&latency, 24_000, 27_100, |_| 2);
        assert_eq!(sync_ms(&latency, 27_100), 2);
    }

    #[test]
    fn the_first_moments_of_a_process_say_nothing() {
        let latency = HostLatency::default();
        write(&latency, 10_000, 12_000, |_| 400);
        latency.record_round_trip(2, Duration::from_millis(900), at(12_000));
        latency.ticked(Duration::from_millis(700), at(12_000));
        assert_eq!(latency.pace(at(12_000)), StorePace::default());
    }

    #[test]
    fn a_disk_that_stalls_every_second_is_slow_though_most_writes_are_quick() {
        let latency = HostLatency::default();
        write(&latency, 10_000, 20_000, |now| if now % 1_000 < 2 { 600 } else { 1 });
        assert!((200..400).contains(&sync_ms(&latency, 20_000)), "{}", sync_ms(&latency, 20_000));
    }

    #[test]
    fn a_write_that_never_ends_is_as_slow_as_it_has_taken() {
        let latency = HostLatency::default();
        write(&latency, 10_000, 15_000, |_| 2);
        assert!(latency.write_begins(at(15_000)));
        assert!(!latency.write_begins(at(16_500)), "another worker waits for the same disk");
        assert_eq!((sync_ms(&latency, 17_000), sync_ms(&latency, 19_000)), (2, 4_000));
        assert!(!latency.needs_disk_probe(at(19_000)));
    }

    #[test]
    fn a_pause_of_the_process_is_no_slow_sync_whichever_thread_wakes_up_first() {
        for are_workers_first in [true, false] {
            let latency = HostLatency::default();
            latency.write_begins(at(10_000));
            latency.woke(Duration::ZERO, at(10_002));
            assert_eq!(sync_ms(&latency, 30_000), 0);
            if are_workers_first {
                latency.woke(Duration::from_secs(20), at(30_000));
            }
            latency.write_ends(at(30_000));
            assert_eq!(latency.take_timings(at(30_000)).0.sync_micros_max, 2_000);
        }
    }

    #[test]
    fn late_workers_show_although_the_raft_thread_is_on_time() {
        let latency = HostLatency::default();
        (10_000..16_000).step_by(100).for_each(|now| latency.woke(Duration::from_millis(40), at(now)));
        let (pace, figures) = (latency.pace(at(16_000)), latency.take_timings(at(16_000)).0);
        assert_eq!([pace.wake_ms, figures.wake_micros, pace.late_ms], [40, 40_000, 0]);
    }

    #[test]
    fn only_an_idle_disk_that_was_slow_has_to_prove_itself() {
        let latency = HostLatency::default();
        assert!(!latency.needs_disk_probe(at(9_000)), "nothing bad is known about it");
        write(&latency, 10_000, 15_000, |_| 2);
        assert!(!latency.needs_disk_probe(at(60_000)), "it was fast");
        write(&latency, 60_000, 65_000, |_| 200);
        assert!(!latency.needs_disk_probe(at(65_500)), "it is not idle");
        let mut proofs = 0;
        for now in (66_000..90_000).step_by(100) {
            if latency.needs_disk_probe(at(now)) {
                proofs += 1;
                latency.write_begins(at(now));
                latency.write_ends(at(now + 3));
            }
        }
        assert_eq!((proofs, sync_ms(&latency, 90_000)), (4, 3), "then it is fast again");
    }

    #[test]
    fn ticks_that_come_late_again_and_again_are_told() {
        let latency = HostLatency::default();
        for now in (10_000..16_000).step_by(100) {
            latency.ticked(Duration::from_millis(if now == 12_000 { 3_000 } else { 0 }), at(now));
        }
        assert_eq!(latency.pace(at(16_000)).late_ms, 0);
        (20_000..26_000).step_by(400).for_each(|now| latency.ticked(Duration::from_millis(300), at(now)));
        assert_eq!(latency.pace(at(26_000)).late_ms, 300);
    }

    #[test]
    fn the_network_is_as_slow_as_half_of_the_others_find_it() {
        let latency = HostLatency::default();
        let answer = |host, ms, now| {
            (0..5).for_each(|_| latency.record_round_trip(host, Duration::from_millis(ms), at(now)));
            latency.pace(at(now)).round_trip_ms
        };
        assert_eq!(answer(2, 300, 10_000), 300);
        assert_eq!(answer(3, 1, 10_000), 1, "it is the other one that is slow");
        assert_eq!(answer(3, 250, 10_000), 250);
        assert_eq!(answer(4, 1, 17_000), 1, "a silent host does not count");
    }
}
