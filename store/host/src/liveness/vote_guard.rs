//! When a peer may vote and campaign, and when its host has to end a stretch of support (rule O9). Pure.
//!
//! A store that supports another one promises that its peers elect nobody against the leaders there. A peer keeps this promise for the
//! leader that it follows:
//!
//! 1. With every message from the leader it remembers the leader's peer, term, host, and the incarnation of that host.
//! 2. While the promise to that host and incarnation holds, it drops vote requests from other peers and does not campaign.
//! 3. The promise ends for this region alone when the leader itself shows that it no longer leads in that term, or when another peer leads
//!    in a later term (a quorum must have elected it after the promise no longer counted).
//! 4. A leader that hands over has stopped counting on its voters before it says so (rule O7). So the vote requests of its successor are
//!    accepted.
//! 5. If the peer reaches a later term in any other way than in 3 and 4, the stretch ends ([`VoteGuard::leave`]).

use raft::CAMPAIGN_TRANSFER;
use raft::eraftpb::{Message, MessageType};

/// The leader that a peer follows, or followed last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowedLeader {
    pub peer: u64,
    /// The term it leads.
    pub term: u64,
    pub host: u64,
    /// The incarnation of that host in which it leads. Support for another one proves nothing.
    pub incarnation: u64,
}

/// The guard of one peer. Times are nanoseconds of the host's monotonic clock.
#[derive(Debug, Default)]
pub struct VoteGuard {
    followed: Option<FollowedLeader>,
    /// Whether the followed leader may still count this peer for its term.
    is_counted: bool,
    /// Whether the peer has led.
    led: bool,
    /// No campaigns before this time.
    campaigns_from: u64,
}

pub fn from_leader(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot | MessageType::MsgTimeoutNow
    )
}

pub fn is_vote_request(message: &Message) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote)
}

impl VoteGuard {
    /// Whether `message` may be passed to raft. `promised` tells whether this store supports (host, incarnation) now.
    pub fn admits(&mut self, message: &Message, promised: impl Fn(u64, u64) -> bool) -> bool {
        let Some(followed) = self.followed else { return true };
        // A granted pre-vote has the term of its request, and may be from before the sender's election.
        let shows_term = !from_leader(message) && message.get_msg_type() != MessageType::MsgRequestPreVoteResponse;
        if message.from == followed.peer && message.term > followed.term && shows_term {
            // It asks for votes itself, or responds in a later term: it no longer leads.
            self.followed = None;
            return true;
        }
        let is_summoned = message.get_msg_type() == MessageType::MsgTimeoutNow && message.term >= followed.term;
        if is_summoned || (is_transfer(message) && message.term > followed.term) {
            // The leader has handed over, or a later one has.
            self.is_counted = false;
        }
        if !is_vote_request(message) || is_transfer(message) {
            return true;
        }
        !promised(followed.host, followed.incarnation)
    }

    /// The peer follows this leader, after it has processed one of its messages.
    pub fn on_follow(&mut self, followed: FollowedLeader) {
        if self.followed.is_none_or(|known| known.term <= followed.term) {
            (self.followed, self.is_counted) = (Some(followed), true);
        }
    }

    /// The peer is in `term`, and has not acted in it yet. Returns the host whose stretch of support has to end first, once.
    pub fn leave(&mut self, term: u64) -> Option<u64> {
        let followed = self.followed.filter(|followed| followed.term < term)?;
        std::mem::take(&mut self.is_counted).then_some(followed.host)
    }

    /// Takes over the promises of an earlier object for the same peer.
    pub fn inherit(&mut self, earlier: &VoteGuard) {
        (self.followed, self.is_counted) = (earlier.followed, earlier.is_counted);
        self.campaigns_from = self.campaigns_from.max(earlier.campaigns_from);
    }

    /// The peer leads. It follows no leader, and its earlier promises belong to an older term.
    pub fn on_lead(&mut self) {
        self.followed = None;
        self.led = true;
    }

    /// Whether the peer has led and has not followed a leader since. Others may still be bound to it.
    pub fn led_last(&self) -> bool {
        self.led && self.followed.is_none()
    }

    /// The leader that the peer follows, or followed last.
    pub fn followed(&self) -> Option<FollowedLeader> {
        self.followed
    }

    /// Whether the promise to this leader holds.
    pub fn is_bound(&self, promised: impl Fn(u64, u64) -> bool) -> bool {
        self.followed.is_some_and(|followed| promised(followed.host, followed.incarnation))
    }

    /// The peer continues alone and campaigns by itself from `campaigns_from` on. There is no other peer to which a promise could hold.
    pub fn on_unsafe_recovery(&mut self, campaigns_from: u64) {
        (self.followed, self.led, self.campaigns_from) = (None, false, campaigns_from);
    }

    /// Whether the election timeout may run.
    pub fn may_campaign(&self, now: u64) -> bool {
        now >= self.campaigns_from
    }
}

/// A vote request that follows the leader's own MsgTimeoutNow.
fn is_transfer(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgRequestVote && message.context == CAMPAIGN_TRANSFER
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: FollowedLeader = FollowedLeader { peer: 1, term: 7, host: 11, incarnation: 3 };

    fn message(kind: MessageType, from: u64, term: u64) -> Message {
        Message { msg_type: kind, from, term, ..Default::default() }
    }

    fn bound() -> VoteGuard {
        let mut guard = VoteGuard::default();
        guard.on_follow(LEADER);
        guard
    }

    fn promised(host: u64, incarnation: u64) -> bool {
        (host, incarnation) == (11, 3)
    }

    #[test]
    fn nobody_else_gets_a_vote_while_the_promise_stands() {
        let mut guard = bound();
        for kind in [MessageType::MsgRequestVote, MessageType::MsgRequestPreVote] {
            assert!(!guard.admits(&message(kind, 2, 8), promised));
            assert!(guard.admits(&message(kind, 2, 8), |_, _| false));
        }
        assert!(guard.is_bound(promised));
        // A higher term from a third peer moves raft's term but not the promise.
        assert!(guard.admits(&message(MessageType::MsgAppendResponse, 2, 9), promised));
        assert!(!guard.admits(&message(MessageType::MsgRequestVote, 2, 10), promised));
    }

    #[test]
    fn the_promise_is_for_one_start_of_the_leaders_host() {
        let mut guard = bound();
        assert!(guard.admits(&message(MessageType::MsgRequestVote, 2, 8), |host, i| (host, i) == (11, 4)));
    }

    #[test]
    fn a_leader_that_asks_for_votes_ends_its_own_promise() {
        let mut guard = bound();
        assert!(guard.admits(&message(MessageType::MsgRequestPreVote, 1, 8), promised));
        assert!(guard.admits(&message(MessageType::MsgRequestVote, 2, 9), promised));
        let mut guard = bound();
        assert!(guard.admits(&message(MessageType::MsgAppendResponse, 1, 9), promised));
        assert!(!guard.is_bound(promised));
    }

    #[test]
    fn late_pre_vote_of_the_leader_does_not_show_that_it_has_stepped_down() {
        let mut guard = bound();
        assert!(guard.admits(&message(MessageType::MsgRequestPreVoteResponse, 1, 8), promised));
        assert!(guard.is_bound(promised));
        assert_eq!(guard.leave(8), Some(11));
    }

    #[test]
    fn stretch_ends_once_unless_the_leader_has_handed_over() {
        let mut guard = bound();
        assert_eq!([7, 8, 9].map(|term| guard.leave(term)), [None, Some(11), None]);
        let transfer =
            |term| Message { context: CAMPAIGN_TRANSFER.into(), ..message(MessageType::MsgRequestVote, 2, term) };
        let summons = |term| message(MessageType::MsgTimeoutNow, 1, term);
        // Those of earlier terms are late copies, which say nothing about this leader.
        for (message, ends) in
            [(transfer(8), None), (summons(7), None), (transfer(7), Some(11)), (summons(6), Some(11))]
        {
            let mut guard = bound();
            assert!(guard.admits(&message, promised));
            assert_eq!(guard.leave(8), ends, "{message:?}");
        }
    }

    #[test]
    fn a_handover_passes() {
        let mut guard = bound();
        let mut vote = message(MessageType::MsgRequestVote, 2, 8);
        vote.context = CAMPAIGN_TRANSFER.into();
        assert!(guard.admits(&vote, promised));
        assert!(guard.admits(&message(MessageType::MsgTimeoutNow, 1, 7), promised));
    }

    #[test]
    fn a_recovered_peer_waits_before_it_campaigns() {
        let mut guard = bound();
        assert!(guard.may_campaign(0));
        guard.on_unsafe_recovery(100);
        assert!(!guard.may_campaign(99) && guard.may_campaign(100));
    }

    #[test]
    fn a_peer_that_is_replaced_keeps_its_promise() {
        let mut guard = VoteGuard::default();
        guard.inherit(&bound());
        assert!(!guard.admits(&message(MessageType::MsgRequestVote, 2, 8), promised));
    }

    #[test]
    fn a_late_message_of_an_older_leader_does_not_replace_a_newer_one() {
        let mut guard = bound();
        guard.on_follow(FollowedLeader { peer: 2, term: 6, host: 12, incarnation: 1 });
        assert!(guard.is_bound(promised));
        guard.on_follow(FollowedLeader { peer: 2, term: 8, host: 12, incarnation: 1 });
        assert!(!guard.is_bound(promised));
    }
}
