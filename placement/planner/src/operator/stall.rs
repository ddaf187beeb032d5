//! How long a step has made no progress. No step has a limit on its total time, because that grows with the region.

use braid_proto::id::PeerId;

use crate::map::{RegionMap, RegionView, StoreView};
use crate::{OperatorPlan, OperatorStep, PlannerConfig};

/// Progress counts as ongoing for this long after its report: a few heartbeats.
const PROGRESS_GRACE_MS: u64 = 3_000;
/// The lowest expected speed of installing a raft snapshot, during which no progress is reported: 1 MiB/s.
const INSTALL_BYTES_PER_MS: u64 = 1_049;

/// The timers of one step.
#[derive(Clone, Debug)]
pub(super) struct StepTimers {
    /// Time without progress.
    stalled_ms: u64,
    /// The part of it in which all peers were healthy, so that there was nothing to wait for.
    healthy_ms: u64,
    observed_ms: u64,
    /// The leader and its counter of progress, as last observed. Counters of different leaders cannot be compared.
    counter: (PeerId, u64),
    progresses_until_ms: u64,
}

impl StepTimers {
    pub fn new(region: &RegionView, now_ms: u64) -> Self {
        let counter = (region.reported.leader, region.reported.catch_up_progress);
        Self { stalled_ms: 0, healthy_ms: 0, observed_ms: now_ms, counter, progresses_until_ms: 0 }
    }

    /// Advances the timers according to the region's last report.
    pub fn observe(&mut self, region: &RegionView, map: &RegionMap, now_ms: u64) {
        let reported = &region.reported;
        let passed_ms = now_ms.saturating_sub(std::mem::replace(&mut self.observed_ms, now_ms));
        let (leader, progress) = std::mem::replace(&mut self.counter, (reported.leader, reported.catch_up_progress));
        if leader == reported.leader && progress != reported.catch_up_progress {
            self.progresses_until_ms = now_ms + PROGRESS_GRACE_MS;
            // The pauses between failed copies add up, or a copy that always fails would be repeated for ever.
            if reported.failed_snapshots.is_empty() {
                (self.stalled_ms, self.healthy_ms) = (0, 0);
            }
        }
        let has_leader = map.store(region.leader_store()).is_some_and(StoreView::is_up);
        // The leader itself aborts a copy that stalls.
        if now_ms < self.progresses_until_ms || (has_leader && reported.copying) {
            return;
        }
        self.stalled_ms += passed_ms;
        if has_leader && region.peers().iter().all(|peer| region.is_peer_healthy(map, peer)) {
            self.healthy_ms += passed_ms;
        }
    }

    pub fn stalled_ms(&self) -> u64 {
        self.stalled_ms
    }

    /// The timeout that `step` has exceeded, if any. A move waits longer for peers that catch up or restart, as it has a copy to lose.
    pub fn exceeded(
        &self,
        plan: &OperatorPlan,
        step: &OperatorStep,
        bytes: u64,
        config: &PlannerConfig,
    ) -> Option<u64> {
        let timeout_ms = match step.copies() || plan.promoted().next().is_some() {
            true if step.copies() || self.healthy_ms <= config.step_ms_max => {
                config.snapshot_ms_max + bytes / INSTALL_BYTES_PER_MS
            }
            _ => config.step_ms_max,
        };
        (self.stalled_ms > timeout_ms).then_some(timeout_ms)
    }
}
