//! The flags of `braid admin store`.

use std::fmt;
use std::str::FromStr;

use braid_proto::id::StoreId;
use braid_proto::user_input::trim_input;
use clap::Subcommand;

use super::{ConfirmArgs, WaitArgs};

/// `braid admin store`.
#[derive(Subcommand, Clone, Debug)]
pub enum StoreCommand {
    /// Lists the stores
    List {
        /// Also list permanently removed stores
        #[arg(long)]
        all: bool,
    },
    /// Shows the details of a store
    Show {
        /// Store name or id, as shown by `store list`
        #[arg(value_name = "STORE")]
        store: StoreSelector,
    },
    /// Sets store labels, overriding those specified at startup
    Label {
        /// Store name or id, as shown by `store list`
        #[arg(value_name = "STORE")]
        store: StoreSelector,
        /// Labels to set; NAME= removes one
        #[arg(required = true, value_name = "NAME=VALUE")]
        labels: Vec<LabelChange>,
    },
    /// Sets how much data a store should hold relative to the others
    Weight {
        /// Store name or id, as shown by `store list`
        #[arg(value_name = "STORE")]
        store: StoreSelector,
        /// 2 means twice the data of a median-sized store; 1 restores the default, derived from the disk size or quota
        weight: f64,
    },
    /// Evicts all leaders from a store until --stop; its replicas stay
    EvictLeaders {
        /// Store name or id, as shown by `store list`
        #[arg(value_name = "STORE")]
        store: StoreSelector,
        /// Allow the store to lead regions again
        #[arg(long, conflicts_with = "wait")]
        stop: bool,
        /// Whether to wait until it leads no region.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Moves all leaders and then all replicas off a store
    Drain {
        /// Store name or id, as shown by `store list`
        #[arg(value_name = "STORE")]
        store: StoreSelector,
        /// Stop the drain, so that the store can receive replicas again
        #[arg(long, conflicts_with_all = ["wait", "yes", "and_higher"])]
        stop: bool,
        /// Also drain stores whose names end in a higher number (disk-3 includes disk-4); succeeds even if no store matches. --wait also
        /// covers the replicas that are left on removed ones
        #[arg(long)]
        and_higher: bool,
        /// Whether to wait until it is empty.
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        yes: ConfirmArgs,
    },
    /// Removes a store permanently; may lose data with --force. Its replicas are rebuilt elsewhere, and then it cannot rejoin
    Remove {
        /// Store name or id, as shown by `store list`
        #[arg(value_name = "STORE")]
        store: StoreSelector,
        /// Lose any data that only this store has: remove it even if it holds the last healthy replicas of regions
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        yes: ConfirmArgs,
    },
}

/// A store as given by the user. The same text may be the id of one store and the name of another; the command checks that against the list
/// of stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreSelector {
    /// `s3`, `3`, a name, or a peer URL.
    Either(String),
    /// `id=3` or `id=s3`.
    Id(u64),
    /// `name=s3`.
    Name(String),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreSelectorError {
    #[error("specify a store name or id, as shown by `braid admin store list`")]
    Empty,
    /// `id=` is followed by something else.
    #[error("{0:?} is not an id: specify a number above 0, as in id=3")]
    NoId(String),
}

impl StoreSelector {
    /// The id in `text`, if it is one: as printed in lists, or a bare number.
    pub fn id_of(text: &str) -> Option<u64> {
        text.strip_prefix('s').unwrap_or(text).parse().ok().filter(|id| *id > 0)
    }

    /// The `host:port` in `text`, if that is a URL; otherwise `text`.
    pub fn address_of(text: &str) -> &str {
        text.split_once("://").map_or(text, |(_, address)| address.trim_end_matches('/'))
    }
}

impl FromStr for StoreSelector {
    type Err = StoreSelectorError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        match text.split_once('=') {
            _ if text.is_empty() => Err(StoreSelectorError::Empty),
            Some(("id", id)) => Self::id_of(id).map(Self::Id).ok_or_else(|| StoreSelectorError::NoId(id.to_owned())),
            Some(("name", name)) => Ok(Self::Name(name.to_owned())),
            _ => Ok(Self::Either(text.to_owned())),
        }
    }
}

impl fmt::Display for StoreSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Either(text) => f.write_str(text),
            Self::Id(id) => write!(f, "{}", StoreId(*id)),
            Self::Name(name) => write!(f, "with the name {name}"),
        }
    }
}

/// `name=value`, or `name=` to remove the label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelChange {
    /// Left of the `=`.
    pub name: String,
    /// Right of it; may be empty.
    pub value: String,
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} must be NAME=VALUE, for example zone=a, or NAME= to remove a label")]
pub struct LabelChangeError(String);

impl FromStr for LabelChange {
    type Err = LabelChangeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('=').map(|(name, value)| (trim_input(name), trim_input(value))) {
            Some((name, value)) if !name.is_empty() => Ok(Self { name: name.to_owned(), value: value.to_owned() }),
            _ => Err(LabelChangeError(text.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_named_as_lists_print_it_or_as_people_call_it() {
        let read = |text: &str| text.parse::<StoreSelector>();
        assert_eq!(read("s3"), Ok(StoreSelector::Either("s3".to_owned())));
        assert_eq!((read("id=s3"), read("id=3")), (Ok(StoreSelector::Id(3)), Ok(StoreSelector::Id(3))));
        assert_eq!(read("name=s3"), Ok(StoreSelector::Name("s3".to_owned())));
        assert_eq!(read("id=n3"), Err(StoreSelectorError::NoId("n3".to_owned())));
        assert_eq!(read(""), Err(StoreSelectorError::Empty));
        assert_eq!(
            ["s3", "3", "0", "n3", "s", "-1"].map(StoreSelector::id_of),
            [Some(3), Some(3), None, None, None, None]
        );
    }
}
