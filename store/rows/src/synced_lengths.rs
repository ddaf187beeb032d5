//! The file `LENGTHS`, which says how long the append-only files in its directory were at a sync. Without it, a file that has lost its end
//! looks like one that a crash has interrupted, and a missing file like one that is no longer needed.
//!
//! It has a line `<name> <bytes>` for each file, and then `=<CRC-32C of those lines>`. It is overwritten in place, which works on a full
//! disk, and is not synced: an older list is still true, and a torn one is ignored. So versions that do not write it can run in between.
//!
//! A small database may also list its table files ([`DB::with_recorded_tables`]). A line `TABLES <count>` says that it does.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;

use crc32c::crc32c;
use parking_lot::Mutex;

use crate::wal::log_number;
use crate::{DB, Error};

const FILE: &str = "LENGTHS";
/// The name of the line that counts the listed table files.
pub(crate) const TABLES: &str = "TABLES";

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
    /// Whether RocksDB has flushed or compacted since the last sync. Until the next one, [`crate::WalCheck`] does not cover that.
    pub fn has_unrecorded_files(&self) -> bool {
        // A sync that is in progress holds the lock.
        let Some(recorded) = self.files().and_then(|files| files.recorded.try_lock()) else { return false };
        let Ok(name) = manifest(self.path()) else { return false };
        fs::metadata(self.path().join(&name)).is_ok_and(|file| recorded.0.get(&name) != Some(&file.len()))
    }
}

/// Syncs the write-ahead logs, and records their lengths and that of the manifest.
pub(crate) fn sync(db: &rocksdb::DB, recorded: &Mutex<SyncedLengths>, records_tables: bool) -> Result<(), Error> {
    let (dir, mut recorded) = (db.path(), recorded.lock());
    let lengths = SyncedLengths::measure(dir, is_appended);
    // Waits for writes and changes of the log that are in progress, so that the sync covers all that was measured. And if the log has
    // found the disk full before, only a write names that as the cause.
    db.write(rocksdb::WriteBatch::default())?;
    db.flush_wal(true)?;
    // If this fails, the rows are durable all the same, and the next sync tries again.
    _ = lengths.and_then(|mut lengths| {
        for (name, bytes) in &lengths.0 {
            // RocksDB does not sync logs that it has kept from before the start.
            let is_synced = log_number(name).is_some() && !recorded.0.is_empty();
            if !is_synced && recorded.0.get(name) != Some(bytes) {
                // An old manifest may have been deleted since.
                unless_missing(File::open(dir.join(name)))?.map_or(Ok(()), |file| file.sync_data())?;
            }
        }
        if records_tables {
            let tables = db.live_files().map_err(io::Error::other)?;
            lengths.0.insert(TABLES.to_owned(), tables.len() as u64);
            lengths
                .0
                .extend(tables.iter().map(|table| (table.name.trim_start_matches('/').to_owned(), table.size as u64)));
        }
        lengths.record(dir).map(|()| *recorded = lengths)
    });
    Ok(())
}

/// The name of the manifest in use.
pub(crate) fn manifest(dir: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(dir.join("CURRENT"))?).trim_end().to_owned())
}

pub(crate) fn is_appended(name: &str) -> bool {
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
