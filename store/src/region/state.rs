//! The state of a region peer, for all code that does not ask its pipeline. It is one value, which is only written here.
//!
//! ```text
//!   serves ──freeze──► frozen ──┬─thaw──► serves
//!      └───────────end──────────┴───────► gone           damage can be added to any of them, and stays
//! ```
//!
//! The host says when a region is frozen, thawed and ended. Why it is frozen is known to merges, which ask the host
//! ([`braid_host::PeerHandle::frozen`]).
//!
//! All consequences of such a change in the region are handled here, in an order that matters. Code that relies on this value must not
//! serve while the pipeline does not. So the peer is marked as frozen or gone before the pipeline stops, and as serving after the pipeline
//! has resumed. Waiting tasks are notified when both are done.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use braid_store_core::pipeline::Pipeline;
use tokio::sync::Notify;

use super::RegionPeer;

/// The region is frozen, to be merged into another one.
const FROZEN: u8 = 1;
/// The peer is destroyed.
const DESTROYED: u8 = 2;
/// The data could not be read. The peer rejects everything from then on.
const DAMAGED: u8 = 4;
/// The pipeline evaluates. Written under its lock.
const LEADS: u8 = 8;

/// For how long a peer that has lost its leader expects another one. After that, it is probably cut off, or there is no quorum.
const LEADER_EXPECTED_MS: u64 = 1_000;

#[derive(Default)]
pub struct PeerLifecycle {
    /// Which of the marks above are set.
    flags: AtomicU8,
    /// Until when the peer expects a leader, if it knows none. 0 until it has known one: after a restart, the others already have one.
    leader_expected_until_ms: AtomicU64,
    changed: Notify,
}

impl PeerLifecycle {
    fn is(&self, mark: u8) -> bool {
        self.flags.load(Ordering::SeqCst) & mark != 0
    }

    /// Sets a mark. Returns false if it was set before.
    fn set(&self, mark: u8) -> bool {
        self.flags.fetch_or(mark, Ordering::SeqCst) & mark == 0
    }

    fn clear(&self, mark: u8) {
        self.flags.fetch_and(!mark, Ordering::SeqCst);
    }

    /// Wakes those who are waiting for a change.
    fn notify(&self) {
        self.changed.notify_waiters();
    }

    async fn until(&self, reached: impl Fn(&Self) -> bool) {
        loop {
            // Before the check, so that no change in between is missed.
            let changed = self.changed.notified();
            if reached(self) {
                return;
            }
            changed.await;
        }
    }
}

impl RegionPeer {
    /// Whether the peer is destroyed: its data is deleted, or about to be.
    pub fn is_destroyed(&self) -> bool {
        self.lifecycle.is(DESTROYED)
    }

    pub fn is_frozen(&self) -> bool {
        self.lifecycle.is(FROZEN)
    }

    /// Whether its data could not be read.
    pub fn is_damaged(&self) -> bool {
        self.lifecycle.is(DAMAGED)
    }

    /// Whether the peer is about to serve or to know who does: an election is under way, or it leads and is frozen or has not applied its
    /// first entry.
    pub fn awaits_leader(&self) -> bool {
        let marks = self.lifecycle.flags.load(Ordering::SeqCst);
        if marks == LEADS || marks & (DESTROYED | DAMAGED) != 0 || self.context.log_hangs.load(Ordering::Relaxed) {
            return false;
        }
        match self.handle.leader() {
            Some(leader) => leader.id == self.handle.peer().id,
            None => self.context.now() < self.lifecycle.leader_expected_until_ms.load(Ordering::SeqCst),
        }
    }

    /// Waits until `reached`, which is checked after each change of the leader, a thaw, and the peer's end.
    pub async fn wait_until(&self, reached: impl Fn() -> bool) {
        self.lifecycle.until(|_| reached()).await;
    }

    /// The region was just split off, and elects a leader at once.
    pub fn expect_first_leader(&self) {
        self.lifecycle.leader_expected_until_ms.store(self.context.now() + LEADER_EXPECTED_MS, Ordering::SeqCst);
    }

    /// Wakes the requests that are held, after the pipeline has learned of a change of the leader.
    pub fn on_leader_change(&self, is_known: bool) {
        let until = &self.lifecycle.leader_expected_until_ms;
        if is_known {
            until.store(u64::MAX, Ordering::SeqCst);
        } else {
            until.fetch_min(self.context.now() + LEADER_EXPECTED_MS, Ordering::SeqCst);
        }
        self.lifecycle.notify();
    }

    /// Publishes whether the pipeline evaluates, so that requests need not lock it to find out.
    pub(super) fn mark_leading(&self, leads: bool) {
        match (self.lifecycle.is(LEADS), leads) {
            (false, true) => _ = self.lifecycle.set(LEADS),
            (true, false) => self.lifecycle.clear(LEADS),
            _ => {}
        }
    }

    pub async fn destroyed(&self) {
        self.lifecycle.until(|life| life.is(DESTROYED)).await;
    }

    /// Waits until the region is not frozen here, or the peer is destroyed.
    pub async fn wait_unfrozen(&self) {
        self.lifecycle.until(|life| !life.is(FROZEN) || life.is(DESTROYED)).await;
    }

    /// Freezes the region: it serves nothing until it is thawed.
    pub fn freeze(&self) {
        self.lifecycle.set(FROZEN);
        self.with_pipeline(Pipeline::freeze);
        self.notify_drained(false);
        self.load.set_leading(false, self.context.now());
        self.mark_report_due();
    }

    /// Lets the region continue on its own, if it was frozen. Called on the apply thread.
    pub fn thaw(&self) {
        if !self.is_frozen() {
            return;
        }
        let locks = self.data.locks();
        let leading =
            self.adopt_leases(self.data.leases(), |pipeline, leases, effects| pipeline.thaw(locks, leases, effects));
        self.lifecycle.clear(FROZEN);
        self.load.set_leading(leading.is_some(), self.context.now());
        self.lifecycle.notify();
        self.mark_report_due();
    }

    /// Ends a peer that is destroyed. Requests that are waiting get the same refusal as at a store without the region, and nothing is
    /// served any more. A peer that the region gets here later is another one.
    pub fn end(&self) {
        if !self.lifecycle.set(DESTROYED) {
            return;
        }
        if let Some(peers) = self.peers.upgrade() {
            peers.remove_if(&self.id(), |_, peer| std::ptr::eq(&**peer, self));
        }
        let ended = self.destroyed_refusal();
        self.with_pipeline(|pipeline, effects| pipeline.on_destroyed(ended, effects));
        self.notify_drained(false);
        self.lifecycle.notify();
        self.load.set_leading(false, self.context.now());
        self.mark_report_due();
        self.data.stop_upkeep();
        self.data.trim();
    }

    /// Marks its data as unreadable. Returns false if it was marked before.
    pub(super) fn mark_damaged(&self) -> bool {
        self.lifecycle.set(DAMAGED)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn who_waits_hears_of_a_change_once_what_follows_from_it_is_done() {
        let life = PeerLifecycle::default();
        let mut ended = pin!(life.until(|life| life.is(DESTROYED)));
        assert!(poll!(&mut ended).is_pending());
        assert!(life.set(FROZEN) && life.set(DAMAGED));
        life.notify();
        assert!(poll!(&mut ended).is_pending(), "it is another change");
        life.clear(FROZEN);
        assert!(life.set(DESTROYED) && !life.set(DESTROYED));
        assert!(poll!(&mut ended).is_pending(), "the pipeline does not know yet");
        life.notify();
        assert!(poll!(&mut ended).is_ready());
        assert!(life.is(DAMAGED) && !life.is(FROZEN));
    }
}
