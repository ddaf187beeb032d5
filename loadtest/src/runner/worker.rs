//! One thread of a run: its connections, its workers and their results.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::{join_all, try_join_all};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout, timeout_at};
use tonic::Status;

use super::closed_loop::{ClosedLoop, RateSchedule};
use super::{ByKind, DRAIN, RunPlan};
use crate::clock::RunClock;
use crate::histogram::Latencies;
use crate::keys::KeyPicker;
use crate::workload::{AnyDriver, OpKind, WorkerClient, WorkloadContext, WorkloadDriver, WorkloadError};

/// Pause of a worker after an error, so that it does not flood an endpoint that rejects everything.
pub(crate) const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(10);

/// How many operations of a thread go by between two updates of the counter for the progress bar.
const PUBLISH_EVERY: u64 = 64;

/// The results of one thread.
#[derive(Debug, Default)]
pub struct ThreadResults {
    /// Operations that succeeded within the window.
    pub completed: u64,
    /// Latencies by `OpKind`. They are of the operations that ended in the window or, with a rate, were scheduled in it.
    pub latencies: ByKind,
    /// Failed operations by code and text.
    pub errors: BTreeMap<String, u64>,
    /// How late free workers started a scheduled operation: the delay of the client's own timers and threads.
    pub lateness: Latencies,
    /// With a rate: operations that were scheduled before the end, but for which no worker was free by then.
    pub backlog: u64,
    /// Workers that were still busy when the run was aborted.
    pub unfinished: u64,
    /// Guarantees that the server has broken.
    pub wrong: Vec<String>,
    /// Operations since the progress counter was last updated.
    unpublished: u64,
}

impl ThreadResults {
    /// Adds the results of another thread.
    pub fn add(&mut self, other: Self) {
        self.completed += other.completed;
        self.latencies.iter_mut().zip(&other.latencies).for_each(|(mine, theirs)| mine.merge(theirs));
        for (text, count) in other.errors {
            *self.errors.entry(text).or_default() += count;
        }
        self.lateness.merge(&other.lateness);
        self.backlog += other.backlog;
        self.unfinished += other.unfinished;
        self.wrong.extend(other.wrong);
    }

    /// Records the result of an operation. If it does not count, only a broken guarantee is recorded.
    pub(super) fn record(&mut self, outcome: Result<OpKind, WorkloadError>, latency: Duration, counts: bool) {
        match outcome {
            Ok(kind) if counts => self.latencies[kind as usize].record(latency),
            Err(WorkloadError::Failed(status)) if counts => *self.errors.entry(named(&status)).or_default() += 1,
            Err(WorkloadError::Wrong(what)) => self.wrong.push(what),
            _ => {}
        }
    }

    /// Lets the workers check the data and clean up, and records what they find.
    pub(super) async fn finish(&mut self, workers: &mut [LoadWorker]) -> anyhow::Result<()> {
        let finished = timeout(DRAIN, join_all(workers.iter_mut().map(LoadWorker::finish))).await;
        for trouble in finished.context("the workers did not finish")?.into_iter().filter_map(Result::err) {
            self.record(Err(trouble), Duration::ZERO, true);
        }
        for (kind, latencies) in workers.iter_mut().filter_map(|worker| worker.driver.aside()) {
            self.latencies[kind as usize].merge(&latencies);
        }
        Ok(())
    }

    /// Fails if the server has broken a guarantee.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        if let Some(first) = self.wrong.first() {
            let more =
                if self.wrong.len() > 1 { format!(", and {} more", self.wrong.len() - 1) } else { String::new() };
            anyhow::bail!("{first}{more}");
        }
        Ok(())
    }

    /// Counts a successful operation in the window, and sometimes updates the counter for the progress bar.
    fn complete(&mut self, done: &AtomicU64) {
        self.completed += 1;
        self.unpublished += 1;
        if self.unpublished == PUBLISH_EVERY {
            done.fetch_add(PUBLISH_EVERY, Ordering::Relaxed);
            self.unpublished = 0;
        }
    }
}

pub(crate) fn named(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

/// One thread's part of a plan: every connection whose number modulo the threads is the thread's, with its workers.
#[derive(Debug, Clone, Copy)]
pub struct ThreadPlan<'a> {
    /// The whole plan.
    pub plan: &'a RunPlan,
    /// Number of the thread.
    pub number: usize,
    pub threads: usize,
    /// Number of connections of the plan.
    pub connections: usize,
    /// The state that all workers share.
    pub common: &'a Arc<WorkloadContext>,
}

impl ThreadPlan<'_> {
    /// Runs it: prepares, reports that it is ready, waits for the clock, and works.
    pub fn run(
        self,
        start: watch::Receiver<Option<RunClock>>,
        ready: mpsc::SyncSender<()>,
        done: Arc<AtomicU64>,
    ) -> anyhow::Result<ThreadResults> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        LocalSet::new().block_on(&runtime, self.work(start, ready, done))
    }

    async fn work(
        self,
        mut start: watch::Receiver<Option<RunClock>>,
        ready: mpsc::SyncSender<()>,
        done: Arc<AtomicU64>,
    ) -> anyhow::Result<ThreadResults> {
        let workers = self.prepare().await?;
        ready.send(()).context("the run was aborted")?;
        // If one thread fails, the others must notice at once.
        drop(ready);
        let Some(clock) = start.wait_for(Option::is_some).await.ok().and_then(|clock| *clock) else {
            return Ok(ThreadResults::default());
        };
        let measured = Rc::new(RefCell::new(ThreadResults::default()));
        let schedule = self.plan.rate.map(|rate| RateSchedule::new(clock.start, rate).share(self.number, self.threads));
        let closed = Rc::new(ClosedLoop::new(schedule, Some(clock.end)));
        let mut tasks = JoinSet::new();
        for mut worker in workers {
            worker.driver.begin(clock);
            let (closed, measured, done) = (Rc::clone(&closed), Rc::clone(&measured), Arc::clone(&done));
            tasks.spawn_local(async move {
                worker.run(&closed, schedule.is_some(), clock, &measured, &done).await;
                worker
            });
        }
        let mut workers = Vec::new();
        let all = async {
            while let Some(worker) = tasks.join_next().await {
                workers.push(worker.context("a worker panicked")?);
            }
            anyhow::Ok(())
        };
        let unfinished = match timeout_at((clock.end + DRAIN).into(), all).await {
            Ok(ended) => ended.map(|()| 0)?,
            Err(_) => tasks.len() as u64,
        };
        let mut measured = measured.take();
        measured.unfinished = unfinished;
        measured.backlog += closed.remaining();
        measured.finish(&mut workers).await?;
        Ok(measured)
    }

    /// Connects the workers and lets them prepare. Those that share a connection follow each other.
    pub(super) async fn prepare(&self) -> anyhow::Result<Vec<LoadWorker>> {
        let mut workers = Vec::new();
        for connection in (self.number..self.connections).step_by(self.threads) {
            let address = &self.plan.endpoints[connection % self.plan.endpoints.len()];
            let client = WorkerClient::connect(address, self.plan.is_light(), Arc::clone(self.common)).await?;
            for number in (connection..self.plan.clients).step_by(self.connections) {
                workers.push(LoadWorker::new(self.plan, WorkerClient { number, ..client.clone() }));
            }
        }
        try_join_all(workers.iter_mut().map(LoadWorker::prepare)).await?;
        Ok(workers)
    }
}

/// A worker with its connection.
pub(super) struct LoadWorker {
    /// Its operations.
    pub(super) driver: AnyDriver,
    pub(super) client: WorkerClient,
}

impl LoadWorker {
    fn new(plan: &RunPlan, client: WorkerClient) -> Self {
        let picker = KeyPicker::new(&plan.keys, plan.distribution, plan.seed, client.number, plan.clients);
        Self { driver: AnyDriver::new(plan.workload, picker), client }
    }

    async fn prepare(&mut self) -> anyhow::Result<()> {
        let prepared = self.driver.prepare(&mut self.client).await;
        prepared.map_err(|trouble| match trouble {
            WorkloadError::Failed(status) => anyhow::anyhow!("worker {}: {}", self.client.number, named(&status)),
            WorkloadError::Wrong(what) => anyhow::anyhow!(what),
        })
    }

    async fn finish(&mut self) -> Result<(), WorkloadError> {
        self.driver.finish(&mut self.client).await
    }

    /// Works until the end. With a schedule, it continues until the backlog is done or the run is aborted.
    async fn run(
        &mut self,
        closed: &ClosedLoop,
        is_scheduled: bool,
        clock: RunClock,
        measured: &RefCell<ThreadResults>,
        done: &AtomicU64,
    ) {
        while let Some(turn) = closed.next().await {
            match turn.lateness {
                Some(lateness) if clock.counts(turn.due) => measured.borrow_mut().lateness.record(lateness),
                None if is_scheduled && Instant::now() >= clock.end => measured.borrow_mut().backlog += 1,
                _ => {}
            }
            let outcome = self.driver.operation(&mut self.client).await;
            let (end, succeeded) = (Instant::now(), outcome.is_ok());
            let counts = clock.counts(if is_scheduled { turn.due } else { end });
            measured.borrow_mut().record(outcome, end - turn.start(), counts);
            if succeeded && clock.counts(end) {
                measured.borrow_mut().complete(done);
            }
            if !succeeded && !is_scheduled {
                sleep(PAUSE_AFTER_ERROR).await;
            }
        }
    }
}
