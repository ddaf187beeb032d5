//! Barriers: before a region is changed as a whole, its evaluation stops, and the change waits until nothing is in flight (rules S1, O7).
//!
//! ```text
//!  barrier ─► no evaluation ─► all in flight is applied ─► the change is proposed ─► outcome ─► released
//! ```
//!
//! A transaction over several regions can delay a barrier for as long as one of its regions is lost. If there is one that has waited for
//! long, no barrier begins, and the caller is told which region has to respond.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::id::Term;
use braid_proto::pb::{Refusal, RegionEpoch};
use braid_store_core::pipeline::{
    BarrierCondition, BarrierId, BlockingAge, BlockingTxn, TxnDependency, busy, timed_out,
};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::RegionPeer;

/// How long a barrier may keep locks from being taken: as long as the locks of a dead coordinator last if all regions respond.
pub const LOCKS_BLOCKED_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq)]
pub enum BarrierError {
    /// For a reason that passes soon.
    Rejected(Refusal),
    /// A transaction over several regions is in the way, and may be for long. The text says which, for people.
    BlockedByTxn(String),
}

/// Converts the reason, and whether it may last.
impl From<(String, bool)> for BarrierError {
    fn from((why, lasts): (String, bool)) -> Self {
        if lasts { Self::BlockedByTxn(why) } else { Self::Rejected(busy(&why)) }
    }
}

impl BarrierError {
    /// The refusal for a request that is repeated in any case.
    pub fn into_refusal(self) -> Refusal {
        match self {
            Self::Rejected(refusal) => refusal,
            Self::BlockedByTxn(why) => busy(&why),
        }
    }
}

impl RegionPeer {
    /// Stops the region's writes and waits until nothing is in flight. It also waits for the locks that `until` names: a split does not
    /// divide any (rule S3), and a merge allows none (rule S4). `epoch` is the region's epoch as the caller knows it. Returns the term in
    /// which the change may be made, and the barrier, which must be ended. [`Self::outcome`] does that.
    pub async fn barrier(
        &self,
        epoch: Option<RegionEpoch>,
        until: BarrierCondition,
        wait_max: Duration,
    ) -> Result<(Term, BarrierId), BarrierError> {
        let rejected = |refusal| Err(BarrierError::Rejected(refusal));
        let Some(term) = self.with_pipeline(|pipeline, _| pipeline.leading()) else {
            return rejected(self.not_leader());
        };
        if epoch != self.handle.region().epoch {
            return rejected(self.epoch_mismatch());
        }
        let barrier = self.drain(until, wait_max).await?;
        // Peers may have changed meanwhile, and the order was meant for the previous ones.
        let changed = if epoch != self.handle.region().epoch {
            self.epoch_mismatch()
        } else if self.with_pipeline(|pipeline, _| pipeline.leading()) == Some(term) {
            return Ok((term, barrier));
        } else {
            self.not_leader()
        };
        self.release_barrier(barrier);
        rejected(changed)
    }

    /// If this returns an error, there is no barrier.
    async fn drain(&self, until: BarrierCondition, wait_max: Duration) -> Result<BarrierId, BarrierError> {
        let (sender, receiver) = oneshot::channel();
        let begun = self.with_pipeline(|pipeline, _| {
            if let Some(held) = pipeline.blocking_txn(&until).filter(|held| held.since != BlockingAge::Recent) {
                return Err(Some(held));
            }
            let barrier = pipeline.begin_barrier(until.clone()).ok_or(None)?;
            *self.drained.lock() = Some(sender);
            Ok(barrier)
        });
        let otherwise = "another split, merge or transfer of this region is in progress, or its leader changed";
        let barrier = match begun {
            Ok(barrier) => barrier,
            Err(Some(held)) => return Err(self.blocked_by(&held).into()),
            Err(None) => return Err(BarrierError::Rejected(busy(otherwise))),
        };
        match timeout(wait_max, receiver).await {
            Ok(Ok(true)) => Ok(barrier),
            Ok(Ok(false) | Err(_)) => {
                // The message may have been meant for the previous barrier.
                self.release_barrier(barrier);
                Err(BarrierError::Rejected(busy(otherwise)))
            }
            Err(_) => {
                let held = self.with_pipeline(|pipeline, _| {
                    let held = pipeline.blocking_txn(&until);
                    pipeline.end_barrier(barrier);
                    held
                });
                Err(match held {
                    Some(held) => self.blocked_by(&BlockingTxn { since: BlockingAge::Long, ..held }).into(),
                    None => BarrierError::Rejected(timed_out("the region's writes did not drain in time")),
                })
            }
        }
    }

    /// Why no barrier for a merge could begin now, and whether that may last. `None` if this peer does not lead, or knows no reason.
    pub fn merge_blocker(&self) -> Option<(String, bool)> {
        let held = self.with_pipeline(|pipeline, _| pipeline.blocking_txn(&BarrierCondition::Empty))?;
        (held.since != BlockingAge::Recent).then(|| self.blocked_by(&held))
    }

    /// Why a new leader rejects orders for a moment.
    pub fn awaits_transactions(&self) -> String {
        format!("{} has a new leader, which is waiting for transactions of the previous one", self.id())
    }

    /// Why there is no barrier, and whether that may last.
    fn blocked_by(&self, held: &BlockingTxn) -> (String, bool) {
        let id = self.id();
        if held.since != BlockingAge::Long {
            return (self.awaits_transactions(), false);
        }
        let other = match &held.depends_on {
            TxnDependency::Primary(key) => self.context.cluster.router.find_cached(key).map(|route| route.region),
            TxnDependency::Share(region) => Some(*region),
            TxnDependency::Nowhere => None,
        };
        let why = match other.filter(|other| *other != id) {
            Some(other) => format!(
                "a transaction across {id} and {other} has held locks for several seconds; {id} can be changed \
                 once {other} responds and the transaction ends"
            ),
            None => format!("a transaction has held locks in {id} for several seconds; try again once it has ended"),
        };
        (why, true)
    }

    /// Nothing is in flight any more: notifies the caller of `barrier`, unless the barrier has ended since.
    pub(super) fn on_barrier_drained(&self, barrier: BarrierId) {
        // Held, so that no other barrier begins meanwhile.
        let pipeline = self.pipeline.lock();
        if pipeline.is_drained(barrier) {
            self.notify_drained(true);
        }
    }

    /// Tells the caller that is waiting for a barrier whether it is in place, or never will be.
    pub fn notify_drained(&self, is_in_place: bool) {
        if let Some(tell) = self.drained.lock().take() {
            _ = tell.send(is_in_place);
        }
    }

    pub fn release_barrier(&self, barrier: BarrierId) {
        self.with_pipeline(|pipeline, _| pipeline.end_barrier(barrier));
    }

    /// Waits for the outcome of what was proposed behind `barrier`, for up to `wait_max`. Returns `None` if it is not known by then. The
    /// barrier stands until it is, however long that takes. Otherwise a write that was evaluated before the change could be applied after
    /// it.
    pub async fn outcome<T: Send + 'static>(
        self: &Arc<Self>,
        barrier: BarrierId,
        receiver: oneshot::Receiver<T>,
        wait_max: Duration,
    ) -> Option<T> {
        let (sender, known) = oneshot::channel();
        let region = Arc::downgrade(self);
        tokio::spawn(async move {
            let outcome = receiver.await.ok();
            if let Some(region) = region.upgrade() {
                region.release_barrier(barrier);
            }
            _ = sender.send(outcome);
        });
        timeout(wait_max, known).await.ok()?.ok()?
    }
}
