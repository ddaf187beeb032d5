//! Work for a region's leader that is not evaluated yet.
//!
//! It is evaluated in order of arrival. If a result depends on a write in flight, the head of the queue waits for that, and so does
//! everything else (rule N1). If others passed it, each of their writes could make it wait again.
//!
//! Two kinds of work delay nobody. Work is set aside while it needs a bound, which it needs only once, or while it waits for its turn
//! to read the keys of a lease. Work that meets a lock is parked. When the lock is released, the work that waited for it is evaluated
//! again, before everything that came later (rule M2). Of the transactions that wait to lock the same keys, only the first is woken.
//!
//! A lock request that waits counts as having arrived when its transaction began. So a transaction keeps its place if it is aborted, or has
//! to queue a second time.

use std::collections::{BTreeMap, VecDeque};

use braid_proto::key::KeyRange;
use braid_proto::key_set::KeySet;
use braid_proto::pb::{LockRequest, RegionEpoch, TxnId};

use super::recent_revisions::RecentRevisions;
use super::two_phase::{AccessSet, LockTable};
use super::{BatchId, Command};

/// The time that a transaction should have left after its first lock, unless that is more than a third of its timeout.
const COMMIT_MS: u32 = 400;

pub struct QueuedCommand<R> {
    /// The recipient of the response. `None`: the region's own work.
    pub to: Option<R>,
    pub command: Command,
    /// The epoch by which it was routed, if the region with this epoch has everything that it touches.
    pub epoch: Option<RegionEpoch>,
    /// Leases that did not exist when their region was asked on behalf of this work.
    pub missing: Vec<i64>,
    /// Whether a bound was taken after it had arrived.
    pub is_bounded: bool,
    /// Whether it has waited for a lock. Then it waits for no turn, or later locks could pass it every time (rule M2).
    pub was_parked: bool,
    /// Its place among parked work, which it keeps if it is parked again.
    pub position: ParkPosition,
    /// When it becomes [`ParkPriority::Late`], once it is parked.
    pub late_at_ms: u64,
    /// Its keys, if others stay parked because it is about to lock them. They must be woken if it does not.
    pub contended: Option<Box<KeySet>>,
    /// For a list of a lease's keys: the newest seq when it was first evaluated. It does not wait for later locks.
    pub arrived: Option<u64>,
}

impl<R> QueuedCommand<R> {
    /// The region's own work, for which nobody waits.
    pub fn internal(command: Command) -> Self {
        Self {
            to: None,
            command,
            epoch: None,
            missing: Vec::new(),
            is_bounded: false,
            was_parked: false,
            position: ParkPosition::NEW,
            late_at_ms: u64::MAX,
            contended: None,
            arrived: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ParkPriority {
    /// The decision of a last agent. It holds locks elsewhere, and takes none here.
    Decision,
    Normal,
    /// The first lock of a transaction that is close to its deadline. In order of age, an overloaded key would go only to
    /// transactions that time out before they commit.
    Late,
}

/// Orders parked work by priority, then by age, then by arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ParkPosition {
    priority: ParkPriority,
    /// When the work was first parked, or when the transaction of a waiting lock request began. That may be before this clock's origin.
    since_ms: i64,
    arrival: u64,
}

impl ParkPosition {
    /// Of work that was never parked.
    const NEW: Self = Self { priority: ParkPriority::Normal, since_ms: i64::MAX, arrival: u64::MAX };
}

/// Work that waits for locks to be released.
pub struct ParkedCommand<R> {
    pub queued: QueuedCommand<R>,
    /// What it reads or, if the flag is set, writes. New locks there must not overtake it.
    pub accesses: Vec<(KeyRange, bool)>,
}

impl<R> ParkedCommand<R> {
    fn keys(&self) -> impl Iterator<Item = KeyRange> {
        self.accesses.iter().map(|(span, _)| span.clone())
    }

    fn overlaps(&self, keys: &KeySet) -> bool {
        self.accesses.iter().any(|(span, _)| keys.overlaps(span))
    }
}

/// Whether `request` waits for the first lock of its transaction, which holds no other meanwhile.
pub fn is_first_lock(request: &LockRequest) -> bool {
    request.wait && (request.last_agent || request.ranges.first().is_some_and(|first| first.start == request.primary))
}

/// The request, if `command` waits for the first lock of its transaction.
fn first_lock(command: &Command) -> Option<&LockRequest> {
    let Command::Lock(lock) = command else { return None };
    is_first_lock(lock).then_some(lock)
}

/// A write in flight that work may wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AwaitedWrite {
    /// The number of this write. Once it is applied, it has one.
    Revision(u64),
    /// This write has to be applied.
    Applied(u64),
}

pub struct CommandQueue<R> {
    /// In order of evaluation.
    ready: VecDeque<QueuedCommand<R>>,
    /// Why nothing is evaluated.
    blocked: Option<AwaitedWrite>,
    /// Work that is set aside, by id.
    suspended: BTreeMap<u64, QueuedCommand<R>>,
    /// Work that waits for locks to be released, by position.
    parked: Vec<ParkedCommand<R>>,
    /// How much work was ever parked.
    arrivals: u64,
    pub now_ms: u64,
}

impl<R> CommandQueue<R> {
    pub fn new() -> Self {
        Self {
            ready: VecDeque::new(),
            blocked: None,
            suspended: BTreeMap::new(),
            parked: Vec::new(),
            arrivals: 0,
            now_ms: 0,
        }
    }

    /// The amount of waiting work, wherever it waits.
    pub fn len(&self) -> usize {
        self.ready.len() + self.suspended.len() + self.parked.len()
    }

    pub fn push(&mut self, queued: QueuedCommand<R>) {
        self.ready.push_back(queued);
    }

    /// Adds the region's own work. There is little of it: at most one step for each lock, one check of all locks, and a limited number of
    /// leases at once.
    pub fn push_internal(&mut self, command: impl Into<Command>) {
        self.ready.push_back(QueuedCommand::internal(command.into()));
    }

    /// Puts work that was taken out earlier in front of everything that arrived after it.
    pub fn put_first(&mut self, command: Vec<QueuedCommand<R>>) {
        command.into_iter().rev().for_each(|queued| self.ready.push_front(queued));
    }

    /// Takes out the next work to evaluate. `None`: there is none, or everything waits.
    pub fn pop(&mut self) -> Option<QueuedCommand<R>> {
        if self.blocked.is_some() { None } else { self.ready.pop_front() }
    }

    /// Puts `head` back, where it waits for `awaited`.
    pub fn block(&mut self, head: QueuedCommand<R>, awaited: AwaitedWrite) {
        self.blocked = Some(awaited);
        self.ready.push_front(head);
    }

    /// Everything up to `seq` is applied.
    pub fn applied(&mut self, seq: u64) {
        self.unblock(|awaited| matches!(awaited, AwaitedWrite::Applied(of) | AwaitedWrite::Revision(of) if of <= seq));
    }

    /// These numbers have arrived.
    pub fn on_revisions(&mut self, numbers: &RecentRevisions) {
        self.unblock(|awaited| matches!(awaited, AwaitedWrite::Revision(of) if numbers.contains(of)));
    }

    /// Writes were cancelled. What is waited for may be among them.
    pub fn on_rolled_back(&mut self) {
        self.blocked = None;
    }

    /// Lets evaluation continue if what it waits for `has_happened`.
    fn unblock(&mut self, has_happened: impl FnOnce(AwaitedWrite) -> bool) {
        self.blocked.take_if(|awaited| has_happened(*awaited));
    }

    pub fn suspend(&mut self, queued: QueuedCommand<R>, id: u64) {
        self.suspended.insert(id, queued);
    }

    /// Takes out the work that was set aside under this id.
    pub fn take_suspended(&mut self, id: u64) -> Option<QueuedCommand<R>> {
        self.suspended.remove(&id)
    }

    /// This bound has arrived. The work that has waited for it is evaluated next. Returns whether there is any.
    pub fn on_bound(&mut self, bound: BatchId) -> bool {
        let Some(queued) = self.take_suspended(bound.0) else { return false };
        self.put_first(vec![QueuedCommand { is_bounded: true, ..queued }]);
        true
    }

    /// The position that `queued` has, or would get if it were parked now. A lock request may wait only for work before this position.
    /// Otherwise two parked requests could wait for each other.
    pub fn position_of(&self, queued: &QueuedCommand<R>) -> ParkPosition {
        if queued.position != ParkPosition::NEW {
            return queued.position;
        }
        let (priority, age_ms) = match &queued.command {
            Command::LastAgent(_) => (ParkPriority::Decision, 0),
            Command::Lock(lock) if lock.wait => {
                (ParkPriority::Normal, lock.txn_timeout_ms.saturating_sub(lock.timeout_ms))
            }
            _ => (ParkPriority::Normal, 0),
        };
        ParkPosition { priority, since_ms: self.now_ms as i64 - i64::from(age_ms), arrival: self.arrivals }
    }

    /// Parks work until a lock that blocks its `accesses` is released.
    pub fn park(&mut self, mut queued: QueuedCommand<R>, accesses: Vec<(KeyRange, bool)>) {
        if queued.position == ParkPosition::NEW {
            queued.position = self.position_of(&queued);
            self.arrivals += 1;
            if let Some(lock) = first_lock(&queued.command).filter(|lock| lock.timeout_ms > 0) {
                let commit_ms = (lock.txn_timeout_ms.max(lock.timeout_ms) / 3).min(COMMIT_MS);
                queued.late_at_ms = self.now_ms + u64::from(lock.timeout_ms.saturating_sub(commit_ms));
            }
        }
        let at = self.parked.partition_point(|parked| parked.queued.position < queued.position);
        self.parked.insert(at, ParkedCommand { queued: QueuedCommand { was_parked: true, ..queued }, accesses });
    }

    /// Work that waits for locks to be released, by position.
    pub fn parked(&self) -> impl ExactSizeIterator<Item = &ParkedCommand<R>> {
        self.parked.iter()
    }

    pub fn parked_before(&self, position: ParkPosition) -> impl Iterator<Item = &ParkedCommand<R>> {
        self.parked.iter().take_while(move |parked| parked.queued.position < position)
    }

    /// Locks on `keys` were released. Work that waits there is evaluated again, and so is work that waits behind it, except for first locks
    /// that would only meet the next owner. `None`: work anywhere may have waited for them.
    pub fn unpark_at(&mut self, keys: Option<KeySet>) {
        let demoted = self.demote_late();
        let Some(mut keys) = keys else { return self.unpark() };
        keys.extend(demoted);
        let mut next_owner: Option<AccessSet> = None;
        let wakes = |parked: &mut ParkedCommand<R>| {
            if !parked.overlaps(&keys) {
                return false;
            }
            if first_lock(&parked.queued.command).is_some() {
                if next_owner.as_ref().is_some_and(|wants| wants.conflicts_with(&parked.accesses)) {
                    return false;
                }
                next_owner = Some(AccessSet::of(&parked.accesses));
                parked.queued.contended = Some(Box::new(parked.keys().collect()));
            }
            keys.extend(parked.keys());
            true
        };
        let again = self.parked.extract_if(.., wakes).map(|parked| parked.queued).collect();
        self.put_first(again);
    }

    /// The request at `position` has not locked `keys`. Work that waits behind it is evaluated again, unless a lock blocks it.
    pub fn unpark_behind(&mut self, position: ParkPosition, mut keys: KeySet, locks: &LockTable) {
        let wakes = |parked: &mut ParkedCommand<R>| {
            let wakes =
                parked.queued.position > position && parked.overlaps(&keys) && !locks.conflict_with(&parked.accesses);
            if wakes {
                keys.extend(parked.keys());
            }
            wakes
        };
        let mut again: Vec<_> = self.parked.extract_if(.., wakes).map(|parked| parked.queued).collect();
        if !again.is_empty() {
            // Work that was woken with that request keeps its order among them.
            let woken = self.ready.iter().take_while(|queued| queued.was_parked).count();
            again.extend(self.ready.drain(..woken));
            again.sort_by_key(|queued| queued.position);
            self.put_first(again);
        }
    }

    /// The same for requests that have `left`, by position.
    fn unpark_after(&mut self, left: &[ParkedCommand<R>], locks: &LockTable) {
        if let Some(first) = left.first() {
            self.unpark_behind(first.queued.position, left.iter().flat_map(ParkedCommand::keys).collect(), locks);
        }
    }

    /// Moves requests that have become late behind the others. Returns their keys, where others may have waited for them.
    fn demote_late(&mut self) -> Vec<KeyRange> {
        let mut keys = Vec::new();
        for parked in self.parked.iter_mut().filter(|parked| parked.queued.late_at_ms <= self.now_ms) {
            (parked.queued.position.priority, parked.queued.late_at_ms) = (ParkPriority::Late, u64::MAX);
            keys.extend(parked.keys());
        }
        if !keys.is_empty() {
            self.parked.sort_by_key(|parked| parked.queued.position);
        }
        keys
    }

    /// Something has changed. All parked work is evaluated again.
    pub fn unpark(&mut self) {
        let again = self.parked.drain(..).map(|parked| parked.queued).collect();
        self.put_first(again);
    }

    /// Takes out all lock requests of `txn`, which is given up.
    pub fn withdraw(&mut self, txn: TxnId, locks: &LockTable) -> impl Iterator<Item = QueuedCommand<R>> + use<R> {
        let wants = |queued: &QueuedCommand<R>| matches!(&queued.command, Command::Lock(lock) if lock.txn == Some(txn));
        let parked: Vec<_> = self.parked.extract_if(.., |parked| wants(&parked.queued)).collect();
        let (withdrawn, left): (VecDeque<_>, _) = std::mem::take(&mut self.ready).into_iter().partition(wants);
        self.ready = left;
        // Others may have waited behind them.
        if withdrawn.iter().any(|queued| queued.contended.is_some()) {
            self.unpark();
        }
        self.unpark_after(&parked, locks);
        parked.into_iter().map(|parked| parked.queued).chain(withdrawn)
    }

    /// See [`super::Pipeline::drop_cancelled`].
    pub fn drop_cancelled(&mut self, is_gone: &impl Fn(&R) -> bool, locks: &LockTable) {
        let gone: Vec<_> =
            self.parked.extract_if(.., |parked| parked.queued.to.as_ref().is_some_and(is_gone)).collect();
        self.unpark_after(&gone, locks);
    }

    /// Drops the parked requests for which `leaves` is true, and returns their senders.
    pub fn evict_parked(&mut self, leaves: impl Fn(&ParkedCommand<R>) -> bool) -> Vec<R> {
        let left = self.parked.extract_if(.., |parked| parked.queued.to.is_some() && leaves(parked));
        let senders: Vec<R> = left.filter_map(|parked| parked.queued.to).collect();
        if !senders.is_empty() {
            // Others may have waited behind them.
            self.unpark();
        }
        senders
    }

    /// All work that is left when the leadership ends.
    pub fn into_commands(self) -> impl Iterator<Item = QueuedCommand<R>> {
        let parked = self.parked.into_iter().map(|parked| parked.queued);
        parked.chain(self.suspended.into_values()).chain(self.ready)
    }
}
