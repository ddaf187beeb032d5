//! The same rows at several sizes of the data, each on new clusters. Besides CPU time, this counts what braid does for an operation.

use std::fmt::{self, Write as _};
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use anyhow::Context as _;
use serde::Serialize;
use tokio::runtime::Runtime;

use super::chart::{self, RatioBar};
use super::{
    BULK_FILLERS, CompareOptions, CompareRow, Ratio, RowWorkload, cpus, describe, median, plan, server_cpu, start,
};
use crate::cluster::{ProcessCluster, System};
use crate::loader::Loader;
use crate::markdown::table_header;
use crate::metrics::ScrapedMetrics;
use crate::progress;
use crate::report::{CpuPerOp, RunReport};
use crate::resources::until_quiet;
use crate::runner::RunPlan;

/// The usual sizes, and the usual rows for them.
pub const SIZES: &str = "30000000:alone,5000000,100000/1000,100000/24,100000";
/// See [`SIZES`].
pub const ROWS: &str = "put:64,put:256,txn:256,get:256";

/// The metrics of entries, syncs and raft messages.
const COUNTERS: [&str; 3] =
    ["braid_raft_proposals_total", "etcd_disk_wal_fsync_duration_seconds_count", "braid_raft_messages_sent_total"];

/// One size of the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct DatasetSize {
    /// Keys that are loaded.
    pub keys: u64,
    /// Regions that braid begins with. It splits them as they grow.
    pub regions: u64,
    /// Only the first side is measured, without a quota.
    pub alone: bool,
}

impl FromStr for DatasetSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers = text.strip_suffix(":alone").unwrap_or(text);
        let (keys, regions) = numbers.split_once('/').unwrap_or((numbers, "1"));
        match (keys.parse(), regions.parse()) {
            (Ok(keys), Ok(regions)) if (1..=keys).contains(&regions) => {
                Ok(Self { keys, regions, alone: numbers != text })
            }
            _ => Err(format!(
                "{text:?}: a size is KEYS or KEYS/REGIONS, with at least one key for each region, and may end in :alone"
            )),
        }
    }
}

impl fmt::Display for DatasetSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.keys {
            keys if keys.is_multiple_of(1_000_000) => write!(f, "{}M keys", keys / 1_000_000)?,
            keys if keys.is_multiple_of(1_000) => write!(f, "{}k keys", keys / 1_000)?,
            keys => write!(f, "{keys} keys")?,
        }
        if self.regions > 1 { write!(f, ", {} regions", self.regions) } else { Ok(()) }
    }
}

/// One measurement of one side.
#[derive(Debug, Clone, Serialize)]
pub struct SizeRun {
    /// What the client saw, and CPU times.
    pub report: RunReport,
    /// For each operation, in all members: entries, syncs, raft messages, and bytes read from files.
    pub counts: [f64; 4],
    /// Memory of a member afterwards.
    pub resident_bytes: u64,
}

/// One row at one size.
#[derive(Debug, Clone, Serialize)]
pub struct SizeCell {
    pub size: DatasetSize,
    /// The row's name.
    pub row: String,
    /// By side, then by round.
    pub runs: Vec<Vec<SizeRun>>,
}

impl SizeCell {
    /// The second side's figure divided by the first one's.
    fn ratio(&self, figure: fn(&RunReport) -> f64) -> Option<Ratio> {
        let rounds = self.runs[0].iter().zip(self.runs.get(1)?);
        Some(Ratio::of(rounds.map(|(a, b)| figure(&b.report) / figure(&a.report)).collect()))
    }

    fn medians(&self, sides: usize, digits: usize, figure: impl Fn(&SizeRun) -> f64) -> String {
        let text = |runs: &Vec<SizeRun>| format!("{:.digits$}", median(runs.iter().map(&figure).collect()));
        self.runs.iter().take(sides).map(text).collect::<Vec<_>>().join(" / ")
    }
}

/// The results.
#[derive(Debug, Clone, Serialize)]
pub struct SizesReport {
    /// The programs and the machine.
    pub about: String,
    /// By size, then by row.
    pub cells: Vec<SizeCell>,
}

impl SizesReport {
    /// Operations that failed or never ended.
    pub fn failed(&self) -> u64 {
        let runs = self.cells.iter().flat_map(|cell| cell.runs.iter().flatten());
        runs.map(|run| run.report.failed() + run.report.unfinished).sum()
    }

    /// The table.
    pub fn markdown(&self) -> String {
        let titles = "data | row | times less CPU (min..max) | CPU µs/op | ops/s | p99 ms | MiB of a member | entries | syncs \
                      | messages | bytes read";
        let mut text = format!("{}\n\n{}\n", self.about, table_header(2, titles));
        for cell in &self.cells {
            let ratio = cell.ratio(server_cpu).map_or_else(|| "–".to_owned(), super::table::spread);
            let both = [
                cell.medians(2, 0, |run| server_cpu(&run.report)),
                cell.medians(2, 0, |run| run.report.operations_per_second),
                cell.medians(2, 0, |run| run.report.latency.p99_us / 1e3),
                cell.medians(2, 0, |run| (run.resident_bytes >> 20) as f64),
            ];
            let counts =
                [(0, 2), (1, 2), (2, 2), (3, 0)].map(|(at, digits)| cell.medians(1, digits, |run| run.counts[at]));
            _ = writeln!(
                text,
                "| {} | {} | {ratio} | {} | {} |",
                cell.size,
                cell.row,
                both.join(" | "),
                counts.join(" | ")
            );
        }
        text + "\nMedians of the rounds. The last four columns count for one operation, in all members of the first side.\n"
    }

    /// The chart of the cells that have two sides.
    pub fn chart(&self) -> String {
        let bar = |cell: &SizeCell| {
            let speed = cell.ratio(|report| report.operations_per_second.recip())?.median;
            let name = format!("{}, {}", cell.size, cell.row);
            Some(RatioBar { name, cpu: cell.ratio(server_cpu)?, speed, note: "" })
        };
        let bars: Vec<RatioBar> = self.cells.iter().filter_map(bar).collect();
        chart::svg("CPU time of the servers for an operation, and speed, by the size of the data", &self.about, &bars)
    }
}

/// Measures the rows of `options` at each size. Blocks, and must not be called inside a runtime.
pub fn run(
    options: &CompareOptions,
    sizes: &[DatasetSize],
    dir: &Path,
    mut tell: impl FnMut(&str),
) -> anyhow::Result<SizesReport> {
    anyhow::ensure!(
        options.rows.iter().all(|row| row.workload != RowWorkload::Restart),
        "--sizes has no restarts: use --keys for them"
    );
    let all: Vec<CompareOptions> = sizes.iter().map(|size| options_at(options, *size)).collect::<Result<_, _>>()?;
    let (a, b, members) = (describe(options, 0)?, describe(options, 1)?, options.setups[0].members);
    let bytes = options.keys.value_bytes;
    let about =
        format!("{a} / {b}: {members} members each, values of {bytes} bytes, {} CPUs shared with the client", cpus());
    let mut cells = Vec::new();
    for (size, options) in sizes.iter().zip(all) {
        let home = tempfile::tempdir_in(dir)?;
        cells.extend(at_size(&options, *size, home.path(), &mut tell).with_context(|| format!("with {size}"))?);
    }
    Ok(SizesReport { about, cells })
}

fn options_at(options: &CompareOptions, size: DatasetSize) -> anyhow::Result<CompareOptions> {
    let mut options = options.clone();
    options.keys.count = size.keys;
    for (setup, _) in
        options.setups.iter_mut().zip(&options.binaries).filter(|(_, binary)| binary.system == System::Braid)
    {
        setup.flags.extend(options.keys.split_flags(size.regions));
        if size.alone {
            setup.quota_bytes = 0;
        }
    }
    options.keys.check()?;
    options.check()?;
    Ok(options)
}

fn at_size(
    options: &CompareOptions,
    size: DatasetSize,
    dir: &Path,
    tell: &mut impl FnMut(&str),
) -> anyhow::Result<Vec<SizeCell>> {
    let (runtime, sides) = (Runtime::new()?, if size.alone { 1 } else { 2 });
    let mut clusters = Vec::new();
    for (side, name) in options.names.iter().enumerate().take(sides) {
        let cluster = start(options, side, dir, &runtime)?;
        let (loader, bar) = (
            Loader::spread(&cluster.endpoints(), BULK_FILLERS),
            progress::counting(&format!("filling {name}"), size.keys),
        );
        let loaded = runtime.block_on(options.keys.fill_in_bulk(&loader, options.seed, &bar))?;
        bar.finish_and_clear();
        tell(&format!("{size}: {name} has loaded them in {:.0} s", loaded.seconds));
        runtime.block_on(options.keys.read_all(&cluster.endpoints()))?;
        // A round that does not count, in which both sides adapt to the load.
        if let Some(first) = options.rows.first() {
            measure(options, *first, 0, &cluster, &runtime)?;
        }
        clusters.push(cluster);
    }
    let cell = |row: &CompareRow| SizeCell { size, row: row.to_string(), runs: vec![Vec::new(); sides] };
    let mut cells: Vec<SizeCell> = options.rows.iter().map(cell).collect();
    for round in 1..=options.rounds {
        for (row, cell) in options.rows.iter().zip(&mut cells) {
            for side in (0..sides).map(|side| (side + round) % sides) {
                let run = measure(options, *row, round, &clusters[side], &runtime)?;
                let (name, cpu) = (&options.names[side], server_cpu(&run.report));
                tell(&format!("{size}, {row} {round}/{} {name}: {cpu:.1} µs of server CPU/op", options.rounds));
                cell.runs[side].push(run);
            }
        }
    }
    Ok(cells)
}

fn measure(
    options: &CompareOptions,
    row: CompareRow,
    round: usize,
    cluster: &ProcessCluster,
    runtime: &Runtime,
) -> anyhow::Result<SizeRun> {
    let RowWorkload::Measure(workload) = row.workload else { anyhow::bail!("{row} is not measured in a round") };
    // The counts would include a warm-up. Each row has other keys, so that it does not find those of the row before in a cache.
    let seed = options.seed
        + (round * options.rows.len() + options.rows.iter().take_while(|other| **other != row).count()) as u64;
    let plan = RunPlan { warmup: Duration::ZERO, seed, ..plan(options, row, round as u64, cluster) };
    if !row.is_light() {
        runtime.block_on(workload.fill(&plan))?;
    }
    let (before, bar) = (runtime.block_on(counts(cluster))?, progress::timing(&row.to_string(), plan.duration));
    let mut report = workload.run(&plan, options.shape, &bar).with_context(|| row.to_string())?;
    bar.finish_and_clear();
    if row.writes() {
        let more = CpuPerOp::new(&runtime.block_on(until_quiet(&cluster.pids()))?, report.operations);
        report.server_cpu_us_per_operation = Some(server_cpu(&report) + more.servers.unwrap_or(f64::NAN));
        for (threads, time) in more.groups {
            *report.server_cpu_us_by_threads.entry(threads).or_default() += time;
        }
    }
    let after = runtime.block_on(counts(cluster))?;
    let counts =
        std::array::from_fn(|at| after[at].saturating_sub(before[at]) as f64 / report.operations.max(1) as f64);
    Ok(SizeRun { report, counts, resident_bytes: cluster.resident_bytes()? / cluster.members.len() as u64 })
}

async fn counts(cluster: &ProcessCluster) -> anyhow::Result<[u64; 4]> {
    let mut sums = [0; 4];
    for (endpoint, pid) in cluster.endpoints().iter().zip(cluster.pids()) {
        let page = ScrapedMetrics::read(endpoint).await?;
        sums.iter_mut().zip(COUNTERS).for_each(|(sum, name)| *sum += page.sum(name));
        // braid takes from its sockets with another call than `read`, so this counts files.
        sums[3] += crate::resources::bytes_read(pid)?;
    }
    Ok(sums)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_or_refused() {
        assert_eq!("500/24:alone".parse(), Ok(DatasetSize { keys: 500, regions: 24, alone: true }));
        assert!(SIZES.split(',').all(|size| size.parse::<DatasetSize>().is_ok()));
        for bad in ["", "0", "5/0", "5/6", "5/", "5m", "5:alone/2", "-1", "99999999999999999999"] {
            assert!(bad.parse::<DatasetSize>().unwrap_err().contains("KEYS/REGIONS"), "{bad}");
        }
    }

    #[test]
    fn a_side_alone_has_figures_but_no_ratio_and_no_bar() {
        let run = |cpu| {
            let report = RunReport {
                server_cpu_us_per_operation: Some(cpu),
                operations_per_second: 9.0,
                ..RunReport::default()
            };
            vec![SizeRun { report, counts: [0.5, 0.25, 2.0, 4096.0], resident_bytes: 7 << 20 }]
        };
        let cell = |size: &str, runs| SizeCell { size: size.parse().unwrap(), row: "put:64".into(), runs };
        let cells = vec![cell("30000000:alone", vec![run(90.0)]), cell("1000/24", vec![run(100.0), run(250.0)])];
        let report = SizesReport { about: String::new(), cells };
        let (table, chart) = (report.markdown(), report.chart());
        assert!(table.contains("| 30M keys | put:64 | – | 90 | 9 | 0 | 7 | 0.50 | 0.25 | 2.00 | 4096 |"), "{table}");
        assert!(table.contains("| 1k keys, 24 regions | put:64 | 2.50 (2.50..2.50) | 100 / 250 |"), "{table}");
        assert!(chart.contains("1k keys, 24 regions, put:64") && !chart.contains("30M"));
    }
}
