//! What is below the write buffer: RocksDB, or rows in memory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use crate::memory::{MemoryBackend, MemoryIterator, MemorySnapshot};
use crate::read::{PinnedKind, PinnedValue};
use crate::write_batch::WriteBatchOp;
use crate::{DiskWaits, Error, ReadOptions, SyncedLengths, disk_waits};

pub(crate) enum DbBackend {
    Disk(RocksBackend),
    Memory { path: PathBuf, rows: MemoryBackend },
}

/// RocksDB, and the names of its column families by their numbers.
pub(crate) struct RocksBackend {
    pub db: rocksdb::DB,
    pub names: Vec<String>,
    /// The lengths that were last recorded since it was opened. Locked during a sync.
    pub recorded: Mutex<SyncedLengths>,
    /// See [`crate::DB::with_recorded_tables`].
    pub records_tables: bool,
    pub on_stuck: Option<StuckHandler>,
}

pub(crate) struct StuckHandler {
    pub timeout: Duration,
    pub call: fn(&Path) -> !,
}

impl RocksBackend {
    pub fn sync(&self) -> Result<(), Error> {
        crate::synced_lengths::sync(&self.db, &self.recorded, self.records_tables)
    }

    pub fn family(&self, family: usize) -> &rocksdb::ColumnFamily {
        self.db.cf_handle(&self.names[family]).expect("opened with the database")
    }
}

pub(crate) enum BackendSnapshot<'a> {
    Disk(rocksdb::Snapshot<'a>),
    Memory(MemorySnapshot),
}

impl DbBackend {
    /// Writes all changes or none. They take about `bytes`.
    pub fn write<'a>(
        &self,
        changes: impl Iterator<Item = WriteBatchOp<'a>>,
        bytes: usize,
        sync: bool,
    ) -> Result<(), Error> {
        let files = match self {
            Self::Disk(files) => files,
            Self::Memory { rows, .. } => {
                rows.write(changes, sync);
                return Ok(());
            }
        };
        let families: Vec<_> = (0..files.names.len()).map(|family| files.family(family)).collect();
        let mut batch = rocksdb::WriteBatch::with_capacity_bytes(bytes);
        #[cfg(target_os = "linux")]
        crate::huge_pages::request_huge_pages(batch.data().as_ptr(), bytes);
        changes.for_each(|change| match change {
            WriteBatchOp::Row { family, key, value: Some(value), .. } => batch.put_cf(families[family], key, value),
            WriteBatchOp::Row { family, key, value: None, .. } => batch.delete_cf(families[family], key),
            WriteBatchOp::DeleteRange { family, start, end } => batch.delete_range_cf(families[family], start, end),
        });
        files.db.write(batch)?;
        if sync { files.sync() } else { Ok(()) }
    }

    pub fn get(
        &self,
        family: usize,
        key: &[u8],
        options: &ReadOptions<'_>,
        waits: &DiskWaits,
    ) -> Result<Option<PinnedValue<'_>>, Error> {
        let found = match self {
            Self::Disk(files) => {
                let found = waits.observe(|| files.db.get_pinned_cf_opt(files.family(family), key, &options.for_get()));
                found.inspect_err(disk_waits::note_miss)?.map(PinnedKind::Disk)
            }
            Self::Memory { rows, .. } => options.memory_snapshot(rows).get(family, key).map(PinnedKind::Memory),
        };
        Ok(found.map(PinnedValue))
    }

    pub fn snapshot(&self) -> BackendSnapshot<'_> {
        match self {
            Self::Disk(files) => BackendSnapshot::Disk(files.db.snapshot()),
            Self::Memory { rows, .. } => BackendSnapshot::Memory(rows.snapshot()),
        }
    }

    pub fn rows(&self, family: usize, options: &ReadOptions<'_>) -> BackendIterator<'_> {
        match self {
            Self::Disk(files) => {
                BackendIterator::Disk(files.db.raw_iterator_cf_opt(files.family(family), options.for_iterator()))
            }
            Self::Memory { rows, .. } => BackendIterator::Memory(options.memory_snapshot(rows).walk(family, options)),
        }
    }
}

pub(crate) enum BackendIterator<'a> {
    Disk(rocksdb::DBRawIterator<'a>),
    Memory(MemoryIterator),
}

macro_rules! on_both {
    ($self:ident.$($call:tt)*) => {
        match $self {
            Self::Disk(rows) => rows.$($call)*,
            Self::Memory(rows) => rows.$($call)*,
        }
    };
}

impl BackendIterator<'_> {
    pub fn seek(&mut self, key: &[u8]) {
        on_both!(self.seek(key));
    }

    pub fn seek_to_first(&mut self) {
        on_both!(self.seek_to_first());
    }

    pub fn seek_to_last(&mut self) {
        on_both!(self.seek_to_last());
    }

    pub fn next(&mut self) {
        on_both!(self.next());
    }

    pub fn prev(&mut self) {
        on_both!(self.prev());
    }

    pub fn key(&self) -> Option<&[u8]> {
        on_both!(self.key())
    }

    pub fn value(&self) -> Option<&[u8]> {
        on_both!(self.value())
    }

    pub fn status(&self) -> Result<(), Error> {
        match self {
            Self::Disk(rows) => rows.status().inspect_err(disk_waits::note_miss),
            Self::Memory(_) => Ok(()),
        }
    }
}
