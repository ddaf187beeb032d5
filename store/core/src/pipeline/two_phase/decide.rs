//! How the locks of transactions over several regions end: decided here, committed as a share, or released.

use std::cell::Cell;

use braid_proto::key_set::KeySet;
use braid_proto::pb::{
    CommitRequest, CommitResponse, DecideRequest, DecideResponse, LockRow, ReleaseResponse, StoredLock, TxnId,
    TxnShare, region_response,
};
use braid_world::sabotage;

use super::lock::TxnLock;
use crate::eval::fill_changes;
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::responses::busy;
use crate::pipeline::unproposed::{EvaluatedItem, RevisionSource, Urgency};
use crate::placeholder::OWN;

/// The size of the keys, in bytes, after which an item that ends locks gets no more of them. A key can be longer than a megabyte, thousands
/// of locks may end at once, and an entry that is too large is rejected.
const ENDED_BYTES: usize = 1 << 20;

/// Completes the row of a decision once its revision is known.
pub fn fill_row(row: &mut StoredLock, lookup: &dyn Fn(u64) -> i64, revision: i64) {
    row.revision = revision;
    fill_changes(&mut row.changes, lookup, revision);
    for share in &mut row.shares {
        fill_changes(&mut share.changes, lookup, revision);
    }
}

impl<R, W> Evaluator<'_, R, W> {
    /// Decides a transaction whose primary belongs to this region.
    pub fn decide(&mut self, to: Option<R>, request: DecideRequest) {
        let mut shares = request.shares.into_iter();
        let own = self.expand_small_range_deletes(shares.next().unwrap_or_default());
        let found = own.token.and_then(|token| self.leader_state.locks.get_mut(token));
        let lock = match found.filter(|lock| lock.row.txn == request.txn) {
            Some(lock) if lock.is_undecided() => lock,
            Some(lock) if lock.row.revision == 0 => return self.reject(to, busy("the transaction is being decided")),
            // A late copy gets the same answer as the first request, as long as that is known.
            Some(lock) => {
                let again = DecideResponse { over: false, revision: lock.row.revision };
                return self.push_bound(to, region_response::Result::Decide(again), None);
            }
            None => {
                let over = DecideResponse { over: true, revision: 0 };
                return self.push_bound(to, region_response::Result::Decide(over), None);
            }
        };
        let seq = self.cross_term.next_seq();
        let TxnShare { changes, subs, wipes: range_deletes, token, .. } = own;
        let (at_once, freed, urgency) = (range_deletes.is_empty(), lock.keys(), lock.urgency);
        let mut row =
            StoredLock { shares: shares.collect(), wipes: range_deletes, attaches: Vec::new(), ..lock.row.clone() };
        if at_once {
            row.ranges.clear();
            lock.ended = Some(seq);
        }
        let stays = !at_once || !row.shares.is_empty();
        lock.next = stays.then(|| (seq, row.clone()));
        lock.stepping = false;
        let written = LockRow { key: lock.row_key(), token, lock: stays.then_some(row) };
        // The decision replaces the row of an early lock. If the decision fails, the lock is only in memory, which rule M3 allows.
        self.leader_state.unproposed.drop_lock_rows(lock.created_seq);
        self.leader_state.overlay.push(seq, self.max_seen_revision, &changes);
        let response = DecideResponse { over: false, revision: OWN };
        let item = EvaluatedItem::new(to, region_response::Result::Decide(response), seq);
        self.leader_state.push(EvaluatedItem {
            revision_source: RevisionSource::Own,
            urgency,
            changes,
            subs,
            locks: vec![written],
            ..item
        });
        if at_once {
            self.leader_state.queue.unpark_at(freed);
        }
    }

    /// Logs this region's share of a committed transaction, together with the end of its lock (step 7).
    pub fn commit(&mut self, to: Option<R>, request: CommitRequest) {
        let share = self.expand_small_range_deletes(request.share.unwrap_or_default());
        let done = region_response::Result::Commit(CommitResponse {});
        let Some(lock) = share.token.and_then(|token| self.leader_state.locks.get_mut(token)) else {
            // The share is done and applied. But a leader that was deposed does not know about later locks, so it is confirmed first.
            return self.reply_if_leader(to, done);
        };
        if !lock.is_undecided() {
            return self.reject(to, busy("this region's part of the transaction is being applied"));
        }
        let seq = self.cross_term.next_seq();
        let revision = request.revision;
        sabotage!(R1, let revision = revision + 1);
        lock.commit_revision = Some(revision);
        self.leader_state.newest_share = self.leader_state.newest_share.max(request.revision);
        let (key, freed) = (lock.row_key(), lock.keys());
        let TxnShare { changes, subs, wipes: range_deletes, token, .. } = share;
        self.leader_state.overlay.push_known(seq, revision, &changes);
        if range_deletes.is_empty() {
            lock.ended = Some(seq);
            let locks = vec![LockRow { key, token, lock: None }];
            // The client has its response already.
            let (revision_source, urgency) = (RevisionSource::Known(revision), Urgency::Deferred);
            self.leader_state.push(EvaluatedItem {
                revision_source,
                urgency,
                changes,
                subs,
                locks,
                ..EvaluatedItem::new(to, done, seq)
            });
            return self.leader_state.queue.unpark_at(freed);
        }
        let row = StoredLock { revision, wipes: range_deletes, attaches: Vec::new(), ..lock.row.clone() };
        lock.next = Some((seq, row.clone()));
        let locks = vec![LockRow { key, token, lock: Some(row) }];
        self.reject(to, busy("this region's part of the transaction is being applied"));
        self.leader_state.push(EvaluatedItem {
            revision_source: RevisionSource::Known(revision),
            changes,
            subs,
            locks,
            ..EvaluatedItem::new(None, done, seq)
        });
    }

    /// Releases everything that a transaction has locked here, and withdraws its waiting requests.
    pub fn release(&mut self, to: Option<R>, txn: TxnId) {
        for queued in self.leader_state.queue.withdraw(txn, &self.leader_state.locks) {
            self.reject(queued.to, busy("the transaction was aborted"));
        }
        let is_held = |lock: &TxnLock| lock.row.txn == Some(txn);
        match self.leader_state.locks.any(|lock| is_held(lock) && lock.is_undecided()) {
            true => self.abort_locks(to, is_held),
            false => self.reply(to, region_response::Result::Release(ReleaseResponse {})),
        }
    }

    /// Ends undecided locks. Their transaction changes nothing here.
    pub fn abort_locks(&mut self, to: Option<R>, given_up: impl Fn(&TxnLock) -> bool) {
        let ends = |lock: &TxnLock| lock.is_undecided() && given_up(lock);
        let freed: Option<Vec<KeySet>> =
            self.leader_state.locks.iter().filter(|lock| ends(lock)).map(TxnLock::keys).collect();
        if self.end_locks(to, ends) {
            self.leader_state.queue.unpark_at(freed.map(|freed| freed.into_iter().flatten().collect()));
        }
    }

    /// Ends locks without changes under them. Returns false if there are none, and nobody waits for a response. `ends` must be false for
    /// locks that have ended.
    fn end_locks(&mut self, mut to: Option<R>, ends: impl Fn(&TxnLock) -> bool) -> bool {
        if to.is_none() && !self.leader_state.locks.any(&ends) {
            return false;
        }
        loop {
            let room = Cell::new(ENDED_BYTES);
            let fits = |lock: &TxnLock| room.replace(room.get().saturating_sub(lock.row_key().len())) > 0;
            let seq = self.cross_term.next_seq();
            let locks = self.leader_state.locks.end(seq, |lock| ends(lock) && fits(lock));
            let is_last = !self.leader_state.locks.any(&ends);
            let to = to.take_if(|_| is_last);
            self.leader_state.push(EvaluatedItem {
                locks,
                ..EvaluatedItem::new(to, region_response::Result::Release(ReleaseResponse {}), seq)
            });
            if is_last {
                return true;
            }
        }
    }
}
