//! Compares two systems side by side on one machine, with the same work.
//!
//! 1. Both clusters run all the time and hold the same keys, so each is affected equally by the other's background work.
//! 2. A row is one workload with one number of clients. It is measured on A, then on B, and the other way round in the next round; a round
//!    does this with every row. So anything else that happens on the machine affects both sides, and rows can also be compared with each
//!    other.
//! 3. The ratio that counts is that of the servers' CPU time for an operation: it depends less on the machine and on the client than speed,
//!    the second one. Both are above 1 if the first side is better. They are medians of the rounds' ratios, shown with the lowest and the
//!    highest.
//! 4. Each round begins with another member. It matters which member leads if there are fewer connections than members, so such a row is
//!    measured equally often at each.
//! 5. Memory and disk usage are read after loading, at the end, and after the restarts, which come last.
//!
//! These long rounds include flushes and compactions, but vary with the machine's speed. `bursts` resolves small differences.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use serde::Serialize;

use crate::admin::AdminEndpoint;
use crate::cluster::{Binary, ClusterSetup, ProcessCluster};
use crate::keys::{Distribution, KeySpace};
use crate::loader::Loader;
use crate::measure::{Benchmark, FILLERS};
use crate::progress;
use crate::report::RunReport;
use crate::runner::RunPlan;
use crate::watch::ShapeChange;
use crate::workload::Workload;

mod bursts;
pub mod chart;
pub(crate) mod layout;
mod restart;
mod row;
pub mod sizes;
pub mod table;
pub mod thread_roles;

pub use bursts::ConfidenceInterval;
pub use row::{ALL, ALL_KEYS, CompareRow, RatioMetric, RowWorkload};

/// What to compare.
#[derive(Debug, Clone)]
pub struct CompareOptions {
    /// Names of the two sides.
    pub names: [String; 2],
    /// Their programs. The ratio is the first one's value divided by the second one's.
    pub binaries: [Binary; 2],
    /// How the two clusters are set up.
    pub setups: [ClusterSetup; 2],
    pub rows: Vec<CompareRow>,
    /// Measures in alternating bursts, on new clusters in every round.
    pub bursts: bool,
    /// How often each row is measured on each side, at least.
    pub rounds: usize,
    /// Duration of a measurement; if there is none, it depends on the row.
    pub duration: Option<Duration>,
    /// Warm-up time before each measurement.
    pub warmup: Duration,
    /// If set, separate stores get no fixed layout. Their schedulers keep running, and have this long under the first row's load before
    /// anything is measured.
    pub settle: Option<Duration>,
    /// Keys and value size, loaded on both sides before the first row.
    pub keys: KeySpace,
    /// TCP connections of the client.
    pub connections: usize,
    /// Threads of the client; if there is no number, it depends on the row.
    pub threads: Option<usize>,
    /// Seed of keys and values.
    pub seed: u64,
    /// Changes to the default shape of watches.
    pub shape: ShapeChange,
}

impl CompareOptions {
    /// Fails before anything is started if a row is impossible.
    pub fn check(&self) -> anyhow::Result<()> {
        let creates = self.rows.iter().any(|row| match row.workload {
            RowWorkload::Measure(Benchmark::Operations(workload)) => workload.creates_files(),
            _ => false,
        });
        for row in &self.rows {
            if self.bursts {
                row.burst_workload()?;
            }
            let counts_keys = matches!(row.workload, RowWorkload::Measure(Benchmark::Operations(Workload::Range(_))));
            anyhow::ensure!(!(creates && counts_keys), "{row} counts keys, and create adds some: use separate runs");
            anyhow::ensure!(
                row.workload != RowWorkload::Restart || self.braid_stores().is_none(),
                "{row} restarts servers: measure it without --braid-stores"
            );
        }
        let members = self.setups.iter().map(|setup| setup.members).min().unwrap_or(0);
        self.rows.iter().try_for_each(|row| row.check(row.keys(self.keys.count), members))
    }

    /// The number of braid's stores, if they are separate processes.
    fn braid_stores(&self) -> Option<usize> {
        self.setups.iter().find_map(|setup| setup.role_counts).map(|[_, _, stores]| stores)
    }

    /// How often a row is measured on each side. With fewer connections than members, that is equally often at each member.
    fn rounds(&self, row: CompareRow) -> usize {
        let members = self.setups[0].members;
        match !self.bursts && row.workload != RowWorkload::Restart && row.load().0.min(self.connections) < members {
            true => self.rounds.next_multiple_of(members),
            false => self.rounds,
        }
    }

    /// Duration of a row's measurements.
    fn duration(&self, row: CompareRow) -> Duration {
        self.duration.unwrap_or(if row.writes() && !self.bursts { WRITING } else { READING })
    }

    /// Threads of the client for a row.
    fn threads(&self, row: CompareRow) -> usize {
        self.threads.unwrap_or(if self.is_light(row) { cpus().div_ceil(LIGHT_SHARE) } else { cpus() })
    }

    /// Whether the cheap client runs a row. It knows neither TLS nor users, and both sides must have the same client.
    fn is_light(&self, row: CompareRow) -> bool {
        row.is_light() && self.setups.iter().all(|setup| !setup.secure)
    }
}

/// How long a cluster may take to respond.
pub(crate) const READY: Duration = Duration::from_secs(60);

/// Duration of a measurement during which keys change: long enough for the servers to clean up behind the writes (flushes, compactions).
const WRITING: Duration = Duration::from_secs(30);
/// Duration of any other measurement.
const READING: Duration = Duration::from_secs(4);

/// The cheap client has one thread for this many CPUs: the more connections a thread has, the more requests it sends and receives at once.
const LIGHT_SHARE: usize = 4;

/// Transactions in flight while keys are loaded.
const BULK_FILLERS: usize = 8;

fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The results.
#[derive(Debug, Clone, Serialize)]
pub struct CompareReport {
    /// CPUs that clients and servers shared.
    pub cpus: usize,
    /// Members of each cluster.
    pub members: usize,
    /// If set, braid has this many stores behind a proxy, and `members` replicas of each region.
    pub braid_stores: Option<usize>,
    /// Measured in alternating bursts.
    pub bursts: bool,
    /// Number of keys loaded before.
    pub keys: u64,
    pub value_bytes: usize,
    /// The two systems.
    pub sides: [ComparedSystem; 2],
    /// Both sides are the same program with the same settings, so all differences are noise.
    pub same: bool,
    /// The rows in the order in which they were measured.
    pub rows: Vec<RowOutcome>,
}

impl CompareReport {
    /// The shape of the clusters, for headings.
    fn shape(&self) -> String {
        match self.braid_stores {
            Some(stores) => format!("{} replicas, braid on {stores} stores behind a proxy", self.members),
            None => format!("{} members each", self.members),
        }
    }

    /// Operations that failed or never ended, in all runs.
    pub fn failed(&self) -> u64 {
        self.rows.iter().flat_map(|row| row.rounds.iter().flatten()).map(|run| run.failed() + run.unfinished).sum()
    }
}

/// One system.
#[derive(Debug, Clone, Serialize)]
pub struct ComparedSystem {
    pub name: String,
    /// Its version output.
    pub version: String,
    /// Keys loaded per second; the clusters are loaded one after the other.
    pub load_puts_per_second: f64,
    /// Memory and disk usage after the keys were loaded.
    pub loaded: ClusterFootprint,
    /// Memory and disk usage at the end.
    pub end: ClusterFootprint,
    /// Memory and disk usage after its members were restarted, if they were.
    pub restarted: Option<ClusterFootprint>,
}

/// Usage of all members of a cluster together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct ClusterFootprint {
    pub resident_bytes: u64,
    /// Disk space of the data dirs.
    pub disk_bytes: u64,
    /// The part of it that has been written. The rest is only reserved, such as etcd's next log file.
    pub written_bytes: u64,
}

impl ClusterFootprint {
    fn of(cluster: &ProcessCluster) -> anyhow::Result<Self> {
        Ok(Self {
            resident_bytes: cluster.resident_bytes()?,
            disk_bytes: cluster.disk_bytes()?,
            written_bytes: cluster.written_bytes()?,
        })
    }
}

/// One row's measurements.
#[derive(Debug, Clone, Serialize)]
pub struct RowOutcome {
    /// The row's name on the command line.
    pub row: String,
    /// Which speed the ratio compares.
    pub yardstick: RatioMetric,
    /// Medians of both sides.
    pub medians: [Medians; 2],
    /// How many times less CPU time the first side's servers take for an operation.
    pub times_less_server_cpu: Ratio,
    /// How many times as fast the first side is.
    pub ratio: Ratio,
    /// The ratio of the servers' CPU time for each operation, first side to second side.
    pub server_cpu_ratio: Ratio,
    /// The same with a confidence interval, after at least two rounds of bursts.
    pub server_cpu_interval: Option<ConfidenceInterval>,
    /// Every measurement: by round, then by side.
    pub rounds: Vec<[RunReport; 2]>,
}

/// Medians over the rounds of one row on one side.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Medians {
    pub operations_per_second: f64,
    /// Half of the operations were at least this fast, in microseconds.
    pub p50_us: f64,
    /// 99 of 100 operations were at least this fast, in microseconds.
    pub p99_us: f64,
    /// CPU time of all servers for each operation.
    pub server_cpu_us_per_operation: f64,
    /// CPU time of the client for each operation.
    pub client_cpu_us_per_operation: f64,
    /// CPU time of all servers for each operation by role, as far as thread names show it.
    pub server_cpu_us_by_role: BTreeMap<&'static str, f64>,
}

/// Ratios of the rounds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Ratio {
    pub median: f64,
    /// The lowest.
    pub min: f64,
    /// The highest.
    pub max: f64,
}

/// Starts both clusters in a directory and measures every row. Blocks, and must not be called inside a runtime. `tell` receives a text for
/// each step.
pub fn run(options: &CompareOptions, dir: &Path, tell: impl FnMut(&str)) -> anyhow::Result<CompareReport> {
    options.check()?;
    if options.bursts { bursts::run(options, dir, tell) } else { run_on_pair(options, dir, tell) }
}

fn run_on_pair(options: &CompareOptions, dir: &Path, mut tell: impl FnMut(&str)) -> anyhow::Result<CompareReport> {
    // A build may replace the files during the run.
    let versions = [describe(options, 0)?, describe(options, 1)?];
    let same = options.setups[0] == options.setups[1] && options.binaries[0].is_same_as(&options.binaries[1])?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut clusters = Vec::new();
    let mut loaded = Vec::new();
    for (side, name) in options.names.iter().enumerate() {
        let cluster = start(options, side, dir, &runtime)?;
        tell(&format!("{name}: {} members are ready", cluster.members.len()));
        clusters.push(cluster);
    }
    for (cluster, name) in clusters.iter().zip(&options.names) {
        let filled = runtime.block_on(fill(options, cluster, name))?;
        tell(&format!("{name}: {} keys loaded, {filled:.0} puts/s", options.keys.count));
        loaded.push((filled, ClusterFootprint::of(cluster)?));
        runtime.block_on(options.keys.read_all(&cluster.endpoints()))?;
    }
    let (restarts, measures): (Vec<_>, Vec<_>) =
        (0..options.rows.len()).partition(|&number| options.rows[number].workload == RowWorkload::Restart);
    for &number in &measures {
        for cluster in &clusters {
            if let RowWorkload::Measure(measure) = options.rows[number].workload {
                runtime.block_on(measure.fill(&plan(options, options.rows[number], 0, cluster)))?;
            }
        }
    }
    for (cluster, name) in clusters.iter().zip(&options.names).filter(|(cluster, _)| cluster.has_separate_roles()) {
        if let Some(duration) = options.settle {
            let layout = settle(options, cluster, duration, &runtime).with_context(|| format!("settling {name}"))?;
            tell(&format!("{name}: after {duration:?} of load, {layout}"));
        }
    }
    let mut rounds = vec![Vec::new(); options.rows.len()];
    for round in 1..=options.rows.iter().map(|&row| options.rounds(row)).max().unwrap_or(0) {
        for &number in measures.iter().filter(|&&number| round <= options.rounds(options.rows[number])) {
            rounds[number].push(measure(options, options.rows[number], round, &clusters, &mut tell)?);
        }
    }
    let end = [ClusterFootprint::of(&clusters[0])?, ClusterFootprint::of(&clusters[1])?];
    for round in 1..=options.rounds {
        for &number in &restarts {
            let row = options.rows[number];
            let mut side = |cluster: &mut ProcessCluster, name: &str| -> anyhow::Result<RunReport> {
                let report = runtime.block_on(restart::measure(cluster, row.number, options.keys.count))?;
                tell(&format!("{row} {round}/{} {name}: {:.2} s", options.rounds, report.seconds));
                Ok(report)
            };
            let [a, b] = &mut clusters[..] else { unreachable!("two clusters were started") };
            rounds[number].push([side(a, &options.names[0])?, side(b, &options.names[1])?]);
        }
    }
    let rows = options.rows.iter().zip(rounds).map(|(&row, rounds)| summarize(row, rounds));
    let side = |number: usize| -> anyhow::Result<ComparedSystem> {
        Ok(ComparedSystem {
            name: options.names[number].clone(),
            version: versions[number].clone(),
            load_puts_per_second: loaded[number].0,
            loaded: loaded[number].1,
            end: end[number],
            restarted: if restarts.is_empty() { None } else { Some(ClusterFootprint::of(&clusters[number])?) },
        })
    };
    Ok(CompareReport {
        cpus: cpus(),
        members: options.setups[0].members,
        braid_stores: options.braid_stores(),
        bursts: options.bursts,
        keys: options.keys.count,
        value_bytes: options.keys.value_bytes,
        sides: [side(0)?, side(1)?],
        same,
        rows: rows.collect(),
    })
}

/// Starts a side's cluster below `dir`, and waits until it is ready.
fn start(
    options: &CompareOptions,
    side: usize,
    dir: &Path,
    runtime: &tokio::runtime::Runtime,
) -> anyhow::Result<ProcessCluster> {
    let home = dir.join(&options.names[side]);
    std::fs::create_dir(&home).with_context(|| format!("cannot create the directory {}", home.display()))?;
    let mut cluster = ProcessCluster::start(&options.binaries[side], &options.setups[side], &home)?;
    runtime.block_on(cluster.ready(READY))?;
    // The client of a secure cluster may not move leaders.
    let is_open = options.setups.iter().all(|setup| !setup.secure);
    if options.settle.is_none() && (cluster.has_separate_roles() || options.bursts && is_open) {
        runtime.block_on(layout::arrange(&mut cluster))?;
    }
    Ok(cluster)
}

/// Runs the first row's load for `duration`, so that the schedulers can react to it. Returns a description of the resulting layout.
fn settle(
    options: &CompareOptions,
    cluster: &ProcessCluster,
    duration: Duration,
    runtime: &tokio::runtime::Runtime,
) -> anyhow::Result<String> {
    let row = *options.rows.first().context("there is no row")?;
    let RowWorkload::Measure(workload) = row.workload else { anyhow::bail!("{row} is no load") };
    let load = RunPlan { warmup: Duration::ZERO, duration, ..plan(options, row, 0, cluster) };
    let bar = progress::timing(&format!("settling under {row}"), duration);
    workload.run(&load, options.shape, &bar)?;
    bar.finish_and_clear();
    let stores =
        runtime.block_on(async { AdminEndpoint::connect(&cluster.members[0].client).await?.stores().await })?;
    let (replicas, leaders): (Vec<_>, Vec<_>) = stores.iter().map(|store| (store.replicas, store.leaders)).unzip();
    Ok(format!("the stores have {replicas:?} replicas and {leaders:?} leaders"))
}

/// A side's version. If both sides are the same system, also its path, because the versions may be equal.
fn describe(options: &CompareOptions, side: usize) -> anyhow::Result<String> {
    let binary = &options.binaries[side];
    let mut text = binary.version()?;
    if options.binaries[0].system == options.binaries[1].system {
        text += &format!(", {}", binary.path.display());
    }
    Ok(text)
}

async fn fill(options: &CompareOptions, cluster: &ProcessCluster, name: &str) -> anyhow::Result<f64> {
    let loader = |clients| Loader::spread(&cluster.endpoints(), clients);
    let bar = progress::counting(&format!("filling {name}"), options.keys.count);
    let loaded = match options.bursts {
        true => options.keys.fill_in_bulk(&loader(BULK_FILLERS), options.seed, &bar).await?,
        false => options.keys.fill(&loader(FILLERS), options.seed, &bar).await?,
    };
    bar.finish_and_clear();
    Ok(loaded.puts_per_second)
}

/// Measures one row once on each side, and on the second one first in every other round.
fn measure(
    options: &CompareOptions,
    row: CompareRow,
    round: usize,
    clusters: &[ProcessCluster],
    tell: &mut impl FnMut(&str),
) -> anyhow::Result<[RunReport; 2]> {
    if options.bursts {
        return bursts::measure(options, row, clusters, tell);
    }
    let RowWorkload::Measure(workload) = row.workload else { anyhow::bail!("{row} is not measured in a round") };
    let mut side = |cluster: &ProcessCluster, name: &str| -> anyhow::Result<RunReport> {
        let bar = progress::timing(&format!("{row} {name}"), options.duration(row));
        let report = workload.run(&plan(options, row, round as u64, cluster), options.shape, &bar);
        let report = report.with_context(|| format!("{row} on {name}"))?;
        bar.finish_and_clear();
        let (rate, p50) = (report.operations_per_second, report.latency.p50_us / 1e3);
        let (cpu, rounds) = (server_cpu(&report), options.rounds(row));
        tell(&format!("{row} {round}/{rounds} {name}: {cpu:.1} µs of server CPU/op, {rate:.0}/s, p50 {p50:.2} ms"));
        Ok(report)
    };
    let [a, b] = [0, 1].map(|number| (&clusters[number], &options.names[number]));
    if round % 2 == 1 {
        return Ok([side(a.0, a.1)?, side(b.0, b.1)?]);
    }
    let second = side(b.0, b.1)?;
    Ok([side(a.0, a.1)?, second])
}

/// CPU time of all servers for each operation; NaN if it was not measured.
fn server_cpu(report: &RunReport) -> f64 {
    report.server_cpu_us_per_operation.unwrap_or(f64::NAN)
}

fn plan(options: &CompareOptions, row: CompareRow, round: u64, cluster: &ProcessCluster) -> RunPlan {
    let (clients, rate) = row.load();
    let mut endpoints = cluster.endpoints();
    let first = round as usize % endpoints.len();
    endpoints.rotate_left(first);
    RunPlan {
        workload: Workload::Put,
        endpoints,
        clients,
        connections: options.connections,
        threads: options.threads(row),
        warmup: options.warmup,
        duration: options.duration(row),
        rate,
        keys: KeySpace { count: row.keys(options.keys.count), ..options.keys.clone() },
        distribution: Distribution::Uniform,
        // Both sides get the same keys in a round, and different ones in the next.
        seed: options.seed.wrapping_add(round),
        servers: cluster.pids(),
        light: options.is_light(row),
    }
}

fn summarize(row: CompareRow, rounds: Vec<[RunReport; 2]>) -> RowOutcome {
    let medians = |side: usize| {
        let of = |figure: fn(&RunReport) -> f64| median(rounds.iter().map(|round| figure(&round[side])).collect());
        Medians {
            operations_per_second: of(|report| report.operations_per_second),
            p50_us: of(|report| report.latency.p50_us),
            p99_us: of(|report| report.latency.p99_us),
            server_cpu_us_per_operation: of(server_cpu),
            client_cpu_us_per_operation: of(|report| report.client_cpu_us_per_operation),
            server_cpu_us_by_role: roles_of(rounds.iter().map(|round| &round[side])),
        }
    };
    let ratios = |of: fn(&RunReport, &RunReport) -> f64| Ratio::of(rounds.iter().map(|[a, b]| of(a, b)).collect());
    let ratio = match row.ratio_metric() {
        RatioMetric::Throughput => ratios(|a, b| a.operations_per_second / b.operations_per_second),
        RatioMetric::Latency => ratios(|a, b| b.latency.p50_us / a.latency.p50_us),
        RatioMetric::Tail => ratios(|a, b| b.latency.p99_us / a.latency.p99_us),
    };
    RowOutcome {
        row: row.to_string(),
        yardstick: row.ratio_metric(),
        medians: [medians(0), medians(1)],
        times_less_server_cpu: ratios(|a, b| server_cpu(b) / server_cpu(a)),
        ratio,
        server_cpu_interval: None,
        server_cpu_ratio: ratios(|a, b| server_cpu(a) / server_cpu(b)),
        rounds,
    }
}

/// Medians over rounds for each role. A role that did nothing in a round counts as 0 there.
fn roles_of<'a>(reports: impl Iterator<Item = &'a RunReport>) -> BTreeMap<&'static str, f64> {
    let rounds: Vec<_> = reports.map(|report| thread_roles::by_role(&report.server_cpu_us_by_threads)).collect();
    let of = |role| median(rounds.iter().map(|round| round.get(role).copied().unwrap_or(0.0)).collect());
    let all = thread_roles::ROLES.into_iter().map(|role| (role, of(role)));
    all.filter(|(_, time)| *time > 0.0).collect()
}

impl Ratio {
    fn of(ratios: Vec<f64>) -> Self {
        Self {
            min: ratios.iter().copied().fold(f64::INFINITY, f64::min),
            max: ratios.iter().copied().fold(f64::NEG_INFINITY, f64::max),
            median: median(ratios),
        }
    }
}

/// The middle value, or the mean of the two middle ones.
pub(crate) fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    let middle = figures.len() / 2;
    match figures.len() {
        0 => f64::NAN,
        count if count % 2 == 1 => figures[middle],
        _ => f64::midpoint(figures[middle - 1], figures[middle]),
    }
}

/// All errors of a row by side and text, for the table's notes.
fn errors(row: &RowOutcome, side: usize) -> BTreeMap<&str, u64> {
    let mut sum = BTreeMap::new();
    for (text, count) in row.rounds.iter().flat_map(|round| &round[side].errors) {
        *sum.entry(text.as_str()).or_default() += count;
    }
    sum
}

#[cfg(test)]
mod tests;
