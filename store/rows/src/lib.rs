//! The database below all regions: ordered rows in column families. It is RocksDB, or in memory if a whole cluster is simulated in one
//! thread.
//!
//! ```text
//!   engine, raft host ──► [`DB`] ──► write buffer ──┬─► RocksDB            files, caches, compactions: reached through [`DB::disk`]
//!                                                   └─► [`memory::MemoryRowDisk`]   loses what was not synced, when it is told to
//! ```
//!
//! Names and meanings are those of RocksDB, as far as braid uses it. Sizes of levels, caches and compactions exist only for files. The few
//! callers that need them use RocksDB itself.

mod backend;
mod cache_hits;
mod disk_full;
mod disk_waits;
#[cfg(target_os = "linux")]
mod huge_pages;
mod ingest;
pub mod memory;
mod merge_iterator;
mod multi_get;
mod read;
mod salvage;
mod synced_lengths;
mod table_writer;
#[cfg(test)]
mod tests;
mod wal;
mod wal_check;
mod write_batch;
mod write_buffer;

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use backend::{DbBackend, RocksBackend};
pub use cache_hits::CacheHits;
use cache_hits::HitSampler;
pub use disk_full::{is_no_space, retry_while_disk_full, writes_wait_for_space};
pub use disk_waits::{DiskWaits, WouldBlockReason, from_caches, try_nonblocking};
use ingest::TEMP_SST_DIR;
pub use merge_iterator::{IteratorMode, RawRowIterator};
pub use multi_get::{BLOCK_BYTES, WARM_KEYS_MAX};
use read::PinnedKind;
pub use read::{DbSnapshot, OwnedSnapshot, PinnedValue, ReadOptions};
pub use rocksdb::{ColumnFamilyDescriptor, Error, LiveFile, Options};
pub use synced_lengths::SyncedLengths;
pub use table_writer::{INDEX_BYTES_MAX, IndexSize, SST_CHUNK_BYTES, TableWriter};
pub use wal_check::WalCheck;
pub use write_batch::{WriteBatch, WriteOptions};
use write_buffer::DbWriteBuffer;
pub use write_buffer::{BufferOptions, WriteBufferStats};

/// With blocks of this size, memtables are in huge pages, if the kernel has them.
pub const MEMTABLE_BLOCK_BYTES: usize = 2 << 20;

pub type Row = (Box<[u8]>, Box<[u8]>);

pub struct DB {
    backend: DbBackend,
    buffer: DbWriteBuffer,
    waits: DiskWaits,
    hits: HitSampler,
    writes: AtomicU64,
}

#[derive(Clone, Copy)]
pub struct CfHandle<'a> {
    number: u8,
    db: PhantomData<&'a DB>,
}

impl CfHandle<'_> {
    fn index(self) -> usize {
        self.number.into()
    }
}

impl DB {
    /// Opens the RocksDB in `path` with these column families.
    pub fn open_cf_descriptors(
        options: &Options,
        path: impl AsRef<Path>,
        families: impl IntoIterator<Item = ColumnFamilyDescriptor>,
    ) -> Result<Self, Error> {
        let families: Vec<_> = families.into_iter().collect();
        let names = families.iter().map(|family| family.name().to_owned()).collect();
        let db = rocksdb::DB::open_cf_descriptors(options, &path, families)?;
        // Files that an earlier process has left there. If they cannot be deleted, they do no harm.
        _ = std::fs::remove_dir_all(path.as_ref().join(TEMP_SST_DIR));
        let files =
            RocksBackend { db, names, recorded: parking_lot::Mutex::default(), records_tables: false, on_stuck: None };
        // A full disk must not keep the database from opening. The first ingestion repeats this, and reports a failure.
        _ = salvage::journal::tidy(&files);
        Ok(Self::over(DbBackend::Disk(files)))
    }

    /// With `is_wanted`, each sync also records the table files, so that a missing one is noticed even without the manifest. That costs
    /// time for each file.
    pub fn with_recorded_tables(mut self, is_wanted: bool) -> Self {
        if let DbBackend::Disk(files) = &mut self.backend {
            files.records_tables = is_wanted;
        }
        self
    }

    fn over(base: DbBackend) -> Self {
        let waits = DiskWaits::new(matches!(base, DbBackend::Disk(_)));
        Self {
            backend: base,
            buffer: DbWriteBuffer::default(),
            waits,
            hits: HitSampler::default(),
            writes: AtomicU64::new(1),
        }
    }

    /// Opens the database on `disk`, like a process that starts: those that had it open before can no longer write. `path` is only its
    /// name.
    pub fn open_memory(disk: &memory::MemoryRowDisk, path: impl Into<PathBuf>) -> Self {
        Self::over(DbBackend::Memory { path: path.into(), rows: disk.open() })
    }

    /// RocksDB itself, for everything that exists only for files. It lacks what is not [spilled](Self::spill). `None`: the database is in
    /// memory.
    pub fn disk(&self) -> Option<&rocksdb::DB> {
        self.files().map(|files| &files.db)
    }

    fn files(&self) -> Option<&RocksBackend> {
        match &self.backend {
            DbBackend::Disk(files) => Some(files),
            DbBackend::Memory { .. } => None,
        }
    }

    /// RocksDB, and a column family in it.
    fn on_disk(&self, family: CfHandle<'_>) -> Option<(&rocksdb::DB, &rocksdb::ColumnFamily)> {
        self.files().map(|files| (&files.db, files.family(family.index())))
    }

    /// Whether its reads wait for the disk.
    pub fn waits(&self) -> &DiskWaits {
        &self.waits
    }

    /// The lookups since the last call.
    pub fn take_cache_hits(&self) -> CacheHits {
        self.hits.take()
    }

    pub fn path(&self) -> &Path {
        match &self.backend {
            DbBackend::Disk(files) => files.db.path(),
            DbBackend::Memory { path, .. } => path,
        }
    }

    /// The column family with this name. In memory, it is created if it does not exist.
    pub fn cf_handle(&self, name: &str) -> Option<CfHandle<'_>> {
        let number = match &self.backend {
            DbBackend::Disk(files) => files.names.iter().position(|known| known == name)?,
            DbBackend::Memory { rows, .. } => rows.family(name),
        };
        Some(CfHandle { number: number.try_into().ok()?, db: PhantomData })
    }

    pub fn get_cf(&self, family: CfHandle<'_>, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.get_pinned_cf(family, key)?.map(|value| value.to_vec()))
    }

    /// The value of `key`. One in RocksDB is not copied.
    pub fn get_pinned_cf(&self, family: CfHandle<'_>, key: impl AsRef<[u8]>) -> Result<Option<PinnedValue<'_>>, Error> {
        self.get_pinned_cf_opt(family, key, &ReadOptions::default())
    }

    /// The value of `key` as `options` show it. One in RocksDB is not copied.
    pub fn get_pinned_cf_opt(
        &self,
        family: CfHandle<'_>,
        key: impl AsRef<[u8]>,
        options: &ReadOptions<'_>,
    ) -> Result<Option<PinnedValue<'_>>, Error> {
        let (family, key) = (family.index(), key.as_ref());
        let buffered = match options.snapshot {
            Some(snapshot) => {
                let buffered = snapshot.layers.iter().find_map(|layer| layer.get(family, key));
                buffered.map(|value| value.map(PinnedKind::Buffer))
            }
            None => self.buffer.get(family, key),
        };
        self.hits.observe(|| match buffered {
            Some(value) => Ok(value.map(PinnedValue)),
            None => self.backend.get(family, key, options, &self.waits),
        })
    }

    pub fn put_cf(&self, family: CfHandle<'_>, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        self.put_cf_opt(family, key, value, &WriteOptions::default())
    }

    pub fn put_cf_opt(
        &self,
        family: CfHandle<'_>,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: &WriteOptions,
    ) -> Result<(), Error> {
        let mut batch = WriteBatch::new();
        batch.put_cf(family, key, value);
        self.write_opt(batch, options)
    }

    pub fn delete_cf(&self, family: CfHandle<'_>, key: impl AsRef<[u8]>) -> Result<(), Error> {
        let mut batch = WriteBatch::new();
        batch.delete_cf(family, key);
        self.write(batch)
    }

    /// Writes all of `batch` or nothing. It survives the end of the process once it is [spilled](Self::spill), or if there is no buffer.
    pub fn write(&self, batch: WriteBatch) -> Result<(), Error> {
        self.write_opt(batch, &WriteOptions::default())
    }

    /// The same. If it is synced, it also survives a power failure, together with everything that was written before.
    pub fn write_opt(&self, batch: WriteBatch, options: &WriteOptions) -> Result<(), Error> {
        self.buffer.write(&self.backend, &batch, options.sync)?;
        self.writes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Spills the buffer and flushes the log. If `sync` is set, everything that was written survives a power failure.
    pub fn flush_wal(&self, sync: bool) -> Result<(), Error> {
        self.spill()?;
        self.backend.retry_while_disk_full(|| self.backend.write(std::iter::empty(), 0, sync))
    }

    /// Iterates over rows in order, from where the caller seeks to.
    pub fn raw_iterator_cf_opt<'a>(&'a self, family: CfHandle<'_>, options: ReadOptions<'_>) -> RawRowIterator<'a> {
        let below = || self.backend.rows(family.index(), &options);
        let (layers, below) = match options.snapshot {
            Some(snapshot) => (snapshot.layers.clone(), below()),
            None => self.buffer.snapshot_layers(below),
        };
        let (lower, upper) = (options.lower.as_deref(), options.upper.as_deref());
        let cursors = layers.iter().flat_map(|layer| layer.cursors(family.index(), lower, upper)).collect();
        RawRowIterator::new(below, cursors)
    }

    /// Iterates over rows in order.
    pub fn iterator_cf(
        &self,
        family: CfHandle<'_>,
        mode: IteratorMode<'_>,
    ) -> Box<dyn Iterator<Item = Result<Row, Error>> + '_> {
        Box::new(self.raw_iterator_cf_opt(family, ReadOptions::default()).copied(mode))
    }

    pub fn snapshot(&self) -> DbSnapshot<'_> {
        let (layers, base) = self.buffer.snapshot_layers(|| self.backend.snapshot());
        DbSnapshot { db: self, layers, base }
    }

    /// A number that grows with everything that is written.
    pub fn latest_sequence_number(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Size of `[start, end)` in bytes. The buffer does not count, and in RocksDB only files do.
    pub fn approximate_size_cf(&self, family: CfHandle<'_>, start: &[u8], end: &[u8]) -> u64 {
        match &self.backend {
            DbBackend::Disk(files) => {
                let range = rocksdb::Range::new(start, end);
                files.db.get_approximate_sizes_cf(files.family(family.index()), &[range]).into_iter().sum()
            }
            DbBackend::Memory { rows, .. } => rows.snapshot().bytes(family.index(), start, end),
        }
    }

    /// A property of a column family in RocksDB, as a number; `None` in memory.
    pub fn property_int_value_cf(&self, family: CfHandle<'_>, name: &str) -> Result<Option<u64>, Error> {
        self.on_disk(family).map_or(Ok(None), |(db, family)| db.property_int_value_cf(family, name))
    }

    /// A property of the whole RocksDB, as a number; `None` in memory.
    pub fn property_int_value(&self, name: &str) -> Result<Option<u64>, Error> {
        self.disk().map_or(Ok(None), |db| db.property_int_value(name))
    }

    /// Writes a column family's rows that are only in memory to files.
    pub fn flush_cf(&self, family: CfHandle<'_>) -> Result<(), Error> {
        self.spill()?;
        self.on_disk(family).map_or(Ok(()), |(db, family)| db.flush_cf(family))
    }

    /// Compacts the rows in `[start, end)`, also those in memory. For tests.
    ///
    /// # Panics
    /// If the buffer cannot be spilled.
    pub fn compact_range_cf(
        &self,
        family: CfHandle<'_>,
        start: Option<impl AsRef<[u8]>>,
        end: Option<impl AsRef<[u8]>>,
    ) {
        self.spill().expect("the buffer can be spilled");
        if let Some((db, family)) = self.on_disk(family) {
            db.compact_range_cf(family, start, end);
        }
    }

    /// Changes settings of a column family.
    ///
    /// # Errors
    /// If RocksDB does not accept them.
    pub fn set_options_cf(&self, family: CfHandle<'_>, settings: &[(&str, &str)]) -> Result<(), Error> {
        self.on_disk(family).map_or(Ok(()), |(db, family)| db.set_options_cf(family, settings))
    }

    pub fn live_files(&self) -> Result<Vec<LiveFile>, Error> {
        self.disk().map_or(Ok(Vec::new()), rocksdb::DB::live_files)
    }
}

impl Drop for DB {
    fn drop(&mut self) {
        // To drop a database in memory means that its process was killed. After an error, it is the same for files.
        if self.disk().is_some() {
            _ = self.spill();
        }
    }
}
