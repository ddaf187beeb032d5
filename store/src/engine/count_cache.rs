//! Key counts of ranges at old revisions, for paginated lists.
//!
//! Every page returns the number of remaining keys at the list's revision. Once the changes since then have left memory, computing it means
//! reading them all from disk or, after a split or a merge, scanning the range. With the previous page's count, only the keys between the
//! two pages are scanned.
//!
//! The cache belongs to a `PublishedState`, and has only revisions below its `cached_below`. A late or restored change there replaces the
//! cache instead of clearing it, so a reader with an older snapshot cannot add a stale count.

use std::collections::VecDeque;

use braid_proto::key::KeyRange;
use bytes::Bytes;
use parking_lot::Mutex;

/// Memory per region, in addition to the newest entry: enough for about 80 concurrent lists.
const BYTES_MAX: usize = 16 << 10;

#[derive(Clone, PartialEq)]
pub struct CachedCount {
    pub revision: i64,
    pub range: KeyRange,
    pub keys: u64,
}

/// The most recently used entry comes first.
#[derive(Default)]
pub struct CountCache(Mutex<VecDeque<CachedCount>>);

impl CountCache {
    /// The count of the smallest range within `region` that contains `range` and shares an end with it.
    pub fn enclosing(&self, range: &KeyRange, revision: i64, region: &KeyRange) -> Option<CachedCount> {
        let entries = self.0.lock();
        let usable = entries.iter().filter(|entry| {
            entry.revision == revision
                && (entry.range.start == range.start || entry.range.end == range.end)
                && entry.range.contains_range(range)
                && region.contains_range(&entry.range)
        });
        usable.reduce(|best, entry| if best.range.contains_range(&entry.range) { entry } else { best }).cloned()
    }

    /// Adds a count in place of that of the `previous` page, so that a list takes one entry.
    pub fn insert(&self, range: &KeyRange, revision: i64, keys: u64, previous: Option<&CachedCount>) {
        let mut entries = self.0.lock();
        let mut bytes = 0;
        entries.retain(|entry| {
            bytes += size_of::<CachedCount>() + entry.range.start.len() + entry.range.end.len();
            bytes <= BYTES_MAX && Some(entry) != previous
        });
        // The keys may share the buffer of a large request.
        let range = KeyRange { start: Bytes::copy_from_slice(&range.start), end: Bytes::copy_from_slice(&range.end) };
        entries.push_front(CachedCount { revision, range, keys });
    }
}

impl CachedCount {
    /// The part of its range outside `range`, which is smaller and shares an end with it.
    pub fn excess(&self, range: &KeyRange) -> KeyRange {
        match self.range.start == range.start {
            true => KeyRange { start: range.end.clone(), end: self.range.end.clone() },
            false => KeyRange { start: self.range.start.clone(), end: range.start.clone() },
        }
    }
}
