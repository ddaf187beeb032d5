//! Requests, errors, refusals and durations by kind of call.
//!
//! Durations go into histograms, because percentiles of several proxies or steps cannot be added up. There are four buckets for each
//! power of two, so the middle of a bucket is within 13 % of all durations in it.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use braid_proto::pb::{CallCounts, CallSeries, CallSummary, Failure};
use parking_lot::Mutex;

pub(crate) mod failure_rate;
mod failures;

pub use failure_rate::HighFailureRate;
use failures::Failures;

/// Enough for `u32::MAX` microseconds, which is 71 minutes.
const BUCKETS: usize = 124;
/// The names of the kinds, by their numbers.
const NAMES: [&str; 8] = ["range", "put", "delete", "txn", "lease", "watch", "lock", "other"];
/// The numbers of all kinds.
const ALL: Range<usize> = 0..NAMES.len();

/// Calls that share a line in charts. Reports contain the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// Gets and lists.
    Range = 0,
    Put = 1,
    Delete = 2,
    Txn = 3,
    /// Calls about leases. A stream of keep-alives is one call.
    Lease = 4,
    Watch = 5,
    /// Locks and elections.
    Lock = 6,
    /// The rest of etcd's API.
    Other = 7,
}

impl CallKind {
    /// The kind of a gRPC method. `None` outside etcd's API, so that looking at the figures does not change them.
    pub fn of(service: &str, method: &str) -> Option<Self> {
        match (service, method) {
            ("etcdserverpb.KV", "Range" | "RangeStream") => Some(Self::Range),
            ("etcdserverpb.KV", "Put") => Some(Self::Put),
            ("etcdserverpb.KV", "DeleteRange") => Some(Self::Delete),
            ("etcdserverpb.KV", "Txn") => Some(Self::Txn),
            ("etcdserverpb.Lease", _) => Some(Self::Lease),
            ("etcdserverpb.Watch", _) => Some(Self::Watch),
            ("v3lockpb.Lock" | "v3electionpb.Election", _) => Some(Self::Lock),
            _ => service.starts_with("etcdserverpb.").then_some(Self::Other),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordedOutcome {
    /// It was served, in this time; `None` if it waits by design. Other calls are not timed: quick refusals would lower the percentiles.
    Served(Option<Duration>),
    /// With a code that etcd's alerts count, or because its client gave it up.
    Error,
    /// With any other code.
    Rejected,
}

/// Counts the calls of one proxy in the current step. A call that succeeds costs one atomic addition.
#[derive(Default)]
pub struct CallRecorder {
    kinds: [CallCounters; NAMES.len()],
}

impl CallRecorder {
    #[inline]
    pub fn record(&self, kind: CallKind, outcome: RecordedOutcome) {
        let counters = &self.kinds[kind as usize];
        let counter = match outcome {
            RecordedOutcome::Served(Some(took)) => &counters.buckets[bucket_of(took)],
            RecordedOutcome::Served(None) => &counters.untimed,
            RecordedOutcome::Error => &counters.errors,
            RecordedOutcome::Rejected => &counters.refused,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Adds why a call was not served, and whose it was. It has to be [recorded](Self::record) too.
    pub fn explain(&self, kind: CallKind, failure: Failure) {
        self.kinds[kind as usize].failures.lock().add(failure);
    }

    /// Returns what was counted since the last time.
    pub fn take(&self) -> Vec<CallCounts> {
        let all = self.kinds.iter().zip(0..).map(|(counters, kind)| counters.take(kind));
        all.filter(|counts| counts.requests > 0 || !counts.failures.is_empty()).collect()
    }
}

/// The calls of all proxies in one step.
#[derive(Default)]
pub(crate) struct CallSums {
    kinds: [Option<Box<CallKindSum>>; NAMES.len()],
}

impl CallSums {
    /// Adds a proxy's counts. Kinds of a later version count as "other".
    pub(crate) fn add(&mut self, counts: &CallCounts) {
        let sum = self.kinds[(counts.kind as usize).min(CallKind::Other as usize)].get_or_insert_default();
        let buckets = counts.buckets.iter().copied().map(u64::from);
        sum.add([counts.requests, counts.errors, counts.refused], counts.first_bucket as usize, buckets);
        counts.failures.iter().for_each(|failure| sum.failures.add(failure.clone()));
    }

    fn sum(&self, kinds: Range<usize>) -> CallKindSum {
        let mut sum = CallKindSum::default();
        self.kinds[kinds].iter().flatten().for_each(|part| sum.merge(part));
        sum
    }
}

/// The series of all calls, and of each kind that had any. `None` is a step without reports.
pub(crate) fn series(steps: &[Option<&CallSums>]) -> Vec<CallSeries> {
    let occurs = |kind: &usize| steps.iter().flatten().any(|step| step.kinds[*kind].is_some());
    let mut all = vec![series_of("all", ALL, steps)];
    all.extend(ALL.filter(occurs).map(|kind| series_of(NAMES[kind], kind..kind + 1, steps)));
    all
}

fn series_of(name: &str, kinds: Range<usize>, steps: &[Option<&CallSums>]) -> CallSeries {
    let mut series = CallSeries { kind: name.to_owned(), ..CallSeries::default() };
    let mut total = CallKindSum::default();
    for step in steps {
        let sum = step.map(|step| step.sum(kinds.clone())).unwrap_or_default();
        total.merge(&sum);
        series.requests.push(sum.requests);
        series.errors.push(sum.errors);
        series.refused.push(sum.refused);
        series.p50_micros.push(sum.percentile(50));
        series.p99_micros.push(sum.percentile(99));
    }
    let CallKindSum { requests, errors, refused, .. } = total;
    let (p50_micros, p99_micros) = (total.percentile(50), total.percentile(99));
    series.total = Some(CallSummary { requests, errors, refused, p50_micros, p99_micros });
    series.failures = total.failures.list();
    series
}

struct CallCounters {
    untimed: AtomicU32,
    errors: AtomicU32,
    refused: AtomicU32,
    buckets: [AtomicU32; BUCKETS],
    failures: Mutex<Failures>,
}

impl Default for CallCounters {
    fn default() -> Self {
        let (untimed, errors, refused, failures) = Default::default();
        Self { untimed, errors, refused, buckets: [const { AtomicU32::new(0) }; BUCKETS], failures }
    }
}

impl CallCounters {
    fn take(&self, kind: u32) -> CallCounts {
        let take = |counter: &AtomicU32| counter.swap(0, Ordering::Relaxed);
        let (errors, refused) = (u64::from(take(&self.errors)), u64::from(take(&self.refused)));
        let all: Vec<u32> = self.buckets.iter().map(take).collect();
        let first = all.iter().position(|count| *count > 0).unwrap_or(0);
        let end = all.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1);
        let served = u64::from(take(&self.untimed)) + all.iter().copied().map(u64::from).sum::<u64>();
        let failures = std::mem::take(&mut *self.failures.lock());
        CallCounts {
            kind,
            requests: served + errors + refused,
            errors,
            refused,
            first_bucket: first as u32,
            buckets: all[first..end].to_vec(),
            failures: failures.list(),
        }
    }
}

struct CallKindSum {
    requests: u64,
    errors: u64,
    refused: u64,
    buckets: [u64; BUCKETS],
    failures: Failures,
}

impl Default for CallKindSum {
    fn default() -> Self {
        Self { requests: 0, errors: 0, refused: 0, buckets: [0; BUCKETS], failures: Failures::default() }
    }
}

impl CallKindSum {
    fn add(&mut self, [requests, errors, refused]: [u64; 3], first_bucket: usize, buckets: impl Iterator<Item = u64>) {
        self.requests = self.requests.saturating_add(requests);
        self.errors = self.errors.saturating_add(errors);
        self.refused = self.refused.saturating_add(refused);
        self.buckets.iter_mut().skip(first_bucket).zip(buckets).for_each(|(sum, count)| *sum += count);
    }

    fn merge(&mut self, other: &Self) {
        self.add([other.requests, other.errors, other.refused], 0, other.buckets.iter().copied());
        other.failures.list().into_iter().for_each(|failure| self.failures.add(failure));
    }

    /// In microseconds; 0 if no call was timed.
    fn percentile(&self, percent: u64) -> u32 {
        let rank = (self.buckets.iter().sum::<u64>() * percent).div_ceil(100);
        let mut seen = 0;
        let bucket = self.buckets.iter().position(|count| {
            seen += count;
            seen >= rank
        });
        bucket.map_or(0, middle_micros)
    }
}

/// Never 0, which stands for no duration.
#[inline]
fn bucket_of(took: Duration) -> usize {
    let micros = u32::try_from(took.as_micros()).unwrap_or(u32::MAX).max(1);
    let shift = micros.ilog2().saturating_sub(2);
    (shift * 4 + (micros >> shift)) as usize
}

fn middle_micros(bucket: usize) -> u32 {
    let bucket = bucket as u32;
    let shift = (bucket / 4).saturating_sub(1);
    ((bucket - shift * 4) << shift) + (1 << shift) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_kept_within_an_eighth() {
        for micros in (1..5_000_u32).chain((12..32).flat_map(|power| [(1 << power) - 1, 1 << power])) {
            let kept = middle_micros(bucket_of(Duration::from_micros(u64::from(micros))));
            assert!(kept.abs_diff(micros) <= micros / 8, "{micros} became {kept}");
        }
        assert_eq!([Duration::ZERO, Duration::MAX].map(bucket_of), [1, BUCKETS - 1]);
    }

    #[test]
    fn percentiles_are_those_of_all_proxies_together_and_leave_out_watches_and_failures() {
        let mut sums = CallSums::default();
        for (puts, micros) in [(98, 1_152), (2, 294_912)] {
            let proxy = CallRecorder::default();
            (0..puts).for_each(|_| {
                proxy.record(CallKind::Put, RecordedOutcome::Served(Some(Duration::from_micros(micros))))
            });
            (0..100).for_each(|_| proxy.record(CallKind::Watch, RecordedOutcome::Served(None)));
            [RecordedOutcome::Error, RecordedOutcome::Rejected, RecordedOutcome::Rejected]
                .into_iter()
                .for_each(|it| proxy.record(CallKind::Put, it));
            proxy.take().iter().for_each(|counts| sums.add(counts));
            assert!(proxy.take().is_empty());
        }
        let all = series(&[None, Some(&sums)]);
        assert_eq!(all.iter().map(|series| series.kind.as_str()).collect::<Vec<_>>(), ["all", "put", "watch"]);
        assert_eq!(
            all[0].total,
            Some(CallSummary { requests: 306, errors: 2, refused: 4, p50_micros: 1_152, p99_micros: 294_912 })
        );
        assert_eq!(all[1].requests, [0, 106]);
        assert_eq!(all[2].p99_micros, [0, 0]);
    }

    #[test]
    fn unknown_kinds_and_buckets_count_as_other_requests() {
        let mut sums = CallSums::default();
        sums.add(&CallCounts { kind: 99, requests: 3, first_bucket: u32::MAX, buckets: vec![3], ..Default::default() });
        let other = series(&[Some(&sums)]).remove(1);
        assert_eq!((other.kind.as_str(), other.requests[0]), ("other", 3));
    }
}
