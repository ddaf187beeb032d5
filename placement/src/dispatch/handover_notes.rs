//! Stores the planner's notes for the next leader. They are kept among the names of paused schedulers: members of every version store any
//! name there, and ignore those that they do not know.

use braid_planner::handover_notes;
use braid_proto::frozen_text::NOTE_PREFIX;
use braid_proto::id::{RegionId, StoreId, Term};
use braid_proto::pb::SetScheduling;
use braid_proto::pb::placement_command::Op;

use super::OperatorDispatcher;
use crate::context::{CommitError, PlacementContext};
use crate::state::SchedulingRecord;

impl OperatorDispatcher {
    /// Takes over what earlier leaders have noted. Call it once, before the first tick.
    pub(super) fn read_notes(&mut self) {
        let now_ms = self.now_ms();
        for note in stored(&self.kept) {
            if handover_notes::read(self.planner.map_mut(), note, now_ms).is_none() {
                tracing::info!(note, "dropping unrecognised scheduler state from a previous leader");
            }
        }
    }

    /// An administrator wants `store` to lead `region`, and it does.
    pub fn choose_leader(&mut self, region: RegionId, store: StoreId) {
        self.planner.map_mut().choose_leader(region, store);
    }

    /// The change after which `kept` has the notes that hold now; `None` if it has them.
    fn unsaved_notes(&self, kept: &SchedulingRecord) -> Option<SetScheduling> {
        let wanted = self.ready.then(|| handover_notes::write(&self.planner))?;
        let pause: Vec<String> = wanted.difference(&kept.paused).cloned().collect();
        let resume: Vec<String> = stored(kept).filter(|note| !wanted.contains(*note)).cloned().collect();
        (!pause.is_empty() || !resume.is_empty()).then(|| SetScheduling { pause, resume, ..SetScheduling::default() })
    }
}

/// Stores the notes if they have changed.
pub async fn save(context: &PlacementContext, term: Term) -> Result<(), CommitError> {
    let change = {
        let leader_cache = context.leader_cache(term);
        context.replica.read(|state| leader_cache.dispatch.unsaved_notes(state.scheduling()))
    };
    let Some(change) = change else { return Ok(()) };
    context.commit(term, Op::SetScheduling(change)).await.map(drop)
}

fn stored(kept: &SchedulingRecord) -> impl Iterator<Item = &String> {
    kept.paused.iter().filter(|name| name.starts_with(NOTE_PREFIX))
}
