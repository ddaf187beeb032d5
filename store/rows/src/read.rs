//! Reads rows: options, snapshots, and values.

use std::ops::Deref;
use std::sync::Arc;

use crate::backend::BackendSnapshot;
use crate::memory::{MemoryBackend, MemorySnapshot};
use crate::write_buffer::LayerView;
use crate::{CfHandle, DB, Error, IteratorMode, RawRowIterator, Row, disk_waits};

#[derive(Default)]
pub struct ReadOptions<'a> {
    pub(crate) snapshot: Option<&'a DbSnapshot<'a>>,
    pub(crate) lower: Option<Vec<u8>>,
    pub(crate) upper: Option<Vec<u8>>,
    keeps_cache: bool,
    prefix_same_as_start: bool,
}

impl<'a> ReadOptions<'a> {
    pub fn set_snapshot(&mut self, snapshot: &'a DbSnapshot<'a>) {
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

    /// Whether only rows with the same prefix as the sought key are wanted. Others may still be returned. No other iterator uses prefix
    /// filters.
    pub fn set_prefix_same_as_start(&mut self, same: bool) {
        self.prefix_same_as_start = same;
    }

    pub(crate) fn memory_snapshot(&self, rows: &MemoryBackend) -> MemorySnapshot {
        match self.snapshot.map(|snapshot| &snapshot.base) {
            Some(BackendSnapshot::Memory(moment)) => moment.clone(),
            Some(BackendSnapshot::Disk(_)) => panic!("a snapshot of RocksDB was given to a database in memory"),
            None => rows.snapshot(),
        }
    }

    pub(crate) fn for_iterator(&self) -> rocksdb::ReadOptions {
        let mut options = self.for_get();
        if let Some(lower) = self.lower.as_deref() {
            options.set_iterate_lower_bound(lower);
        }
        if let Some(upper) = self.upper.as_deref() {
            options.set_iterate_upper_bound(upper);
        }
        if disk_waits::is_nonblocking() {
            options.set_max_skippable_internal_keys(disk_waits::SKIPPED_MAX);
        }
        options.fill_cache(!self.keeps_cache);
        options.set_prefix_same_as_start(self.prefix_same_as_start);
        // Also if the caller seeks to something without a prefix: RocksDB itself seeks to the end of a range delete, and a filter that
        // lacks that key would hide the rest of its level, without an error.
        options.set_total_order_seek(!self.prefix_same_as_start);
        options
    }

    /// The options that matter if a single key is read.
    pub(crate) fn for_get(&self) -> rocksdb::ReadOptions {
        let mut options = rocksdb::ReadOptions::default();
        if disk_waits::is_cache_only() {
            options.set_read_tier(rocksdb::ReadTier::BlockCache);
        }
        match self.snapshot.map(|snapshot| &snapshot.base) {
            Some(BackendSnapshot::Disk(snapshot)) => options.set_snapshot(snapshot),
            Some(BackendSnapshot::Memory(_)) => panic!("a snapshot in memory was given to RocksDB"),
            None => {}
        }
        options
    }
}

/// The state of a database at one moment.
pub struct DbSnapshot<'a> {
    pub(crate) db: &'a DB,
    pub(crate) layers: Vec<LayerView>,
    pub(crate) base: BackendSnapshot<'a>,
}

impl DbSnapshot<'_> {
    pub fn get_cf(&self, family: CfHandle<'_>, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let options = ReadOptions { snapshot: Some(self), ..ReadOptions::default() };
        Ok(self.db.get_pinned_cf_opt(family, key, &options)?.map(|value| value.to_vec()))
    }

    /// Iterates over rows in order, from where the caller seeks to.
    pub fn raw_iterator_cf_opt(&self, family: CfHandle<'_>, options: ReadOptions<'_>) -> RawRowIterator<'_> {
        self.db.raw_iterator_cf_opt(family, ReadOptions { snapshot: Some(self), ..options })
    }

    /// Iterates over rows in order.
    pub fn iterator_cf(
        &self,
        family: CfHandle<'_>,
        mode: IteratorMode<'_>,
    ) -> Box<dyn Iterator<Item = Result<Row, Error>> + '_> {
        Box::new(self.raw_iterator_cf_opt(family, ReadOptions::default()).copied(mode))
    }
}

pub struct PinnedValue<'a>(pub(crate) PinnedKind<'a>);

pub(crate) enum PinnedKind<'a> {
    Buffer(Vec<u8>),
    Ahead(Vec<u8>),
    Disk(rocksdb::DBPinnableSlice<'a>),
    Memory(Arc<[u8]>),
}

impl PinnedValue<'_> {
    /// Whether it comes from the write buffer or the rows that it keeps, which is far cheaper than from below.
    pub fn is_from_buffer(&self) -> bool {
        matches!(self.0, PinnedKind::Buffer(_))
    }
}

impl Deref for PinnedValue<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            PinnedKind::Buffer(value) | PinnedKind::Ahead(value) => value,
            PinnedKind::Disk(value) => value,
            PinnedKind::Memory(value) => value,
        }
    }
}

/// A snapshot that shares the ownership of its database.
pub struct OwnedSnapshot {
    /// Declared before `db`: fields are dropped in order, so the snapshot goes first.
    snapshot: DbSnapshot<'static>,
    db: Arc<DB>,
}

impl OwnedSnapshot {
    #[allow(unsafe_code, reason = "rocksdb's snapshot borrows the database; here it owns a share of it")]
    pub fn new(db: &Arc<DB>) -> Self {
        let db = Arc::clone(db);
        // SAFETY: the database is on the heap behind `db`, and moves as little as the Arc's allocation. It is only borrowed shared. It
        // lives until the last Arc is dropped, and this one is dropped after the snapshot (see the field), which is the only place where
        // this reference is kept. The long lifetime does not escape: `snapshot()` shortens it to that of `self`.
        let borrowed: &'static DB = unsafe { &*Arc::as_ptr(&db) };
        Self { snapshot: borrowed.snapshot(), db }
    }

    pub fn db(&self) -> &DB {
        &self.db
    }

    pub fn snapshot<'a>(&'a self) -> &'a DbSnapshot<'a> {
        &self.snapshot
    }
}
