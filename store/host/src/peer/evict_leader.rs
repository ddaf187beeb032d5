//! Keeps leadership away from hosts that [cannot finish requests](crate::liveness::stall_detector), as long as another one can (rule V1).

use braid_proto::pb::{Fitness, LeaderCause, Peer as PeerMeta};

use super::transfer_leader::UNRESPONSIVE_TARGET;
use super::{PeerContext, RaftPeer};
use crate::admin::conf_change::votes_new;
use crate::liveness::store_liveness::MonotonicTime;

impl RaftPeer {
    /// The peer to which this one would hand over if its host were unfit. `None`: it does not lead, or no other could take over now.
    pub fn fit_successor(&self, now: MonotonicTime, env: &PeerContext) -> Option<u64> {
        if !self.is_leader() || self.transfer.is_some() || self.members.is_destroying() {
            return None;
        }
        let is_ready = |id: &u64| !self.is_unresponsive(*id, now, env) && self.is_caught_up(*id);
        let heirs: Vec<u64> = self.fit_voters(now, env).filter(is_ready).collect();
        // Regions choose different ones. A failed transfer ends the term, so the next attempt chooses another one, too.
        let turn = (self.region_id() + self.raw.raft.term).checked_rem(heirs.len() as u64)?;
        Some(heirs[turn as usize])
    }

    /// Hands over to `successor`, without waiting for what is in flight, which this host could not finish.
    pub fn evict_leader(&mut self, successor: u64, env: &PeerContext) {
        metrics::counter!("braid_raft_unfit_handovers_total").increment(1);
        self.begin_automatic_transfer(successor, LeaderCause::Unfit, env);
    }

    /// Whether this peer should let others campaign first. One that has led last does not, because they are bound to it until it campaigns.
    pub(super) fn defers_to_others(&self, now: MonotonicTime, env: &PeerContext) -> bool {
        env.support.stall_detector().fitness(now) == Fitness::Unfit
            && !self.guard.led_last()
            && self.fit_voters(now, env).next().is_some()
    }

    /// Checks that leadership would not go to a host that is unresponsive, or that would hand it back.
    pub(super) fn check_target_fitness(
        &self,
        target: &PeerMeta,
        now: MonotonicTime,
        env: &PeerContext,
    ) -> Result<(), String> {
        match env.support.fitness_of(target.store_id, now) {
            // A host that has shared no region with this one until just now has had no reason to say anything.
            None if env.support.accepted_incarnation(target.store_id) != 0 => Err(UNRESPONSIVE_TARGET.to_owned()),
            Some(Fitness::Unfit) if !env.support.stall_detector().is_faulty(now) => {
                Err("the target cannot finish requests, or is shutting down; see its /readyz and its log, and try again when it has recovered"
                    .to_owned())
            }
            _ => Ok(()),
        }
    }

    /// The other voters whose hosts are fit.
    fn fit_voters(&self, now: MonotonicTime, env: &PeerContext) -> impl Iterator<Item = u64> {
        let voters = self.members.others(self.peer_id()).filter(|peer| votes_new(peer));
        voters.filter(move |peer| env.support.fitness_of(peer.store_id, now) == Some(Fitness::Fit)).map(|peer| peer.id)
    }
}
