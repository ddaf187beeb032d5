//! The flags of `braid admin upgrade`.

use clap::Subcommand;

use super::ConfirmArgs;
use super::types::seconds;

/// `braid admin upgrade`.
#[derive(Subcommand, Clone, Debug)]
pub enum UpgradeCommand {
    /// Shows the cluster version, the release of each process, and what a pending version waits for
    Status,
    /// Keeps the cluster version from rising by itself until `finalize`, so that a downgrade stays possible
    Hold,
    /// Raises the cluster version now and ends a hold; afterwards the previous release cannot run in this cluster
    Finalize {
        #[command(flatten)]
        yes: ConfirmArgs,
        /// Timeout in seconds; the rise continues [default: an hour]
        #[arg(long, value_name = "SECONDS", value_parser = seconds::<{ u64::MAX }>)]
        timeout: Option<u64>,
    },
}
