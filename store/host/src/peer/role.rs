//! Consequences of raft's role here: terms begin and end, others are told, and a new leader gets its quorum.

use std::sync::Arc;

use braid_proto::id::{RegionId, Term};
use braid_proto::pb::{LeaderCause, Peer as PeerMeta};
use braid_world::sabotage;
use raft::{Raft, StateRole};

use super::{PeerContext, RaftLeaderState, RaftPeer};
use crate::leader_cause::explain_leader;
use crate::liveness::leader_quorum::{LeaderQuorum, QuorumVoter};
use crate::liveness::store_liveness::MonotonicTime;
use crate::log::peer_storage::PeerStorage;
use crate::meta::INITIAL_INDEX;
use crate::peer_handle::{RoleView, listed, no_quorum};

/// The role in a raft group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RaftRole {
    pub term: u64,
    pub state: StateRole,
    /// The peer that leads; 0 if none is known.
    pub leader: u64,
}

impl RaftRole {
    pub fn of(raft: &Raft<PeerStorage>) -> Self {
        Self { term: raft.term, state: raft.state, leader: raft.leader_id }
    }
}

impl RaftPeer {
    /// Publishes term, role and leader if they have changed, with all consequences. Must be called before anything is sent.
    pub(super) fn observe_role(&mut self, now: MonotonicTime, env: &PeerContext) {
        self.end_stretch_if_left(env);
        let role = RaftRole::of(&self.raw.raft);
        if role == self.role {
            return;
        }
        self.election.observe(self.role, role, env);
        self.role = role;
        let leads = role.state == StateRole::Leader;
        if self.leader_state.as_ref().is_some_and(|leader_state| !leads || leader_state.term != role.term) {
            self.end_leadership();
        }
        let leader = self.members.peers.iter().find(|peer| peer.id == role.leader).copied();
        let cause = match self.requested_campaign {
            (term, cause) if term == role.term => cause,
            _ if self.raw.raft.raft_log.last_index() == INITIAL_INDEX + 1 => LeaderCause::First,
            _ => LeaderCause::Elected,
        };
        let campaigning = matches!(role.state, StateRole::Candidate | StateRole::PreCandidate);
        self.handle.0.view.store(Arc::new(RoleView { term: role.term, leading: leads, campaigning, leader, cause }));
        if leads && self.leader_state.is_none() {
            tracing::info!(region = %RegionId(self.region_id()), term = %Term(role.term), why = explain_leader(cause), "became leader");
            self.on_become_leader(now, env);
        } else if matches!(role.state, StateRole::Follower | StateRole::PreCandidate)
            && let Some(machine) = self.machine()
        {
            // A candidate may still become the leader of its term. In all other roles that is no longer possible.
            match self.pending_successor() {
                Some(successor) => machine.on_leader_transferred(Term(role.term), successor),
                None => machine.on_follower(Term(role.term), leader),
            }
        }
        self.watch_transfer(false);
    }

    /// If this peer has left the term of the leader that it followed, its host stops vouching for that before any vote counts (rule O9).
    pub(super) fn end_stretch_if_left(&mut self, env: &PeerContext) {
        sabotage!(O9, return);
        if let Some(host) = self.guard.leave(self.raw.raft.term) {
            env.support.end_stretch(host);
        }
    }

    fn on_become_leader(&mut self, now: MonotonicTime, env: &PeerContext) {
        metrics::counter!("braid_raft_leader_changes_total").increment(1);
        self.guard.on_lead();
        let (others, own) = self.quorum_voters(env);
        let quorum = LeaderQuorum { term: self.role.term, others, own, has_range_change: false };
        let peers = self.members.peers.iter().map(|peer| peer.id);
        // The first entry of the term is about to be sent.
        self.leader_state = Some(Box::new(RaftLeaderState::new(quorum, peers, self.raw.raft.raft_log.committed, now)));
        self.publish_quorum();
        self.report_catching_up(now, env);
        // Sends heartbeats at once, so that rounds need not wait for the first tick.
        self.raw.ping();
    }

    /// Ends the term that this peer has led, if there is one.
    pub(super) fn end_leadership(&mut self) {
        let Some(leader_state) = self.leader_state.take() else { return };
        // When the end of the term is announced, no round may confirm it any more.
        self.publish_quorum();
        drop(leader_state);
        let shared = &self.handle.0;
        shared.down_peers.store(listed(Vec::new()));
        shared.catching_up.store(listed(Vec::new()));
        shared.failed_snapshots.store(None);
        // Receivers ignore the snapshots of an earlier term.
        self.raw.store().snapshots.borrow_mut().cancel_unless(|_| false);
    }

    /// No round confirms this leader for the rest of its term (rule O7).
    pub(super) fn give_up_quorum(&mut self) {
        sabotage!(O7, return);
        if let Some(leader_state) = self.leader_state.as_mut() {
            leader_state.quorum = LeaderQuorum::default();
            self.publish_quorum();
        }
    }

    /// Publishes the quorum, and tells the state machine that its supporters may have changed.
    pub(super) fn publish_quorum(&self) {
        self.publish_seen_voters();
        if let Some(machine) = self.machine() {
            machine.on_quorum_change();
        }
    }

    /// Publishes the quorum after a change that only lets more voters count.
    pub(super) fn publish_seen_voters(&self) {
        let quorum = self.leader_state.as_ref().map(|leader_state| &leader_state.quorum).filter(|it| it.term != 0);
        self.handle.0.quorum.store(quorum.map_or_else(no_quorum, |quorum| Arc::new(quorum.clone())));
    }

    /// All other peers, by raft's current configuration, with the stretches in which they were seen in this term; and whether
    /// the leader itself votes in the new and in the old set. Learners do not count. But it is recorded when they were seen, because that
    /// counts once they vote: they follow the same rules.
    pub(super) fn quorum_voters(&self, env: &PeerContext) -> (Vec<QuorumVoter>, (bool, bool)) {
        let conf = self.raw.raft.prs().conf().to_conf_state();
        let outgoing = if conf.voters_outgoing.is_empty() { &conf.voters } else { &conf.voters_outgoing };
        let votes = |id: u64| (conf.voters.contains(&id), outgoing.contains(&id));
        let known =
            self.leader_state.as_ref().map(|leader_state| leader_state.quorum.others.as_slice()).unwrap_or_default();
        let voter = |peer: &PeerMeta| {
            let (new, old) = votes(peer.id);
            let seen = known.iter().find(|known| known.peer == peer.id).and_then(|known| known.seen);
            QuorumVoter { peer: peer.id, host: peer.store_id, cell: env.support.cell(peer.store_id), seen, new, old }
        };
        (self.members.others(self.peer_id()).map(voter).collect(), votes(self.peer_id()))
    }
}
