//! How a peer handles messages from other hosts.

use braid_proto::id::RegionId;
use braid_proto::pb::Peer as PeerMeta;
use raft::eraftpb::{Message, MessageType};

use super::catch_up::ApplyProgress;
use super::leader_state::FollowerContact;
use super::transfer_leader::cause_in;
use super::{InitState, PeerContext, RaftPeer};
use crate::liveness::store_liveness::{MonotonicTime, Stretch};
use crate::liveness::vote_guard::{FollowedLeader, from_leader, is_vote_request};
use crate::recovery::corruption::fatal_for_data;

impl RaftPeer {
    /// Handles a message from another host. `incarnation` is that of its frames, `conf_ver` that of the sender.
    pub fn step(
        &mut self,
        (from, conf_ver): (PeerMeta, u64),
        incarnation: u64,
        message: Message,
        now: MonotonicTime,
        env: &PeerContext,
    ) {
        match message.get_msg_type() {
            // Forwarded proposals and questions. They have no index and no term by which they could be answered, and no peer sends them.
            MessageType::MsgPropose
            | MessageType::MsgReadIndex
            | MessageType::MsgReadIndexResp
            | MessageType::MsgTransferLeader
            // These are local to the sender. From another host they would be forged.
            | MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum => return,
            // To campaign, raft reads the entries that are not applied yet. That is impossible while a snapshot is being installed, and
            // takes too much memory with a backlog. The leader repeats this message with every tick.
            MessageType::MsgTimeoutNow if self.awaits_data() || self.has_unwritten() || self.has_apply_backlog => return,
            MessageType::MsgAppend if self.ignores_appends(now) => return,
            _ => {}
        }
        if message.from != from.id || message.to != self.peer_id() {
            return;
        }
        if self.members.is_destroying() || env.is_fenced(&self.handle) || !self.accepts_sender(from, conf_ver) {
            return;
        }
        self.members.confirmed_in(conf_ver);
        if is_vote_request(&message) && env.support.has_other_incarnation(from.store_id, incarnation) {
            // A copy of a leader's directory has the same peer id as the leader, and would end the promises made to the leader.
            metrics::counter!("braid_raft_votes_withheld_total").increment(1);
            return;
        }
        let promised = |host, incarnation| env.support.promised(host, incarnation, now);
        if !self.guard.admits(&message, promised) {
            metrics::counter!("braid_raft_votes_withheld_total").increment(1);
            return;
        }
        if is_vote_request(&message) {
            // A peer that requests a leader's vote has not heard of that leader, so send heartbeats soon. The request does not count as an
            // answer, because messages do not seem to reach the peer.
            self.schedule_heartbeat();
        } else {
            self.record_contact((from, conf_ver), &message, incarnation, now, env);
        }
        self.must_have_acknowledged(&message, env);
        let (term, leading) = (message.term, from_leader(&message));
        let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
        let summons = cause_in(&message).filter(|_| self.raw.raft.term <= term);
        let Some(message) = self.limit_to_disk_space(message, now, env) else { return };
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(region = %RegionId(self.region_id()), %error, "raft rejected a message");
        }
        // Readiness and promotions wait for this, and a new leader lists every follower until it has responded.
        if self.is_leader() && self.handle.0.catching_up.load().contains(&from.id) && self.is_caught_up(from.id) {
            self.report_catching_up(now, env);
        }
        self.await_target(env);
        let raft = &self.raw.raft;
        if let Some(cause) = summons.filter(|_| raft.term > term) {
            self.requested_campaign = (raft.term, cause);
        }
        if leading && raft.term == term && raft.leader_id == from.id {
            self.guard.on_follow(FollowedLeader { peer: from.id, term, host: from.store_id, incarnation });
            self.handle.0.on_leader_message(now);
            if is_heartbeat {
                self.report_stretch(from, env);
            }
        }
    }

    /// Adds the current stretch of support to the response to a heartbeat, in a field that raft does not use. This happens now and not
    /// when the response is sent, because the peer may have left the term by then (rule O8).
    fn report_stretch(&mut self, leader: PeerMeta, env: &PeerContext) {
        let is_response = |message: &&mut Message| {
            message.get_msg_type() == MessageType::MsgHeartbeatResponse && message.to == leader.id
        };
        if let Some(response) = self.raw.raft.msgs.last_mut().filter(is_response) {
            response.log_term = env.support.stretch_for(leader.store_id).number;
        }
    }

    /// Ends the process if a heartbeat proves that the disk has fallen back to an earlier state: a leader commits by heartbeat only what
    /// this peer has acknowledged. The next start rebuilds the directory's replicas.
    fn must_have_acknowledged(&self, message: &Message, env: &PeerContext) {
        let raft = &self.raw.raft;
        let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat && message.term >= raft.term;
        if is_heartbeat && message.commit > raft.raft_log.last_index() {
            let (region, last, commit) = (self.region_id(), raft.raft_log.last_index(), message.commit);
            let why = format!("Corruption: the log of r{region} ends at {last}, but entry {commit} was acknowledged");
            fatal_for_data(&env.kv, format_args!("the data directory was rolled back to an earlier state"), &why);
        }
    }

    /// Whether entries are not answered for now.
    fn ignores_appends(&self, now: MonotonicTime) -> bool {
        !self.is_initialised()
            && matches!(self.init_state, InitState::Uninitialised { silent_until } if now < silent_until)
    }

    /// If this peer leads, records senders, and answers to its heartbeats, on which rounds rely.
    fn record_contact(
        &mut self,
        (sender, conf_ver): (PeerMeta, u64),
        message: &Message,
        incarnation: u64,
        now: MonotonicTime,
        env: &PeerContext,
    ) {
        let from = sender.id;
        let (term, committed) = (self.raw.raft.term, self.raw.raft.raft_log.committed);
        let Some(leader_state) = self.leader_state_mut() else { return };
        let answers = message.get_msg_type() == MessageType::MsgHeartbeatResponse && message.term == term;
        let is_unaccepted = answers && env.support.has_other_incarnation(sender.store_id, incarnation);
        let applied = answers.then(|| match is_unaccepted {
            // Its store has just restarted. Until voters accept the new incarnation, a transfer would leave the region without a leader.
            true => ApplyProgress::default(),
            false => ApplyProgress::of(message, committed),
        });
        leader_state.record_contact(from, FollowerContact { at: now, conf_ver, applied });
        let stretch = Stretch { incarnation, number: message.log_term };
        if answers && !is_unaccepted && leader_state.quorum.record_response(from, stretch) {
            self.publish_seen_voters();
        }
    }
}
