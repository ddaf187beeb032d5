//! One moment of a region: a RocksDB snapshot and what was published with it.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use braid_proto::id::RegionId;
use braid_proto::key::KeyRange;
use braid_rows::{DB, OwnedSnapshot};
use braid_store_core::record::Record;
use braid_store_core::view::{BaseView, Damaged, Visit, VisitSkipped};
use bytes::Bytes;

use super::compaction_boundary::CompactionBoundary;
use super::count_cache::CachedCount;
use super::read_view::quick_records_max;
use super::region::PublishedState;
use super::scan::EngineReader;

/// If at most this many keys have changed since the requested revision, a scan reads the live records and corrects those keys. Otherwise it
/// walks live records and history side by side.
const PATCH_KEYS_MAX: usize = 256;
/// A count at an older revision looks at this many changes, or at one for each live key if that is more, before it walks the range instead.
const GROWTH_CHANGES_MIN: u64 = 4_096;

/// One moment of a region. RocksDB cannot drop what was live in it, so it should be short-lived, except for long scans. History below the
/// compaction boundary is dropped anyway.
pub struct EngineSnapshot {
    db: OwnedSnapshot,
    published: Arc<PublishedState>,
    region: RegionId,
    boundary: Arc<CompactionBoundary>,
}

impl EngineSnapshot {
    /// The moment at which `published` is true of `db`. The caller holds the lock that every change of either takes.
    pub(super) fn new(
        db: &Arc<DB>,
        published: &Arc<PublishedState>,
        region: RegionId,
        boundary: &Arc<CompactionBoundary>,
    ) -> Self {
        let (published, boundary) = (Arc::clone(published), Arc::clone(boundary));
        Self { db: OwnedSnapshot::new(db), published, region, boundary }
    }

    /// The store's compaction boundary now, not at the moment of the snapshot: see [`super::RegionData::boundary`].
    pub fn boundary(&self) -> i64 {
        self.boundary.get()
    }

    /// See [`super::RegionData::floor`].
    pub fn floor(&self) -> i64 {
        self.boundary.floor()
    }

    /// Whether a read at `revision` that has just ended may have missed dropped history.
    pub fn is_compacted(&self, revision: i64) -> bool {
        self.published.applied.max(self.published.events_mark) > revision && revision < self.boundary()
    }

    pub fn region(&self) -> RegionId {
        self.region
    }

    pub fn range(&self) -> &KeyRange {
        &self.published.range
    }

    pub(super) fn published(&self) -> &PublishedState {
        &self.published
    }

    pub(super) fn reader(&self) -> EngineReader<'_> {
        EngineReader::at(self.db.db(), self.db.snapshot())
    }

    pub fn get_at(&self, key: &[u8], revision: i64) -> Result<Option<Record>, Damaged> {
        match self.reader().latest(key)? {
            Some(record) if record.mod_revision <= revision => Ok(Some(record)),
            None if self.published.applied <= revision => Ok(None),
            _ => self.reader().version_at(key, revision),
        }
    }

    /// `range` without the bounds that it shares with the region. The first and the last bucket have none either, so they need no walk.
    fn widened(&self, range: &KeyRange) -> KeyRange {
        let open = |bound: &Bytes, own: &Bytes| if bound == own { Bytes::new() } else { bound.clone() };
        KeyRange { start: open(&range.start, &self.range().start), end: open(&range.end, &self.range().end) }
    }

    /// The number of keys in `range` that were live at `revision`. `None`: the region's counts contradict its changes.
    pub(super) fn counted_at(&self, range: &KeyRange, revision: i64) -> Result<Option<u64>, Damaged> {
        if self.published.applied <= revision {
            return self.count(range, &[]).map(Some);
        }
        if revision >= self.published.cached_below() || range.is_empty() {
            return self.recount(range, revision, None);
        }
        let cache = &self.published.count_cache;
        let previous = cache.enclosing(range, revision, self.range());
        let keys = match &previous {
            Some(previous) if previous.range == *range => Some(previous.keys),
            previous => self.recount(range, revision, previous.as_ref())?,
        };
        Ok(keys.inspect(|keys| cache.insert(range, revision, *keys, previous.as_ref())))
    }

    /// Counts in the cheapest way: from the changes since `revision`, from the `previous` count of a larger range, or key by key.
    fn recount(&self, range: &KeyRange, revision: i64, previous: Option<&CachedCount>) -> Result<Option<u64>, Damaged> {
        let walk = |part: &KeyRange| self.reader().count_versions(part, revision);
        let Some(counts) = &self.published.counts else { return walk(range).map(Some) };
        // Looking at a change costs less than walking a key, so this at most doubles the cost of the walk that it may save.
        let mut most = counts.total().max(GROWTH_CHANGES_MIN);
        let mut difference = None;
        if let Some(previous) = previous {
            let estimate = |part: &KeyRange| counts.count(part, &mut |_| Ok::<_, Damaged>(0));
            let excess = previous.excess(range);
            let (outside, inside) = (estimate(&excess)?, estimate(range)?);
            // Every page of a list would repeat a failed attempt, so it is shorter.
            most = outside.min(inside) / 4;
            difference = (outside <= inside).then_some((previous.keys, excess));
        }
        match (self.key_count_delta(range, revision, usize::try_from(most).unwrap_or(usize::MAX))?, difference) {
            (Some(growth), _) => Ok(self.count(range, &[])?.checked_add_signed(-growth)),
            (None, Some((keys, excess))) => Ok(keys.checked_sub(walk(&excess)?)),
            (None, None) => walk(range).map(Some),
        }
    }
}

impl BaseView for EngineSnapshot {
    fn boundary(&self) -> i64 {
        self.boundary.get()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        self.reader().latest(key)
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.reader().scan_latest(range, visit)
    }

    fn attached(&self, lease: i64, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.reader().scan_attached(lease, range, true, visit)
    }

    fn count(&self, range: &KeyRange, except: &[&[u8]]) -> Result<u64, Damaged> {
        let reader = self.reader();
        let mut walk = |part: &KeyRange| reader.count_latest(&part.intersect(range), self.published.sound_upto);
        let mut keys = match &self.published.counts {
            Some(counts) if !range.is_empty() => counts.count(&self.widened(range), &mut walk)?,
            _ => walk(range)?,
        };
        for key in except {
            keys -= u64::from(reader.is_live(key)?);
        }
        Ok(keys)
    }

    fn scan_at(&self, range: &KeyRange, revision: i64, visit: Visit<'_>) -> Result<(), Damaged> {
        self.scan_at_cost(range, revision, &mut || ControlFlow::Continue(()), visit)
    }

    fn scan_at_cost(
        &self,
        range: &KeyRange,
        revision: i64,
        pass: VisitSkipped<'_>,
        visit: Visit<'_>,
    ) -> Result<(), Damaged> {
        if range.is_single() {
            if let Some(record) = self.get_at(&range.start, revision)? {
                _ = visit(&range.start, &record);
            }
            return Ok(());
        }
        let changed = match self.published.applied <= revision {
            true => Some(BTreeSet::new()),
            false => self.changed_keys(range, revision, PATCH_KEYS_MAX.min(quick_records_max()))?,
        };
        match changed {
            Some(changed) => self.reader().scan_patched(range, revision, &changed, pass, visit),
            None => self.reader().scan_versions(range, revision, pass, visit),
        }
    }

    fn count_at(&self, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        match self.counted_at(range, revision)? {
            Some(keys) => Ok(keys),
            None => self.reader().count_versions(range, revision),
        }
    }
}
