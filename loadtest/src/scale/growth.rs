//! Measures what more stores gain, and what they cost. Each [`GrowthPart`] starts clusters of its own, and yields a [`GrowthRow`] for each number of
//! stores and each load: the figures that have goals, and the counts that explain them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_proto::key::user_key;
use indicatif::ProgressBar;
use serde::Serialize;
use tempfile::TempDir;
use tokio::time::Instant;

use super::balance::{self, RebalanceReport, ReplicaLayout};
use super::usage::{ActivityBaseline, ClusterActivity};
use crate::cluster::{Binary, ClusterSetup, ProcessCluster};
use crate::keys::{Distribution, KeySpace};
use crate::loader::Loader;
use crate::progress;
use crate::report::RunReport;
use crate::runner;
use crate::workload::Workload;

pub mod chart;
mod cost;
mod idle;
mod join_trial;
mod joining;
mod placement;
mod scaling;
pub mod table;
mod watch;

pub use scaling::{ModelConditions, ScalingLoad, ScalingPlan};

/// A cluster that grows begins with this many stores.
const FIRST_STORES: usize = 3;
/// Transactions in flight while the keys are written.
const FILLERS: usize = 8;
/// Regions for each store that are enough for an even balance.
const REGIONS_MOVED: u64 = 8;
/// Settings for clusters that are balanced while they are empty.
const QUICK_MOVES: [(&str, &str); 4] = [
    ("operators-max", "256"),
    ("plans-per-round", "64"),
    ("snapshots-sending-max", "32"),
    ("snapshots-receiving-max", "16"),
];

/// One question about growth.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum GrowthPart {
    /// Capacity and cost in a model, under time dilation: 3,6,12,24 stores with 24 regions each
    Scaling,
    /// Client impact of scaling from 3 to 6 stores with 4 regions each: at 50,70,120 % of their capacity
    Joining,
    /// The same from one region: at 70 %
    Uncapped,
    /// CPU of all roles for an operation: 3,6,12,24 stores with 64 regions each
    Cost,
    /// Requests to the sequencer for a watched put: 3,12 stores with 4 regions each
    Watch,
    /// Messages of an idle store: 24,100 stores with 8 regions each
    Idle,
    /// Changes of the placement leader: 1000 simulated stores with 100 regions each
    Placement,
}

/// The parameters of the measurement. Sizes that are not given depend on the part.
#[derive(Debug, Clone)]
pub struct GrowthPlan {
    /// Numbers of stores, in ascending order.
    pub stores: Option<Vec<usize>>,
    pub workloads: Option<Vec<ScalingLoad>>,
    /// How often everything is measured.
    pub rounds: usize,
    pub scaling: ScalingPlan,
    /// Loads while stores join, in percent of what the first stores bear.
    pub shares: Option<Vec<f64>>,
    /// The capacity of three stores before others join; none: it is measured in each round.
    pub bears: Option<f64>,
    /// Members of placement's group.
    pub placements: usize,
    pub proxies: usize,
    /// Number of regions that a cluster starts with.
    pub regions: Option<u64>,
    pub keys: KeySpace,
    /// Clients for each store, each with one operation in flight. With a fixed number for all stores, batches would shrink as stores are
    /// added, and a put would cost more only because of that.
    pub clients_per_store: Option<usize>,
    /// Threads of the load generator.
    pub threads: usize,
    /// Warm-up time before each measurement, under the same load.
    pub warmup: Duration,
    /// Length of each measurement.
    pub duration: Duration,
    /// How long a rebalance may take.
    pub balance_timeout: Duration,
    /// How long a cluster under load must be balanced and unchanged to count as settled.
    pub settled: Duration,
    /// Additional flags of each store.
    pub store_flags: Vec<String>,
    /// Makes keys and values repeatable.
    pub seed: u64,
    /// Each cluster leaves its logs in a new directory below this one.
    pub logs: Option<PathBuf>,
    /// Whether a line is printed every few seconds while stores join.
    pub traces: bool,
}

/// The results of one part with one number of stores.
#[derive(Debug, Clone, Serialize)]
pub struct GrowthRow {
    pub part: GrowthPart,
    pub stores: usize,
    /// The load while stores joined, in percent of what the first stores bear.
    pub share_percent: Option<f64>,
    /// All zero in parts that do not measure what three stores bear.
    pub cap: InitialCapacity,
    /// How the cluster was balanced.
    pub rebalanced: RebalanceReport,
    /// What a reader of the figures must know.
    pub notes: Vec<String>,
    /// The results of each load. Under time dilation, each load and round has a row of its own.
    pub measured: Vec<LoadResult>,
    /// What the summary shows.
    pub figures: Vec<SummaryFigure>,
    /// Seconds since the new stores were started, and the puts per second just before.
    pub timeline: Vec<(f64, f64)>,
    /// Set if the figures come from a model.
    pub model: Option<ModelConditions>,
}

/// The capacity of the first stores.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct InitialCapacity {
    /// Always 0: CPU is not limited. Kept for readers of the JSON.
    pub percent: f64,
    /// Puts per second.
    pub bears: f64,
}

/// The results of one load.
#[derive(Debug, Clone, Serialize)]
pub struct LoadResult {
    /// The results of the clients.
    pub report: RunReport,
    /// The operations that `usage` has paid for, including those that ended after the report's window.
    pub operations: f64,
    /// What the cluster has done.
    #[serde(flatten)]
    pub usage: ClusterActivity,
}

/// A value for the summary.
#[derive(Debug, Clone, Serialize)]
pub struct SummaryFigure {
    /// What it is, with its unit.
    pub name: String,
    /// Its value. The time until something that did not happen is infinite.
    pub value: f64,
    /// What matters is its ratio to the value with the fewest stores.
    pub is_relative: bool,
}

/// What all parts work with.
#[derive(Debug, Clone, Copy)]
pub struct GrowthBench<'a> {
    /// The program.
    pub binary: &'a Binary,
    /// The parameters, which must have passed [`GrowthPlan::check`].
    pub plan: &'a GrowthPlan,
    /// Each cluster has a directory in this one while it runs.
    pub dir: &'a Path,
}

impl GrowthPart {
    /// Whether [`chart`] can draw it.
    pub fn has_chart(self) -> bool {
        matches!(self, Self::Scaling | Self::Joining | Self::Uncapped)
    }

    fn is_dilated(self) -> bool {
        self == Self::Scaling
    }

    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

impl GrowthPlan {
    /// Checks that these parts can be measured.
    pub fn check(&self, parts: &[GrowthPart]) -> anyhow::Result<()> {
        ensure!(!self.duration.is_zero(), "--seconds: must be above 0");
        let is_positive = |number: &f64| number.is_finite() && *number > 0.0;
        ensure!(self.shares.iter().flatten().all(is_positive), "--shares: must be above 0, as in 50,70,120");
        ensure!(self.bears.iter().all(is_positive), "--bears: must be above 0");
        for &part in parts {
            let stores = self.stores(part);
            let most = *stores.last().context("--stores: give at least one number")?;
            ensure!(stores.is_sorted_by(|a, b| a < b), "--stores: the numbers must grow, as in 3,6,9");
            ensure!(stores[0] >= 3, "--stores: there are 3 replicas, so begin with at least 3 stores");
            ensure!(!self.cells(part).is_empty(), "--stores: {} needs a number above 3, as in 3,6", part.name());
            ensure!(
                part != GrowthPart::Cost || self.workloads.iter().flatten().all(|load| load.plain_workload().is_some()),
                "--workloads: cost measures only put, get and create"
            );
            if part.is_dilated() {
                stores.iter().try_for_each(|&stores| scaling::check(self, stores))?;
            }
            let regions = self.regions(part, most);
            ensure!(
                regions > 0 && (regions <= self.keys.count || part == GrowthPart::Placement || part.is_dilated()),
                "--regions: from 1 to the number of keys, but {} would have {regions}",
                part.name()
            );
        }
        self.keys.check()
    }

    fn stores(&self, part: GrowthPart) -> Vec<usize> {
        self.stores.clone().unwrap_or_else(|| match part {
            GrowthPart::Joining | GrowthPart::Uncapped => vec![6],
            GrowthPart::Scaling | GrowthPart::Cost => vec![3, 6, 12, 24],
            GrowthPart::Watch => vec![3, 12],
            GrowthPart::Idle => vec![24, 100],
            GrowthPart::Placement => vec![1_000],
        })
    }

    /// The number of stores of each row of a part, with its share if the part has any.
    fn cells(&self, part: GrowthPart) -> Vec<(usize, Option<f64>)> {
        let stores = self.stores(part).into_iter();
        let usual: &[f64] = match part {
            GrowthPart::Joining => &[50.0, 70.0, 120.0],
            GrowthPart::Uncapped => &[70.0],
            _ => return stores.map(|stores| (stores, None)).collect(),
        };
        let (grown, shares) = (stores.filter(|&stores| stores > FIRST_STORES), self.shares.as_deref().unwrap_or(usual));
        grown.flat_map(|stores| shares.iter().map(move |&share| (stores, Some(share)))).collect()
    }

    fn regions(&self, part: GrowthPart, stores: usize) -> u64 {
        let stores = stores as u64;
        self.regions.unwrap_or(match part {
            GrowthPart::Uncapped => 1,
            GrowthPart::Cost => 64 * stores,
            GrowthPart::Scaling => 24 * stores,
            GrowthPart::Joining | GrowthPart::Watch => 4 * stores,
            GrowthPart::Idle => 8 * stores,
            GrowthPart::Placement => 100 * stores,
        })
    }

    fn setup(&self, stores: usize, regions: u64) -> ClusterSetup {
        ClusterSetup {
            placement_flags: self.keys.split_flags(regions),
            store_flags: self.store_flags.clone(),
            ..ClusterSetup::growing(self.proxies, self.placements, stores)
        }
    }

    /// A closed loop on uniform keys.
    fn load(&self, cluster: &ProcessCluster, workload: Workload, clients: usize) -> runner::RunPlan {
        runner::RunPlan {
            workload,
            endpoints: cluster.endpoints(),
            clients,
            connections: clients.div_ceil(32).next_multiple_of(self.proxies),
            threads: self.threads,
            warmup: Duration::ZERO,
            duration: self.duration,
            rate: None,
            keys: self.keys.clone(),
            distribution: Distribution::Uniform,
            seed: self.seed,
            servers: Vec::new(),
            light: true,
        }
    }

    async fn fill(&self, cluster: &ProcessCluster) -> anyhow::Result<()> {
        let bar = progress::counting("filling", self.keys.count);
        self.keys.fill_in_bulk(&Loader::spread(&cluster.endpoints(), FILLERS), self.seed, &bar).await?;
        bar.finish_and_clear();
        Ok(())
    }

    async fn measure(&self, cluster: &mut ProcessCluster, load: runner::RunPlan) -> anyhow::Result<LoadResult> {
        // A separate run, so that the cluster's work is counted from the end of the warm-up.
        if !self.warmup.is_zero() {
            generate(runner::RunPlan { duration: self.warmup, seed: !self.seed, ..load.clone() }).await?;
        }
        let meter = ActivityBaseline::start(cluster).await?;
        let report = generate(load).await;
        let usage = meter.stop(cluster).await?;
        Ok(LoadResult::new(report?, usage))
    }
}

impl GrowthRow {
    fn new(part: GrowthPart, stores: usize, rebalanced: RebalanceReport) -> Self {
        Self {
            part,
            stores,
            share_percent: None,
            cap: InitialCapacity::default(),
            rebalanced,
            notes: Vec::new(),
            measured: Vec::new(),
            figures: Vec::new(),
            timeline: Vec::new(),
            model: None,
        }
    }

    /// What the rounds of one measurement have in common.
    fn label(&self) -> String {
        let load = self.share_percent.map(|share| format!(" at {share} %"));
        format!("{} stores{}", self.stores, load.unwrap_or_default())
    }

    fn add_absolute(&mut self, name: &str, value: f64) {
        self.figures.push(SummaryFigure { name: name.to_owned(), value, is_relative: false });
    }

    fn add_relative(&mut self, name: &str, value: f64) {
        self.figures.push(SummaryFigure { name: name.to_owned(), value, is_relative: true });
    }
}

impl LoadResult {
    fn new(report: RunReport, usage: ClusterActivity) -> Self {
        let in_flight = if report.rate.is_none() { report.clients } else { 0 };
        Self { operations: (report.operations + in_flight as u64).max(1) as f64, report, usage }
    }

    fn named(mut self, name: &str) -> Self {
        name.clone_into(&mut self.report.workload);
        self
    }

    /// One of the usage's counts, for an operation.
    fn each(&self, count: &str) -> Option<f64> {
        self.usage.counts.get(count).map(|&count| count as f64 / self.operations)
    }

    /// Converts cores to microseconds for an operation.
    fn micros(&self, cores: f64) -> f64 {
        1e6 * cores * self.usage.seconds / self.operations
    }

    /// Operations that failed, or never got an answer.
    fn lost(&self) -> u64 {
        self.report.failed() + self.report.unfinished
    }
}

impl GrowthBench<'_> {
    /// Measures the parts; `tell` receives each row as soon as it is complete. A part that fails does not stop the others, but makes this
    /// fail in the end, as does a failed operation in a closed loop.
    pub async fn run(self, parts: &[GrowthPart], tell: &mut dyn FnMut(GrowthRow)) -> anyhow::Result<()> {
        let (mut failed, mut lost) = (Vec::new(), 0_u64);
        let mut tell = |row: GrowthRow| {
            lost += row.measured.iter().map(LoadResult::lost).sum::<u64>();
            tell(row);
        };
        // A dilated cluster takes long to start, so it serves all rounds.
        let repeated = parts.iter().filter(|part| !part.is_dilated());
        for &part in parts.iter().chain((1..self.plan.rounds).flat_map(|_| repeated.clone())) {
            if let Err(error) = self.run_part(part, &mut tell).await {
                eprintln!("{} has failed: {error:#}", part.name());
                failed.push(part.name());
            }
        }
        ensure!(failed.is_empty(), "these parts have failed: {}", failed.join(", "));
        ensure!(lost == 0, "{lost} operations have failed during measurements");
        Ok(())
    }

    async fn run_part(self, part: GrowthPart, tell: &mut dyn FnMut(GrowthRow)) -> anyhow::Result<()> {
        let bears = match (part, self.plan.bears) {
            (GrowthPart::Joining, Some(bears)) => bears,
            (GrowthPart::Joining | GrowthPart::Uncapped, _) => joining::capacity(self, part).await?,
            _ => 0.0,
        };
        let cap = InitialCapacity { percent: 0.0, bears };
        for (stores, share_percent) in self.plan.cells(part) {
            let row = GrowthRow { share_percent, cap, ..GrowthRow::new(part, stores, RebalanceReport::default()) };
            let label = row.label();
            eprintln!("{}: starting {label}", part.name());
            let row = match part {
                GrowthPart::Scaling => {
                    scaling::run(self, part, stores, tell).await.with_context(|| format!("with {label}"))?;
                    continue;
                }
                GrowthPart::Joining | GrowthPart::Uncapped => joining::run(self, row).await,
                GrowthPart::Cost => cost::run(self, stores).await,
                GrowthPart::Watch => watch::run(self, stores).await,
                GrowthPart::Idle => idle::run(self, stores).await,
                GrowthPart::Placement => placement::run(self, stores).await,
            };
            tell(row.with_context(|| format!("with {label}"))?);
        }
        Ok(())
    }

    /// Bound in this order, the cluster is dropped before its directory.
    async fn start(self, mut setup: ClusterSetup) -> anyhow::Result<(TempDir, ProcessCluster)> {
        let dir = tempfile::tempdir_in(self.dir)?;
        if let Some(all) = &self.plan.logs {
            let logs = std::fs::create_dir_all(all).and_then(|()| TempDir::with_prefix_in("cluster-", all));
            let logs = logs.with_context(|| format!("--logs: cannot create a directory in {}", all.display()))?.keep();
            eprintln!("the logs are in {}", logs.display());
            setup.logs = Some(logs);
        }
        let cluster = ProcessCluster::start_with_stores(self.binary, &setup, dir.path()).await?;
        Ok((dir, cluster))
    }

    /// A balanced cluster whose regions stay as they are, and the beginning of its row.
    async fn start_balanced(
        self,
        part: GrowthPart,
        stores: usize,
    ) -> anyhow::Result<(TempDir, ProcessCluster, GrowthRow)> {
        let plan = self.plan;
        let regions = plan.regions(part, stores);
        // The first regions are all on three stores. Moving thousands takes minutes, so fewer are moved, and split where they are then.
        let moved = REGIONS_MOVED * stores as u64;
        let pieces = if regions.is_multiple_of(moved) { regions / moved } else { 1 };
        let (dir, mut cluster) = self.start(plan.setup(stores, regions / pieces)).await?;
        let mut admin = cluster.admin().await?;
        admin.set(&QUICK_MOVES).await?;
        let (before, counted) = (ReplicaLayout::read(&mut admin).await?, admin.balance().await?);
        let bar = progress::timing(&format!("balancing {stores} stores"), plan.balance_timeout);
        let rebalanced =
            balance::wait(&mut cluster, &before, &counted, Instant::now(), plan.balance_timeout, &bar).await;
        bar.finish_and_clear();
        cluster.check()?;
        let mut row = GrowthRow::new(part, stores, RebalanceReport::default());
        match rebalanced {
            Ok(rebalanced) => row.rebalanced = rebalanced,
            Err(error) => {
                row.notes.push(format!("{error:#}"));
                row.add_absolute("measured although not balanced after, s", plan.balance_timeout.as_secs_f64());
            }
        }
        admin.pause_schedulers(true).await?;
        let bar = progress::counting("splitting", regions - regions / pieces);
        // From the last key down: the left half keeps its leader, but the right one has to elect one before it can be split again.
        for cut in (1..regions).rev().filter(|cut| !cut.is_multiple_of(pieces)) {
            admin.split(user_key(&plan.keys.key(plan.keys.count * cut / regions))).await?;
            bar.inc(1);
        }
        bar.finish_and_clear();
        row.notes.extend((pieces > 1).then(|| format!("then split into {regions} regions")));
        Ok((dir, cluster, row))
    }
}

/// The runner has its own runtime for each thread, and blocks.
async fn generate(load: runner::RunPlan) -> anyhow::Result<RunReport> {
    let run = move || runner::run(&load, &ProgressBar::hidden());
    tokio::task::spawn_blocking(run).await.context("the load generator panicked")?
}
