//! Measures goodput against offered load: what three servers on one core still serve when they get more than they bear.
//!
//! 1. A round measures each system in turn. A closed loop finds what its servers bear.
//! 2. Each cell offers a multiple of that rate, with a deadline (`runner::flood`). The second half of its time counts.
//! 3. Beside the flood, a light client sends a few puts and renews a short lease (`lease`).
//!
//! Every measurement has a new cluster, so that none inherits the queues or the compactions of another.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use indicatif::ProgressBar;
use serde::Serialize;
use tempfile::TempDir;

use crate::cluster::{Binary, ClusterSetup, ProcessCluster, System, disk_dir};
use crate::compare::READY;
use crate::histogram::LatencySummary;
use crate::keys::KeySpace;
use crate::loader::Loader;
use crate::metrics::ScrapedMetrics;
use crate::runner::DRAIN;
use crate::runner::flood::{FloodCounts, FloodHandle, FloodPace, FloodPlan, FloodRequest, FloodStats};

pub mod chart;
mod cores;
pub mod lease;
pub mod table;

pub use cores::Cores;

/// Puts per second of the light client.
const LIGHT_RATE: f64 = 20.0;
/// Transactions in progress while keys are loaded.
const FILLERS: usize = 8;

/// What to measure.
#[derive(Debug, Clone)]
pub struct OverloadPlan {
    /// The systems.
    pub binaries: Vec<Binary>,
    /// Further flags of braid's servers.
    pub braid_flags: Vec<String>,
    /// The type of all requests of the flood.
    pub request: FloodRequest,
    /// Keys and value size.
    pub keys: KeySpace,
    /// Clients of the closed loop.
    pub clients: usize,
    /// TCP connections of the flood.
    pub connections: usize,
    /// The loads and deadlines.
    pub cells: Vec<OverloadCell>,
    /// Duration of one measurement.
    pub time: Duration,
    /// How often everything is measured.
    pub rounds: u16,
}

/// A load with a deadline.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct OverloadCell {
    /// As a multiple of what the servers bear.
    pub load: f64,
    /// How long a client waits.
    pub deadline_seconds: f64,
}

/// The results.
#[derive(Debug, Clone, Serialize)]
pub struct OverloadReport {
    /// The type of the requests, in the plural.
    pub requests: &'static str,
    /// The systems.
    pub sides: Vec<SystemResults>,
}

/// The results of one system.
#[derive(Debug, Clone, Serialize)]
pub struct SystemResults {
    pub name: String,
    /// Its version output.
    pub version: String,
    /// The closed loop of each round.
    pub closed: Vec<OverloadTrial>,
    /// Each cell with its rounds.
    pub cells: Vec<(OverloadCell, Vec<OverloadTrial>)>,
}

/// One measurement. Rates are per second, in its second half.
#[derive(Debug, Clone, Default, Serialize)]
pub struct OverloadTrial {
    /// What the closed loop of this round was served.
    pub borne: f64,
    /// Requests that the generator made on time, or that it sent if those are more.
    pub offered: f64,
    /// Requests that a connection took.
    pub sent: f64,
    /// Successes before the deadline.
    pub served: f64,
    /// Answers "too many requests".
    pub refused: f64,
    /// Timeouts of the client or the server.
    pub timed_out: f64,
    /// Other errors.
    pub failed: f64,
    /// Of the requests that were served.
    pub latency: LatencySummary,
    /// The share of its time in which the generator worked.
    pub generator_busy: f64,
    /// New leaders in all raft groups, over the whole measurement; none if a server did not tell.
    pub leader_changes: Option<u64>,
    /// The light client's puts, over the whole measurement.
    pub light: FloodCounts,
    /// Of those that were served.
    pub light_latency: LatencySummary,
    /// Whether its lease was alive afterwards.
    pub lease_lived: bool,
    /// The flood's counts in each second.
    pub seconds: Vec<FloodCounts>,
    /// Errors, and reasons to doubt the figures.
    pub notes: Vec<String>,
}

impl OverloadTrial {
    /// What was served, in percent of what the servers bear.
    pub fn goodput_percent(&self) -> f64 {
        100.0 * self.served / self.borne
    }

    /// The figures of a flood with a window of this length, and of the light client beside it.
    fn new(flood: FloodStats, light: &FloodStats, window: Duration) -> Self {
        let (counts, rate) = (flood.window.counts, |count: u64| count as f64 / window.as_secs_f64());
        let mut notes = Vec::from_iter(flood.lag_warning());
        for (whose, tally) in [("requests", &flood), ("puts of the light client", light)] {
            notes.extend(tally.errors.iter().map(|(text, count)| format!("{count} {whose} failed: {text}")));
        }
        Self {
            offered: rate(counts.sent.clamp(counts.due - counts.late, counts.due)),
            sent: rate(counts.sent),
            served: rate(counts.served),
            refused: rate(counts.refused),
            timed_out: rate(counts.timed_out),
            failed: rate(counts.failed),
            latency: flood.window.latencies.summary(),
            generator_busy: flood.busy(),
            light: light.whole.counts,
            light_latency: light.whole.latencies.summary(),
            seconds: flood.seconds,
            notes,
            ..Self::default()
        }
    }
}

/// Measures everything, with the clusters below `dir`. Must run on the thread that took the cores. `tell` receives a line for each
/// measurement.
pub async fn run(plan: &OverloadPlan, cores: Cores, dir: &Path, tell: impl Fn(&str)) -> anyhow::Result<OverloadReport> {
    let mut sides = Vec::new();
    for binary in &plan.binaries {
        let cells = plan.cells.iter().map(|&cell| (cell, Vec::new())).collect();
        sides.push(SystemResults {
            name: binary.system.to_string(),
            version: binary.version()?,
            closed: Vec::new(),
            cells,
        });
    }
    for round in 1..=plan.rounds {
        for (binary, side) in plan.binaries.iter().zip(&mut sides) {
            let (bench, name) = (OverloadBench { plan, binary, cores, dir, seed: round.into() }, &side.name);
            let closed = bench.measure(FloodPace::Clients(plan.clients), DRAIN).await;
            let closed = closed.with_context(|| format!("the closed loop on {name}"))?;
            let borne = closed.served;
            ensure!(borne > 0.0, "{name} served no request of the closed loop: {:?}", closed.notes);
            tell(&format!("{round}/{} {name} has a capacity of {borne:.0} {}/s", plan.rounds, plan.request.plural()));
            side.closed.push(OverloadTrial { borne, ..closed });
            for (OverloadCell { load, deadline_seconds }, trials) in &mut side.cells {
                let what = format!("{name} at {load}x, {deadline_seconds} s");
                let trial =
                    bench.measure(FloodPace::Rate(*load * borne), Duration::from_secs_f64(*deadline_seconds)).await;
                let trial = OverloadTrial { borne, ..trial.with_context(|| what.clone())? };
                tell(&format!("{round}/{} {what}: {:.0} % served", plan.rounds, trial.goodput_percent()));
                trials.push(trial);
            }
        }
    }
    Ok(OverloadReport { requests: plan.request.plural(), sides })
}

/// One system in one round.
struct OverloadBench<'a> {
    plan: &'a OverloadPlan,
    binary: &'a Binary,
    cores: Cores,
    dir: &'a Path,
    seed: u64,
}

impl OverloadBench<'_> {
    async fn measure(&self, pace: FloodPace, deadline: Duration) -> anyhow::Result<OverloadTrial> {
        let (_home, mut cluster) = self.start().await?;
        let (plan, half) = (self.plan, self.plan.time / 2);
        let flood = FloodPlan {
            endpoints: cluster.endpoints(),
            connections: plan.connections,
            request: plan.request,
            keys: plan.keys.clone(),
            seed: self.seed,
            pace,
            deadline,
            warmup: half,
            duration: half,
        };
        let light = FloodPlan {
            connections: 1,
            request: FloodRequest::Put,
            seed: !self.seed,
            pace: FloodPace::Rate(LIGHT_RATE),
            ..flood.clone()
        };
        let lease = lease::RenewedLease::grant(&flood.endpoints[0]).await?;
        let before = leaders_seen(&cluster).await?;
        let floods = async { tokio::try_join!(FloodHandle::start(flood).finish(), FloodHandle::start(light).finish()) };
        let (floods, lived) = lease.during(floods).await;
        let (flood, light) = floods?;
        let mut trial = OverloadTrial::new(flood, &light, half);
        match lived {
            Ok(lived) => trial.lease_lived = lived,
            Err(error) => trial.notes.push(format!("the lease counts as expired: {error:#}")),
        }
        match leaders_seen(&cluster).await {
            Ok(after) => trial.leader_changes = Some(after.saturating_sub(before)),
            Err(error) => trial.notes.push(format!("{error:#}")),
        }
        for member in &mut cluster.members {
            trial.notes.extend(member.process.exit_status()?.map(|status| format!("{} EXITED: {status}", member.name)));
        }
        Ok(trial)
    }

    /// A new cluster, with the keys if the requests read them, and its directory.
    async fn start(&self) -> anyhow::Result<(TempDir, ProcessCluster)> {
        let home = disk_dir(Some(self.dir))?;
        let flags = if self.binary.system == System::Braid { self.plan.braid_flags.clone() } else { Vec::new() };
        let setup = ClusterSetup { flags, ..ClusterSetup::default() };
        let mut cluster = self.cores.of_servers(|| ProcessCluster::start(self.binary, &setup, home.path()))?;
        cluster.ready(READY).await?;
        if self.plan.request.reads() {
            let loader = Loader::spread(&cluster.endpoints(), FILLERS);
            self.plan.keys.fill_in_bulk(&loader, self.seed, &ProgressBar::hidden()).await?;
        }
        Ok((home, cluster))
    }
}

/// How many leaders the cluster has had. In braid the new leader counts a change, and in etcd every member that sees it.
async fn leaders_seen(cluster: &ProcessCluster) -> anyhow::Result<u64> {
    let mut seen = 0;
    for member in &cluster.members {
        let page = ScrapedMetrics::read(&member.client).await;
        let page = page.with_context(|| format!("cannot read the metrics of {}", member.name))?;
        seen = match cluster.system {
            System::Braid => seen + page.sum("braid_raft_leader_changes_total"),
            System::Etcd => seen.max(page.sum("etcd_server_leader_changes_seen_total")),
        };
    }
    Ok(seen)
}
