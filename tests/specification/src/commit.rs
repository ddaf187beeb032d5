//! Transactions and reads over two regions are serializable in the order of their revisions, and every lock ends (rules M1 to M7, M10, Q2).
//!
//! There are two regions, 0 and 1, with one key each. A transaction reads both keys, and writes both or changes nothing. Its *coordinator*
//! is a proxy. One region is its *primary*, which decides it, and the other is its *participant*. The steps are those of docs/decisions/transactions.md:
//!
//! ```text
//!  coordinator                     primary                              participant
//!  Begin ─────────────────────────► Lock (not for a last agent)
//!        └────────────────────────────────────────────────────────────► Lock                3 Lock
//!  sends the decision ────────────► Decide, AssignRevision, Finish                          4 Evaluate, 5 Decide: the commit point
//!                                   Deliver ──────────────────────────► writes, unlocks     7 Deliver
//!                                   CleanUp                                                 8 Clean up
//!                                   responds ◄───────────────────────── Ask                 at any time
//! ```
//!
//! The primary's *record* is its lock before the decision, and the transaction's revision after it. A *last agent* is a primary that decides
//! without a lock. Beside the transactions, one linearizable read takes a *bound*, and reads each region as of that revision.
//!
//! The sequencer is one counter ([`crate::sequencer`]), and only a region's current leader responds ([`crate::leadership`]). A request may
//! arrive at any time after it was sent, or never. A response arrives at once, because a late one only tells less. For the same reason, a
//! region has always heard the newest revision.
//!
//! Left out:
//!
//! - Several writes in flight in one region. A lock waits for the write before it, so the overlay (O4 to O6) is absent, and with it the
//!   clause of M3 that an unlogged lock exposes no write in flight.
//! - A second attempt, which is a new transaction. After a rejected decision, a coordinator's locks end here as if it had died.
//! - A third region, and with it a transaction that releases one lock and takes it again.
//! - The contended path, which locks the primary before the others and so needs no known leader.
//! - A primary that forgets which transactions it has declared over, and splits that move a record.
//! - Shared locks, ranges (M8, M9), and the order and fairness of queues. So the clauses of M10 about these are absent.

use stateright::{Model, Property};

#[cfg(test)]
mod tests;

pub const SERIALIZABLE: &str = "every read shows exactly the transactions up to its revision";
pub const ATOMIC: &str = "in the end, each region has exactly the committed writes";
pub const LOCKS_END: &str = "in the end, no lock or record is left";
pub const READS_ABORT_NOTHING: &str = "no read aborts the live transaction of a last agent";
pub const ALL_SUCCEED: &str = "every transaction and the read succeed";

const REGIONS: [usize; 2] = [0, 1];

#[derive(Clone, Debug)]
pub struct Commit {
    pub txns: Vec<Plan>,
    /// How many actions for which [`Action::is_fault`] holds may happen.
    pub faults_max: u8,
    /// The clause that is switched off.
    pub without: Option<Clause>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    pub path: Path,
    pub primary: usize,
    /// False for a transaction whose compare fails, which responds with what it has read.
    pub writes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// Locks both regions at once.
    Locked,
    /// Locks only the participant.
    LastAgent,
    /// Uses only the primary's key, and takes no lock.
    OneRegion,
}

/// The parts of the rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clause {
    /// M1: before a coordinator responds without a decision, the primary confirms that its lock still exists.
    ConfirmLocks,
    /// M2: a lock is queued behind the write in flight.
    LockAfterWrites,
    /// M2, M10: a write without a lock waits for the lock on its key.
    WaitForLock,
    /// M3, M10: a primary that has said that a transaction is over creates no record for it.
    OverIsFinal,
    /// M3, M10: only the leader that the coordinator knew before its first lock creates a record. No other remembers what it has said.
    KnownLeader,
    /// M3: a decision needs the primary's lock.
    DecideUnderLock,
    /// M3: a participant's lock is in the log before it is granted.
    LogParticipantLock,
    /// M4: a participant does not end a lock by itself.
    OnlyPrimaryAborts,
    /// M4: a coordinator releases a participant's lock only if it has sent no decision.
    NoReleaseInDoubt,
    /// M5: a decision names the tokens of its locks.
    Tokens,
    /// M6: a new leader continues to deliver its predecessor's decisions.
    Redeliver,
    /// M6: the record is deleted only when the participant has its share.
    KeepRecord,
    /// M7: a lock's floor is stored with it. A new leader does not replace the floor by what it has heard.
    StoreFloor,
    /// M7, Q2: a read above a lock's floor asks the primary.
    AskAboveFloor,
    /// M7: the primary's "later" holds only for the bound that the question named.
    LaterThanBound,
    /// M7: the primary says "later" only if it has not requested the transaction's number.
    LaterOnlyBeforeNumber,
    /// M10: a response that changes nothing needs a transaction that is still not over when its bound arrives.
    RecheckAtBound,
    /// M10: while a participant expects a decision, a missing record does not abort the transaction.
    ExpectDecision,
    /// M10: a participant stops expecting a decision from a silent coordinator.
    EndExpectation,
    /// M10: a decision that waits out of key order is aborted if another transaction waits for its lock.
    AbortOutOfOrder,
    /// docs/decisions/transactions.md: a coordinator waits for a lock only while it holds none on a higher key.
    WaitInKeyOrder,
    /// Q2: a read waits for a write in flight that may be at or below its bound.
    ReadAfterWrites,
}

/// Transactions are named by their index in [`Commit::txns`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The coordinator learns the primary's term (M10, `Pipeline::leader_token`), and requests its locks (`LockAcquisition::round`).
    Begin(usize),
    /// A region grants a lock, and responds with its key's value (M2, M3, `Evaluator::lock`).
    Lock { txn: usize, region: usize },
    /// The primary's lock, which was granted from memory, reaches the log (M3).
    LogLock(usize),
    /// The coordinator meets a lock on the lower key while it holds the higher one (`LockAcquisition::release_beyond`).
    Yield(usize),
    /// The coordinator gives up, for example at its deadline, and releases its locks (M4, `TxnLocks::release`).
    Release(usize),
    /// The primary accepts or rejects the decision, and asks the sequencer (M4, `Evaluator::decide`; M10, `Evaluator::decide_as_last_agent`).
    Decide(usize),
    /// The sequencer assigns the number of a region's write in flight, or a bound if nothing changes (N1, `Pipeline::on_revisions`).
    AssignRevision(usize),
    /// A region commits its write in flight (`Pipeline::on_entry_outcome`), or confirms the locks of a response without changes (M1).
    Finish(usize),
    /// The participant writes its share and unlocks, in one entry (M6, `Evaluator::commit`).
    Deliver(usize),
    /// The primary deletes the record (M6, `Pipeline::on_share_delivered`).
    CleanUp(usize),
    /// A region ends the lock of a silent coordinator (M4, `TxnLock::is_over`).
    Abort(usize),
    /// A participant asks the primary about its lock, on its own or for the read (M4, M7, `check_txn_status`, `Pipeline::resolve`).
    Ask { region: usize, for_read: bool },
    /// A last agent aborts a waiting decision that may be part of a deadlock (M10, `Pipeline::resolve`).
    AbortWaiting(usize),
    /// The read gets its bound (Q1, Q2).
    TakeBound,
    /// The read takes a region's key as of its bound (Q2, M7, `Pipeline::read_blocker`).
    Read(usize),
    /// A region's next leader starts from the log (O1, O2, `LeaderState::new`).
    ChangeLeader(usize),
    /// The coordinator dies, pauses or is cut off. It may still continue, and its requests may still arrive.
    Silence(usize),
    /// A late copy of a lock request arrives (M5).
    LockAgain { txn: usize, region: usize },
}

impl Action {
    pub fn is_fault(self) -> bool {
        matches!(self, Self::ChangeLeader(_) | Self::Silence(_) | Self::LockAgain { .. })
    }
}

/// A key's value is the revision that wrote it. Both keys start at revision 0.
#[derive(Clone, Debug, Default, Hash, PartialEq, Eq)]
pub struct State {
    counter: u8,
    regions: [Region; 2],
    txns: Vec<Txn>,
    bound: Option<u8>,
    /// What the read has returned for each key.
    read: [Option<u8>; 2],
    faults: u8,
    has_read_aborted: bool,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq)]
struct Region {
    term: u8,
    /// The revisions that have written its key here, one bit for each.
    versions: u8,
    lock: Option<Lock>,
    /// Only in the leader's memory.
    in_flight: Option<InFlight>,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
struct Lock {
    txn: usize,
    /// Whether it stems from a late copy of the request. Such a lock has another token than the one that the coordinator knows.
    is_copy: bool,
    is_logged: bool,
    /// The newest revision when the lock was granted.
    floor: u8,
    /// In memory: reads up to this revision pass the lock.
    later_than: u8,
    /// In memory: the coordinator may still send its last agent the decision.
    expects_decision: bool,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
struct InFlight {
    txn: usize,
    /// The newest revision when the sequencer was asked.
    floor: u8,
    revision: Option<u8>,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq)]
struct Txn {
    phase: Phase,
    is_silent: bool,
    /// The primary's term when the transaction began.
    known_term: u8,
    /// The value of each key that the transaction is evaluated on.
    read: [Option<u8>; 2],
    /// In the memory of the primary's leader: it has said that the transaction is over.
    is_denied: bool,
    /// In the primary's log: the record of a committed transaction.
    has_record: bool,
    is_delivered: bool,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Locking,
    Deciding,
    /// It has committed at this revision, or has responded without changes at this bound.
    Succeeded(u8),
    Failed,
}

impl Region {
    /// The value of its key as of `revision`.
    fn value_at(&self, revision: u8) -> u8 {
        (1..=revision).rev().find(|version| self.versions & (1 << version) != 0).unwrap_or(0)
    }
}

impl Txn {
    /// Whether the coordinator's heartbeats have stopped.
    fn seems_dead(&self) -> bool {
        self.is_silent || matches!(self.phase, Phase::Succeeded(_) | Phase::Failed)
    }
}

impl Plan {
    fn participant(self) -> usize {
        1 - self.primary
    }

    fn locks(self, region: usize) -> bool {
        self.path == Path::Locked || (self.path == Path::LastAgent && region != self.primary)
    }

    fn uses(self, region: usize) -> bool {
        self.path != Path::OneRegion || region == self.primary
    }
}

/// The protocol. A method that returns `None` finds its action disabled, and its changes are discarded.
impl Commit {
    fn has(&self, clause: Clause) -> bool {
        self.without != Some(clause)
    }

    fn apply(&self, state: &mut State, action: Action) -> Option<()> {
        state.faults += u8::from(action.is_fault());
        require(state.faults <= self.faults_max)?;
        match action {
            Action::Begin(txn) => {
                require(state.txns[txn].phase == Phase::Idle)?;
                let known_term = state.regions[self.txns[txn].primary].term;
                state.txns[txn] = Txn { phase: Phase::Locking, known_term, ..Txn::default() };
            }
            Action::Lock { txn, region } => {
                require(self.awaits_lock(state, txn, region))?;
                match self.lock(state, txn, region, false)? {
                    true => state.txns[txn].read[region] = Some(state.regions[region].value_at(state.counter)),
                    false => state.txns[txn].phase = Phase::Failed,
                }
            }
            Action::LockAgain { txn, region } => {
                require(self.txns[txn].locks(region) && state.txns[txn].read[region].is_some())?;
                require(self.lock(state, txn, region, true)?)?;
            }
            Action::LogLock(region) => state.regions[region].lock.as_mut()?.is_logged = true,
            Action::Yield(txn) => {
                let holds_higher = state.regions[1].lock?.txn == txn && state.regions[0].lock?.txn != txn;
                require(self.has(Clause::WaitInKeyOrder) && holds_higher && self.awaits_lock(state, txn, 0))?;
                state.txns[txn].phase = Phase::Failed;
            }
            Action::Release(txn) => {
                require(state.txns[txn].phase == Phase::Locking)?;
                if self.awaits_decision(state, txn) {
                    require(!self.has(Clause::NoReleaseInDoubt))?;
                } else {
                    state.txns[txn].phase = Phase::Failed;
                }
                state.regions.iter_mut().for_each(|region| _ = region.lock.take_if(|lock| lock.txn == txn));
            }
            Action::Decide(txn) => self.decide(state, txn)?,
            Action::AssignRevision(region) => {
                let write = state.regions[region].in_flight.as_mut().filter(|write| write.revision.is_none())?;
                state.counter += u8::from(self.txns[write.txn].writes);
                write.revision = Some(state.counter);
            }
            Action::Finish(region) => self.finish(state, region)?,
            Action::Deliver(txn) => self.deliver(state, txn)?,
            Action::CleanUp(txn) => {
                require(state.txns[txn].is_delivered || !self.has(Clause::KeepRecord))?;
                state.txns[txn].has_record = false;
            }
            Action::Abort(region) => {
                let txn = state.regions[region].lock?.txn;
                let may_abort = self.txns[txn].primary == region || !self.has(Clause::OnlyPrimaryAborts);
                require(may_abort && state.txns[txn].seems_dead() && !self.has_requested_number(state, txn))?;
                state.regions[region].lock = None;
            }
            Action::Ask { region, for_read } => {
                let bound = if for_read { Some(state.bound.filter(|_| state.read[region].is_none())?) } else { None };
                self.ask(state, region, bound)?;
            }
            Action::AbortWaiting(txn) => {
                // Its last agent has the lower key, and it holds the higher one.
                let is_out_of_order = self.txns[txn].path == Path::LastAgent && state.regions[1].lock?.txn == txn;
                let other = state.regions[0].lock?.txn;
                let is_awaited = self.awaits_lock(state, other, 1)
                    || (self.awaits_decision(state, other) && self.txns[other].primary == 1);
                require(
                    self.has(Clause::AbortOutOfOrder)
                        && is_out_of_order
                        && self.awaits_decision(state, txn)
                        && is_awaited,
                )?;
                (state.txns[txn].phase, state.txns[txn].is_denied, state.regions[1].lock) = (Phase::Failed, true, None);
            }
            Action::TakeBound => _ = state.bound.get_or_insert(state.counter),
            Action::Read(region) => self.read(state, region)?,
            Action::ChangeLeader(region) => self.change_leader(state, region),
            Action::Silence(txn) => {
                require(
                    matches!(state.txns[txn].phase, Phase::Locking | Phase::Deciding) && !state.txns[txn].is_silent,
                )?;
                state.txns[txn].is_silent = true;
            }
        }
        Some(())
    }

    fn awaits_lock(&self, state: &State, txn: usize, region: usize) -> bool {
        state.txns[txn].phase == Phase::Locking
            && self.txns[txn].locks(region)
            && state.txns[txn].read[region].is_none()
    }

    /// Whether the coordinator has all its locks, and has sent the decision.
    fn awaits_decision(&self, state: &State, txn: usize) -> bool {
        state.txns[txn].phase == Phase::Locking && !REGIONS.iter().any(|region| self.awaits_lock(state, txn, *region))
    }

    fn has_requested_number(&self, state: &State, txn: usize) -> bool {
        self.txns[txn].writes && state.txns[txn].phase == Phase::Deciding
    }

    /// M3 and M10, `Evaluator::may_create_record`.
    fn may_create_record(&self, state: &State, txn: usize) -> bool {
        let is_known_leader = state.txns[txn].known_term == state.regions[self.txns[txn].primary].term;
        (is_known_leader || !self.has(Clause::KnownLeader))
            && (!state.txns[txn].is_denied || !self.has(Clause::OverIsFinal))
    }

    /// Whether the primary has the lock whose token the coordinator knows.
    fn has_primary_lock(&self, state: &State, txn: usize) -> bool {
        let lock = state.regions[self.txns[txn].primary].lock;
        lock.is_some_and(|lock| lock.txn == txn && (!lock.is_copy || !self.has(Clause::Tokens)))
    }

    /// Returns whether the lock is granted, or `None` if the request has to wait.
    fn lock(&self, state: &mut State, txn: usize, region: usize, is_copy: bool) -> Option<bool> {
        let is_primary = self.txns[txn].primary == region;
        if is_primary && !self.may_create_record(state, txn) {
            return Some(false);
        }
        let Region { lock, in_flight, .. } = &mut state.regions[region];
        require(lock.is_none() && (in_flight.is_none() || !self.has(Clause::LockAfterWrites)))?;
        *lock = Some(Lock {
            txn,
            is_copy,
            is_logged: !is_primary && self.has(Clause::LogParticipantLock),
            floor: state.counter,
            later_than: state.counter,
            expects_decision: self.txns[txn].path == Path::LastAgent && self.has(Clause::ExpectDecision),
        });
        Some(true)
    }

    fn decide(&self, state: &mut State, txn: usize) -> Option<()> {
        let Plan { path, primary, .. } = self.txns[txn];
        require(self.awaits_decision(state, txn) && state.regions[primary].in_flight.is_none())?;
        let is_accepted = match path {
            Path::Locked => self.has_primary_lock(state, txn) || !self.has(Clause::DecideUnderLock),
            Path::LastAgent => self.may_create_record(state, txn),
            Path::OneRegion => true,
        };
        if !is_accepted {
            state.txns[txn].phase = Phase::Failed;
            return Some(());
        }
        if path != Path::Locked {
            require(state.regions[primary].lock.is_none() || !self.has(Clause::WaitForLock))?;
            state.txns[txn].read[primary] = Some(state.regions[primary].value_at(state.counter));
        }
        state.txns[txn].phase = Phase::Deciding;
        state.regions[primary].in_flight = Some(InFlight { txn, floor: state.counter, revision: None });
        Some(())
    }

    fn finish(&self, state: &mut State, region: usize) -> Option<()> {
        let InFlight { txn, revision, .. } = state.regions[region].in_flight.take()?;
        let (Plan { path, writes, .. }, revision) = (self.txns[txn], revision?);
        let succeeds = match path {
            Path::Locked if !writes => self.has_primary_lock(state, txn) || !self.has(Clause::ConfirmLocks),
            Path::LastAgent if !writes => !state.txns[txn].is_denied || !self.has(Clause::RecheckAtBound),
            _ => true,
        };
        state.txns[txn].phase = if succeeds { Phase::Succeeded(revision) } else { Phase::Failed };
        if writes {
            // The commit point: one entry has the primary's write, its unlock, and the record of the participant's share.
            state.regions[region].versions |= 1 << revision;
            state.regions[region].lock.take_if(|lock| lock.txn == txn);
            state.txns[txn].has_record = path != Path::OneRegion;
        }
        Some(())
    }

    fn deliver(&self, state: &mut State, txn: usize) -> Option<()> {
        let (plan, Txn { phase, known_term, has_record, .. }) = (self.txns[txn], state.txns[txn]);
        let Phase::Succeeded(revision) = phase else { return None };
        require(has_record && (known_term == state.regions[plan.primary].term || self.has(Clause::Redeliver)))?;
        let participant = &mut state.regions[plan.participant()];
        // A share whose lock is gone counts as done.
        if participant.lock.take_if(|lock| lock.txn == txn && (!lock.is_copy || !self.has(Clause::Tokens))).is_some() {
            participant.versions |= 1 << revision;
        }
        state.txns[txn].is_delivered = true;
        Some(())
    }

    /// `bound` is that of the read, if the participant asks for it.
    fn ask(&self, state: &mut State, region: usize, bound: Option<u8>) -> Option<()> {
        let lock = state.regions[region].lock.filter(|lock| self.txns[lock.txn].primary != region)?;
        let (plan, txn) = (self.txns[lock.txn], state.txns[lock.txn]);
        let is_locked_at_primary = state.regions[plan.primary].lock.is_some_and(|record| record.txn == lock.txn);
        let is_expected =
            lock.expects_decision && !txn.is_denied && (!txn.seems_dead() || !self.has(Clause::EndExpectation));
        let has_requested_number = self.has_requested_number(state, lock.txn);
        // The primary responds when the decision has been committed or lost.
        require(!has_requested_number || !self.has(Clause::LaterOnlyBeforeNumber))?;
        let later_than =
            match txn.phase {
                Phase::Succeeded(revision) if txn.has_record => revision - 1,
                _ if has_requested_number || is_locked_at_primary || is_expected => {
                    if self.has(Clause::LaterThanBound) { bound? } else { u8::MAX }
                }
                _ => {
                    state.has_read_aborted |=
                        bound.is_some() && plan.path == Path::LastAgent && !txn.seems_dead() && state.faults == 0;
                    (state.txns[lock.txn].is_denied, state.regions[region].lock) = (true, None);
                    return Some(());
                }
            };
        state.regions[region].lock = Some(Lock { later_than: later_than.max(lock.later_than), ..lock });
        Some(())
    }

    fn read(&self, state: &mut State, region: usize) -> Option<()> {
        let bound = state.bound.filter(|_| state.read[region].is_none())?;
        let Region { lock, in_flight, .. } = state.regions[region];
        let write = in_flight.filter(|write| self.txns[write.txn].writes);
        let may_be_in_bound = write.is_some_and(|write| write.revision.unwrap_or(write.floor + 1) <= bound);
        require(!may_be_in_bound || !self.has(Clause::ReadAfterWrites))?;
        // A primary's lock blocks no read: this leader will request the number itself, and that will be above the bound.
        let is_blocked = lock.is_some_and(|lock| self.txns[lock.txn].primary != region && lock.later_than < bound);
        require(!is_blocked || !self.has(Clause::AskAboveFloor))?;
        state.read[region] = Some(state.regions[region].value_at(bound));
        Some(())
    }

    /// Everything in the leader's memory is lost. An entry that the next leader commits is a `Finish` before this action.
    fn change_leader(&self, state: &mut State, index: usize) {
        let region = &mut state.regions[index];
        region.term += 1;
        if let Some(write) = region.in_flight.take() {
            state.txns[write.txn].phase = Phase::Failed;
        }
        region.lock = region.lock.filter(|lock| lock.is_logged).map(|lock| {
            let later_than = if self.has(Clause::StoreFloor) { lock.floor } else { state.counter };
            Lock { later_than, expects_decision: false, ..lock }
        });
        for (txn, plan) in state.txns.iter_mut().zip(&self.txns) {
            txn.is_denied &= plan.primary != index;
        }
    }
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// The properties.
impl Commit {
    /// A region as it would be if all committed transactions had been applied, one after the other.
    fn serial_region(&self, state: &State, region: usize) -> Region {
        let committed = state.txns.iter().zip(&self.txns).filter_map(|(txn, plan)| match txn.phase {
            Phase::Succeeded(revision) if plan.writes && plan.uses(region) => Some(1 << revision),
            _ => None,
        });
        Region { versions: committed.sum(), ..Region::default() }
    }

    /// R4. This holds in every later state too, so no transaction may commit below a revision that has been read without it.
    fn is_serializable(&self, state: &State) -> bool {
        let is_snapshot = |read: [Option<u8>; 2], revision: u8| {
            REGIONS.iter().all(|&region| {
                read[region].is_none_or(|value| value == self.serial_region(state, region).value_at(revision))
            })
        };
        state.bound.is_none_or(|bound| is_snapshot(state.read, bound))
            && state.txns.iter().zip(&self.txns).all(|(txn, plan)| match txn.phase {
                Phase::Succeeded(revision) => is_snapshot(txn.read, revision - u8::from(plan.writes)),
                _ => true,
            })
    }

    /// Whether nothing has to happen any more. Faults need not happen, nor a deadline, nor the steps of clients or of a silent coordinator.
    ///
    /// No action undoes another, so every run reaches such a state, and a property of these states holds "in the end".
    fn has_ended(&self, state: &State) -> bool {
        let is_certain = |action: &Action| match *action {
            Action::Lock { txn, .. } | Action::Yield(txn) | Action::Decide(txn) | Action::AbortWaiting(txn) => {
                !state.txns[txn].is_silent
            }
            Action::Begin(_) | Action::Release(_) | Action::TakeBound => false,
            action => !action.is_fault(),
        };
        !self.all_actions().filter(is_certain).any(|action| self.next_state(state, action).is_some())
    }

    fn all_actions(&self) -> impl Iterator<Item = Action> {
        use Action::*;
        let of_txn = |txn| {
            let locks = REGIONS.into_iter().flat_map(move |region| [Lock { txn, region }, LockAgain { txn, region }]);
            [Begin, Yield, Release, Decide, Deliver, CleanUp, AbortWaiting, Silence]
                .map(|action| action(txn))
                .into_iter()
                .chain(locks)
        };
        let of_region = |region| {
            let questions = [false, true].map(|for_read| Ask { region, for_read });
            [LogLock, AssignRevision, Finish, Abort, Read, ChangeLeader]
                .map(|action| action(region))
                .into_iter()
                .chain(questions)
        };
        REGIONS.into_iter().flat_map(of_region).chain((0..self.txns.len()).flat_map(of_txn)).chain([TakeBound])
    }
}

impl Model for Commit {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { txns: vec![Txn::default(); self.txns.len()], ..State::default() }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend(self.all_actions());
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.apply(&mut next, action)?;
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(SERIALIZABLE, Self::is_serializable),
            Property::<Self>::always(ATOMIC, |model, state| {
                let is_complete =
                    |&region: &usize| state.regions[region].versions == model.serial_region(state, region).versions;
                REGIONS.iter().all(is_complete) || !model.has_ended(state)
            }),
            Property::<Self>::always(LOCKS_END, |model, state| {
                let is_clean = state.regions.iter().all(|region| region.lock.is_none())
                    && state.txns.iter().all(|txn| !txn.has_record);
                is_clean || !model.has_ended(state)
            }),
            Property::<Self>::always(READS_ABORT_NOTHING, |_, state| !state.has_read_aborted),
            Property::<Self>::sometimes(ALL_SUCCEED, |_, state| {
                state.read.iter().all(Option::is_some)
                    && state.txns.iter().all(|txn| matches!(txn.phase, Phase::Succeeded(_)))
            }),
        ]
    }
}
