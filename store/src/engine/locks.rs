//! Rows of locks of transactions over several regions. A region has few of them and keeps them in memory beside the data. So every replica
//! knows them: its frontier stays below them, and a new leader starts with them.

use std::sync::Arc;

use braid_proto::pb::{LockRow, LockToken, RangeDelete, Region, StoredLock};
use braid_rows::{DB, WriteBatch};
use braid_store_core::frontier::{self, Frontier, FrontierLock};
use braid_store_core::view::Damaged;
use bytes::Bytes;
use prost::Message;

use super::key::{self, LOCKS, StoredKey};
use super::region::{RegionData, RegionDataInner};
use super::scan::EngineReader;

#[derive(Clone, Debug, Default)]
pub struct AppliedLocks(Vec<(Bytes, StoredLock)>);

impl AppliedLocks {
    pub fn read(db: &DB, region: &Region) -> Result<Self, Damaged> {
        let (start, end) = key::history_range(&region.range());
        let mut options = braid_rows::ReadOptions::default();
        if !end.is_empty() {
            options.set_iterate_upper_bound(end);
        }
        let mut rows = EngineReader::now(db).rows(LOCKS, options);
        rows.seek(start);
        let mut found = Vec::new();
        while let Some((row, value)) = rows.item()? {
            let StoredKey::Lock { key, .. } = StoredKey::decode(LOCKS, row)? else {
                return Err(Damaged(format!("{row:02x?} is not a key of {LOCKS}")));
            };
            let lock = StoredLock::decode(value)
                .map_err(|error| Damaged(format!("the lock at {key:?} cannot be read: {error}")))?;
            found.push((key, lock));
            rows.next();
        }
        Ok(Self(found))
    }

    fn apply(&mut self, rows: &[LockRow]) {
        for row in rows {
            let at = self.0.iter().position(|(_, lock)| lock.token == row.token);
            match (at, &row.lock) {
                (Some(at), Some(lock)) => self.0[at].1.clone_from(lock),
                (Some(at), None) => _ = self.0.swap_remove(at),
                (None, Some(lock)) => self.0.push((row.key.clone(), lock.clone())),
                (None, None) => {}
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The locks that hold back the frontier: their transactions may still write here (rule M7).
    fn holders(&self) -> impl Iterator<Item = FrontierLock<'_>> {
        self.0.iter().map(|(_, lock)| FrontierLock {
            row: lock,
            revision: if lock.revision > 0 { lock.revision - 1 } else { lock.floor },
        })
    }
}

impl RegionData {
    /// All locks, as applied.
    pub fn locks(&self) -> Vec<StoredLock> {
        self.inner.read().locks.0.iter().map(|(_, lock)| lock.clone()).collect()
    }

    /// What the transactions up to `revision` have left to wipe, as applied.
    pub fn pending_deletes_up_to(&self, revision: i64) -> Vec<RangeDelete> {
        let inner = self.inner.read();
        let decided = inner.locks.0.iter().filter(|(_, lock)| (1..=revision).contains(&lock.revision));
        decided.flat_map(|(_, lock)| lock.wipes.iter().cloned()).collect()
    }

    /// The newest revision up to which this replica has every change of the region, judging by what it has applied.
    pub fn frontier(&self) -> i64 {
        self.inner.read().least()
    }

    /// Whether this replica certainly has every change of the region up to `revision`, which the sequencer has assigned or skipped.
    ///
    /// A restore loads keys in several parts, each with changes at any of the restored revisions. The sequencer skips these once all parts
    /// are in the log. So `revision` is not below the newest of them, and if it is exactly that, a part may still be missing here, until a
    /// later change is applied.
    pub fn has_all(&self, revision: i64) -> bool {
        let inner = self.inner.read();
        let least = inner.least();
        least > revision || least == revision && inner.published.applied > inner.published.events_mark
    }
}

impl RegionDataInner {
    /// The frontier: no later change can be at or below it.
    pub(super) fn frontier(&self) -> Frontier {
        Frontier::below(self.published.applied, self.locks.holders())
    }

    /// The frontier of the keys for which it is lowest.
    pub(super) fn least(&self) -> i64 {
        frontier::least(self.published.applied, self.locks.holders())
    }

    /// Publishes rows that were written.
    pub(super) fn publish_locks(&mut self, rows: &[LockRow]) {
        self.locks.apply(rows);
    }

    /// Removes the rows outside the region's range, which has changed.
    pub(super) fn retain_locks_in_range(&mut self) {
        let range = Arc::clone(&self.published).range.clone();
        self.locks.0.retain(|(key, _)| range.contains(key));
    }
}

/// Adds `rows` to `batch`, before they are published. Most locks end within milliseconds, so their rows never leave the write buffer.
pub(super) fn write(data: &RegionData, rows: &[LockRow], batch: &mut WriteBatch) {
    if rows.is_empty() {
        return;
    }
    let (family, inner) = (EngineReader::now(&data.db).family(LOCKS), data.inner.read());
    let exists = |row: &LockRow| inner.locks.0.iter().any(|(_, lock)| lock.token == row.token);
    for row in rows {
        let LockToken { region_id, term, seq } = row.token.unwrap_or_default();
        let key = StoredKey::Lock { key: row.key.clone(), region: region_id, term, seq }.encode();
        match &row.lock {
            Some(lock) if exists(row) => batch.put_cf(family, key, lock.encode_to_vec()),
            Some(lock) => batch.create_cf(family, key, lock.encode_to_vec()),
            None => batch.delete_cf(family, key),
        }
    }
}
