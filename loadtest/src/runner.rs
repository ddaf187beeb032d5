//! Runs a workload for a while and measures it.
//!
//! 1. Every thread has its own runtime, with its share of the connections and of their workers. So no operation crosses threads or takes a
//!    lock.
//! 2. All workers connect and prepare. The clock starts when the last one is ready.
//! 3. After the warm-up comes the window, in which operations count. CPU time is read at its start and its end.
//! 4. At the end each worker finishes its current operation. Operations that take too long are counted as unfinished. That is why no
//!    operation needs its own deadline (and timer).
//! 5. Then the workers check the data, and clean up. If the server has broken a guarantee, here or in an operation, the run fails: there is
//!    no result for wrong answers.
//!
//! The workers run the closed loop (`closed_loop`), with a schedule if there is a `rate`. Scheduled operations that wait for a free worker
//! are the backlog; the report contains its size at the end. `flood` is the open loop, which does not limit the requests in flight.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use indicatif::ProgressBar;
use tokio::sync::watch;

use crate::client::EndpointAddress;
use crate::clock::RunClock;
use crate::histogram::Latencies;
use crate::keys::{Distribution, KeySpace};
use crate::report::RunReport;
use crate::resources::{self, CpuTimes, ResidentMemory};
use crate::workload::{Workload, WorkloadContext};

pub mod bursts;
pub(crate) mod closed_loop;
pub mod flood;
pub(crate) mod light_client;
mod worker;

use worker::ThreadPlan;
pub use worker::ThreadResults;
pub(crate) use worker::{PAUSE_AFTER_ERROR, named};

/// What to run.
#[derive(Debug, Clone)]
pub struct RunPlan {
    pub workload: Workload,
    /// The endpoints, used in turn.
    pub endpoints: Vec<EndpointAddress>,
    /// Workers.
    pub clients: usize,
    /// TCP connections that they share, in turn.
    pub connections: usize,
    /// Threads that they share, in turn.
    pub threads: usize,
    /// Warm-up time before the window.
    pub warmup: Duration,
    /// Length of the window.
    pub duration: Duration,
    /// Operations per second of all workers together; none for a closed loop.
    pub rate: Option<f64>,
    /// Keys and value size.
    pub keys: KeySpace,
    /// Order of the keys.
    pub distribution: Distribution,
    /// Makes keys, values and choices repeatable.
    pub seed: u64,
    /// Local server processes whose CPU time is measured.
    pub servers: Vec<u32>,
    /// Uses a cheap client (`light`) for simple workloads without a rate. The endpoints must then have neither TLS nor users.
    pub light: bool,
}

/// How long after the end to wait for operations; then their latency is unknown.
pub(crate) const DRAIN: Duration = Duration::from_secs(10);

/// Interval between two updates of the progress bar.
const PROGRESS: Duration = Duration::from_millis(200);

impl RunPlan {
    fn check(&self) -> anyhow::Result<()> {
        self.keys.check()?;
        anyhow::ensure!(!self.endpoints.is_empty(), "no endpoints");
        anyhow::ensure!(self.clients > 0, "there must be at least one client");
        anyhow::ensure!(!self.duration.is_zero(), "the run must take longer than 0 s");
        anyhow::ensure!(self.rate.is_none_or(|rate| rate.is_finite() && rate > 0.0), "the rate must be above 0");
        anyhow::ensure!(
            !self.workload.owns_keys() || self.keys.count >= self.clients as u64,
            "{} keys are too few for {} clients: in this workload each client needs its own key",
            self.keys.count,
            self.clients
        );
        let span = self.workload.span();
        anyhow::ensure!(
            self.keys.count >= span,
            "{} spans {span} keys, and there are {}: raise --keys",
            self.workload,
            self.keys.count
        );
        Ok(())
    }

    /// Whether the cheap client runs it.
    fn is_light(&self) -> bool {
        self.light && self.rate.is_none() && self.workload.is_light()
    }

    /// TTL in seconds of leases without keep-alives: longer than the whole run.
    pub fn lease_ttl(&self) -> i64 {
        const SPARE: Duration = Duration::from_secs(60);
        (self.warmup + self.duration + DRAIN + SPARE).as_secs().cast_signed()
    }

    /// Connections and threads: more connections than workers, or more threads than connections, would be idle.
    pub fn layout(&self) -> (usize, usize) {
        let connections = self.connections.clamp(1, self.clients);
        (connections, self.threads.clamp(1, connections))
    }
}

/// Runs it. Blocks the calling thread, which must not belong to a runtime.
pub fn run(plan: &RunPlan, bar: &ProgressBar) -> anyhow::Result<RunReport> {
    plan.check()?;
    let (connections, threads) = plan.layout();
    let resident = resources::resident_bytes_of_all(&plan.servers)?;
    let done = Arc::new(AtomicU64::new(0));
    let common = Arc::new(WorkloadContext::new(plan.lease_ttl()));
    let (go, start) = watch::channel(None::<RunClock>);
    let (ready, all_ready) = mpsc::sync_channel(threads);
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads)
            .map(|number| {
                let share = ThreadPlan { plan, number, threads, connections, common: &common };
                let (start, ready, done) = (start.clone(), ready.clone(), Arc::clone(&done));
                scope.spawn(move || share.run(start, ready, done))
            })
            .collect();
        drop((start, ready));
        let measured = wait_until_ready(&all_ready, threads).and_then(|()| {
            let clock = RunClock::from_now(plan.warmup, plan.duration);
            go.send_replace(Some(clock));
            follow(&plan.servers, clock, bar, || done.load(Ordering::Relaxed))
        });
        // Without a clock the workers end, because the sender is dropped.
        drop(go);
        let mut sum = ThreadResults::default();
        for worker in workers {
            match worker.join() {
                Ok(part) => sum.add(part?),
                Err(_) => anyhow::bail!("a client thread panicked"),
            }
        }
        let observed = measured?;
        sum.check()?;
        let server_memory = ResidentMemory::of(resident, observed.resident_bytes);
        Ok(RunReport { server_memory, ..RunReport::new(plan, sum, &observed.used) })
    })
}

pub(crate) fn wait_until_ready(all_ready: &mpsc::Receiver<()>, threads: usize) -> anyhow::Result<()> {
    // A thread that fails drops its sender; its error is returned by the join.
    (0..threads).try_for_each(|_| all_ready.recv()).context("a client could not get ready")
}

/// Measurements of the window from outside the workers.
#[derive(Debug, Clone)]
pub(crate) struct WindowObservation {
    /// How much the caller's counter increased.
    pub(crate) done: u64,
    /// CPU time.
    pub(crate) used: CpuTimes,
    /// Resident memory of the servers at the end.
    pub(crate) resident_bytes: Option<u64>,
}

/// Waits until the window is over. Reads `done` and the CPU time of this process and the servers at its start and its end.
pub(crate) fn follow(
    servers: &[u32],
    clock: RunClock,
    bar: &ProgressBar,
    done: impl Fn() -> u64,
) -> anyhow::Result<WindowObservation> {
    let read = || -> anyhow::Result<(u64, CpuTimes)> { Ok((done(), CpuTimes::read(servers)?)) };
    sleep_until(clock.window_start);
    let before = read()?;
    while Instant::now() + PROGRESS < clock.end {
        thread::sleep(PROGRESS);
        let elapsed = clock.window_start.elapsed();
        bar.set_position(elapsed.as_millis() as u64);
        bar.set_prefix(format!("{:.0}/s", done().saturating_sub(before.0) as f64 / elapsed.as_secs_f64()));
    }
    sleep_until(clock.end);
    let after = read()?;
    let resident_bytes = resources::resident_bytes_of_all(servers)?;
    Ok(WindowObservation { done: after.0.saturating_sub(before.0), used: after.1.since(&before.1), resident_bytes })
}

fn sleep_until(instant: Instant) {
    thread::sleep(instant.saturating_duration_since(Instant::now()));
}

/// Latencies by type of operation.
pub type ByKind = [Latencies; crate::workload::OpKind::ALL.len()];
