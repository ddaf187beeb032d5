//! The flags of `braid admin recover`.

use std::path::PathBuf;

use clap::Args;

use super::Yes;
use super::store::WhichStore;
use super::types::seconds;

/// `braid admin recover`.
#[derive(Args, Clone, Debug)]
pub struct RecoverArgs {
    /// Stores to give up, by name or id; the default is all that are removed, or have been silent for a minute
    #[arg(long, value_name = "STORES", value_delimiter = ',')]
    pub lost: Vec<WhichStore>,
    /// Only show what would be done
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Only print the keys in this data folder of a stopped store, such as one that was given up, as lines of JSON
    #[arg(long, value_name = "DIR", conflicts_with_all = ["lost", "dry_run", "yes"])]
    pub export: Option<PathBuf>,
    /// Whether to ask for confirmation.
    #[command(flatten)]
    pub yes: Yes,
    /// Seconds after which to stop waiting; the recovery continues [default: after an hour without progress]
    #[arg(long, value_name = "SECONDS", value_parser = seconds::<{ u64::MAX }>)]
    pub timeout: Option<u64>,
}
