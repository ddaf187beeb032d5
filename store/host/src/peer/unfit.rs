//! Keeps leadership away from hosts that [cannot finish requests](crate::fitness), as long as another one can (rule V1).

use braid_proto::pb::{Fitness, LeaderCause, Peer as PeerMeta};

use super::transfer::SILENT_TARGET;
use super::{Env, Peer};
use crate::change::votes_new;
use crate::support::MonotonicTime;

impl Peer {
    /// The peer to which this one would hand over if its host were unfit. `None`: it does not lead, or no other could take over now.
    pub fn heir(&self, now: MonotonicTime, env: &Env) -> Option<u64> {
        if !self.is_leader() || self.transfer.is_some() || self.members.is_condemned() {
            return None;
        }
        let is_ready = |id: &u64| !self.is_silent(*id, now, env) && self.is_caught_up(*id);
        let heirs: Vec<u64> = self.fit_voters(now, env).filter(is_ready).collect();
        // Regions choose different ones. A failed transfer ends the term, so the next attempt chooses another one, too.
        let turn = (self.region_id() + self.raw.raft.term).checked_rem(heirs.len() as u64)?;
        Some(heirs[turn as usize])
    }

    /// Hands over to `heir`, without waiting for what is in flight, which this host could not finish.
    pub fn step_aside(&mut self, heir: u64, env: &Env) {
        metrics::counter!("braid_raft_unfit_handovers_total").increment(1);
        self.transfer_unasked(heir, LeaderCause::Unfit, env);
    }

    /// Whether this peer should let others campaign first. One that has led last does not, because they are bound to it until it campaigns.
    pub(super) fn defers_to_others(&self, now: MonotonicTime, env: &Env) -> bool {
        env.support.vitals().fitness(now) == Fitness::Unfit
            && !self.guard.led_last()
            && self.fit_voters(now, env).next().is_some()
    }

    /// Checks that leadership would not go to a host that is silent, or that would hand it back.
    pub(super) fn judge_fitness(&self, target: &PeerMeta, now: MonotonicTime, env: &Env) -> Result<(), String> {
        match env.support.fitness_of(target.store_id, now) {
            // A host that has shared no region with this one until just now has had no reason to say anything.
            None if env.support.heard_incarnation(target.store_id) != 0 => Err(SILENT_TARGET.to_owned()),
            Some(Fitness::Unfit) if env.support.vitals().stalled(now).is_none() => {
                Err("the target cannot finish requests, or is shutting down; see its /readyz, and try again when it has recovered"
                    .to_owned())
            }
            _ => Ok(()),
        }
    }

    /// The other voters whose hosts are fit.
    fn fit_voters(&self, now: MonotonicTime, env: &Env) -> impl Iterator<Item = u64> {
        let voters = self.members.others(self.peer_id()).filter(|peer| votes_new(peer));
        voters.filter(move |peer| env.support.fitness_of(peer.store_id, now) == Some(Fitness::Fit)).map(|peer| peer.id)
    }
}
