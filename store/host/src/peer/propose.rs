//! How entries get into the log of a leader.

use std::sync::atomic::Ordering;

use braid_proto::id::{RegionId, Term};
use braid_world::sabotage;
use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};

use super::RaftPeer;
use crate::meta::AdminEntry;
use crate::peer::proposals::WaitingProposal;
use crate::{ProposalCallback, ProposalOutcome, metrics};

impl RaftPeer {
    /// Proposes a data entry, after everything that was proposed before it (rule O3).
    pub fn propose(&mut self, term: u64, data: Bytes, done: ProposalCallback) {
        let refused = self.handle.0.rejected_term.load(Ordering::Acquire) == term;
        if self.members.is_destroying() || !self.leads(term) || refused {
            return done(ProposalOutcome::Dropped);
        }
        if self.is_freezing() {
            // Nothing that was evaluated after it may be accepted later (rule O3).
            tracing::warn!(
                region = %RegionId(self.region_id()),
                "rejected a proposal for a frozen region; the proposer should have drained first"
            );
            done(ProposalOutcome::Dropped);
            return self.step_down(term);
        }
        let proposal = WaitingProposal { context: Bytes::new(), data, done: metrics::proposed(done) };
        if let Err(proposal) = self.append_in_order(proposal) {
            (proposal.done)(ProposalOutcome::Dropped);
            self.step_down(term);
        }
    }

    /// Appends a proposal after all earlier ones, at once or when raft has room for it. Returns the proposal if too many are waiting.
    pub(super) fn append_in_order(&mut self, proposal: WaitingProposal) -> Result<(), WaitingProposal> {
        let is_next = self.leader_state().is_none_or(|leader_state| leader_state.waiting.is_empty());
        sabotage!(O3, let is_next = true);
        if is_next && self.append_proposal(&proposal) {
            self.track_last_proposal(proposal.done);
            return Ok(());
        }
        match self.leader_state_mut() {
            Some(leader_state) => leader_state.waiting.push(proposal),
            None => Err(proposal),
        }
    }

    /// Proposes again, in order, what raft has rejected before.
    pub(super) fn retry(&mut self) {
        let Some(leader_state) = self.leader_state_mut().filter(|leader_state| !leader_state.waiting.is_empty()) else {
            return;
        };
        let mut waiting = std::mem::take(&mut leader_state.waiting);
        while let Some(oldest) = waiting.pop() {
            if self.append_proposal(&oldest) {
                self.track_last_proposal(oldest.done);
                continue;
            }
            waiting.put_back(oldest);
            if let Some(leader_state) = self.leader_state_mut() {
                leader_state.waiting = waiting;
            }
            return;
        }
    }

    /// A proposal of `term` was rejected because there was no room. Nothing that was evaluated after it may be accepted, so the leader
    /// steps down.
    pub fn step_down(&mut self, term: u64) {
        if !self.leads(term) {
            return;
        }
        tracing::warn!(region = %RegionId(self.region_id()), term = %Term(term), "a proposal of this term was rejected; stepping down");
        ::metrics::counter!("braid_raft_gave_up_total").increment(1);
        self.handle.0.rejected_term.fetch_max(term, Ordering::AcqRel);
        if let Some(leader_state) = self.leader_state_mut() {
            drop(std::mem::take(&mut leader_state.waiting));
        }
        self.raw.raft.become_follower(term, raft::INVALID_ID);
    }

    /// Whether the region is frozen, or a freeze is under way. This checks what is applied, not what the worker has heard of it, because
    /// proposers are told before the worker.
    pub(super) fn is_freezing(&self) -> bool {
        let freeze = self.leader_state().map_or(0, |leader_state| leader_state.freeze());
        self.handle.applied_index() < freeze || self.handle.frozen().is_some()
    }

    fn append_proposal(&mut self, proposal: &WaitingProposal) -> bool {
        let (context, data) = (proposal.context.clone(), proposal.data.clone());
        let appended = self.append(Entry { context, data, ..Entry::default() });
        if appended {
            self.mark_commit_sent();
        }
        appended
    }

    /// Appends one of the host's own entries. Returns false if raft rejects it.
    pub(super) fn append_admin(&mut self, admin: &AdminEntry) -> bool {
        let (context, data) = admin.encode();
        self.append(Entry { context, data, ..Entry::default() })
    }

    /// Appends to the raft log. Returns false if raft rejects the entry now.
    pub(super) fn append(&mut self, entry: Entry) -> bool {
        let mut message = Message { from: self.peer_id(), entries: vec![entry].into(), ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        self.raw.raft.step(message).is_ok()
    }

    /// Calls `done` with the outcome of the entry that was appended last.
    pub(super) fn track_last_proposal(&mut self, done: ProposalCallback) {
        let raft = &self.raw.raft;
        self.proposals.appended(raft.raft_log.last_index(), raft.term, done);
    }
}
