//! Files of rows, which a database takes in as they are.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::backend::{DbBackend, RocksBackend};
use crate::salvage::journal;
use crate::write_buffer::CacheInvalidation;
use crate::{CfHandle, DB, Error, memory};

/// Directory in the database's own, for files that are being added to it or made from it.
pub(crate) const TEMP_SST_DIR: &str = "passing";

impl DB {
    /// Adds the rows in files that [`crate::TableWriter`] has written, and removes the files. The rows then survive a power failure.
    ///
    /// # Errors
    /// If one of them cannot be read or added.
    pub fn ingest_cf(&self, family: CfHandle<'_>, files: Vec<PathBuf>) -> Result<(), String> {
        self.ingest_over(family, CacheInvalidation::All, files)
    }

    /// The same for files none of whose keys exist yet. The record cache stays warm.
    ///
    /// # Errors
    /// If one of them cannot be read or added.
    pub fn ingest_new_cf(&self, family: CfHandle<'_>, files: Vec<PathBuf>) -> Result<(), String> {
        self.ingest_over(family, CacheInvalidation::Nothing, files)
    }

    /// Deletes the files that lie entirely in `[start, end)`, without reading them. That can uncover older rows, so the caller must then
    /// delete the range. Snapshots lose these rows too ([`Self::has_snapshot_before`]); open iterators do not.
    pub fn delete_files_cf(&self, family: CfHandle<'_>, start: &[u8], end: &[u8]) -> Result<(), Error> {
        let Some(files) = self.files() else { return Ok(()) };
        // RocksDB includes the end of the range, which belongs to the neighbour.
        let own = self.live_files()?.into_iter().filter(|file| file.column_family_name == files.names[family.index()]);
        let last = own.filter_map(|file| file.end_key).filter(|last| (start..end).contains(&&last[..])).max();
        let Some(last) = last else { return Ok(()) };
        self.buffer.bypass(&self.backend, [(family.index(), CacheInvalidation::Range(start, end))], || ())?;
        files.db.delete_file_in_range_cf(files.family(family.index()), start, &last[..])
    }

    /// Whether a snapshot is open that is older than RocksDB's write with this sequence number.
    pub fn has_snapshot_before(&self, sequence: u64) -> bool {
        let oldest = self.property_int_value("rocksdb.oldest-snapshot-sequence");
        !oldest.is_ok_and(|oldest| oldest.is_some_and(|oldest| oldest == 0 || oldest >= sequence))
    }

    fn ingest_over(
        &self,
        family: CfHandle<'_>,
        stale: CacheInvalidation<'_>,
        files: Vec<PathBuf>,
    ) -> Result<(), String> {
        let added = self.buffer.bypass(&self.backend, [(family.index(), stale)], || self.ingest_below(family, files));
        self.writes.fetch_add(1, Ordering::Relaxed);
        added.map_err(|error| error.to_string())?
    }

    fn ingest_below(&self, family: CfHandle<'_>, files: Vec<PathBuf>) -> Result<(), String> {
        match &self.backend {
            DbBackend::Disk(db) => {
                let moves = files.first().is_none_or(|file| can_link(file));
                ingest(db, family, files, moves)
            }
            DbBackend::Memory { rows, .. } => {
                let named = |path: &Path, error: std::io::Error| format!("{}: {error}", path.display());
                for path in files {
                    let bytes = std::fs::read(&path).map_err(|error| named(&path, error))?;
                    let table = memory::decode(&bytes).ok_or_else(|| format!("{} is truncated", path.display()))?;
                    rows.ingest(family.index(), table);
                    std::fs::remove_file(&path).map_err(|error| named(&path, error))?;
                }
                Ok(())
            }
        }
    }

    /// Adds the rows in a file that [`Self::build_sst`] has made. They then survive a power failure, even if rows that were written before
    /// do not.
    ///
    /// # Errors
    /// If it cannot be written, or is not such a file.
    pub fn ingest_sst(&self, family: CfHandle<'_>, file: &[u8]) -> Result<(), String> {
        self.backend.retry_while_disk_full(|| {
            let path = self.temp_sst_file()?;
            std::fs::write(&path.0, file).map_err(|error| path.wrong(&error))?;
            self.ingest_cf(family, vec![path.0.clone()])
        })
    }

    pub(crate) fn temp_sst_file(&self) -> Result<TempSstFile, String> {
        /// Distinguishes the files of one process.
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let directory = self.path().join(TEMP_SST_DIR);
        std::fs::create_dir_all(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        Ok(TempSstFile(directory.join(format!("{number}.sst"))))
    }
}

/// Whether a file can have a second name in its directory. Some file systems have no hard links.
pub(crate) fn can_link(file: &Path) -> bool {
    let other = file.with_extension("link");
    let linked = std::fs::hard_link(file, &other).is_ok();
    if linked {
        _ = std::fs::remove_file(other);
    }
    linked
}

/// Adds files by linking them. If that is not possible, it copies them; RocksDB does so by itself only if they are on another disk.
pub(crate) fn ingest(
    into: &RocksBackend,
    family: CfHandle<'_>,
    files: Vec<PathBuf>,
    moves: bool,
) -> Result<(), String> {
    let mut options = rocksdb::IngestExternalFileOptions::default();
    options.set_move_files(moves);
    let fingerprint =
        |file: &PathBuf| journal::fingerprint(file).map_err(|error| format!("{}: {error}", file.display()));
    let fingerprints = files.iter().map(fingerprint).collect::<Result<Vec<_>, _>>()?;
    let taken = into.db.ingest_external_file_cf_opts(into.family(family.index()), &options, files.clone());
    taken.map_err(|error| error.to_string())?;
    if !moves {
        files.iter().for_each(|file| _ = std::fs::remove_file(file));
    }
    journal::record_ingested(into, family.index(), &fingerprints)
        .map_err(|error| format!("{}: {error}", into.db.path().display()))
}

/// A file that is being added to a database or made from it. It is removed when this is dropped.
pub(crate) struct TempSstFile(pub PathBuf);

impl TempSstFile {
    fn wrong(&self, error: &std::io::Error) -> String {
        format!("{}: {error}", self.0.display())
    }
}

impl Drop for TempSstFile {
    fn drop(&mut self) {
        // The database may have moved it.
        _ = std::fs::remove_file(&self.0);
    }
}
