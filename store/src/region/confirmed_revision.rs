//! Up to which revision a leader knows of all writes of its region (rule Q2).
//!
//! A later leader requests its numbers after its election. So if this leader is confirmed after a revision was assigned, every write up to
//! that revision is in its data, in flight or announced by a lock. That stays true for the rest of the term, even if another peer leads by
//! now. Reads at the same revision therefore need no second confirmation.

use std::sync::atomic::{AtomicBool, Ordering};

use braid_proto::id::Term;
use parking_lot::Mutex;

use super::RegionPeer;

#[derive(Default)]
pub(super) struct ConfirmedRevision {
    /// A term, and the newest revision that was assigned before a confirmation in it. Inclusive.
    newest: Mutex<(u64, i64)>,
    /// Whether [`RegionPeer::refresh_confirmed_revision`] is waiting.
    is_refreshing: AtomicBool,
}

impl RegionPeer {
    /// The revision up to which this peer is confirmed in `term`; 0: none.
    pub fn confirmed_revision(&self, term: Term) -> i64 {
        let (confirmed_term, revision) = *self.confirmed.newest.lock();
        if confirmed_term == term.0 { revision } else { 0 }
    }

    /// Confirms this peer in `term`, and remembers that for `revision`, which the sequencer has assigned, and for all that was heard.
    pub(super) fn confirm_up_to(&self, term: Term, revision: i64, done: impl FnOnce(bool) + Send + 'static) {
        let (me, revision) = (self.weak(), revision.max(self.context.sequencer.max_seen_revision().1));
        let confirmed = move |leads| {
            if let Some(region) = me.upgrade().filter(|_| leads) {
                let mut newest = region.confirmed.newest.lock();
                *newest = (term.0, revision).max(*newest);
            }
            done(leads);
        };
        self.handle.confirm_leadership(term, Box::new(confirmed));
    }

    /// Raises [`Self::confirmed_revision`] to what was heard and then calls `raised`, unless an earlier call is still waiting.
    pub fn refresh_confirmed_revision(&self, term: Term, raised: impl FnOnce() + Send + 'static) {
        if self.confirmed.is_refreshing.swap(true, Ordering::AcqRel) {
            return;
        }
        let me = self.weak();
        self.confirm_up_to(term, 0, move |leads| {
            let Some(region) = me.upgrade() else { return };
            region.confirmed.is_refreshing.store(false, Ordering::Release);
            if leads {
                raised();
            }
        });
    }
}
