//! Rebuilds a RocksDB whose list of files (`MANIFEST`) is lost or wrong.
//!
//! RocksDB's own repair drops rows whose files are whole: ingested files name no column family and no sequence number, and writes in the
//! write-ahead log are skipped if one of their families has no file yet. The [`journal`] has what it lacks.
//!
//! 1. Every family gets a file, with a delete that hides nothing.
//! 2. Every ingested file is rewritten as a write-ahead log, whose rows all have the sequence number of the ingestion.
//! 3. RocksDB repairs. It puts all files into level 0, where a lookup takes the first row that it finds.
//! 4. All files are compacted, which orders their rows by sequence number.

use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rocksdb::{BlockBasedOptions, DBCompressionType, Options, WriteBatch};

use crate::ingest::TEMP_SST_DIR;
use crate::{DB, SyncedLengths, wal};

pub(crate) mod journal;

use journal::{IngestJournal, Ingestion};

/// Exists from the first step to the last.
const UNFINISHED: &str = "SALVAGING";

impl DB {
    /// Repairs the RocksDB in `path` from those of its files that can be read. The others are moved to its directory `lost`, and older data
    /// that they had superseded may be back. Can be repeated.
    ///
    /// # Errors
    /// If files cannot be written.
    pub fn salvage(path: &Path) -> Result<(), String> {
        salvage(path).map_err(|error| error.to_string())
    }

    /// The name of a table file that [`Self::salvage`] could not read, if there is one.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn table_lost_in_salvage(path: &Path) -> io::Result<Option<String>> {
        let lost = path.join("lost");
        if !lost.try_exists()? {
            return Ok(None);
        }
        Ok(SyncedLengths::measure(&lost, |name| name.ends_with(".sst"))?.0.into_keys().next())
    }

    /// Reads every row of the table files, and so finds damaged blocks. Takes as long as the database is large.
    ///
    /// # Errors
    /// If a row cannot be read.
    pub fn verify_tables(&self) -> Result<(), rocksdb::Error> {
        let Some(backend) = self.files() else { return Ok(()) };
        for family in (0..backend.names.len()).map(|at| backend.family(at)) {
            let mut options = rocksdb::ReadOptions::default();
            options.fill_cache(false);
            options.set_total_order_seek(true);
            let mut rows = backend.db.raw_iterator_cf_opt(family, options);
            rows.seek_to_first();
            while rows.valid() {
                rows.next();
            }
            rows.status()?;
        }
        Ok(())
    }

    /// Whether [`Self::salvage`] was interrupted, and has to be repeated before the database is used.
    pub fn is_half_salvaged(path: &Path) -> bool {
        path.join(UNFINISHED).exists()
    }
}

fn salvage(dir: &Path) -> Result<(), Box<dyn Error>> {
    File::create(dir.join(UNFINISHED))?;
    SyncedLengths::default().record(dir)?;
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_disable_auto_compactions(true);
    options.set_max_open_files(256);
    options.set_compression_type(DBCompressionType::Lz4);
    let mut blocks = BlockBasedOptions::default();
    blocks.set_bloom_filter(10.0, false);
    options.set_block_based_table_factory(&blocks);

    let logs = prepare(dir, &options)?;
    rocksdb::DB::repair(&options, dir)?;
    // The repair has moved them there, beside the files that they were made from.
    logs.iter().for_each(|log| _ = fs::remove_file(dir.join("lost").join(log)));
    let names = rocksdb::DB::list_cf(&options, dir)?;
    let db = rocksdb::DB::open_cf_with_opts(&options, dir, names.iter().map(|name| (name, options.clone())))?;
    for family in names.iter().filter_map(|name| db.cf_handle(name)) {
        db.compact_range_cf(family, None::<&[u8]>, None::<&[u8]>);
    }
    if db.live_files()?.iter().any(|file| file.level == 0) {
        return Err("the rebuilt database cannot be compacted; its disk may be full".into());
    }
    Ok(fs::remove_file(dir.join(UNFINISHED))?)
}

/// Steps 1 and 2, with the help of an empty database whose families have the same ids. Returns the names of the new logs.
fn prepare(dir: &Path, options: &Options) -> Result<Vec<String>, Box<dyn Error>> {
    let (journal, files, passing) = (IngestJournal::read(dir)?, files(dir)?, dir.join(TEMP_SST_DIR));
    let last = files.iter().filter_map(|file| file.file_stem()?.to_str()?.parse::<u64>().ok()).max();
    let mut number = last.unwrap_or(0);
    let mut next_name = |kind: &str| {
        number += 1;
        format!("{number:06}.{kind}")
    };
    _ = fs::remove_dir_all(&passing);
    let mut twin = rocksdb::DB::open(options, &passing)?;
    for id in 1..=journal.families.keys().max().copied().unwrap_or(0) {
        let name = journal.families.get(&id);
        twin.create_cf(name.cloned().unwrap_or_else(|| id.to_string()), options)?;
        if let Some(family) = name.and_then(|name| twin.cf_handle(name)) {
            twin.delete_cf(family, [0xff; 64])?;
            twin.flush_cf(family)?;
        }
    }
    for file in twin.live_files()? {
        fs::copy(passing.join(file.name.trim_start_matches('/')), dir.join(next_name("sst")))?;
    }
    let mut logs = Vec::new();
    for file in &files {
        let Some(ingestion) = journal.ingestion_of(file) else { continue };
        let name = next_name("log");
        twin.create_cf(TEMP_SST_DIR, options)?;
        rewrite(&twin, file, ingestion, &dir.join(&name))?;
        twin.drop_cf(TEMP_SST_DIR)?;
        logs.push(name);
    }
    Ok(logs)
}

/// Writes the rows of an ingested `file` to `log`, up to the first damaged one.
fn rewrite(twin: &rocksdb::DB, file: &Path, ingestion: &Ingestion, log: &Path) -> Result<(), Box<dyn Error>> {
    let (from, to) = twin
        .cf_handle(TEMP_SST_DIR)
        .zip(twin.cf_handle(&ingestion.family))
        .ok_or("the journal lacks a column family")?;
    let unless_damaged = |read: Result<(), rocksdb::Error>| match read {
        Err(error) if error.kind() != rocksdb::ErrorKind::Corruption => Err(error),
        _ => Ok(()),
    };
    unless_damaged(twin.ingest_external_file_cf(from, vec![file]))?;
    let mut log = wal::WalWriter::create(log)?;
    let mut rows = twin.raw_iterator_cf(from);
    rows.seek_to_first();
    while let Some((key, value)) = rows.item() {
        let mut batch = WriteBatch::default();
        batch.put_cf(to, key, value);
        // A batch begins with its sequence number.
        log.append(&[&ingestion.sequence.to_le_bytes()[..], &batch.data()[8..]].concat())?;
        rows.next();
    }
    unless_damaged(rows.status())?;
    Ok(log.finish()?)
}

fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ColumnFamilyDescriptor;

    fn open(dir: &Path) -> DB {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let families = ["unflushed", "rows"].map(|name| ColumnFamilyDescriptor::new(name, Options::default()));
        DB::open_cf_descriptors(&options, dir, families).expect("it opens")
    }

    #[test]
    fn a_lost_manifest_costs_no_row_and_brings_none_back() {
        let (dir, long) = (tempfile::tempdir().expect("a folder"), vec![7_u8; 3 * wal::BLOCK_BYTES]);
        {
            let db = open(dir.path());
            let rows = db.cf_handle("rows").expect("opened");
            ["a", "cleared", "z"].iter().for_each(|key| db.put_cf(rows, key, "old").expect("written"));
            let mut clear = crate::WriteBatch::new();
            clear.delete_range_cf(rows, b"a".as_slice(), b"y".as_slice());
            db.write(clear).expect("written");
            let keys = ["a", "deleted", "later", "z"];
            let file = db
                .build_sst(&Options::default(), |file| keys.iter().try_for_each(|key| file.put(key.as_bytes(), &long)));
            db.ingest_sst(rows, &file.expect("a file")).expect("ingested");
            db.put_cf(rows, "later", "newer").expect("written");
            db.delete_cf(rows, "deleted").expect("written");
            db.put_cf(db.cf_handle("unflushed").expect("opened"), "k", "v").expect("written");
        }
        for _ in 0..2 {
            let all = files(dir.path()).expect("listed");
            let manifests = all.iter().filter(|file| file.to_string_lossy().contains("MANIFEST-"));
            manifests.for_each(|file| fs::remove_file(file).expect("removed"));
            DB::salvage(dir.path()).expect("salvaged");
            let db = open(dir.path());
            let length =
                |family, key| db.get_cf(db.cf_handle(family).expect("opened"), key).expect("read").map(|it| it.len());
            let found = ["a", "cleared", "deleted", "later", "z"].map(|key| length("rows", key));
            assert_eq!(found, [Some(long.len()), None, None, Some(5), Some(long.len())]);
            assert_eq!(length("unflushed", "k"), Some(1));
        }
    }
}
