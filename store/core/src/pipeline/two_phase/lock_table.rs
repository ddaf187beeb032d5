//! The locks in a region, as its leader knows them: the replicated rows as they will be when everything in flight is applied, each with
//! what only this leader knows.

use std::cell::LazyCell;
use std::collections::HashSet;

use braid_proto::key::KeyRange;
use braid_proto::pb::{LockRow, LockToken, StoredLock, TxnId};
use braid_world::sabotage;

use super::access_set::AccessSet;
use super::lock::TxnLock;
use super::lock_index::LockIndex;

/// If the coordinator of an undecided transaction is unresponsive for more ticks than this, the primary aborts the transaction.
pub const UNRESPONSIVE_TICKS_MAX: u32 = 6;
/// A participant asks the primary for the outcome of a transaction after this many ticks, and repeats the question in the same interval.
pub const STATUS_CHECK_TICKS: u32 = 2;
/// A participant's lock is overdue if its primary has not answered for this many ticks.
pub const OVERDUE_TICKS: u32 = 2 * STATUS_CHECK_TICKS;
/// The maximum number of locks in one region. Beyond it, new ones are rejected as busy.
pub const LOCKS_MAX: usize = 4_096;
/// How many of the oldest locks are compared with a request directly, without the index. Often there are no more locks, or one of the
/// oldest is in the way.
const COMPARED_LOCKS: usize = 2;

#[derive(Debug, Default)]
pub struct LockTable {
    locks: Vec<TxnLock>,
    /// The single keys of all `locks`.
    by_key: LockIndex,
}

impl LockTable {
    /// Loads the rows that are applied when a leadership starts.
    pub fn load(rows: Vec<StoredLock>) -> Self {
        let mut table = Self::default();
        rows.into_iter().for_each(|row| table.insert(TxnLock::new(row, 0)));
        table
    }

    /// Whether there are none. Then this table costs nothing.
    pub fn is_empty(&self) -> bool {
        self.locks.is_empty()
    }

    /// The number of locks, including records.
    pub fn len(&self) -> usize {
        self.locks.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = &TxnLock> {
        self.locks.iter()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut TxnLock> {
        self.locks.iter_mut()
    }

    pub fn get(&self, token: LockToken) -> Option<&TxnLock> {
        self.locks.iter().find(|lock| lock.token() == token)
    }

    pub fn get_mut(&mut self, token: LockToken) -> Option<&mut TxnLock> {
        self.locks.iter_mut().find(|lock| lock.token() == token)
    }

    /// The record of `txn`, if its primary belongs to this region. A late copy of the lock request may have created another one since (rule
    /// M5). The oldest one knows the outcome.
    pub fn record(&self, txn: TxnId) -> Option<&TxnLock> {
        let records = self.locks.iter().filter(|lock| lock.row.txn == Some(txn) && lock.is_record());
        records.min_by_key(|lock| {
            let LockToken { region_id, term, seq } = lock.token();
            (region_id, term, seq)
        })
    }

    pub fn insert(&mut self, lock: TxnLock) {
        self.by_key.add(lock.token(), &lock.point_keys);
        self.locks.push(lock);
    }

    /// Removes all locks for which `stays` is false.
    pub fn retain(&mut self, mut stays: impl FnMut(&mut TxnLock) -> bool) {
        for gone in self.locks.extract_if(.., |lock| !stays(lock)) {
            self.by_key.remove(gone.token(), &gone.point_keys);
        }
    }

    /// The locks that have locked, or had locked, anything against work on `spans` (true: writes). Single keys are looked up once, whatever
    /// the number of locks. Only other ranges are compared lock by lock.
    pub fn overlapping<'a>(&'a self, spans: &'a [(KeyRange, bool)]) -> impl Iterator<Item = &'a TxnLock> {
        let holders = LazyCell::new(move || {
            let keys = spans.iter().filter(|(span, _)| span.is_single());
            keys.flat_map(|(key, writes)| self.by_key.conflicting(key, *writes)).collect::<HashSet<LockToken>>()
        });
        let wide = LazyCell::new(move || spans.iter().filter(|(span, _)| !span.is_single()).collect::<Vec<_>>());
        let wants = LazyCell::new(move || AccessSet::of(spans));
        let is_met = move |(at, lock): &(usize, &TxnLock)| {
            let has_locked = |(span, writes): &(KeyRange, bool)| lock.has_locked(span, *writes);
            match *at < COMPARED_LOCKS || spans.len() <= lock.range_spans.len() || lock.is_deleting_range() {
                true => spans.iter().any(has_locked),
                false => {
                    holders.contains(&lock.token())
                        || wide.iter().copied().any(has_locked)
                        || (!lock.range_spans.is_empty() && wants.conflicts_with(&lock.range_spans))
                }
            }
        };
        self.locks.iter().enumerate().filter(is_met).map(|(_, lock)| lock)
    }

    /// Whether work that touches `spans` (true: writes) has to wait.
    pub fn conflict_with(&self, spans: &[(KeyRange, bool)]) -> bool {
        sabotage!(M2, return false);
        self.overlapping(spans).any(TxnLock::is_held)
    }

    /// Whether `passes` is true for all locks that block work on `spans` (true: writes).
    pub fn all_conflicting(&self, spans: &[(KeyRange, bool)], passes: impl Fn(&TxnLock) -> bool) -> bool {
        sabotage!(M2, return true);
        self.overlapping(spans).filter(|lock| lock.is_held()).all(passes)
    }

    /// Whether work on `spans` (true: writes) has to wait for a lock that [may last](TxnLock::may_last).
    pub fn may_block_long(&self, spans: &[(KeyRange, bool)]) -> bool {
        !self.all_conflicting(spans, |lock| !lock.may_last())
    }

    /// Whether a request for `spans` has to wait for a lock whose primary does not respond.
    pub fn are_overdue_at(&self, spans: &[(KeyRange, bool)]) -> bool {
        !self.all_conflicting(spans, |lock| !lock.is_overdue())
    }

    /// Whether a transaction may still attach `lease` to keys here.
    pub fn attaches(&self, lease: i64) -> bool {
        self.locks.iter().any(|lock| lock.attaches(lease))
    }

    pub fn any(&self, holds: impl Fn(&TxnLock) -> bool) -> bool {
        self.locks.iter().any(holds)
    }

    /// Item `seq` ends all locks for which `ends` is true, without changes under them. Returns the rows for the log.
    pub fn end(&mut self, seq: u64, ends: impl Fn(&TxnLock) -> bool) -> Vec<LockRow> {
        let ended = self.locks.iter_mut().filter(|lock| ends(lock)).map(|lock| {
            lock.ended = Some(seq);
            LockRow { key: lock.row_key(), token: Some(lock.token()), lock: None }
        });
        ended.collect()
    }

    /// Records the revisions in the rows that item `seq` writes.
    pub fn on_revisions(&mut self, seq: u64, rows: &[LockRow]) {
        for row in rows {
            // Only decisions write a row that changes here, and one item may end thousands of locks.
            let (Some(token), Some(stored)) = (row.token, &row.lock) else { continue };
            if let Some(lock) = self.get_mut(token)
                && let Some((by, next)) = &mut lock.next
                && *by == seq
            {
                next.clone_from(stored);
                lock.commit_revision = Some(stored.revision);
            }
        }
    }

    /// Updates the table after all items up to `seq` were applied: removes the locks that have ended, and updates the rows of the others.
    /// Returns the tokens of the locks that are now decided.
    pub fn applied(&mut self, seq: u64) -> Vec<LockToken> {
        let mut decided = Vec::new();
        self.retain(|lock| match lock.next.take_if(|(by, _)| *by <= seq) {
            Some((_, row)) => {
                if lock.advance(row) {
                    decided.push(lock.token());
                }
                true
            }
            None => lock.ended.is_none_or(|ended| ended > seq),
        });
        decided
    }

    /// Items from `first` on will certainly not happen.
    pub fn truncate(&mut self, first: u64) {
        self.retain(|lock| lock.created_seq < first);
        for lock in &mut self.locks {
            lock.ended.take_if(|ended| *ended >= first);
            lock.next.take_if(|(by, _)| *by >= first);
            // The lock's next step may have been among them. So it is queued again. If that is wrong, the step finds nothing to do.
            lock.stepping = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::LockRange;
    use braid_scripts::rng::TestRng;
    use bytes::Bytes;

    use super::*;

    /// Up to four keys or ranges, some of them empty or unbounded.
    fn spans(random: &mut TestRng) -> Vec<(KeyRange, bool)> {
        let keys = ["a", "a\0", "b", "c", "c\0", "d", "e", "f", "g", ""];
        let span = |random: &mut TestRng| {
            let (start, end) = (Bytes::from(random.choose(&keys[..9])), Bytes::from(random.choose(&keys)));
            let span = if random.below(4) == 0 { KeyRange { start, end } } else { KeyRange::single(start) };
            (span, random.below(2) == 0)
        };
        (0..=random.below(4)).map(|_| span(random)).collect()
    }

    fn lock(seq: u64, spans: Vec<(KeyRange, bool)>) -> TxnLock {
        let range = |(KeyRange { start, end }, exclusive)| LockRange { start, end, exclusive };
        let token = Some(LockToken { seq, ..LockToken::default() });
        TxnLock::new(StoredLock { token, ranges: spans.into_iter().map(range).collect(), ..StoredLock::default() }, seq)
    }

    #[test]
    fn the_index_finds_the_same_locks_as_a_comparison_with_each() {
        for seed in 0..200 {
            let (mut random, mut table) = (TestRng::new(seed), LockTable::default());
            for seq in 1..40 {
                let some = random.below(seq) + 1;
                match random.below(8) {
                    0 => table.truncate(some),
                    1 => _ = table.applied(some),
                    2 | 3 => _ = table.end(seq, |lock| lock.created_seq % 3 == some % 3),
                    _ => table.insert(lock(seq, spans(&mut random))),
                }
                let asked = spans(&mut random);
                let is_met = |lock: &&TxnLock| asked.iter().any(|(span, writes)| lock.has_locked(span, *writes));
                let compared: Vec<u64> = table.iter().filter(is_met).map(|lock| lock.created_seq).collect();
                let found: Vec<u64> = table.overlapping(&asked).map(|lock| lock.created_seq).collect();
                assert_eq!(found, compared, "seed {seed}: {asked:?} in {table:?}");
            }
            table.end(40, |_| true);
            table.applied(40);
            assert!(table.is_empty() && table.by_key.is_empty(), "seed {seed}: {table:?}");
        }
    }
}
