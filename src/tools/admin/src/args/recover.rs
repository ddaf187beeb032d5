//! The flags of `braid admin recover`.

use std::path::PathBuf;

use clap::Args;

use super::ConfirmArgs;
use super::store::StoreSelector;
use super::types::seconds;

/// `braid admin recover`.
#[derive(Args, Clone, Debug)]
pub struct RecoverArgs {
    /// Stores to remove permanently, by name or id; defaults to all that are removed or have been unresponsive for a minute
    #[arg(long, value_name = "STORES", value_delimiter = ',')]
    pub lost: Vec<StoreSelector>,
    /// Only show what would be done
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Only print the keys in this data directory of a stopped or removed store, as JSON lines
    #[arg(long, value_name = "DIR", conflicts_with_all = ["lost", "dry_run", "yes"])]
    pub export: Option<PathBuf>,
    #[command(flatten)]
    pub yes: ConfirmArgs,
    /// Timeout in seconds; the recovery continues [default: an hour without progress]
    #[arg(long, value_name = "SECONDS", value_parser = seconds::<{ u64::MAX }>)]
    pub timeout: Option<u64>,
}
