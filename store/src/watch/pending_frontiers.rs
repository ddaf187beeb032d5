//! The frontiers that a proxy is still waiting for: for events that it was sent, and for revisions that it has asked about.
//!
//! The caller that adds one makes sure that there is a flush afterwards. The flush sends how far everything is, and removes what that
//! covers. What is newer stays due, and causes another flush.
//!
//! `tests/interleavings` runs through the interleavings.

use crate::sync::atomic::{AtomicI64, Ordering};

/// Revisions; 0: none.
#[derive(Default)]
pub struct PendingFrontiers {
    /// The newest event that no frontier has covered yet.
    sent: AtomicI64,
    /// The newest revision that the proxy has asked about.
    requested: AtomicI64,
}

impl PendingFrontiers {
    /// An event of `revision` is about to be queued. Called with the queue locked.
    pub fn sent(&self, revision: i64) {
        self.sent.fetch_max(revision, Ordering::SeqCst);
    }

    /// The proxy wants a frontier that reaches `revision`.
    pub fn requested(&self, revision: i64) {
        self.requested.fetch_max(revision, Ordering::SeqCst);
    }

    /// The newest revision that a frontier is wanted for.
    pub fn newest(&self) -> i64 {
        self.sent.load(Ordering::SeqCst).max(self.requested.load(Ordering::SeqCst))
    }

    /// Whether a frontier is wanted.
    pub fn any(&self) -> bool {
        self.newest() > 0
    }

    /// A frontier is queued that reaches `revision`.
    pub fn covered(&self, revision: i64) {
        for due in [&self.sent, &self.requested] {
            let newest = due.load(Ordering::SeqCst);
            if newest <= revision {
                // Something newer may have been added meanwhile.
                _ = due.compare_exchange(newest, 0, Ordering::SeqCst, Ordering::SeqCst);
            }
        }
    }

    /// Forgets all requested frontiers, because the proxy no longer waits for any.
    pub fn clear(&self) {
        self.sent.store(0, Ordering::SeqCst);
        self.requested.store(0, Ordering::SeqCst);
    }
}
