//! What a worker does about the [fitness](crate::fitness) of its host.

use braid_proto::pb::Fitness;

use super::{MonotonicTime, Worker};
use crate::fitness::Part;

/// The most handovers that begin in one tick, so that their messages fit into the queues.
const HANDOVERS_MAX: usize = 512;

impl Worker {
    /// Records that this worker runs, and which apply threads do.
    pub(super) fn note_vitals(&self, now: MonotonicTime) {
        let (core, vitals) = (&self.core, self.core.env.support.vitals());
        vitals.note(Part::Log(self.index), now);
        for thread in core.apply.take_alive() {
            vitals.note(Part::Apply(thread), now);
        }
    }

    /// Whether so much waits for a stalled apply thread that peers send nothing, and so cannot hand over. The host then lets its support
    /// lapse, which frees the others to elect new leaders.
    pub(super) fn is_choked(&self, now: MonotonicTime) -> bool {
        self.core.apply.bytes() >= self.core.env.queues.apply_bytes_max && self.can_be_relieved(now)
    }

    /// Has the leaders of an unfit host hand over, also those that sleep.
    pub(super) fn step_aside(&mut self, now: MonotonicTime) {
        if !self.can_be_relieved(now) {
            return;
        }
        let heirs = self.peers.iter().filter_map(|(region, peer)| Some((*region, peer.heir(now, &self.core.env)?)));
        for (region, heir) in heirs.take(HANDOVERS_MAX).collect::<Vec<_>>() {
            self.touch(region);
            self.peers.get_mut(&region).expect("just seen").step_aside(heir, &self.core.env);
        }
    }

    /// Whether this host is unfit because a part has stalled, and another one is fit.
    fn can_be_relieved(&self, now: MonotonicTime) -> bool {
        let support = &self.core.env.support;
        support.vitals().fitness(now) == Fitness::Unfit
            && support.vitals().stalled(now).is_some()
            && self.standings.iter().any(|other| support.fitness_of(other.host, now) == Some(Fitness::Fit))
    }
}
