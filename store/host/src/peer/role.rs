//! Consequences of raft's role here: terms begin and end, others are told, and a new leader gets the basis for its lease.

use std::sync::Arc;

use braid_proto::id::{RegionId, Term};
use braid_proto::pb::{LeaderCause, Peer as PeerMeta};
use braid_world::sabotage;
use raft::{Raft, StateRole};

use super::{Env, Peer, Reign};
use crate::handle::{View, listed, no_lease};
use crate::leader_cause::explain_leader;
use crate::lease::{LeaseBasis, Voter};
use crate::meta::INITIAL_INDEX;
use crate::storage::PeerStorage;
use crate::support::MonotonicTime;

/// The role in a raft group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Role {
    pub term: u64,
    pub state: StateRole,
    /// The peer that leads; 0 if none is known.
    pub leader: u64,
}

impl Role {
    pub fn of(raft: &Raft<PeerStorage>) -> Self {
        Self { term: raft.term, state: raft.state, leader: raft.leader_id }
    }
}

impl Peer {
    /// Publishes term, role and leader if they have changed, with all consequences. Must be called before anything is sent.
    pub(super) fn observe_role(&mut self, now: MonotonicTime, env: &Env) {
        let role = Role::of(&self.raw.raft);
        if role == self.role {
            return;
        }
        self.election.observe(self.role, role, env);
        self.role = role;
        let leads = role.state == StateRole::Leader;
        if self.reign.as_ref().is_some_and(|reign| !leads || reign.term != role.term) {
            self.resign();
        }
        let leader = self.members.peers.iter().find(|peer| peer.id == role.leader).copied();
        let cause = match self.summoned {
            (term, cause) if term == role.term => cause,
            _ if self.raw.raft.raft_log.last_index() == INITIAL_INDEX + 1 => LeaderCause::First,
            _ => LeaderCause::Elected,
        };
        let campaigning = matches!(role.state, StateRole::Candidate | StateRole::PreCandidate);
        self.handle.0.view.store(Arc::new(View { term: role.term, leading: leads, campaigning, leader, cause }));
        if leads && self.reign.is_none() {
            tracing::info!(region = %RegionId(self.region_id()), term = %Term(role.term), why = explain_leader(cause), "became leader");
            self.inaugurate(now, env);
        } else if matches!(role.state, StateRole::Follower | StateRole::PreCandidate)
            && let Some(machine) = self.machine()
        {
            // A candidate may still become the leader of its term. In all other roles that is no longer possible.
            match self.pending_successor() {
                Some(successor) => machine.on_handed_over(Term(role.term), successor),
                None => machine.on_follower(Term(role.term), leader),
            }
        }
        self.watch_transfer(false);
    }

    fn inaugurate(&mut self, now: MonotonicTime, env: &Env) {
        metrics::counter!("braid_raft_leader_changes_total").increment(1);
        self.guard.leads();
        let (others, own) = self.electorate(env);
        let lease = LeaseBasis { term: self.role.term, others, own, cap: None };
        let peers = self.members.peers.iter().map(|peer| peer.id);
        // The first entry of the term is about to be sent.
        self.reign = Some(Box::new(Reign::new(lease, peers, self.raw.raft.raft_log.committed, now)));
        self.publish_lease();
        self.report_catching_up(now, env);
        // Sends heartbeats at once, so that the lease does not have to wait for the first tick.
        self.raw.ping();
    }

    /// Ends the term that this peer has led, if there is one.
    pub(super) fn resign(&mut self) {
        let Some(reign) = self.reign.take() else { return };
        // When the end of the term is announced, its lease must be gone already.
        self.publish_lease();
        drop(reign);
        let shared = &self.handle.0;
        shared.down_peers.store(listed(Vec::new()));
        shared.catching_up.store(listed(Vec::new()));
        shared.failed_snapshots.store(None);
        // Receivers ignore the snapshots of an earlier term.
        self.raw.store().snapshots.borrow_mut().cancel_unless(|_| false);
    }

    /// Ends the lease for the rest of this term (rule O7).
    pub(super) fn void_lease(&mut self) {
        sabotage!(O7, return);
        if let Some(reign) = self.reign.as_mut() {
            reign.lease = LeaseBasis::default();
            self.publish_lease();
        }
    }

    /// Publishes the basis of the lease, which may end it sooner.
    pub(super) fn publish_lease(&self) {
        self.share_lease();
        if let Some(machine) = self.machine() {
            machine.on_lease();
        }
    }

    /// The same, for changes that can only extend the lease.
    pub(super) fn share_lease(&self) {
        let lease = self.reign.as_ref().map(|reign| &reign.lease).filter(|lease| lease.term != 0);
        self.handle.0.basis.store(lease.map_or_else(no_lease, |lease| Arc::new(lease.clone())));
    }

    /// All other peers, as the lease counts them by raft's current configuration, with when they were last seen in this term; and whether
    /// the leader itself votes in the new and in the old set. Learners do not count. But it is recorded when they were seen, because that
    /// counts once they vote: they keep the same promises.
    pub(super) fn electorate(&self, env: &Env) -> (Vec<Voter>, (bool, bool)) {
        let conf = self.raw.raft.prs().conf().to_conf_state();
        let outgoing = if conf.voters_outgoing.is_empty() { &conf.voters } else { &conf.voters_outgoing };
        let votes = |id: u64| (conf.voters.contains(&id), outgoing.contains(&id));
        let known = self.reign.as_ref().map(|reign| reign.lease.others.as_slice()).unwrap_or_default();
        let voter = |peer: &PeerMeta| {
            let (new, old) = votes(peer.id);
            let seen = known.iter().find(|known| known.peer == peer.id).and_then(|known| known.seen);
            Voter { peer: peer.id, cell: env.support.cell(peer.store_id), seen, new, old }
        };
        (self.members.others(self.peer_id()).map(voter).collect(), votes(self.peer_id()))
    }
}
