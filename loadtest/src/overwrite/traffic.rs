//! The requests of one phase: a closed loop for each job, all on one thread, with the cheap client (`runner::light_client`).
//!
//! A client has one request in flight. It repeats one that is rejected or fails, with a growing pause. Latency counts from the moment at
//! which the request was due until it succeeds. So if a server is stuck for a second, every request that was due then shows it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use braid_judges::Random;
use braid_world::backoff::Backoff;
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout_at};
use tonic::{Code, Status};

use super::records::{RecordShape, write_get};
use crate::client::EndpointAddress;
use crate::histogram::Latencies;
use crate::runner::closed_loop::{ClosedLoop, RateSchedule};
use crate::runner::light_client::http2::{self, EndedCall};
use crate::runner::light_client::{self, LightCallError, LightChannel};

/// The run ends if no request succeeds for this long.
pub(super) const STUCK: Duration = Duration::from_secs(120);
/// The pause before a request is repeated.
const BACKOFF: Backoff = Backoff::from_millis(10, 1_000);
/// How long after the end of a phase requests are still sent that were due before it.
const GRACE: Duration = Duration::from_secs(1);
/// Texts of errors that are kept. They may contain ids, and so all differ.
const TEXTS_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    /// Create keys, by a transaction.
    Load,
    /// Put a random key; or so many that were loaded together, by a transaction.
    Update(u64),
    /// Read a random key, and check its value.
    Get,
}

/// Requests of one kind.
#[derive(Debug, Clone)]
pub(super) struct TrafficJob {
    pub operation: Operation,
    pub clients: usize,
    /// Keys per second; none: a request is due whenever a client is free.
    pub rate: Option<u32>,
    /// Counts the keys that are left to put or read. For a load, these are their numbers.
    pub left: Range<u64>,
}

/// What to send.
#[derive(Debug)]
pub(super) struct OverwriteTraffic {
    pub endpoints: Vec<EndpointAddress>,
    pub records: RecordShape,
    /// Updates and gets use the keys below this number.
    pub keys: u64,
    pub jobs: Vec<TrafficJob>,
    /// No request is due after this time.
    pub time: Option<Duration>,
    pub seed: u64,
}

/// What the clients tell while they run.
#[derive(Debug, Default)]
pub(super) struct TrafficProgress {
    tally: Mutex<TrafficStats>,
    /// All keys below this number have been acknowledged. Only a load advances it.
    pub loaded: AtomicU64,
}

/// What became of requests. Each counts at the time when it ends.
#[derive(Debug, Default)]
pub(super) struct TrafficStats {
    /// Of updates, or of the transactions of a load.
    pub puts: Latencies,
    pub gets: Latencies,
    pub keys_put: u64,
    pub refused: u64,
    pub failed: u64,
    pub wrong: u64,
    pub unsent: u64,
    pub errors: BTreeMap<String, u64>,
}

impl TrafficProgress {
    /// What has happened since the last call.
    pub fn take(&self) -> TrafficStats {
        std::mem::take(&mut *self.tally())
    }

    fn tally(&self) -> MutexGuard<'_, TrafficStats> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl TrafficStats {
    pub fn merge(&mut self, other: &Self) {
        self.puts.merge(&other.puts);
        self.gets.merge(&other.gets);
        self.keys_put += other.keys_put;
        self.refused += other.refused;
        self.failed += other.failed;
        self.wrong += other.wrong;
        self.unsent += other.unsent;
        other.errors.iter().for_each(|(text, count)| self.note(text, *count));
    }

    fn count_error(&mut self, status: &Status) {
        // The code does not tell: a full disk has the same.
        if status.message().contains("etcdserver: too many requests") {
            self.refused += 1;
        } else {
            self.failed += 1;
            self.note(status.message(), 1);
        }
    }

    fn note(&mut self, text: &str, count: u64) {
        if self.errors.len() < TEXTS_MAX || self.errors.contains_key(text) {
            *self.errors.entry(text.to_owned()).or_default() += count;
        }
    }
}

impl OverwriteTraffic {
    /// Runs it on this thread, until every request that was sent has succeeded. An endpoint that refuses connections is an error.
    #[tokio::main(flavor = "current_thread")]
    pub async fn run(self, progress: &TrafficProgress) -> anyhow::Result<()> {
        let runs: Vec<_> =
            self.jobs.iter().zip(0..).map(|(job, number)| JobRun::new(&self, job, number, progress)).collect();
        let clients = FuturesUnordered::new();
        for run in &runs {
            let path = match run.job.operation {
                Operation::Update(1) => light_client::PUT,
                Operation::Load | Operation::Update(_) => light_client::TXN,
                Operation::Get => light_client::RANGE,
            };
            let channels = self.endpoints.iter().map(|endpoint| LightChannel::new(endpoint, path));
            for channel in channels.collect::<Result<Vec<_>, _>>()?.into_iter().cycle().take(run.job.clients) {
                clients.push(run.client(async move |request| channel.call_encoded(request).await));
            }
        }
        let mut all = clients.try_collect::<()>();
        loop {
            let deadline = runs.iter().map(|run| run.last_success.get()).max().unwrap_or_else(Instant::now) + STUCK;
            ensure!(Instant::now() < deadline, "no request has succeeded for {STUCK:?}");
            if let Ok(outcome) = timeout_at(deadline.into(), &mut all).await {
                let paced = runs.iter().filter(|run| run.job.rate.is_some());
                progress.tally().unsent += paced.map(|run| run.job.left.end - run.next.get()).sum::<u64>();
                return outcome;
            }
        }
    }
}

/// A job in progress.
struct JobRun<'a> {
    traffic: &'a OverwriteTraffic,
    job: &'a TrafficJob,
    progress: &'a TrafficProgress,
    closed: ClosedLoop,
    /// No request is begun from here on, even if it was due earlier.
    cutoff: Option<Instant>,
    random: RefCell<Random>,
    /// How far the clients have come in `TrafficJob::left`.
    next: Cell<u64>,
    /// The first key of each unacknowledged transaction of a load.
    loading: RefCell<BTreeSet<u64>>,
    last_success: Cell<Instant>,
}

impl<'a> JobRun<'a> {
    fn new(traffic: &'a OverwriteTraffic, job: &'a TrafficJob, number: u64, progress: &'a TrafficProgress) -> Self {
        let start = Instant::now();
        Self {
            traffic,
            job,
            progress,
            closed: ClosedLoop::new(job.rate.map(|rate| RateSchedule::new(start, rate.into())), None),
            cutoff: traffic.time.map(|time| start + time + job.rate.map_or(Duration::ZERO, |_| GRACE)),
            random: Random::new(traffic.seed, number).into(),
            next: job.left.start.into(),
            loading: RefCell::default(),
            last_success: start.into(),
        }
    }

    async fn client(&self, call: impl AsyncFn(Vec<u8>) -> Result<EndedCall, LightCallError>) -> anyhow::Result<()> {
        while let Some(keys) = self.take_keys()
            && let Some(turn) = self.closed.next_batch(keys.end - keys.start).await
        {
            let mut backoff = BACKOFF;
            while let Err(status) = match call(self.request(keys.clone())).await {
                Ok(ended) => ended.message().map(|response| self.record(&keys, turn.due, response)),
                Err(LightCallError::Failed(status)) => Err(status),
                Err(LightCallError::NotSent) => bail!("cannot connect to one of {:?}", self.traffic.endpoints),
            } {
                ensure!(status.code() != Code::InvalidArgument, "a request is invalid: {}", status.message());
                self.progress.tally().count_error(&status);
                // Requests that were rejected together must not all return together.
                let pause = backoff.advance().mul_f64(0.5 + self.random.borrow_mut().unit());
                sleep(pause).await;
            }
        }
        Ok(())
    }

    /// The keys of the next request, unless the job is over.
    fn take_keys(&self) -> Option<Range<u64>> {
        let (first, end) = (self.next.get(), self.job.left.end);
        if first >= end || self.cutoff.is_some_and(|cutoff| Instant::now() >= cutoff) {
            return None;
        }
        let any = |count: u64| {
            let key = self.random.borrow_mut().below(self.traffic.keys) / count * count;
            key..self.traffic.keys.min(key + count.min(end - first))
        };
        let keys = match self.job.operation {
            Operation::Load => {
                self.loading.borrow_mut().insert(first);
                first..self.traffic.records.transaction_end(first).min(end)
            }
            Operation::Update(count) => any(count),
            Operation::Get => any(1),
        };
        self.next.set(first + (keys.end - keys.start));
        Some(keys)
    }

    fn request(&self, keys: Range<u64>) -> Vec<u8> {
        let (records, mut random) = (self.traffic.records, self.random.borrow_mut());
        http2::request(|out| match self.job.operation {
            Operation::Update(1) => records.write_put(keys.start, &mut random, out),
            Operation::Load | Operation::Update(_) => records.write_transaction(keys, &mut random, out),
            Operation::Get => write_get(keys.start, out),
        })
    }

    fn record(&self, keys: &Range<u64>, due: Instant, response: &[u8]) {
        let (now, mut tally, mut loading) = (Instant::now(), self.progress.tally(), self.loading.borrow_mut());
        if self.job.operation == Operation::Get {
            tally.gets.record(now - due);
            if !self.traffic.records.is_right(keys.start, response) {
                tally.wrong += 1;
                tally.note(&format!("key number {} is missing, or its value is wrong", keys.start), 1);
            }
        } else {
            tally.puts.record(now - due);
            tally.keys_put += keys.end - keys.start;
        }
        if loading.remove(&keys.start) {
            self.progress.loaded.store(loading.first().copied().unwrap_or(self.next.get()), Ordering::Relaxed);
        }
        self.last_success.set(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_load_repeats_a_refused_transaction_later_each_time_and_does_not_count_past_it() {
        let records = RecordShape { value_bytes: 8, compressible_percent: 0 };
        let jobs = vec![TrafficJob { operation: Operation::Load, clients: 2, rate: None, left: 100..200 }];
        let traffic = OverwriteTraffic { endpoints: Vec::new(), records, keys: 0, jobs, time: None, seed: 1 };
        let progress = TrafficProgress::default();
        let (run, loaded) =
            (JobRun::new(&traffic, &traffic.jobs[0], 0, &progress), || progress.loaded.load(Ordering::Relaxed));
        let errors = RefCell::new(vec!["no space", "too many requests", "too many requests"]);
        let refuse = async |_| {
            // Meanwhile another client loads all later keys.
            run.client(async |_| Ok(EndedCall::with(0, Ok(())))).await.unwrap();
            assert_eq!(loaded(), 100);
            let error = errors.borrow_mut().pop().map(|text| Status::resource_exhausted(format!("etcdserver: {text}")));
            Ok(EndedCall::with(0, error.map_or(Ok(()), Err)))
        };
        run.client(refuse).await.unwrap();
        let tally = progress.take();
        assert_eq!((loaded(), tally.keys_put, tally.refused, tally.failed), (200, 100, 2, 1));
        assert!(tally.puts.quantile(1.0) >= Duration::from_millis(35));
    }
}
