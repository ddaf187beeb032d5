//! Drops compacted history: what is below the floor of the store's boundary, whenever RocksDB compacts files.
//!
//! - A filter decides row by row what to drop: versions whose successor is below the floor, and events below it. No row depends on another.
//!   So it does not matter which files a compaction includes, and no delete leaves a marker that could disappear before the rows that it
//!   hides (rule C2). Everything from the floor on stays, so a watch that starts there gets its events.
//! - No read needs a version that ended exactly at the floor. But if its region is split later, the new region finds the delete at the
//!   floor only through this version's row. So the row stays, without its value: the values of keys deleted at a revision are free once
//!   that revision is compacted.

use std::ffi::CStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use braid_store_core::record::Record;
use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};

use super::key::{self, EVENTS, HISTORY};
use super::scan::superseded_at;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterDecision<'a> {
    Keep,
    /// It stays, with this shorter value.
    Shrink(&'a [u8]),
    Remove,
}

pub fn filter_row<'a>(family: &str, key: &[u8], value: &'a [u8], floor: i64) -> FilterDecision<'a> {
    match family {
        EVENTS => filter_event(key, floor),
        HISTORY => filter_version(value, floor),
        _ => FilterDecision::Keep,
    }
}

/// A version is needed by reads below the revision that superseded it.
fn filter_version(value: &[u8], floor: i64) -> FilterDecision<'_> {
    let mut record = value;
    match superseded_at(&mut record) {
        Some(ended) if ended < floor => FilterDecision::Remove,
        Some(ended) if ended == floor => match Record::split(record) {
            // A watch from the floor shows the value of a record that was written at the floor.
            Ok((head, kept)) if head.mod_revision < floor && !kept.is_empty() => {
                FilterDecision::Shrink(&value[..value.len() - kept.len()])
            }
            _ => FilterDecision::Keep,
        },
        // A row that cannot be read stays, so that its readers can report it.
        _ => FilterDecision::Keep,
    }
}

/// Marks and stored counts are not events, and stay.
fn filter_event(row: &[u8], floor: i64) -> FilterDecision<'static> {
    match key::split_event_key(row) {
        Some((_, revision, _)) if (1..floor).contains(&revision) => FilterDecision::Remove,
        _ => FilterDecision::Keep,
    }
}

/// Creates a filter for each compaction.
pub(super) struct HistoryFilterFactory {
    pub floor: Arc<AtomicI64>,
    pub family: &'static str,
}

impl CompactionFilterFactory for HistoryFilterFactory {
    type Filter = HistoryFilter;

    fn create(&mut self, _: CompactionFilterContext) -> HistoryFilter {
        HistoryFilter { floor: Arc::clone(&self.floor), family: self.family, dropped: 0 }
    }

    fn name(&self) -> &CStr {
        c"braid.compaction"
    }
}

/// Drops history below the floor, in one compaction.
pub(super) struct HistoryFilter {
    /// Read for each row, so that a compaction that is in progress when the floor rises begins no more files by the old one.
    floor: Arc<AtomicI64>,
    family: &'static str,
    dropped: u64,
}

impl CompactionFilter for HistoryFilter {
    fn filter(&mut self, _: u32, key: &[u8], value: &[u8]) -> Decision {
        match filter_row(self.family, key, value, self.floor.load(Ordering::SeqCst)) {
            FilterDecision::Keep => Decision::Keep,
            FilterDecision::Shrink(left) => change_to(left),
            FilterDecision::Remove => {
                self.dropped += 1;
                Decision::Remove
            }
        }
    }

    fn name(&self) -> &CStr {
        c"braid.compaction"
    }
}

/// The decision of a filter that keeps only a part of the value that it was called with.
#[allow(unsafe_code, reason = "rocksdb's decision wants a value that lives for ever, though it is copied at once")]
fn change_to(part: &[u8]) -> Decision {
    // SAFETY: RocksDB's C interface copies the bytes as soon as the filter has returned (`rocksdb_compactionfilter_t::Filter`). The value
    // that they are part of still exists then, and nothing else uses the decision.
    Decision::Change(unsafe { std::slice::from_raw_parts(part.as_ptr(), part.len()) })
}

impl Drop for HistoryFilter {
    fn drop(&mut self) {
        if self.dropped > 0 {
            metrics::counter!("braid_history_rows_dropped_total", "family" => self.family).increment(self.dropped);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::StoredKey;

    #[test]
    fn what_a_read_or_a_watch_from_the_floor_on_needs_stays() {
        let version = |made: u8, superseded: u64, value: &[u8]| {
            let mut row = Vec::new();
            braid_store_core::record::put_varint(&mut row, superseded);
            braid_store_core::record::put_varint(&mut row, 0);
            row.extend_from_slice(&[0, made, 0, 1]);
            row.extend_from_slice(value);
            row
        };
        let at = |row: &[u8], floor| match filter_row(HISTORY, b"", row, floor) {
            FilterDecision::Shrink(left) => Some(left.to_vec()),
            FilterDecision::Keep => Some(row.to_vec()),
            FilterDecision::Remove => None,
        };
        let (row, empty) = (version(90, 100, b"value"), version(90, 100, b""));
        assert_eq!(at(&row, 99), Some(row.clone()));
        assert_eq!(at(&row, 100), Some(empty.clone()), "the row shows the event at the floor");
        assert_eq!(at(&empty, 100), Some(empty.clone()));
        assert_eq!([at(&row, 101), at(&empty, 101)], [None, None]);
        let within = version(100, 100, b"value");
        assert_eq!(at(&within, 100), Some(within.clone()), "put and deleted by one transaction: an event shows it");
        assert_eq!(filter_row(HISTORY, b"", b"", 300), FilterDecision::Keep, "a damaged row");
        let region = braid_proto::id::RegionId(7);
        let event = |revision| StoredKey::Event { region, revision, sub: 3 }.encode();
        assert_eq!(filter_row(EVENTS, &event(299), b"", 300), FilterDecision::Remove);
        assert_eq!(filter_row(EVENTS, &event(300), b"", 300), FilterDecision::Keep);
        for mark in [StoredKey::EventsMark { region }, StoredKey::AppliedMark { region }, StoredKey::Boundary] {
            assert_eq!(filter_row(EVENTS, &mark.encode(), b"", i64::MAX), FilterDecision::Keep, "{mark:?}");
        }
    }
}
