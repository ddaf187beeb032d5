//! The database below all regions: ordered rows in column families. It is RocksDB, or in memory if a whole cluster is simulated in one
//! thread.
//!
//! ```text
//!   engine, raft host ──► [`DB`] ──► write buffer ──┬─► RocksDB            files, caches, compactions: reached through [`DB::disk`]
//!                                                   └─► [`memory::Disk`]   loses what was not synced, when it is told to
//! ```
//!
//! Names and meanings are those of RocksDB, as far as braid uses it. Sizes of levels, caches and compactions exist only for files. The few
//! callers that need them use RocksDB itself.

mod base;
mod batch;
mod buffer;
mod files;
mod hits;
mod lengths;
mod many;
pub mod memory;
mod merged;
mod no_space;
#[cfg(target_os = "linux")]
mod pages;
mod read;
mod salvage;
mod scratch;
#[cfg(test)]
mod tests;
mod waits;
mod wal;

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use base::{Base, Files};
pub use batch::{WriteBatch, WriteOptions};
use buffer::Buffer;
pub use buffer::{BufferOptions, Buffered};
use files::PASSING;
pub use files::TableWriter;
pub use hits::CacheHits;
use hits::HitSampler;
pub use lengths::Lengths;
pub use many::WARM_KEYS_MAX;
pub use merged::{IteratorMode, RawRows};
pub use no_space::{is_no_space, until_it_fits, writes_wait_for_space};
use read::PinnedKind;
pub use read::{OwnedSnapshot, Pinned, ReadOptions, Snapshot};
pub use rocksdb::{ColumnFamilyDescriptor, Error, LiveFile, Options};
pub use scratch::Scratch;
pub use waits::{DiskWaits, Hindrance, briefly, from_caches};

/// With blocks of this size, memtables are in huge pages, if the kernel has them.
pub const MEMTABLE_BLOCK_BYTES: usize = 2 << 20;

pub type Row = (Box<[u8]>, Box<[u8]>);

pub struct DB {
    base: Base,
    buffer: Buffer,
    waits: DiskWaits,
    hits: HitSampler,
    writes: AtomicU64,
}

#[derive(Clone, Copy)]
pub struct Family<'a> {
    number: u8,
    db: PhantomData<&'a DB>,
}

impl Family<'_> {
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
        _ = std::fs::remove_dir_all(path.as_ref().join(PASSING));
        // If they cannot be read, their whole lengths count, which only makes the next check stricter.
        let kept_logs = Lengths::of_kept_logs(path.as_ref()).unwrap_or_default();
        let files = Files { db, names, recorded: parking_lot::Mutex::default(), kept_logs, on_stuck: None };
        // A full disk must not keep the database from opening. The first ingestion repeats this, and reports a failure.
        _ = salvage::journal::tidy(&files);
        Ok(Self::over(Base::Disk(files)))
    }

    fn over(base: Base) -> Self {
        let waits = DiskWaits::new(matches!(base, Base::Disk(_)));
        Self { base, buffer: Buffer::default(), waits, hits: HitSampler::default(), writes: AtomicU64::new(1) }
    }

    /// Opens the database on `disk`, like a process that starts: those that had it open before can no longer write. `path` is only its
    /// name.
    pub fn open_memory(disk: &memory::Disk, path: impl Into<PathBuf>) -> Self {
        Self::over(Base::Memory { path: path.into(), rows: disk.open() })
    }

    /// RocksDB itself, for everything that exists only for files. It lacks what is not [spilled](Self::spill). `None`: the database is in memory.
    pub fn disk(&self) -> Option<&rocksdb::DB> {
        self.files().map(|files| &files.db)
    }

    fn files(&self) -> Option<&Files> {
        match &self.base {
            Base::Disk(files) => Some(files),
            Base::Memory { .. } => None,
        }
    }

    /// RocksDB, and a column family in it.
    fn on_disk(&self, family: Family<'_>) -> Option<(&rocksdb::DB, &rocksdb::ColumnFamily)> {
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
        match &self.base {
            Base::Disk(files) => files.db.path(),
            Base::Memory { path, .. } => path,
        }
    }

    /// The column family with this name. In memory, it is created if it does not exist.
    pub fn cf_handle(&self, name: &str) -> Option<Family<'_>> {
        let number = match &self.base {
            Base::Disk(files) => files.names.iter().position(|known| known == name)?,
            Base::Memory { rows, .. } => rows.family(name),
        };
        Some(Family { number: number.try_into().ok()?, db: PhantomData })
    }

    pub fn get_cf(&self, family: Family<'_>, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.get_pinned_cf(family, key)?.map(|value| value.to_vec()))
    }

    /// The value of `key`. One in RocksDB is not copied.
    pub fn get_pinned_cf(&self, family: Family<'_>, key: impl AsRef<[u8]>) -> Result<Option<Pinned<'_>>, Error> {
        self.get_pinned_cf_opt(family, key, &ReadOptions::default())
    }

    /// The value of `key` as `options` show it. One in RocksDB is not copied.
    pub fn get_pinned_cf_opt(
        &self,
        family: Family<'_>,
        key: impl AsRef<[u8]>,
        options: &ReadOptions<'_>,
    ) -> Result<Option<Pinned<'_>>, Error> {
        let (family, key) = (family.index(), key.as_ref());
        let buffered = match options.snapshot {
            Some(snapshot) => {
                let buffered = snapshot.layers.iter().find_map(|layer| layer.get(family, key));
                buffered.map(|value| value.map(PinnedKind::Buffer))
            }
            None => self.buffer.get(family, key),
        };
        self.hits.observe(|| match buffered {
            Some(value) => Ok(value.map(Pinned)),
            None => self.base.get(family, key, options, &self.waits),
        })
    }

    pub fn put_cf(&self, family: Family<'_>, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        self.put_cf_opt(family, key, value, &WriteOptions::default())
    }

    pub fn put_cf_opt(
        &self,
        family: Family<'_>,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: &WriteOptions,
    ) -> Result<(), Error> {
        let mut batch = WriteBatch::new();
        batch.put_cf(family, key, value);
        self.write_opt(batch, options)
    }

    pub fn delete_cf(&self, family: Family<'_>, key: impl AsRef<[u8]>) -> Result<(), Error> {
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
        self.buffer.write(&self.base, &batch, options.sync)?;
        self.writes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Spills the buffer and flushes the log. If `sync` is set, everything that was written survives a power failure.
    pub fn flush_wal(&self, sync: bool) -> Result<(), Error> {
        self.spill()?;
        self.base.until_it_fits(|| self.base.write(std::iter::empty(), 0, sync))
    }

    /// Iterates over rows in order, from where the caller seeks to.
    pub fn raw_iterator_cf_opt<'a>(&'a self, family: Family<'_>, options: ReadOptions<'_>) -> RawRows<'a> {
        let below = || self.base.rows(family.index(), &options);
        let (layers, below) = match options.snapshot {
            Some(snapshot) => (snapshot.layers.clone(), below()),
            None => self.buffer.moment(below),
        };
        let (lower, upper) = (options.lower.as_deref(), options.upper.as_deref());
        let cursors = layers.iter().flat_map(|layer| layer.cursors(family.index(), lower, upper)).collect();
        RawRows::new(below, cursors)
    }

    /// Iterates over rows in order.
    pub fn iterator_cf(
        &self,
        family: Family<'_>,
        mode: IteratorMode<'_>,
    ) -> Box<dyn Iterator<Item = Result<Row, Error>> + '_> {
        Box::new(self.raw_iterator_cf_opt(family, ReadOptions::default()).copied(mode))
    }

    pub fn snapshot(&self) -> Snapshot<'_> {
        let (layers, base) = self.buffer.moment(|| self.base.snapshot());
        Snapshot { db: self, layers, base }
    }

    /// A number that grows with everything that is written.
    pub fn latest_sequence_number(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Size of `[start, end)` in bytes. The buffer does not count, and in RocksDB only files do.
    pub fn approximate_size_cf(&self, family: Family<'_>, start: &[u8], end: &[u8]) -> u64 {
        match &self.base {
            Base::Disk(files) => {
                let range = rocksdb::Range::new(start, end);
                files.db.get_approximate_sizes_cf(files.family(family.index()), &[range]).into_iter().sum()
            }
            Base::Memory { rows, .. } => rows.now().bytes(family.index(), start, end),
        }
    }

    /// A property of a column family in RocksDB, as a number; `None` in memory.
    pub fn property_int_value_cf(&self, family: Family<'_>, name: &str) -> Result<Option<u64>, Error> {
        self.on_disk(family).map_or(Ok(None), |(db, family)| db.property_int_value_cf(family, name))
    }

    /// A property of the whole RocksDB, as a number; `None` in memory.
    pub fn property_int_value(&self, name: &str) -> Result<Option<u64>, Error> {
        self.disk().map_or(Ok(None), |db| db.property_int_value(name))
    }

    /// Writes a column family's rows that are only in memory to files.
    pub fn flush_cf(&self, family: Family<'_>) -> Result<(), Error> {
        self.spill()?;
        self.on_disk(family).map_or(Ok(()), |(db, family)| db.flush_cf(family))
    }

    /// Compacts the rows in `[start, end)`, also those in memory. For tests.
    ///
    /// # Panics
    /// If the buffer cannot be spilled.
    pub fn compact_range_cf(&self, family: Family<'_>, start: Option<impl AsRef<[u8]>>, end: Option<impl AsRef<[u8]>>) {
        self.spill().expect("the buffer can be spilled");
        if let Some((db, family)) = self.on_disk(family) {
            db.compact_range_cf(family, start, end);
        }
    }

    /// Changes settings of a column family.
    ///
    /// # Errors
    /// If RocksDB does not accept them.
    pub fn set_options_cf(&self, family: Family<'_>, settings: &[(&str, &str)]) -> Result<(), Error> {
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
