//! `loadtest run growth`: what more stores gain, and what they cost.

use std::path::PathBuf;

use clap::Args;

use super::cluster_args::{StartClusterArgs, seconds};
use super::threads;
use crate::command::{OutputFormatArgs, write};
use crate::keys::KeySpace;
use crate::scale::growth::{GrowthBench, GrowthPart, GrowthPlan, GrowthRow, ScalingLoad, ScalingPlan, chart, table};
use crate::scale::unless_interrupted;

/// Keys without `--keys`.
const KEYS: u64 = 50_000;
const DILATED_KEYS_PER_STORE: u64 = 2_400;

/// Shown by `run growth --help`.
const AFTER: &str = "Time dilation needs x86-64, a C compiler (`cc`) and a dynamically linked braid.

Examples:
  loadtest run growth --chart scaling.svg
  loadtest run growth --stores 3,24 --workloads put,watched-put --rounds 3
  loadtest run growth --stores 3,24 --workloads get,put --dilation 240
  loadtest run growth --parts joining --shares 70";

/// Flags of `run growth`.
#[derive(Debug, Args)]
#[command(after_help = AFTER)]
pub struct GrowthArgs {
    #[command(flatten)]
    started: StartClusterArgs,
    /// Parts to measure [default: scaling; with --shares: joining]
    #[arg(long, value_name = "NAME,..", value_delimiter = ',')]
    parts: Vec<GrowthPart>,
    /// Numbers of stores, measured one after the other [default: see --parts]
    #[arg(long, value_name = "N,..", value_delimiter = ',')]
    stores: Option<Vec<usize>>,
    /// Joining, uncapped: loads, in percent of the capacity of three stores [default: see --parts]
    #[arg(long, value_name = "PERCENT,..", value_delimiter = ',')]
    shares: Option<Vec<f64>>,
    /// Number of rounds; the summary shows medians and ranges
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Draw the first part into this SVG file
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
    /// Scaling: the servers' clocks run slower by this times the number of stores; less for puts at a fixed rate
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    dilation_per_store: u16,
    /// Scaling: the same dilation for every number of stores. Repeat with another one to see how much the ratios depend on the model
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..), conflicts_with = "dilation_per_store")]
    dilation: Option<u16>,
    /// Scaling: the dilation while a cluster is set up or idle; raise it if a large one fails to start on a busy machine
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    start_dilation: u16,
    /// Scaling: puts per second of paced-put and watched-put
    #[arg(long, value_name = "N", default_value_t = 2_000.0)]
    rate: f64,
    /// Scaling: how long the cluster is idle before its sockets are counted, on the servers' clocks
    #[arg(long, value_name = "S", default_value_t = 150.0)]
    idle_seconds: f64,
    /// Joining: capacity of three stores, in puts per second [default: measured in each round]
    #[arg(long, value_name = "N")]
    bears: Option<f64>,
    /// Number of regions that each cluster starts with [default: see --parts]
    #[arg(long, value_name = "N")]
    regions: Option<u64>,
    /// Number of keys [default: 50000; for scaling, 2400 for each store]
    #[arg(long, value_name = "N")]
    keys: Option<u64>,
    /// Value size in bytes
    #[arg(long, value_name = "N", default_value_t = 256)]
    value_bytes: usize,
    /// Scaling: workloads to measure [default: all but idle]
    #[arg(long, value_name = "NAME,..", value_delimiter = ',')]
    workloads: Option<Vec<ScalingLoad>>,
    /// Clients for each store, each with one operation in flight [default: 256 for scaling, but 128 creates; else 128]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    clients_per_store: Option<u16>,
    /// Threads of the load generator [default: one for each CPU]
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// Duration of each measurement in real time, and of the load before stores join
    #[arg(long, value_name = "S", default_value_t = 10.0)]
    seconds: f64,
    /// Warm-up time before each measurement, under the same load
    #[arg(long, value_name = "S", default_value_t = 2.0)]
    warmup_seconds: f64,
    /// Rebalance timeout; the load also ends at most this long after the new stores start
    #[arg(long, value_name = "S", default_value_t = 300.0)]
    balance_seconds: f64,
    /// A cluster under load has settled when it has been balanced and unchanged for this long
    #[arg(long, value_name = "S", default_value_t = 25.0)]
    settled_seconds: f64,
}

impl GrowthArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let (binary, dir, plan) = (self.started.binary()?, self.started.create_data_dir()?, self.plan()?);
        let (parts, output) = (self.parts(), self.started.output);
        plan.check(&parts)?;
        let mut rows: Vec<GrowthRow> = Vec::new();
        let mut tell = |row: GrowthRow| {
            let text = table::row(&row, rows.last());
            match output {
                OutputFormatArgs::Human => println!("{text}"),
                OutputFormatArgs::Json => eprintln!("{text}"),
            }
            rows.push(row);
        };
        let bench = GrowthBench { binary: &binary, plan: &plan, dir: dir.path() };
        let ended = unless_interrupted(bench.run(&parts, &mut tell)).await;
        output.print(&rows, |rows| println!("{}", table::summary(rows)))?;
        if let Some(svg) = chart::svg(&rows) {
            write(self.chart.as_deref(), &svg)?;
        }
        ended
    }

    fn parts(&self) -> Vec<GrowthPart> {
        match self.parts.is_empty() {
            false => self.parts.clone(),
            true if self.shares.is_some() => vec![GrowthPart::Joining],
            true => vec![GrowthPart::Scaling],
        }
    }

    fn plan(&self) -> anyhow::Result<GrowthPlan> {
        Ok(GrowthPlan {
            stores: self.stores.clone(),
            shares: self.shares.clone(),
            rounds: self.rounds.into(),
            scaling: ScalingPlan {
                dilation_per_store: self.dilation_per_store.into(),
                same_dilation: self.dilation.map(u32::from),
                start_dilation: self.start_dilation.into(),
                proxies: self.started.proxies.map(usize::from),
                keys_per_store: self.keys.is_none().then_some(DILATED_KEYS_PER_STORE),
                rate: self.rate,
                idle: seconds("--idle-seconds", self.idle_seconds)?,
            },
            bears: self.bears,
            placements: self.started.placements(),
            proxies: self.started.proxies(),
            regions: self.regions,
            keys: KeySpace {
                prefix: "bench/".to_owned(),
                count: self.keys.unwrap_or(KEYS),
                value_bytes: self.value_bytes,
            },
            workloads: self.workloads.clone(),
            clients_per_store: self.clients_per_store.map(usize::from),
            threads: self.threads.unwrap_or_else(threads),
            warmup: seconds("--warmup-seconds", self.warmup_seconds)?,
            duration: seconds("--seconds", self.seconds)?,
            balance_timeout: seconds("--balance-seconds", self.balance_seconds)?,
            settled: seconds("--settled-seconds", self.settled_seconds)?,
            store_flags: self.started.store_flags.clone(),
            seed: self.started.seed,
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::RunSubcommand;
    use super::*;
    use crate::command::{Cli, Command};

    #[test]
    fn scaling_is_the_default_part() {
        assert_eq!(parse(&[]).parts(), [GrowthPart::Scaling]);
        assert_eq!(parse(&["--stores=3,6", "--shares=70"]).parts(), [GrowthPart::Joining]);
        assert_eq!(parse(&["--stores=3,6", "--parts=uncapped"]).parts(), [GrowthPart::Uncapped]);
    }

    fn parse(flags: &[&str]) -> GrowthArgs {
        let cli = Cli::try_parse_from(["loadtest", "run", "growth"].iter().chain(flags)).unwrap();
        let Command::Run(run) = cli.command else { panic!("another command") };
        let Some(RunSubcommand::Growth(growth)) = run.case else { panic!("another case") };
        growth
    }

    fn plan(flags: &[&str]) -> anyhow::Result<GrowthPlan> {
        let growth = parse(flags);
        let plan = growth.plan()?;
        plan.check(&growth.parts()).map(|()| plan)
    }

    #[test]
    fn flags_make_a_plan() {
        let plan = plan(&["--stores", "3,5", "--placements", "3", "--dilation", "240"]).unwrap();
        assert_eq!(plan.scaling.same_dilation, Some(240));
        assert_eq!((plan.stores, plan.placements, plan.clients_per_store), (Some(vec![3, 5]), 3, None));
    }

    #[test]
    fn wrong_flags_are_told_what_would_be_right() {
        for (flags, want) in [
            (&["--rate=0"][..], "--rate"),
            (&["--proxies=1"], "saturated-watch needs at least 2"),
            (&["--keys=100"], "only 100 keys"),
            (&["--seconds=-1"], "--seconds"),
            (&["--shares=70,0"], "--shares"),
            (&["--bears=inf"], "--bears"),
            (&["--parts=uncapped", "--stores=3"], "a number above 3"),
            (&["--parts=joining", "--seconds=0"], "--seconds"),
            (&["--parts=joining", "--stores=6,4"], "must grow"),
            (&["--parts=joining", "--stores=3,3"], "must grow"),
            (&["--parts=joining", "--stores=1,3"], "at least 3 stores"),
            (&["--parts=joining", "--keys=10"], "--regions"),
            (&["--parts=joining", "--regions=0"], "--regions"),
        ] {
            let error = format!("{:#}", plan(flags).unwrap_err());
            assert!(error.contains(want), "{error}");
        }
    }
}
