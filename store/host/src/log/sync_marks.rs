//! Records how far the raft log was synced, in the file `SYNCED` beside it. Without this, a record that was torn before anything relied on
//! it would look the same as an acknowledged record that is damaged.
//!
//! A mark is written after each sync and before its caller is told, so it never exceeds what is on the disk. The mark itself is not synced:
//! if only the process ends, the mark is still in the system's memory, where the next start finds it. For power failures it is synced from
//! time to time ([`SyncMarks::sync`]). If a power failure destroys log records from after that, they are taken for a torn end.
//!
//! | offset | bytes                                                                                 |
//! |--------|---------------------------------------------------------------------------------------|
//! | 0      | the append queue: CRC-32 of the rest, number of the file, offset in it; little endian |
//! | 512    | the rewrite queue, in the same format: each has a sector of its own                   |

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use braid_world::durable::sync_dir;
use braid_world::world;
use parking_lot::Mutex;

/// Name of the file, in the log's directory. raft-engine ignores it.
const FILE: &str = "SYNCED";
/// What a disk writes atomically.
const SECTOR: usize = 512;
/// CRC-32, number, offset.
const BYTES: usize = 20;

/// raft-engine's two queues of files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogFileQueue {
    /// New records.
    Append,
    /// Records that were moved out of old files.
    Rewrite,
}

pub const QUEUES: [LogFileQueue; 2] = [LogFileQueue::Append, LogFileQueue::Rewrite];

/// Everything up to here was synced: all older files of the queue, and this one up to `end` (exclusive).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SyncMark {
    /// Number of the file; 0 if nothing was synced.
    pub file: u64,
    /// Offset in the file.
    pub end: u64,
}

pub struct SyncMarks {
    store: File,
    synced: [Mutex<SyncMark>; 2],
    /// There are marks that were not synced yet.
    is_dirty: AtomicBool,
}

impl SyncMarks {
    /// The marks of the log in `dir`, which must exist. If the log has none, the file is created.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let store = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(dir.join(FILE))?;
        if store.metadata()?.len() < (2 * SECTOR) as u64 {
            // Written completely, so that marks never need more disk space.
            store.write_all_at(&[0; 2 * SECTOR], 0)?;
            world::sync(&store)?;
            sync_dir(dir)?;
        }
        let mark = |queue: LogFileQueue| -> io::Result<Mutex<SyncMark>> {
            let mut bytes = [0; BYTES];
            store.read_exact_at(&mut bytes, place(queue))?;
            let mark = decode(&bytes).unwrap_or_else(|| {
                tracing::warn!(dir = %dir.display(), ?queue, "cannot read the raft log's synced offset");
                SyncMark::default()
            });
            Ok(Mutex::new(mark))
        };
        let synced = [mark(LogFileQueue::Append)?, mark(LogFileQueue::Rewrite)?];
        Ok(Self { store, synced, is_dirty: AtomicBool::new(false) })
    }

    /// How far a queue was synced.
    pub fn get(&self, queue: LogFileQueue) -> SyncMark {
        *self.synced[queue as usize].lock()
    }

    /// Up to which offset a file was synced; `u64::MAX` if completely.
    pub fn end_in(&self, queue: LogFileQueue, file: u64) -> u64 {
        let mark = self.get(queue);
        match mark.file.cmp(&file) {
            std::cmp::Ordering::Less => 0,
            std::cmp::Ordering::Equal => mark.end,
            std::cmp::Ordering::Greater => u64::MAX,
        }
    }

    /// Records that a queue was synced up to `mark`. Lower marks are ignored.
    pub fn put(&self, queue: LogFileQueue, mark: SyncMark) -> io::Result<()> {
        let mut known = self.synced[queue as usize].lock();
        if mark > *known {
            self.store.write_all_at(&encode(mark), place(queue))?;
            *known = mark;
            self.is_dirty.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Deletes the marks, because the host continues although the log contains less.
    pub fn forget(&self) -> io::Result<()> {
        for queue in QUEUES {
            self.store.write_all_at(&[0; BYTES], place(queue))?;
            *self.synced[queue as usize].lock() = SyncMark::default();
        }
        self.store.sync_data()
    }

    /// Makes the marks survive a power failure.
    pub fn sync(&self) -> io::Result<()> {
        if self.is_dirty.swap(false, Ordering::AcqRel) { self.store.sync_data() } else { Ok(()) }
    }
}

fn place(queue: LogFileQueue) -> u64 {
    (queue as usize * SECTOR) as u64
}

fn encode(mark: SyncMark) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    bytes[4..12].copy_from_slice(&mark.file.to_le_bytes());
    bytes[12..].copy_from_slice(&mark.end.to_le_bytes());
    let sum = crc32fast::hash(&bytes[4..]);
    bytes[..4].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// `None` if the bytes are damaged. Zeros mean that nothing was marked.
fn decode(bytes: &[u8; BYTES]) -> Option<SyncMark> {
    if *bytes == [0; BYTES] {
        return Some(SyncMark::default());
    }
    let number = |at: usize| Some(u64::from_le_bytes(bytes[at..at + 8].try_into().ok()?));
    let sum = u32::from_le_bytes(bytes[..4].try_into().ok()?);
    (crc32fast::hash(&bytes[4..]) == sum).then_some(SyncMark { file: number(4)?, end: number(12)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_found_again_and_never_go_back() {
        let dir = tempfile::tempdir().unwrap();
        let marks = SyncMarks::open(dir.path()).unwrap();
        assert_eq!(marks.get(LogFileQueue::Append), SyncMark::default());
        for mark in [SyncMark { file: 3, end: 900 }, SyncMark { file: 4, end: 61 }, SyncMark { file: 3, end: 1000 }] {
            marks.put(LogFileQueue::Append, mark).unwrap();
        }
        marks.put(LogFileQueue::Rewrite, SyncMark { file: 1, end: 7 }).unwrap();
        drop(marks);
        let marks = SyncMarks::open(dir.path()).unwrap();
        assert_eq!(marks.get(LogFileQueue::Append), SyncMark { file: 4, end: 61 });
        assert_eq!(marks.get(LogFileQueue::Rewrite), SyncMark { file: 1, end: 7 });
        assert_eq!([3, 4, 5].map(|file| marks.end_in(LogFileQueue::Append, file)), [u64::MAX, 61, 0]);
        marks.forget().unwrap();
        assert_eq!(SyncMarks::open(dir.path()).unwrap().get(LogFileQueue::Append), SyncMark::default());
    }

    #[test]
    fn a_damaged_mark_says_nothing() {
        let mark = SyncMark { file: 3, end: 900 };
        let whole = encode(mark);
        assert_eq!(decode(&whole), Some(mark));
        for bit in 0..BYTES * 8 {
            let mut bytes = whole;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bytes), None, "bit {bit}");
        }
    }
}
