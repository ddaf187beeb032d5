//! `loadtest run overwrite`: loads keys, and then overwrites and reads them for long, on one program after the other.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::{Args, value_parser};

use crate::cluster::{Binary, System, disk_dir};
use crate::command::{OutputFormatArgs, write};
use crate::overwrite::{OverwritePhase, OverwritePlan, OverwriteReport, RecordShape, chart, run, table};
use crate::scale::unless_interrupted;

const PHASES: &str = "\
Phases, which follow the load:
  updates:60s, updates:1000000   as fast as the clients can, for a time or for a number of keys
  gets:60s, gets:1000000         the same with gets
  steady:60s                     updates at --rate, and gets at --get-rate
  idle:60s                       no requests

Example:
  loadtest run overwrite --servers 1 --memory-mib 1024 --keys 42000000 --value-bytes 72 --compressible-percent 50 \\
    --retention 120s --phases updates:240s,steady:360s,gets:30s --rate 3000 --get-rate 1000 --keep large";

/// Flags of `run overwrite`.
#[derive(Debug, Args)]
#[command(after_help = PHASES)]
pub struct OverwriteArgs {
    /// The braid binary; may be repeated to compare builds [default: target/release/braid, unless --etcd-bin is given]
    #[arg(long, alias = "braid-bin", value_name = "FILE")]
    braid: Vec<PathBuf>,
    /// An etcd binary, which is measured last
    #[arg(long, value_name = "FILE")]
    etcd_bin: Option<PathBuf>,
    /// Number of servers
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u8).range(1..=3))]
    servers: u8,
    /// Memory limit of each server, including its page cache; needs root [default: no limit]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    memory_mib: Option<u32>,
    /// Number of 24-byte keys
    #[arg(long, value_name = "N", default_value_t = 2_000)]
    keys: u64,
    /// Value size in bytes
    #[arg(long, value_name = "N", default_value_t = 4_096)]
    value_bytes: usize,
    /// Percentage of each value that is zeros; the rest is random
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u8).range(..=100))]
    compressible_percent: u8,
    /// Stop loading after this time, and continue with the keys that are there
    #[arg(long, value_name = "S", value_parser = value_parser!(u32).range(1..))]
    load_seconds: Option<u32>,
    /// Phases after the load: see below [default: steady, for --seconds]
    #[arg(long, value_name = "PHASE,..", value_delimiter = ',', conflicts_with = "seconds")]
    phases: Vec<OverwritePhase>,
    /// Duration of the run after the load
    #[arg(long, value_name = "S", default_value_t = 240, value_parser = value_parser!(u32).range(1..))]
    seconds: u32,
    /// Duration of a window; each one prints a line
    #[arg(long, value_name = "S", default_value_t = 5)]
    window: u32,
    /// Updates per second in a steady phase
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    rate: u32,
    /// Gets per second in a steady phase
    #[arg(long, value_name = "N", default_value_t = 0)]
    get_rate: u32,
    /// Keys updated per request, in a transaction if more than one. Rates still count keys
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u8).range(1..=128))]
    batch: u8,
    /// Clients that update, and as many that read; each has one request in flight
    #[arg(long, value_name = "N", default_value_t = 64)]
    clients: u32,
    /// The servers' --auto-compaction-retention; 0 keeps all history
    #[arg(long, value_name = "RETENTION", default_value = "20s")]
    retention: String,
    /// Additional flag of braid's servers, as --flag=value; may be repeated
    #[arg(long = "server-flag", value_name = "FLAG", allow_hyphen_values = true)]
    flags: Vec<String>,
    /// Directory for the servers' data, which is removed at the end [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
    /// Keep data and logs in this directory, and load only the keys that it lacks. All braid binaries use the same data, in turn
    #[arg(long, value_name = "DIR", conflicts_with = "work_dir")]
    keep: Option<PathBuf>,
    /// Format of the result. With several programs, JSON is a list
    #[arg(long, value_enum, default_value_t = OutputFormatArgs::Human)]
    output: OutputFormatArgs,
    /// Also write the JSON to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Draw rate, latency, heap and disk over time into this file, as SVG
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
}

impl OverwriteArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let (plan, binaries) = (self.plan(), self.binaries()?);
        // Better to fail now than after the run.
        [&self.json, &self.chart].into_iter().try_for_each(|path| write(path.as_deref(), ""))?;
        let (mut reports, mut json) = (Vec::new(), String::new());
        for binary in &binaries {
            let report = unless_interrupted(self.measure(binary, &plan)).await?;
            self.print_text(&format!("\n{}\n", table::history(&report)));
            if let Some(error) = &report.error {
                self.print_text(&format!("ENDED EARLY: {error}\n"));
            }
            reports.push(report);
            json = match binaries.len() {
                1 => serde_json::to_string_pretty(&reports[0])?,
                _ => serde_json::to_string_pretty(&reports)?,
            };
            write(self.json.as_deref(), &json)?;
            write(self.chart.as_deref(), &chart::svg(&reports))?;
        }
        if reports.len() > 1 {
            self.print_text(&table::side_by_side(&reports));
        }
        if self.output == OutputFormatArgs::Json {
            println!("{json}");
        }
        reports.iter().try_for_each(OverwriteReport::check)
    }

    async fn measure(&self, binary: &Binary, plan: &OverwritePlan) -> anyhow::Result<OverwriteReport> {
        if let Some(keep) = &self.keep {
            std::fs::create_dir_all(keep).with_context(|| format!("cannot create the directory {}", keep.display()))?;
        }
        // This also rejects a directory to keep that is in memory.
        let temporary = disk_dir(self.keep.as_deref().or(self.work_dir.as_deref()))?;
        let dir = self.keep.as_deref().unwrap_or(temporary.path()).join(binary.system.to_string());
        run(binary, plan, &dir, |text| self.print_text(text)).await
    }

    /// Standard output has nothing but the JSON, if that is asked for.
    fn print_text(&self, text: &str) {
        match self.output {
            OutputFormatArgs::Human => println!("{text}"),
            OutputFormatArgs::Json => eprintln!("{text}"),
        }
    }

    fn binaries(&self) -> anyhow::Result<Vec<Binary>> {
        let usual = (self.braid.is_empty() && self.etcd_bin.is_none()).then_some(Path::new("target/release/braid"));
        let braids = self.braid.iter().map(PathBuf::as_path).chain(usual).map(|path| Binary::new(System::Braid, path));
        braids.chain(self.etcd_bin.iter().map(|path| Binary::new(System::Etcd, path))).collect()
    }

    fn plan(&self) -> OverwritePlan {
        OverwritePlan {
            servers: self.servers.into(),
            memory_bytes: self.memory_mib.map(|mib| u64::from(mib) << 20),
            retention: self.retention.clone(),
            flags: self.flags.clone(),
            keys: self.keys,
            records: RecordShape { value_bytes: self.value_bytes, compressible_percent: self.compressible_percent },
            load_time: self.load_seconds.map(|seconds| Duration::from_secs(seconds.into())),
            phases: if self.phases.is_empty() {
                vec![OverwritePhase::Steady(self.seconds)]
            } else {
                self.phases.clone()
            },
            clients: self.clients as usize,
            batch: self.batch.into(),
            rate: self.rate,
            get_rate: self.get_rate,
            window: Duration::from_secs(self.window.into()),
        }
    }
}
