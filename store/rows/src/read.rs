//! Reads rows: options, snapshots, values and iterators.

use std::ops::Deref;
use std::sync::Arc;

use super::{Error, Family, IteratorMode, Row};
use crate::memory::{Moment, Opened, Walk};
use crate::waits;

/// Options for a read.
#[derive(Default)]
pub struct ReadOptions<'a> {
    snapshot: Option<&'a Snapshot<'a>>,
    pub(crate) lower: Option<Vec<u8>>,
    pub(crate) upper: Option<Vec<u8>>,
    keeps_cache: bool,
    prefix_same_as_start: bool,
    total_order: bool,
}

impl<'a> ReadOptions<'a> {
    /// Reads the state in this snapshot.
    pub fn set_snapshot(&mut self, snapshot: &'a Snapshot<'a>) {
        self.snapshot = Some(snapshot);
    }

    /// Leaves out rows before this key.
    pub fn set_iterate_lower_bound(&mut self, key: impl Into<Vec<u8>>) {
        self.lower = Some(key.into());
    }

    /// Leaves out this key and all rows after it.
    pub fn set_iterate_upper_bound(&mut self, key: impl Into<Vec<u8>>) {
        self.upper = Some(key.into());
    }

    /// Whether the rows that are read may take up space in the block cache. This is the default.
    pub fn fill_cache(&mut self, fill: bool) {
        self.keeps_cache = !fill;
    }

    /// Whether only rows with the same prefix as the sought key are wanted, so that a prefix filter can be used. Others may still be
    /// returned.
    pub fn set_prefix_same_as_start(&mut self, same: bool) {
        self.prefix_same_as_start = same;
    }

    /// Whether prefix filters are ignored.
    pub fn set_total_order_seek(&mut self, total: bool) {
        self.total_order = total;
    }

    pub(crate) fn moment(&self, rows: &Opened) -> Moment {
        match self.snapshot.map(|snapshot| &snapshot.0) {
            Some(SnapshotKind::Memory(moment)) => moment.clone(),
            Some(SnapshotKind::Disk(_)) => panic!("a snapshot of RocksDB was given to a database in memory"),
            None => rows.now(),
        }
    }

    pub(crate) fn into_disk(mut self) -> rocksdb::ReadOptions {
        let mut options = self.for_one();
        if let Some(lower) = self.lower.take() {
            options.set_iterate_lower_bound(lower);
        }
        if let Some(upper) = self.upper.take() {
            options.set_iterate_upper_bound(upper);
        }
        options.fill_cache(!self.keeps_cache);
        options.set_prefix_same_as_start(self.prefix_same_as_start);
        options.set_total_order_seek(self.total_order);
        options
    }

    /// The options that matter if a single key is read.
    pub(crate) fn for_one(&self) -> rocksdb::ReadOptions {
        let mut options = rocksdb::ReadOptions::default();
        if waits::is_kept_to_caches() {
            options.set_read_tier(rocksdb::ReadTier::BlockCache);
        }
        match self.snapshot.map(|snapshot| &snapshot.0) {
            Some(SnapshotKind::Disk(snapshot)) => options.set_snapshot(snapshot),
            Some(SnapshotKind::Memory(_)) => panic!("a snapshot in memory was given to RocksDB"),
            None => {}
        }
        options
    }
}

/// The state of a database at one moment.
pub struct Snapshot<'a>(SnapshotKind<'a>);

enum SnapshotKind<'a> {
    Disk(rocksdb::Snapshot<'a>),
    Memory(Moment),
}

impl<'a> Snapshot<'a> {
    pub(crate) fn disk(snapshot: rocksdb::Snapshot<'a>) -> Self {
        Self(SnapshotKind::Disk(snapshot))
    }

    pub(crate) fn memory(moment: Moment) -> Self {
        Self(SnapshotKind::Memory(moment))
    }

    /// The value of `key`.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn get_cf(&self, family: Family<'_>, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        match &self.0 {
            SnapshotKind::Disk(snapshot) => snapshot.get_cf(family.disk(), key),
            SnapshotKind::Memory(moment) => Ok(moment.get(family.memory(), key.as_ref()).map(|value| value.to_vec())),
        }
    }

    /// Iterates over rows in order, from where the caller seeks to.
    pub fn raw_iterator_cf_opt(&self, family: Family<'_>, options: ReadOptions<'_>) -> RawRows<'_> {
        match &self.0 {
            SnapshotKind::Disk(snapshot) => {
                RawRows::disk(snapshot.raw_iterator_cf_opt(family.disk(), options.into_disk()))
            }
            SnapshotKind::Memory(moment) => RawRows::memory(moment.clone().walk(family.memory(), options)),
        }
    }

    /// Iterates over rows in order.
    pub fn iterator_cf(
        &self,
        family: Family<'_>,
        mode: IteratorMode<'_>,
    ) -> Box<dyn Iterator<Item = Result<Row, Error>> + '_> {
        match &self.0 {
            SnapshotKind::Disk(snapshot) => Box::new(snapshot.iterator_cf(family.disk(), mode)),
            SnapshotKind::Memory(moment) => Box::new(moment.rows(family.memory(), mode).into_iter().map(Ok)),
        }
    }
}

/// A value that was not copied.
pub struct Pinned<'a>(pub(crate) PinnedKind<'a>);

pub(crate) enum PinnedKind<'a> {
    Disk(rocksdb::DBPinnableSlice<'a>),
    Memory(Arc<[u8]>),
}

impl<'a> From<rocksdb::DBPinnableSlice<'a>> for PinnedKind<'a> {
    fn from(value: rocksdb::DBPinnableSlice<'a>) -> Self {
        Self::Disk(value)
    }
}

impl From<Arc<[u8]>> for PinnedKind<'_> {
    fn from(value: Arc<[u8]>) -> Self {
        Self::Memory(value)
    }
}

impl Deref for Pinned<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            PinnedKind::Disk(value) => value,
            PinnedKind::Memory(value) => value,
        }
    }
}

/// Iterates over rows in order. Before the first seek, it is at no row.
pub struct RawRows<'a>(RowsKind<'a>);

enum RowsKind<'a> {
    Disk(rocksdb::DBRawIterator<'a>),
    Memory(Walk),
}

macro_rules! on_both {
    ($($(#[$doc:meta])* $name:ident(&mut self $(, $argument:ident: $type:ty)?);)*) => {
        $($(#[$doc])* pub fn $name(&mut self $(, $argument: $type)?) {
            match &mut self.0 {
                RowsKind::Disk(rows) => rows.$name($($argument)?),
                RowsKind::Memory(rows) => rows.$name($($argument.as_ref())?),
            }
        })*
    };
}

impl<'a> RawRows<'a> {
    pub(crate) fn disk(rows: rocksdb::DBRawIterator<'a>) -> Self {
        Self(RowsKind::Disk(rows))
    }

    pub(crate) fn memory(rows: Walk) -> Self {
        Self(RowsKind::Memory(rows))
    }

    on_both! {
        /// Moves to the first row at or after `key`.
        seek(&mut self, key: impl AsRef<[u8]>);
        /// Moves to the first row.
        seek_to_first(&mut self);
        /// Moves to the last row.
        seek_to_last(&mut self);
        /// Moves to the next row.
        next(&mut self);
        /// Moves to the previous row.
        prev(&mut self);
    }

    /// Whether it is at a row.
    pub fn valid(&self) -> bool {
        match &self.0 {
            RowsKind::Disk(rows) => rows.valid(),
            RowsKind::Memory(rows) => rows.item().is_some(),
        }
    }

    /// The current row.
    pub fn item(&self) -> Option<(&[u8], &[u8])> {
        match &self.0 {
            RowsKind::Disk(rows) => rows.item(),
            RowsKind::Memory(rows) => rows.item(),
        }
    }

    /// The current row's key.
    pub fn key(&self) -> Option<&[u8]> {
        match &self.0 {
            RowsKind::Disk(rows) => rows.key(),
            RowsKind::Memory(rows) => rows.item().map(|(key, _)| key),
        }
    }

    /// The current row's value.
    pub fn value(&self) -> Option<&[u8]> {
        match &self.0 {
            RowsKind::Disk(rows) => rows.value(),
            RowsKind::Memory(rows) => rows.item().map(|(_, value)| value),
        }
    }

    /// Whether the iteration has ended at the last row, and not because of an error.
    ///
    /// # Errors
    /// If a row could not be read.
    pub fn status(&self) -> Result<(), Error> {
        match &self.0 {
            RowsKind::Disk(rows) => rows.status().inspect_err(waits::note_miss),
            RowsKind::Memory(_) => Ok(()),
        }
    }
}
