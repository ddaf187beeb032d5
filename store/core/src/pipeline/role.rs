//! Terms begin and end. The leader of a region knows what is in flight, and evaluates. Other peers refer requests to the leader.

use braid_proto::id::Term;
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    self, CommitResponse, LockResponse, Peer, Refusal, RegionEpoch, StoredLease, StoredLock, refusal, region_response,
};
use braid_world::sabotage;

use super::leader_state::{LeaderState, LeaderStateId, LeaderTerm};
use super::responses::{busy, reject, reply, reply_if_leader};
use super::{Command, Effect, LastAgentTxn, Pipeline};
use crate::epoch;

/// The role of this peer in its region.
pub enum PipelineRole<R, W> {
    /// It does not lead, or may not evaluate yet.
    Following,
    /// It leads, and evaluates.
    Leading(Box<LeaderState<R, W>>),
    /// The region is going to be merged into another one, unless it is thawed. Nothing is served. The term is set if this peer is the
    /// leader according to raft.
    Frozen(Option<LeaderTerm>),
    /// The peer has been destroyed. All requests get this refusal.
    Destroyed(Refusal),
}

impl<R, W> PipelineRole<R, W> {
    pub fn leader_state(&self) -> Option<&LeaderState<R, W>> {
        if let Self::Leading(leader_state) = self { Some(leader_state) } else { None }
    }

    pub fn leader_state_mut(&mut self) -> Option<&mut LeaderState<R, W>> {
        if let Self::Leading(leader_state) = self { Some(leader_state) } else { None }
    }
}

impl<R, W> Pipeline<R, W> {
    /// The term that this peer leads, and in which it may evaluate (rule O2).
    pub fn leading(&self) -> Option<Term> {
        self.state.leader_state().map(LeaderState::term)
    }

    /// The id of the current leadership, if this peer evaluates. It changes with the next term or thaw.
    pub fn leader_state_id(&self) -> Option<LeaderStateId> {
        self.state.leader_state().map(|leader_state| leader_state.id)
    }

    /// The last known leader. `None` if there is none, or if it is this peer.
    pub fn leader(&self) -> Option<&Peer> {
        self.leader.as_ref()
    }

    /// This peer leads `term`, and has applied the first entry of that term. `locks` and `leases` are the rows that are applied now (rule
    /// O2).
    pub fn on_leader(
        &mut self,
        term: Term,
        locks: Vec<StoredLock>,
        leases: Vec<(i64, StoredLease)>,
        effects: &mut Vec<Effect<R, W>>,
    ) {
        let begun = self.leading().or(self.frozen_term()) == Some(term);
        if begun || term < self.newest_term || matches!(self.state, PipelineRole::Destroyed(_)) {
            return;
        }
        self.newest_term = term;
        self.leader = None;
        let new = LeaderTerm { term, ..LeaderTerm::default() };
        match &mut self.state {
            PipelineRole::Frozen(led) => *led = Some(new),
            _ => self.begin(new, locks, leases, effects),
        }
    }

    /// As of `term`, this peer does not lead. Work that was not proposed certainly did not happen, and is rejected. Proposed entries wait
    /// for their outcome.
    pub fn on_follower(&mut self, term: Term, leader: Option<Peer>, effects: &mut Vec<Effect<R, W>>) {
        if term < self.newest_term || matches!(self.state, PipelineRole::Destroyed(_)) {
            return;
        }
        self.newest_term = term;
        self.leader = leader;
        match &mut self.state {
            PipelineRole::Frozen(led) => *led = None,
            _ => self.enter(PipelineRole::Following, effects),
        }
    }

    /// This peer cannot learn what it needs to evaluate in the term that it leads. It serves nothing in that term. Returns the term; `None`
    /// if it leads none.
    pub fn abandon_term(&mut self, effects: &mut Vec<Effect<R, W>>) -> Option<Term> {
        let term = self.leading().or(self.frozen_term())?;
        self.on_follower(term, None, effects);
        Some(term)
    }

    /// The peer has been destroyed. Work that was not proposed gets `refusal`, and so do all later requests. Proposed entries wait for
    /// their outcome.
    pub fn on_destroyed(&mut self, refusal: Refusal, effects: &mut Vec<Effect<R, W>>) {
        self.leader = None;
        self.enter(PipelineRole::Destroyed(refusal), effects);
    }

    /// Starts to evaluate in a term, or continues in it, from the rows that are applied now. There may still be a leadership of an older
    /// term, because raft does not always report that a peer has followed in between.
    pub(super) fn begin(
        &mut self,
        led: LeaderTerm,
        locks: Vec<StoredLock>,
        leases: Vec<(i64, StoredLease)>,
        effects: &mut Vec<Effect<R, W>>,
    ) {
        self.enter(PipelineRole::Following, effects);
        sabotage!(O2, let locks = Vec::new());
        let mut leader_state = LeaderState::new(led, locks, &mut self.cross_term);
        leader_state.deliver_all(effects);
        sabotage!(M6, effects.retain(|effect| !matches!(effect, Effect::DeliverShare { .. })));
        leader_state.adopt_leases(leases, self.cross_term.now, effects);
        self.state = PipelineRole::Leading(Box::new(leader_state));
    }

    /// Enters `state`. This ends a leadership, and answers everything that waits in it.
    pub(super) fn enter(&mut self, state: PipelineRole<R, W>, effects: &mut Vec<Effect<R, W>>) {
        if let PipelineRole::Leading(leader_state) = std::mem::replace(&mut self.state, state) {
            leader_state.end(&self.not_leader(), effects);
        }
    }

    // ------------------------------------------------------------ responses without evaluation

    /// The refusal of a request with another epoch than the region's. The leader of a frozen region also returns the region's current
    /// range. Otherwise requests for keys that a split took away would wait here for the merge, and the merge may wait for them.
    pub fn epoch_mismatch(&self) -> Refusal {
        match self.frozen_term() {
            Some(_) => self.cross_term.epoch_mismatch(),
            None => self.unserved().unwrap_or_else(|| self.cross_term.epoch_mismatch()),
        }
    }

    /// The term in which this peer leads the region that a request was routed to by `epoch`, if the region's range `holds` what the request
    /// needs. This uses the region as known to the pipeline, like all other answers of the pipeline (rule Q6).
    ///
    /// # Errors
    /// The refusal of the request.
    pub fn serving_term(&self, epoch: RegionEpoch, holds: impl FnOnce(&KeyRange) -> bool) -> Result<Term, Refusal> {
        let term = self.leading().ok_or_else(|| self.not_served(epoch))?;
        let is_here = epoch::serves(&self.cross_term.region, epoch) && holds(&self.cross_term.region.range());
        if is_here { Ok(term) } else { Err(self.epoch_mismatch()) }
    }

    /// The refusal of a request that was routed by `epoch`, if this peer does not evaluate.
    pub fn not_served(&self, epoch: RegionEpoch) -> Refusal {
        match self.frozen_term().is_some() && !epoch::serves(&self.cross_term.region, epoch) {
            true => self.epoch_mismatch(),
            false => self.not_leader(),
        }
    }

    /// The refusal that names the leader, if one is known. If the peer is destroyed, or leads a frozen region, the refusal says so.
    pub fn not_leader(&self) -> Refusal {
        self.unserved().unwrap_or_else(|| self.led_elsewhere())
    }

    fn led_elsewhere(&self) -> Refusal {
        Refusal { reason: Some(refusal::Reason::NotLeader(pb::NotLeader { leader: self.leader })) }
    }

    /// The refusal of all requests while nothing can be served here. Only the leader of a frozen region answers "busy": other replicas may
    /// have missed that the region was thawed, or has ended.
    pub(super) fn unserved(&self) -> Option<Refusal> {
        match &self.state {
            PipelineRole::Destroyed(refusal) => Some(refusal.clone()),
            PipelineRole::Frozen(Some(_)) => Some(busy("the region is being merged")),
            PipelineRole::Frozen(None) => Some(self.led_elsewhere()),
            PipelineRole::Following | PipelineRole::Leading(_) => None,
        }
    }

    /// Answers `command` of a peer that does not evaluate. It was routed by `epoch`; `span_ok`: everything that it touches lies in that
    /// region. The leader of a frozen region must answer what the merge's target may be waiting for. A lock is answered with a conflict,
    /// because a transaction must not wait here while it holds other locks. A share under a lock of this region is reported as done,
    /// because no lock was left when the region was frozen (rule S4). Another lock may be one of the merged region, which this peer does
    /// not know yet.
    pub(super) fn reject_command(
        &self,
        to: R,
        command: &Command,
        (epoch, span_ok): (RegionEpoch, bool),
        effects: &mut Vec<Effect<R, W>>,
    ) {
        let is_here = span_ok && epoch::serves(&self.cross_term.region, epoch);
        let is_own = |commit: &pb::CommitRequest| {
            commit
                .share
                .as_ref()
                .and_then(|share| share.token)
                .is_some_and(|lock| lock.region_id == self.cross_term.region.id)
        };
        match (command, self.frozen_term()) {
            (Command::Lock(_), Some(_)) if epoch::serves(&self.cross_term.region, epoch) => {
                let conflict = LockResponse { conflict: true, ..LockResponse::default() };
                effects.push(reply(to, region_response::Result::Lock(conflict)));
            }
            (Command::LastAgent(_), Some(_)) => effects.push(reply(to, LastAgentTxn::OVER)),
            (Command::Commit(commit), Some(term)) if is_here && is_own(commit) => {
                effects.push(reply_if_leader(to, term, region_response::Result::Commit(CommitResponse {})));
            }
            _ => effects.push(reject(to, self.not_served(epoch))),
        }
    }
}
