//! The format of RocksDB's write-ahead logs and manifest.
//!
//! A file is a series of blocks. A record is one write batch or one edit of the manifest, in fragments that do not cross blocks. Every log
//! but the first of a process begins with a [`PredecessorWal`].

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Write as _};
use std::path::Path;

use crc32c::{crc32c, crc32c_append};

pub const BLOCK_BYTES: usize = 32 << 10;
/// Before each fragment: checksum, length and kind.
const HEADER_BYTES: usize = 7;
/// The length of a log that has only its [`PredecessorWal`].
pub const PREDECESSOR_BYTES: u64 = HEADER_BYTES as u64 + 24;
/// Enough for a batch's header, and for the numbers at the start of an edit.
const HEAD_BYTES: usize = 64;

/// Kinds of fragments.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
const PREDECESSOR: u8 = 130;

/// Tags in an edit of the manifest, in the order in which RocksDB writes them. Each is followed by a number.
const LOG_NUMBER: u64 = 2;
const PREV_LOG_NUMBER: u64 = 9;
const NEXT_FILE_NUMBER: u64 = 3;
const MAX_COLUMN_FAMILY: u64 = 203;
const MIN_LOG_NUMBER_TO_KEEP: u64 = 10;

/// How the previous log ended.
#[derive(Clone, Copy)]
pub struct PredecessorWal {
    pub number: u64,
    /// May include a failed write.
    pub bytes: u64,
    /// The sequence number of the last successful write; 0: there was none.
    pub last_sequence: u64,
}

/// A file up to its first incomplete or corrupt record.
#[derive(Default)]
pub struct ValidPrefix {
    pub predecessor: Option<PredecessorWal>,
    pub bytes: u64,
    /// Whether what follows is anything but the beginning of a record.
    pub precedes_corruption: bool,
}

impl ValidPrefix {
    /// Calls `visit` with the first bytes of each valid batch or edit.
    pub fn read(path: &Path, mut visit: impl FnMut(&[u8])) -> io::Result<Self> {
        let (file, mut prefix, mut block) = (File::open(path)?, Self::default(), Vec::with_capacity(BLOCK_BYTES));
        let (mut block_end, mut head, mut is_in_record) = (0, Vec::with_capacity(HEAD_BYTES), false);
        while (&file).take(BLOCK_BYTES as u64).read_to_end(&mut block)? > 0 {
            block_end += block.len() as u64;
            let mut rest = &block[..];
            while let [_, _, _, _, low, high, kind, ..] = *rest {
                let length = HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
                let expected: &[u8] = if is_in_record { &[MIDDLE, LAST] } else { &[FULL, FIRST, PREDECESSOR] };
                if !expected.contains(&kind) || block.len() - rest.len() + length > BLOCK_BYTES {
                    return Ok(Self { precedes_corruption: true, ..prefix });
                }
                let Some((fragment, after)) = rest.split_at_checked(length) else {
                    return Ok(Self { precedes_corruption: has_only_wrong_length(rest), ..prefix });
                };
                if fragment[..4] != masked(crc32c(&fragment[HEADER_BYTES - 1..])) {
                    return Ok(Self { precedes_corruption: true, ..prefix });
                }
                rest = after;
                head.extend(fragment[HEADER_BYTES..].iter().take(HEAD_BYTES - head.len()));
                is_in_record = matches!(kind, FIRST | MIDDLE);
                if is_in_record {
                    continue;
                }
                if kind == PREDECESSOR {
                    let [number, bytes, last_sequence] = [0, 1, 2].map(|index| word(&head, index));
                    prefix.predecessor = Some(PredecessorWal { number, bytes, last_sequence });
                } else {
                    visit(&head);
                }
                prefix.bytes = block_end - rest.len() as u64;
                head.clear();
            }
            block.clear();
        }
        Ok(prefix)
    }
}

/// Whether a fragment that seems to exceed the file is complete, because its checksum matches at an earlier byte.
fn has_only_wrong_length(fragment: &[u8]) -> bool {
    let mut crc = 0;
    fragment[HEADER_BYTES - 1..].iter().any(|byte| {
        crc = crc32c_append(crc, &[*byte]);
        fragment[..4] == masked(crc)
    })
}

/// The sequence numbers of a write batch. An empty batch has none, and starts where the next one does.
pub fn sequences(batch: &[u8]) -> std::ops::Range<u64> {
    let count = batch.as_chunks().0.get(2).map_or(0, |count| u32::from_le_bytes(*count));
    let first = word(batch, 0);
    first..first.saturating_add(count.into())
}

/// The number of the oldest log that RocksDB still needs, if this edit of the manifest has it.
pub fn first_needed_log(mut edit: &[u8]) -> Option<u64> {
    loop {
        match (take_varint(&mut edit)?, take_varint(&mut edit)?) {
            (MIN_LOG_NUMBER_TO_KEEP, number) => return Some(number),
            (LOG_NUMBER | PREV_LOG_NUMBER | NEXT_FILE_NUMBER | MAX_COLUMN_FAMILY, _) => {}
            _ => return None,
        }
    }
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let (number, rest) = bytes.split_at(bytes.iter().position(|byte| *byte < 0x80)? + 1);
    *bytes = rest;
    Some(number.iter().rev().fold(0, |high, byte| (high << 7) | u64::from(byte & 0x7f)))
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
            self.out.write_all(&masked(crc32c(&checked)))?;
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

/// The checksum in a header, from the CRC of the fragment's kind and payload.
fn masked(crc: u32) -> [u8; 4] {
    crc.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

/// The 64-bit number at this position; 0 beyond the end.
fn word(bytes: &[u8], index: usize) -> u64 {
    bytes.as_chunks().0.get(index).map_or(0, |word| u64::from_le_bytes(*word))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SyncedLengths;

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
            let mut last = 0..0;
            let valid = ValidPrefix::read(&dir.path().join(log().0), |batch| last = sequences(batch)).unwrap();
            let newest = db.latest_sequence_number();
            assert_eq!((valid.bytes, last), (log().1, newest..newest + 1));
        }
    }
}
