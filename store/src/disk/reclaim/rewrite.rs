//! Has RocksDB rewrite files, if the disk has room for that.
//!
//! A rewrite needs room for its output before its input is removed, and the raft log must never find the disk full. If the input is larger
//! than the free space, its rows are read first, to find out how much would be left: after a large delete, or a compaction of its revision,
//! that is next to nothing.

use std::ffi::{CStr, CString};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_common::free_space;
use braid_host::{DataRange, blocking_at_low_priority};
use librocksdb_sys as ffi;
use parking_lot::Mutex;
use rocksdb::properties::{CUR_SIZE_ALL_MEM_TABLES, NUM_ENTRIES_ACTIVE_MEM_TABLE};
use rocksdb::{
    AsColumnFamilyRef as _, AsRawPtr as _, BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, Error,
    LiveFile, ReadOptions,
};

use super::ReclaimError;
use super::ranges::{keys_of, overlaps};
use crate::disk::space::free_bytes;
use crate::engine::{FilterDecision, HISTORY, LARGE_FAMILIES, file_bytes, filter_row};

/// Only for an input up to this size are rows read to find out how much would be left.
const READ_BYTES_MAX: u64 = 4 << 30;
/// A rewrite need not wait for the others if the disk has room for this many like it.
const AMPLE_ROOM: u64 = 16;
/// What RocksDB says if it compacts a file itself, or has done so since the file was listed; or after [`cancel_rewrites`].
const TAKEN: [&str; 4] = [
    "Manual compaction paused",
    "Operation aborted",
    "does not exist in column family",
    "Cannot compact file to up level",
];

/// Held from the check of the free space until a rewrite has ended. The stores of a process usually share a disk: two of them could each
/// find the same room.
static ONE_REWRITE: Mutex<()> = Mutex::new(());
/// The most that this rewrite writes.
static REWRITING: AtomicU64 = AtomicU64::new(0);

/// The free space that a rewrite in progress counts on.
pub fn rewriting_bytes() -> u64 {
    REWRITING.load(Ordering::Relaxed)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileRewriteOutcome {
    /// The files are replaced.
    Done,
    NoSpace,
    /// A compaction of RocksDB's own has taken the file.
    Taken,
}

/// The CPU priority of a rewrite in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// That of RocksDB's own compactions.
    Low,
    Normal,
}

/// Writes what `families` have in memory to files. Returns whether the disk had room for all of it.
pub fn flush_families(db: &braid_rows::DB, families: &[&str]) -> Result<bool, Error> {
    db.spill()?;
    let mut has_room = true;
    for name in families {
        let family = db.cf_handle(name).expect("a family of the engine");
        let number = |name: &str| db.property_int_value_cf(family, name).map(Option::unwrap_or_default);
        if number(NUM_ENTRIES_ACTIVE_MEM_TABLE.as_str())? + number("rocksdb.num-immutable-mem-table")? == 0 {
            continue;
        }
        // After a flush that has failed, RocksDB takes no writes until it succeeds.
        let bytes = number(CUR_SIZE_ALL_MEM_TABLES.as_str())?;
        match free_bytes(db.path()).is_none_or(|free| free > bytes) {
            true => db.flush_cf(family)?,
            false => has_room = false,
        }
    }
    Ok(has_room)
}

/// Rewrites one file of history or events in its own level, without what is below `floor`. RocksDB adds its [`neighbours`].
pub fn in_place(db: &DB, file: &LiveFile, floor: i64, priority: Priority) -> Result<FileRewriteOutcome, ReclaimError> {
    together(db, &neighbours(db.live_files()?, file), floor, priority)
}

/// Rewrites `files`, which are neighbours in one level, in that level and without what is below `floor`.
pub fn together(
    db: &DB,
    files: &[LiveFile],
    floor: i64,
    priority: Priority,
) -> Result<FileRewriteOutcome, ReclaimError> {
    let _others_wait = ONE_REWRITE.lock();
    let Some(first) = files.first() else { return Ok(FileRewriteOutcome::Taken) };
    let (cf, input) = (family_of(first), files.iter().map(|file| file.size as u64).sum());
    let room = writable_bytes(db, &[HISTORY, cf])?;
    if !fits(db, input, &widened(&keys_of(cf, first), files.iter()), floor, room)? {
        return Ok(FileRewriteOutcome::NoSpace);
    }
    writing(input.min(room), || replace(db, files, priority))
}

/// Rewrites `file` in its own level, even while another rewrite runs. Does nothing unless the disk has ample room.
pub fn without_waiting(db: &DB, file: &LiveFile) -> Result<(), ReclaimError> {
    if writable_bytes(db, &LARGE_FAMILIES)?.saturating_sub(rewriting_bytes()) >= AMPLE_ROOM * file.size as u64 {
        replace(db, std::slice::from_ref(file), Priority::Low)?;
    }
    Ok(())
}

/// Rewrites `files`, of which there is at least one, without a look at the free space.
fn replace(db: &DB, files: &[LiveFile], priority: Priority) -> Result<FileRewriteOutcome, ReclaimError> {
    let (cf, first) = (family_of(&files[0]), &files[0]);
    let names = files.iter().map(|file| CString::new(file.name.as_str())).collect::<Result<Vec<_>, _>>()?;
    let compact = || compact_files(db, cf, &names, first.level);
    match if priority == Priority::Low { blocking_at_low_priority(compact) } else { compact() } {
        Ok(()) => Ok(FileRewriteOutcome::Done),
        Err(why) if TAKEN.iter().any(|sign| why.contains(sign)) => Ok(FileRewriteOutcome::Taken),
        Err(why) => Err(format!("the file {} of {cf} cannot be rewritten: {why}", first.name).into()),
    }
}

fn family_of(file: &LiveFile) -> &'static str {
    LARGE_FAMILIES.into_iter().find(|name| *name == file.column_family_name).expect("only these are rewritten in place")
}

/// `file`, and those in its level that are chained to it by shared border keys, as files are that a range delete spans. Empty if it is
/// no longer there.
fn neighbours(mut files: Vec<LiveFile>, file: &LiveFile) -> Vec<LiveFile> {
    files.retain(|other| other.level == file.level && other.column_family_name == file.column_family_name);
    files.sort_by(|a, b| (&a.start_key, &a.end_key).cmp(&(&b.start_key, &b.end_key)));
    let mut chains = files.chunk_by(|left, right| file.level > 0 && left.end_key >= right.start_key);
    chains.find(|chain| chain.iter().any(|other| other.name == file.name)).unwrap_or_default().to_vec()
}

/// Compacts `range` from memory down to the last level, so that its deletes meet the rows that they hide. RocksDB does not say whether that
/// has failed.
pub fn through_levels(db: &DB, range: &DataRange, floor: i64) -> Result<FileRewriteOutcome, Error> {
    let _others_wait = ONE_REWRITE.lock();
    let (handle, room) = (family(db, range.cf), writable_bytes(db, &[HISTORY, range.cf])?);
    let mut input = 0;
    // Usually there is room for any job, and the files need not be listed.
    if room < free_space::ANY_COMPACTION {
        let mut files = db.live_files()?;
        files.retain(|file| file.column_family_name == range.cf);
        let extent = extent(&files, range);
        input = input_bytes(&files, range, &extent);
        // Files are rewritten as a whole, with their rows outside of the range.
        let rows = widened(&extent, files.iter().filter(|file| overlaps(file, &extent)));
        // It begins with a flush.
        let memory = db.property_int_value_cf(handle, CUR_SIZE_ALL_MEM_TABLES)?;
        if free_bytes(db.path()) < memory || !fits(db, input, &rows, floor, room)? {
            return Ok(FileRewriteOutcome::NoSpace);
        }
    }
    let mut options = CompactOptions::default();
    // Beside the engine's own compactions, not instead of them.
    options.set_exclusive_manual_compaction(false);
    // Deletes may have moved to the last level as they were. What was just written there is left out.
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    writing(input.min(room), || db.compact_range_cf_opt(handle, Some(&range.start), Some(&range.end), &options));
    Ok(FileRewriteOutcome::Done)
}

/// Aborts the manual compactions of `db`, and skips later ones. Their input files stay as they are.
#[allow(unsafe_code, reason = "the crate rocksdb lacks this call of the C interface")]
pub fn cancel_rewrites(db: &braid_rows::DB) {
    if let Some(db) = db.disk() {
        // SAFETY: The database is borrowed for the call, which is thread-safe.
        unsafe { ffi::rocksdb_disable_manual_compaction(db.as_raw_ptr()) };
    }
}

/// For a database in memory, which has no files: drops at once what a compaction would drop.
pub fn in_memory(db: &braid_rows::DB, family: &str, floor: i64) -> Result<(), Error> {
    let handle = db.cf_handle(family).expect("a family of the engine");
    let mut batch = braid_rows::WriteBatch::new();
    for row in db.iterator_cf(handle, braid_rows::IteratorMode::Start) {
        let (key, value) = row?;
        match filter_row(family, &key, &value, floor) {
            FilterDecision::Keep => {}
            FilterDecision::Shrink(part) => batch.put_cf(handle, &key, part),
            FilterDecision::Remove => batch.delete_cf(handle, &key),
        }
    }
    db.write(batch)
}

fn family<'a>(db: &'a DB, name: &str) -> &'a ColumnFamily {
    db.cf_handle(name).expect("a family of the engine")
}

/// Runs a rewrite that writes at most `bytes`.
fn writing<T>(bytes: u64, rewrite: impl FnOnce() -> T) -> T {
    REWRITING.store(bytes, Ordering::Relaxed);
    let result = rewrite();
    REWRITING.store(0, Ordering::Relaxed);
    result
}

/// RocksDB's `CompactFiles`. It runs on this thread, and flushes nothing.
#[allow(unsafe_code, reason = "the crate rocksdb lacks this call of the C interface")]
fn compact_files(db: &DB, cf: &str, names: &[CString], level: i32) -> Result<(), String> {
    let (names, mut error) = (names.iter().map(|name| name.as_ptr()).collect::<Vec<_>>(), null_mut());
    // SAFETY: The database, its column family and the names are borrowed for the call, and the options are freed after it. Null stands
    // for results that are not wanted. An error is a C string that belongs to the caller.
    unsafe {
        let (db, family, len, names) = (db.as_raw_ptr(), family(db, cf).inner(), names.len(), names.as_ptr());
        let (outputs, count, job) = (null_mut(), null_mut(), null_mut());
        let options = ffi::rocksdb_compaction_options_create();
        // A file of the usual size stays in one piece.
        ffi::rocksdb_compaction_options_set_output_file_size_limit(options, 2 * file_bytes(cf));
        ffi::rocksdb_compact_files_cf(db, family, options, names, len, level, -1, outputs, count, job, &raw mut error);
        ffi::rocksdb_compaction_options_destroy(options);
        if error.is_null() {
            return Ok(());
        }
        let why = CStr::from_ptr(error).to_string_lossy().into_owned();
        ffi::rocksdb_free(error.cast());
        Err(why)
    }
}

/// Bytes that a rewrite may write, if the memtables of `flushed` are written meanwhile. A delete in progress fills those of the history.
fn writable_bytes(db: &DB, flushed: &[&str]) -> Result<u64, Error> {
    // If the free space is unknown, nothing is held back.
    let mut free = free_bytes(db.path()).unwrap_or(u64::MAX);
    for name in super::FAMILIES.iter().filter(|name| flushed.contains(name)) {
        free = free.saturating_sub(db.property_int_value_cf(family(db, name), CUR_SIZE_ALL_MEM_TABLES)?.unwrap_or(0));
    }
    Ok(free - free_space::STORE.apply.min(free / 2))
}

/// Whether the output fits into `room` if files of `input` bytes are rewritten, all of whose rows are in `rows`.
fn fits(db: &DB, input: u64, rows: &DataRange, floor: i64, room: u64) -> Result<bool, Error> {
    Ok(input <= room || input <= READ_BYTES_MAX && output_is_at_most(db, rows, floor, room)?)
}

/// The keys of all files that are compacted with `range`: files of level 0 overlap each other, and are compacted together.
fn extent(files: &[LiveFile], range: &DataRange) -> DataRange {
    widened(range, files.iter().filter(|file| file.level == 0 && overlaps(file, range)))
}

/// `range` and the keys of `files`.
fn widened<'f>(range: &DataRange, files: impl Iterator<Item = &'f LiveFile>) -> DataRange {
    files.map(|file| keys_of(range.cf, file)).fold(range.clone(), |all, DataRange { cf, start, end }| DataRange {
        cf,
        start: start.min(all.start),
        end: end.max(all.end),
    })
}

/// Bytes of the files that a compaction of `range` reads; it writes no more than that. Files of level 0 bring those that they overlap in
/// the next level that has any.
fn input_bytes(files: &[LiveFile], range: &DataRange, extent: &DataRange) -> u64 {
    let next = files.iter().map(|file| file.level).filter(|level| *level > 0).min();
    let range = |file: &LiveFile| if file.level == 0 || Some(file.level) == next { extent } else { range };
    files.iter().filter(|file| overlaps(file, range(file))).map(|file| file.size as u64).sum()
}

/// Whether a compaction leaves no more than `most` bytes of the rows in `range`.
fn output_is_at_most(db: &DB, range: &DataRange, floor: i64, most: u64) -> Result<bool, Error> {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_total_order_seek(true);
    options.set_iterate_upper_bound(range.end.clone());
    let mut rows = db.raw_iterator_cf_opt(family(db, range.cf), options);
    rows.seek(&range.start);
    let mut left = 0;
    while let Some((key, value)) = rows.item() {
        left += match filter_row(range.cf, key, value, floor) {
            FilterDecision::Keep => key.len() + value.len(),
            FilterDecision::Shrink(part) => key.len() + part.len(),
            FilterDecision::Remove => 0,
        } as u64;
        if left > most {
            return Ok(false);
        }
        rows.next();
    }
    rows.status().map(|()| true)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;
    use crate::disk::reclaim::tests::{file, open, range};
    use crate::engine::LATEST;

    #[test]
    fn files_of_level_0_take_along_what_they_overlap() {
        let deep = [file(5, "a", "f", 1), file(5, "g", "z", 2), file(6, "a", "d", 4), file(6, "e", "z", 8)];
        let bytes = |files: &[LiveFile], range: &DataRange| input_bytes(files, range, &extent(files, range));
        let front = range("", "c");
        assert_eq!(bytes(&deep, &front), 1 + 4);
        assert_eq!(bytes(&deep, &range("h", "~")), 2 + 8);
        let with = |more: LiveFile| [&deep[..], &[more]].concat();
        assert_eq!(bytes(&with(file(0, "b", "y", 16)), &front), 16 + 1 + 2 + 4);
        assert_eq!(bytes(&with(file(0, "x", "y", 16)), &front), 1 + 4, "it is elsewhere");
    }

    #[test]
    fn a_file_takes_along_those_that_share_its_borders() {
        let files =
            [(6, "c", "e"), (6, "a", "c"), (6, "e", "f"), (6, "g", "h"), (5, "f", "g"), (0, "b", "y"), (0, "d", "z")];
        let files = files.map(|(level, start, end)| LiveFile { name: start.to_owned(), ..file(level, start, end, 1) });
        assert_eq!(files.each_ref().map(|file| neighbours(files.to_vec(), file).len()), [3, 3, 3, 1, 1, 1, 1]);
    }

    #[test]
    fn room_is_looked_for_only_when_nothing_else_is_being_rewritten() {
        let dir = tempfile::tempdir().expect("a folder");
        let (db, _) = open(&dir);
        let db = db.disk().expect("files");
        let (sender, receiver) = mpsc::channel();
        let gone = LiveFile { name: "/999999.sst".to_owned(), ..file(6, "a", "z", 1) };
        let another = ONE_REWRITE.lock();
        std::thread::scope(|scope| {
            scope.spawn(|| sender.send(through_levels(db, &range("a", "z"), 0).expect("readable")));
            scope.spawn(|| {
                sender.send(in_place(db, &gone, 0, Priority::Low).expect("a file that is gone is no failure"))
            });
            assert!(receiver.recv_timeout(Duration::from_millis(200)).is_err(), "another rewrite takes the room");
            drop(another);
            let ended = [(); 2].map(|()| receiver.recv_timeout(Duration::from_secs(60)).expect("it is their turn"));
            assert!(
                ended.contains(&FileRewriteOutcome::Done) && ended.contains(&FileRewriteOutcome::Taken),
                "{ended:?}"
            );
        });
    }

    #[test]
    fn what_is_left_is_known_before_it_is_written() {
        let dir = tempfile::tempdir().expect("a folder");
        let (db, _) = open(&dir);
        let db = db.disk().expect("files");
        let latest = family(db, LATEST);
        for key in ["a", "b", "c"] {
            db.put_cf(latest, key, [7; 1000]).expect("written");
        }
        let leaves = |range: &DataRange, most| output_is_at_most(db, range, 0, most).expect("readable");
        let whole = range("", "~");
        assert_eq!([leaves(&whole, 3003), leaves(&whole, 3002)], [true, false]);
        assert_eq!([leaves(&range("b", "c"), 1001), leaves(&range("b", "~"), 1001)], [true, false]);
        db.delete_cf(latest, "a").expect("deleted");
        assert!(leaves(&whole, 2002));
        assert_eq!([2002, 2001].map(|room| fits(db, 3003, &whole, 0, room).expect("readable")), [true, false]);
    }
}
