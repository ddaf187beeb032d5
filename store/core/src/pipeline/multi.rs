//! A region's part in transactions over several regions (rules M2 to M8). `docs/decisions/0004-transactions.md` describes the whole
//! protocol, with its steps and crash points.
//!
//! | Requested by | What | Effect here |
//! |---|---|---|
//! | coordinator | lock | writes a row through the log, and returns the data under the lock; the primary at once (`taking`) |
//! | coordinator | decide (primary) | takes a number, and writes the own share and a record of all others in one entry (`deciding`) |
//! | coordinator | decide (last agent) | the same without a lock here: evaluates the transaction itself (`last_agent`) |
//! | coordinator | release | ends undecided locks: all of the transaction, or one |
//! | primary | commit | writes a share and unlocks, in one entry |
//! | itself | step | deletes the next keys of a large share (`wiping`) |
//! | itself | tidy | ends locks whose coordinator is silent, or whose primary has no record |

use braid_proto::key::KeyRange;
use braid_proto::pb::{LockResponse, LockToken, ReleaseResponse, TxnId, region_response};
use braid_world::sabotage;
use bytes::Bytes;

use super::barrier::Barrier;
use super::evaluate::Evaluator;
use super::queue::Queued;
use super::reign::Reign;
use super::terms::State;
use super::unproposed::{Item, Urgency};
use super::{Effect, LONG_TICKS, Pipeline, Woken, Work};
use crate::view::{BaseView, Damaged};

mod deciding;
mod denied;
mod finished;
mod holders;
mod last_agent;
mod lock;
mod locks;
mod resolving;
mod taking;
mod wants;
mod wiping;

pub use deciding::fill_row;
pub use denied::Denied;
pub use finished::{FINISHED_WAIT_MS, FinishedRecords};
pub use last_agent::Decision;
pub use lock::Lock;
pub use locks::{ASK_TICKS, LOCKS_MAX, LockTable, OVERDUE_TICKS, SILENT_TICKS_MAX};
use taking::{MayLock, wanted};
pub use wants::Wants;
#[cfg(test)]
pub use wiping::{PROGRESS_TICKS, WIPE_KEYS};
pub use wiping::{is_wipe_full, wipe_bytes, wiped_at_once};

/// The outcome of a transaction, as its primary's leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnOutcome {
    /// There is no record, so the transaction is over.
    Over,
    /// Its number has not been requested yet.
    Later,
    /// It has happened at this revision.
    Committed(i64),
    /// Ask again when this item is applied.
    Wait(u64),
}

/// Why a read must wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Blocker {
    /// This item is not applied yet.
    InFlight(u64),
    /// The transaction with this lock has happened at or below the revision, and this region is still doing its share. When that is done,
    /// the lock ends.
    Share(LockToken),
    /// A transaction may have happened at or below the revision; its primary knows.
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
        self.state.reign().is_some_and(|reign| !reign.locks.is_empty())
    }

    /// The coordinator of `txn` is still at work. Returns false if the transaction is over.
    pub fn hold(&mut self, txn: TxnId) -> bool {
        let Some(reign) = self.state.reign_mut() else { return false };
        let record = reign.locks.iter_mut().find(|lock| lock.row.txn == Some(txn) && lock.is_record());
        record.is_some_and(|record| {
            record.silent = 0;
            true
        })
    }

    /// Whether this leader is about to find out if a transaction from before its term is over. Another leader would start again.
    pub fn awaits_sign_of_life(&self) -> bool {
        let is_unheard = |lock: &Lock| lock.made == 0 && lock.silent == lock.age && lock.is_undecided();
        // A lost primary, or an abort behind a long queue, must not keep leadership here.
        let is_awaited = |lock: &Lock| is_unheard(lock) && !lock.is_overdue() && lock.age < LONG_TICKS;
        self.state.reign().is_some_and(|reign| reign.locks.any(is_awaited))
    }

    /// The outcome of `txn`, whose primary belongs to this region. Only valid while this peer leads, so check that last.
    pub fn outcome(&mut self, txn: TxnId) -> TxnOutcome {
        let reign = match &mut self.state {
            State::Leading(reign) => reign,
            // No record was left when the region was frozen. The merge's target may have locks that wait for this answer.
            State::Frozen(Some(led)) => {
                led.denied.insert(txn, self.lasting.seq);
                return TxnOutcome::Over;
            }
            _ => return TxnOutcome::Over,
        };
        match reign.locks.record(txn) {
            None => {
                reign.led.denied.insert(txn, self.lasting.seq);
                TxnOutcome::Over
            }
            Some(Lock { ended: Some(seq), .. }) => TxnOutcome::Wait(*seq),
            // This region may still be wiping its own share, which can take long.
            Some(record) if record.row.revision > 0 => TxnOutcome::Committed(record.row.revision),
            Some(Lock { next: Some((seq, _)), .. }) => TxnOutcome::Wait(*seq),
            Some(_) => TxnOutcome::Later,
        }
    }

    /// The primary has answered a question about the transaction of a lock. `read_at` is the revision that the question was about.
    pub fn on_outcome(&mut self, token: LockToken, outcome: TxnOutcome, read_at: i64) {
        let Some(reign) = self.state.reign_mut() else { return };
        let Some(lock) = reign.locks.get_mut(token) else { return };
        if lock.is_overdue() {
            reign.queue.unpark();
        }
        if !lock.is_record() {
            lock.silent = 0;
        }
        match outcome {
            TxnOutcome::Over if lock.is_undecided() => {
                lock.over = true;
                reign.schedule_tidying();
            }
            TxnOutcome::Later => lock.later_than = lock.later_than.max(read_at),
            TxnOutcome::Committed(revision) => lock.known = Some(revision),
            TxnOutcome::Over | TxnOutcome::Wait(_) => {}
        }
    }

    /// The share for the lock `share` is done; `token` is the transaction's record. This may be called any number of times, because a share
    /// may be delivered in several terms at once.
    pub fn delivered(&mut self, token: LockToken, share: LockToken) {
        let Some(reign) = self.state.reign_mut() else { return };
        if let Some(record) = reign.locks.get_mut(token) {
            record.undelivered.retain(|left| *left != share);
        }
        reign.forget_finished(self.lasting.now);
    }

    /// What a read of `range` at `revision` must wait for because of a transaction over several regions (rule M7). Check
    /// [`Self::in_flight`] at the same moment. The sequencer must have assigned the revision, and leadership is checked after the read.
    /// `masked`: the reader itself leaves out what [`Self::wiped`] returns.
    pub fn locked(&self, range: &KeyRange, revision: i64, masked: bool) -> Option<Blocker> {
        let passes = |lock: &Lock| masked && lock.wiped_at(revision).is_some();
        let conflicts = |lock: &&Lock| lock.conflicts_with(range, false) && !passes(lock);
        let locks = &self.state.reign()?.locks;
        locks.iter().filter(conflicts).find_map(|lock| match (lock.known, &lock.next) {
            (Some(known), _) if known > revision => None,
            (None, _) if lock.later_than >= revision => None,
            // The number of the decision has been requested.
            (None, Some((seq, _))) if lock.is_record() => Some(Blocker::InFlight(*seq)),
            // It is undecided, and only this leader can decide it. So its number will be greater than all that were assigned.
            (None, None) if lock.is_record() => None,
            _ if lock.row.revision > 0 => Some(Blocker::Share(lock.token())),
            _ => Some(Blocker::Lock {
                token: lock.token(),
                txn: lock.row.txn.unwrap_or_default(),
                primary: lock.row.primary.clone(),
            }),
        })
    }

    /// Whether a lock that is overdue hides keys of `range`.
    pub fn stalls_reads(&self, range: &KeyRange) -> bool {
        self.state.reign().is_some_and(|reign| reign.locks.are_overdue_at(&[(range.clone(), false)]))
    }

    /// What is deleted at `revision`, although the region still has to wipe it. Call this at the same moment as [`Self::locked`].
    ///
    /// # Errors
    /// The keys of a revoked lease are looked up in `base`, one by one. If `spans` have too many, the read has to wait after all.
    pub fn wiped(&self, spans: &[KeyRange], revision: i64, base: &dyn BaseView) -> Result<Vec<KeyRange>, Blocker> {
        let mut wiped = Vec::new();
        for lock in self.state.reign().into_iter().flat_map(|reign| reign.locks.iter()) {
            wiped.extend(wiping::left(lock, spans, revision, base)?);
        }
        Ok(wiped)
    }

    /// Wakes `reader` when the lock is released.
    pub fn wait_unlocked(&mut self, token: LockToken, reader: W, effects: &mut Vec<Effect<R, W>>) {
        let is_held = |reign: &&mut Reign<R, W>| reign.locks.get(token).is_some_and(Lock::is_held);
        match self.state.reign_mut().filter(is_held) {
            Some(reign) => reign.waiters.wait_unlocked(token, reader),
            None => effects.push(Effect::Wake { reader, woken: Woken::Again }),
        }
    }
}

/// Evaluation of the queue.
impl<R, W> Evaluator<'_, R, W> {
    pub fn evaluate_multi(&mut self, head: Queued<R>) -> Result<(), Damaged> {
        let Queued { to, work, .. } = head;
        match work {
            Work::Evaluate(_) | Work::Lease(_) | Work::Restore(_) | Work::Load(_) => {
                unreachable!("evaluated by the caller")
            }
            Work::Lock(request) => {
                let wanted = wanted(&request);
                let Reign { barrier, locks, .. } = &mut *self.reign;
                let passed = barrier.take_if(|barrier| barrier.lets_through(&request, &wanted, locks));
                let may_lock = self.may_lock(to.as_ref(), head.position, &request, &wanted, passed.as_ref());
                self.reign.barrier = self.reign.barrier.take().or(passed);
                match may_lock {
                    MayLock::Now => self.lock(to, request, &wanted)?,
                    MayLock::Later => self.park(Queued { to, work: Work::Lock(request), ..head }, wanted),
                    MayLock::Not => {
                        let conflict = LockResponse { conflict: true, ..LockResponse::default() };
                        self.reply(to, region_response::Result::Lock(conflict));
                    }
                    MayLock::Never => {}
                }
            }
            Work::Decide(request) => self.decide(to, request),
            work @ Work::LastAgent(_) => return self.decide_as_last_agent(Queued { to, work, ..head }),
            Work::Release(txn) => self.release(to, txn),
            Work::GiveBack(token) => self.give_up(to, |lock| lock.token() == token),
            Work::Commit(request) => self.commit(to, request),
            Work::Step(token) => self.step(token)?,
            Work::Tidy => {
                self.reign.tidying = false;
                self.give_up(None, Lock::is_over);
            }
        }
        self.reign.waiters.wake_unlocked(&self.reign.locks, self.effects);
        Ok(())
    }

    /// Adds an empty item, whose entry deletes the finished records, if they have waited long enough or a merge is next. So the region is
    /// never idle for a merge while it has any (rule S4).
    pub fn flush_finished(&mut self) {
        let Reign { barrier, finished, .. } = &*self.reign;
        let is_due = barrier.as_ref().map_or(finished.is_due(self.lasting.now), Barrier::is_for_merge);
        if !finished.is_empty() && is_due && self.reign.is_idle(&self.lasting.entries) {
            let item = Item::new(None, region_response::Result::Release(ReleaseResponse {}), self.lasting.next_seq());
            self.reign.push(Item { urgency: Urgency::Deferred, ..item });
        }
    }
}

/// Reactions to time, and to what is applied.
impl<R, W> Reign<R, W> {
    pub fn tick_locks(&mut self, now: u64, effects: &mut Vec<Effect<R, W>>) {
        // The lock of a slow transaction should outlive this leader.
        self.unproposed.schedule_idle();
        // A record's own wipes may have ended after its last share.
        self.forget_finished(now);
        for lock in self.locks.iter_mut() {
            lock.age = lock.age.saturating_add(1);
            lock.silent = lock.silent.saturating_add(1);
            if !lock.is_undecided() || lock.is_record() {
                continue;
            }
            sabotage!(M4, {
                lock.over = true;
                continue;
            });
            if lock.silent.is_multiple_of(ASK_TICKS) {
                let (txn, primary) = (lock.row.txn.unwrap_or_default(), lock.row.primary.clone());
                effects.push(Effect::Ask { token: lock.token(), txn, primary });
            }
        }
        if self.locks.any(|lock| lock.silent == OVERDUE_TICKS && lock.is_overdue()) {
            self.queue.unpark();
        }
        self.report_wipes(effects);
        self.schedule_steps();
        if self.locks.any(Lock::is_over) {
            self.schedule_tidying();
        }
    }

    /// Everything up to `seq` is applied.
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

    /// Continues everything that was decided before the reign began.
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
    fn schedule_tidying(&mut self) {
        if !std::mem::replace(&mut self.tidying, true) {
            self.queue.push_own(Work::Tidy);
        }
    }

    /// Queues the next step of every decided transaction, unless it is queued already.
    pub fn schedule_steps(&mut self) {
        let is_due = |lock: &&mut Lock| !lock.stepping && lock.age >= lock.step_at && lock.has_next_step();
        for lock in self.locks.iter_mut().filter(is_due) {
            lock.stepping = true;
            self.queue.push_own(Work::Step(lock.token()));
        }
    }
}

fn deliver<R, W>(lock: &Lock, effects: &mut Vec<Effect<R, W>>) {
    for share in &lock.row.shares {
        effects.push(Effect::Deliver {
            token: lock.token(),
            txn: lock.row.txn.unwrap_or_default(),
            revision: lock.row.revision,
            share: share.clone(),
        });
    }
}
