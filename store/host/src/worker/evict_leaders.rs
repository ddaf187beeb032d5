//! What a worker does about the [fitness](crate::liveness::stall_detector) of its host.

use braid_proto::pb::Fitness;

use super::{MonotonicTime, RaftWorker};
use crate::liveness::stall_detector::HostComponent;

/// The most handovers that begin in one tick, so that their messages fit into the queues.
const TRANSFERS_MAX: usize = 512;

impl RaftWorker {
    /// Records that this worker runs, and which apply threads do.
    pub(super) fn record_progress(&self, now: MonotonicTime) {
        let (core, stall_detector) = (&self.core, self.core.env.support.stall_detector());
        stall_detector.record_progress(HostComponent::Log(self.index), now);
        for thread in core.apply.take_alive() {
            stall_detector.record_progress(HostComponent::Apply(thread), now);
        }
    }

    /// Whether so much waits for a stalled apply thread that peers send nothing, and so cannot hand over. The host then lets its support
    /// lapse, which frees the others to elect new leaders.
    pub(super) fn is_blocked_by_apply(&self, now: MonotonicTime) -> bool {
        self.core.apply.bytes() >= self.core.env.queues.apply_bytes_max && self.can_evict_leaders(now)
    }

    /// Has the leaders of an unfit host hand over, also those that sleep.
    pub(super) fn evict_leaders(&mut self, now: MonotonicTime) {
        if !self.can_evict_leaders(now) {
            return;
        }
        let heirs =
            self.peers.iter().filter_map(|(region, peer)| Some((*region, peer.fit_successor(now, &self.core.env)?)));
        for (region, successor) in heirs.take(TRANSFERS_MAX).collect::<Vec<_>>() {
            self.mark_dirty(region);
            self.peers.get_mut(&region).expect("just seen").evict_leader(successor, &self.core.env);
        }
    }

    /// Whether this host is unfit because of a fault, and another one is fit.
    fn can_evict_leaders(&self, now: MonotonicTime) -> bool {
        let support = &self.core.env.support;
        support.stall_detector().fitness(now) == Fitness::Unfit
            && support.stall_detector().is_faulty(now)
            && self.support_statuses.iter().any(|other| support.fitness_of(other.host, now) == Some(Fitness::Fit))
    }
}
