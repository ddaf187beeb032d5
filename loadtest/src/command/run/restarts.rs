//! `loadtest run restarts`: what clients notice of restarts and crashes, in braid and in etcd.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, value_parser};

use crate::cluster::{Binary, System, disk_dir};
use crate::lifecycle::restarts::{self, KEYS, RestartsPlan};
use crate::scale::unless_interrupted;

/// Flags of `run restarts`.
#[derive(Debug, Args)]
pub struct RestartsArgs {
    /// The braid binary [default: braid next to this program]
    #[arg(long, value_name = "FILE")]
    braid_bin: Option<PathBuf>,
    /// Measure this etcd binary too
    #[arg(long, value_name = "FILE")]
    etcd_bin: Option<PathBuf>,
    /// Number of braid's regions, split evenly over the keys
    #[arg(long, value_name = "N", default_value_t = 12, value_parser = value_parser!(u64).range(1..=KEYS))]
    braid_regions: u64,
    /// Requests per second: gets, puts and two-key transactions in equal parts
    #[arg(long, value_name = "N", default_value_t = 150, value_parser = value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// How long to measure after each kill, and after each restarted server is ready
    #[arg(long, value_name = "S", default_value_t = 4, value_parser = value_parser!(u32).range(1..))]
    seconds: u32,
    /// Directory on a real disk for the data, removed at the end [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
}

impl RestartsArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let braid = Binary::braid(self.braid_bin.as_deref())?;
        let etcd = self.etcd_bin.map(|path| Binary::new(System::Etcd, path)).transpose()?;
        let observe = Duration::from_secs(self.seconds.into());
        let plan = RestartsPlan { regions: self.braid_regions, rate: self.rate, observe };
        let directory = disk_dir(self.work_dir.as_deref())?;
        println!("{}", restarts::header());
        for binary in std::iter::once(braid).chain(etcd) {
            unless_interrupted(restarts::run(&binary, plan, directory.path(), &|row| println!("{row}"))).await?;
        }
        Ok(())
    }
}
