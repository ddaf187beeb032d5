//! What an evaluation sees: this leader's writes in flight, on top of the applied data.

use std::ops::ControlFlow;

use braid_proto::etcd::etcdserverpb::Compare;
use braid_proto::key::KeyRange;
use braid_world::sabotage;
use bytes::Bytes;
use thiserror::Error;

use crate::overlay::Overlay;
use crate::record::Record;

#[cfg(test)]
pub(crate) mod tests;

/// Stored data cannot be read: an I/O error, a wrong checksum, or bytes that make no sense. The text says which.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct Damaged(pub String);

/// A live key's record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FoundRecord {
    pub record: Record,
    /// The stored row, if it had to be read from a file. Otherwise empty.
    pub row: Bytes,
}

impl From<Record> for FoundRecord {
    fn from(record: Record) -> Self {
        Self { record, row: Bytes::new() }
    }
}

/// The result of a compare over a range, if it is known without reading the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeCompare {
    /// The range is empty.
    NoKeys,
    /// The compare holds for every key.
    Holds,
    /// There is a key for which it does not hold.
    Fails,
}

/// Called for each live key of a range, in key order. May stop the scan.
pub type Visit<'a> = &'a mut dyn FnMut(&Bytes, &Record) -> ControlFlow<()>;

/// Called for each key that a scan skips. May stop the scan.
pub type VisitSkipped<'a> = &'a mut dyn FnMut() -> ControlFlow<()>;

/// Applied data of one region. Keys are internal keys.
///
/// Each call sees one consistent state. Different calls may see different states, as long as everything applied in between is also in the
/// overlay above, because the overlay hides those keys.
pub trait BaseView {
    /// The live record of `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged>;

    /// The live record of `key`, and the row that it was read from.
    fn find(&self, key: &[u8]) -> Result<Option<FoundRecord>, Damaged> {
        Ok(self.get(key)?.map(FoundRecord::from))
    }

    /// [`Self::find`] for the first of `keys`, as many as it is cheaper to look up together. By default that is none.
    fn find_many(&self, _keys: &[Bytes]) -> Result<Vec<Option<FoundRecord>>, Damaged> {
        Ok(Vec::new())
    }

    /// The result of `compare`, which compares a range; `None` if its keys have to be read. It is known only in a state that was fetched
    /// for one transaction: there the regions have evaluated the compare, and have not sent their keys.
    fn known_compare(&self, _compare: &Compare) -> Result<Option<RangeCompare>, Damaged> {
        Ok(None)
    }

    /// The position of the put of `key`, which is live, among the changes of its transaction. Only restores need it; views that do not know
    /// it return 0.
    fn sub_of(&self, _key: &[u8]) -> Result<u32, Damaged> {
        Ok(0)
    }

    /// Revision and sub of the last delete of `key`, which is not live; `None` if history does not show one. Only restores need it; views
    /// that do not know it return `None`.
    fn deleted_at(&self, _key: &[u8]) -> Result<Option<(i64, u32)>, Damaged> {
        Ok(None)
    }

    /// The live records of `range`.
    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged>;

    /// The number of live keys in `range`, except those in `except`, which is sorted and lies in `range`.
    fn count(&self, range: &KeyRange, except: &[&[u8]]) -> Result<u64, Damaged>;

    /// An end of `range` that probably has a few more than this many keys. `None`: that is all of it, or not known.
    fn tail(&self, _range: &KeyRange, _keys: u64) -> Option<KeyRange> {
        None
    }

    /// Whether [`Self::count`] needs no walk over the range.
    fn counts_quickly(&self) -> bool {
        true
    }

    /// The records of `range` as they were at `revision`. Everything in `range` up to that revision must be applied.
    fn scan_at(&self, range: &KeyRange, revision: i64, visit: Visit<'_>) -> Result<(), Damaged>;

    /// Like [`Self::scan_at`], for callers that limit the cost. To find the records of a past revision, any number of keys may have to be
    /// skipped that were created later or deleted earlier; `pass` is called for each of them.
    fn scan_at_cost(
        &self,
        range: &KeyRange,
        revision: i64,
        pass: VisitSkipped<'_>,
        visit: Visit<'_>,
    ) -> Result<(), Damaged> {
        _ = pass;
        self.scan_at(range, revision, visit)
    }

    /// The number of keys in `range` that were live at `revision`.
    fn count_at(&self, range: &KeyRange, revision: i64) -> Result<u64, Damaged>;

    /// The live records of `range` that have `lease` attached, in key order.
    fn attached(&self, lease: i64, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.scan(range, &mut |key, record| match record.lease == lease {
            true => visit(key, record),
            false => ControlFlow::Continue(()),
        })
    }

    /// Like [`Self::attached`], but the records may lack their values.
    fn attached_keys(&self, lease: i64, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.attached(lease, range, visit)
    }

    /// Whether `range` has no keys and, as far as the history shows, never had any.
    fn is_blank(&self, range: &KeyRange) -> Result<bool, Damaged> {
        let mut is_blank = true;
        self.scan(range, &mut |_, _| {
            is_blank = false;
            ControlFlow::Break(())
        })?;
        Ok(is_blank)
    }

    /// History below this revision may be gone, or may be deleted during a read. So check it after the last read at an older revision (rule
    /// C2). 0 if history is never deleted.
    fn boundary(&self) -> i64 {
        0
    }
}

/// The overlay on top of the base. If both have a key, the overlay's version counts (rule O6).
#[derive(Clone, Copy)]
pub struct OverlayView<'a> {
    /// Writes in flight.
    pub overlay: &'a Overlay,
    /// Applied data.
    pub base: &'a dyn BaseView,
}

impl OverlayView<'_> {
    /// The live record of `key`, and the row that it was read from.
    pub fn find(&self, key: &[u8]) -> Result<Option<FoundRecord>, Damaged> {
        sabotage!(O6, return self.base.find(key));
        match self.overlay.newest(key) {
            Some(version) => Ok(version.record.clone().map(FoundRecord::from)),
            None => self.base.find(key),
        }
    }

    /// The live records of `range`, in key order.
    pub fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        if range.is_single() {
            // Starting a scan costs more than a lookup.
            if let Some(found) = self.find(&range.start)? {
                _ = visit(&range.start, &found.record);
            }
            return Ok(());
        }
        if self.overlay.touches(range).is_none() {
            return self.base.scan(range, visit);
        }
        let upper = self.overlay.range(range).map(|(key, version)| (key, version.record.as_ref()));
        merge(upper, &mut |visit| self.base.scan(range, visit), visit)
    }

    /// The live records of `range` that have `lease` attached, in key order.
    pub fn attached(&self, lease: i64, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.over_attached(lease, range, &mut |visit| self.base.attached(lease, range, visit), visit)
    }

    /// The same, but the records may lack their values.
    pub fn attached_keys(&self, lease: i64, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.over_attached(lease, range, &mut |visit| self.base.attached_keys(lease, range, visit), visit)
    }

    fn over_attached(
        &self,
        lease: i64,
        range: &KeyRange,
        lower: BaseScan<'_>,
        visit: Visit<'_>,
    ) -> Result<(), Damaged> {
        let has = |record: &&Record| record.lease == lease;
        let upper = self.overlay.range(range).map(|(key, version)| (key, version.record.as_ref().filter(has)));
        merge(upper, lower, visit)
    }

    /// What a wipe of `range` deletes: all live records, or, if `lease` is not 0, those with this lease attached.
    pub fn scan_to_delete(&self, lease: i64, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        if lease == 0 { self.scan(range, visit) } else { self.attached(lease, range, visit) }
    }

    /// The number of live keys in `range`.
    pub fn count(&self, range: &KeyRange) -> Result<u64, Damaged> {
        let mut hidden: Vec<&[u8]> = Vec::new();
        let mut live = 0;
        for (key, version) in self.overlay.range(range) {
            hidden.push(key);
            live += u64::from(version.record.is_some());
        }
        Ok(self.base.count(range, &hidden)? + live)
    }
}

/// A scan of the lower layer, which passes each key to the visitor.
pub(crate) type BaseScan<'a> = &'a mut dyn FnMut(Visit<'_>) -> Result<(), Damaged>;

/// Scans `lower` with `upper` on top of it. Both are in key order. `None` in `upper` hides the key.
pub(crate) fn merge<'u>(
    upper: impl Iterator<Item = (&'u Bytes, Option<&'u Record>)>,
    lower: BaseScan<'_>,
    visit: Visit<'_>,
) -> Result<(), Damaged> {
    let mut upper = upper.peekable();
    let mut stopped = false;
    lower(&mut |key, record| {
        while let Some((above, over)) = upper.next_if(|(above, _)| *above <= key) {
            let flow = over.map_or(ControlFlow::Continue(()), |over| visit(above, over));
            if flow.is_break() {
                stopped = true;
                return flow;
            }
            if above == key {
                return ControlFlow::Continue(());
            }
        }
        let flow = visit(key, record);
        stopped = flow.is_break();
        flow
    })?;
    if !stopped {
        for (key, over) in upper {
            if over.is_some_and(|over| visit(key, over).is_break()) {
                break;
            }
        }
    }
    Ok(())
}
