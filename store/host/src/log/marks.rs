//! Records how far the raft log was synced, in the file `SYNCED` beside it. Without this, a record that was torn before anything relied on
//! it would look the same as an acknowledged record that is damaged.
//!
//! A mark is written after each sync and before its caller is told, so it never exceeds what is on the disk. The mark itself is not synced:
//! if only the process ends, the mark is still in the system's memory, where the next start finds it. For power failures it is synced from
//! time to time ([`Marks::keep`]). If a power failure destroys log records from after that, they are taken for a torn end.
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

/// Name of the file, in the log's folder. raft-engine ignores it.
const FILE: &str = "SYNCED";
/// What a disk writes atomically.
const SECTOR: usize = 512;
/// CRC-32, number, offset.
const BYTES: usize = 20;

/// raft-engine's two queues of files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Queue {
    /// New records.
    Append,
    /// Records that were moved out of old files.
    Rewrite,
}

pub const QUEUES: [Queue; 2] = [Queue::Append, Queue::Rewrite];

/// Everything up to here was synced: all older files of the queue, and this one up to `end` (exclusive).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    /// Number of the file; 0 if nothing was synced.
    pub file: u64,
    /// Offset in the file.
    pub end: u64,
}

pub struct Marks {
    store: File,
    synced: [Mutex<Mark>; 2],
    /// There are marks that were not synced yet.
    news: AtomicBool,
}

impl Marks {
    /// The marks of the log in `dir`, which must exist. If the log has none, the file is created.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let store = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(dir.join(FILE))?;
        if store.metadata()?.len() < (2 * SECTOR) as u64 {
            // Written completely, so that marks never need more disk space.
            store.write_all_at(&[0; 2 * SECTOR], 0)?;
            world::sync(&store)?;
            sync_dir(dir)?;
        }
        let mark = |queue: Queue| -> io::Result<Mutex<Mark>> {
            let mut bytes = [0; BYTES];
            store.read_exact_at(&mut bytes, place(queue))?;
            let mark = decode(&bytes).unwrap_or_else(|| {
                tracing::warn!(dir = %dir.display(), ?queue, "cannot read the raft log's synced offset");
                Mark::default()
            });
            Ok(Mutex::new(mark))
        };
        let synced = [mark(Queue::Append)?, mark(Queue::Rewrite)?];
        Ok(Self { store, synced, news: AtomicBool::new(false) })
    }

    /// How far a queue was synced.
    pub fn get(&self, queue: Queue) -> Mark {
        *self.synced[queue as usize].lock()
    }

    /// Up to which offset a file was synced; `u64::MAX` if completely.
    pub fn end_in(&self, queue: Queue, file: u64) -> u64 {
        let mark = self.get(queue);
        match mark.file.cmp(&file) {
            std::cmp::Ordering::Less => 0,
            std::cmp::Ordering::Equal => mark.end,
            std::cmp::Ordering::Greater => u64::MAX,
        }
    }

    /// Records that a queue was synced up to `mark`. Lower marks are ignored.
    pub fn put(&self, queue: Queue, mark: Mark) -> io::Result<()> {
        let mut known = self.synced[queue as usize].lock();
        if mark > *known {
            self.store.write_all_at(&encode(mark), place(queue))?;
            *known = mark;
            self.news.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Deletes the marks, because the host continues although the log contains less.
    pub fn forget(&self) -> io::Result<()> {
        for queue in QUEUES {
            self.store.write_all_at(&[0; BYTES], place(queue))?;
            *self.synced[queue as usize].lock() = Mark::default();
        }
        self.store.sync_data()
    }

    /// Makes the marks survive a power failure.
    pub fn keep(&self) -> io::Result<()> {
        if self.news.swap(false, Ordering::AcqRel) { self.store.sync_data() } else { Ok(()) }
    }
}

fn place(queue: Queue) -> u64 {
    (queue as usize * SECTOR) as u64
}

fn encode(mark: Mark) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    bytes[4..12].copy_from_slice(&mark.file.to_le_bytes());
    bytes[12..].copy_from_slice(&mark.end.to_le_bytes());
    let sum = crc32fast::hash(&bytes[4..]);
    bytes[..4].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// `None` if the bytes are damaged. Zeros mean that nothing was marked.
fn decode(bytes: &[u8; BYTES]) -> Option<Mark> {
    if *bytes == [0; BYTES] {
        return Some(Mark::default());
    }
    let number = |at: usize| Some(u64::from_le_bytes(bytes[at..at + 8].try_into().ok()?));
    let sum = u32::from_le_bytes(bytes[..4].try_into().ok()?);
    (crc32fast::hash(&bytes[4..]) == sum).then_some(Mark { file: number(4)?, end: number(12)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_found_again_and_never_go_back() {
        let dir = tempfile::tempdir().unwrap();
        let marks = Marks::open(dir.path()).unwrap();
        assert_eq!(marks.get(Queue::Append), Mark::default());
        for mark in [Mark { file: 3, end: 900 }, Mark { file: 4, end: 61 }, Mark { file: 3, end: 1000 }] {
            marks.put(Queue::Append, mark).unwrap();
        }
        marks.put(Queue::Rewrite, Mark { file: 1, end: 7 }).unwrap();
        drop(marks);
        let marks = Marks::open(dir.path()).unwrap();
        assert_eq!(marks.get(Queue::Append), Mark { file: 4, end: 61 });
        assert_eq!(marks.get(Queue::Rewrite), Mark { file: 1, end: 7 });
        assert_eq!([3, 4, 5].map(|file| marks.end_in(Queue::Append, file)), [u64::MAX, 61, 0]);
        marks.forget().unwrap();
        assert_eq!(Marks::open(dir.path()).unwrap().get(Queue::Append), Mark::default());
    }

    #[test]
    fn a_damaged_mark_says_nothing() {
        let mark = Mark { file: 3, end: 900 };
        let whole = encode(mark);
        assert_eq!(decode(&whole), Some(mark));
        for bit in 0..BYTES * 8 {
            let mut bytes = whole;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bytes), None, "bit {bit}");
        }
    }
}
