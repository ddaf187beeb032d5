//! Two regions become one, as their pipelines see it (rule S4, `docs/decisions/regions.md`).
//!
//! ```text
//!   source   serves ──freeze──► frozen ──┬─ thaw ──► serves, as at the start of a term
//!                                        └─ destroyed with the merge
//!   target   serves ──────── barrier ─── absorb ───► serves both ranges, in the same term
//! ```
//!
//! After a thaw, the source continues in its own term. Since raft's term is the same, what the leader has told others in it is still valid.
//! So it keeps the counter of its items, and remembers which transactions it has declared over. Everything else starts anew.

use braid_proto::id::Term;
use braid_proto::pb::{Region, StoredLease, StoredLock};

use super::role::PipelineRole;
use super::{Effect, Pipeline};

impl<R, W> Pipeline<R, W> {
    pub fn is_frozen(&self) -> bool {
        matches!(self.state, PipelineRole::Frozen(_))
    }

    /// The term in which this peer leads its frozen region, according to raft. The leader completes the merge.
    pub fn frozen_term(&self) -> Option<Term> {
        if let PipelineRole::Frozen(Some(led)) = &self.state { Some(led.term) } else { None }
    }

    /// The region is frozen. It serves nothing until it is thawed. Work that was not proposed is rejected.
    pub fn freeze(&mut self, effects: &mut Vec<Effect<R, W>>) {
        let led = match &mut self.state {
            PipelineRole::Frozen(_) | PipelineRole::Destroyed(_) => return,
            PipelineRole::Following => None,
            // The term may continue one day, and what the leader has told others in it would be valid again.
            PipelineRole::Leading(leader_state) => Some(std::mem::take(&mut leader_state.leader_term)),
        };
        self.enter(PipelineRole::Frozen(led), effects);
    }

    /// The region is thawed. A peer that leads it starts as at the start of a term, with the rows of `locks` and `leases` that are applied
    /// now.
    pub fn thaw(&mut self, locks: Vec<StoredLock>, leases: Vec<(i64, StoredLease)>, effects: &mut Vec<Effect<R, W>>) {
        let PipelineRole::Frozen(led) = &mut self.state else { return };
        match led.take() {
            Some(led) => self.begin(led, locks, leases, effects),
            None => self.state = PipelineRole::Following,
        }
    }

    /// The region has absorbed a neighbour with these `leases`, and has become `merged`. If this peer leads, it has been stopped for that:
    /// nothing is in flight, and neither side has locks or records.
    ///
    /// # Panics
    /// If that is not so.
    pub fn absorb(&mut self, merged: Region, leases: Vec<(i64, StoredLease)>, effects: &mut Vec<Effect<R, W>>) {
        if let Some(leader_state) = self.state.leader_state() {
            let is_idle = leader_state.is_idle(&self.cross_term.entries) && leader_state.locks.is_empty();
            assert!(is_idle, "a region absorbs another one in the middle of its own work");
        }
        self.on_region(merged, effects);
        if let Some(leader_state) = self.state.leader_state_mut() {
            // Keys that had been split off may have come back, and another leader has answered questions about their transactions
            // meanwhile.
            leader_state.leader_term.denied.forget(self.cross_term.seq);
            leader_state.adopt_leases(leases, self.cross_term.now, effects);
        }
    }
}
