//! A region's part in transactions over several regions (rules M2 to M8). `docs/decisions/transactions.md` describes the whole
//! protocol, with its steps and crash points.
//!
//! | Requested by | What | Effect here |
//! |---|---|---|
//! | coordinator | lock | writes a row through the log, and returns the data under the lock; the primary at once (`acquire`) |
//! | coordinator | decide (primary) | takes a number, and writes the own share and a record of all others in one entry (`decide`) |
//! | coordinator | decide (last agent) | the same without a lock here: evaluates the transaction itself (`last_agent`) |
//! | coordinator | release | ends undecided locks: all of the transaction, or one |
//! | primary | commit | writes a share and unlocks, in one entry |
//! | itself | step | deletes the next keys of a large share (`delete_range`) |
//! | itself | tidy | ends locks whose coordinator is unresponsive, or whose primary has no record |

use braid_proto::key::KeyRange;
use braid_proto::pb::{LockResponse, LockToken, ReleaseResponse, TxnId, region_response};
use braid_world::sabotage;
use bytes::Bytes;

use super::barrier::Barrier;
use super::evaluate::Evaluator;
use super::leader_state::LeaderState;
use super::queue::QueuedCommand;
use super::role::PipelineRole;
use super::unproposed::{EvaluatedItem, Urgency};
use super::{Command, Effect, LONG_TICKS, Pipeline, WakeReason};
use crate::view::{BaseView, Damaged};

mod access_set;
mod acquire;
mod decide;
mod delete_range;
mod denied_txns;
mod finished_records;
mod last_agent;
mod lock;
mod lock_index;
mod lock_table;
mod resolve;

pub use access_set::AccessSet;
use acquire::{LockAdmission, wanted};
pub use decide::fill_row;
#[cfg(test)]
pub use delete_range::{DELETE_CHUNK_KEYS, PROGRESS_TICKS};
pub use delete_range::{delete_chunk_keys, delete_cost_bytes, is_delete_chunk_full};
pub use denied_txns::DeniedTxns;
pub use finished_records::{FINISHED_WAIT_MS, FinishedRecords};
pub use last_agent::LastAgentTxn;
pub use lock::TxnLock;
pub use lock_table::{LOCKS_MAX, LockTable, OVERDUE_TICKS, STATUS_CHECK_TICKS, UNRESPONSIVE_TICKS_MAX};

/// The outcome of a transaction, as its primary's leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnOutcome {
    /// There is no record, so the transaction is over.
    Over,
    /// The transaction's revision has not been requested yet.
    Undecided,
    /// The transaction has committed at this revision.
    Committed(i64),
    /// Ask again when this item is applied.
    Wait(u64),
}

/// Why a read must wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadBlocker {
    /// The item with this seq is not applied yet.
    InFlight(u64),
    /// The transaction with this lock has committed at or below the read's revision, and this region has not finished applying its share.
    /// The lock ends with the share.
    Share(LockToken),
    /// A transaction may have committed at or below the read's revision. Only its primary knows.
    Lock {
        token: LockToken,
        txn: TxnId,
        /// The primary key, where the record is.
        primary: Bytes,
    },
}

/// Calls from outside the pipeline.
impl<R, W> Pipeline<R, W> {
    /// Whether transactions over several regions have locks or records here.
    #[cfg(test)]
    pub fn has_locks(&self) -> bool {
        self.state.leader_state().is_some_and(|leader_state| !leader_state.locks.is_empty())
    }

    /// The coordinator of `txn` is still at work. Returns false if the transaction is over.
    pub fn on_txn_heartbeat(&mut self, txn: TxnId) -> bool {
        let Some(leader_state) = self.state.leader_state_mut() else { return false };
        let record = leader_state.locks.iter_mut().find(|lock| lock.row.txn == Some(txn) && lock.is_record());
        record.is_some_and(|record| {
            record.unresponsive_ticks = 0;
            true
        })
    }

    /// Whether this leader is about to find out if a transaction from before its term is over. Another leader would start again.
    pub fn awaits_txn_heartbeat(&self) -> bool {
        let is_unheard =
            |lock: &TxnLock| lock.created_seq == 0 && lock.unresponsive_ticks == lock.age && lock.is_undecided();
        // A lost primary, or an abort behind a long queue, must not keep leadership here.
        let is_awaited = |lock: &TxnLock| is_unheard(lock) && !lock.is_overdue() && lock.age < LONG_TICKS;
        self.state.leader_state().is_some_and(|leader_state| leader_state.locks.any(is_awaited))
    }

    /// The outcome of `txn`, whose primary belongs to this region. Only valid while this peer leads, so check that last.
    pub fn outcome(&mut self, txn: TxnId) -> TxnOutcome {
        let leader_state = match &mut self.state {
            PipelineRole::Leading(leader_state) => leader_state,
            // No record was left when the region was frozen. The merge's target may have locks that wait for this answer.
            PipelineRole::Frozen(Some(led)) => {
                led.denied.insert(txn, self.cross_term.seq);
                return TxnOutcome::Over;
            }
            _ => return TxnOutcome::Over,
        };
        match leader_state.locks.record(txn) {
            None => {
                leader_state.leader_term.denied.insert(txn, self.cross_term.seq);
                TxnOutcome::Over
            }
            Some(TxnLock { ended: Some(seq), .. }) => TxnOutcome::Wait(*seq),
            // This region may still be wiping its own share, which can take long.
            Some(record) if record.row.revision > 0 => TxnOutcome::Committed(record.row.revision),
            Some(TxnLock { next: Some((seq, _)), .. }) => TxnOutcome::Wait(*seq),
            Some(_) => TxnOutcome::Undecided,
        }
    }

    /// The primary has answered a question about the transaction of a lock. `read_at` is the revision that the question was about.
    pub fn on_outcome(&mut self, token: LockToken, outcome: TxnOutcome, read_at: i64) {
        let Some(leader_state) = self.state.leader_state_mut() else { return };
        let Some(lock) = leader_state.locks.get_mut(token) else { return };
        if lock.is_overdue() {
            leader_state.queue.unpark();
        }
        if !lock.is_record() {
            lock.unresponsive_ticks = 0;
        }
        match outcome {
            TxnOutcome::Over if lock.is_undecided() => {
                lock.over = true;
                leader_state.schedule_lock_cleanup();
            }
            TxnOutcome::Undecided => lock.later_than = lock.later_than.max(read_at),
            TxnOutcome::Committed(revision) => lock.commit_revision = Some(revision),
            TxnOutcome::Over | TxnOutcome::Wait(_) => {}
        }
    }

    /// The share for the lock `share` is done; `token` is the transaction's record. This may be called any number of times, because a share
    /// may be delivered in several terms at once.
    pub fn on_share_delivered(&mut self, token: LockToken, share: LockToken) {
        let Some(leader_state) = self.state.leader_state_mut() else { return };
        if let Some(record) = leader_state.locks.get_mut(token) {
            record.undelivered.retain(|left| *left != share);
        }
        leader_state.forget_finished(self.cross_term.now);
    }

    /// What a read of `range` at `revision` must wait for because of a transaction over several regions (rule M7). Check
    /// [`Self::in_flight`] at the same moment. The sequencer must have assigned the revision, and leadership is checked after the read.
    /// `masked`: the reader itself leaves out what [`Self::pending_range_deletes`] returns.
    pub fn read_blocker(&self, range: &KeyRange, revision: i64, masked: bool) -> Option<ReadBlocker> {
        let passes = |lock: &TxnLock| masked && lock.pending_deletes_at(revision).is_some();
        let conflicts = |lock: &&TxnLock| lock.conflicts_with(range, false) && !passes(lock);
        let locks = &self.state.leader_state()?.locks;
        locks.iter().filter(conflicts).find_map(|lock| match (lock.commit_revision, &lock.next) {
            (Some(known), _) if known > revision => None,
            (None, _) if lock.later_than >= revision => None,
            // The number of the decision has been requested.
            (None, Some((seq, _))) if lock.is_record() => Some(ReadBlocker::InFlight(*seq)),
            // It is undecided, and only this leader can decide it. So its number will be greater than all that were assigned.
            (None, None) if lock.is_record() => None,
            _ if lock.row.revision > 0 => Some(ReadBlocker::Share(lock.token())),
            _ => Some(ReadBlocker::Lock {
                token: lock.token(),
                txn: lock.row.txn.unwrap_or_default(),
                primary: lock.row.primary.clone(),
            }),
        })
    }

    /// Whether a lock that is overdue hides keys of `range`.
    pub fn stalls_reads(&self, range: &KeyRange) -> bool {
        self.state
            .leader_state()
            .is_some_and(|leader_state| leader_state.locks.are_overdue_at(&[(range.clone(), false)]))
    }

    /// What is deleted at `revision`, although the region still has to wipe it. Call this at the same moment as [`Self::read_blocker`].
    ///
    /// # Errors
    /// The keys of a revoked lease are looked up in `base`, one by one. If `spans` have too many, the read has to wait after all.
    pub fn pending_range_deletes(
        &self,
        spans: &[KeyRange],
        revision: i64,
        base: &dyn BaseView,
    ) -> Result<Vec<KeyRange>, ReadBlocker> {
        let mut wiped = Vec::new();
        for lock in self.state.leader_state().into_iter().flat_map(|leader_state| leader_state.locks.iter()) {
            wiped.extend(delete_range::remaining_ranges(lock, spans, revision, base)?);
        }
        Ok(wiped)
    }

    /// Wakes `reader` when the lock is released.
    pub fn wait_unlocked(&mut self, token: LockToken, reader: W, effects: &mut Vec<Effect<R, W>>) {
        let is_held =
            |leader_state: &&mut LeaderState<R, W>| leader_state.locks.get(token).is_some_and(TxnLock::is_held);
        match self.state.leader_state_mut().filter(is_held) {
            Some(leader_state) => leader_state.waiters.wait_unlocked(token, reader),
            None => effects.push(Effect::Wake { reader, woken: WakeReason::Retry }),
        }
    }
}

/// Evaluation of the queue.
impl<R, W> Evaluator<'_, R, W> {
    pub fn evaluate_two_phase(&mut self, head: QueuedCommand<R>) -> Result<(), Damaged> {
        let position = self.leader_state.queue.position_of(&head);
        let QueuedCommand { to, command, .. } = head;
        match command {
            Command::Evaluate(_) | Command::Lease(_) | Command::Restore(_) | Command::Load(_) => {
                unreachable!("evaluated by the caller")
            }
            Command::Lock(request) => {
                let wanted = wanted(&request);
                let LeaderState { barrier, locks, .. } = &mut *self.leader_state;
                let passed = barrier.take_if(|barrier| barrier.allows_lock(&request, &wanted, locks));
                let may_lock = self.may_lock(to.as_ref(), position, &request, &wanted, passed.as_ref());
                self.leader_state.barrier = self.leader_state.barrier.take().or(passed);
                match may_lock {
                    LockAdmission::Grant => self.lock(to, request, &wanted, head.was_parked)?,
                    LockAdmission::Park => {
                        self.park(QueuedCommand { to, command: Command::Lock(request), ..head }, wanted)
                    }
                    LockAdmission::Conflict => {
                        let contended = self.contended_ranges(&request, &wanted, true);
                        let conflict = LockResponse { conflict: true, contended, ..LockResponse::default() };
                        self.reply(to, region_response::Result::Lock(conflict));
                    }
                    LockAdmission::Cancelled => {}
                }
            }
            Command::Decide(request) => self.decide(to, request),
            command @ Command::LastAgent(_) => return self.decide_as_last_agent(QueuedCommand { to, command, ..head }),
            Command::Release(txn) => self.release(to, txn),
            Command::ReleaseLock(token) => self.abort_locks(to, |lock| lock.token() == token),
            Command::Commit(request) => self.commit(to, request),
            Command::DeleteRangeStep(token) => self.delete_next_chunk(token)?,
            Command::CleanUpLocks => {
                self.leader_state.lock_cleanup_queued = false;
                self.abort_locks(None, TxnLock::is_over);
            }
        }
        self.leader_state.waiters.wake_unlocked(&self.leader_state.locks, self.effects);
        Ok(())
    }

    /// Adds an empty item, whose entry deletes the finished records, if they have waited long enough or a merge is next. So the region is
    /// never idle for a merge while it has any (rule S4).
    pub fn flush_finished(&mut self) {
        let LeaderState { barrier, finished, .. } = &*self.leader_state;
        let is_due = barrier.as_ref().map_or(finished.is_due(self.cross_term.now), Barrier::is_for_merge);
        if !finished.is_empty() && is_due && self.leader_state.is_idle(&self.cross_term.entries) {
            let item = EvaluatedItem::new(
                None,
                region_response::Result::Release(ReleaseResponse {}),
                self.cross_term.next_seq(),
            );
            self.leader_state.push(EvaluatedItem { urgency: Urgency::Deferred, ..item });
        }
    }
}

/// Reactions to time, and to what is applied.
impl<R, W> LeaderState<R, W> {
    pub fn tick_locks(&mut self, now: u64, effects: &mut Vec<Effect<R, W>>) {
        // The lock of a slow transaction should outlive this leader.
        self.unproposed.schedule_idle();
        // A record's own wipes may have ended after its last share.
        self.forget_finished(now);
        for lock in self.locks.iter_mut() {
            lock.age = lock.age.saturating_add(1);
            lock.unresponsive_ticks = lock.unresponsive_ticks.saturating_add(1);
            if !lock.is_undecided() || lock.is_record() {
                continue;
            }
            sabotage!(M4, {
                lock.over = true;
                continue;
            });
            if lock.unresponsive_ticks.is_multiple_of(STATUS_CHECK_TICKS) {
                let (txn, primary) = (lock.row.txn.unwrap_or_default(), lock.row.primary.clone());
                effects.push(Effect::CheckTxnStatus { token: lock.token(), txn, primary });
            }
        }
        if self.locks.any(|lock| lock.unresponsive_ticks == OVERDUE_TICKS && lock.is_overdue()) {
            self.queue.unpark();
        }
        self.report_delete_progress(effects);
        self.schedule_steps();
        if self.locks.any(TxnLock::is_over) {
            self.schedule_lock_cleanup();
        }
    }

    /// Updates the locks after all items up to `seq` were applied: delivers decisions, and wakes the requests that waited.
    pub fn locks_applied(&mut self, seq: u64, effects: &mut Vec<Effect<R, W>>) {
        if self.locks.is_empty() {
            return;
        }
        for token in self.locks.applied(seq) {
            if let Some(lock) = self.locks.get(token) {
                deliver(lock, effects);
                if lock.is_held() {
                    // Only its wipes are left. Requests for its other keys can pass, and those that hold locks must stop waiting.
                    self.queue.unpark();
                }
            }
        }
        self.schedule_steps();
        self.waiters.wake_unlocked(&self.locks, effects);
    }

    /// Continues everything that was decided before the leadership began.
    pub fn deliver_all(&mut self, effects: &mut Vec<Effect<R, W>>) {
        for lock in self.locks.iter().filter(|lock| lock.row.revision > 0) {
            deliver(lock, effects);
        }
        self.schedule_steps();
    }

    /// Takes the records whose shares are done out of the lock table.
    fn forget_finished(&mut self, now: u64) {
        self.locks.retain(|lock| {
            let is_done = lock.is_done();
            if is_done {
                self.finished.push(lock, now);
            }
            !is_done
        });
    }

    /// Queues the region's check of all locks, unless it is queued already.
    fn schedule_lock_cleanup(&mut self) {
        if !std::mem::replace(&mut self.lock_cleanup_queued, true) {
            self.queue.push_internal(Command::CleanUpLocks);
        }
    }

    /// Queues the next step of every decided transaction, unless it is queued already.
    pub fn schedule_steps(&mut self) {
        let is_due = |lock: &&mut TxnLock| !lock.stepping && lock.age >= lock.step_at && lock.has_next_step();
        for lock in self.locks.iter_mut().filter(is_due) {
            lock.stepping = true;
            self.queue.push_internal(Command::DeleteRangeStep(lock.token()));
        }
    }
}

fn deliver<R, W>(lock: &TxnLock, effects: &mut Vec<Effect<R, W>>) {
    for share in &lock.row.shares {
        effects.push(Effect::DeliverShare {
            token: lock.token(),
            txn: lock.row.txn.unwrap_or_default(),
            revision: lock.row.revision,
            share: share.clone(),
        });
    }
}
