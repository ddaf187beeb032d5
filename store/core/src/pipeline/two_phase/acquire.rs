//! Locks keys of a region for transactions over several regions: which requests wait, which get a conflict, and what a response contains
//! (rules M2, M5).
//!
//! There are two kinds of lock requests. Some wait, oldest transaction first, and are evaluated again when a lock ends. The others are
//! answered at once, with one exception: they also wait if everything in their way belongs to transactions that have happened. Such locks
//! end without any further action, so waiting for them cannot cause a deadlock, no matter which other locks the waiting transaction holds.
//!
//! A lock may last, because its primary is lost or it wipes many keys. It must delay only those that need its keys. So only the first lock
//! of a transaction waits for it, and a request that waits for it delays no other.

use std::cell::LazyCell;
use std::ops::ControlFlow;
use std::slice;

use braid_common::budget::{MemoryCharge, kv_bytes};
use braid_proto::etcd::etcdserverpb::{TxnRequest, TxnResponse};
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    LockRange, LockRead, LockRequest, LockResponse, LockRow, LockToken, LockedData, StoredLock, TxnId, region_response,
};
use braid_world::{sabotage, world};
use bytes::Bytes;
use prost::Message as _;

use super::access_set::AccessSet;
use super::lock::{TxnLock, key_range};
use super::lock_table::LOCKS_MAX;
use crate::eval::{self, EFFECT_BYTES_MAX, EvalContext, EvalOutcome, EvalRequest, ReadBudget, key_value};
use crate::pipeline::Command;
use crate::pipeline::barrier::Barrier;
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::queue::{ParkPosition, ParkedCommand, is_first_lock};
use crate::pipeline::responses::{busy, too_large};
use crate::pipeline::unproposed::{EvaluatedItem, Urgency};
use crate::view::{Damaged, OverlayView};

/// The maximum size of the data in a lock's response, in bytes. The coordinator reads the rest by itself.
const LOCK_READ_BYTES_MAX: usize = 32 << 20;
/// The [`ReadBudget`] for ranges whose keys are sent on to a last agent. Beyond it, the transaction locks all its regions.
const LAST_AGENT_RECORDS_MAX: usize = 1_024;

/// What happens to a lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockAdmission {
    /// The lock is granted.
    Grant,
    /// The request is parked until the locks in its way end.
    Park,
    /// The request is answered with a conflict.
    Conflict,
    /// The request's sender is gone. A lock would remain until the transaction is aborted.
    Cancelled,
}

impl<R, W> Evaluator<'_, R, W> {
    /// What happens to `request`, which `to` has sent, and which locks what is `wanted`. `passed`: the barrier that lets it through, if
    /// there is one.
    pub(super) fn may_lock(
        &self,
        to: Option<&R>,
        position: ParkPosition,
        request: &LockRequest,
        wanted: &[(KeyRange, bool)],
        passed: Option<&Barrier>,
    ) -> LockAdmission {
        if to.is_some_and(self.cross_term.is_cancelled) {
            return LockAdmission::Cancelled;
        }
        let (locks, is_open) = (&self.leader_state.locks, self.leader_state.barrier.is_none());
        let decided = |lock: &TxnLock| {
            lock.commit_revision.is_some() || lock.row.txn.is_some_and(|txn| request.decided.contains(&txn))
        };
        let has_lasting = LazyCell::new(|| locks.any(TxnLock::may_last));
        let is_stalled = |accesses: &[(KeyRange, bool)]| *has_lasting && locks.may_block_long(accesses);
        let wants = LazyCell::new(|| AccessSet::of(wanted));
        // A request that waits for the barrier is overtaken: the barrier may be waiting for this transaction.
        let is_kept_out = |parked: &ParkedCommand<R>| match &parked.queued.command {
            Command::Lock(other) => passed.is_some_and(|barrier| !barrier.allows_lock(other, &parked.accesses, locks)),
            _ => false,
        };
        // So are all others if the transaction already has a lock on lower keys here, as after a merge: they may be waiting for that lock,
        // or behind others that are.
        let first = request.ranges.first().map(|range| &range.start);
        let is_lower = |lock: &TxnLock| lock.row.ranges.first().map(|range| &range.start) < first;
        let goes_on =
            LazyCell::new(|| locks.any(|lock| lock.is_held() && lock.row.txn == request.txn && is_lower(lock)));
        // Otherwise, requests that wait for a lock must not be overtaken, because this one could keep them waiting forever.
        let is_before = |parked: &&ParkedCommand<R>| {
            wants.conflicts_with(&parked.accesses) && !*goes_on && !is_kept_out(parked) && !is_stalled(&parked.accesses)
        };
        let mut waiters = self.leader_state.queue.parked_before(position).filter(is_before).peekable();
        let clear = is_open && !locks.conflict_with(wanted) && waiters.peek().is_none();
        match clear {
            true if self.comes_too_late(request) => LockAdmission::Conflict,
            true => LockAdmission::Grant,
            false if is_first_lock(request) => LockAdmission::Park,
            false if is_stalled(wanted) => LockAdmission::Conflict,
            false if request.wait => LockAdmission::Park,
            // The transaction may hold locks that others wait for, so waiting for these others could cause a deadlock. It waits neither for
            // an undecided lock, nor behind a request that is about to get one.
            false => {
                let passes = |waiter: &ParkedCommand<R>| {
                    matches!(waiter.queued.command, Command::Evaluate(_))
                        && locks.all_conflicting(&waiter.accesses, decided)
                };
                let soon = is_open && locks.all_conflicting(wanted, decided) && waiters.all(passes);
                if soon { LockAdmission::Park } else { LockAdmission::Conflict }
            }
        }
    }

    /// See [`LockResponse::contended`]. Locks and parked requests can only be in the way of a request that `has_conflict`.
    pub(super) fn contended_ranges(
        &self,
        request: &LockRequest,
        wanted: &[(KeyRange, bool)],
        has_conflict: bool,
    ) -> Vec<u32> {
        if !request.last_agent || request.wait {
            return Vec::new();
        }
        let (locks, overlay, queue) = (&self.leader_state.locks, &self.leader_state.overlay, &self.leader_state.queue);
        // A share in flight usually belongs to the same client's previous transaction.
        let is_written =
            |span: &KeyRange| overlay.touches(span).is_some_and(|seq| !locks.any(|lock| lock.ended == Some(seq)));
        let parked = LazyCell::new(|| {
            AccessSet::of(&queue.parked().flat_map(|parked| parked.accesses.iter().cloned()).collect::<Vec<_>>())
        });
        let is_wanted = |access: &[(KeyRange, bool)]| locks.conflict_with(access) || parked.conflicts_with(access);
        let indexed = (0_u32..).zip(wanted);
        let contended = indexed
            .filter(|&(_, access)| is_written(&access.0) || (has_conflict && is_wanted(slice::from_ref(access))));
        contended.map(|(index, _)| index).collect()
    }

    /// Whether `request` is for a primary's lock that was requested together with the others, and a participant may have been told that
    /// there is no record.
    fn comes_too_late(&self, request: &LockRequest) -> bool {
        let leader =
            LockToken { region_id: request.primary_region, term: request.primary_term, seq: request.primary_seq };
        leader.term != 0 && !self.may_create_record(request.txn.unwrap_or_default(), leader)
    }

    /// Whether this peer is the `leader` that the coordinator knew before it requested any lock, and has not declared `txn` over since.
    pub(super) fn may_create_record(&self, txn: TxnId, leader: LockToken) -> bool {
        let led = &self.leader_state.leader_term;
        let here = leader.region_id == self.cross_term.region.id && leader.term == led.term.0;
        sabotage!(M3, return true);
        here && led.denied.allows(txn, leader.seq)
    }

    /// Locks keys that nobody has locked, unless the transaction would change nothing. `waited`: the request was parked before.
    pub(super) fn lock(
        &mut self,
        mut to: Option<R>,
        request: LockRequest,
        wanted: &[(KeyRange, bool)],
        waited: bool,
    ) -> Result<(), Damaged> {
        // A transaction that already has locks here gets more in any case. It may have two parts here if their regions were merged, and
        // must not wait for itself.
        let (locks, is_full) = (&self.leader_state.locks, self.leader_state.locks.len() >= world::limit(LOCKS_MAX));
        if is_full && !locks.any(|lock| lock.row.txn == request.txn) {
            // A refusal is repeated. That is a wait, and the locks here may be waiting for one that was taken out of order.
            let conflict = LockResponse { conflict: true, ..LockResponse::default() };
            match request.wait {
                true => self.reject(to, busy("the region has too many locks")),
                false => self.reply(to, region_response::Result::Lock(conflict)),
            }
            return Ok(());
        }
        // The row of the lock contains them, and raft would reject an entry that is too large.
        if request.ranges.iter().map(LockRange::encoded_len).sum::<usize>() > EFFECT_BYTES_MAX {
            self.reject(to, too_large());
            return Ok(());
        }
        let unknown = |lease: &&i64| !self.leader_state.attached.known().contains(lease);
        let unattached: Vec<i64> = request.attaches.iter().filter(unknown).copied().collect();
        if !unattached.is_empty() {
            let response = LockResponse { unattached, ..LockResponse::default() };
            self.reply(to, region_response::Result::Lock(response));
            return Ok(());
        }
        let data = match self.readable(&mut to, self.read_locked(&request))? {
            LockReadOutcome::Holds(data) => data,
            LockReadOutcome::Fails { response, rests_on: depends_on } if request.returns_failed_txn => {
                self.push_bound(to, region_response::Result::Txn(response), depends_on);
                return Ok(());
            }
            LockReadOutcome::Fails { rests_on: depends_on, .. } => {
                let response = LockResponse { fails: true, waited, ..LockResponse::default() };
                self.reply_compare_failed(to, region_response::Result::Lock(response), depends_on);
                return Ok(());
            }
            LockReadOutcome::TooLarge => {
                self.reject(to, too_large());
                return Ok(());
            }
        };
        let decided = if request.wait { self.decided_before(wanted) } else { Vec::new() };
        let contended = self.contended_ranges(&request, wanted, false);
        let seq = self.cross_term.next_seq();
        let token = LockToken { region_id: self.cross_term.region.id, term: self.leader_state.term().0, seq };
        let row = StoredLock {
            txn: request.txn,
            token: Some(token),
            primary: request.primary,
            ranges: request.ranges,
            floor: self.max_seen_revision.max(self.leader_state.newest_share),
            attaches: request.attaches,
            ..StoredLock::default()
        };
        sabotage!(M7, let row = StoredLock { floor: self.max_seen_revision + 100, ..row });
        let mut lock = TxnLock::new(row.clone(), seq);
        (lock.has_last_agent, lock.connection) = (request.last_agent, request.connection);
        // Otherwise the response depends on writes in flight (rule O4), and others are likely to want these keys next.
        let is_settled =
            decided.is_empty() && wanted.iter().all(|(span, _)| self.leader_state.overlay.touches(span).is_none());
        if request.deferrable && is_settled {
            lock.urgency = Urgency::Deferrable;
        } else if request.last_agent && !request.deferrable {
            lock.urgency = Urgency::Eager;
        }
        let (is_early, urgency) = (request.early && is_settled && lock.is_record(), lock.urgency);
        let locks = vec![LockRow { key: lock.row_key(), token: Some(token), lock: Some(row) }];
        self.leader_state.locks.insert(lock);
        let response = LockResponse { token: Some(token), data, decided, contended, waited, ..LockResponse::default() };
        let response = region_response::Result::Lock(response);
        let item = if is_early {
            // CRASH: answered, and not in the log. Safe: without this lock there is no decision, and the transaction is over (rule M3).
            self.reply(to, response);
            EvaluatedItem {
                urgency: Urgency::Idle,
                ..EvaluatedItem::new(None, region_response::Result::Lock(LockResponse::default()), seq)
            }
        } else {
            EvaluatedItem { urgency, ..EvaluatedItem::new(to, response, seq) }
        };
        self.leader_state.push(EvaluatedItem { locks, ..item });
        Ok(())
    }

    /// Answers when the writes that the compare has seen have their numbers and are applied. A bound that is taken after that covers them.
    fn reply_compare_failed(&mut self, to: Option<R>, response: region_response::Result, depends_on: Option<u64>) {
        let proposed = self.cross_term.entries.newest().max(Some(self.leader_state.applied));
        match depends_on > proposed {
            // The write may still be cancelled, and then this response must be too.
            true => self.push_bound(to, response, depends_on),
            // This way, locks that are evaluated after this one need not wait for a bound.
            false => self.leader_state.respond(to, response, depends_on, self.effects),
        }
    }

    /// Transactions that had locked the same keys and are being decided here. The response with this list comes after their decision in
    /// the log. Earlier ones are left out: their shares are already sent, and the coordinator would take them for contention.
    fn decided_before(&self, wanted: &[(KeyRange, bool)]) -> Vec<TxnId> {
        let before = self
            .leader_state
            .locks
            .overlapping(wanted)
            .filter(|lock| lock.is_being_decided())
            .filter_map(|lock| lock.row.txn);
        before.take(DECIDED_MAX).collect()
    }

    /// Reads the data under the lock.
    fn read_locked(&self, request: &LockRequest) -> Result<LockReadOutcome, Damaged> {
        let view = self.view();
        if !request.compares.is_empty() {
            let compares = EvalRequest::Txn(TxnRequest { compare: request.compares.clone(), ..TxnRequest::default() });
            let (max_seen_revision, compacted) = (self.max_seen_revision, self.cross_term.compacted);
            let context = EvalContext {
                max_seen_revision,
                compacted,
                records_read_max: eval::eval_records_max(),
                ..EvalContext::default()
            };
            // If a compare depends on a number that has not arrived, or on too many keys, the coordinator evaluates it under the locks.
            if let EvalOutcome::Read { response: region_response::Result::Txn(judged), depends_on } =
                eval::evaluate(&compares, &view, &context)?
                && !judged.succeeded
            {
                return Ok(LockReadOutcome::Fails { response: judged, rests_on: depends_on });
            }
        }
        let (mut data, mut bytes) = (Vec::with_capacity(request.reads.len()), 0);
        let records_max = if request.last_agent { LAST_AGENT_RECORDS_MAX } else { usize::MAX };
        let budget = ReadBudget::new(records_max.min(eval::eval_records_max()));
        for read in &request.reads {
            if bytes <= LOCK_READ_BYTES_MAX || read.count_only {
                let mut found = read_span(&view, read, &budget)?;
                bytes += found.kvs.iter().map(|kv| kv.key.len() + kv.value.len() + 32).sum::<usize>();
                let (mut charge, memory) = (MemoryCharge::default(), found.kvs.iter().map(kv_bytes).sum());
                let is_paid = self.cross_term.budget.resize(&mut charge, memory);
                if (bytes <= LOCK_READ_BYTES_MAX && (is_paid || !read.may_be_left)) || read.count_only {
                    charge.attach_to_keys(&mut found.kvs);
                    data.push(found);
                    continue;
                }
            }
            if !read.may_be_left {
                return Ok(LockReadOutcome::TooLarge);
            }
            data.push(LockedData { left: true, ..LockedData::default() });
        }
        Ok(LockReadOutcome::Holds(data))
    }
}

/// Reads what `read` asks for, or leaves it to the coordinator if `budget` is not enough.
fn read_span(view: &OverlayView<'_>, read: &LockRead, budget: &ReadBudget) -> Result<LockedData, Damaged> {
    let range = KeyRange { start: read.start.clone(), end: read.end.clone() };
    if read.count_only {
        return Ok(LockedData { count: view.count(&range)? as i64, ..LockedData::default() });
    }
    // A lease revocation cannot read the keys in another way.
    let all = ReadBudget::new(usize::MAX);
    let budget = if read.may_be_left && !range.is_single() { budget } else { &all };
    let found = match &read.compare {
        Some(compare) => eval::deciding_keys(view, compare, &range, budget)?,
        None => {
            let (mut kvs, mut bytes) = (Vec::new(), 0);
            view.scan(&range, &mut |key, record| {
                let mut kv = key_value(key, record);
                if read.keys_only {
                    kv.value = Bytes::new();
                }
                bytes += kv.key.len() + kv.value.len();
                kvs.push(kv);
                match budget.take_record(key.len() + record.value.len()) && bytes <= LOCK_READ_BYTES_MAX {
                    true => ControlFlow::Continue(()),
                    false => ControlFlow::Break(()),
                }
            })?;
            (!budget.is_exceeded()).then_some(kvs)
        }
    };
    Ok(match found {
        Some(kvs) => LockedData { count: kvs.len() as i64, kvs, left: false },
        None => LockedData { left: true, ..LockedData::default() },
    })
}

/// The maximum number of transactions that a lock's response names. If one is left out, its locks are waited for in key order.
const DECIDED_MAX: usize = 64;

/// What a lock request finds.
enum LockReadOutcome {
    /// All compares hold, and this is the data under the lock.
    Holds(Vec<LockedData>),
    /// One of the compares does not hold.
    Fails {
        response: TxnResponse,
        /// The newest write in flight that this depends on.
        rests_on: Option<u64>,
    },
    /// More data than a response may contain, for a coordinator that cannot read it in another way.
    TooLarge,
}

/// What `request` reads or, if the flag is set, may write.
pub(super) fn wanted(request: &LockRequest) -> Vec<(KeyRange, bool)> {
    request.ranges.iter().map(|range| (key_range(range), range.exclusive)).collect()
}
