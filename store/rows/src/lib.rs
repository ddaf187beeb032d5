//! The database below all regions: ordered rows in column families. It is RocksDB, or in memory if a whole cluster is simulated in one
//! thread.
//!
//! ```text
//!   engine, raft host ──► [`DB`] ──┬─► RocksDB            files, caches, compactions: reached through [`DB::disk`]
//!                                  └─► [`memory::Disk`]   loses what was not synced, when it is told to
//! ```
//!
//! Names and meanings are those of RocksDB, as far as braid uses it. Sizes of levels, caches and compactions exist only for files. The few
//! callers that need them use RocksDB itself.

mod batch;
pub mod memory;
#[cfg(target_os = "linux")]
mod pages;
mod read;
#[cfg(test)]
mod tests;
mod waits;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub use batch::{WriteBatch, WriteOptions};
pub use read::{Pinned, RawRows, ReadOptions, Snapshot};
pub use rocksdb::{ColumnFamilyDescriptor, Direction, Error, IteratorMode, LiveFile, Options};
pub use waits::{DiskWaits, from_caches};

/// With blocks of this size, memtables are in huge pages, if the kernel has them.
pub const MEMTABLE_BLOCK_BYTES: usize = 2 << 20;

/// Folder in the database's own, for files that are being added to it or made from it.
const PASSING: &str = "passing";

/// A key and its value.
pub type Row = (Box<[u8]>, Box<[u8]>);

/// An open database.
pub struct DB {
    kind: Kind,
    waits: DiskWaits,
}

enum Kind {
    Disk(rocksdb::DB),
    Memory { path: PathBuf, rows: memory::Opened },
}

/// A column family of an open database.
#[derive(Clone, Copy)]
pub struct Family<'a>(FamilyKind<'a>);

#[derive(Clone, Copy)]
enum FamilyKind<'a> {
    Disk(&'a rocksdb::ColumnFamily),
    Memory(usize),
}

impl<'a> Family<'a> {
    fn disk(self) -> &'a rocksdb::ColumnFamily {
        match self.0 {
            FamilyKind::Disk(family) => family,
            FamilyKind::Memory(_) => panic!("a column family in memory was given to RocksDB"),
        }
    }

    fn memory(self) -> usize {
        match self.0 {
            FamilyKind::Memory(family) => family,
            FamilyKind::Disk(_) => panic!("a column family of RocksDB was given to a database in memory"),
        }
    }
}

impl DB {
    /// Opens the RocksDB in `path` with these column families.
    ///
    /// # Errors
    /// If RocksDB returns one.
    pub fn open_cf_descriptors(
        options: &Options,
        path: impl AsRef<Path>,
        families: impl IntoIterator<Item = ColumnFamilyDescriptor>,
    ) -> Result<Self, Error> {
        let db = rocksdb::DB::open_cf_descriptors(options, &path, families)?;
        // Files that an earlier process has left there. If they cannot be deleted, they do no harm.
        _ = std::fs::remove_dir_all(path.as_ref().join(PASSING));
        Ok(Self { kind: Kind::Disk(db), waits: DiskWaits::new(true) })
    }

    /// Repairs the RocksDB in `path` from those of its files that can be read. The data in the others is lost, and older data that it had
    /// superseded may be back.
    ///
    /// # Errors
    /// If RocksDB returns one.
    pub fn salvage(path: &Path) -> Result<(), Error> {
        rocksdb::DB::repair(&Options::default(), path)
    }

    /// Opens the database on `disk`, like a process that starts: those that had it open before can no longer write. `path` is only its
    /// name.
    pub fn open_memory(disk: &memory::Disk, path: impl Into<PathBuf>) -> Self {
        Self { kind: Kind::Memory { path: path.into(), rows: disk.open() }, waits: DiskWaits::new(false) }
    }

    /// RocksDB itself, for everything that exists only for files; `None`: the database is in memory.
    pub fn disk(&self) -> Option<&rocksdb::DB> {
        match &self.kind {
            Kind::Disk(db) => Some(db),
            Kind::Memory { .. } => None,
        }
    }

    /// Whether its reads wait for the disk.
    pub fn waits(&self) -> &DiskWaits {
        &self.waits
    }

    /// The database's folder.
    pub fn path(&self) -> &Path {
        match &self.kind {
            Kind::Disk(db) => db.path(),
            Kind::Memory { path, .. } => path,
        }
    }

    /// The column family with this name. In memory, it is created if it does not exist.
    pub fn cf_handle(&self, name: &str) -> Option<Family<'_>> {
        match &self.kind {
            Kind::Disk(db) => db.cf_handle(name).map(|family| Family(FamilyKind::Disk(family))),
            Kind::Memory { rows, .. } => Some(Family(FamilyKind::Memory(rows.family(name)))),
        }
    }

    /// The value of `key`.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn get_cf(&self, family: Family<'_>, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        match &self.kind {
            Kind::Disk(db) => db.get_cf(family.disk(), key),
            Kind::Memory { rows, .. } => Ok(rows.now().get(family.memory(), key.as_ref()).map(|value| value.to_vec())),
        }
    }

    /// The value of `key`, without a copy.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn get_pinned_cf(&self, family: Family<'_>, key: impl AsRef<[u8]>) -> Result<Option<Pinned<'_>>, Error> {
        self.get_pinned_cf_opt(family, key, &ReadOptions::default())
    }

    /// The value of `key` as `options` show it, without a copy.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn get_pinned_cf_opt(
        &self,
        family: Family<'_>,
        key: impl AsRef<[u8]>,
        options: &ReadOptions<'_>,
    ) -> Result<Option<Pinned<'_>>, Error> {
        match &self.kind {
            Kind::Disk(db) => {
                let found = self.waits.observe(|| db.get_pinned_cf_opt(family.disk(), key, &options.for_one()));
                Ok(found.inspect_err(waits::note_miss)?.map(|value| Pinned(value.into())))
            }
            Kind::Memory { rows, .. } => {
                let found = options.moment(rows).get(family.memory(), key.as_ref());
                Ok(found.map(|value| Pinned(value.into())))
            }
        }
    }

    /// Puts one row.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn put_cf(&self, family: Family<'_>, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        self.put_cf_opt(family, key, value, &WriteOptions::default())
    }

    /// Puts one row with these options.
    ///
    /// # Errors
    /// If it cannot be written.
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

    /// Deletes one row.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn delete_cf(&self, family: Family<'_>, key: impl AsRef<[u8]>) -> Result<(), Error> {
        let mut batch = WriteBatch::new();
        batch.delete_cf(family, key);
        self.write(batch)
    }

    /// Writes all of `batch` or nothing. It survives the end of the process.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn write(&self, batch: WriteBatch) -> Result<(), Error> {
        self.write_opt(batch, &WriteOptions::default())
    }

    /// The same. If it is synced, it also survives a power failure, together with everything that was written before.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn write_opt(&self, batch: WriteBatch, options: &WriteOptions) -> Result<(), Error> {
        match &self.kind {
            Kind::Disk(db) => db.write_opt(batch.into_disk(), &options.to_disk()),
            Kind::Memory { rows, .. } => {
                rows.write(batch.into_memory(), options.sync);
                Ok(())
            }
        }
    }

    /// Flushes the log. If `sync` is set, everything that was written survives a power failure.
    ///
    /// # Errors
    /// If it cannot be synced.
    pub fn flush_wal(&self, sync: bool) -> Result<(), Error> {
        match &self.kind {
            Kind::Disk(db) => db.flush_wal(sync),
            Kind::Memory { rows, .. } => {
                rows.write(Vec::new(), sync);
                Ok(())
            }
        }
    }

    /// Iterates over rows in order, from where the caller seeks to.
    pub fn raw_iterator_cf_opt<'a>(&'a self, family: Family<'_>, options: ReadOptions<'_>) -> RawRows<'a> {
        match &self.kind {
            Kind::Disk(db) => RawRows::disk(db.raw_iterator_cf_opt(family.disk(), options.into_disk())),
            Kind::Memory { rows, .. } => {
                let moment = options.moment(rows);
                RawRows::memory(moment.walk(family.memory(), options))
            }
        }
    }

    /// Iterates over rows in order.
    pub fn iterator_cf(
        &self,
        family: Family<'_>,
        mode: IteratorMode<'_>,
    ) -> Box<dyn Iterator<Item = Result<Row, Error>> + '_> {
        match &self.kind {
            Kind::Disk(db) => Box::new(db.iterator_cf(family.disk(), mode)),
            Kind::Memory { rows, .. } => Box::new(rows.now().rows(family.memory(), mode).into_iter().map(Ok)),
        }
    }

    /// A snapshot of the current state.
    pub fn snapshot(&self) -> Snapshot<'_> {
        match &self.kind {
            Kind::Disk(db) => Snapshot::disk(db.snapshot()),
            Kind::Memory { rows, .. } => Snapshot::memory(rows.now()),
        }
    }

    /// A number that grows with everything that is written.
    pub fn latest_sequence_number(&self) -> u64 {
        match &self.kind {
            Kind::Disk(db) => db.latest_sequence_number(),
            Kind::Memory { rows, .. } => rows.written(),
        }
    }

    /// Size of `[start, end)` in bytes. RocksDB counts only what is in files.
    pub fn approximate_size_cf(&self, family: Family<'_>, start: &[u8], end: &[u8]) -> u64 {
        match &self.kind {
            Kind::Disk(db) => {
                let range = rocksdb::Range::new(start, end);
                db.get_approximate_sizes_cf(family.disk(), &[range]).into_iter().sum()
            }
            Kind::Memory { rows, .. } => rows.now().bytes(family.memory(), start, end),
        }
    }

    /// A property of a column family in RocksDB, as a number; `None` in memory.
    ///
    /// # Errors
    /// If RocksDB returns one.
    pub fn property_int_value_cf(&self, family: Family<'_>, name: &str) -> Result<Option<u64>, Error> {
        self.disk().map_or(Ok(None), |db| db.property_int_value_cf(family.disk(), name))
    }

    /// A property of the whole RocksDB, as a number; `None` in memory.
    ///
    /// # Errors
    /// If RocksDB returns one.
    pub fn property_int_value(&self, name: &str) -> Result<Option<u64>, Error> {
        self.disk().map_or(Ok(None), |db| db.property_int_value(name))
    }

    /// Writes a column family's rows that are only in memory to files.
    ///
    /// # Errors
    /// If they cannot be written.
    pub fn flush_cf(&self, family: Family<'_>) -> Result<(), Error> {
        self.disk().map_or(Ok(()), |db| db.flush_cf(family.disk()))
    }

    /// Compacts the files that hold `[start, end)`.
    pub fn compact_range_cf(&self, family: Family<'_>, start: Option<impl AsRef<[u8]>>, end: Option<impl AsRef<[u8]>>) {
        if let Some(db) = self.disk() {
            db.compact_range_cf(family.disk(), start, end);
        }
    }

    /// Changes settings of a column family.
    ///
    /// # Errors
    /// If RocksDB does not accept them.
    pub fn set_options_cf(&self, family: Family<'_>, settings: &[(&str, &str)]) -> Result<(), Error> {
        self.disk().map_or(Ok(()), |db| db.set_options_cf(family.disk(), settings))
    }

    /// The files that hold the data.
    ///
    /// # Errors
    /// If they cannot be listed.
    pub fn live_files(&self) -> Result<Vec<LiveFile>, Error> {
        self.disk().map_or(Ok(Vec::new()), rocksdb::DB::live_files)
    }

    /// Adds the rows in files that [`TableWriter`] has written, and removes the files. The rows then survive a power failure.
    ///
    /// # Errors
    /// If one of them cannot be read or added.
    pub fn ingest_cf(&self, family: Family<'_>, files: Vec<PathBuf>) -> Result<(), String> {
        match &self.kind {
            Kind::Disk(db) => {
                let moves = files.first().is_none_or(|file| can_link(file));
                ingest(db, family, files, moves)
            }
            Kind::Memory { rows, .. } => {
                let named = |path: &Path, error: std::io::Error| format!("{}: {error}", path.display());
                for path in files {
                    let bytes = std::fs::read(&path).map_err(|error| named(&path, error))?;
                    let table = memory::decode(&bytes).ok_or_else(|| format!("{} is truncated", path.display()))?;
                    rows.ingest(family.memory(), table);
                    std::fs::remove_file(&path).map_err(|error| named(&path, error))?;
                }
                Ok(())
            }
        }
    }

    /// Makes a file of rows for [`Self::take_in`], of this or another database of the same kind. `write` adds the rows, in order.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn file_of(
        &self,
        options: &Options,
        write: impl FnOnce(&mut TableWriter<'_>) -> Result<(), String>,
    ) -> Result<Vec<u8>, String> {
        let path = self.passing_file()?;
        let made = || {
            let mut table = self.table_writer(&path.0, options)?;
            write(&mut table)?;
            table.finish()?;
            std::fs::read(&path.0).map_err(|error| path.wrong(&error))
        };
        made()
    }

    /// Adds the rows in a file that [`Self::file_of`] has made. They then survive a power failure, even if rows that were written before do
    /// not.
    ///
    /// # Errors
    /// If it cannot be written, or is not such a file.
    pub fn take_in(&self, family: Family<'_>, file: &[u8]) -> Result<(), String> {
        let path = self.passing_file()?;
        std::fs::write(&path.0, file).map_err(|error| path.wrong(&error))?;
        self.ingest_cf(family, vec![path.0.clone()])
    }

    fn passing_file(&self) -> Result<PassingFile, String> {
        /// Distinguishes the files of one process.
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let folder = self.path().join(PASSING);
        std::fs::create_dir_all(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        Ok(PassingFile(folder.join(format!("{number}.sst"))))
    }

    /// Starts a file of rows at `path`, for this or another database of the same kind.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn table_writer<'a>(&self, path: &Path, options: &'a Options) -> Result<TableWriter<'a>, String> {
        match &self.kind {
            Kind::Disk(_) => {
                let file = rocksdb::SstFileWriter::create(options);
                file.open(path).map_err(|error| format!("{}: {error}", path.display()))?;
                Ok(TableWriter::Disk(file))
            }
            Kind::Memory { .. } => Ok(TableWriter::Memory { path: path.to_owned(), bytes: Vec::new() }),
        }
    }
}

/// Whether a file can have a second name in its folder. Some file systems have no hard links.
fn can_link(file: &Path) -> bool {
    let other = file.with_extension("link");
    let linked = std::fs::hard_link(file, &other).is_ok();
    if linked {
        _ = std::fs::remove_file(other);
    }
    linked
}

/// Adds files by linking them. If that is not possible, it copies them; RocksDB does so by itself only if they are on another disk.
fn ingest(db: &rocksdb::DB, family: Family<'_>, files: Vec<PathBuf>, moves: bool) -> Result<(), String> {
    let mut options = rocksdb::IngestExternalFileOptions::default();
    options.set_move_files(moves);
    let taken = db.ingest_external_file_cf_opts(family.disk(), &options, files.clone());
    taken.map_err(|error| error.to_string())?;
    if !moves {
        files.iter().for_each(|file| _ = std::fs::remove_file(file));
    }
    Ok(())
}

/// A file that is being added to a database or made from it. It is removed when this is dropped.
struct PassingFile(PathBuf);

impl PassingFile {
    fn wrong(&self, error: &std::io::Error) -> String {
        format!("{}: {error}", self.0.display())
    }
}

impl Drop for PassingFile {
    fn drop(&mut self) {
        // The database may have moved it.
        _ = std::fs::remove_file(&self.0);
    }
}

/// Writes rows to a file, in order.
pub enum TableWriter<'a> {
    /// In RocksDB's format.
    Disk(rocksdb::SstFileWriter<'a>),
    /// For a database in memory.
    Memory {
        /// The file's path.
        path: PathBuf,
        /// Its contents so far.
        bytes: Vec<u8>,
    },
}

impl TableWriter<'_> {
    /// Adds a row, which must come after all others.
    ///
    /// # Errors
    /// If it cannot be written, or is out of order.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        match self {
            Self::Disk(file) => file.put(key, value).map_err(|error| error.to_string()),
            Self::Memory { bytes, .. } => {
                memory::encode(bytes, key, value);
                Ok(())
            }
        }
    }

    /// Size so far, in bytes.
    pub fn file_size(&self) -> u64 {
        match self {
            Self::Disk(file) => file.file_size(),
            Self::Memory { bytes, .. } => bytes.len() as u64,
        }
    }

    /// Finishes the file, and syncs it if it is RocksDB's.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn finish(self) -> Result<(), String> {
        match self {
            Self::Disk(mut file) => file.finish().map_err(|error| error.to_string()),
            Self::Memory { path, bytes } => std::fs::write(path, bytes).map_err(|error| error.to_string()),
        }
    }
}

/// A snapshot that shares the ownership of its database.
pub struct OwnedSnapshot {
    /// Declared before `db`: fields are dropped in order, so the snapshot goes first.
    snapshot: Snapshot<'static>,
    db: Arc<DB>,
}

impl OwnedSnapshot {
    /// Takes a snapshot of `db`.
    #[allow(unsafe_code, reason = "rocksdb's snapshot borrows the database; here it owns a share of it")]
    pub fn new(db: &Arc<DB>) -> Self {
        let db = Arc::clone(db);
        // SAFETY: the database is on the heap behind `db`, and moves as little as the Arc's allocation. It is only borrowed shared. It
        // lives until the last Arc is dropped, and this one is dropped after the snapshot (see the field), which is the only place where
        // this reference is kept. The long lifetime does not escape: `snapshot()` shortens it to that of `self`.
        let borrowed: &'static DB = unsafe { &*Arc::as_ptr(&db) };
        Self { snapshot: borrowed.snapshot(), db }
    }

    /// The database.
    pub fn db(&self) -> &DB {
        &self.db
    }

    /// The snapshot.
    pub fn snapshot<'a>(&'a self) -> &'a Snapshot<'a> {
        &self.snapshot
    }
}
