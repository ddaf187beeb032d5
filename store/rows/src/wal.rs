//! RocksDB's write-ahead log format, and the removal of a write that a full disk has interrupted.
//!
//! A log is a series of blocks. A record is one write batch, in fragments that do not cross blocks. Every log but the first of a process
//! begins with a [`PredecessorWal`]. The manifest has the same blocks and fragments.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Write as _};
use std::path::Path;

use crc32c::crc32c;

use crate::{DB, SyncedLengths};

pub const BLOCK_BYTES: usize = 32 << 10;
/// Before each fragment: checksum, length and kind.
const HEADER_BYTES: usize = 7;
const PREDECESSOR_BYTES: u64 = HEADER_BYTES as u64 + 24;

/// Kinds of fragments.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
const PREDECESSOR: u8 = 130;

/// How the previous log ended.
pub struct PredecessorWal {
    number: u64,
    /// May include a failed write.
    bytes: u64,
    /// The sequence number of the last successful write; 0: there was none.
    last_sequence: u64,
}

/// A log up to its first incomplete or corrupt record.
#[derive(Default)]
pub struct ValidPrefix {
    pub predecessor: Option<PredecessorWal>,
    pub bytes: u64,
    last_sequence: u64,
    /// Whether what follows is anything but the beginning of a record.
    pub precedes_corruption: bool,
}

impl ValidPrefix {
    pub fn read(log: &Path) -> io::Result<Self> {
        let (file, mut prefix, mut block) = (File::open(log)?, Self::default(), Vec::with_capacity(BLOCK_BYTES));
        // A batch begins with its sequence number, which may span two fragments.
        let (mut block_end, mut sequence) = (0, Vec::new());
        while (&file).take(BLOCK_BYTES as u64).read_to_end(&mut block)? > 0 {
            block_end += block.len() as u64;
            let mut rest = &block[..];
            while let [_, _, _, _, low, high, kind, ..] = *rest {
                let length = HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
                let Some((fragment, after)) = rest.split_at_checked(length) else {
                    return Ok(Self { precedes_corruption: block.len() == BLOCK_BYTES, ..prefix });
                };
                if fragment[..4] != checksum(&fragment[HEADER_BYTES - 1..]) {
                    return Ok(Self { precedes_corruption: true, ..prefix });
                }
                let payload = &fragment[HEADER_BYTES..];
                rest = after;
                sequence.extend(payload.iter().take(8 - sequence.len()));
                match kind {
                    FIRST | MIDDLE => continue,
                    FULL | LAST => prefix.last_sequence = word(&sequence, 0),
                    PREDECESSOR => {
                        let [number, bytes, last_sequence] = [0, 1, 2].map(|index| word(payload, index));
                        prefix.predecessor = Some(PredecessorWal { number, bytes, last_sequence });
                    }
                    _ => {}
                }
                prefix.bytes = block_end - rest.len() as u64;
                sequence.clear();
            }
            block.clear();
        }
        Ok(prefix)
    }
}

impl DB {
    /// Removes the traces of a failed write from the closed RocksDB in `dir`, which has passed [`Self::check_lengths`]. Returns whether
    /// there were any. Needs no free space, and removes no complete write.
    ///
    /// To resume after a full disk, RocksDB starts a new log and flushes one column family after the other. If the process ends in between,
    /// RocksDB would take the failed write for a lost one. But the new log has no writes yet, and names the last successful one.
    ///
    /// # Errors
    /// If a log cannot be read or truncated.
    pub fn discard_failed_write(dir: &Path) -> io::Result<bool> {
        if !dir.try_exists()? {
            return Ok(false);
        }
        let (logs, mut has_discarded) = (SyncedLengths::measure(dir, |name| log_number(name).is_some())?.0, false);
        for (next, _) in logs.iter().filter(|(_, bytes)| **bytes == PREDECESSOR_BYTES) {
            let Some(expected) = ValidPrefix::read(&dir.join(next))?.predecessor else { continue };
            let Some((name, bytes)) = logs.iter().find(|(name, _)| log_number(name) == Some(expected.number)) else {
                continue;
            };
            let valid = ValidPrefix::read(&dir.join(name))?;
            let has_all_writes = valid.last_sequence == expected.last_sequence && !valid.precedes_corruption;
            if has_all_writes && valid.bytes < expected.bytes.max(*bytes) {
                SyncedLengths::truncate(dir, name, valid.bytes)?;
                // CRASH: the next log still counts the failed write. Safe: the next start repeats both steps.
                SyncedLengths::truncate(dir, next, 0)?;
                has_discarded = true;
            }
        }
        Ok(has_discarded)
    }
}

pub struct WalWriter {
    out: BufWriter<File>,
    /// Bytes up to the end of the block.
    left: usize,
}

impl WalWriter {
    pub fn create(log: &Path) -> io::Result<Self> {
        Ok(Self { out: BufWriter::new(File::create(log)?), left: BLOCK_BYTES })
    }

    pub fn append(&mut self, mut record: &[u8]) -> io::Result<()> {
        let mut is_first = true;
        while !record.is_empty() {
            if self.left < HEADER_BYTES {
                self.out.write_all(&[0; HEADER_BYTES][..self.left])?;
                self.left = BLOCK_BYTES;
            }
            let (fragment, rest) = record.split_at(record.len().min(self.left - HEADER_BYTES));
            let kind = match (is_first, rest.is_empty()) {
                (true, true) => FULL,
                (true, false) => FIRST,
                (false, false) => MIDDLE,
                (false, true) => LAST,
            };
            let checked = [&[kind][..], fragment].concat();
            self.out.write_all(&checksum(&checked))?;
            self.out.write_all(&(fragment.len() as u16).to_le_bytes())?;
            self.out.write_all(&checked)?;
            self.left -= HEADER_BYTES + fragment.len();
            (record, is_first) = (rest, false);
        }
        Ok(())
    }

    pub fn finish(self) -> io::Result<()> {
        self.out.into_inner()?.sync_data()
    }
}

pub fn log_number(name: &str) -> Option<u64> {
    name.strip_suffix(".log")?.parse().ok()
}

fn checksum(kind_and_payload: &[u8]) -> [u8; 4] {
    crc32c(kind_and_payload).rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

/// The 64-bit number at this position; 0 beyond the end.
fn word(bytes: &[u8], index: usize) -> u64 {
    bytes.as_chunks().0.get(index).map_or(0, |word| u64::from_le_bytes(*word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_rocksdb_are_read_wherever_a_block_splits_them() {
        let dir = tempfile::tempdir().unwrap();
        let db = rocksdb::DB::open_default(dir.path()).unwrap();
        let log =
            || SyncedLengths::measure(dir.path(), |name| log_number(name).is_some()).unwrap().0.pop_last().unwrap();
        // A put of this size adds 25 bytes to its value.
        for left in 0..20 {
            db.put("k", vec![0; BLOCK_BYTES - log().1 as usize % BLOCK_BYTES - 25 - left]).unwrap();
            assert_eq!((log().1 as usize + left) % BLOCK_BYTES, 0);
            db.put("k", vec![0; 2 * BLOCK_BYTES]).unwrap();
            let valid = ValidPrefix::read(&dir.path().join(log().0)).unwrap();
            assert_eq!((valid.bytes, valid.last_sequence), (log().1, db.latest_sequence_number()));
        }
    }
}
