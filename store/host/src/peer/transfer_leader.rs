//! Handovers, either requested or because a leader is losing its vote. The requester is told once another peer leads, which is after the
//! end of the term, or once it is clear that this will not happen.
//!
//! raft accepts no proposal during a handover, and the new leader serves nothing before it has applied its log. So a handover first waits
//! for its target, while proposals go on: always until that has caught up and applied every change of peers, and on request until
//! it applies in a short time what is committed.

use braid_proto::id::{PeerId, RegionId, Term};
use braid_proto::pb::{LeaderCause, Region};
use raft::eraftpb::{Message, MessageType};

use super::{PeerContext, RaftPeer};
use crate::admin::conf_change::votes_new;
use crate::leader_cause::explain_leader;
use crate::liveness::store_liveness::MonotonicTime;
use crate::peer_handle::TransferCallback;

/// Why a transfer to an unresponsive peer is rejected.
pub(super) const UNRESPONSIVE_TARGET: &str =
    "the target has not responded to the leader recently: if its store is up, try again";

pub(super) struct PendingLeaderTransfer {
    to: u64,
    /// The term that ends with it.
    term: u64,
    /// `None`: the requester only waits until the target is ready.
    pub cause: Option<LeaderCause>,
    /// `None` once raft is handing over.
    round: Option<CatchUpRound>,
    /// The tick after which the requester does not wait any longer for the target, or for a leader.
    deadline: u64,
    pub done: TransferCallback,
}

/// The target has to apply what was committed at the tick `began`. If that takes long, more has come, and another lap follows.
#[derive(Clone, Copy)]
struct CatchUpRound {
    goal: u64,
    began: u64,
}

/// Why a leader hands over, if `message` tells its receiver to take over.
pub(super) fn cause_in(message: &Message) -> Option<LeaderCause> {
    let said = || message.context.first().and_then(|cause| LeaderCause::try_from(i32::from(*cause)).ok());
    (message.get_msg_type() == MessageType::MsgTimeoutNow).then(|| said().unwrap_or(LeaderCause::HandedOver))
}

impl RaftPeer {
    /// Hands over to `to`, as requested.
    pub(super) fn propose_transfer(
        &mut self,
        (term, to): (u64, u64),
        cause: Option<LeaderCause>,
        done: TransferCallback,
        now: MonotonicTime,
        env: &PeerContext,
    ) {
        match self.check_transfer(term, to, now, env) {
            Ok(()) => self.begin_transfer(to, cause, done, env),
            Err(why) => done(Err(why)),
        }
    }

    fn check_transfer(&self, term: u64, to: u64, now: MonotonicTime, env: &PeerContext) -> Result<(), String> {
        if !self.leads(term) {
            return Err("this peer is not the leader".to_owned());
        }
        if self.transfer.as_ref().is_some_and(|transfer| transfer.cause.is_some()) {
            return Err("another leader transfer is in progress".to_owned());
        }
        if self.has_pending_conf_change() {
            return Err("a configuration change is in progress".to_owned());
        }
        let region = self.handle.region();
        if to == self.peer_id() {
            return Err("the target is already the leader".to_owned());
        }
        let target =
            region.peer(PeerId(to)).filter(|peer| !peer.learner).ok_or("the target is not a voter of the region")?;
        if self.raw.raft.prs().get(to).is_none_or(|progress| !progress.recent_active) {
            return Err(UNRESPONSIVE_TARGET.to_owned());
        }
        if self.lacks_log(to) {
            return Err("the target is too far behind: try again when it has caught up".to_owned());
        }
        self.check_target_fitness(target, now, env)
    }

    /// A leader that is or will be a learner hands over to the voter that has most of the log.
    pub(super) fn transfer_if_demoted(&mut self, region: &Region, env: &PeerContext) {
        let raft = &self.raw.raft;
        let best = region.peers.iter().filter(|peer| votes_new(peer));
        let best = best.filter_map(|peer| Some((raft.prs().get(peer.id)?, peer.id)));
        let best = best.filter(|(progress, _)| progress.recent_active);
        let best = best.max_by_key(|(progress, id)| (self.is_caught_up(*id), progress.matched));
        let Some((_, to)) = best else { return };
        self.begin_automatic_transfer(to, LeaderCause::Demoted, env);
    }

    /// Begins a handover whose result is only logged.
    pub(super) fn begin_automatic_transfer(&mut self, to: u64, cause: LeaderCause, env: &PeerContext) {
        let region = self.region_id();
        let done = Box::new(move |ended: Result<(), String>| {
            tracing::info!(region = %RegionId(region), to = %PeerId(to), failed = ended.err(), "{}", explain_leader(cause));
        });
        self.begin_transfer(to, Some(cause), done, env);
    }

    fn begin_transfer(&mut self, to: u64, cause: Option<LeaderCause>, done: TransferCallback, env: &PeerContext) {
        // A mere wait must not keep a leader from stopping, for example.
        self.end_transfer(Err("superseded by another leader transfer".to_owned()));
        let (term, deadline, lap) = (self.raw.raft.term, self.transfer_deadline(env), Some(self.next_catch_up_round()));
        self.transfer = Some(Box::new(PendingLeaderTransfer { to, term, cause, round: lap, deadline, done }));
        self.await_target(env);
        if self.transfer.as_ref().is_some_and(|transfer| transfer.round.is_some()) {
            self.raw.ping();
        }
    }

    /// The target of the transfer for which this peer has stepped down, while that campaigns.
    pub(super) fn pending_successor(&self) -> Option<braid_proto::pb::Peer> {
        let (transfer, role) = (self.transfer.as_ref()?, self.role);
        let awaits_leader = role.state == raft::StateRole::Follower && role.leader == raft::INVALID_ID;
        let is_pending = awaits_leader && transfer.round.is_none() && role.term == transfer.term + 1;
        self.members.peers.iter().find(|peer| is_pending && peer.id == transfer.to).copied()
    }

    fn transfer_deadline(&self, env: &PeerContext) -> u64 {
        self.clock.ticks + 2 * env.timing.election_ticks as u64
    }

    fn next_catch_up_round(&self) -> CatchUpRound {
        CatchUpRound { goal: self.raw.raft.raft_log.committed, began: self.clock.ticks }
    }

    /// Takes a transfer that waits for its target a step further, according to what was last heard of that.
    pub(super) fn await_target(&mut self, env: &PeerContext) {
        let Some(&PendingLeaderTransfer { to, term, cause, round: Some(lap), deadline, .. }) = self.transfer.as_deref()
        else {
            return;
        };
        let Some(heard) = self
            .leader_state()
            .filter(|leader_state| leader_state.term == term)
            .map(|leader_state| leader_state.last_contact(to))
        else {
            return self.end_transfer(Err("this peer is no longer the leader".to_owned()));
        };
        // Otherwise raft would not let it campaign, and accept no proposal here until the transfer is given up.
        let knows_peers = heard.conf_ver >= self.members.conf_ver;
        let is_ready = knows_peers && self.is_caught_up(to);
        let has_lapped = heard.applied.is_some_and(|applied| applied.index >= lap.goal);
        let was_quick = self.clock.ticks - lap.began <= env.timing.election_ticks as u64 / 2;
        let (next_lap, next_deadline) = (self.next_catch_up_round(), self.transfer_deadline(env));
        let Some(transfer) = &mut self.transfer else { return };
        if is_ready && cause.is_some() {
            (transfer.round, transfer.deadline) = (None, next_deadline);
            self.raw.transfer_leader(to);
        } else if is_ready && has_lapped && was_quick {
            self.end_transfer(Ok(()));
        } else if self.clock.ticks >= deadline {
            self.end_transfer(Err("the target has an apply backlog: try again when it has caught up".to_owned()));
        } else if has_lapped {
            transfer.round = Some(next_lap);
        }
    }

    fn end_transfer(&mut self, ended: Result<(), String>) {
        if let Some(transfer) = self.transfer.take() {
            (transfer.done)(ended);
        }
    }

    /// Reports the result of a transfer once there is one. `tick` says whether this is called for a tick, which also checks the deadline.
    pub(super) fn watch_transfer(&mut self, tick: bool) {
        let Some(transfer) = self.transfer.as_ref().filter(|transfer| transfer.round.is_none()) else { return };
        let under_way = self.leads(transfer.term) && self.raw.raft.lead_transferee == Some(transfer.to);
        if tick && under_way {
            // Sent again, because the message may have been lost, or ignored while the target's log was not written.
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
            Err("another peer became leader".to_owned())
        } else if tick && self.leads(transfer.term) {
            Err("the leader transfer timed out; the leader is unchanged".to_owned())
        } else if tick && self.clock.ticks >= transfer.deadline {
            Err("no leader is known after the transfer".to_owned())
        } else {
            return;
        };
        self.end_transfer(ended);
    }

    /// Begins a new term if no round confirms this leader in its own: it has told the target of a transfer to take over, and that
    /// has not happened (rule O7). Every read and frontier would need raft's ReadIndex.
    ///
    /// The leader hands over to itself, so that the voters need not wait. The message to the other target may still arrive, but it only
    /// allows a campaign in the very next term. By then that term has its leader, or its votes are cast.
    pub(super) fn maybe_start_new_term(&mut self, now: MonotonicTime, env: &PeerContext) {
        let Some(leader_state) = self.leader_state() else { return };
        let raft = &self.raw.raft;
        let waits = self.transfer.is_some() || raft.lead_transferee.is_some() || !leader_state.is_announced();
        if leader_state.quorum.term != 0 || waits || self.has_pending_conf_change() || self.has_unwritten() {
            return;
        }
        let (own, term) = (self.peer_id(), leader_state.term);
        tracing::info!(region = %RegionId(self.region_id()), term = %Term(term), "leader transfer failed; starting a new term");
        metrics::counter!("braid_raft_reigned_anew_total").increment(1);
        self.raw.raft.become_follower(term, raft::INVALID_ID);
        self.observe_role(now, env);
        self.requested_campaign = (term + 1, LeaderCause::HandoverFailed);
        let mut word = Message { from: own, to: own, term, ..Message::default() };
        word.set_msg_type(MessageType::MsgTimeoutNow);
        if let Err(error) = self.raw.step(word) {
            tracing::debug!(region = %RegionId(self.region_id()), %error, "failed to campaign");
        }
    }
}
