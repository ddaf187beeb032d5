//! One lock that a transaction over several regions has in this one, or the record of a transaction whose primary belongs to this region.
//!
//! A lock counts from its evaluation on, because whatever is evaluated later comes later in the log. It stops counting when the item that
//! ends it is evaluated, because from then on the overlay shows that item's changes (rule M6).
//!
//! ```text
//!   undecided ──decide, commit──► decided ──wiped──► record only ──all shares done──► gone
//!       └───────release, abort─────────────────────────────────────────────────────► gone
//! ```

use braid_proto::key::KeyRange;
use braid_proto::key_set::KeySet;
use braid_proto::pb::{LockRange, LockToken, RangeDelete, StoredLock};
use braid_world::sabotage;
use bytes::Bytes;

use super::delete_range::DeleteRangeState;
use super::lock_table::{OVERDUE_TICKS, UNRESPONSIVE_TICKS_MAX};
use crate::pipeline::unproposed::Urgency;

/// The maximum number of ticks until a step is repeated that could not read the data.
const POSTPONE_TICKS_MAX: u32 = 120;

#[derive(Debug)]
pub struct TxnLock {
    /// The replicated row, as it is applied, or will be when the item that creates it is applied.
    pub row: StoredLock,
    /// The seq of the item that created it. 0: it existed before this term.
    pub created_seq: u64,
    /// The seq of the item in flight that ends it. Once that item is evaluated, the overlay shows its changes.
    pub ended: Option<u64>,
    /// The row that an item in flight will leave, and that item's seq. The revision of a decision is filled in when it arrives.
    pub next: Option<(u64, StoredLock)>,
    /// Its next step (a wipe or a removal) is queued or in flight.
    pub stepping: bool,
    pub(super) delete_range: DeleteRangeState,
    /// The next step is not queued before `age` has reached this.
    pub step_at: u32,
    /// How soon its decision needs an entry.
    pub urgency: Urgency,
    /// Its transaction is over: the primary has said so, or this is the record and its coordinator has disconnected.
    pub over: bool,
    /// The connection of its coordinator. 0: unknown.
    pub connection: u64,
    /// Its coordinator is connected, and has not locked the primary (rule M10).
    pub has_last_agent: bool,
    /// Work has waited for it, so its primary is asked at short intervals.
    pub is_polled: bool,
    /// The transaction's number is greater than this: the lock's floor, or a later answer of the primary (rule M7).
    pub later_than: i64,
    /// The transaction's number, if it is known.
    pub commit_revision: Option<i64>,
    /// Locks in other regions whose shares are not known to be done.
    pub undelivered: Vec<LockToken>,
    /// The number of ticks since the lock was created, or since this term began.
    pub age: u32,
    /// The number of ticks since the last sign of life: of the coordinator for a record, otherwise of the primary. If there was none, the
    /// same as `age`.
    pub unresponsive_ticks: u32,
    /// The keys that are locked, exclusively or shared. For a record, those that were locked until the transaction was decided.
    exclusive: KeySet,
    shared: KeySet,
    /// The same as they were asked for (true: exclusively): single keys, and other ranges.
    pub(super) point_keys: Vec<(Bytes, bool)>,
    pub(super) range_spans: Vec<(KeyRange, bool)>,
}

impl TxnLock {
    /// A lock that item `made` creates.
    pub fn new(row: StoredLock, made: u64) -> Self {
        let (later_than, undelivered) = (row.floor, undelivered(&row));
        let known = (row.revision > 0).then_some(row.revision);
        let locked = |exclusive| row.ranges.iter().filter(move |range| range.exclusive == exclusive).map(key_range);
        let (exclusive, shared) = (locked(true).collect(), locked(false).collect());
        let ranges = row.ranges.iter().map(|range| (key_range(range), range.exclusive));
        let named = ranges.clone().filter(|(range, _)| range.is_single());
        let named = named.map(|(key, exclusive)| (key.start, exclusive)).collect();
        let wide = ranges.filter(|(range, _)| !range.is_single()).collect();
        let range_delete = DeleteRangeState::of(&row);
        Self {
            row,
            created_seq: made,
            ended: None,
            next: None,
            stepping: false,
            delete_range: range_delete,
            step_at: 0,
            urgency: Urgency::Urgent,
            over: false,
            connection: 0,
            has_last_agent: false,
            is_polled: false,
            later_than,
            commit_revision: known,
            undelivered,
            age: 0,
            unresponsive_ticks: 0,
            exclusive,
            shared,
            point_keys: named,
            range_spans: wide,
        }
    }

    /// Takes the row that an item has left, which is applied now. Returns whether this has decided the transaction.
    pub fn advance(&mut self, row: StoredLock) -> bool {
        let is_decided_now = self.row.revision == 0;
        self.commit_revision = Some(row.revision);
        if is_decided_now {
            self.undelivered = undelivered(&row);
        }
        self.delete_range.advance(&row);
        (self.row, self.ended, self.stepping) = (row, None, false);
        is_decided_now
    }

    pub fn is_record(&self) -> bool {
        let primary = &self.row.primary;
        self.is_only_record() || self.exclusive.contains(primary) || self.shared.contains(primary)
    }

    /// Whether nothing is locked any more. What is left records that the transaction has happened.
    pub fn is_only_record(&self) -> bool {
        self.row.ranges.is_empty()
    }

    /// Whether its transaction may still be aborted.
    pub fn is_undecided(&self) -> bool {
        self.row.revision == 0 && self.ended.is_none() && self.next.is_none()
    }

    /// Whether it may remain, because its primary does not answer.
    pub fn is_overdue(&self) -> bool {
        self.is_undecided() && !self.is_record() && self.unresponsive_ticks >= OVERDUE_TICKS
    }

    /// Whether it may remain for long. Requests that wait for it must then hold no other lock, and delay nobody.
    pub fn may_last(&self) -> bool {
        self.is_overdue() || self.is_deleting_range()
    }

    /// Whether its transaction is over without a decision. Only the primary ends it by itself, if the coordinator is unresponsive for too
    /// long (rule M4).
    pub fn is_over(&self) -> bool {
        let is_given_up = self.is_record() && self.unresponsive_ticks > UNRESPONSIVE_TICKS_MAX;
        self.is_undecided() && (self.over || is_given_up)
    }

    /// Whether evaluations have to respect it.
    pub fn is_held(&self) -> bool {
        sabotage!(
            M8,
            if self.row.revision > 0 && !self.row.wipes.is_empty() {
                return false;
            }
        );
        self.ended.is_none() && !self.row.ranges.is_empty()
    }

    /// Whether its transaction may still attach `lease` to keys here.
    pub fn attaches(&self, lease: i64) -> bool {
        self.is_held() && self.row.attaches.contains(&lease)
    }

    /// Whether it blocks a read, or a write, of `span`.
    pub fn conflicts_with(&self, span: &KeyRange, writes: bool) -> bool {
        sabotage!(M2, return false);
        self.is_held() && self.has_locked(span, writes)
    }

    /// Whether it has locked, or had locked, anything against a read, or a write, of `span`. During a wipe, only the rest of that counts.
    pub fn has_locked(&self, span: &KeyRange, writes: bool) -> bool {
        if let Some(locked) = &self.delete_range.locked {
            return locked.overlaps(span);
        }
        self.exclusive.overlaps(span) || (writes && self.shared.overlaps(span))
    }

    /// The keys where others may wait for it. `None`: they may wait anywhere, because of its leases.
    pub fn keys(&self) -> Option<KeySet> {
        let mut keys = self.exclusive.clone();
        keys.extend(self.shared.clone());
        self.row.attaches.is_empty().then_some(keys)
    }

    /// The locked ranges, and whether each is locked exclusively.
    pub fn ranges(&self) -> impl Iterator<Item = (KeyRange, bool)> + '_ {
        self.row.ranges.iter().map(|range| (key_range(range), range.exclusive))
    }

    /// Whether this is a record whose decision is in flight, and has shares for other regions.
    pub fn is_being_decided(&self) -> bool {
        self.row.revision == 0 && self.next.as_ref().is_some_and(|(_, row)| !row.shares.is_empty())
    }

    /// What a transaction that has happened at or below `revision` still has to wipe, if its lock hides nothing else. For a read at that
    /// revision, these keys are deleted.
    pub fn pending_deletes_at(&self, revision: i64) -> Option<&[RangeDelete]> {
        let row = &self.row;
        let only_wipes = row.revision > 0 && row.revision <= revision && row.changes.is_empty();
        (only_wipes && self.is_held()).then_some(&row.wipes)
    }

    /// Whether a decided transaction still has something to wipe here.
    pub fn has_next_step(&self) -> bool {
        let idle = self.row.revision > 0 && self.next.is_none() && self.ended.is_none();
        idle && !self.is_only_record()
    }

    /// The data for its next step cannot be read. The step is repeated after a pause, which is as long as the lock has existed, so it
    /// doubles each time.
    pub fn postpone_step(&mut self) {
        self.stepping = false;
        self.step_at = self.age.saturating_add(self.age.clamp(1, POSTPONE_TICKS_MAX));
    }

    /// Its next step waits for the next tick.
    pub fn pause_step(&mut self) {
        self.stepping = false;
        self.step_at = self.age.saturating_add(1);
    }

    /// Whether only a record is left, and all its shares are done.
    pub fn is_done(&self) -> bool {
        self.is_only_record() && self.undelivered.is_empty() && self.next.is_none() && self.ended.is_none()
    }

    /// If this returns a revision, the frontier of the keys that the transaction writes must not exceed it (rule F1). An undecided record
    /// does not hold the frontier back: this leader itself will request the number, so that will be greater than whatever is heard now.
    pub fn frontier(&self) -> Option<i64> {
        match self.commit_revision {
            Some(known) => Some(known - 1),
            None if self.is_record() => None,
            None => Some(self.later_than),
        }
    }

    pub fn token(&self) -> LockToken {
        self.row.token.unwrap_or_default()
    }

    /// The key under which its row is stored, together with the token. It lies in the region.
    pub fn row_key(&self) -> Bytes {
        match self.row.ranges.first() {
            Some(range) if !self.is_record() => range.start.clone(),
            _ => self.row.primary.clone(),
        }
    }
}

fn undelivered(record: &StoredLock) -> Vec<LockToken> {
    record.shares.iter().map(|share| share.token.unwrap_or_default()).collect()
}

pub fn key_range(range: &LockRange) -> KeyRange {
    KeyRange { start: range.start.clone(), end: range.end.clone() }
}
