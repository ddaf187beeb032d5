//! Estimates of how large a region is and where its middle is, for reports and splits.
//!
//! RocksDB knows how much of its files is between two keys, but not how much of its memtables, which all regions share. A region's part of
//! the memtables is found by position: the store counts the rows of live records that it writes, and RocksDB reports how many of them are
//! in memtables; those are the newest. A region remembers how much it had written at some positions ([`WriteTracker`]):
//!
//! ```text
//!   store   ────────────────────────────────┬────── memtables ──────┐ now
//!   region     ▪   ▪▪▪        ▪             │   ▪▪▪▪▪         ▪     │      marks: (position of the store, bytes of the region)
//!                                           └─ the region's bytes ──┘
//! ```
//!
//! History is assumed to be flushed as often as live records.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_proto::key::{KeyRange, TAG_USER, lease_key};
use braid_rows::DB;
use braid_store_core::view::Damaged;
use bytes::Bytes;

use super::iterator::StoredRows;
use super::key::{self, ATTACHED, EVENTS, HISTORY, LATEST};
use super::region::RegionData;
use super::scan::EngineReader;

/// Bytes that a region writes between two of its marks: the precision of the estimate.
const MARK_BYTES: u64 = 1 << 20;
/// Marks that a region keeps. They go back as far as memtables of common sizes do.
const MARKS_MAX: usize = 192;
/// A region is walked to find its half if it has no more than this in files, or no more than twice as much in files as in memory.
const WALKED_FILE_BYTES_MAX: u64 = 4 << 20;
/// A region's files are rewritten for this many deleted bytes, if they are one part in so many of them.
const DELETED_BYTES_MIN: u64 = 1 << 20;
const DELETED_SHARE_MIN: u64 = 8;
/// What a lease weighs against the bytes of user data: the default `split-bytes` for each of `split-keys`.
const LEASE_BYTES: u64 = 256;
/// Keys that a walk keeps as candidates for the half. If there are more, every other one is dropped.
const STEPS_MAX: usize = 2_048;
/// A search between two keys looks at this many bytes after their common prefix.
const SEARCHED_BYTES: usize = 8;
/// A search between keys ends when at most one part in this many is left between two neighbours, or after `ROUNDS_MAX` rounds.
const CELL_SHARE: u64 = 16;
const ROUNDS_MAX: usize = 64;

/// What a region has written, by the store's positions.
#[derive(Clone, Debug, Default)]
pub struct WriteTracker {
    /// Position of the store, and the bytes that the region had written by then. Both increase.
    marks: VecDeque<(u64, u64)>,
    bytes: u64,
    /// Position of its last write.
    last: u64,
    pub deleted: DeleteTracker,
}

/// What a region has deleted since its files were last rewritten for that.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeleteTracker {
    bytes: u64,
    /// Nearly all of it was deleted up to this revision. A trickle of later deletes does not move it, or no compaction would reach it.
    revision: i64,
    /// The bytes up to that revision.
    bytes_then: u64,
}

impl DeleteTracker {
    pub fn add(&mut self, bytes: u64, revision: i64) {
        self.bytes += bytes;
        if revision <= self.revision || self.bytes > self.bytes_then + self.bytes_then / 8 {
            (self.revision, self.bytes_then) = (self.revision.max(revision), self.bytes);
        }
    }
}

impl WriteTracker {
    /// Adds a write of `rows` of live records, the last of them at `position` of the store. With everything that belongs to them, they take
    /// `bytes`.
    pub fn add(&mut self, bytes: u64, rows: u64, position: u64) {
        if self.marks.back().is_none_or(|(_, before)| self.bytes - before >= MARK_BYTES) {
            self.marks.push_back((position.saturating_sub(rows), self.bytes));
            if self.marks.len() > MARKS_MAX {
                self.marks.pop_front();
            }
        }
        self.bytes += bytes;
        self.last = position;
    }

    /// The bytes that were written after `position`.
    pub fn since(&self, position: u64) -> u64 {
        if self.last <= position {
            return 0;
        }
        // Counts from the first mark at or after the position, or else from the last mark. This is wrong by at most what is written between
        // two marks.
        let at = self.marks.partition_point(|(mark, _)| *mark < position);
        let before = self.marks.get(at).or_else(|| self.marks.back()).map_or(0, |(_, before)| *before);
        self.bytes - before
    }

    /// Adds what another region of the store has written, when that region is merged into this one.
    pub fn absorb(&mut self, other: &Self) {
        let upto = |written: &Self, position: u64| {
            let at = written.marks.partition_point(|(mark, _)| *mark <= position);
            at.checked_sub(1).map_or(0, |at| written.marks[at].1)
        };
        let mut positions: Vec<u64> = self.marks.iter().chain(&other.marks).map(|(position, _)| *position).collect();
        positions.sort_unstable();
        positions.dedup();
        let positions = positions.split_off(positions.len().saturating_sub(MARKS_MAX));
        let marks = positions.into_iter().map(|position| (position, upto(self, position) + upto(other, position)));
        self.marks = marks.collect();
        self.bytes += other.bytes;
        self.deleted.add(other.deleted.bytes, other.deleted.revision);
        self.last = self.last.max(other.last);
    }

    /// Keeps one half of it, for each half of a split.
    pub fn halve(&mut self) {
        self.marks.iter_mut().for_each(|(_, bytes)| *bytes /= 2);
        self.bytes /= 2;
    }
}

/// The size of a store's memtables. RocksDB reports how much memory they take, which is some MiB even for empty ones. How much that is gets
/// measured whenever the memtable of a column family is empty.
#[derive(Debug, Default)]
pub struct MemtableSizes {
    empty: [AtomicU64; FAMILIES.len()],
}

impl MemtableSizes {
    /// Bytes of the newest writes, which are in memory and not yet in files.
    pub fn bytes(&self, db: &DB) -> u64 {
        let bytes = |(family, empty): (&str, &AtomicU64)| {
            let family = db.cf_handle(family)?;
            let number = |property: &str| db.property_int_value_cf(family, property).ok().flatten().unwrap_or(0);
            // Read before the rows. Otherwise memory used by a write in between would be taken for that of an empty memtable.
            let (taken, tables) = (number(MEMTABLES), 1 + number(OLD_MEMTABLES));
            let rows: u64 = ROWS.into_iter().map(number).sum();
            if rows == 0 {
                empty.store(taken / tables, Ordering::Relaxed);
                return None;
            }
            // Memory is allocated in large pieces, so the first rows seem to need none.
            Some(taken.saturating_sub(tables * empty.load(Ordering::Relaxed)).max(rows))
        };
        let buffered: u64 = FAMILIES.iter().filter_map(|name| Some(db.buffered(db.cf_handle(name)?).bytes)).sum();
        FAMILIES.into_iter().zip(&self.empty).filter_map(bytes).sum::<u64>() + buffered
    }
}

#[derive(Debug)]
pub enum SplitKeyError {
    /// It has fewer than two keys of user data, live or deleted.
    TooSmall,
    /// It cannot be read.
    Damaged(Damaged),
}

impl From<Damaged> for SplitKeyError {
    fn from(damaged: Damaged) -> Self {
        Self::Damaged(damaged)
    }
}

impl RegionData {
    /// Approximate bytes, on disk and in memory, and keys, for reports. The error is a few blocks of files for a region that has been idle
    /// for long, and `MARK_BYTES` for recent writes.
    pub fn approximate_size(&self) -> (u64, u64) {
        let published = Arc::clone(&self.inner.read().published);
        let latest = self.file_bytes(LATEST, &published.range.start, &published.range.end);
        let (history_start, history_end) = key::history_range(&published.range);
        let history = self.file_bytes(HISTORY, &history_start, &history_end);
        let keys = self.exact_keys().unwrap_or_else(|| self.estimated_keys(latest));
        (latest + history + self.bytes_in_memory(), keys)
    }

    /// The number of live keys, if they are counted.
    pub fn exact_keys(&self) -> Option<u64> {
        self.inner.read().published.counts.as_ref().map(|counts| counts.total())
    }

    /// The first key of the right half, if the region were split into two of about the same size: a key of user data strictly inside the
    /// region, live or deleted. If the region is small, or largely in memtables, this takes a walk over its data.
    /// With more leases than keys, the cut is between two leases, unless values and history outweigh them.
    pub fn middle_key(&self) -> Result<Bytes, SplitKeyError> {
        self.check_undamaged()?;
        let range = self.inner.read().published.range.clone();
        let (leases, (bytes, keys)) = (self.leases_in(&range)?, self.approximate_size());
        let (count, keys) = (leases.len(), keys as usize);
        let lease = (count > keys.max(1)).then(|| lease_key(leases[count.midpoint(keys)].0));
        let prefers_lease = lease.is_some() && bytes <= MARK_BYTES + count as u64 * LEASE_BYTES;
        let key = if prefers_lease { None } else { self.middle_user_key(&range)? };
        key.or(lease).ok_or(SplitKeyError::TooSmall)
    }

    /// Whether much of the region's files belongs to deletes that are compacted. If so, they are forgotten, and the caller rewrites them.
    pub fn take_compacted_deletes(&self) -> bool {
        let DeleteTracker { bytes, revision, .. } = self.written.lock().deleted;
        if bytes < DELETED_BYTES_MIN || revision > self.boundary.floor() {
            return false;
        }
        let range = self.inner.read().published.range.clone();
        let is_much = bytes * DELETED_SHARE_MIN >= self.bytes_of_files(&range);
        if is_much {
            self.written.lock().deleted = DeleteTracker::default();
        }
        is_much
    }

    /// A counter that grows by the bytes of each batch that is applied.
    pub fn written_bytes(&self) -> u64 {
        self.written.lock().bytes
    }

    /// Takes over what the parent of a split has written, which the split has already halved.
    pub(super) fn inherit_written(&self, parent: &Self) {
        *self.written.lock() = parent.written.lock().clone();
    }

    /// The store's estimate of live keys, multiplied by this region's part of the data.
    fn estimated_keys(&self, latest_bytes: u64) -> u64 {
        let buffered = self.buffered();
        let (keys, files) = (self.number_of(LATEST, KEYS) + buffered.keys, self.number_of(LATEST, FILES));
        let memory = if self.rows_in_memory() == 0 { 0 } else { self.number_of(LATEST, MEMTABLES) };
        let all = u128::from(files + memory + buffered.bytes).max(1);
        (u128::from(keys) * u128::from(latest_bytes + self.bytes_in_memory()) / all).min(u128::from(keys)) as u64
    }

    /// The region's bytes in the write buffer and in memtables.
    fn bytes_in_memory(&self) -> u64 {
        let changes = self.buffered().changes + self.db.changes_behind(self.rows_in_memory());
        self.written.lock().since(self.boundary.written().saturating_sub(changes))
    }

    /// Live records in the write buffer, of all regions.
    fn buffered(&self) -> braid_rows::WriteBufferStats {
        self.db.buffered(EngineReader::now(&self.db).family(LATEST))
    }

    /// Rows of live records in memtables, of all regions.
    fn rows_in_memory(&self) -> u64 {
        ROWS.into_iter().map(|rows| self.number_of(LATEST, rows)).sum()
    }

    /// Bytes of live records and history of a range, in files.
    fn bytes_of_files(&self, range: &KeyRange) -> u64 {
        let (history_start, history_end) = key::history_range(range);
        self.file_bytes(LATEST, &range.start, &range.end) + self.file_bytes(HISTORY, &history_start, &history_end)
    }

    fn file_bytes(&self, family: &str, start: &[u8], end: &[u8]) -> u64 {
        // No key begins with a byte this high: tags of internal keys are small.
        let end = if end.is_empty() { &[0xff; 8] } else { end };
        let family = EngineReader::now(&self.db).family(family);
        self.db.approximate_size_cf(family, start, end)
    }

    fn number_of(&self, family: &str, property: &str) -> u64 {
        let family = EngineReader::now(&self.db).family(family);
        self.db.property_int_value_cf(family, property).ok().flatten().unwrap_or(0)
    }

    fn middle_user_key(&self, range: &KeyRange) -> Result<Option<Bytes>, Damaged> {
        let user = KeyRange { start: Bytes::from_static(&[TAG_USER]), end: Bytes::from_static(&[TAG_USER + 1]) };
        let range = range.intersect(&user);
        if range.is_empty() {
            return Ok(None);
        }
        let files = self.bytes_of_files(&range);
        match files > WALKED_FILE_BYTES_MAX && files > 2 * self.bytes_in_memory() {
            true => self.middle_key_from_files(&range, files),
            false => self.middle_key_by_scan(&range),
        }
    }

    /// Finds the half by binary search between the first and the last key, reading only the indexes of files. It searches by the first
    /// bytes in which those keys differ. If much is left between two neighbouring numbers, it continues with the bytes after them. The
    /// result is a stored key other than the first. A mere bound could cut one empty range after the other off a key with many versions.
    fn middle_key_from_files(&self, range: &KeyRange, files: u64) -> Result<Option<Bytes>, Damaged> {
        let until = |end: &Bytes| self.bytes_of_files(&KeyRange { start: range.start.clone(), end: end.clone() });
        let mut cell = range.clone();
        for _ in 0..ROUNDS_MAX {
            let Some((first, last)) = self.ends(&cell)? else { break };
            let common = first.iter().zip(last.iter()).take_while(|(a, b)| a == b).count();
            let (mut low, mut high) = (number_at(&first, common), number_at(&last, common).saturating_add(1));
            while high - low > 1 {
                let middle = low + (high - low) / 2;
                if until(&key_at(&first[..common], middle)) < files / 2 { low = middle } else { high = middle }
            }
            let between = KeyRange { start: key_at(&first[..common], low), end: key_at(&first[..common], high) };
            cell = between.intersect(&cell);
            if self.bytes_of_files(&cell) <= files / CELL_SHARE {
                break;
            }
        }
        let mut found = Vec::new();
        for start in [cell.start, cell.end] {
            found.extend(self.first_key(&KeyRange { start, end: range.end.clone() })?);
        }
        let first = self.first_key(range)?;
        let inside = found.into_iter().filter(|key| *key > range.start && Some(key) != first.as_ref());
        Ok(inside.min_by_key(|key| until(key).abs_diff(files / 2)))
    }

    /// Walks live records and history, and adds up their sizes.
    fn middle_key_by_scan(&self, range: &KeyRange) -> Result<Option<Bytes>, Damaged> {
        let snapshot = self.snapshot()?;
        let reader = snapshot.reader();
        let mut steps: SizeSamples = SizeSamples::default();
        let (mut live, mut old) = (reader.rows_of_latest(range, false), reader.rows_of_history(range, false));
        let mut prefix = Vec::new();
        while let Some(key) = current_keys(&live, &old)?.into_iter().flatten().min() {
            let mut weight = 0;
            if let Some((row, value)) = live.item()?.filter(|(row, _)| **row == *key) {
                weight += row.len() + value.len();
                live.next();
            }
            prefix.clear();
            key::escape(&mut prefix, &key);
            while let Some((row, value)) = old.item()?.filter(|(row, _)| key::history_prefix(row) == prefix) {
                weight += row.len() + value.len();
                old.next();
            }
            steps.push(&key, weight as u64);
        }
        Ok(steps.half(&range.start))
    }

    /// The first key of a range, live or in history.
    fn first_key(&self, range: &KeyRange) -> Result<Option<Bytes>, Damaged> {
        let reader = EngineReader::now(&self.db);
        let (live, old) = (reader.rows_of_latest(range, false), reader.rows_of_history(range, false));
        Ok(current_keys(&live, &old)?.into_iter().flatten().min())
    }

    /// The first and the last key of a range, live or in history; `None` if there are fewer than two.
    fn ends(&self, range: &KeyRange) -> Result<Option<(Bytes, Bytes)>, Damaged> {
        let reader = EngineReader::now(&self.db);
        let (mut live, mut old) = (reader.rows_of_latest(range, false), reader.rows_of_history(range, false));
        let first = current_keys(&live, &old)?.into_iter().flatten().min();
        for rows in [&mut live, &mut old] {
            // Without a row in the range, the search would continue through the tombstones before it.
            if rows.key()?.is_some() {
                rows.seek_to_last();
            }
        }
        let last = current_keys(&live, &old)?.into_iter().flatten().max();
        Ok(first.zip(last).filter(|(first, last)| first < last))
    }
}

/// The internal keys at which iterators over live records and over history are.
fn current_keys(live: &StoredRows<'_>, old: &StoredRows<'_>) -> Result<[Option<Bytes>; 2], Damaged> {
    let mut old_key = Vec::new();
    let version = old.key()?.map(|row| key::split_history_key(row, &mut old_key)).transpose()?;
    Ok([live.key()?.map(Bytes::copy_from_slice), version.is_some().then(|| old_key.into())])
}

/// Keys of a walk, each with the number of bytes before it.
#[derive(Default)]
struct SizeSamples {
    steps: Vec<(Bytes, u64)>,
    bytes: u64,
    /// The least number of bytes between two of them.
    apart: u64,
}

impl SizeSamples {
    fn push(&mut self, key: &[u8], weight: u64) {
        if self.steps.last().is_none_or(|(_, before)| self.bytes - before >= self.apart) {
            self.steps.push((Bytes::copy_from_slice(key), self.bytes));
            if self.steps.len() > STEPS_MAX {
                let mut turn = 0;
                self.steps.retain(|_| {
                    turn += 1;
                    turn % 2 == 1
                });
                self.apart = self.bytes / STEPS_MAX as u64 * 2;
            }
        }
        self.bytes += weight;
    }

    /// The key after `start` that has about half of the bytes before it.
    fn half(self, start: &[u8]) -> Option<Bytes> {
        let half = self.bytes / 2;
        let inside = self.steps.into_iter().filter(|(key, before)| *before > 0 && key[..] > *start);
        inside.min_by_key(|(_, before)| before.abs_diff(half)).map(|(key, _)| key)
    }
}

/// The bytes of `key` after the first `common` ones, as a number.
fn number_at(key: &[u8], common: usize) -> u64 {
    let mut bytes = [0; SEARCHED_BYTES];
    let rest = &key[common.min(key.len())..];
    let some = rest.len().min(SEARCHED_BYTES);
    bytes[..some].copy_from_slice(&rest[..some]);
    u64::from_be_bytes(bytes)
}

/// The key for such a number.
fn key_at(common: &[u8], number: u64) -> Bytes {
    [common, &number.to_be_bytes()].concat().into()
}

const ROWS: [&str; 2] = ["rocksdb.num-entries-active-mem-table", "rocksdb.num-entries-imm-mem-tables"];
const MEMTABLES: &str = "rocksdb.cur-size-all-mem-tables";
const OLD_MEMTABLES: &str = "rocksdb.num-immutable-mem-table";
/// The column families that take space; the others hold little.
const FAMILIES: [&str; 4] = [LATEST, HISTORY, EVENTS, ATTACHED];
const KEYS: &str = "rocksdb.estimate-num-keys";
const FILES: &str = "rocksdb.live-sst-files-size";
