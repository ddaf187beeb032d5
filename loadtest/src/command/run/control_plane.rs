//! `loadtest run control-plane`: the load that the control plane of a large Kubernetes cluster puts on its store.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::cluster_args::seconds;
use crate::cluster::{Binary, System, disk_dir};
use crate::command::{OutputFormatArgs, mebibytes};
use crate::control_plane::{
    ClientSummary, ControlPlanePlan, ControlPlaneReport, Disturbance, DisturbanceReport, Objective, Objectives,
    StartedClusterReport, run,
};
use crate::histogram::LatencySummary;
use crate::scale::unless_interrupted;

/// The load gets one thread for so many CPUs. Threads that wake each other take CPU time from the servers.
const THREAD_CPUS: usize = 4;

/// Flags of `run control-plane`.
#[derive(Debug, Args)]
pub struct ControlPlane {
    /// The braid binary [default: braid next to this program]
    #[arg(long, value_name = "FILE")]
    braid_bin: Option<PathBuf>,
    /// Measure this etcd (3.5 or later) instead of braid
    #[arg(long, value_name = "FILE", conflicts_with = "braid_bin")]
    etcd_bin: Option<PathBuf>,
    /// Nodes of the Kubernetes cluster
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    nodes: u64,
    /// Pods of each node
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=500))]
    pods_per_node: u64,
    /// API servers
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    api_servers: u8,
    /// Load the objects with `braid restore`, many times faster than with puts
    #[arg(long, conflicts_with = "etcd_bin")]
    restore: bool,
    /// Duration of the measurement
    #[arg(long, value_name = "S", default_value_t = 600.0)]
    seconds: f64,
    /// Time before the measurement, under the same load
    #[arg(long, value_name = "S", default_value_t = 10.0)]
    warmup_seconds: f64,
    /// Time between two compactions
    #[arg(long, value_name = "S", default_value_t = 300.0)]
    compaction_seconds: f64,
    /// How long an event is kept; its etcd lease lasts a minute longer
    #[arg(long, value_name = "S", default_value_t = 3_600)]
    event_ttl_seconds: u32,
    /// Disturbances to run in order after the measurement; without a list, all that the cluster supports
    #[arg(long, value_name = "LIST", value_enum, value_delimiter = ',', num_args = 0..)]
    disturb: Option<Vec<Disturbance>>,
    /// Measurement time after each disturbance; also the downtime of a killed server
    #[arg(long, value_name = "S", default_value_t = 10.0)]
    rest_seconds: f64,
    /// Directory on a real disk for the data, removed at the end [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
    /// Seed of the objects
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Format of the result
    #[arg(long, value_enum, default_value_t = OutputFormatArgs::Human)]
    output: OutputFormatArgs,
}

impl ControlPlane {
    pub fn run(self) -> anyhow::Result<()> {
        let threads = std::thread::available_parallelism()?.get().div_ceil(THREAD_CPUS);
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(threads)
            .enable_all()
            .build()?
            .block_on(self.measure())
    }

    async fn measure(self) -> anyhow::Result<()> {
        let binary = match &self.etcd_bin {
            Some(path) => Binary::new(System::Etcd, path),
            None => Binary::braid(self.braid_bin.as_deref()),
        }?;
        let disturbances = match self.disturb {
            Some(named) if named.is_empty() => Disturbance::all(binary.system),
            named => named.unwrap_or_default(),
        };
        let plan = ControlPlanePlan {
            nodes: self.nodes,
            pods_per_node: self.pods_per_node,
            api_servers: self.api_servers.into(),
            warmup: seconds("--warmup-seconds", self.warmup_seconds)?,
            duration: seconds("--seconds", self.seconds)?,
            compaction: seconds("--compaction-seconds", self.compaction_seconds)?,
            event_ttl: Duration::from_secs(self.event_ttl_seconds.into()),
            disturbances,
            rest: seconds("--rest-seconds", self.rest_seconds)?,
            seed: self.seed,
        };
        let dir = disk_dir(self.work_dir.as_deref())?;
        let started = unless_interrupted(run(&binary, &plan, self.restore, dir.path())).await?;
        self.output.print(&started, print)
    }
}

fn print(started: &StartedClusterReport) {
    let StartedClusterReport { version, load_seconds, disk_bytes, troubles, report } = started;
    let ControlPlaneReport { nodes, start_seconds, seconds, client_cpus, missed, unfinished, .. } = report;
    let all: u64 = report.objects.values().sum();
    println!("{version}: {nodes} nodes, {all} objects, loaded in {load_seconds:.1} s");
    println!("API servers started in {start_seconds:.1} s; measured for {seconds:.0} s\n");
    print_requests(&report.steady, *seconds);
    if let (Some(cpus), Some(memory)) = (report.server_cpus, report.server_memory_bytes) {
        println!("servers         {cpus:.2} CPUs, {:.0} MiB of memory (all members)", mebibytes(memory));
    }
    let [loaded, end] = disk_bytes.map(mebibytes);
    println!("disk            {loaded:.0} MiB after loading, {end:.0} MiB at the end (all members)");
    println!("load generator  {client_cpus:.2} CPUs");
    print_errors("steady", &report.steady);
    if !report.disturbances.is_empty() {
        print_disturbances(report);
    }
    println!();
    for (name, objective) in named(&report.run_objectives) {
        if let Some(Objective { seconds, limit_seconds, met }) = objective {
            let verdict = if met { "met" } else { "MISSED" };
            println!("{verdict:<16}{}: {seconds:.3} s, must be under {limit_seconds} s", name.1);
        }
    }
    println!("{:<16}no event lost, repeated or out of order; no wrong answer", "met");
    if *missed > 0 {
        println!("CANNOT KEEP UP  {missed} pieces of work were due but not started at the end");
    }
    if *unfinished > 0 {
        println!("UNFINISHED      {unfinished} requests were never answered");
    }
    troubles.iter().for_each(|trouble| println!("SERVER          {trouble}"));
}

fn print_requests(seen: &ClientSummary, seconds: f64) {
    println!("{:<16}{:>10}{:>10}{:>10}{:>10}{:>10}{:>10}", "ms", "count", "per s", "p50", "p99", "conflicts", "failed");
    let row = |name: &str, latency: &LatencySummary, conflicts: u64, failed: u64| {
        let count = latency.count;
        // Lists are from the time before the measurement.
        let rate = if name.starts_with("list") { String::new() } else { format!("{:.1}", count as f64 / seconds) };
        let [p50, p99] = [latency.p50_us, latency.p99_us].map(|micros| micros / 1e3);
        println!("{name:<16}{count:>10}{rate:>10}{p50:>10.2}{p99:>10.2}{conflicts:>10}{failed:>10}");
    };
    for (name, outcome) in &seen.requests {
        row(name, &outcome.latency, outcome.conflicts, outcome.errors.values().sum());
    }
    row("events, late by", &seen.events, 0, 0);
    println!();
}

fn print_disturbances(report: &ControlPlaneReport) {
    println!(
        "\nms             took s     calls  failed  call p99  longest write  event p99  latest event  resumed  objectives"
    );
    let row = |name: &str, seconds: f64, seen: &ClientSummary| {
        let ClientSummary { calls, resumed_watches, .. } = seen;
        let call = seen.objectives.call.map_or(0.0, |call| call.seconds * 1e3);
        let (failed, write) = (seen.failed(), seen.longest_write_seconds * 1e3);
        let [event, latest] = [seen.events.p99_us, seen.events.max_us].map(|micros| micros / 1e3);
        let missed = named(&seen.objectives).into_iter().filter(|(_, objective)| objective.is_some_and(|it| !it.met));
        let missed: Vec<_> = missed.map(|(name, _)| name.0).collect();
        let verdict = if missed.is_empty() { "met".to_owned() } else { format!("MISSED: {}", missed.join(", ")) };
        print!("{name:<12}{seconds:>9.1}{calls:>10}{failed:>8}{call:>10.1}{write:>15.1}");
        println!("{event:>11.1}{latest:>14.1}{resumed_watches:>9}  {verdict}");
    };
    row("steady", report.seconds, &report.steady);
    report.disturbances.iter().for_each(|disturbed| row(&disturbed.name, disturbed.seconds, &disturbed.seen));
    println!();
    for DisturbanceReport { name, done, text, seen, .. } in &report.disturbances {
        println!("{name:<16}{}{text}", if *done { "" } else { "NOT DONE: " });
        print_errors(name, seen);
    }
}

fn print_errors(during: &str, seen: &ClientSummary) {
    for (name, outcome) in &seen.requests {
        outcome.errors.iter().for_each(|(text, count)| println!("FAILED          {during}: {count} x {name}: {text}"));
    }
    seen.relists.iter().for_each(|(why, count)| println!("LISTED AGAIN    {during}: {count} x {why}"));
}

/// The objectives with their short and their long names.
fn named(objectives: &Objectives) -> [((&'static str, &'static str), Option<Objective>); 3] {
    [
        (("call", "p99 of the slowest kind of call"), objectives.call),
        (("list", "p99 of lists"), objectives.list),
        (("event", "latest event, beyond the longest write"), objectives.event),
    ]
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Flags {
        #[command(flatten)]
        control_plane: ControlPlane,
    }

    #[test]
    fn disturbances_are_none_all_or_those_named() {
        let parse = |args: &[&str]| Flags::try_parse_from(args).map(|flags| flags.control_plane.disturb).ok();
        assert_eq!(parse(&["run"]), Some(None));
        assert_eq!(parse(&["run", "--disturb", "--restore"]), Some(Some(Vec::new())));
        let named = vec![Disturbance::Kill, Disturbance::SplitMerge];
        assert_eq!(parse(&["run", "--disturb", "kill,split-merge"]), Some(Some(named)));
        assert_eq!(parse(&["run", "--disturb", "flood"]), None);
    }

    #[test]
    fn etcd_takes_no_backup_of_braid() {
        assert!(Flags::try_parse_from(["run", "--restore"]).is_ok_and(|flags| flags.control_plane.restore));
        assert!(Flags::try_parse_from(["run", "--restore", "--etcd-bin", "etcd"]).is_err());
        assert!(Flags::try_parse_from(["run", "--nodes", "0"]).is_err());
    }
}
