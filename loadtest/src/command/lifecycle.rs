//! `loadtest lifecycle`: a cluster grows, heals and shrinks under a light load.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use braid_proto::byte_size;
use clap::{Args, value_parser};

use super::{OutputFormatArgs, write};
use crate::cluster::{Binary, disk_dir};
use crate::lifecycle::{self, DataShape, LifecyclePhase, LifecyclePlan, LifecycleReport, PhaseResult};
use crate::scale::unless_interrupted;

const AFTER: &str = "Examples:
  loadtest lifecycle --size 4GB --chart lifecycle.svg
  loadtest lifecycle --size 100GB --replicas 1 --data-dir large --phases load
  loadtest lifecycle --keys 1000000 --value-bytes 100 --compact-seconds 300 --interrupt --phases backup,restore
  loadtest lifecycle --data-dir large --phases steady,join,verify --output json
  loadtest lifecycle --size 2GB --value-bytes 64KB --replicas 1 --phases standby";
const NEW_CLUSTER: &str = "Data (ignored if --data-dir holds a cluster)";

/// Flags of `lifecycle`.
#[derive(Debug, Args)]
#[command(after_help = AFTER)]
pub struct LifecycleArgs {
    /// The braid binary [default: braid next to this program]
    #[arg(long, value_name = "FILE")]
    braid_bin: Option<PathBuf>,
    /// Keep the cluster and its logs here, or reuse the one that is here [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Phases, in order [default: all but standby; with one replica, all but lost, restart and check]
    #[arg(long, value_name = "NAME,..", value_delimiter = ',')]
    phases: Option<Vec<LifecyclePhase>>,
    /// Memory limit of each process, including its page cache; needs root. 0: no limit
    #[arg(long, value_name = "MIB", default_value_t = 2048)]
    memory_mib: u32,
    /// Requests per second: gets, puts and two-key transactions in equal parts
    #[arg(long, value_name = "N", default_value_t = 150, value_parser = value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Length of the steady phase
    #[arg(long, value_name = "S", default_value_t = 30, value_parser = value_parser!(u32).range(1..))]
    steady_seconds: u32,
    /// A wait fails after this long without progress
    #[arg(long, value_name = "S", default_value_t = 300, value_parser = value_parser!(u32).range(1..))]
    stall_seconds: u32,
    /// At this interval, compact the history that is older than it, as Kubernetes does [default: 300 with the phase standby, else never]
    #[arg(long, value_name = "S", value_parser = value_parser!(u64).range(1..=3_600))]
    compact_seconds: Option<u64>,
    /// The phase standby ends when this many times the live data has been written, at --rate keys per second
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(1..=100_000))]
    overwrite_times: u32,
    /// The phase standby ends when --rate has written this many seconds' worth of keys, instead of by --overwrite-times
    #[arg(long, value_name = "S", conflicts_with = "overwrite_times", value_parser = value_parser!(u32).range(1..))]
    overwrite_seconds: Option<u32>,
    /// Kill `braid backup create` and `braid restore` once each, midway, and run the same command again
    #[arg(long)]
    interrupt: bool,
    /// Do not run the control cluster, which shows how much of the latency is due to the machine
    #[arg(long)]
    no_control: bool,
    /// Change a scheduler setting; may be repeated
    #[arg(long = "set", value_name = "NAME=VALUE")]
    settings: Vec<String>,
    /// Additional flag of every store, as --store-flag=--memtable-bytes=8MiB; may be repeated
    #[arg(long = "store-flag", value_name = "FLAG", allow_hyphen_values = true)]
    store_flags: Vec<String>,
    /// Draw p99 and each store's size over time into this SVG file. Phases after a join are omitted
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
    /// Format of the result
    #[arg(long, value_enum, default_value_t = OutputFormatArgs::Human)]
    output: OutputFormatArgs,
    /// Total size of the values, before compression and replication
    #[arg(long, value_name = "BYTES", default_value = "1GB", value_parser = size, help_heading = NEW_CLUSTER)]
    size: u64,
    /// Number of keys, instead of --size
    #[arg(long, value_name = "N", conflicts_with = "size", help_heading = NEW_CLUSTER)]
    keys: Option<u64>,
    /// Size of a value
    #[arg(long, value_name = "BYTES", default_value = "1000", value_parser = size, help_heading = NEW_CLUSTER)]
    value_bytes: u64,
    /// Random values, instead of ones that compress like Kubernetes objects
    #[arg(long, help_heading = NEW_CLUSTER)]
    incompressible: bool,
    /// Regions to split the keys into [default: about 256 MiB on disk each, and at least 15]
    #[arg(long, value_name = "N", help_heading = NEW_CLUSTER)]
    regions: Option<u64>,
    /// Replicas of each region: 1 or 3
    #[arg(long, value_name = "N", default_value_t = 3, help_heading = NEW_CLUSTER)]
    replicas: u8,
}

impl LifecycleArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let binary = Binary::braid(self.braid_bin.as_deref())?;
        let temporary;
        let directory = match &self.data_dir {
            Some(directory) => directory.as_path(),
            None => {
                temporary = disk_dir(None).context("cannot use a temporary directory, so give --data-dir")?;
                temporary.path()
            }
        };
        let (plan, mut report) = (self.plan(), LifecycleReport::default());
        eprintln!("{}", PhaseResult::HEADER);
        let on_row = |row: &PhaseResult| eprintln!("{row}");
        let outcome = unless_interrupted(lifecycle::run(&binary, &plan, directory, &mut report, &on_row)).await;
        if report.rows.is_empty() {
            return outcome;
        }
        self.output.print(&report, |report| {
            println!("\n{}", PhaseResult::HEADER);
            report.rows.iter().for_each(|row| println!("{row}"));
            println!(
                "checked {} keys, {} events and {} restored keys",
                report.keys_checked, report.events_checked, report.restored_keys_checked
            );
            report.standby.iter().for_each(|standby| println!("{standby}"));
        })?;
        write(self.chart.as_deref(), &report.svg())?;
        outcome
    }

    fn plan(&self) -> LifecyclePlan {
        let shape = DataShape {
            keys: self.keys.unwrap_or(self.size / self.value_bytes.max(1)),
            value_bytes: self.value_bytes as usize,
            incompressible: self.incompressible,
            regions: 0,
            replicas: self.replicas,
        };
        let has_standby = self.phases.iter().flatten().any(|phase| *phase == LifecyclePhase::Standby);
        LifecyclePlan {
            shape: DataShape { regions: self.regions.unwrap_or_else(|| shape.default_regions()), ..shape },
            phases: self.phases.clone(),
            memory_bytes: (self.memory_mib > 0).then_some(u64::from(self.memory_mib) << 20),
            rate: self.rate,
            steady: Duration::from_secs(self.steady_seconds.into()),
            stall_timeout: Duration::from_secs(self.stall_seconds.into()),
            compaction_interval: self.compact_seconds.or(has_standby.then_some(300)).map(Duration::from_secs),
            overwrite_times: self.overwrite_times,
            overwrite_seconds: self.overwrite_seconds,
            interrupt: self.interrupt,
            control: !self.no_control,
            settings: self.settings.clone(),
            store_flags: self.store_flags.clone(),
        }
    }
}

fn size(text: &str) -> Result<u64, &'static str> {
    byte_size::parse(text).ok_or("give a whole number of bytes, such as 1000, 512MiB or 4GB")
}
