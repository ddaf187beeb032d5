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
const GONE: u8 = 2;
/// The data could not be read. The peer refuses everything from then on.
const DAMAGED: u8 = 4;
/// The pipeline evaluates. Written under its lock.
const LEADS: u8 = 8;

/// For how long a peer that has lost its leader expects another one. After that, it is probably cut off, or there is no quorum.
const LEADER_EXPECTED_MS: u64 = 1_000;

#[derive(Default)]
pub struct Life {
    /// Which of the marks above are set.
    marks: AtomicU8,
    /// Until when the peer expects a leader, if it knows none. 0 until it has known one: after a restart, the others already have one.
    leader_expected_until_ms: AtomicU64,
    changed: Notify,
}

impl Life {
    fn is(&self, mark: u8) -> bool {
        self.marks.load(Ordering::SeqCst) & mark != 0
    }

    /// Sets a mark. Returns false if it was set before.
    fn begin(&self, mark: u8) -> bool {
        self.marks.fetch_or(mark, Ordering::SeqCst) & mark == 0
    }

    fn end(&self, mark: u8) {
        self.marks.fetch_and(!mark, Ordering::SeqCst);
    }

    /// Wakes those who are waiting for a change.
    fn tell(&self) {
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
    pub fn is_gone(&self) -> bool {
        self.life.is(GONE)
    }

    pub fn is_frozen(&self) -> bool {
        self.life.is(FROZEN)
    }

    /// Whether its data could not be read.
    pub fn is_damaged(&self) -> bool {
        self.life.is(DAMAGED)
    }

    /// Whether the peer is about to serve or to know who does: an election is under way, or it leads and is frozen or has not applied its
    /// first entry.
    pub fn awaits_leader(&self) -> bool {
        let marks = self.life.marks.load(Ordering::SeqCst);
        if marks == LEADS || marks & (GONE | DAMAGED) != 0 || self.shared.log_hangs.load(Ordering::Relaxed) {
            return false;
        }
        match self.handle.leader() {
            Some(leader) => leader.id == self.handle.peer().id,
            None => self.shared.now() < self.life.leader_expected_until_ms.load(Ordering::SeqCst),
        }
    }

    /// Waits until `reached`, which is checked after each change of the leader, a thaw, and the peer's end.
    pub async fn wait_until(&self, reached: impl Fn() -> bool) {
        self.life.until(|_| reached()).await;
    }

    /// The region was just split off, and elects a leader at once.
    pub fn expect_first_leader(&self) {
        self.life.leader_expected_until_ms.store(self.shared.now() + LEADER_EXPECTED_MS, Ordering::SeqCst);
    }

    /// Wakes the requests that are held, after the pipeline has learned of a change of the leader.
    pub fn on_leader_change(&self, is_known: bool) {
        let until = &self.life.leader_expected_until_ms;
        if is_known {
            until.store(u64::MAX, Ordering::SeqCst);
        } else {
            until.fetch_min(self.shared.now() + LEADER_EXPECTED_MS, Ordering::SeqCst);
        }
        self.life.tell();
    }

    /// Publishes whether the pipeline evaluates, so that requests need not lock it to find out.
    pub(super) fn mark_leading(&self, leads: bool) {
        match (self.life.is(LEADS), leads) {
            (false, true) => _ = self.life.begin(LEADS),
            (true, false) => self.life.end(LEADS),
            _ => {}
        }
    }

    pub async fn destroyed(&self) {
        self.life.until(|life| life.is(GONE)).await;
    }

    /// Waits until the region is not frozen here, or the peer is destroyed.
    pub async fn settled(&self) {
        self.life.until(|life| !life.is(FROZEN) || life.is(GONE)).await;
    }

    /// Freezes the region: it serves nothing until it is thawed.
    pub fn freeze(&self) {
        self.life.begin(FROZEN);
        self.with(Pipeline::freeze);
        self.tell_drained(false);
        self.load.lead(false, self.shared.now());
        self.has_news();
    }

    /// Lets the region continue on its own, if it was frozen. Called on the apply thread.
    pub fn thaw(&self) {
        if !self.is_frozen() {
            return;
        }
        let locks = self.data.locks();
        let leading =
            self.take_on(self.data.leases(), |pipeline, leases, effects| pipeline.thaw(locks, leases, effects));
        self.life.end(FROZEN);
        self.load.lead(leading.is_some(), self.shared.now());
        self.life.tell();
        self.has_news();
    }

    /// Ends a peer that is destroyed. Requests that are waiting get the same refusal as at a store without the region, and nothing is
    /// served any more. A peer that the region gets here later is another one.
    pub fn end(&self) {
        if !self.life.begin(GONE) {
            return;
        }
        if let Some(peers) = self.peers.upgrade() {
            peers.remove_if(&self.id(), |_, peer| std::ptr::eq(&**peer, self));
        }
        let ended = self.ended();
        self.with(|pipeline, effects| pipeline.on_destroyed(ended, effects));
        self.tell_drained(false);
        self.life.tell();
        self.load.lead(false, self.shared.now());
        self.has_news();
        self.data.stop_upkeep();
        self.data.trim();
    }

    /// Marks its data as unreadable. Returns false if it was marked before.
    pub(super) fn damage(&self) -> bool {
        self.life.begin(DAMAGED)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn who_waits_hears_of_a_change_once_what_follows_from_it_is_done() {
        let life = Life::default();
        let mut ended = pin!(life.until(|life| life.is(GONE)));
        assert!(poll!(&mut ended).is_pending());
        assert!(life.begin(FROZEN) && life.begin(DAMAGED));
        life.tell();
        assert!(poll!(&mut ended).is_pending(), "it is another change");
        life.end(FROZEN);
        assert!(life.begin(GONE) && !life.begin(GONE));
        assert!(poll!(&mut ended).is_pending(), "the pipeline does not know yet");
        life.tell();
        assert!(poll!(&mut ended).is_ready());
        assert!(life.is(DAMAGED) && !life.is(FROZEN));
    }
}
