//! Whether a host can do the work of a leader (rule V1). Pure: time comes from the caller.
//!
//! | A leader needs | Sign of life | The host is unfit after this long without one |
//! |---|---|---|
//! | its log | each raft worker ticks | 1.5 s |
//! | its database | each apply thread takes a step, or has nothing to do | 3 s |
//! | the sequencer, if it is a store | an answer, or nothing to ask | 2 s |
//!
//! A store is also unfit after three checks in a row have found that it cannot make or accept new connections. Its open connections keep
//! its leaders in office, but a store or proxy that is not connected to it cannot reach them.
//!
//! Hosts tell each other their fitness with every message about support. An unfit host hands its leaders to fit ones, and lets these
//! campaign first (`peer/evict_leader.rs`).
//!
//! A host that is draining for shutdown is unfit too. Its owner transfers its leaders, because requests in flight can still finish.
//!
//! Trouble that all hosts share must move no leaders, for example an election in placement. So a host is *unsure* long before another one
//! can be unfit for the same reason, and for a while after it has recovered. Leaders are not handed to unsure hosts.

use std::time::Duration;

use braid_proto::election_timing::{plus_elections, plus_round_trips};
use braid_proto::pb::Fitness;
use braid_world::sabotage;
use parking_lot::Mutex;

use crate::config::THREADS_MAX;
use crate::liveness::store_liveness::MonotonicTime;

/// A host is unsure once something has given no sign of life for this long.
const UNSURE_AFTER: Duration = Duration::from_millis(400);
/// It stays so for this long afterwards, while others recover, too.
const PROBATION: Duration = Duration::from_millis(1_500);
/// A process whose workers have not woken up for this long has stood still as a whole. Their samples are much closer together.
const PAUSE: Duration = Duration::from_secs(1);
/// A store is unsure after one failed check of new connections, and unfit after this many in a row.
const FAILED_CONNECTION_CHECKS_MAX: u32 = 3;
const WAS_PAUSED: &str = "this store's process was paused or starved of CPU: check its machine and its CPU limit";
const RAFT_IS_BUSY: &str =
    "this store's raft thread is overloaded or starved of CPU: check its CPU and its number of regions";

/// Something that a leader needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostComponent {
    /// The log, as written by the raft worker with this index.
    Log(usize),
    /// The database, as written by the apply thread with this index.
    Apply(usize),
    /// Placement's sequencer.
    Sequencer,
}

impl HostComponent {
    /// What is wrong if it has stalled, and what to do.
    fn stall_reason(self) -> &'static str {
        match self {
            Self::Log(_) => "this store cannot write its raft log: check its disk",
            Self::Apply(_) => "this store cannot apply writes to its database in time: check its disk and its CPU",
            Self::Sequencer => {
                "this store cannot obtain revisions: check that the placement driver is up and reachable from \
                 the store"
            }
        }
    }

    fn timeout(self) -> Duration {
        plus_elections(Duration::from_millis(match self {
            Self::Log(_) => 1_500,
            Self::Apply(_) => 3_000,
            Self::Sequencer => 2_000,
        }))
    }
}

/// The signs of life of one host's parts. A part counts from its first one on.
#[derive(Debug, Default)]
pub struct StallDetector(Mutex<StallDetectorState>);

#[derive(Debug, Default)]
struct StallDetectorState {
    /// The last sign of life of each part, and for how long the process has been paused since.
    last_progress: Vec<(HostComponent, MonotonicTime, Duration)>,
    /// For each raft worker that is writing its log, when that write began.
    writing: [Option<MonotonicTime>; THREADS_MAX],
    /// When the workers last woke up, if that is sampled.
    woke: Option<MonotonicTime>,
    /// The host is at best unsure before this time.
    sure_from: MonotonicTime,
    is_draining: bool,
    /// How many checks of new connections have failed in a row.
    failed_connection_checks: u32,
}

impl StallDetector {
    /// `part` has made progress, or has nothing to do.
    pub fn record_progress(&self, part: HostComponent, now: MonotonicTime) {
        let state = &mut *self.0.lock();
        let Some((_, last, paused)) = state.last_progress.iter_mut().find(|(known, ..)| *known == part) else {
            return state.last_progress.push((part, now, Duration::ZERO));
        };
        *paused = Duration::ZERO;
        if now.since(std::mem::replace(last, now)) >= plus_round_trips(UNSURE_AFTER) {
            state.sure_from = now.plus(PROBATION);
        }
    }

    /// The raft worker with this index has been writing its log `since` then. `None`: the write has ended.
    pub(crate) fn record_write(&self, worker: usize, since: Option<MonotonicTime>) {
        self.0.lock().writing[worker] = since;
    }

    /// Records a check of new connections. It fails if this host cannot make or accept them, although other hosts can.
    pub fn record_connection_check(&self, has_passed: bool) {
        let failed = &mut self.0.lock().failed_connection_checks;
        *failed = if has_passed { 0 } else { failed.saturating_add(1) };
    }

    /// Whether the host is unfit because its new connections fail. Such a host still serves the connections that it has, so this is no
    /// [`Self::stall_reason`], and the process stays ready.
    pub fn new_connections_fail(&self) -> bool {
        self.0.lock().failed_connection_checks >= FAILED_CONNECTION_CHECKS_MAX
    }

    /// Whether the host is unfit because of a fault. A host that is only draining is not.
    pub(crate) fn is_faulty(&self, now: MonotonicTime) -> bool {
        self.stalled(now).is_some() || self.new_connections_fail()
    }

    /// Makes the host unfit for good.
    pub(crate) fn begin_drain(&self) {
        self.0.lock().is_draining = true;
    }

    /// Whether the host is about to shut down.
    pub fn is_draining(&self) -> bool {
        self.0.lock().is_draining
    }

    /// The workers have woken up.
    pub(crate) fn note_wake(&self, now: MonotonicTime) {
        let state = &mut *self.0.lock();
        let woke = state.woke.replace(now);
        state.last_progress.iter_mut().for_each(|(_, last, paused)| *paused += pause(woke, *last, now));
    }

    /// The part that makes the host unfit, if there is one.
    pub fn stalled(&self, now: MonotonicTime) -> Option<HostComponent> {
        let state = self.0.lock();
        first(state.last_progress.iter().filter(|(part, last, _)| now.since(*last) >= part.timeout()))
    }

    /// Why the host is unfit, if it is, and what to do. A part is not blamed for time in which the whole process stood still, and the
    /// disk is blamed for a late raft worker only if one write of the log has taken half of the timeout.
    pub fn stall_reason(&self, now: MonotonicTime) -> Option<&'static str> {
        self.stalled(now)?;
        let state = self.0.lock();
        let at_fault = state.last_progress.iter().filter(|(part, last, paused)| {
            now.since(*last) >= part.timeout() + *paused + pause(state.woke, *last, now)
        });
        let has_write_for = |time| state.writing.iter().flatten().any(|since| now.since(*since) >= time);
        Some(match first(at_fault) {
            None => WAS_PAUSED,
            Some(log @ HostComponent::Log(_)) if !has_write_for(log.timeout() / 2) => RAFT_IS_BUSY,
            Some(part) => part.stall_reason(),
        })
    }

    pub fn fitness(&self, now: MonotonicTime) -> Fitness {
        let is_faulty = self.is_faulty(now);
        sabotage!(V1, let is_faulty = false);
        if is_faulty || self.is_draining() {
            return Fitness::Unfit;
        }
        let state = self.0.lock();
        let is_unsure = now < state.sure_from
            || state.failed_connection_checks > 0
            || state.last_progress.iter().any(|(_, last, _)| now.since(*last) >= plus_round_trips(UNSURE_AFTER));
        if is_unsure { Fitness::Unsure } else { Fitness::Fit }
    }
}

/// How much of the time from `begun` to `now` lies in a pause of the process, whose workers last woke up at `woke`.
pub(crate) fn pause(woke: Option<MonotonicTime>, begun: MonotonicTime, now: MonotonicTime) -> Duration {
    woke.filter(|woke| now.since(*woke) >= PAUSE).map_or(Duration::ZERO, |woke| now.since(woke.max(begun)))
}

/// The log comes first, because all else waits for it.
fn first<'a>(signs: impl Iterator<Item = &'a (HostComponent, MonotonicTime, Duration)>) -> Option<HostComponent> {
    signs.map(|(part, ..)| *part).min_by_key(|part| !matches!(part, HostComponent::Log(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(0).plus(Duration::from_millis(ms))
    }

    #[test]
    fn fitness_is_unsure_before_and_after_stall() {
        let stall_detector = StallDetector::default();
        let mut changes = Vec::new();
        for ms in (0..9_000).step_by(100) {
            stall_detector.record_progress(HostComponent::Log(0), at(ms));
            if !(1_001..5_000).contains(&ms) {
                stall_detector.record_progress(HostComponent::Sequencer, at(ms));
            }
            changes.push((ms, stall_detector.fitness(at(ms))));
        }
        changes.dedup_by_key(|(_, fitness)| *fitness);
        let (fit, unsure) = (Fitness::Fit, Fitness::Unsure);
        assert_eq!(changes, [(0, fit), (1_400, unsure), (3_000, Fitness::Unfit), (5_000, unsure), (6_500, fit)]);
    }

    #[test]
    fn host_whose_new_connections_keep_failing_is_unfit_but_ready() {
        let stall_detector = StallDetector::default();
        let checked = |has_passed| {
            stall_detector.record_connection_check(has_passed);
            assert_eq!(stall_detector.stall_reason(at(0)), None);
            stall_detector.fitness(at(0))
        };
        let (fit, unsure, unfit) = (Fitness::Fit, Fitness::Unsure, Fitness::Unfit);
        let fitness = [false, false, true, false, false, false, false, true].map(checked);
        assert_eq!(fitness, [unsure, unsure, fit, unsure, unsure, unfit, unfit, fit]);
    }

    #[test]
    fn a_host_that_does_not_say_how_it_is_gets_no_leaders_from_unfit_ones() {
        assert_eq!(braid_proto::pb::Support::default().fitness(), Fitness::Unsure);
    }

    #[test]
    fn a_process_that_was_paused_blames_its_disk_only_if_that_goes_on_hanging() {
        let stall_detector = StallDetector::default();
        stall_detector.record_progress(HostComponent::Log(0), at(0));
        stall_detector.record_write(0, Some(at(0)));
        stall_detector.note_wake(at(100));
        assert_eq!([1_000, 9_000].map(|ms| stall_detector.stall_reason(at(ms))), [None, Some(WAS_PAUSED)]);
        let awake = |ms| {
            stall_detector.note_wake(at(ms));
            stall_detector.stall_reason(at(ms))
        };
        let disk = HostComponent::Log(0).stall_reason();
        assert_eq!([9_000, 9_700, 10_400].map(awake), [WAS_PAUSED, WAS_PAUSED, disk].map(Some));
        stall_detector.record_progress(HostComponent::Log(0), at(10_500));
        assert_eq!([11_200, 12_000].map(awake), [None, Some(disk)]);
    }

    #[test]
    fn late_raft_worker_blames_the_disk_only_during_a_slow_write() {
        let stall_detector = StallDetector::default();
        stall_detector.record_progress(HostComponent::Log(1), at(0));
        let reason = |writing_since: Option<u64>| {
            stall_detector.record_write(1, writing_since.map(at));
            stall_detector.stall_reason(at(2_000))
        };
        let disk = HostComponent::Log(1).stall_reason();
        assert_eq!([Some(100), Some(1_900), None].map(reason), [disk, RAFT_IS_BUSY, RAFT_IS_BUSY].map(Some));
    }

    #[test]
    fn one_worker_that_hangs_is_enough_and_is_named_first() {
        let stall_detector = StallDetector::default();
        [HostComponent::Apply(0), HostComponent::Log(0), HostComponent::Log(1)]
            .into_iter()
            .for_each(|part| stall_detector.record_progress(part, at(0)));
        stall_detector.record_progress(HostComponent::Log(0), at(4_000));
        assert_eq!(stall_detector.stalled(at(4_000)), Some(HostComponent::Log(1)));
        stall_detector.record_progress(HostComponent::Log(1), at(4_000));
        assert_eq!(stall_detector.stalled(at(4_000)), Some(HostComponent::Apply(0)));
    }
}
