//! Flags of measurements that start a cluster of separate processes.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::Args;

use crate::cluster::{Binary, disk_dir};
use crate::command::OutputFormatArgs;

/// The cluster to start, and its data.
#[derive(Debug, Args)]
pub struct StartClusterArgs {
    /// The braid binary [default: braid next to this program]
    #[arg(long, value_name = "FILE")]
    braid_bin: Option<PathBuf>,
    /// Directory for the data, removed at the end [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
    /// Members of the placement group
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    placements: u8,
    /// Number of proxies [default: 2; under time dilation, 2 for every 3 stores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pub proxies: Option<u8>,
    /// Additional flag of every store, as --store-flag=--memtable-bytes=8388608; may be repeated
    #[arg(long = "store-flag", value_name = "FLAG", allow_hyphen_values = true)]
    pub store_flags: Vec<String>,
    /// Seed of keys and values
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
    /// Format of the result
    #[arg(long, value_enum, default_value_t = OutputFormatArgs::Human)]
    pub output: OutputFormatArgs,
}

impl StartClusterArgs {
    /// The program.
    pub fn binary(&self) -> anyhow::Result<Binary> {
        Binary::braid(self.braid_bin.as_deref())
    }

    /// A directory for the data.
    pub fn create_data_dir(&self) -> anyhow::Result<tempfile::TempDir> {
        disk_dir(self.work_dir.as_deref())
    }

    /// Members of placement's group.
    pub fn placements(&self) -> usize {
        self.placements.into()
    }

    pub fn proxies(&self) -> usize {
        self.proxies.map_or(2, usize::from)
    }
}

/// Converts the seconds given by a flag.
pub fn seconds(flag: &str, value: f64) -> anyhow::Result<Duration> {
    Duration::try_from_secs_f64(value).with_context(|| format!("{flag} {value}"))
}
