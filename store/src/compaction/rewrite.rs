//! Rewrites the files of a column family, slice by slice, so that whatever can be dropped from them is dropped.
//!
//! A slice needs room on the disk for its output before its input is removed, and the raft log must never find the disk full. If the input
//! is larger than the free space, its rows are read first, to find out how much would be left: after a large delete, or a compaction of its
//! revision, that is next to nothing.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rocksdb::properties::{CUR_SIZE_ALL_MEM_TABLES, LIVE_SST_FILES_SIZE};
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, LiveFile, ReadOptions};

use tokio::time::Instant;

use crate::engine::{EVENTS, Fate, HISTORY, fate};
use crate::space::{FREE_BYTES_KEPT, free_bytes};

/// Bytes of files that are compacted at once. This takes some tenths of a second, for which the engine's own compactions wait.
const SLICE_BYTES: u64 = 16 << 20;
/// A slice is rewritten for dead ranges if they are at least one part in this many of it.
const DEAD_SHARE_MIN: u64 = 16;
/// No row of any column family has a key this high.
pub const AFTER_ALL_KEYS: [u8; 9] = [0xff; 9];
/// Only for an input up to this size are rows read to find out how much would be left.
const READ_BYTES_MAX: u64 = 4 << 30;

/// Held from the look at the free space until a slice is written. Several threads rewrite files, and the stores of a process usually share a
/// disk: two slices could each find the same room.
static ONE_SLICE: Mutex<()> = Mutex::new(());
/// The most that this slice writes.
static REWRITING: AtomicU64 = AtomicU64::new(0);

/// The free space that a rewrite in progress counts on.
pub fn rewriting_bytes() -> u64 {
    REWRITING.load(Ordering::Relaxed)
}

/// How a rewrite ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// All files are done.
    Through,
    /// Some files were left as they are, because the disk has no room to rewrite them.
    NoRoom,
    /// `go_on` returned false.
    Stopped,
}

/// Rewrites the files of `family` from which something can be dropped, given the floor of the compaction boundary. Calls `go_on` after each
/// slice, with the time that it took.
///
/// # Errors
/// The files cannot be listed or read. RocksDB does not say whether a compaction has failed.
pub fn rewrite(
    db: &braid_rows::DB,
    family: &str,
    floor: i64,
    go_on: &mut dyn FnMut(Duration) -> bool,
) -> Result<End, rocksdb::Error> {
    db.spill()?;
    let Some(db) = db.disk() else { return in_memory(db, family, floor).map(|()| End::Through) };
    // A filter drops history row by row, and most of it is in the lowest level. In other families only files with deletions matter.
    let options = options([HISTORY, EVENTS].contains(&family));
    let mut end = End::Through;
    for slice in slices(files_of(db, family)?, SLICE_BYTES) {
        match rewrite_slice(db, family, &slice, floor, &options)? {
            None => end = End::NoRoom,
            Some(took) if !go_on(took) => return Ok(End::Stopped),
            Some(_) => {}
        }
    }
    Ok(end)
}

/// Rewrites those slices of `family` of which a good part lies in the `dead` ranges. Otherwise like [`rewrite`].
///
/// # Errors
/// As for [`rewrite`].
pub fn rewrite_dead(
    db: &DB,
    family: &str,
    dead: &[Range<Vec<u8>>],
    floor: i64,
    go_on: &mut dyn FnMut(Duration) -> bool,
) -> Result<End, rocksdb::Error> {
    let handle = db.cf_handle(family).expect("a family of the engine");
    let bytes = |start: &[u8], end: &[u8]| match start < end {
        true => db.get_approximate_sizes_cf(handle, &[rocksdb::Range::new(start, end)])[0],
        false => 0,
    };
    let mut end = End::Through;
    for slice in slices(files_of(db, family)?, SLICE_BYTES) {
        let (first, last) = (slice.0.as_deref().unwrap_or_default(), slice.1.as_deref().unwrap_or(&AFTER_ALL_KEYS));
        let freed: u64 = dead.iter().map(|dead| bytes(first.max(&dead.start[..]), last.min(&dead.end[..]))).sum();
        if freed == 0 || freed * DEAD_SHARE_MIN < bytes(first, last) {
            continue;
        }
        match rewrite_slice(db, family, &slice, floor, &options(true))? {
            None => end = End::NoRoom,
            Some(took) if !go_on(took) => return Ok(End::Stopped),
            Some(_) => {}
        }
    }
    Ok(end)
}

/// Rewrites one file with what it overlaps, even in the lowest level. Returns false if the disk has no room for that.
///
/// # Errors
/// As for [`rewrite`].
pub fn rewrite_file(db: &DB, file: LiveFile) -> Result<bool, rocksdb::Error> {
    let slice = (file.start_key, file.end_key);
    Ok(rewrite_slice(db, &file.column_family_name, &slice, 0, &options(true))?.is_some())
}

fn options(with_lowest_level: bool) -> CompactOptions {
    let mut options = CompactOptions::default();
    // Beside the engine's own compactions, not instead of them.
    options.set_exclusive_manual_compaction(false);
    if with_lowest_level {
        // Except for what was just written there.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    }
    options
}

/// Rewrites one slice, and returns how long that took. `None`: the disk has no room for it.
fn rewrite_slice(
    db: &DB,
    family: &str,
    slice: &Slice,
    floor: i64,
    options: &CompactOptions,
) -> Result<Option<Duration>, rocksdb::Error> {
    let _others_wait = ONE_SLICE.lock();
    let Some(bytes) = output_bytes(db, family, slice, floor)? else { return Ok(None) };
    REWRITING.store(bytes, Ordering::Relaxed);
    let begin = Instant::now();
    let handle = db.cf_handle(family).expect("a family of the engine");
    db.compact_range_cf_opt(handle, slice.0.as_deref(), slice.1.as_deref(), options);
    REWRITING.store(0, Ordering::Relaxed);
    Ok(Some(begin.elapsed()))
}

/// The same for a database in memory, which has no files: drops at once what a compaction would drop.
fn in_memory(db: &braid_rows::DB, family: &str, floor: i64) -> Result<(), rocksdb::Error> {
    let handle = db.cf_handle(family).expect("a family of the engine");
    let mut batch = braid_rows::WriteBatch::new();
    for row in db.iterator_cf(handle, braid_rows::IteratorMode::Start) {
        let (key, value) = row?;
        match fate(family, &key, &value, floor) {
            Fate::Stays => {}
            Fate::Shrinks(part) => batch.put_cf(handle, &key, part),
            Fate::Goes => batch.delete_cf(handle, &key),
        }
    }
    db.write(batch)
}

fn files_of(db: &DB, family: &str) -> Result<Vec<LiveFile>, rocksdb::Error> {
    let mut files = db.live_files()?;
    files.retain(|file| file.column_family_name == family);
    Ok(files)
}

/// The most that a compaction of `slice` writes. `None`: the disk has no room for it.
fn output_bytes(db: &DB, family: &str, slice: &Slice, floor: i64) -> Result<Option<u64>, rocksdb::Error> {
    // If the free space is unknown, nothing is held back.
    let Some(free) = free_bytes(db.path()) else { return Ok(Some(0)) };
    let handle = db.cf_handle(family).expect("a family of the engine");
    // It begins with a flush.
    let memory = db.property_int_value_cf(handle, CUR_SIZE_ALL_MEM_TABLES)?.unwrap_or(0);
    let Some(free) = free.checked_sub(memory) else { return Ok(None) };
    // A delete in progress fills the memtables of the history, which may be flushed meanwhile.
    let history = db.cf_handle(HISTORY).filter(|_| family != HISTORY);
    let pending = history.map_or(Ok(None), |history| db.property_int_value_cf(history, CUR_SIZE_ALL_MEM_TABLES))?;
    let free = free.saturating_sub(pending.unwrap_or(0));
    let room = free - FREE_BYTES_KEPT.min(free / 2);
    // Usually there is ample room for the whole family, and the single files do not matter.
    let all = db.property_int_value_cf(handle, LIVE_SST_FILES_SIZE)?.unwrap_or(0);
    if all <= room / 2 {
        return Ok(Some(all));
    }
    let files = files_of(db, family)?;
    let reach = reach(&files, slice);
    let input = goes_in(&files, slice, &reach);
    // Files are rewritten as a whole, with their rows outside of the slice.
    let rows = widened(&reach, files.iter().filter(|file| overlaps(file, &reach)));
    let fits = input <= room || input <= READ_BYTES_MAX && leaves(db, family, &rows, floor, room)?;
    Ok(fits.then_some(input.min(room)))
}

/// The keys of all files that are compacted with `slice`: files of level 0 overlap each other, and are compacted together.
fn reach(files: &[LiveFile], slice: &Slice) -> Slice {
    widened(slice, files.iter().filter(|file| file.level == 0 && overlaps(file, slice)))
}

/// `slice` and the keys of `files`.
fn widened<'f>(slice: &Slice, files: impl Iterator<Item = &'f LiveFile>) -> Slice {
    files.fold(slice.clone(), |(start, end), file| {
        let start = start.zip(file.start_key.clone()).map(|(one, other)| one.min(other));
        (start, end.zip(file.end_key.clone()).map(|(one, other)| one.max(other)))
    })
}

/// Bytes of the files that a compaction of `slice` reads; it writes no more than that. Files of level 0 bring those that they overlap in
/// the next level that has any.
fn goes_in(files: &[LiveFile], slice: &Slice, reach: &Slice) -> u64 {
    let next = files.iter().map(|file| file.level).filter(|level| *level > 0).min();
    let range = |file: &LiveFile| if file.level == 0 || Some(file.level) == next { reach } else { slice };
    files.iter().filter(|file| overlaps(file, range(file))).map(|file| file.size as u64).sum()
}

fn overlaps(file: &LiveFile, (start, end): &Slice) -> bool {
    let is_before = start.as_ref().zip(file.end_key.as_ref()).is_some_and(|(start, last)| last < start);
    let is_behind = end.as_ref().zip(file.start_key.as_ref()).is_some_and(|(end, first)| first > end);
    !is_before && !is_behind
}

/// Whether a compaction leaves no more than `most` bytes of the rows in `range`.
fn leaves(db: &DB, family: &str, range: &Slice, floor: i64, most: u64) -> Result<bool, rocksdb::Error> {
    let (start, end) = range;
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_total_order_seek(true);
    if let Some(end) = end {
        options.set_iterate_upper_bound(behind(end.clone()));
    }
    let mut rows = db.raw_iterator_cf_opt(db.cf_handle(family).expect("a family of the engine"), options);
    rows.seek(start.as_deref().unwrap_or_default());
    let mut left = 0;
    while let Some((key, value)) = rows.item() {
        left += match fate(family, key, value, floor) {
            Fate::Stays => key.len() + value.len(),
            Fate::Shrinks(part) => key.len() + part.len(),
            Fate::Goes => 0,
        } as u64;
        if left > most {
            return Ok(false);
        }
        rows.next();
    }
    rows.status().map(|()| true)
}

/// First and last key; `None`: unbounded.
type Slice = (Option<Vec<u8>>, Option<Vec<u8>>);

/// Divides a column family into ranges of about `bytes` each, at the borders of the files in its largest level: there are many of those,
/// and they do not overlap. Files of the levels above are compacted with what they overlap. Together the ranges cover everything.
fn slices(files: Vec<LiveFile>, bytes: u64) -> Vec<Slice> {
    let size_of =
        |level: i32| files.iter().filter(|file| file.level == level).map(|file| file.size as u64).sum::<u64>();
    let levels = files.iter().map(|file| file.level).filter(|level| *level > 0);
    let Some(largest) = levels.max_by_key(|level| size_of(*level)) else { return vec![(None, None)] };
    let mut ends: Vec<(Vec<u8>, u64)> = files
        .iter()
        .filter(|file| file.level == largest)
        .filter_map(|file| Some((file.end_key.clone()?, file.size as u64)))
        .collect();
    ends.sort_unstable();
    let mut slices = Vec::new();
    let (mut start, mut filled) = (None, 0);
    for (end, size) in ends {
        filled += size;
        if filled >= bytes {
            slices.push((start, Some(end.clone())));
            (start, filled) = (Some(behind(end)), 0);
        }
    }
    slices.push((start, None));
    slices
}

/// The first key after `key`.
fn behind(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::engine::{Boundary, EngineOptions, LATEST, column_families};

    fn file(level: i32, start: &str, end: &str, size: usize) -> LiveFile {
        LiveFile {
            column_family_name: HISTORY.to_owned(),
            name: String::new(),
            size,
            level,
            start_key: Some(start.into()),
            end_key: Some(end.into()),
            num_entries: 1,
            num_deletions: 0,
        }
    }

    fn slice(start: Option<&str>, end: Option<&str>) -> Slice {
        (start.map(Vec::from), end.map(Vec::from))
    }

    #[test]
    fn slices_follow_the_files_of_the_largest_level_and_cover_everything() {
        assert_eq!(slices(Vec::new(), 10), [slice(None, None)], "what lies in memory only");
        assert_eq!(slices(vec![file(0, "a", "z", 99), file(0, "a", "z", 99)], 10), [slice(None, None)]);
        let files = vec![
            file(0, "a", "z", 50),
            file(5, "c", "t", 4),
            file(6, "m", "p", 7),
            file(6, "a", "c", 6),
            file(6, "d", "k", 6),
            file(6, "q", "y", 3),
        ];
        let cut = [slice(None, Some("k")), slice(Some("k\0"), Some("y")), slice(Some("y\0"), None)];
        assert_eq!(slices(files, 10), cut);
        let files = vec![file(6, "a", "b", 10), file(6, "c", "d", 10)];
        let cut = [slice(None, Some("b")), slice(Some("b\0"), Some("d")), slice(Some("d\0"), None)];
        assert_eq!(slices(files, 10), cut);
    }

    #[test]
    fn files_of_level_0_take_along_what_they_overlap() {
        let deep = [file(5, "a", "f", 1), file(5, "g", "z", 2), file(6, "a", "d", 4), file(6, "e", "z", 8)];
        let bytes = |files: &[LiveFile], slice: &Slice| goes_in(files, slice, &reach(files, slice));
        let front = slice(None, Some("c"));
        assert_eq!(bytes(&deep, &front), 1 + 4);
        assert_eq!(bytes(&deep, &slice(Some("h"), None)), 2 + 8);
        let with = |more: LiveFile| [&deep[..], &[more]].concat();
        assert_eq!(bytes(&with(file(0, "b", "y", 16)), &front), 16 + 1 + 2 + 4);
        assert_eq!(bytes(&with(file(0, "x", "y", 16)), &front), 1 + 4, "it is elsewhere");
    }

    fn open(dir: &tempfile::TempDir) -> braid_rows::DB {
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let engine = EngineOptions { block_cache_bytes: 4 << 20, memtable_bytes: 1 << 20 };
        let families = column_families(&engine, &Boundary::default());
        braid_rows::DB::open_cf_descriptors(&options, dir.path(), families).expect("a database")
    }

    #[test]
    fn room_is_looked_for_only_when_no_other_slice_is_being_written() {
        let dir = tempfile::tempdir().expect("a folder");
        let db = open(&dir);
        let (sender, receiver) = mpsc::channel();
        let another = ONE_SLICE.lock();
        std::thread::scope(|scope| {
            scope.spawn(|| rewrite(&db, LATEST, 0, &mut |_| sender.send(()).is_ok()).expect("readable"));
            scope.spawn(|| {
                assert!(rewrite_file(db.disk().expect("files"), file(6, "a", "z", 1)).expect("readable"));
                sender.send(()).expect("the test waits");
            });
            assert!(receiver.recv_timeout(Duration::from_millis(200)).is_err(), "another slice takes the room");
            drop(another);
            receiver.recv_timeout(Duration::from_secs(60)).expect("it is this one's turn");
            receiver.recv_timeout(Duration::from_secs(60)).expect("and the other one's");
        });
    }

    #[test]
    fn what_is_left_is_known_before_it_is_written() {
        let dir = tempfile::tempdir().expect("a folder");
        let db = open(&dir);
        let db = db.disk().expect("files");
        let latest = db.cf_handle(LATEST).expect("a family");
        for key in ["a", "b", "c"] {
            db.put_cf(latest, key, [7; 1000]).expect("written");
        }
        let leaves = |range: &Slice, most| leaves(db, LATEST, range, 0, most).expect("readable");
        let whole = slice(None, None);
        assert_eq!([leaves(&whole, 3003), leaves(&whole, 3002)], [true, false]);
        assert_eq!([leaves(&slice(Some("b"), Some("b")), 1001), leaves(&slice(Some("b"), None), 1001)], [true, false]);
        db.delete_cf(latest, "a").expect("deleted");
        assert!(leaves(&whole, 2002));
        assert!(output_bytes(db, LATEST, &whole, 0).expect("readable").is_some());
    }
}
