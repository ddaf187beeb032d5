//! Holds requests and follows for a peer that is about to serve or to know its leader, so that callers need not poll.
//!
//! A hold comes before everything else that is done with a request. Afterwards the request is served or rejected as if it had just arrived,
//! so to the protocol it is only a delay in the network.
//!
//! Held requests are charged to the [memory budget](braid_common::budget). A hold only saves time, so there is none while memory is tight:
//! the request is rejected at once, and its caller backs off.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use braid_common::budget::UNCOUNTED_BYTES;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::RegionId;
use braid_proto::pb::RegionEpoch;
use braid_store_core::epoch;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::RegionRegistry;
use crate::region::RegionPeer;

/// The longest hold. The peer may be cut off, while another one serves.
const HOLD_MAX: Duration = Duration::from_millis(100);
/// Requests with less time left are not held.
const TIMEOUT_MIN: Duration = Duration::from_millis(20);
/// What each request is charged in addition to its encoded size. The budget would ignore less.
const OVERHEAD_BYTES: usize = UNCOUNTED_BYTES;

/// The region whose leader a request needs.
#[derive(Clone, Copy)]
pub struct AwaitedLeader {
    pub region: RegionId,
    /// A request with another version than the region's is not held: its refusal corrects the route.
    pub epoch: RegionEpoch,
    /// False for requests that a merge may be waiting for (rule S4).
    pub waits_for_merge: bool,
}

impl AwaitedLeader {
    fn is_pending_at(self, peer: &RegionPeer) -> bool {
        peer.awaits_leader()
            && (self.waits_for_merge || !peer.is_frozen())
            && epoch::serves(&peer.handle().region(), self.epoch)
    }
}

#[derive(Default)]
pub(super) struct HeldRequests {
    /// Children of splits that are not open yet: at most one for each apply thread.
    children: Mutex<BTreeSet<RegionId>>,
    opened: Notify,
}

impl HeldRequests {
    pub(super) fn before_split(&self, child: RegionId) {
        self.children.lock().insert(child);
    }

    pub(super) fn is_splitting_off(&self, region: RegionId) -> bool {
        self.children.lock().contains(&region)
    }

    pub(super) fn on_opened(&self, region: RegionId) {
        if self.children.lock().remove(&region) {
            self.opened.notify_waiters();
        }
    }
}

impl RegionRegistry {
    /// The wait of a request of `bytes`, whose caller waits for `timeout`. It takes at most half of that, so that a refusal still arrives
    /// in time. `None`: the request is to be served or rejected at once.
    pub fn hold(
        self: &Arc<Self>,
        awaited: AwaitedLeader,
        bytes: usize,
        timeout: Duration,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        let is_pending = self.holds.is_splitting_off(awaited.region)
            || self.get(awaited.region).is_some_and(|peer| awaited.is_pending_at(&peer));
        let budget = self.context().cluster.budget();
        if !is_pending || timeout < TIMEOUT_MIN || budget.is_tight() {
            return None;
        }
        let charge = budget.try_take(bytes + OVERHEAD_BYTES)?;
        let (regions, deadline) = (Arc::clone(self), Instant::now() + plus_round_trips(HOLD_MAX).min(timeout / 2));
        Some(async move {
            _ = timeout_at(deadline, regions.await_leader(awaited)).await;
            drop(charge);
        })
    }

    async fn await_leader(&self, awaited: AwaitedLeader) {
        loop {
            // Before the check, so that nothing in between is missed.
            let opened = self.holds.opened.notified();
            if !self.holds.is_splitting_off(awaited.region) {
                break;
            }
            opened.await;
        }
        if let Some(peer) = self.get(awaited.region) {
            peer.wait_until(|| !awaited.is_pending_at(&peer)).await;
        }
    }
}

#[cfg(test)]
mod tests;
