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
//!   are looked up in `history`. The few changes between a bound and its read come from a ring in memory (`recent_changes`).
//! - The most recently written records are in memory too: the database's write buffer keeps them.
//! - Counts come from buckets in memory ([`braid_store_core::buckets`]), corrected by the changes after R. They are stored now and then
//!   (`stored_counts`).
//! - Data and apply state are written in one batch. What readers need to know besides the data is published under the same lock, so a
//!   snapshot includes both (`region`).
//! - A history row says from when to when it was valid, so when RocksDB compacts, it can decide from the row alone whether to drop it
//!   (`compaction_filter`). A delete leaves no row that hides older ones. Readers compare with the `compaction_boundary` afterwards.
//! - Restored keys that the region never had arrive as files of rows (`ingest`).
//! - Files of the last level end where the store's replicas do, so that a replica that arrives is written once (`file_cuts`).
//! - Lease records are stored beside the data, and so is an index of the live records that have a lease (`lease_records`, `lease_index`).
//!
//! Deliberately absent: numbers, leadership, writes in flight, and retries of failed reads (damage is reported, not hidden).

mod apply;
mod arena;
mod changes;
mod compaction_boundary;
mod compaction_filter;
mod count_cache;
mod counts;
mod current_reads;
mod events;
mod file_cuts;
mod hash;
mod ingest;
mod iterator;
mod key;
mod lease_index;
mod lease_pages;
mod lease_records;
mod locks;
mod merge;
mod options;
mod read_view;
mod recent_changes;
mod recovery;
mod region;
mod row_check;
mod salvaged;
mod scan;
mod size;
mod snapshot;
mod snapshot_views;
mod stored_counts;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod tuning;
mod versions;
mod write_stall;

pub use apply::{READERS_MAX, SupersededRecords, read_ahead};
pub use changes::{AppliedChange, ChangeKind, Completeness};
pub use compaction_boundary::CompactionBoundary;
pub use compaction_filter::{FilterDecision, filter_row};
pub use current_reads::{DeletedRanges, EngineReadError};
pub use events::{
    ChangeReadAhead, EventCursor, EventPage, FrontierSnapshot, HistoryQuota, PastEvent, client_key_value,
    covered_revision, page_changes,
};
pub use file_cuts::RegionBorders;
pub use hash::HashError;
pub use ingest::{build_ingest_rows, build_rows};
pub use key::{ATTACHED, CountsPart, EVENTS, HISTORY, LATEST, LEASES, LOCKS, StoredKey};
pub use lease_index::{build_lease_index, delete_lease_index, is_indexed};
pub use lease_pages::LeasePages;
pub use merge::merge;
pub use options::{
    EngineOptions, LARGE_FAMILIES, LAST_LEVEL, buffer, column_families, data_ranges, file_bytes, file_options,
    record_ranges, small_file_bytes, use_tiny_levels,
};
pub use read_view::{QUICK_RECORDS_MAX, ReadView, SameRegionFn, ScanLimit, quick_records_max};
pub use recovery::{each_live, live_record, mark_recovered_region, next_attached};
pub use region::RegionData;
pub use size::{MemtableSizes, SplitKeyError};
pub use snapshot::EngineSnapshot;
pub use stored_counts::{adopt_counts, continue_series};
pub use write_stall::{CompactionDebt, LEVEL0_FULL, LEVEL0_SLOW, WriteStallMonitor};

use braid_store_core::view::Damaged;

fn unreadable(what: &str, error: &braid_rows::Error) -> Damaged {
    Damaged(format!("{what} cannot be read: {error}"))
}
