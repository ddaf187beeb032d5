//! The clients of one phase, all on one thread, with the cheap client (`runner::light`).
//!
//! A client has one request in flight. It repeats one that is refused or fails, with a growing pause. Latency counts from the moment at
//! which the request was due until it succeeds. So if a server is stuck for a second, every request that was due then shows it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::ensure;
use braid_judges::Random;
use braid_world::backoff::Backoff;
use tonic::{Code, Status};

use super::records::{Records, write_get};
use crate::client::Address;
use crate::histogram::Latencies;
use crate::runner::light::http2::{self, Ended};
use crate::runner::light::{Line, exchange};

/// The run ends if no request succeeds for this long.
pub(super) const STUCK: Duration = Duration::from_secs(120);
/// The pause before a request is repeated.
const BACKOFF: Backoff = Backoff::from_millis(10, 1_000);
/// The clock wakes the thread no more often, so that requests at a high rate leave in batches.
const TICK: Duration = Duration::from_millis(1);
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
pub(super) struct Job {
    pub operation: Operation,
    pub clients: usize,
    /// Keys per second; none: a request is due whenever a client is free.
    pub rate: Option<u32>,
    /// Counts the keys that are left to put or read. For a load, these are their numbers.
    pub left: Range<u64>,
}

/// What to send.
#[derive(Debug)]
pub(super) struct Traffic {
    pub endpoints: Vec<Address>,
    pub records: Records,
    /// Updates and gets use the keys below this number.
    pub keys: u64,
    pub jobs: Vec<Job>,
    /// No request is due after this time.
    pub time: Option<Duration>,
    pub seed: u64,
}

/// What the clients tell while they run.
#[derive(Debug, Default)]
pub(super) struct Progress {
    tally: Mutex<Tally>,
    /// All keys below this number have been acknowledged. Only a load advances it.
    pub loaded: AtomicU64,
}

/// What became of requests. Each counts at the time when it ends.
#[derive(Debug, Default)]
pub(super) struct Tally {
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

impl Progress {
    /// What has happened since the last call.
    pub fn take(&self) -> Tally {
        std::mem::take(&mut *self.tally())
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Tally {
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

impl Traffic {
    /// Runs it on this thread, until every request that was sent has succeeded. A connection that breaks is an error.
    pub fn run(self, progress: &Progress) -> anyhow::Result<()> {
        let mut run = Run::new(self)?;
        let mut ended = Vec::new();
        loop {
            let now = Instant::now();
            let next = run.start_due(now).into_iter().chain(run.repeat_due(now)).min();
            if next.is_none() && run.clients.iter().all(|client| client.call.is_none()) {
                let paced = run.traffic.jobs.iter().filter(|job| job.rate.is_some());
                progress.tally().unsent += paced.map(|job| job.left.end - job.left.start).sum::<u64>();
                return Ok(());
            }
            ensure!(now < run.last_success + STUCK, "no request has succeeded for {STUCK:?}");
            let until = next.unwrap_or(run.last_success + STUCK).max(now + TICK);
            for line in exchange(&mut run.lines, until)? {
                run.lines[line].receive(&mut ended)?;
            }
            let (now, mut tally) = (Instant::now(), progress.tally());
            ended.drain(..).try_for_each(|call| run.end(&call, now, &mut tally))?;
            progress.loaded.fetch_max(run.loaded(), Ordering::Relaxed);
        }
    }
}

/// Traffic in progress.
struct Run {
    traffic: Traffic,
    random: Random,
    /// One for each job and endpoint.
    lines: Vec<Line>,
    clients: Vec<Client>,
    /// For each job, its clients without a request.
    free: Vec<VecDeque<usize>>,
    /// Clients that will repeat their requests, and when.
    resting: BinaryHeap<Reverse<(Instant, usize)>>,
    start: Instant,
    last_success: Instant,
}

struct Client {
    job: usize,
    line: usize,
    call: Option<Call>,
}

struct Call {
    keys: Range<u64>,
    due: Instant,
    backoff: Backoff,
}

impl Run {
    fn new(traffic: Traffic) -> anyhow::Result<Self> {
        let (mut lines, mut clients, mut free) = (Vec::new(), Vec::new(), Vec::new());
        for (job, Job { operation, clients: count, .. }) in traffic.jobs.iter().enumerate() {
            let path = match operation {
                Operation::Update(1) => "/etcdserverpb.KV/Put",
                Operation::Load | Operation::Update(_) => "/etcdserverpb.KV/Txn",
                Operation::Get => "/etcdserverpb.KV/Range",
            };
            free.push((clients.len()..clients.len() + count).collect());
            let own = (lines.len()..lines.len() + traffic.endpoints.len()).cycle();
            clients.extend(own.take(*count).map(|line| Client { job, line, call: None }));
            for endpoint in &traffic.endpoints {
                lines.push(Line::open(endpoint, path)?);
            }
        }
        let (random, start) = (Random::new(traffic.seed, 0), Instant::now());
        Ok(Self { traffic, random, lines, clients, free, resting: BinaryHeap::new(), start, last_success: start })
    }

    /// Gives the requests that are due to free clients. Returns when the next one is due for which a client is free.
    fn start_due(&mut self, now: Instant) -> Option<Instant> {
        (0..self.free.len()).filter_map(|job| self.start_due_of(job, now)).min()
    }

    fn start_due_of(&mut self, number: usize, now: Instant) -> Option<Instant> {
        loop {
            let (job, &client) = (&mut self.traffic.jobs[number], self.free[number].front()?);
            let first = job.left.start;
            let (due, grace) = match job.rate {
                Some(rate) => (self.start + Duration::from_secs(first) / rate, GRACE),
                None => (now, Duration::ZERO),
            };
            if job.left.is_empty() || self.traffic.time.is_some_and(|time| now >= self.start + time + grace) {
                return None;
            }
            if due > now {
                return Some(due);
            }
            let mut any = |count: u64| {
                let key = self.random.below(self.traffic.keys) / count * count;
                key..self.traffic.keys.min(key + count.min(job.left.end - first))
            };
            let keys = match job.operation {
                Operation::Load => first..self.traffic.records.transaction_end(first).min(job.left.end),
                Operation::Update(count) => any(count),
                Operation::Get => any(1),
            };
            job.left.start += keys.end - keys.start;
            self.free[number].pop_front();
            self.clients[client].call = Some(Call { keys, due, backoff: BACKOFF });
            self.send(client);
        }
    }

    /// Repeats the requests whose pause is over. Returns when the next pause ends.
    fn repeat_due(&mut self, now: Instant) -> Option<Instant> {
        loop {
            let &Reverse((until, client)) = self.resting.peek()?;
            if until > now {
                return Some(until);
            }
            self.resting.pop();
            self.send(client);
        }
    }

    fn send(&mut self, number: usize) {
        let Client { job, line, call } = &self.clients[number];
        let keys = call.as_ref().expect("the client has a request").keys.clone();
        let request = http2::request(|out| match self.traffic.jobs[*job].operation {
            Operation::Update(1) => self.traffic.records.write_put(keys.start, &mut self.random, out),
            Operation::Load | Operation::Update(_) => {
                self.traffic.records.write_transaction(keys, &mut self.random, out)
            }
            Operation::Get => write_get(keys.start, out),
        });
        self.lines[*line].http.call(number, request);
    }

    fn end(&mut self, ended: &Ended, now: Instant, tally: &mut Tally) -> anyhow::Result<()> {
        let client = &mut self.clients[ended.caller];
        let Call { keys, due, backoff } = client.call.as_mut().expect("the client has a request");
        let response = match ended.message() {
            Ok(response) => response,
            Err(status) => {
                ensure!(status.code() != Code::InvalidArgument, "a request is invalid: {}", status.message());
                tally.count_error(&status);
                // Requests that were refused together must not all return together.
                self.resting.push(Reverse((now + backoff.advance().mul_f64(0.5 + self.random.unit()), ended.caller)));
                return Ok(());
            }
        };
        if self.traffic.jobs[client.job].operation == Operation::Get {
            tally.gets.record(now - *due);
            if !self.traffic.records.is_right(keys.start, response) {
                tally.wrong += 1;
                tally.note(&format!("key number {} is missing, or its value is wrong", keys.start), 1);
            }
        } else {
            tally.puts.record(now - *due);
            tally.keys_put += keys.end - keys.start;
        }
        client.call = None;
        self.free[client.job].push_back(ended.caller);
        self.last_success = now;
        Ok(())
    }

    /// The first key that a load has not had acknowledged; 0 for other traffic.
    fn loaded(&self) -> u64 {
        let [Job { operation: Operation::Load, left, .. }] = &self.traffic.jobs[..] else { return 0 };
        let calls = self.clients.iter().filter_map(|client| client.call.as_ref());
        calls.map(|call| call.keys.start).min().unwrap_or(left.start)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_load_repeats_a_refused_transaction_later_each_time_and_does_not_count_past_it() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let traffic = Traffic {
            endpoints: vec![server.local_addr().unwrap().to_string().parse().unwrap()],
            records: Records { value_bytes: 8, compressible_percent: 0 },
            keys: 0,
            jobs: vec![Job { operation: Operation::Load, clients: 2, rate: None, left: 100..200 }],
            time: None,
            seed: 1,
        };
        let (mut run, mut tally, mut now) = (Run::new(traffic).unwrap(), Tally::default(), Instant::now());
        assert_eq!(run.start_due(now), None);
        run.end(&Ended::with(1, Ok(())), now, &mut tally).unwrap();
        for (pause_ms, text) in [(10, "too many requests"), (20, "too many requests"), (40, "no space")] {
            let refusal = Status::resource_exhausted(format!("etcdserver: {text}"));
            run.end(&Ended::with(0, Err(refusal)), now, &mut tally).unwrap();
            let until = run.repeat_due(now).unwrap();
            assert!((pause_ms / 2..=pause_ms * 3 / 2).contains(&(until - now).as_millis()));
            now = until;
            assert_eq!((run.repeat_due(now), run.loaded()), (None, 100));
        }
        run.end(&Ended::with(0, Ok(())), now, &mut tally).unwrap();
        assert_eq!((run.loaded(), tally.keys_put, tally.refused, tally.failed), (200, 100, 2, 1));
        assert!(tally.puts.quantile(1.0) >= Duration::from_millis(35));
    }
}
