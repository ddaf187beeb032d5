//! Commands under their names in earlier releases, so that scripts continue to work. Help does not list them.
//!
//! Most do the same as before. Those that measured only one thing print what to use instead.

use std::ffi::OsString;

use anyhow::bail;
use clap::{Args, Subcommand};

use super::check::{CheckDataArgs, CheckDurabilityArgs, CheckSemanticsArgs, CheckSerializabilityArgs};
use super::run::{GrowthArgs, MovesArgs, OverwriteArgs};

/// The old names.
#[derive(Debug, Subcommand)]
pub enum LegacyCommand {
    /// See `check data`
    #[command(hide = true)]
    K8sVerify(CheckDataArgs),
    /// See `check semantics`
    #[command(hide = true)]
    Differential(CheckSemanticsArgs),
    /// See `check serializability`
    #[command(hide = true)]
    Serializability(CheckSerializabilityArgs),
    /// See `check durability`
    #[command(hide = true)]
    Soak(CheckDurabilityArgs),
    /// See `run growth`
    #[command(hide = true)]
    Growth(GrowthArgs),
    /// See `run moves`
    #[command(hide = true)]
    Moves(MovesArgs),
    /// See `run overwrite`
    #[command(hide = true)]
    Overwrite(OverwriteArgs),
    /// Removed
    #[command(hide = true, disable_help_flag = true)]
    Capacity(RemovedCommandArgs),
    /// Removed
    #[command(hide = true, disable_help_flag = true)]
    LeaseMemory(RemovedCommandArgs),
    /// Removed
    #[command(hide = true, disable_help_flag = true)]
    LeaseStorm(RemovedCommandArgs),
    /// Removed
    #[command(hide = true, disable_help_flag = true)]
    WatchMemory(RemovedCommandArgs),
    /// Removed
    #[command(hide = true, disable_help_flag = true)]
    WatchCatchUp(RemovedCommandArgs),
    /// Removed
    #[command(hide = true, disable_help_flag = true)]
    WatchRegions(RemovedCommandArgs),
}

/// Any flags of a removed command.
#[derive(Debug, Args)]
pub struct RemovedCommandArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    _flags: Vec<OsString>,
}

impl LegacyCommand {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self {
            Self::K8sVerify(check) => check.run().await,
            Self::Differential(check) => check.run().await,
            Self::Serializability(check) => check.run().await,
            Self::Soak(check) => check.run().await,
            Self::Growth(case) => case.run().await,
            Self::Moves(case) => case.run().await,
            Self::Overwrite(case) => case.run().await,
            Self::Capacity(_) => {
                bail!("use `run --workload load --gigabytes N`, then `get` or `put`, with --server-pids")
            }
            Self::LeaseMemory(_) => bail!("use `run --workload lease-keepalive --clients N --server-pids ..`"),
            Self::LeaseStorm(_) => bail!("use `run --workload lease-expiry --rate N`"),
            Self::WatchMemory(_) => bail!("use `run --workload watch-keys --clients N --server-pids ..`"),
            Self::WatchCatchUp(_) => bail!("use `run --workload watch-past-1000`, or a row of `compare` by this name"),
            Self::WatchRegions(_) => bail!("use `run --workload watch-latency-everything --rate N --server-pids ..`"),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::command::Cli;

    #[test]
    fn scripts_of_earlier_releases_go_on_working() {
        for line in [
            "k8s-load --keys 5 --endpoints a:1",
            "k8s-verify --keys 5 --seed 1",
            "soak --clients 16 --seconds 45 --output json",
            "serializability --kill-seconds 2 --dense",
            "differential --whole-store --operations 50000 --splits 2 --seed 7",
            "growth --stores 3,6,9 --store-cpu-percent 8 --workloads put",
            "run growth --parts scaling,joining --capped-rate 50 --keys 50000 --proxies 2",
            "moves --gigabytes 5 --region-mebibytes 64",
            "overwrite --braid target/release/braid --retention 20s",
        ] {
            let parsed = Cli::try_parse_from(["loadtest"].into_iter().chain(line.split(' ')));
            assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
        }
    }

    #[test]
    fn what_is_gone_says_what_to_use_instead() {
        for (line, instead) in [
            ("capacity --gigabytes 20 --steps 8 --compressible 50", "--workload load --gigabytes"),
            ("lease-storm", "lease-expiry"),
            ("lease-memory --leases 100000", "lease-keepalive"),
            ("watch-memory --one-range --puts 20", "watch-keys"),
            ("watch-catch-up --help", "watch-past-1000"),
            ("watch-regions --braid-bin braid --regions 1,1000", "watch-latency-everything"),
        ] {
            let cli = Cli::try_parse_from(["loadtest"].into_iter().chain(line.split(' '))).unwrap();
            let told = cli.run().unwrap_err().to_string();
            assert!(told.contains(instead), "{line}: {told}");
        }
    }
}
