//! One thread of a run: its watch streams, its writers, and their results.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::Context;
use braid_proto::etcd::etcdserverpb::PutRequest;
use bytes::{BufMut, Bytes, BytesMut};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout_at};

use super::ledger::{DeliveredEvents, ExpectedEvents, SlowestWatch, WriterThrottle};
use super::stream::{RawWatchStream, WatchedKeys};
use super::wire::WatchMessage;
use super::{STAMP_BYTES, WatchPlan, WatchScenario};
use crate::client::KvConnection;
use crate::clock::RunClock;
use crate::histogram::Latencies;
use crate::keys::{Distribution, KeyPicker};
use crate::runner::closed_loop::{ClosedLoop, RateSchedule};
use crate::runner::{DRAIN, PAUSE_AFTER_ERROR};

/// The state that all threads of a run share.
#[derive(Debug)]
pub struct WatchRunContext {
    /// Limits the writers of a closed loop.
    pub ahead: WriterThrottle,
    /// Events that each stream has received; only the stream itself writes this.
    pub delivered: Vec<AtomicU64>,
    /// Puts that were acknowledged.
    pub puts: AtomicU64,
}

impl WatchRunContext {
    /// The state for a new run.
    pub fn new(plan: &WatchPlan) -> Self {
        Self {
            ahead: WriterThrottle::new(plan.shape.ahead, plan.shape.streams),
            delivered: (0..plan.shape.streams).map(|_| AtomicU64::new(0)).collect(),
            puts: AtomicU64::new(0),
        }
    }

    /// Events that all watches together have received.
    pub fn delivered(&self) -> u64 {
        self.delivered.iter().map(|stream| stream.load(Ordering::Relaxed)).sum()
    }
}

/// The results of a thread's writers.
#[derive(Debug, Default)]
pub struct WriterResults {
    /// What the watches must receive.
    pub expected: ExpectedEvents,
    /// Latencies of the puts in the window.
    pub latencies: Latencies,
    /// Open loop: how late free writers started.
    pub lateness: Latencies,
    /// Failed puts by code and text.
    pub errors: BTreeMap<String, u64>,
    /// Puts that were never answered.
    pub unfinished: u64,
}

impl WriterResults {
    /// Adds the results of another thread.
    pub fn add(&mut self, other: Self) {
        self.expected.add(other.expected);
        self.latencies.merge(&other.latencies);
        self.lateness.merge(&other.lateness);
        for (text, count) in other.errors {
            *self.errors.entry(text).or_default() += count;
        }
        self.unfinished += other.unfinished;
    }
}

/// Signals between the runner and a thread. If a sender is dropped, the thread ends.
#[derive(Debug, Clone)]
pub struct Signals {
    /// To the runner: all streams and connections are open.
    pub ready: mpsc::SyncSender<()>,
    /// From the runner: start.
    pub start: watch::Receiver<Option<RunClock>>,
    /// To the runner: the writers are done.
    pub written: mpsc::SyncSender<WriterResults>,
    /// From the runner: everything that was written.
    pub expected: watch::Receiver<Option<Arc<ExpectedEvents>>>,
}

/// One thread's part of a plan: every connection whose number modulo the threads is the thread's, with everything on it.
#[derive(Debug, Clone, Copy)]
pub struct WatchThreadPlan<'a> {
    /// The whole plan.
    pub plan: &'a WatchPlan,
    /// The state that all threads share.
    pub common: &'a Arc<WatchRunContext>,
    /// Number of the thread.
    pub number: usize,
}

impl WatchThreadPlan<'_> {
    /// Runs it: prepares, reports that it is ready, waits for the clock, and works. Returns the latencies of events.
    pub fn run(self, signals: Signals) -> anyhow::Result<Latencies> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        LocalSet::new().block_on(&runtime, self.work(signals))
    }

    async fn work(self, signals: Signals) -> anyhow::Result<Latencies> {
        let Signals { ready, mut start, written, expected } = signals;
        let writers = self.writers().await?;
        let streams = self.streams().await?;
        ready.send(()).context("the run was aborted")?;
        // If one thread fails, the others must notice at once.
        drop(ready);
        let Some(clock) = start.wait_for(Option::is_some).await.ok().and_then(|clock| *clock) else {
            return Ok(Latencies::new());
        };
        let mut readers = JoinSet::new();
        for reader in streams {
            readers.spawn_local(reader.run(clock, expected.clone()));
        }
        // If a reader fails, the thread ends at once, even if the writers are not done.
        let mut latencies = Latencies::new();
        let all_read = async {
            while let Some(read) = readers.join_next().await {
                latencies.merge(&read.context("a reader panicked")??);
            }
            anyhow::Ok(())
        };
        let all_written = async {
            let sum = write(writers, clock).await?;
            written.send(sum).context("the run was aborted")?;
            drop(written);
            anyhow::Ok(())
        };
        tokio::try_join!(all_read, all_written)?;
        Ok(latencies)
    }

    /// The numbers of this thread's items among `count` items.
    fn own(&self, count: usize) -> impl Iterator<Item = usize> {
        (self.number..count).step_by(self.plan.threads())
    }

    async fn streams(&self) -> anyhow::Result<Vec<WatchReader>> {
        let shape = self.plan.shape;
        let mut readers = Vec::new();
        for connection in self.own(shape.connections) {
            let address = &self.plan.endpoints[connection % self.plan.endpoints.len()];
            let channel = address.channel().await?;
            for number in (connection..shape.streams).step_by(shape.connections) {
                let watches: Vec<usize> = (number..shape.watches).step_by(shape.streams).collect();
                let targets: Vec<WatchedKeys> = watches.iter().map(|&watch| self.plan.target(watch)).collect();
                let stream = RawWatchStream::open(channel.clone(), targets).await;
                let stream = stream.with_context(|| format!("{address}, stream {number}"))?;
                readers.push(WatchReader {
                    stream,
                    number,
                    scenario: self.plan.scenario,
                    keys: watches.iter().map(|&watch| self.plan.own_key(watch)).collect(),
                    watches,
                    open_loop: self.plan.rate.is_some(),
                    delivery_timeout: self.plan.delivery_timeout,
                    common: Arc::clone(self.common),
                });
            }
        }
        Ok(readers)
    }

    async fn writers(&self) -> anyhow::Result<Vec<EventWriter>> {
        let (plan, count) = (self.plan, self.plan.shape.writers);
        let connections = plan.put_connections.clamp(1, count);
        let mut writers = Vec::new();
        for connection in self.own(connections) {
            let kv = plan.endpoints[connection % plan.endpoints.len()].connect().await?;
            for number in (connection..count).step_by(connections) {
                writers.push(EventWriter {
                    kv: kv.clone(),
                    picker: KeyPicker::new(&plan.written(), Distribution::Uniform, plan.seed, number, count),
                    rate: plan.rate,
                    number,
                    count,
                    common: Arc::clone(self.common),
                });
            }
        }
        Ok(writers)
    }
}

/// One stream, and what it must receive.
struct WatchReader {
    stream: RawWatchStream,
    /// Number of the stream in the whole run.
    number: usize,
    scenario: WatchScenario,
    /// Numbers of its watches in the whole run.
    watches: Vec<usize>,
    /// The one key of each watch, if it has one.
    keys: Vec<Option<u64>>,
    open_loop: bool,
    delivery_timeout: Duration,
    common: Arc<WatchRunContext>,
}

/// What a stream has received.
struct ReaderProgress {
    watches: Vec<DeliveredEvents>,
    slowest: SlowestWatch,
    events: u64,
    latencies: Latencies,
}

impl WatchReader {
    /// Reads until everything that was written has been received, then checks it.
    async fn run(
        mut self,
        clock: RunClock,
        mut expected: watch::Receiver<Option<Arc<ExpectedEvents>>>,
    ) -> anyhow::Result<Latencies> {
        let mut progress = ReaderProgress {
            watches: vec![DeliveredEvents::default(); self.watches.len()],
            slowest: SlowestWatch::new(self.watches.len()),
            events: 0,
            latencies: Latencies::new(),
        };
        let told = loop {
            tokio::select! {
                biased;
                message = self.stream.next() => {
                    let (watch, message) = message?;
                    self.message(watch, &message, clock, &mut progress)?;
                }
                told = expected.wait_for(Option::is_some) => break told.ok().and_then(|told| told.clone()),
            }
        };
        // If the sender was dropped, the run was aborted elsewhere, and the reason is reported there.
        let Some(told) = told else { return Ok(progress.latencies) };
        let deadline = tokio::time::Instant::now() + self.delivery_timeout;
        // The stream's total is not enough: a watch that is ahead may also have the events of puts whose outcome is unknown.
        for awaited in 0..self.keys.len() {
            while progress.watches[awaited].tally.events < told.of(self.keys[awaited]).events {
                let Ok(message) = timeout_at(deadline, self.stream.next()).await else { break };
                let (watch, message) = message?;
                self.message(watch, &message, clock, &mut progress)?;
            }
        }
        for ((seen, &key), &watch) in progress.watches.iter().zip(&self.keys).zip(&self.watches) {
            told.check(key, seen.tally).with_context(|| self.name(watch))?;
        }
        Ok(progress.latencies)
    }

    fn message(
        &self,
        watch: usize,
        message: &WatchMessage,
        clock: RunClock,
        progress: &mut ReaderProgress,
    ) -> anyhow::Result<()> {
        // If all watches of a stream receive the same events, it is enough to measure one. The clock is not read for the others.
        let timed = self.keys[watch].is_some() || self.open_loop || watch == 0;
        let now = timed.then(Instant::now);
        let seen = &mut progress.watches[watch];
        let mut events = 0;
        let mut least = None;
        for event in message.events() {
            let event = event.map_err(tonic::Status::from)?;
            seen.event(event.revision).with_context(|| self.name(self.watches[watch]))?;
            events += 1;
            if self.scenario != WatchScenario::Keys {
                least = progress.slowest.seen(seen.tally.events).or(least);
            }
            if let Some(now) = now
                && let Some(stamp) = event.value.first_chunk::<STAMP_BYTES>()
            {
                let start = clock.start + Duration::from_nanos(u64::from_le_bytes(*stamp));
                if clock.counts(start) {
                    progress.latencies.record(now.saturating_duration_since(start));
                }
            }
        }
        progress.events += events;
        self.common.delivered[self.number].store(progress.events, Ordering::Relaxed);
        if self.open_loop {
            return Ok(());
        }
        match self.scenario {
            WatchScenario::Keys => self.common.ahead.finish(events as usize),
            _ => least.into_iter().for_each(|least| self.common.ahead.stream_reached(self.number, least)),
        }
        Ok(())
    }

    fn name(&self, watch: usize) -> String {
        format!("watch {watch} on stream {}", self.number)
    }
}

/// Runs all writers of a thread until the clock ends.
async fn write(writers: Vec<EventWriter>, clock: RunClock) -> anyhow::Result<WriterResults> {
    let written = Rc::new(RefCell::new(WriterResults::default()));
    let mut tasks = JoinSet::new();
    for writer in writers {
        tasks.spawn_local(writer.run(clock, Rc::clone(&written)));
    }
    let all = async {
        while tasks.join_next().await.transpose().context("a writer panicked")?.is_some() {}
        anyhow::Ok(())
    };
    let ended = timeout_at((clock.end + DRAIN).into(), all).await;
    let mut written = written.take();
    match ended {
        Ok(ended) => ended?,
        Err(_) => {
            written.unfinished = tasks.len() as u64;
            written.expected.unknown += written.unfinished;
        }
    }
    Ok(written)
}

struct EventWriter {
    kv: KvConnection,
    picker: KeyPicker,
    /// Of all `count` writers together.
    rate: Option<f64>,
    number: usize,
    count: usize,
    common: Arc<WatchRunContext>,
}

impl EventWriter {
    async fn run(mut self, clock: RunClock, written: Rc<RefCell<WriterResults>>) {
        let schedule = self.rate.map(|rate| RateSchedule::new(clock.start, rate).share(self.number, self.count));
        let closed = ClosedLoop::new(schedule, Some(clock.end));
        // Without a schedule, the slowest watch sets the pace.
        while (schedule.is_some() || timeout_at(clock.end.into(), self.common.ahead.start()).await.is_ok())
            && let Some(turn) = closed.next().await
        {
            if let Some(lateness) = turn.lateness.filter(|_| clock.counts(turn.due)) {
                written.borrow_mut().lateness.record(lateness);
            }
            if !self.put(turn.start(), clock, &written).await && schedule.is_none() {
                self.common.ahead.finish(1);
                sleep(PAUSE_AFTER_ERROR).await;
            }
        }
    }

    /// One put whose latency counts from `start`. Returns whether it succeeded.
    async fn put(&mut self, start: Instant, clock: RunClock, written: &RefCell<WriterResults>) -> bool {
        let (number, key) = self.picker.numbered_key();
        let value = stamped(&self.picker.value(), start - clock.start);
        let reply = self.kv.put(PutRequest { key, value, ..PutRequest::default() }).await;
        let mut written = written.borrow_mut();
        match reply {
            Ok(reply) => {
                let revision = reply.get_ref().header.as_ref().map_or(0, |header| header.revision);
                written.expected.put(number, revision);
                self.common.puts.fetch_add(1, Ordering::Relaxed);
                if clock.counts(start) {
                    written.latencies.record(start.elapsed());
                }
                true
            }
            Err(status) => {
                *written.errors.entry(format!("{:?}: {}", status.code(), status.message())).or_default() += 1;
                written.expected.unknown += 1;
                false
            }
        }
    }
}

/// A value that contains the start time of its put.
fn stamped(value: &[u8], start: Duration) -> Bytes {
    let mut stamped = BytesMut::with_capacity(value.len());
    stamped.put_u64_le(u64::try_from(start.as_nanos()).unwrap_or(u64::MAX));
    stamped.put_slice(&value[STAMP_BYTES..]);
    stamped.freeze()
}
