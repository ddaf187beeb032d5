//! Keeps a process away from every placement that a recovery has replaced (rule G3).

use std::sync::Arc;
use std::time::Duration;

use braid_common::generation::GenerationTracker;
use braid_proto::election_timing::plus_elections;

use crate::{PlacementClient, RevisionClient};

/// After a recovery, a placement that can be reached answers within this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

impl PlacementClient {
    /// The newest generation of placement that this process has heard of. Answers of older ones are ignored.
    pub fn generations(&self) -> &GenerationTracker {
        &self.relay_routes().generations
    }

    /// Resolves when this process has heard of a recovery, and no leader of the recovered placement answers it.
    pub async fn is_left_behind(&self) {
        let mut known = self.generations().newest();
        loop {
            known = self.generations().after(known).await;
            let answers = self.response_count();
            tokio::time::sleep(plus_elections(ANSWER_TIMEOUT)).await;
            if self.response_count() == answers {
                return;
            }
        }
    }
}

impl RevisionClient {
    /// From now on, rejects the sequencers of past generations like any that was replaced (rule N3).
    pub(crate) fn follow_generations(self: &Arc<Self>, generations: GenerationTracker) {
        let (revision_client, mut known) = (Arc::downgrade(self), generations.newest());
        self.observe_revision(known.first_epoch(), 0);
        tokio::spawn(async move {
            loop {
                known = generations.after(known).await;
                let Some(revision_client) = revision_client.upgrade() else { return };
                revision_client.observe_revision(known.first_epoch(), 0);
            }
        });
    }
}
