//! Stops evaluation before a change of the whole region.
//!
//! | for a       | waits until nothing is in flight, and before that for                   | meanwhile does not grant |
//! |-------------|-------------------------------------------------------------------------|--------------------------|
//! | transfer    | nothing                                                                 |                          |
//! | split       | locks with keys on both sides: one half would not know of them          | such locks               |
//! | merge       | all locks and records                                                   | any locks                |
//!
//! A transaction that a barrier waits for still gets its other locks, because it cannot end without them. If a transaction depends on a
//! lost region, its lock remains for as long as that region is lost. So before a barrier starts, the caller checks whether a lock has
//! existed for long ([`Pipeline::blocking_txn`]). If so, it does not start the barrier, which would only block others.

use braid_proto::id::RegionId;
use braid_proto::key::KeyRange;
use braid_proto::pb::{LockRequest, Region};
use braid_world::sabotage;
use bytes::Bytes;

use super::leader_state::LeaderState;
use super::two_phase::{LockTable, STATUS_CHECK_TICKS, TxnLock, UNRESPONSIVE_TICKS_MAX};
use super::{Effect, Pipeline};

/// After this many ticks, a lock may be one that remains forever. If all regions respond, the locks of a dead coordinator are gone by then.
pub const LONG_TICKS: u32 = UNRESPONSIVE_TICKS_MAX + 2 * STATUS_CHECK_TICKS;

/// What a barrier waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BarrierCondition {
    /// Until nothing is in flight: for a transfer (rule O7).
    Idle,
    /// Also until no lock has keys on both sides of this one: for a split there (rule S3).
    NoLockAcross(Bytes),
    /// Also until there are no locks or records of transactions: for a merge (rule S4).
    Empty,
}

impl BarrierCondition {
    /// Whether `lock` must be released first.
    fn waits_for(&self, lock: &TxnLock) -> bool {
        sabotage!(
            S3,
            if matches!(self, Self::NoLockAcross(_)) {
                return false;
            }
        );
        sabotage!(
            S4,
            if matches!(self, Self::Empty) {
                return false;
            }
        );
        match self {
            Self::Idle => false,
            Self::NoLockAcross(key) => lock.is_held() && straddles(key, lock.ranges().map(|(range, _)| range)),
            Self::Empty => true,
        }
    }

    /// Whether it would have to wait for a new lock on `wanted`.
    fn would_wait_for(&self, wanted: &[(KeyRange, bool)]) -> bool {
        match self {
            Self::Idle => false,
            Self::NoLockAcross(key) => straddles(key, wanted.iter().map(|(range, _)| range.clone())),
            Self::Empty => true,
        }
    }
}

/// Whether `ranges` have keys both below `key` and from `key` on.
fn straddles(key: &Bytes, ranges: impl Iterator<Item = KeyRange>) -> bool {
    let (mut before, mut behind) = (false, false);
    for range in ranges {
        before |= range.start < *key;
        behind |= range.end.is_empty() || range.end > *key;
    }
    before && behind
}

/// A transaction over several regions that delays a barrier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockingTxn {
    /// What the transaction itself waits for.
    pub depends_on: TxnDependency,
    /// How long it has had something here.
    pub since: BlockingAge,
}

/// See [`BlockingTxn::since`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockingAge {
    /// Not for long. It will probably end soon.
    Recent,
    /// Since before this leader's term. In a few seconds it will be known whether it remains.
    EarlierTerm,
    /// For [`LONG_TICKS`] or longer. It may remain forever.
    Long,
}

/// The region on which a transaction with something locked here depends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnDependency {
    /// The region of this key, which knows the outcome of the transaction.
    Primary(Bytes),
    /// This region has to do its share.
    Share(RegionId),
    /// No other region, as far as is known. Its coordinator is working, or this region is.
    Nowhere,
}

/// Identifies a barrier, so that only its owner can end it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BarrierId(pub(super) u64);

#[derive(Debug)]
pub struct Barrier {
    id: BarrierId,
    until: BarrierCondition,
    stage: BarrierStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BarrierStage {
    /// Locks that `until` waits for are not granted, and the existing ones end.
    Unlocking,
    /// Nothing is evaluated.
    Draining,
    /// Nothing is in flight, and the owner has been told.
    Drained,
}

impl Barrier {
    fn new(id: BarrierId, until: BarrierCondition) -> Self {
        let stage = if until == BarrierCondition::Idle { BarrierStage::Draining } else { BarrierStage::Unlocking };
        Self { id, until, stage }
    }

    pub fn is_for_merge(&self) -> bool {
        self.until == BarrierCondition::Empty
    }

    pub fn stops_evaluation(&self) -> bool {
        self.stage != BarrierStage::Unlocking
    }

    /// Whether `request` may lock what is `wanted` in spite of this barrier.
    pub fn allows_lock(&self, request: &LockRequest, wanted: &[(KeyRange, bool)], locks: &LockTable) -> bool {
        let is_awaited = |lock: &TxnLock| lock.row.txn == request.txn && self.until.waits_for(lock);
        !self.until.would_wait_for(wanted) || locks.any(is_awaited)
    }

    /// Continues as far as possible. `is_idle`: nothing is in flight. Returns its id if it has just become drained.
    pub fn advance(&mut self, locks: &LockTable, is_idle: bool) -> Option<BarrierId> {
        if self.stage == BarrierStage::Unlocking && !locks.any(|lock| self.until.waits_for(lock)) {
            self.stage = BarrierStage::Draining;
        }
        sabotage!(S1, let is_idle = true);
        let is_drained = self.stage == BarrierStage::Draining && is_idle;
        is_drained.then(|| {
            self.stage = BarrierStage::Drained;
            self.id
        })
    }
}

impl<R, W> Pipeline<R, W> {
    /// Stops evaluation until [`Self::end_barrier`]. [`Effect::Drained`] follows when nothing is in flight (rule S1). If `until` also waits
    /// for locks, it does so first, and until they are released, everything except such locks continues. `None`: there is another barrier
    /// already, or this peer does not lead.
    pub fn begin_barrier(&mut self, until: BarrierCondition) -> Option<BarrierId> {
        let leader_state = self.state.leader_state_mut().filter(|leader_state| leader_state.barrier.is_none())?;
        let id = BarrierId(self.cross_term.next_id());
        if until == BarrierCondition::Idle {
            leader_state.write_checkpoints(&mut self.cross_term);
        }
        leader_state.barrier = Some(Barrier::new(id, until));
        Some(id)
    }

    /// Ends the barrier, if it still exists. It also ends with the term, and when the region is frozen.
    pub fn end_barrier(&mut self, id: BarrierId) {
        let Some(leader_state) = self.state.leader_state_mut() else { return };
        if leader_state.barrier.take_if(|barrier| barrier.id == id).is_some() {
            leader_state.queue.unpark();
        }
    }

    /// Whether this barrier is drained and has not ended.
    pub fn is_drained(&self, id: BarrierId) -> bool {
        let barrier = self.state.leader_state().and_then(|leader_state| leader_state.barrier.as_ref());
        barrier.is_some_and(|barrier| barrier.id == id && barrier.stage == BarrierStage::Drained)
    }

    /// The oldest transaction that would delay such a barrier if it started now, or that is delaying it.
    pub fn blocking_txn(&self, until: &BarrierCondition) -> Option<BlockingTxn> {
        let locks = self.state.leader_state()?.locks.iter();
        // A lock from before this leader's term may be older than all others.
        let oldest = locks.filter(|lock| until.waits_for(lock)).max_by_key(|lock| (lock.age, lock.created_seq == 0))?;
        let since = match (oldest.age >= LONG_TICKS, oldest.created_seq) {
            (true, _) => BlockingAge::Long,
            (false, 0) => BlockingAge::EarlierTerm,
            (false, _) => BlockingAge::Recent,
        };
        let elsewhere = match (oldest.is_record(), oldest.undelivered.first()) {
            (false, _) => TxnDependency::Primary(oldest.row.primary.clone()),
            (true, Some(share)) => TxnDependency::Share(RegionId(share.region_id)),
            (true, None) => TxnDependency::Nowhere,
        };
        Some(BlockingTxn { depends_on: elsewhere, since })
    }
}

impl<R, W> LeaderState<R, W> {
    /// The region was split, and `left` remains. Locks outside it belong to the other half, whose leader loads them from their rows.
    pub fn drop_split_off_locks(&mut self, left: &Region, effects: &mut Vec<Effect<R, W>>) {
        let range = left.range();
        self.finished.retain_within(&range);
        let is_gone = |lock: &TxnLock| !range.contains(&lock.row_key());
        if self.locks.any(is_gone) {
            let gone = self.locks.iter().filter(|lock| is_gone(lock)).map(TxnLock::token).collect::<Vec<_>>();
            self.waiters.on_locks_split_off(&gone, effects);
            // Nothing is in flight, so they can be removed at once.
            self.locks.end(self.applied, is_gone);
            self.locks.applied(self.applied);
        }
    }
}
