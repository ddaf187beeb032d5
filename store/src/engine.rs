//! etcd's multi-version data in RocksDB. The regions of a store share one database.
//!
//! ```text
//!  put k @9 (k was @5)                       latest    k           ─► @9            the present
//!    1. read latest[k] ────── superseded     history   k, @5       ─► until @9,     the past, newest first
//!                                                                     value at @5
//!    2. one write batch ─────────────────►   events    region, @9  ─► k, updated    the changes, in revision order
//! ```
//!
//! - The newest version of each live key has its own column family, so reading or listing the present never encounters old versions,
//!   however many there are. A version moves to `history` when it is superseded. Only a write that supersedes a version has to read before
//!   it writes.
//! - A read at R looks at `latest` first. If the record there is not newer than R, it is the answer. Only keys that have changed since R
//!   are looked up in `history`. The few changes between a bound and its read come from a ring in memory (`recent`).
//! - The most recently written records are in memory too: the database's write buffer keeps them.
//! - Counts come from buckets in memory ([`braid_store_core::buckets`]), corrected by the changes after R. They are stored now and then
//!   (`stored_counts`).
//! - Data and apply state are written in one batch. What readers need to know besides the data is published under the same lock, so a
//!   snapshot includes both (`region`).
//! - A history row says from when to when it was valid, so when RocksDB compacts, it can decide from the row alone whether to drop it
//!   (`compaction_filter`). A delete leaves no row that hides older ones. Readers compare with the `boundary` afterwards.
//! - Restored keys that the region never had arrive as files of rows (`loaded`).
//! - Lease records are stored beside the data, and so is an index of the live records that have a lease (`lease_records`, `lease_index`).
//!
//! Deliberately absent: numbers, leadership, writes in flight, and retries of failed reads (damage is reported, not hidden).

mod apply;
mod audit;
mod boundary;
mod changes;
mod compaction_filter;
mod copies;
mod count_cache;
mod counts;
mod events;
mod hash;
mod key;
mod lease_index;
mod lease_records;
mod loaded;
mod locks;
mod merge;
mod moment;
mod options;
mod point;
mod pressure;
mod read_view;
mod recent;
mod region;
mod rows;
mod salvaged;
mod scan;
pub(crate) mod shape;
mod size;
mod snapshot;
mod stored_counts;
#[cfg(test)]
pub(crate) mod tests;
mod versions;

pub use apply::{READERS_MAX, Superseded, read_ahead};
pub use boundary::Boundary;
pub use changes::{Change, ChangeKind, Completeness};
pub use compaction_filter::{Fate, fate};
pub use copies::{each_live, live_record, mark_piece, next_attached};
pub use events::{Ahead, Cursor, Moment, Page, PastEvent, Quota, known, page_changes, shown};
pub use hash::Unhashed;
pub use key::{ATTACHED, CountsPart, EVENTS, HISTORY, LATEST, LEASES, LOCKS, StoredKey};
pub use lease_index::{collect, forget, is_indexed};
pub use loaded::rows_of;
pub use merge::merge;
pub use options::{
    EngineOptions, HISTORY_FILE_BYTES, buffer, column_families, data_ranges, file_options, use_tiny_levels,
};
pub use point::{Gone, Unread};
pub use pressure::{Debt, LEVEL0_FULL, LEVEL0_SLOW, Pressure};
pub use read_view::{Effort, QUICK_RECORDS_MAX, ReadView, Still, quick_records_max};
pub use region::RegionData;
pub use size::{Memtables, NoHalf};
pub use snapshot::Snapshot;
pub use stored_counts::{adopt_counts, continue_series};

use braid_store_core::view::Damaged;

fn unreadable(what: &str, error: &braid_rows::Error) -> Damaged {
    Damaged(format!("{what} cannot be read: {error}"))
}
