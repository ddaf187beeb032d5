//! Measures what more stores gain, and what they cost. Each [`GrowthPart`] starts clusters of its own, and yields a [`GrowthRow`] for each number of
//! stores and each load: the figures that have goals, and the counts that explain them.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use indicatif::ProgressBar;
use serde::Serialize;
use tempfile::TempDir;

use super::balance::RebalanceReport;
use super::usage::ClusterActivity;
use crate::cluster::{Binary, ClusterSetup, ProcessCluster};
use crate::keys::{Distribution, KeySpace};
use crate::loader::Loader;
use crate::progress;
use crate::report::RunReport;
use crate::runner;
use crate::workload::Workload;

pub mod chart;
mod join_trial;
mod joining;
mod scaling;
pub mod table;

pub use scaling::{ModelConditions, ScalingLoad, ScalingPlan};

/// A cluster that grows begins with this many stores.
const FIRST_STORES: usize = 3;
/// Transactions in flight while the keys are written.
const FILLERS: usize = 8;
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
    /// Puts per second.
    pub bears: f64,
}

/// The results of one load.
#[derive(Debug, Clone, Serialize)]
pub struct LoadResult {
    /// The results of the clients.
    pub report: RunReport,
    /// The operations that `usage` has paid for.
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
            if part.is_dilated() {
                stores.iter().try_for_each(|&stores| scaling::check(self, stores))?;
            }
            let regions = self.regions(part, most);
            ensure!(
                regions > 0 && (regions <= self.keys.count || part.is_dilated()),
                "--regions: from 1 to the number of keys, but {} would have {regions}",
                part.name()
            );
        }
        self.keys.check()
    }

    fn stores(&self, part: GrowthPart) -> Vec<usize> {
        self.stores.clone().unwrap_or_else(|| match part {
            GrowthPart::Joining | GrowthPart::Uncapped => vec![6],
            GrowthPart::Scaling => vec![3, 6, 12, 24],
        })
    }

    /// The number of stores of each row of a part, with its share if the part has any.
    fn cells(&self, part: GrowthPart) -> Vec<(usize, Option<f64>)> {
        let stores = self.stores(part).into_iter();
        let usual: &[f64] = match part {
            GrowthPart::Joining => &[50.0, 70.0, 120.0],
            GrowthPart::Uncapped => &[70.0],
            GrowthPart::Scaling => return stores.map(|stores| (stores, None)).collect(),
        };
        let (grown, shares) = (stores.filter(|&stores| stores > FIRST_STORES), self.shares.as_deref().unwrap_or(usual));
        grown.flat_map(|stores| shares.iter().map(move |&share| (stores, Some(share)))).collect()
    }

    fn regions(&self, part: GrowthPart, stores: usize) -> u64 {
        let stores = stores as u64;
        self.regions.unwrap_or(match part {
            GrowthPart::Uncapped => 1,
            GrowthPart::Scaling => 24 * stores,
            GrowthPart::Joining => 4 * stores,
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
        let cap = InitialCapacity { bears };
        for (stores, share_percent) in self.plan.cells(part) {
            let row = GrowthRow { share_percent, cap, ..GrowthRow::new(part, stores, RebalanceReport::default()) };
            let label = row.label();
            eprintln!("{}: starting {label}", part.name());
            let measured = match part {
                GrowthPart::Scaling => scaling::run(self, part, stores, tell).await,
                GrowthPart::Joining | GrowthPart::Uncapped => joining::run(self, row).await.map(&mut *tell),
            };
            measured.with_context(|| format!("with {label}"))?;
        }
        Ok(())
    }

    /// Bound in this order, the cluster is dropped before its directory.
    async fn start(self, setup: ClusterSetup) -> anyhow::Result<(TempDir, ProcessCluster)> {
        let dir = tempfile::tempdir_in(self.dir)?;
        let cluster = ProcessCluster::start_with_stores(self.binary, &setup, dir.path()).await?;
        Ok((dir, cluster))
    }
}

/// The runner has its own runtime for each thread, and blocks.
async fn generate(load: runner::RunPlan) -> anyhow::Result<RunReport> {
    let run = move || runner::run(&load, &ProgressBar::hidden());
    tokio::task::spawn_blocking(run).await.context("the load generator panicked")?
}
