//! The time in which a peer evaluates as its region's leader: a term, or the part of a term before or after a freeze.
//!
//! Everything here depends on what only this leader knows to be in flight, so it all ends together. [`LeaderState::end`] answers the
//! requests and readers that still wait.

use braid_proto::id::Term;
use braid_proto::key::KeyRange;
use braid_proto::pb::{Refusal, StoredLock, region_response};
use braid_world::sabotage;

use super::barrier::Barrier;
use super::entries::ProposedEntries;
use super::leases::{AttachedLeases, LeaseScanBudget, LeaseTable, RevokeWaiters};
use super::queue::CommandQueue;
use super::recent_revisions::RecentRevisions;
use super::responses::{reject, reply, reply_if_leader};
use super::two_phase::{DeniedTxns, FinishedRecords, LockTable};
use super::unproposed::{EvaluatedItem, UnproposedItems};
use super::waiters::PipelineWaiters;
use super::{CrossTermState, Effect, Pipeline, WakeReason};
use crate::frontier::{self, Frontier, FrontierLock};
use crate::overlay::Overlay;

/// Identifies a leadership among all leaderships of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderStateId(u64);

/// A term that this peer leads, and what it has told others in it. That is valid for as long as the term lasts, even if the region was
/// frozen meanwhile.
#[derive(Default)]
pub struct LeaderTerm {
    pub term: Term,
    /// Transactions that it has declared over.
    pub denied: DeniedTxns,
}

pub struct LeaderState<R, W> {
    pub id: LeaderStateId,
    pub leader_term: LeaderTerm,
    /// Everything up to this seq is applied, or was never part of this leadership. Inclusive.
    pub applied: u64,
    /// Writes that are not applied yet.
    pub overlay: Overlay,
    /// The numbers of recent writes.
    pub revisions: RecentRevisions,
    /// Work that is not evaluated yet.
    pub queue: CommandQueue<R>,
    /// Evaluated items that are not proposed yet.
    pub unproposed: UnproposedItems<R>,
    /// Responses and readers that wait for writes or locks.
    pub waiters: PipelineWaiters<R, W>,
    /// Locks and records of transactions over several regions.
    pub locks: LockTable,
    /// Records that have left `locks`, but still have rows.
    pub finished: FinishedRecords,
    /// The newest revision of a share here. The sequencer has assigned it, although this process may not have heard of it.
    pub newest_share: i64,
    /// The leases whose records belong to this region.
    pub leases: LeaseTable,
    /// The leases that puts in this region may name.
    pub attached: AttachedLeases<R>,
    /// What waits until a lease is gone.
    pub revoke_waiters: RevokeWaiters<R, W>,
    /// When the keys of leases may be read.
    pub lease_scan_budget: LeaseScanBudget,
    /// A check of all locks is queued ([`super::Command::CleanUpLocks`]).
    pub lock_cleanup_queued: bool,
    /// A requested stop of evaluation.
    pub barrier: Option<Barrier>,
    /// The newest seq of restored data. 0: none.
    pub restored: u64,
    /// Shares are not deferred until then, because a read had to wait for one.
    pub prompt_until_ms: u64,
}

impl<R, W> Pipeline<R, W> {
    /// The revision up to which every event of this region is applied here (rule F1). `max_seen_revision` must have been read before. To
    /// promise the result to others, confirm the term as well.
    pub fn frontiers(&self, max_seen_revision: i64) -> Frontier {
        Frontier::below(self.complete_up_to(max_seen_revision), self.holders())
    }

    /// The lowest value in [`Self::frontiers`].
    pub fn frontier(&self, max_seen_revision: i64) -> i64 {
        frontier::least(self.complete_up_to(max_seen_revision), self.holders())
    }

    fn complete_up_to(&self, max_seen_revision: i64) -> i64 {
        let asked = self.state.leader_state().and_then(|leader_state| leader_state.unproposed.floor());
        sabotage!(N2, let asked = None);
        let entries = self.cross_term.entries.lowest().map(|lowest| lowest - 1);
        asked.into_iter().chain(entries).fold(max_seen_revision, i64::min)
    }

    fn holders(&self) -> impl Iterator<Item = FrontierLock<'_>> {
        let locks = self.state.leader_state().into_iter().flat_map(|leader_state| leader_state.locks.iter());
        locks.filter_map(|lock| Some(FrontierLock { row: &lock.row, revision: lock.frontier()? }))
    }
}

impl<R, W> LeaderState<R, W> {
    /// Starts from the locks that are applied now (rule O2). The caller then [adds the leases](Self::adopt_leases).
    pub fn new(led: LeaderTerm, locks: Vec<StoredLock>, cross_term: &mut CrossTermState<R>) -> Self {
        Self {
            id: LeaderStateId(cross_term.next_id()),
            leader_term: led,
            applied: cross_term.seq,
            overlay: Overlay::default(),
            revisions: RecentRevisions::default(),
            queue: CommandQueue::new(),
            unproposed: UnproposedItems::new(),
            waiters: PipelineWaiters::new(),
            locks: LockTable::load(locks),
            finished: FinishedRecords::default(),
            leases: LeaseTable::default(),
            attached: AttachedLeases::new(),
            revoke_waiters: RevokeWaiters::new(),
            lease_scan_budget: LeaseScanBudget::default(),
            newest_share: 0,
            lock_cleanup_queued: false,
            barrier: None,
            restored: 0,
            prompt_until_ms: 0,
        }
    }

    /// Ends the leadership. Work that was not proposed certainly did not happen, and is answered with `refusal` (rule O1).
    pub fn end(mut self, refusal: &Refusal, effects: &mut Vec<Effect<R, W>>) {
        let refuse_it = |to| reject(to, refusal.clone());
        let lost = |reader| Effect::Wake { reader, woken: WakeReason::Lost };
        self.revoke_waiters.hand_over_all(effects);
        let (until_gone, lease_readers) = self.revoke_waiters.into_parts();
        let (unanswered, readers) = self.waiters.into_parts();
        let command = self.queue.into_commands().chain(self.attached.into_commands()).chain(until_gone);
        effects.extend(self.unproposed.take_all().filter_map(|item| item.to).map(refuse_it));
        effects.extend(command.filter_map(|queued| queued.to).map(refuse_it));
        effects.extend(lease_readers.map(lost));
        effects.extend(unanswered.map(refuse_it));
        effects.extend(readers.map(lost));
    }

    pub fn term(&self) -> Term {
        self.leader_term.term
    }

    /// The amount of work that waits for evaluation.
    pub fn queued(&self) -> usize {
        self.queue.len() + self.attached.queued() + self.revoke_waiters.queued()
    }

    /// See [`super::Pipeline::is_quiescent`].
    pub fn is_quiescent(&self) -> bool {
        !self.unproposed.awaits_revisions() && self.locks.is_empty() && self.barrier.is_none()
    }

    /// Whether others may be waiting for the items that are not proposed. Then all of these count as urgent.
    pub fn may_block_others(&self, entries: &ProposedEntries<R>) -> bool {
        self.queue.len() > 0 || self.barrier.is_some() || self.is_read_waiting(entries)
    }

    /// Whether a read or a response waits for one of them.
    pub fn is_read_waiting(&self, entries: &ProposedEntries<R>) -> bool {
        self.waiters.wait_beyond(entries.newest().unwrap_or(self.applied))
    }

    pub fn push(&mut self, mut item: EvaluatedItem<R>) {
        item.applied_seq = self.applied;
        self.unproposed.push(item);
    }

    /// Sends a response that changes nothing, once the write that it `depends_on` is applied (rule O4).
    pub fn respond(
        &mut self,
        to: Option<R>,
        response: region_response::Result,
        depends_on: Option<u64>,
        effects: &mut Vec<Effect<R, W>>,
    ) {
        let Some(to) = to else { return };
        match depends_on.filter(|seq| *seq > self.applied) {
            Some(seq) => {
                sabotage!(O4, return effects.push(reply(to, response)));
                self.waiters.hold(seq, to, response);
            }
            None => effects.push(reply_if_leader(to, self.term(), response)),
        }
    }

    /// Everything up to `seq` is applied, at `now`.
    pub fn applied_up_to(&mut self, seq: u64, now: u64, effects: &mut Vec<Effect<R, W>>) {
        self.applied = self.applied.max(seq);
        self.overlay.prune(seq);
        self.locks_applied(seq, effects);
        self.leases_applied(seq, now, effects);
        self.waiters.applied(seq, self.leader_term.term, effects);
        self.queue.applied(seq);
    }

    /// Writes from `first` on will certainly not happen.
    pub fn roll_back(&mut self, first: u64, why: &str, effects: &mut Vec<Effect<R, W>>) {
        self.overlay.truncate(first);
        self.locks.truncate(first);
        self.truncate_leases(first, effects);
        self.waiters.on_rolled_back(first, why, effects);
        self.schedule_steps();
        // There may be locks among them that others have met.
        self.waiters.wake_unlocked(&self.locks, effects);
        self.queue.unpark();
    }

    /// The region has another range. Waiting work is evaluated again, and leases outside the range are forgotten.
    pub fn on_range_changed(&mut self, range: &KeyRange, effects: &mut Vec<Effect<R, W>>) {
        self.retain_leases_in_range(range, effects);
        self.queue.unpark();
    }

    /// See [`super::Pipeline::drop_cancelled`].
    pub fn drop_cancelled(&mut self, asker_is_gone: &impl Fn(&R) -> bool, reader_is_gone: &impl Fn(&W) -> bool) {
        self.queue.drop_cancelled(asker_is_gone, &self.locks);
        self.waiters.drop_cancelled(reader_is_gone);
        self.attached.drop_cancelled(asker_is_gone);
        self.revoke_waiters.drop_cancelled(asker_is_gone, reader_is_gone);
    }

    /// Whether nothing is in flight.
    pub fn is_idle(&self, entries: &ProposedEntries<R>) -> bool {
        self.unproposed.is_empty() && entries.is_empty()
    }
}
