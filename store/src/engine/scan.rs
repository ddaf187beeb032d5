//! Reads rows, from a snapshot or from the current database.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use braid_common::record_head::RecordHead;
use braid_proto::key::KeyRange;
use braid_rows::{CfHandle, DB, PinnedValue, ReadOptions};
use braid_store_core::record::{Record, take_varint};
use braid_store_core::view::{Damaged, Visit, VisitSkipped};
use bytes::Bytes;

use super::iterator::StoredRows;
use super::key::{self, HISTORY, LATEST};
use super::unreadable;

/// Gets the key and the stored record of a version, and may stop the walk.
type VisitStored<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, Damaged>;
/// Key and stored record of a version.
type StoredVersion<'a> = (&'a [u8], &'a [u8]);

/// Rows of a key that are stepped over before the iterator seeks, because a seek costs about as much as this many steps.
const STEPS_BEFORE_SEEK: usize = 8;

/// Reads rows, from a snapshot or from the current database.
#[derive(Clone, Copy)]
pub struct EngineReader<'a> {
    pub db: &'a DB,
    snapshot: Option<&'a braid_rows::DbSnapshot<'a>>,
}

/// A value of `latest`: the sub-revision of the put, its head, and the stored record.
pub struct LiveRow<'a> {
    pub sub: u32,
    pub head: RecordHead,
    pub record: &'a [u8],
}

/// Removes from the beginning of a history row's value what superseded the version, and returns the revision. The record remains.
pub fn superseded_at(value: &mut &[u8]) -> Option<i64> {
    superseded_by(value).map(|(revision, _)| revision)
}

/// The same, but returns revision and sub of the change.
pub fn superseded_by(value: &mut &[u8]) -> Option<(i64, u32)> {
    let revision = take_varint(value).and_then(|revision| i64::try_from(revision).ok())?;
    let sub = take_varint(value).and_then(|sub| u32::try_from(sub).ok())?;
    Some((revision, sub))
}

/// The stored record of the newest history row at or below `revision`, if the key was live at `revision`.
fn live_at<'a>(key: &[u8], mut value: &'a [u8], revision: i64) -> Result<Option<&'a [u8]>, Damaged> {
    let superseded = superseded_at(&mut value).ok_or_else(|| without_end(key))?;
    Ok((superseded > revision).then_some(value))
}

/// Decodes a value of `latest`.
pub fn decode_live<'a>(key: &[u8], value: &'a [u8]) -> Result<LiveRow<'a>, Damaged> {
    let mut rest = value;
    let sub = take_varint(&mut rest).and_then(|sub| u32::try_from(sub).ok());
    let sub = sub.ok_or_else(|| damaged_record(key, &Damaged("no sub-revision".to_owned())))?;
    let (head, _) = Record::split(rest).map_err(|why| damaged_record(key, &why))?;
    Ok(LiveRow { sub, head, record: rest })
}

pub fn decode_record(key: &[u8], record: &[u8]) -> Result<Record, Damaged> {
    Record::decode(record).map_err(|why| damaged_record(key, &why))
}

fn damaged_record(key: &[u8], why: &Damaged) -> Damaged {
    Damaged(format!("the record of {:?} is damaged: {why}", Bytes::copy_from_slice(key)))
}

fn without_end(key: &[u8]) -> Damaged {
    damaged_record(key, &Damaged("it has no end revision".to_owned()))
}

impl<'a> EngineReader<'a> {
    /// Reads the database as it is at each call.
    pub fn now(db: &'a DB) -> Self {
        Self { db, snapshot: None }
    }

    pub fn at(db: &'a DB, snapshot: &'a braid_rows::DbSnapshot<'a>) -> Self {
        Self { db, snapshot: Some(snapshot) }
    }

    pub fn options(&self) -> ReadOptions<'a> {
        let mut options = ReadOptions::default();
        if let Some(snapshot) = self.snapshot {
            options.set_snapshot(snapshot);
        }
        options
    }

    pub fn family(&self, name: &str) -> CfHandle<'a> {
        self.db.cf_handle(name).unwrap_or_else(|| panic!("the database was opened without column family {name}"))
    }

    /// The stored value of a live key.
    pub fn live(&self, key: &[u8]) -> Result<Option<PinnedValue<'a>>, Damaged> {
        self.get(LATEST, key)
    }

    /// The value of one row of `family`.
    pub fn get(&self, family: &'static str, row: &[u8]) -> Result<Option<PinnedValue<'a>>, Damaged> {
        self.db.get_pinned_cf_opt(self.family(family), row, &self.options()).map_err(|error| unreadable(family, &error))
    }

    /// The live record of `key`.
    pub fn latest(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        let Some(value) = self.live(key)? else { return Ok(None) };
        decode_record(key, decode_live(key, &value)?.record).map(Some)
    }

    pub fn is_live(&self, key: &[u8]) -> Result<bool, Damaged> {
        Ok(self.live(key)?.is_some())
    }

    /// The record of `key` at `revision`, if it is in history because it was superseded later.
    pub fn version_at(&self, key: &[u8], revision: i64) -> Result<Option<Record>, Damaged> {
        let decode = |value: &[u8]| live_at(key, value, revision)?.map(|record| decode_record(key, record)).transpose();
        self.read_history(key, revision, decode)
    }

    /// Revision and sub of the change that superseded the newest version of `key` in history.
    pub fn last_superseded(&self, key: &[u8]) -> Result<Option<(i64, u32)>, Damaged> {
        self.read_history(key, i64::MAX, |mut value| {
            superseded_by(&mut value).map(Some).ok_or_else(|| without_end(key))
        })
    }

    /// Decodes the newest row of `key` in history that was written at or below `revision`, if there is one.
    fn read_history<T>(
        &self,
        key: &[u8],
        revision: i64,
        decode: impl FnOnce(&[u8]) -> Result<Option<T>, Damaged>,
    ) -> Result<Option<T>, Damaged> {
        let mut options = self.options();
        // Lets the bloom filter answer for keys without history.
        options.set_prefix_same_as_start(true);
        let mut rows = self.rows(HISTORY, options);
        let mut row = Vec::new();
        key::history_key(&mut row, key, revision, u32::MAX);
        rows.seek(&row);
        match rows.item()? {
            Some((found, value)) if key::history_prefix(found) == key::history_prefix(&row) => decode(value),
            _ => Ok(None),
        }
    }

    /// Visits the live records of `range`.
    pub fn scan_latest(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        let mut rows = self.rows_of_latest(range, true);
        while let Some((key, value)) = rows.item()? {
            let record = decode_record(key, decode_live(key, value)?.record)?;
            if visit(&Bytes::copy_from_slice(key), &record).is_break() {
                break;
            }
            rows.next();
        }
        Ok(())
    }

    /// Visits the live keys of `range` whose records are not newer than `upto`. What it reads does not go into the block cache.
    pub fn walk_keys(
        &self,
        range: &KeyRange,
        upto: i64,
        visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), Damaged> {
        let mut rows = self.rows_of_latest(range, false);
        while let Some(key) = rows.key()? {
            // A damaged record counts as a key, too. Reads that need its value report it.
            let is_newer = |value| decode_live(key, value).is_ok_and(|live| live.head.mod_revision > upto);
            // Usually all keys are wanted, and no value is looked at.
            let is_left_out = upto < i64::MAX && rows.value()?.is_some_and(is_newer);
            if !is_left_out && visit(key).is_break() {
                break;
            }
            rows.next();
        }
        Ok(())
    }

    /// Counts the live keys of `range` whose records are not newer than `upto`, one by one.
    pub fn count_latest(&self, range: &KeyRange, upto: i64) -> Result<u64, Damaged> {
        let mut keys = 0;
        self.walk_keys(range, upto, &mut |_| {
            keys += 1;
            ControlFlow::Continue(())
        })?;
        Ok(keys)
    }

    /// Visits the records of `range` as of `revision`, and calls `pass` for keys that did not exist then. `changed` are the keys of the
    /// range that have changed since; a load that was interrupted may have left newer records of other keys.
    pub fn scan_patched(
        &self,
        range: &KeyRange,
        revision: i64,
        changed: &BTreeSet<Bytes>,
        pass: VisitSkipped<'_>,
        visit: Visit<'_>,
    ) -> Result<(), Damaged> {
        let mut changed = changed.iter().peekable();
        let mut older = |key: &Bytes, visit: Visit<'_>| {
            let found = self.version_at(key, revision)?;
            Ok::<_, Damaged>(found.map_or_else(&mut *pass, |record| visit(key, &record)))
        };
        let mut rows = self.rows_of_latest(range, true);
        while let Some((key, value)) = rows.item()? {
            while let Some(patch) = changed.next_if(|patch| patch[..] < *key) {
                if older(patch, visit)?.is_break() {
                    return Ok(());
                }
            }
            let flow = match changed.next_if(|patch| patch[..] == *key) {
                Some(patch) => older(patch, visit)?,
                None => {
                    let record = decode_record(key, decode_live(key, value)?.record)?;
                    let key = Bytes::copy_from_slice(key);
                    if record.mod_revision <= revision { visit(&key, &record) } else { older(&key, visit)? }
                }
            };
            if flow.is_break() {
                return Ok(());
            }
            rows.next();
        }
        for patch in changed {
            if older(patch, visit)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Visits the records of `range` as of `revision`, no matter what has changed since, and calls `pass` for keys that did not exist then.
    pub fn scan_versions(
        &self,
        range: &KeyRange,
        revision: i64,
        pass: VisitSkipped<'_>,
        visit: Visit<'_>,
    ) -> Result<(), Damaged> {
        self.walk_versions(range, revision, true, pass, &mut |key, record| {
            let record = decode_record(key, record)?;
            Ok(visit(&Bytes::copy_from_slice(key), &record))
        })
    }

    /// Counts the keys of `range` that were live at `revision`, one by one.
    pub fn count_versions(&self, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        let mut keys = 0;
        self.walk_versions(range, revision, false, &mut || ControlFlow::Continue(()), &mut |_, _| {
            keys += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(keys)
    }

    /// Walks live records and history side by side. A key's version at `revision` is its live record if that is not newer, and otherwise
    /// the first version in history that is not. Visits keys and stored records, and calls `pass` for keys without a version.
    fn walk_versions(
        &self,
        range: &KeyRange,
        revision: i64,
        fill_cache: bool,
        pass: VisitSkipped<'_>,
        visit: VisitStored<'_>,
    ) -> Result<(), Damaged> {
        let mut live = self.rows_of_latest(range, fill_cache);
        let mut old = HistoryCursor::new(self, range, fill_cache)?;
        loop {
            let live_key = live.key()?;
            let Some(old_key) = old.key().filter(|old| live_key.is_none_or(|live| *old <= live)) else {
                // This key has no history, or both have ended.
                let Some((key, value)) = live.item()? else { break };
                let found = decode_live(key, value)?;
                let flow = if found.head.mod_revision <= revision { visit(key, found.record)? } else { pass() };
                if flow.is_break() {
                    return Ok(());
                }
                live.next();
                continue;
            };
            let mut flow = None;
            if live_key == Some(old_key) {
                let (key, value) = live.item()?.ok_or_else(|| Damaged("an iterator lost its row".to_owned()))?;
                let found = decode_live(key, value)?;
                if found.head.mod_revision <= revision {
                    flow = Some(visit(key, found.record)?);
                }
                live.next();
            }
            let flow = match flow {
                Some(flow) => flow,
                None => match old.version_at(revision)? {
                    Some((key, record)) => visit(key, record)?,
                    None => pass(),
                },
            };
            if flow.is_break() {
                return Ok(());
            }
            old.next_key()?;
        }
        Ok(())
    }

    pub fn rows(&self, family: &'static str, options: ReadOptions<'_>) -> StoredRows<'a> {
        StoredRows::new(self.db.raw_iterator_cf_opt(self.family(family), options), family, self.db.waits())
    }

    pub fn rows_of_latest(&self, range: &KeyRange, fill_cache: bool) -> StoredRows<'a> {
        let mut options = self.options();
        options.fill_cache(fill_cache);
        if !range.end.is_empty() {
            options.set_iterate_upper_bound(&range.end[..]);
        }
        let mut rows = self.rows(LATEST, options);
        rows.seek(&range.start);
        rows
    }

    pub fn rows_of_history(&self, range: &KeyRange, fill_cache: bool) -> StoredRows<'a> {
        let (start, end) = key::history_range(range);
        let mut options = self.options();
        options.fill_cache(fill_cache);
        if !end.is_empty() {
            options.set_iterate_upper_bound(end);
        }
        let mut rows = self.rows(HISTORY, options);
        rows.seek(start);
        rows
    }
}

/// Walks the keys in history, one after the other.
struct HistoryCursor<'a> {
    rows: StoredRows<'a>,
    /// Internal key of the current row; meaningless after the end.
    key: Vec<u8>,
    /// Its escaped form.
    prefix: Vec<u8>,
    at_end: bool,
}

impl<'a> HistoryCursor<'a> {
    fn new(reader: &EngineReader<'a>, range: &KeyRange, fill_cache: bool) -> Result<Self, Damaged> {
        let rows = reader.rows_of_history(range, fill_cache);
        let mut history = Self { rows, key: Vec::new(), prefix: Vec::new(), at_end: false };
        history.settle()?;
        Ok(history)
    }

    /// The key of the current row; `None` at the end.
    fn key(&self) -> Option<&[u8]> {
        (!self.at_end).then_some(&self.key)
    }

    /// The version of the current key at `revision`: its stored record, if it is in history.
    fn version_at(&mut self, revision: i64) -> Result<Option<StoredVersion<'_>>, Damaged> {
        let mut steps = 0;
        while let Some(row) = self.rows.key()?.filter(|row| key::history_prefix(row) == self.prefix) {
            let (found, _) = key::version_of(&row[self.prefix.len()..])
                .ok_or_else(|| Damaged(format!("{row:02x?} is not a key of {HISTORY}")))?;
            if found <= revision {
                let value = self.rows.value()?.unwrap_or_default();
                return Ok(live_at(&self.key, value, revision)?.map(|record| (&self.key[..], record)));
            }
            steps += 1;
            if steps < STEPS_BEFORE_SEEK {
                self.rows.next();
            } else {
                let mut target = Vec::new();
                key::history_key(&mut target, &self.key, revision, u32::MAX);
                self.rows.seek(target);
            }
        }
        Ok(None)
    }

    fn next_key(&mut self) -> Result<(), Damaged> {
        for _ in 0..STEPS_BEFORE_SEEK {
            match self.rows.key()? {
                Some(row) if key::history_prefix(row) == self.prefix => self.rows.next(),
                _ => return self.settle(),
            }
        }
        // After every version: revisions begin at 1, so none is inverted to all ones.
        let mut behind = self.prefix.clone();
        behind.extend_from_slice(&[0xff; key::VERSION_LEN]);
        self.rows.seek(behind);
        self.settle()
    }

    fn settle(&mut self) -> Result<(), Damaged> {
        match self.rows.key()? {
            Some(row) => {
                key::split_history_key(row, &mut self.key)?;
                self.prefix.clear();
                self.prefix.extend_from_slice(key::history_prefix(row));
            }
            None => self.at_end = true,
        }
        Ok(())
    }
}
