//! Ends undecided locks before their time is up: if the coordinator has disconnected, or a decision waits while its locks block others.

use braid_proto::key::KeyRange;
use braid_proto::pb::{LockToken, OutcomeRequest};

use super::{LastAgentTxn, STATUS_CHECK_TICKS, TxnLock, TxnOutcome, UNRESPONSIVE_TICKS_MAX};
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::responses::reply;
use crate::pipeline::{Command, Effect, Pipeline};

impl<R, W> Pipeline<R, W> {
    /// What a coordinator has to know before it makes this leader its last agent (rule M10).
    pub fn leader_token(&self) -> Option<LockToken> {
        let seq = self.state.leader_state()?.leader_term.denied.allowed_seq(self.cross_term.seq);
        Some(LockToken { region_id: self.cross_term.region.id, term: self.leading()?.0, seq })
    }

    /// [`Self::outcome`] for a `question`, which may be about a transaction whose last agent is this region.
    pub fn resolve(&mut self, question: &OutcomeRequest, effects: &mut Vec<Effect<R, W>>) -> TxnOutcome {
        let txn = question.txn.unwrap_or_default();
        if let Some(leader_state) =
            self.state.leader_state_mut().filter(|leader_state| leader_state.locks.record(txn).is_none())
        {
            // A decision that waits out of key order may be part of a deadlock. Not if only reads meet its locks, which pass them, or
            // behind a transaction that has committed.
            let may_wait = |decision: &LastAgentTxn| {
                question.expects_decision
                    && (question.blocks_nothing
                        || decision.is_in_key_order()
                        || leader_state
                            .locks
                            .all_conflicting(&decision.accesses, |lock| lock.commit_revision.is_some()))
            };
            let is_aborted = |command: &Command| match command {
                Command::LastAgent(decision) => decision.txn == txn && !may_wait(decision),
                _ => false,
            };
            let aborted = match question.read_at {
                0 => leader_state.queue.evict_parked(|parked| is_aborted(&parked.queued.command)),
                _ => Vec::new(),
            };
            if question.expects_decision && aborted.is_empty() && !leader_state.leader_term.denied.contains(txn) {
                return TxnOutcome::Undecided;
            }
            effects.extend(aborted.into_iter().map(|to| reply(to, LastAgentTxn::OVER)));
        }
        self.outcome(txn)
    }

    /// Whether the coordinator of this lock still has time to send its last agent the decision.
    pub fn expects_decision(&self, token: LockToken) -> bool {
        self.lock(token).is_some_and(|lock| lock.has_last_agent && lock.age < UNRESPONSIVE_TICKS_MAX)
    }

    /// Whether no request and no barrier waits for this lock.
    pub fn blocks_nothing(&self, token: LockToken) -> bool {
        let (Some(leader_state), Some(lock)) = (self.state.leader_state(), self.lock(token)) else { return false };
        let mut accesses = leader_state.queue.parked().flat_map(|parked| &parked.accesses);
        leader_state.barrier.is_none() && !accesses.any(|(span, writes)| lock.conflicts_with(span, *writes))
    }

    /// See [`Effect::PollTxnStatus`]. For older locks, the questions at ticks suffice.
    pub fn needs_polling(&self, token: LockToken) -> bool {
        self.lock(token).is_some_and(|lock| awaits_primary(lock) && lock.age <= STATUS_CHECK_TICKS)
    }

    /// A connection has ended, so its undecided transactions are aborted (rule M4). A coordinator that is alive starts again.
    pub fn on_disconnected(&mut self, connection: u64, effects: &mut Vec<Effect<R, W>>) {
        let Some(leader_state) = self.state.leader_state_mut() else { return };
        for lock in leader_state.locks.iter_mut().filter(|lock| lock.connection == connection && lock.is_undecided()) {
            if lock.is_record() {
                lock.over = true;
            } else {
                lock.has_last_agent = false;
                let (txn, primary) = (lock.row.txn.unwrap_or_default(), lock.row.primary.clone());
                effects.push(Effect::CheckTxnStatus { token: lock.token(), txn, primary });
            }
        }
        if leader_state.locks.any(TxnLock::is_over) {
            leader_state.schedule_lock_cleanup();
        }
    }

    fn lock(&self, token: LockToken) -> Option<&TxnLock> {
        self.state.leader_state()?.locks.get(token)
    }
}

impl<R, W> Evaluator<'_, R, W> {
    /// Starts to poll the primaries of the undecided locks that block `accesses`.
    pub fn poll_primaries(&mut self, accesses: &[(KeyRange, bool)]) {
        let locks = &mut self.leader_state.locks;
        let is_new = |lock: &TxnLock| !lock.is_polled && awaits_primary(lock);
        if !locks.any(is_new) {
            return;
        }
        let tokens: Vec<LockToken> =
            locks.overlapping(accesses).filter(|lock| is_new(lock)).map(TxnLock::token).collect();
        for token in tokens {
            let lock = locks.get_mut(token).expect("found above");
            lock.is_polled = true;
            self.effects.push(Effect::PollTxnStatus {
                token,
                txn: lock.row.txn.unwrap_or_default(),
                primary: lock.row.primary.clone(),
            });
        }
    }
}

fn awaits_primary(lock: &TxnLock) -> bool {
    lock.is_undecided() && lock.commit_revision.is_none() && !lock.over && !lock.is_record()
}
