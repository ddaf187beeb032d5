//! How a peer that has lost its vote, and then its leadership, tells the others that it does not lead any more. It will never campaign, and
//! others may still be bound to it by a promise. So it asks all of them for a vote in a later term, which a leader never does (see
//! [`crate::liveness::vote_guard`]), although it could not use the votes. It repeats this with every tick until it follows a leader.

use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};

use super::RaftPeer;

impl RaftPeer {
    /// Tells others that this peer does not lead, if they may not learn it otherwise. Its term may be later than the one that it led, if it
    /// handed over to a peer that was not elected.
    pub(super) fn maybe_announce_step_down(&mut self) {
        let raft = &self.raw.raft;
        if !self.guard.led_last() || raft.leader_id != INVALID_ID || raft.promotable() {
            return;
        }
        let mut message = Message { from: self.peer_id(), term: raft.term + 1, ..Message::default() };
        message.set_msg_type(MessageType::MsgRequestPreVote);
        message.index = raft.raft_log.last_index();
        message.log_term = raft.raft_log.last_term();
        let messages = self.members.others(self.peer_id()).map(|peer| Message { to: peer.id, ..message.clone() });
        self.raw.raft.msgs.extend(messages);
    }
}
