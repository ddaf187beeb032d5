//! `loadtest run`: measures one workload on a running cluster, or one case on a cluster that it starts.

use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};

use super::{Endpoints, OutputFormatArgs, WatchShape, block_on};
use crate::keys::{Distribution, KeySpace};
use crate::measure::Benchmark;
use crate::runner::RunPlan;
use crate::workload::Workload;

mod cluster_args;
mod control_plane;
mod growth;
mod juicefs;
mod moves;
mod overload;
mod overwrite;
mod restarts;

pub use control_plane::ControlPlane;
use growth::GrowthArgs;
use moves::MovesArgs;
use overwrite::OverwriteArgs;

/// What each workload does, for `run --help`.
const WORKLOADS: &str = "\
Workloads (capital letters are numbers that you choose):
  put                     put a random value at the next key
  get, get-serializable   read one key
  range-N                 read all of exactly N keys
  range-limit-L-of-N      read the first L keys of a range of N, which also counts them
  keys-only-N             read N keys without their values
  count-only, count-only-N  count all keys, or N
  page-L-count            read the first L of all keys, with the exact count of all
  page-L                  walk over all keys in pages of L, at one revision
  txn                     compare the mod_revision of the worker's own key and put it
  create                  create a file: read a directory and a name, then write both and an inode in a random region
  create-hot              creates of all clients in one directory, as one transaction each
  hot-directory           creates, stats, updates of which some conflict, renames and unlinks in one directory
  kubernetes              what API servers do: node heartbeats, optimistic updates of pods, lists in pages, events with
                          a TTL, watches on everything, compaction. --keys is the number of pods
  lease-keepalive         keep one lease for each client alive
  lease-churn             grant, put with the lease, revoke
  put-idle-watchers       puts beside 10,000 watches on other keys
  watch-fanout            --clients watches see every put
  watch-keys              --clients watches, each on a key of its own
  watch-latency           ten watches on a sixteenth of the keys; needs --rate
  watch-progress          the time from a progress request to its answer, under puts to the watched keys; needs --rate

Examples:
  loadtest run --workload put --clients 256 --seconds 30
  loadtest run --workload get --rate 5000 --distribution zipf --output json
  loadtest run --workload kubernetes --keys 50000 --seconds 900 --compaction-seconds 180";

/// Flags of `run`.
#[derive(Debug, Args)]
#[command(after_help = WORKLOADS, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct RunArgs {
    #[command(subcommand)]
    case: Option<RunSubcommand>,
    #[command(flatten)]
    endpoints: Endpoints,
    /// What to measure: see below
    #[arg(long, value_name = "NAME", required = true)]
    workload: Option<Benchmark>,
    /// Workers, each with one operation in flight; for watch workloads, the number of watches
    #[arg(long, value_name = "N", default_value_t = 64)]
    clients: usize,
    /// TCP connections, spread over the endpoints
    #[arg(long, value_name = "N", default_value_t = 8)]
    connections: usize,
    /// Threads of the load generator [default: one for each CPU]
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// Duration of the measurement
    #[arg(long, value_name = "S", default_value_t = 10.0)]
    seconds: f64,
    /// Warm-up time before the measurement
    #[arg(long, value_name = "S", default_value_t = 1.0)]
    warmup_seconds: f64,
    /// Open loop: operations per second of all workers together. Latency counts from the scheduled start. At most --clients operations are
    /// in flight; the report says if the server cannot keep up [default: closed loop, each worker starts its next operation when the last
    /// one is done]
    #[arg(long, value_name = "N")]
    rate: Option<f64>,
    /// Number of keys. If a workload reads them and they are missing, they are put first
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    keys: u64,
    /// Value size in bytes
    #[arg(long, value_name = "N", default_value_t = 256)]
    value_bytes: usize,
    /// Prefix of the keys; kubernetes uses its own
    #[arg(long, value_name = "PREFIX", default_value = "bench/")]
    prefix: String,
    /// Order of the keys: uniform (random), sequential, zipf or zipf:EXPONENT (0.99)
    #[arg(long, value_name = "NAME", default_value = "uniform")]
    distribution: Distribution,
    /// Seed of keys and values
    #[arg(long, value_name = "S", default_value_t = 1)]
    seed: u64,
    /// Process ids of local servers, to measure their CPU time
    #[arg(long, value_name = "PID,..", value_delimiter = ',')]
    server_pids: Vec<u32>,
    /// kubernetes: interval between compactions [default: 300]
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u32).range(1..))]
    compaction_seconds: Option<u32>,
    /// kubernetes: TTL of events [default: 3600]
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u32).range(1..))]
    event_ttl_seconds: Option<u32>,
    #[command(flatten)]
    shape: WatchShape,
    /// Format of the result
    #[arg(long, value_enum, default_value_t = OutputFormatArgs::Human)]
    output: OutputFormatArgs,
}

/// Measurements that need a cluster of their own, with a certain number of stores or certain flags.
#[derive(Debug, Subcommand)]
enum RunSubcommand {
    /// Measure how capacity and overhead scale with the number of stores
    Growth(GrowthArgs),
    /// Measure splits, leadership transfers, replica moves and a rebalance, under a steady load
    Moves(MovesArgs),
    /// Restart and kill servers of braid and etcd; measure the longest request and watch event, and count failures
    Restarts(restarts::RestartsArgs),
    /// Load braid and etcd beyond capacity, with deadlines; count served, rejected and timed-out requests
    Overload(overload::OverloadArgs),
    /// Load keys, then run sustained updates and reads with compaction and a memory limit; measure latency, CPU, memory and disk
    Overwrite(OverwriteArgs),
    /// Simulate a Kubernetes control plane: node lease renewals, pod churn and API server watches
    ControlPlane(ControlPlane),
    /// Load the metadata of ten million JuiceFS files; measure lookup, list, create, rename and the walk of fsck, with fewer files also on etcd
    Juicefs(juicefs::JuicefsArgs),
}

impl RunArgs {
    pub(super) fn run(self) -> anyhow::Result<()> {
        match self.case {
            None => self.measure_one(),
            Some(RunSubcommand::Growth(case)) => block_on(case.run()),
            Some(RunSubcommand::Moves(case)) => block_on(case.run()),
            Some(RunSubcommand::Restarts(case)) => block_on(case.run()),
            Some(RunSubcommand::Overload(case)) => case.run(),
            Some(RunSubcommand::Overwrite(case)) => block_on(case.run()),
            Some(RunSubcommand::ControlPlane(case)) => case.run(),
            Some(RunSubcommand::Juicefs(case)) => block_on(case.run()),
        }
    }

    fn measure_one(self) -> anyhow::Result<()> {
        let (output, measure, shape) = (self.output, self.measure()?, self.shape.change());
        let plan = self.plan()?;
        anyhow::ensure!(!measure.needs_rate() || plan.rate.is_some(), "{measure} needs --rate: puts per second");
        block_on(measure.fill(&plan))?;
        let bar = measure.bar(&plan);
        let report = measure.run(&plan, shape, &bar)?;
        bar.finish_and_clear();
        output.print(&report, |report| print!("{report}"))?;
        anyhow::ensure!(report.failed() == 0, "{} operations failed", report.failed());
        anyhow::ensure!(report.unfinished == 0, "{} clients never got an answer", report.unfinished);
        Ok(())
    }

    /// The workload, with the flags that are specific to it.
    fn measure(&self) -> anyhow::Result<Benchmark> {
        let workload = self.workload.context("--workload is missing")?;
        let Benchmark::Operations(Workload::Kubernetes(mut settings)) = workload else {
            anyhow::ensure!(
                self.compaction_seconds.is_none() && self.event_ttl_seconds.is_none(),
                "--compaction-seconds and --event-ttl-seconds are for --workload kubernetes"
            );
            return Ok(workload);
        };
        settings.compaction_seconds = self.compaction_seconds.unwrap_or(settings.compaction_seconds);
        settings.event_ttl_seconds = self.event_ttl_seconds.unwrap_or(settings.event_ttl_seconds);
        Ok(Benchmark::Operations(Workload::Kubernetes(settings)))
    }

    fn plan(self) -> anyhow::Result<RunPlan> {
        let seconds = |name: &str, value: f64| {
            Duration::try_from_secs_f64(value).map_err(|error| anyhow::anyhow!("{name} {value}: {error}"))
        };
        let keys = KeySpace { prefix: self.prefix, count: self.keys, value_bytes: self.value_bytes };
        Ok(RunPlan {
            workload: Workload::Put,
            endpoints: self.endpoints.endpoints,
            clients: self.clients,
            connections: self.connections,
            threads: self.threads.unwrap_or_else(threads),
            warmup: seconds("--warmup-seconds", self.warmup_seconds)?,
            duration: seconds("--seconds", self.seconds)?,
            rate: self.rate,
            keys,
            distribution: self.distribution,
            seed: self.seed,
            servers: self.server_pids,
            light: false,
        })
    }
}

/// One thread for each CPU.
fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::command::{Cli, Command};

    fn parsed(flags: &[&str]) -> anyhow::Result<(Benchmark, RunPlan)> {
        let cli = Cli::try_parse_from(["loadtest", "run"].iter().chain(flags))?;
        let Command::Run(run) = cli.command else { panic!("another command") };
        Ok((run.measure()?, run.plan()?))
    }

    #[test]
    fn every_workload_is_in_the_help() {
        for name in Benchmark::names() {
            assert!(WORKLOADS.contains(name), "{name}");
        }
    }

    #[test]
    fn a_workload_is_needed_unless_a_case_is_named() {
        let run = |flags: &[&str]| Cli::try_parse_from(["loadtest", "run"].iter().chain(flags));
        assert!(run(&[]).unwrap_err().to_string().contains("--workload"));
        assert!(run(&["growth", "--stores", "3,5"]).is_ok());
        assert!(run(&["--workload", "put", "growth"]).is_err());
    }

    #[test]
    fn settings_reach_the_workload_they_belong_to() {
        let (measure, _) = parsed(&["--workload", "kubernetes", "--compaction-seconds", "5"]).unwrap();
        let Benchmark::Operations(Workload::Kubernetes(settings)) = measure else { panic!("{measure}") };
        assert_eq!((settings.compaction_seconds, settings.event_ttl_seconds), (5, 3_600));
    }

    #[test]
    fn wrong_flags_are_told_what_would_be_right() {
        for (flags, want) in [
            (&["--workload", "puts"][..], "did you mean put?"),
            (&["--workload", "range-x"], "must be a number"),
            (&["--workload", "put", "--compaction-seconds", "9"], "are for --workload kubernetes"),
            (&["--workload", "put", "--distribution", "pareto"], "uniform, sequential, zipf"),
            (&["--workload", "put", "--seconds=-1"], "--seconds"),
        ] {
            let error = parsed(flags).unwrap_err().to_string();
            assert!(error.contains(want), "{flags:?}: {error}");
        }
    }
}
