//! The flags of `braid admin region`.

use std::path::PathBuf;

use braid_command::key_text::PrefixArg;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use super::store::StoreSelector;
use super::{ConfirmArgs, WaitArgs};
use crate::args::types::{IdArg, KeyArg};

/// `braid admin region`.
#[derive(Subcommand, Clone, Debug)]
pub enum RegionCommand {
    /// Lists the regions, in key order or by size or load, with totals for each store
    List(RegionListFlags),
    /// Shows a region's key range, peers, load and running operator
    Show {
        /// The region, as shown by `region list`
        id: IdArg<'r'>,
    },
    /// Shows the region that holds a key
    AtKey {
        /// The key; \xNN for non-printable bytes
        key: KeyArg,
    },
    /// Compares the replicas of regions; exits with 1 if some differ or cannot be compared
    Check {
        /// Only this region, as shown by `region list`
        #[arg(long, value_name = "ID")]
        region: Option<IdArg<'r'>>,
    },
    /// Splits regions at the specified keys, which start the new regions, or splits one region in half by size or load
    Split(SplitArgs),
    /// Merges a region into an adjacent one
    Merge {
        /// The source region, which ceases to exist, as shown by `region list`
        id: IdArg<'r'>,
        /// The adjacent region that takes over its keys
        #[arg(long, value_name = "ID")]
        into: IdArg<'r'>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Transfers a region's leadership to another replica
    TransferLeader {
        /// The region, as shown by `region list`
        id: IdArg<'r'>,
        /// Name or id of the target store, as shown by `store list`
        #[arg(long, value_name = "ID")]
        to: StoreSelector,
    },
    /// Adds a replica to a region
    AddPeer {
        /// The region, as shown by `region list`
        id: IdArg<'r'>,
        /// The target store, by name or id
        #[arg(long, value_name = "ID")]
        store: StoreSelector,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Removes a replica of a region
    RemovePeer {
        /// The region, as shown by `region list`
        id: IdArg<'r'>,
        /// The store that holds the replica, by name or id
        #[arg(long, value_name = "ID")]
        store: StoreSelector,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        yes: ConfirmArgs,
    },
    /// Moves a replica of a region to another store
    MovePeer {
        /// The region, as shown by `region list`
        id: IdArg<'r'>,
        /// The store that holds the replica, by name or id
        #[arg(long, value_name = "ID")]
        from: StoreSelector,
        /// The target store, by name or id
        #[arg(long, value_name = "ID")]
        to: StoreSelector,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        yes: ConfirmArgs,
    },
    /// Redistributes regions over the stores
    Scatter(ScatterArgs),
}

/// `braid admin region list`.
#[derive(Args, Clone, Debug)]
pub struct RegionListFlags {
    /// Only regions that can hold keys with this prefix; \xNN for non-printable bytes
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["start", "end"])]
    pub prefix: Option<PrefixArg>,
    /// Only regions with keys at or after this one
    #[arg(long, value_name = "KEY")]
    pub start: Option<KeyArg>,
    /// Only regions with keys before this one
    #[arg(long, value_name = "KEY")]
    pub end: Option<KeyArg>,
    /// Only regions with a replica on this store, by name or id
    #[arg(long, value_name = "ID")]
    pub store: Option<StoreSelector>,
    /// Sort by this metric in descending order, before applying --limit
    #[arg(long, value_enum, value_name = "BY")]
    pub sort: Option<RegionSortArg>,
    /// Maximum number of regions to list
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
}

/// What to sort regions by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RegionSortArg {
    /// Bytes.
    Size,
    /// Keys and leases.
    Keys,
    /// Reads and writes per second.
    Load,
    /// Bytes written per second.
    Written,
}

/// `braid admin region split`.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("where").required(true).args(["at", "key", "keys_from", "region"]))]
pub struct SplitArgs {
    /// The keys to split at; \xNN for non-printable bytes
    #[arg(value_name = "KEY")]
    pub at: Vec<KeyArg>,
    /// The same as KEY
    #[arg(long, value_name = "KEY")]
    pub key: Vec<KeyArg>,
    /// A file with one split key per line; - for standard input
    #[arg(long, value_name = "FILE")]
    pub keys_from: Option<PathBuf>,
    /// The region to split in half, by size or load
    #[arg(long, value_name = "ID", requires = "by")]
    pub region: Option<IdArg<'r'>>,
    /// The metric to divide evenly between the halves
    #[arg(long, value_enum, requires = "region")]
    pub by: Option<SplitByArg>,
}

/// What to divide evenly in a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SplitByArg {
    /// Bytes.
    Size,
    /// Reads and writes.
    Load,
}

/// `braid admin region scatter`.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("which").required(true).multiple(true).args(["ids", "all", "start", "end"]))]
pub struct ScatterArgs {
    /// The regions, as shown by `region list`
    #[arg(value_name = "ID", conflicts_with_all = ["all", "start", "end"])]
    pub ids: Vec<IdArg<'r'>>,
    /// All regions
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub all: bool,
    /// Regions with keys at or after this one
    #[arg(long, value_name = "KEY")]
    pub start: Option<KeyArg>,
    /// Regions with keys before this one
    #[arg(long, value_name = "KEY")]
    pub end: Option<KeyArg>,
}
