//! The file `LENGTHS`, which says how long the append-only files in its directory were at a sync. Without it, a file that has lost its end
//! looks like one that a crash has interrupted, and a missing file like one that is no longer needed.
//!
//! It has a line `<name> <bytes>` for each file, and then `=<CRC-32C of those lines>`. It is overwritten in place, which works on a full
//! disk, and is not synced: an older list is still true, and a torn one is ignored. So versions that do not write it can run in between.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;

use crc32c::crc32c;
use parking_lot::Mutex;

use crate::wal::{ValidPrefix, log_number};
use crate::{DB, Error, Options};

const FILE: &str = "LENGTHS";

/// Bytes by file name.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SyncedLengths(pub BTreeMap<String, u64>);

impl SyncedLengths {
    /// The present lengths of the files in `dir` whose names are `wanted`.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn measure(dir: &Path, wanted: impl Fn(&str) -> bool) -> io::Result<Self> {
        let mut lengths = Self::default();
        for file in fs::read_dir(dir)? {
            let name = file?.file_name().to_string_lossy().into_owned();
            if wanted(&name)
                && let Some(found) = unless_missing(fs::metadata(dir.join(&name)))?
            {
                lengths.0.insert(name, found.len());
            }
        }
        Ok(lengths)
    }

    /// The valid lengths of the write-ahead logs that the newly opened RocksDB in `dir` has kept. A crash may have left anything after
    /// them.
    pub(crate) fn of_kept_logs(dir: &Path) -> io::Result<Self> {
        let mut logs = Self::measure(dir, |name| log_number(name).is_some())?;
        let newest = logs.0.keys().filter_map(|name| log_number(name)).max();
        logs.0.retain(|name, _| log_number(name) != newest);
        for (name, bytes) in &mut logs.0 {
            *bytes = unless_missing(ValidPrefix::read(&dir.join(name)))?.map_or(0, |valid| valid.bytes);
        }
        Ok(logs)
    }

    /// The lengths that were recorded in `dir`; none if the list is missing or torn.
    pub fn recorded(dir: &Path) -> io::Result<Self> {
        let bytes = unless_missing(fs::read(dir.join(FILE)))?.unwrap_or_default();
        Ok(Self::decode(&String::from_utf8_lossy(&bytes)).unwrap_or_default())
    }

    /// Records them in `dir`. The files must be synced that far.
    ///
    /// # Errors
    /// If the list cannot be written.
    pub fn record(&self, dir: &Path) -> io::Result<()> {
        let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(dir.join(FILE))?;
        file.write_all(self.encode().as_bytes())
    }

    /// Truncates the file `name` in `dir` durably, so that it does not count as a loss.
    pub(crate) fn truncate(dir: &Path, name: &str, bytes: u64) -> io::Result<()> {
        let mut recorded = Self::recorded(dir)?;
        if let Some(synced) = recorded.0.get_mut(name).filter(|synced| **synced > bytes) {
            *synced = bytes;
            recorded.record(dir)?;
            File::open(dir.join(FILE))?.sync_data()?;
        }
        let file = OpenOptions::new().write(true).open(dir.join(name))?;
        file.set_len(bytes)?;
        file.sync_data()
    }

    /// Describes the loss, if the file `name` is listed, and is missing or shorter `now`.
    pub fn loss(&self, now: &Self, name: &str) -> Option<String> {
        let synced = self.0.get(name)?;
        let Some(bytes) = now.0.get(name) else { return Some(format!("{name} is missing")) };
        (bytes < synced).then(|| format!("{name} ends at byte {bytes}, but was synced up to {synced}"))
    }

    fn encode(&self) -> String {
        let lines: Vec<String> = self.0.iter().map(|(name, bytes)| format!("{name} {bytes}\n")).collect();
        let lines = lines.concat();
        format!("{lines}={}\n", crc32c(lines.as_bytes()))
    }

    /// What follows the checksum is left of a longer list.
    fn decode(text: &str) -> Option<Self> {
        let (lines, rest) = text.split_once('=')?;
        if rest.split_once('\n')?.0.parse() != Ok(crc32c(lines.as_bytes())) {
            return None;
        }
        let file =
            |line: &str| line.split_once(' ').and_then(|(name, bytes)| Some((name.to_owned(), bytes.parse().ok()?)));
        lines.lines().map(file).collect::<Option<_>>().map(Self)
    }
}

impl DB {
    /// Checks that the closed RocksDB in `dir` has all that was synced of its manifest and its write-ahead logs. RocksDB checks only its
    /// table files, and would open without the rows of the others. Changes nothing.
    ///
    /// # Errors
    /// If something is lost, which is reported as RocksDB reports corruption, or cannot be read.
    pub fn check_lengths(dir: &Path) -> Result<(), String> {
        let unread = |error: io::Error| format!("{}: {error}", dir.display());
        let lost =
            |what: Option<String>| what.map_or(Ok(()), |what| Err(format!("Corruption: {}/{what}", dir.display())));
        let synced = SyncedLengths::recorded(dir).map_err(unread)?;
        if synced.0.is_empty() {
            return Ok(());
        }
        let mut now = SyncedLengths::measure(dir, is_appended).map_err(unread)?;
        // RocksDB skips zeroed blocks silently, so a file ends with its last valid record.
        let mut files: Vec<_> = now.0.iter_mut().filter(|(name, _)| synced.0.contains_key(*name)).collect();
        files.sort_by_key(|(name, _)| log_number(name));
        let mut is_of_last_process = true;
        for (name, bytes) in files.into_iter().rev() {
            let valid = ValidPrefix::read(&dir.join(name)).map_err(unread)?;
            // The recorded length of the manifest, or of a log that 0.4.0 has kept, may include an incomplete write.
            if valid.precedes_corruption || is_of_last_process && log_number(name).is_some() {
                *bytes = valid.bytes;
            }
            is_of_last_process &= valid.predecessor.is_some();
        }
        lost(synced.loss(&now, &manifest(dir).map_err(unread)?))?;
        let logs = synced.0.keys().filter_map(|name| log_number(name).zip(synced.loss(&now, name)));
        let Some((number, what)) = logs.max() else { return Ok(()) };
        // RocksDB may have flushed its rows and deleted it since.
        let db = rocksdb::DB::open_for_read_only(&Options::default(), dir, false)?;
        let first_needed = db.property_int_value("rocksdb.min-log-number-to-keep")?;
        lost((Some(number) >= first_needed).then_some(what))
    }

    /// Whether RocksDB has flushed or compacted since the last sync. Until the next one, [`Self::check_lengths`] does not cover that.
    pub fn has_unrecorded_files(&self) -> bool {
        // A sync that is in progress holds the lock.
        let Some(recorded) = self.files().and_then(|files| files.recorded.try_lock()) else { return false };
        let Ok(name) = manifest(self.path()) else { return false };
        fs::metadata(self.path().join(&name)).is_ok_and(|file| recorded.0.get(&name) != Some(&file.len()))
    }
}

/// Syncs the write-ahead logs, and records their lengths and that of the manifest.
pub(crate) fn sync(db: &rocksdb::DB, recorded: &Mutex<SyncedLengths>, kept: &SyncedLengths) -> Result<(), Error> {
    let (dir, mut recorded) = (db.path(), recorded.lock());
    let lengths = SyncedLengths::measure(dir, is_appended);
    // Waits for writes and changes of the log that are in progress, so that the sync covers all that was measured. And if the log has
    // found the disk full before, only a write names that as the cause.
    db.write(rocksdb::WriteBatch::default())?;
    db.flush_wal(true)?;
    // If this fails, the rows are durable all the same, and the next sync tries again.
    _ = lengths.and_then(|mut lengths| {
        for (name, bytes) in &mut lengths.0 {
            *bytes = kept.0.get(name).copied().unwrap_or(*bytes);
            // RocksDB does not sync logs that it has kept from before the start.
            let is_synced = log_number(name).is_some() && !recorded.0.is_empty();
            if !is_synced && recorded.0.get(name) != Some(bytes) {
                File::open(dir.join(name))?.sync_data()?;
            }
        }
        lengths.record(dir).map(|()| *recorded = lengths)
    });
    Ok(())
}

/// The name of the manifest in use.
fn manifest(dir: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(dir.join("CURRENT"))?).trim_end().to_owned())
}

fn is_appended(name: &str) -> bool {
    name.starts_with("MANIFEST-") || log_number(name).is_some()
}

fn unless_missing<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_without_flush(dir: &Path) -> DB {
        let settings = "create_if_missing=true;track_and_verify_wals=true;avoid_flush_during_recovery=true";
        let options = Options::default().get_options_from_string(settings).unwrap();
        DB::open_cf_descriptors(&options, dir, [crate::ColumnFamilyDescriptor::new("default", Options::default())])
            .unwrap()
    }

    #[test]
    fn zeros_in_a_kept_log_or_the_manifest_are_a_loss_only_where_they_were_synced() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let put = || {
            let db = open_without_flush(dir);
            db.put_cf(db.cf_handle("default").unwrap(), "k", "v").unwrap();
            db.flush_wal(true).unwrap();
        };
        put();
        let (log, bytes) = SyncedLengths::measure(dir, is_appended).unwrap().0.pop_first().unwrap();
        // A power failure has kept the length of an unsynced write, but not its data.
        OpenOptions::new().write(true).open(dir.join(&log)).unwrap().set_len(bytes + 100).unwrap();
        put();
        DB::check_lengths(dir).unwrap();
        for name in [log, manifest(dir).unwrap()] {
            let whole = fs::read(dir.join(&name)).unwrap();
            fs::write(dir.join(&name), vec![0; whole.len()]).unwrap();
            let error = DB::check_lengths(dir).unwrap_err();
            assert!(error.contains(&format!("{name} ends at byte 0")), "{error}");
            fs::write(dir.join(&name), whole).unwrap();
        }
    }

    #[test]
    fn a_corrupt_record_length_is_not_taken_for_an_incomplete_write() {
        let dir = tempfile::tempdir().unwrap();
        let db = open_without_flush(dir.path());
        db.put_cf(db.cf_handle("default").unwrap(), "k", "v").unwrap();
        db.flush_wal(true).unwrap();
        drop(db);
        let log = dir.path().join(SyncedLengths::measure(dir.path(), is_appended).unwrap().0.pop_first().unwrap().0);
        let mut bytes = fs::read(&log).unwrap();
        bytes[5] ^= 0x10;
        fs::write(log, bytes).unwrap();
        assert!(DB::check_lengths(dir.path()).unwrap_err().contains("ends at byte 0"));
    }

    #[test]
    fn a_torn_list_is_the_old_one_the_new_one_or_none() {
        let old = SyncedLengths([("000004.log".to_owned(), 70_000), ("MANIFEST-000005".to_owned(), 199)].into());
        let new = SyncedLengths([("000009.log".to_owned(), 12)].into());
        let (before, after) = (old.encode(), new.encode());
        let torn = |at: usize| SyncedLengths::decode(&[&after[..at], &before[at..]].concat());
        assert!((0..after.len()).filter_map(torn).all(|read| read == old || read == new));
        assert_eq!([torn(0), torn(after.len())], [Some(old), Some(new)]);
    }
}
