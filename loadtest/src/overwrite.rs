//! The long run: keys are loaded, and then overwritten and read, with automatic compaction and a memory limit. Do memory and disk usage
//! stay constant, what does a request cost when the data is far larger than the memory, and do clients notice when history is deleted?
//!
//! ```text
//!  traffic ── load, then each phase ──► servers, each in its control group
//!     │ latencies, errors                  │ /proc, folders, /metrics
//!     └─────────────► windows ◄────────────┘      and a total for each phase
//! ```
//!
//! Work that servers put off counts in the phase in which they do it, so short phases look too cheap.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout_at};

use crate::cluster::Binary;
use crate::histogram::Latencies;
use crate::sync_probe::SyncProbe;

pub mod chart;
mod manifest;
mod phase;
mod records;
mod report;
mod servers;
pub mod table;
mod traffic;

use manifest::OverwriteManifest;
pub use phase::{OverwritePhase, PhaseLength};
pub use records::RecordShape;
pub use report::{OverwriteReport, OverwriteWindow, PhaseTotal};
use servers::OverwriteCluster;
use traffic::{Operation, OverwriteTraffic, TrafficJob, TrafficProgress, TrafficStats};

/// Transactions in flight during the load.
const LOADERS: usize = 32;
/// How often the heaps are read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What to run.
#[derive(Debug, Clone)]
pub struct OverwritePlan {
    /// Servers; each holds all keys if they are at most three.
    pub servers: usize,
    /// The memory limit of each.
    pub memory_bytes: Option<u64>,
    /// `--auto-compaction-retention`.
    pub retention: String,
    /// Additional flags of braid's servers.
    pub flags: Vec<String>,
    /// Keys to load.
    pub keys: u64,
    /// Their values.
    pub records: RecordShape,
    /// The load ends after this time, and the phases use the keys that it has reached.
    pub load_time: Option<Duration>,
    /// What follows the load.
    pub phases: Vec<OverwritePhase>,
    /// Clients that update, and as many that read.
    pub clients: usize,
    /// Keys that one request updates.
    pub batch: u64,
    /// Updates per second in a steady phase.
    pub rate: u32,
    /// Gets per second in a steady phase.
    pub get_rate: u32,
    /// Length of a window.
    pub window: Duration,
}

/// Starts servers in `dir`, loads the keys that an earlier run has not left there, and runs the phases. `tell` receives lines of text
/// as windows and phases end. Once the servers have started, there is a report: see `OverwriteReport::check`.
pub async fn run(
    binary: &Binary,
    plan: &OverwritePlan,
    dir: &Path,
    tell: impl FnMut(&str),
) -> anyhow::Result<OverwriteReport> {
    ensure!(
        plan.clients > 0 && plan.rate > 0 && plan.keys > 0 && plan.batch > 0,
        "clients, rate, keys and batch must be above 0"
    );
    ensure!(!plan.window.is_zero(), "a window must be longer than 0");
    let report = OverwriteReport {
        program: binary.path.display().to_string(),
        version: binary.version()?,
        ..OverwriteReport::default()
    };
    let contents = OverwriteManifest::open(dir, plan)?;
    let servers = OverwriteCluster::start(binary, plan, dir, contents.peer_ports.clone()).await?;
    let (origin, dropping, otherwise) = (Instant::now(), Latencies::new(), Latencies::new());
    let mut run = OverwriteRun { plan, dir, tell, contents, servers, report, origin, dropping, otherwise };
    if let Err(error) = run.all().await {
        run.report.error = Some(format!("{:#}", run.servers.explain(error)));
    }
    let (while_dropping, otherwise) = (run.dropping.summary(), run.otherwise.summary());
    let mut report = OverwriteReport { keys: run.contents.keys, while_dropping, otherwise, ..run.report };
    report.sum_up();
    Ok(report)
}

/// A run in progress.
struct OverwriteRun<'a, T> {
    plan: &'a OverwritePlan,
    dir: &'a Path,
    tell: T,
    contents: OverwriteManifest,
    servers: OverwriteCluster,
    report: OverwriteReport,
    /// The times of windows count from here.
    origin: Instant,
    /// Latencies of updates in windows in which history was deleted.
    dropping: Latencies,
    otherwise: Latencies,
}

impl<T: FnMut(&str)> OverwriteRun<'_, T> {
    async fn all(&mut self) -> anyhow::Result<()> {
        let (OverwriteReport { program, version, .. }, keys) = (&self.report, self.contents.keys);
        (self.tell)(&format!("{program} ({version}) has started in {}, with {keys} keys", self.dir.display()));
        if keys < self.plan.keys {
            self.measure(None).await?;
        }
        self.origin = Instant::now();
        for phase in &self.plan.phases {
            self.measure(Some(*phase)).await?;
        }
        self.servers.check_count(self.contents.keys).await
    }

    /// Runs a phase; without one, the load.
    async fn measure(&mut self, phase: Option<OverwritePhase>) -> anyhow::Result<()> {
        let name = phase.map_or_else(|| "load".to_owned(), |phase| phase.to_string());
        (self.tell)(&format!("\n{name}\n{}", table::HEAD));
        let time = phase.map_or(self.plan.load_time, OverwritePhase::time);
        let (syncs, first) = (SyncProbe::start(self.dir)?, self.servers.sample().await?);
        let progress = Arc::new(TrafficProgress::default());
        let mut clients = self.start_clients(phase, time, Arc::clone(&progress))?;
        let (mut before, mut whole, mut heap_max) = (first.clone(), TrafficStats::default(), 0);
        let outcome = loop {
            let mut until = before.at + self.plan.window;
            // The clients end a little after their time, which must not leave a sliver of a window.
            if time.is_some_and(|time| (until - first.at).abs_diff(time) < self.plan.window / 2) {
                until += self.plan.window / 2;
            }
            let (ended, heap) = match self.watch(&mut clients, until).await {
                Ok(seen) => seen,
                Err(error) => break Err(error),
            };
            let tally = progress.take();
            let after = match self.servers.sample().await {
                Ok(after) => after,
                Err(error) => break Err(error),
            };
            let window = OverwriteWindow::new(self.origin, &before, &after, &tally, heap);
            (self.tell)(&table::line(&window));
            whole.merge(&tally);
            (before, heap_max) = (after, heap_max.max(heap));
            if phase.is_some() {
                if window.rows_dropped > 0 { &mut self.dropping } else { &mut self.otherwise }.merge(&tally.puts);
                self.report.windows.push(window);
            } else {
                self.report.load_windows.push(window);
                self.contents.keys = self.contents.keys.max(progress.loaded.load(Ordering::Relaxed));
                self.contents.save(self.dir)?;
            }
            if ended {
                break Ok(());
            }
        };
        // After an error, the windows up to it still count.
        if before.at > first.at {
            let whole = OverwriteWindow::new(self.origin, &first, &before, &whole, heap_max);
            let total = PhaseTotal::new(name, self.plan, whole, &first, &before, syncs.take_longest_ms());
            (self.tell)(&table::total(&total));
            self.report.phases.push(total);
        }
        outcome
    }

    /// Waits for the clients, at most until `until`. Returns whether they have ended, and the largest heap meanwhile.
    async fn watch(&self, clients: &mut ClientThread, until: Instant) -> anyhow::Result<(bool, u64)> {
        let mut heap = 0;
        loop {
            let ended = match timeout_at(until.min(Instant::now() + POLL_INTERVAL), &mut *clients).await {
                Ok(outcome) => outcome?.map(|()| true)?,
                Err(_) => false,
            };
            heap = heap.max(self.servers.heap_bytes()?);
            if ended || Instant::now() >= until {
                return Ok((ended, heap));
            }
        }
    }

    /// If the run is given up, the clients end with the servers' connections.
    fn start_clients(
        &self,
        phase: Option<OverwritePhase>,
        time: Option<Duration>,
        progress: Arc<TrafficProgress>,
    ) -> anyhow::Result<ClientThread> {
        let OverwritePlan { clients, batch, rate, get_rate, records, .. } = *self.plan;
        let keys = self.contents.keys;
        let closed = |operation, length| {
            let count = if let PhaseLength::Keys(count) = length { count } else { u64::MAX };
            vec![TrafficJob { operation, clients, rate: None, left: 0..count }]
        };
        let jobs = match phase {
            None => vec![TrafficJob {
                operation: Operation::Load,
                clients: LOADERS,
                rate: None,
                left: keys..self.plan.keys,
            }],
            Some(OverwritePhase::Updates(length)) => closed(Operation::Update(batch), length),
            Some(OverwritePhase::Gets(length)) => closed(Operation::Get, length),
            Some(OverwritePhase::Steady(seconds)) => {
                let rates = [(Operation::Update(batch), rate), (Operation::Get, get_rate)];
                let job = |(operation, rate)| TrafficJob {
                    operation,
                    clients,
                    rate: Some(rate),
                    left: 0..u64::from(rate) * u64::from(seconds),
                };
                rates.into_iter().filter(|(_, rate)| *rate > 0).map(job).collect()
            }
            Some(OverwritePhase::Idle(seconds)) => {
                return Ok(tokio::spawn(async move {
                    sleep(Duration::from_secs(seconds.into())).await;
                    Ok(())
                }));
            }
        };
        // With a fixed seed, each phase would find the keys of the one before it in the caches.
        let seed = SystemTime::UNIX_EPOCH.elapsed()?.as_nanos() as u64;
        let traffic = OverwriteTraffic { endpoints: self.servers.cluster.endpoints(), records, keys, jobs, time, seed };
        Ok(spawn_blocking(move || traffic.run(&progress)))
    }
}

type ClientThread = JoinHandle<anyhow::Result<()>>;
