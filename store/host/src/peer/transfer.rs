//! Handovers, either requested or because a leader is losing its vote. The requester is told once another peer leads, which is after the
//! end of the term, or once it is clear that this will not happen.

use braid_proto::id::PeerId;
use braid_proto::pb::Region;
use raft::eraftpb::{Message, MessageType};

use super::{Env, Peer};
use crate::change::votes_new;
use crate::handle::Transferred;
use crate::support::Now;

/// How many entries the target of a transfer may lack. Nothing can be proposed while it catches up.
const TRANSFER_LAG_MAX: u64 = 128;
/// Why a transfer to a silent peer is refused.
pub(super) const SILENT_TARGET: &str = "the target has not answered its leader lately: if its store is up, try again";

/// A handover under way.
pub(super) struct Transfer {
    to: u64,
    /// The term that ends with it.
    term: u64,
    /// The tick after which the requester does not wait any longer for a leader.
    deadline: u64,
    pub done: Transferred,
}

impl Peer {
    /// Hands over to `to`, as requested.
    pub(super) fn propose_transfer(&mut self, term: u64, to: u64, done: Transferred, now: Now, env: &Env) {
        match self.judge_transfer(term, to, now, env) {
            Ok(()) => self.begin_transfer(to, done, env),
            Err(why) => done(Err(why)),
        }
    }

    fn judge_transfer(&self, term: u64, to: u64, now: Now, env: &Env) -> Result<(), String> {
        if !self.leads(term) {
            return Err("this peer does not lead".to_owned());
        }
        if self.transfer.is_some() {
            return Err("another transfer is under way".to_owned());
        }
        if self.is_changing() {
            return Err("a change of peers is under way".to_owned());
        }
        let region = self.handle.region();
        if to == self.peer_id() {
            return Err("the target leads already".to_owned());
        }
        let target =
            region.peer(PeerId(to)).filter(|peer| !peer.learner).ok_or("the target is no voter of the region")?;
        self.judge_lag(to)?;
        if self.raw.raft.prs().get(to).is_none_or(|progress| !progress.recent_active) {
            return Err(SILENT_TARGET.to_owned());
        }
        self.judge_fitness(target, now, env)
    }

    /// Checks that `to` has nearly all of the log.
    pub(super) fn judge_lag(&self, to: u64) -> Result<(), String> {
        let progress = self.raw.raft.prs().get(to).ok_or("the target is no voter of the region")?;
        let lag = self.raw.raft.raft_log.last_index() - progress.matched;
        if lag > TRANSFER_LAG_MAX {
            return Err(format!("the target lacks {lag} entries: try again when it has caught up"));
        }
        Ok(())
    }

    /// A leader that is or will be a learner hands over to the voter that has most of the log.
    pub(super) fn hand_over(&mut self, region: &Region, env: &Env) {
        let raft = &self.raw.raft;
        let best = region.peers.iter().filter(|peer| votes_new(peer));
        let best = best.filter_map(|peer| Some((raft.prs().get(peer.id)?, peer.id)));
        let best = best.filter(|(progress, _)| progress.recent_active).max_by_key(|(progress, _)| progress.matched);
        let Some((_, to)) = best else { return };
        let region = region.id;
        let done = Box::new(move |ended: Result<(), String>| {
            tracing::info!(region, to, failed = ended.err(), "handed over by a leader that is being demoted");
        });
        self.begin_transfer(to, done, env);
    }

    pub(super) fn begin_transfer(&mut self, to: u64, done: Transferred, env: &Env) {
        let deadline = self.clock.ticks + 2 * env.timing.election_ticks as u64;
        self.transfer = Some(Box::new(Transfer { to, term: self.raw.raft.term, deadline, done }));
        self.raw.transfer_leader(to);
    }

    /// Reports the result of a transfer once there is one. `tick` says whether this is called for a tick, which also checks the deadline.
    pub(super) fn watch_transfer(&mut self, tick: bool) {
        let Some(transfer) = &self.transfer else { return };
        let under_way = self.leads(transfer.term) && self.raw.raft.lead_transferee == Some(transfer.to);
        if tick && under_way {
            // Sent again, because the message may have been lost, and because the target ignores it until it has applied the last change of
            // peers.
            let raft = &self.raw.raft;
            let has_all = raft.prs().get(transfer.to).is_some_and(|pr| pr.matched == raft.raft_log.last_index());
            if has_all {
                self.raw.raft.send_timeout_now(transfer.to);
            }
            return;
        }
        let (term, leader) = (self.raw.raft.term, self.raw.raft.leader_id);
        let ended = if term > transfer.term && leader == transfer.to {
            Ok(())
        } else if term > transfer.term && leader != raft::INVALID_ID {
            Err("another peer took over".to_owned())
        } else if tick && self.leads(transfer.term) {
            Err("the target did not take over in time; leadership stays".to_owned())
        } else if tick && self.clock.ticks >= transfer.deadline {
            Err("no leader is known after the transfer".to_owned())
        } else {
            return;
        };
        let transfer = self.transfer.take().expect("just seen");
        (transfer.done)(ended);
    }

    /// Begins a new term if this leader has no lease for the rest of its own: it has told the target of a transfer to take over, and that
    /// has not happened (rule O7). Reads could continue by asking a quorum, but nothing could be promised to watches.
    ///
    /// The leader hands over to itself, so that the voters need not wait. The message to the other target may still arrive, but it only
    /// allows a campaign in the very next term. By then that term has its leader, or its votes are cast.
    pub(super) fn reign_anew(&mut self, now: Now, env: &Env) {
        let Some(reign) = self.reign() else { return };
        let raft = &self.raw.raft;
        let waits = self.transfer.is_some() || raft.lead_transferee.is_some() || !reign.is_announced();
        if reign.lease.term != 0 || waits || self.is_changing() || self.has_unwritten() {
            return;
        }
        let (own, term) = (self.peer_id(), reign.term);
        tracing::info!(region = self.region_id(), term, "a transfer has failed; the leader begins a new term");
        metrics::counter!("braid_raft_reigned_anew_total").increment(1);
        self.raw.raft.become_follower(term, raft::INVALID_ID);
        self.observe_role(now, env);
        let mut word = Message { from: own, to: own, term, ..Message::default() };
        word.set_msg_type(MessageType::MsgTimeoutNow);
        if let Err(error) = self.raw.step(word) {
            tracing::debug!(region = self.region_id(), %error, "raft did not campaign");
        }
    }
}
