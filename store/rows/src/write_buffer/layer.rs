//! The writes between two spills, and how they are read as of one of them.
//!
//! Each batch goes into one *stripe*, which has its own lock, so that several threads write at once. Any key can be in any stripes:
//!
//! 1. A writer marks its stripe in a slot for each of its keys. A get looks only into the stripes that are marked for its key.
//! 2. It locks the stripe, and only then takes the layer's next number. So a reader that knows of a number finds all of that batch.
//! 3. Of a key's rows in several stripes, the one with the highest number counts.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicU16, AtomicU32, AtomicUsize};

use foldhash::fast::RandomState;
use parking_lot::{Mutex, RwLock};

use super::table::{BufferTable, KeyId, SortedKeyRun};
use crate::write_batch::{WriteBatch, WriteBatchOp};

/// A slot has one bit for each stripe.
const STRIPES_MAX: usize = u16::BITS as usize;
/// There is a slot for every so many bytes of a full layer, which are several for each row.
const BYTES_PER_SLOT: usize = 32;

/// A column family, and the start and the end of a range in it.
type FamilyRange = (usize, Vec<u8>, Vec<u8>);

/// The writes between two spills.
#[derive(Default)]
pub struct BufferLayer {
    pub stripes: Vec<BufferStripe>,
    /// Ranges that its spill deletes ([`WriteBatch::discard_range_cf`]).
    pub discarded: Mutex<Vec<FamilyRange>>,
    /// By the hash of a key, the stripes that may have it. A power of two; none if there is only one stripe.
    slots: Vec<AtomicU16>,
    hasher: RandomState,
    /// How many batches it has, including those that are being written.
    writes: AtomicU32,
    bytes: AtomicUsize,
}

/// A table for each column family. Aligned, so that the locks of two stripes share no line of the processor's cache.
#[derive(Default)]
#[repr(align(128))]
pub struct BufferStripe(pub RwLock<Vec<BufferTable>>);

impl BufferLayer {
    /// An empty layer for about so many bytes.
    pub fn new(stripes: usize, bytes: usize) -> Self {
        let slots = if stripes > 1 { (bytes / BYTES_PER_SLOT).next_power_of_two() } else { 0 };
        Self {
            stripes: (0..stripes.clamp(1, STRIPES_MAX)).map(|_| BufferStripe::default()).collect(),
            slots: (0..slots).map(|_| AtomicU16::new(0)).collect(),
            ..Self::default()
        }
    }

    /// Returns the layer's bytes without and with the batch.
    pub fn write(&self, batch: &WriteBatch) -> (usize, usize) {
        let rows = || {
            batch.changes().filter_map(|change| match change {
                WriteBatchOp::Row { family, key, value, .. } => Some((family, key, value)),
                WriteBatchOp::DeleteRange { .. } => None,
            })
        };
        let stripe = batch.stripe % self.stripes.len();
        for slot in rows().map_while(|(_, key, _)| self.slot(key)) {
            slot.fetch_or(1 << stripe, Relaxed);
        }
        let mut tables = self.stripes[stripe].0.write();
        let number = self.writes.fetch_add(1, AcqRel) + 1;
        let mut added = 0;
        for change in batch.changes() {
            let (family, key, value, is_new) = match change {
                WriteBatchOp::Row { family, key, value, is_new } => (family, key, value, is_new),
                WriteBatchOp::DeleteRange { family, start, end } => {
                    self.discarded.lock().push((family, start.to_vec(), end.to_vec()));
                    continue;
                }
            };
            if tables.len() <= family {
                tables.resize_with(family + 1, BufferTable::default);
            }
            let table = &mut tables[family];
            let before = table.bytes();
            match is_new {
                true => table.create(key, value, number),
                false => table.add(key, value, number),
            }
            added += table.bytes() - before;
        }
        let before = self.bytes.fetch_add(added, Relaxed);
        (before, before + added)
    }

    /// See [`BufferTable::clear`].
    pub fn clear(&mut self) {
        (self.writes, self.bytes) = (AtomicU32::new(0), AtomicUsize::new(0));
        self.slots.fill_with(AtomicU16::default);
        self.discarded.get_mut().clear();
        self.stripes.iter_mut().flat_map(|stripe| stripe.0.get_mut().iter_mut()).for_each(BufferTable::clear);
    }

    pub fn writes(&self) -> u32 {
        self.writes.load(Acquire)
    }

    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// What the first `writes` batches have done to a key. `None`: nothing. `Some(None)`: they have deleted it.
    pub fn get(&self, family: usize, key: &[u8], writes: u32) -> Option<Option<Vec<u8>>> {
        let found = self.stripes_of(key).filter_map(|stripe| {
            let tables = self.stripes[stripe].0.read();
            let table = tables.get(family)?;
            let (number, value) = table.version(table.find(key)?, writes)?;
            Some((number, value.map(<[u8]>::to_vec)))
        });
        found.max_by_key(|(number, _)| *number).map(|(_, value)| value)
    }

    /// Whether no other stripe has a newer row of `key`. Only for a sealed layer, whose stripes can be locked again by their reader.
    pub fn is_newest_in(&self, stripe: usize, family: usize, key: &[u8]) -> bool {
        let number = |stripe: usize| {
            let tables = self.stripes[stripe].0.read();
            let table = tables.get(family)?;
            Some(table.version(table.find(key)?, u32::MAX)?.0)
        };
        let mut others = self.stripes_of(key).filter(|other| *other != stripe).filter_map(number);
        others.all(|other| Some(other) < number(stripe))
    }

    /// Whether the key `id` of `table`, which is that of `family` in `stripe`, has a row neither before nor after this layer, so that a
    /// spill can leave it out. Only for a sealed layer.
    pub fn is_transient(&self, stripe: usize, family: usize, table: &BufferTable, id: KeyId) -> bool {
        // Another stripe may have deleted an older row of the key, which the base still has.
        let has_key = |other: usize| {
            let tables = self.stripes[other].0.read();
            tables.get(family).is_some_and(|theirs| theirs.find(table.key(id)).is_some())
        };
        table.is_transient(id) && !self.stripes_of(table.key(id)).filter(|other| *other != stripe).any(has_key)
    }

    fn stripes_of(&self, key: &[u8]) -> impl Iterator<Item = usize> + use<> {
        let marked = self.slot(key).map_or(1, |slot| slot.load(Relaxed));
        (0..self.stripes.len()).filter(move |stripe| marked & (1 << *stripe) != 0)
    }

    fn slot(&self, key: &[u8]) -> Option<&AtomicU16> {
        let last = self.slots.len().checked_sub(1)?;
        self.slots.get(self.hasher.hash_one(key) as usize & last)
    }
}

/// Orders the rows of one key, oldest first: whether the layer is the open one, and the number of the batch in it.
pub type VersionRank = (bool, u32);

/// A layer as it was at one moment.
#[derive(Clone)]
pub struct LayerView {
    layer: Arc<BufferLayer>,
    is_open: bool,
    writes: u32,
}

impl LayerView {
    /// The layer as it is now; `None` if it is empty.
    pub fn of(layer: &Arc<BufferLayer>, is_open: bool) -> Option<Self> {
        let writes = layer.writes();
        (writes > 0).then(|| Self { layer: Arc::clone(layer), is_open, writes })
    }

    /// See [`BufferLayer::get`].
    pub fn get(&self, family: usize, key: &[u8]) -> Option<Option<Vec<u8>>> {
        self.layer.get(family, key, self.writes)
    }

    /// A cursor for each stripe that has rows of a column family in `[lower, upper)`.
    pub fn cursors(
        &self,
        family: usize,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
    ) -> impl Iterator<Item = StripeCursor> {
        (0..self.layer.stripes.len()).filter_map(move |stripe| {
            let tables = self.layer.stripes[stripe].0.read();
            let table = tables.get(family)?;
            let part = |run: SortedKeyRun| {
                let start = lower.map_or(0, |lower| count_before(table, &run, lower));
                let end = upper.map_or(run.len(), |upper| count_before(table, &run, upper));
                (start < end).then_some(RunSlice { run, start, next: end, end })
            };
            let parts: Vec<RunSlice> = table.runs().into_iter().filter_map(part).collect();
            (!parts.is_empty()).then(|| StripeCursor {
                view: self.clone(),
                stripe,
                family,
                parts,
                row: Vec::new(),
                at: None,
                number: 0,
            })
        })
    }
}

/// The keys of a run that are within a cursor's bounds.
struct RunSlice {
    run: SortedKeyRun,
    start: usize,
    next: usize,
    end: usize,
}

impl RunSlice {
    fn ids(&self) -> &[KeyId] {
        &self.run[self.start..self.end]
    }
}

fn count_before(table: &BufferTable, ids: &[KeyId], key: &[u8]) -> usize {
    ids.partition_point(|id| table.key(*id) < key)
}

/// Walks over a stripe's rows in order, including deleted ones. It copies each, so that it holds no lock between two steps.
pub struct StripeCursor {
    view: LayerView,
    stripe: usize,
    family: usize,
    parts: Vec<RunSlice>,
    /// The current key, followed by its value.
    row: Vec<u8>,
    /// The length of that key, and whether it has a value.
    at: Option<(usize, bool)>,
    /// The batch that has written it.
    number: u32,
}

impl StripeCursor {
    pub fn key(&self) -> Option<&[u8]> {
        self.at.map(|(length, _)| &self.row[..length])
    }

    pub fn rank(&self) -> VersionRank {
        (self.view.is_open, self.number)
    }

    /// `None` for a deleted row.
    pub fn value(&self) -> Option<&[u8]> {
        self.at.and_then(|(length, has_value)| has_value.then(|| &self.row[length..]))
    }

    /// Moves to the first row at or after `key`.
    pub fn seek(&mut self, key: &[u8]) {
        let tables = self.view.layer.stripes[self.stripe].0.read();
        for part in &mut self.parts {
            part.next = part.start + count_before(&tables[self.family], part.ids(), key);
        }
        drop(tables);
        self.next();
    }

    pub fn next(&mut self) {
        let tables = self.view.layer.stripes[self.stripe].0.read();
        let table = &tables[self.family];
        self.at = loop {
            let left = self.parts.iter_mut().filter(|part| part.next < part.end);
            let Some(part) = left.min_by_key(|part| table.key(part.run[part.next])) else { break None };
            let id = part.run[part.next];
            part.next += 1;
            if let Some((number, value)) = table.version(id, self.view.writes) {
                self.number = number;
                self.row.clear();
                self.row.extend_from_slice(table.key(id));
                self.row.extend_from_slice(value.unwrap_or_default());
                break Some((table.key(id).len(), value.is_some()));
            }
        };
    }

    /// The last key before `end`, or the last of all, its rank, and whether it has a value. The cursor does not move.
    pub fn last_before(&self, end: Option<&[u8]>) -> Option<(Vec<u8>, VersionRank, bool)> {
        let tables = self.view.layer.stripes[self.stripe].0.read();
        let table = &tables[self.family];
        let last = |part: &RunSlice| {
            let ids = part.ids();
            let ids = end.map_or(ids, |end| &ids[..count_before(table, ids, end)]);
            ids.iter().rev().find_map(|id| {
                let (number, value) = table.version(*id, self.view.writes)?;
                Some((table.key(*id), (self.view.is_open, number), value.is_some()))
            })
        };
        self.parts.iter().filter_map(last).max().map(|(key, rank, has_value)| (key.to_vec(), rank, has_value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DB, memory};

    #[test]
    fn only_a_row_that_one_stripe_has_created_and_deleted_is_transient() {
        let db = DB::open_memory(&memory::MemoryRowDisk::default(), "memory");
        let (layer, family) = (BufferLayer::new(2, 1 << 10), db.cf_handle("one").unwrap());
        let (mut other, mut batch) = (WriteBatch::in_stripe(1), WriteBatch::in_stripe(0));
        other.delete_cf(family, "deleted elsewhere");
        batch.delete_cf(family, "deleted before");
        batch.put_cf(family, "updated", "");
        batch.create_cf(family, "alive", "");
        for key in ["deleted elsewhere", "deleted before", "transient"] {
            batch.create_cf(family, key, "");
            batch.delete_cf(family, key);
        }
        batch.delete_cf(family, "updated");
        layer.write(&other);
        layer.write(&batch);
        let tables = layer.stripes[0].0.read();
        let table = &tables[family.index()];
        let transient = table.ids(0).filter(|id| layer.is_transient(0, family.index(), table, *id));
        assert_eq!(transient.map(|id| table.key(id)).collect::<Vec<_>>(), [b"transient"]);
    }

    #[test]
    fn a_stripe_is_written_and_read_while_another_one_is_locked() {
        let db = DB::open_memory(&memory::MemoryRowDisk::default(), "memory");
        let (layer, family) = (Arc::new(BufferLayer::new(2, 1 << 10)), db.cf_handle("one").unwrap());
        let _locked = layer.stripes[0].0.write();
        let mut batch = WriteBatch::in_stripe(1);
        batch.put_cf(family, "key", "value");
        layer.write(&batch);
        assert!(LayerView::of(&layer, true).unwrap().get(family.index(), b"key").is_some());
    }
}
