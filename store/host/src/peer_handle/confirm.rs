//! Whether a peer still leads (rule O8).
//!
//! To be *confirmed* at some moment means that no later term had a leader then, and that no key of the region had moved to another region
//! without this peer having applied that. A [round](crate::liveness::rounds) proves it for the moment at which it was sent. Where a round
//! cannot, raft's ReadIndex does.

use std::sync::atomic::Ordering;

use braid_proto::id::Term;
use braid_proto::pb::MemberSupport;

use super::PeerHandle;
use crate::liveness::leader_quorum::LeaderQuorum;
use crate::liveness::rounds::{ConfirmCallback, Round, Supporters};
use crate::liveness::store_liveness::{MonotonicTime, Stretch};
use crate::mailbox::PeerCommand;

impl PeerHandle {
    /// Whether this peer leads in `term` and has heard from a quorum recently. This is failure detection: after a pause, it may be true
    /// although another peer leads. It may decide to reject a request, never to answer one.
    pub fn has_quorum(&self, term: Term) -> bool {
        self.with_quorum(term, |quorum| quorum.has_quorum(MonotonicTime::monotonic())) == Some(true)
    }

    /// Calls `done` with true if this peer is confirmed in `term` at the moment of this call, and with false as soon as that can no longer
    /// be shown. It may do so before this returns. Read the state or take the revision first, then call this.
    pub fn confirm_leadership(&self, term: Term, done: ConfirmCallback) {
        let (rounds, now) = (&self.0.senders.rounds, MonotonicTime::monotonic());
        let round = rounds.next_round();
        let Some(supporters) = self.with_quorum(term, |quorum| quorum.supporters(now)).flatten() else {
            return self.confirm_by_read_index(term, done);
        };
        let handle = self.clone();
        // The peer is checked again, because it may have voted, or begun a split or a transfer meanwhile.
        let responded = move |_| match handle.is_confirmed(term, round) {
            true => done(true),
            false => handle.confirm_by_read_index(term, done),
        };
        rounds.wait(supporters, round, now, Box::new(responded));
    }

    /// The same through raft: every voter gets a heartbeat with the commit index. True also means that this peer has applied everything
    /// that was committed at the call.
    pub fn confirm_by_read_index(&self, term: Term, done: ConfirmCallback) {
        metrics::counter!("braid_read_index_total").increment(1);
        self.command(PeerCommand::Confirm { term: term.0, done });
    }

    /// Whether this peer is confirmed in `term` without a message, as the only voter.
    pub fn leads_alone(&self, term: Term) -> bool {
        self.is_confirmed(term, Round(u64::MAX))
    }

    /// Whether the responses so far confirm this peer in `term` at the moment at which `round` was taken.
    pub fn is_confirmed(&self, term: Term, round: Round) -> bool {
        self.with_quorum(term, |quorum| quorum.is_confirmed(round)) == Some(true)
    }

    /// Whether `support` confirms this peer in `term` at the moment at which its sender read it.
    pub fn is_confirmed_by(&self, term: Term, support: &MemberSupport) -> bool {
        let stretch = Stretch { incarnation: support.incarnation, number: support.stretch };
        support.leader == self.0.peer.store_id
            && self.with_quorum(term, |quorum| quorum.is_confirmed_by(support.member, stretch)) == Some(true)
    }

    /// This host's support for the leader that this peer knows, if that is another peer.
    pub fn support_for_leader(&self) -> Option<MemberSupport> {
        let member = self.0.peer.store_id;
        let leader = self.leader().map(|leader| leader.store_id).filter(|leader| *leader != member)?;
        let Stretch { incarnation, number } = self.0.senders.rounds.support().stretch_for(leader);
        Some(MemberSupport { member, incarnation, leader, stretch: number })
    }

    /// Hosts whose responses to any later round confirm this peer in `term`, until
    /// [`RegionMachine::on_quorum_change`](crate::RegionMachine::on_quorum_change) is called or the region is frozen. `None`: it takes
    /// [`Self::confirm_leadership`].
    pub fn supporters(&self, term: Term) -> Option<Supporters> {
        self.with_quorum(term, |quorum| quorum.supporters(MonotonicTime::monotonic())).flatten()
    }

    /// `None` unless this peer leads in `term`, has applied everything that was committed before that, and is not frozen.
    fn with_quorum<T>(&self, term: Term, see: impl FnOnce(&LeaderQuorum) -> T) -> Option<T> {
        let quorum = self.0.quorum.load();
        let serves = !self.gone()
            && quorum.term == term.0
            && self.0.frozen.load().is_none()
            && self.0.applied_term.load(Ordering::Acquire) == term.0;
        serves.then(|| see(&quorum))
    }
}
