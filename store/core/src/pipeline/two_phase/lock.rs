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
    /// The seq of the item that created the lock. 0: the lock existed before this term.
    pub created_seq: u64,
    /// The seq of the item in flight that ends the lock. Once that item is evaluated, the overlay shows the transaction's changes.
    pub ended: Option<u64>,
    /// The row that an item in flight will leave, and that item's seq. The revision of a decision is filled in when it arrives.
    pub next: Option<(u64, StoredLock)>,
    /// Whether the lock's next step, a chunk of a delete or the lock's removal, is queued or in flight.
    pub stepping: bool,
    pub(super) delete_range: DeleteRangeState,
    /// The next step is not queued before `age` has reached this.
    pub step_at: u32,
    /// How soon the transaction's decision needs an entry.
    pub urgency: Urgency,
    /// Whether the transaction is over: the primary has said so, or this lock is the record and the coordinator has disconnected.
    pub over: bool,
    /// The connection of the transaction's coordinator. 0: unknown.
    pub connection: u64,
    /// Whether the transaction's coordinator is connected, and has not locked the primary (rule M10).
    pub has_last_agent: bool,
    /// Whether a request has waited for the lock, so that the primary is asked for the outcome at short intervals.
    pub is_polled: bool,
    /// The transaction's number is greater than this: the lock's floor, or a later answer of the primary (rule M7).
    pub later_than: i64,
    /// The transaction's number, if it is known.
    pub commit_revision: Option<i64>,
    /// Locks in other regions whose shares are not known to be done.
    pub undelivered: Vec<LockToken>,
    /// The number of ticks since the lock was created, or since this term began.
    pub age: u32,
    /// The number of ticks since the coordinator's last heartbeat if the lock is a record, and otherwise since the primary's last response.
    /// Equal to `age` if there was none.
    pub unresponsive_ticks: u32,
    /// The keys that are locked, exclusively or shared. For a record, those that were locked until the transaction was decided.
    exclusive: KeySet,
    shared: KeySet,
    /// The locked keys as they were requested (true: exclusively): single keys here, and other ranges in `range_spans`.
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

    /// Whether no key is locked any more, so that the row only records that the transaction has committed.
    pub fn is_only_record(&self) -> bool {
        self.row.ranges.is_empty()
    }

    /// Whether the lock's transaction may still be aborted.
    pub fn is_undecided(&self) -> bool {
        self.row.revision == 0 && self.ended.is_none() && self.next.is_none()
    }

    /// Whether the lock may remain indefinitely, because the transaction's primary does not respond.
    pub fn is_overdue(&self) -> bool {
        self.is_undecided() && !self.is_record() && self.unresponsive_ticks >= OVERDUE_TICKS
    }

    /// Whether the lock may remain for long. A request that waits for such a lock must hold no other lock, and must delay no other request.
    pub fn may_last(&self) -> bool {
        self.is_overdue() || self.is_deleting_range()
    }

    /// Whether the lock's transaction is over without a decision. Only the primary aborts a transaction by itself, when the coordinator has
    /// been unresponsive for too long (rule M4).
    pub fn is_over(&self) -> bool {
        let is_given_up = self.is_record() && self.unresponsive_ticks > UNRESPONSIVE_TICKS_MAX;
        self.is_undecided() && (self.over || is_given_up)
    }

    /// Whether evaluations have to respect the lock.
    pub fn is_held(&self) -> bool {
        sabotage!(
            M8,
            if self.row.revision > 0 && !self.row.wipes.is_empty() {
                return false;
            }
        );
        self.ended.is_none() && !self.row.ranges.is_empty()
    }

    /// Whether the lock's transaction may still attach `lease` to keys here.
    pub fn attaches(&self, lease: i64) -> bool {
        self.is_held() && self.row.attaches.contains(&lease)
    }

    /// Whether the lock blocks a read, or a write, of `span`.
    pub fn conflicts_with(&self, span: &KeyRange, writes: bool) -> bool {
        sabotage!(M2, return false);
        self.is_held() && self.has_locked(span, writes)
    }

    /// Whether the lock as it was granted conflicts with a read, or a write, of `span`. During a large delete, only the keys that are left
    /// still block requests.
    pub fn has_locked(&self, span: &KeyRange, writes: bool) -> bool {
        if let Some(locked) = &self.delete_range.locked {
            return locked.overlaps(span);
        }
        self.exclusive.overlaps(span) || (writes && self.shared.overlaps(span))
    }

    /// The keys at which other requests may be waiting for the lock. `None`: they may be waiting anywhere, because of the lock's leases.
    pub fn keys(&self) -> Option<KeySet> {
        let mut keys = self.exclusive.clone();
        keys.extend(self.shared.clone());
        self.row.attaches.is_empty().then_some(keys)
    }

    /// The locked ranges, and whether each is locked exclusively.
    pub fn ranges(&self) -> impl Iterator<Item = (KeyRange, bool)> + '_ {
        self.row.ranges.iter().map(|range| (key_range(range), range.exclusive))
    }

    /// Whether the lock is a record whose decision is in flight, and has shares for other regions.
    pub fn is_being_decided(&self) -> bool {
        self.row.revision == 0 && self.next.as_ref().is_some_and(|(_, row)| !row.shares.is_empty())
    }

    /// The ranges that the lock's transaction still has to delete, if it has committed at or below `revision` and the lock hides nothing
    /// else. A read at that revision treats these keys as deleted.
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

    /// Postpones the lock's next step, whose data cannot be read. The pause is as long as the lock has existed, so it doubles each time.
    pub fn postpone_step(&mut self) {
        self.stepping = false;
        self.step_at = self.age.saturating_add(self.age.clamp(1, POSTPONE_TICKS_MAX));
    }

    /// Makes the lock's next step wait for the next tick.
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

    /// The key under which the lock's row is stored, together with the token. The key lies in the region.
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
