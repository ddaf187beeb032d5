//! What became of the requests of a flood: in each second, in the window, and in all. Times count from the start of the flood.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use serde::Serialize;
use tonic::{Code, Status};

use crate::histogram::Latencies;
use crate::runner::worker::named;

/// A request is late if the generator gets to it this long after it was due.
const LATE: Duration = Duration::from_millis(50);
/// Texts of errors that are kept apart. They may contain ids, and so all differ.
const TEXTS_MAX: usize = 16;

/// The results of a flood.
#[derive(Debug, Clone, Default)]
pub struct FloodStats {
    /// Each second, until the last request ended.
    pub seconds: Vec<FloodCounts>,
    pub window: FloodPeriod,
    /// The whole flood, with its warm-up and the wait for the last answers.
    pub whole: FloodPeriod,
    /// Failed requests by code and text, and broken connections with the number of requests that they carried.
    pub errors: BTreeMap<String, u64>,
    /// Since it was last taken.
    pub(super) recent: FloodPeriod,
    counted: Range<Duration>,
    /// How long the generator had nothing to do in the window.
    idle: Duration,
}

/// The results of a part of a flood.
#[derive(Debug, Clone, Default)]
pub struct FloodPeriod {
    /// Its requests.
    pub counts: FloodCounts,
    /// Of those that were served.
    pub latencies: Latencies,
}

/// Numbers of requests. An outcome counts at the time when the request ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct FloodCounts {
    /// They were due.
    pub due: u64,
    /// The generator got to them late, through no fault of the servers.
    pub late: u64,
    /// A connection took them.
    pub sent: u64,
    /// They succeeded before their deadline.
    pub served: u64,
    /// The answer was "too many requests".
    pub refused: u64,
    /// The client's deadline passed, or the server's.
    pub timed_out: u64,
    /// They got another error.
    pub failed: u64,
}

/// How a request ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FloodOutcome {
    /// With this latency.
    Served(Duration),
    Refused,
    TimedOut,
    /// With this error.
    Failed(String),
}

impl FloodOutcome {
    /// What an error means. Its code does not tell: a full disk has that of a refusal, and a missing leader that of a timeout.
    pub(super) fn of(status: &Status) -> Self {
        match status.message() {
            text if text.contains("etcdserver: too many requests") => Self::Refused,
            text if text.contains("request timed out") || status.code() == Code::DeadlineExceeded => Self::TimedOut,
            _ => Self::Failed(named(status)),
        }
    }
}

impl FloodCounts {
    /// Requests that ended without success.
    pub fn lost(&self) -> u64 {
        self.refused + self.timed_out + self.failed
    }

    /// Of a whole flood: requests without an outcome.
    pub(super) fn in_progress(&self) -> u64 {
        self.due - self.served - self.lost()
    }
}

impl FloodStats {
    pub(super) fn new(window: Range<Duration>) -> Self {
        Self { counted: window, ..Self::default() }
    }

    /// The share of the window in which the generator worked.
    pub fn busy(&self) -> f64 {
        1.0 - self.idle.div_duration_f64(self.counted.end - self.counted.start)
    }

    /// Whether the generator made 99 % of the window's requests on time, and had time to spare. If not, the figures may show its limits.
    pub fn kept_up(&self) -> bool {
        self.window.counts.late <= self.window.counts.due / 100 && self.busy() < 0.95
    }

    /// Says so if the generator has not kept up.
    pub fn lag_warning(&self) -> Option<String> {
        let (busy, late) = (100.0 * self.busy(), 100 * self.window.counts.late / self.window.counts.due.max(1));
        (!self.kept_up()).then(|| {
            format!("CANNOT KEEP UP: the generator was {busy:.0} % busy, and late for {late} % of the requests")
        })
    }

    /// The flood was stopped at this time.
    pub(super) fn end_window(&mut self, at: Duration) {
        self.counted.end = at.clamp(self.counted.start, self.counted.end);
    }

    pub(super) fn offer(&mut self, due: Duration, now: Duration) {
        self.count(due, |counts| {
            counts.due += 1;
            counts.late += u64::from(now > due + LATE);
        });
    }

    pub(super) fn send(&mut self, now: Duration) {
        self.count(now, |counts| counts.sent += 1);
    }

    pub(super) fn end(&mut self, now: Duration, outcome: FloodOutcome) {
        match outcome {
            FloodOutcome::Served(latency) => {
                self.count(now, |counts| counts.served += 1);
                self.whole.latencies.record(latency);
                self.recent.latencies.record(latency);
                if self.counted.contains(&now) {
                    self.window.latencies.record(latency);
                }
            }
            FloodOutcome::Refused => self.count(now, |counts| counts.refused += 1),
            FloodOutcome::TimedOut => self.count(now, |counts| counts.timed_out += 1),
            FloodOutcome::Failed(text) => self.lose(now, 1, text),
        }
    }

    /// Counts requests that failed for one reason.
    pub(super) fn lose(&mut self, now: Duration, requests: u64, text: String) {
        self.count(now, |counts| counts.failed += requests);
        let is_kept = self.errors.len() < TEXTS_MAX || self.errors.contains_key(&text);
        *self.errors.entry(if is_kept { text } else { "further errors".to_owned() }).or_default() += requests;
    }

    /// The generator had nothing to do in this time.
    pub(super) fn add_idle_time(&mut self, time: Range<Duration>) {
        self.idle += time.end.min(self.counted.end).saturating_sub(time.start.max(self.counted.start));
    }

    fn count(&mut self, at: Duration, add: impl Fn(&mut FloodCounts)) {
        let second = at.as_secs() as usize;
        if self.seconds.len() <= second {
            self.seconds.resize(second + 1, FloodCounts::default());
        }
        add(&mut self.seconds[second]);
        add(&mut self.whole.counts);
        add(&mut self.recent.counts);
        if self.counted.contains(&at) {
            add(&mut self.window.counts);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn refusals_and_timeouts_are_told_from_other_errors_with_their_codes() {
        for (status, want) in [
            (Status::resource_exhausted("etcdserver: too many requests"), FloodOutcome::Refused),
            (Status::unavailable("etcdserver: request timed out"), FloodOutcome::TimedOut),
            (Status::deadline_exceeded("context deadline exceeded"), FloodOutcome::TimedOut),
            (Status::resource_exhausted("no space"), FloodOutcome::Failed("ResourceExhausted: no space".into())),
            (Status::unavailable("no leader"), FloodOutcome::Failed("Unavailable: no leader".into())),
        ] {
            assert_eq!(FloodOutcome::of(&status), want);
        }
    }

    #[test]
    fn an_outcome_counts_when_the_request_ends() {
        let mut tally = FloodStats::new(ms(1_000)..ms(2_000));
        (0..4).for_each(|_| tally.offer(ms(900), ms(900)));
        tally.end(ms(950), FloodOutcome::Refused);
        tally.end(ms(1_000), FloodOutcome::Served(ms(100)));
        tally.end(ms(2_000), FloodOutcome::Served(ms(1_100)));
        assert_eq!(tally.whole.counts.in_progress(), 1);
        tally.end(ms(4_000), FloodOutcome::TimedOut);
        let seconds: Vec<_> = tally.seconds.iter().map(|it| [it.due, it.served, it.refused, it.timed_out]).collect();
        assert_eq!(seconds, [[4, 0, 1, 0], [0, 1, 0, 0], [0, 1, 0, 0], [0; 4], [0, 0, 0, 1]]);
        assert_eq!(tally.window.counts, FloodCounts { served: 1, ..FloodCounts::default() });
        assert_eq!([tally.window.latencies.count(), tally.whole.latencies.count()], [1, 2]);
    }

    #[test]
    fn a_generator_that_is_late_or_never_rests_has_not_kept_up() {
        for (late, rests_until, want) in [(1, 1_100, true), (2, 1_100, false), (0, 1_010, false)] {
            let mut tally = FloodStats::new(ms(1_000)..ms(2_000));
            tally.add_idle_time(ms(0)..ms(rests_until));
            (0..100).for_each(|number| tally.offer(ms(1_500), ms(if number < late { 1_600 } else { 1_501 })));
            assert_eq!(tally.kept_up(), want, "{late} late, {} busy", tally.busy());
        }
    }

    #[test]
    fn errors_that_all_differ_take_bounded_room() {
        let mut tally = FloodStats::default();
        (0..100).for_each(|id| tally.end(ms(0), FloodOutcome::Failed(format!("lease {id}"))));
        assert_eq!((tally.errors.len(), tally.errors.values().sum::<u64>()), (TEXTS_MAX + 1, 100));
    }
}
