//! Stores the planner's notes for the next leader, and takes over those of earlier ones.

use std::collections::BTreeSet;

use braid_control::pb::ChangeNotes;
use braid_control::pb::placement_command::Op;
use braid_planner::handover_notes::{self, HandoverNote};
use braid_proto::id::{RegionId, StoreId, Term};

use super::OperatorDispatcher;
use crate::context::{CommitError, PlacementContext};
use crate::state::PlacementState;

impl OperatorDispatcher {
    /// Takes over what earlier leaders have noted. Call it once, before the first tick.
    pub(super) fn read_notes(&mut self, stored: &BTreeSet<HandoverNote>) {
        let now_ms = self.now_ms();
        stored.iter().for_each(|note| handover_notes::read(self.planner.map_mut(), note, now_ms));
        let mismatches = stored.iter().filter_map(|note| match note {
            HandoverNote::Mismatch { region } => Some(*region),
            _ => None,
        });
        self.inherited_mismatches = mismatches.collect();
    }

    /// An administrator wants `store` to lead `region`, and it does.
    pub fn choose_leader(&mut self, region: RegionId, store: StoreId) {
        self.planner.map_mut().choose_leader(region, store);
    }

    /// The change after which `state` has the notes that hold now; `None` if it has them.
    fn unsaved_notes(&self, state: &PlacementState) -> Option<ChangeNotes> {
        let (stored, wanted) = (state.notes(), self.ready.then(|| handover_notes::write(&self.planner))?);
        (wanted != *stored).then(|| ChangeNotes {
            added: wanted.difference(stored).map(HandoverNote::to_stored).collect(),
            removed: stored.difference(&wanted).map(HandoverNote::to_stored).collect(),
        })
    }
}

/// Stores the notes if they have changed.
pub async fn save(context: &PlacementContext, term: Term) -> Result<(), CommitError> {
    let change = {
        let leader_cache = context.leader_cache(term);
        context.replica.read(|state| leader_cache.dispatch.unsaved_notes(state))
    };
    let Some(change) = change else { return Ok(()) };
    context.commit(term, Op::ChangeNotes(change)).await.map(drop)
}
