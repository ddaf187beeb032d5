//! Moments of a region for many reads: one that has counts when they are needed, and one that shows an older revision as if it were the
//! newest.

use std::cell::OnceCell;

use braid_proto::key::KeyRange;
use braid_store_core::record::Record;
use braid_store_core::view::{BaseView, Damaged, Visit, VisitSkipped};

use super::region::RegionData;
use super::snapshot::EngineSnapshot;

/// A snapshot for reads at revisions that are applied. Its first count builds the region's counts. They are from a later moment than the
/// snapshot, which makes no difference at a revision that both have reached.
pub struct CountingSnapshot<'a> {
    data: &'a RegionData,
    snapshot: EngineSnapshot,
    /// The later moment, once it is needed.
    counted: OnceCell<EngineSnapshot>,
}

impl<'a> CountingSnapshot<'a> {
    pub fn new(data: &'a RegionData) -> Result<Self, Damaged> {
        Ok(Self { data, snapshot: data.snapshot()?, counted: OnceCell::new() })
    }

    /// Whether a read at `revision` that has just ended may have missed dropped history.
    pub fn is_compacted(&self, revision: i64) -> bool {
        self.snapshot.is_compacted(revision) || self.counted.get().is_some_and(|later| later.is_compacted(revision))
    }

    /// Whether a count at `revision` is cheap: the counts are built, and the changes since `revision` are in memory.
    pub fn is_count_cheap(&self, revision: i64) -> bool {
        let published = self.snapshot.published();
        let in_memory = published.applied <= revision || published.recent.complete_above() <= revision;
        // What memory has from before a split or a merge is only for watches.
        published.is_counted() && in_memory && published.events_mark <= revision
    }

    /// The moment to use for counts.
    fn counted(&self) -> Result<&EngineSnapshot, Damaged> {
        if self.snapshot.published().is_counted() {
            return Ok(&self.snapshot);
        }
        if self.counted.get().is_none() {
            self.data.build_counts()?;
            _ = self.counted.set(self.data.snapshot()?);
        }
        // If keys have left the region meanwhile, its later snapshots do not show what others write to them.
        let knows =
            |later: &&EngineSnapshot| later.published().counts.is_some() && later.range() == self.snapshot.range();
        Ok(self.counted.get().filter(knows).unwrap_or(&self.snapshot))
    }
}

impl BaseView for CountingSnapshot<'_> {
    fn boundary(&self) -> i64 {
        self.snapshot.boundary()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        self.snapshot.get(key)
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.snapshot.scan(range, visit)
    }

    fn attached(&self, lease: i64, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.snapshot.attached(lease, range, visit)
    }

    fn count(&self, range: &KeyRange, except: &[&[u8]]) -> Result<u64, Damaged> {
        self.snapshot.count(range, except)
    }

    fn scan_at(&self, range: &KeyRange, revision: i64, visit: Visit<'_>) -> Result<(), Damaged> {
        self.snapshot.scan_at(range, revision, visit)
    }

    fn scan_at_cost(
        &self,
        range: &KeyRange,
        revision: i64,
        pass: VisitSkipped<'_>,
        visit: Visit<'_>,
    ) -> Result<(), Damaged> {
        self.snapshot.scan_at_cost(range, revision, pass, visit)
    }

    fn tail(&self, range: &KeyRange, keys: u64) -> Option<KeyRange> {
        let start = self.snapshot.published().counts.as_ref()?.start_of_last(range, keys)?;
        Some(KeyRange { start, end: range.end.clone() })
    }

    fn count_at(&self, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        self.data.count_in(self.counted()?, range, revision)
    }
}

/// A view of an older revision as if it were the newest.
pub struct AsOfView<'a> {
    pub counting: CountingSnapshot<'a>,
    /// The revision. Everything that is read is applied up to here.
    pub revision: i64,
}

impl BaseView for AsOfView<'_> {
    fn boundary(&self) -> i64 {
        self.counting.boundary()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        self.counting.snapshot.get_at(key, self.revision)
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.scan_at(range, self.revision, visit)
    }

    fn count(&self, range: &KeyRange, except: &[&[u8]]) -> Result<u64, Damaged> {
        let mut keys = self.count_at(range, self.revision)?;
        for key in except {
            keys -= u64::from(self.get(key)?.is_some());
        }
        Ok(keys)
    }

    fn scan_at(&self, range: &KeyRange, revision: i64, visit: Visit<'_>) -> Result<(), Damaged> {
        self.counting.scan_at(range, revision, visit)
    }

    fn scan_at_cost(
        &self,
        range: &KeyRange,
        revision: i64,
        pass: VisitSkipped<'_>,
        visit: Visit<'_>,
    ) -> Result<(), Damaged> {
        self.counting.scan_at_cost(range, revision, pass, visit)
    }

    fn tail(&self, range: &KeyRange, keys: u64) -> Option<KeyRange> {
        self.counting.tail(range, keys)
    }

    fn count_at(&self, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        self.counting.count_at(range, revision)
    }
}
