//! How entries get into the log of a leader.

use std::sync::atomic::Ordering;

use braid_proto::id::{RegionId, Term};
use braid_world::sabotage;
use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};

use super::Peer;
use crate::meta::Admin;
use crate::proposals::Proposal;
use crate::{Done, Outcome, meters};

impl Peer {
    /// Proposes a data entry, after everything that was proposed before it (rule O3).
    pub fn propose(&mut self, term: u64, data: Bytes, done: Done) {
        let refused = self.handle.0.refused_term.load(Ordering::Acquire) == term;
        if self.members.is_condemned() || !self.leads(term) || refused {
            return done(Outcome::Dropped);
        }
        if self.is_freezing() {
            // Nothing that was evaluated after it may be accepted later (rule O3).
            tracing::warn!(
                region = %RegionId(self.region_id()),
                "rejected a proposal for a frozen region; the proposer should have drained first"
            );
            done(Outcome::Dropped);
            return self.give_up(term);
        }
        let done = meters::proposed(done);
        let is_next = self.reign().is_none_or(|reign| reign.waiting.is_empty());
        sabotage!(O3, let is_next = true);
        if is_next && self.append_data(&data) {
            return self.answer_last(done);
        }
        let proposal = Proposal { data, done };
        let waits = match self.reign_mut() {
            Some(reign) => reign.waiting.push(proposal),
            None => Err(proposal),
        };
        if let Err(proposal) = waits {
            (proposal.done)(Outcome::Dropped);
            self.give_up(term);
        }
    }

    /// Proposes again, in order, what raft has refused before.
    pub(super) fn retry(&mut self) {
        let Some(reign) = self.reign_mut().filter(|reign| !reign.waiting.is_empty()) else { return };
        let mut waiting = std::mem::take(&mut reign.waiting);
        while let Some(oldest) = waiting.pop() {
            if self.append_data(&oldest.data) {
                self.answer_last(oldest.done);
                continue;
            }
            waiting.put_back(oldest);
            if let Some(reign) = self.reign_mut() {
                reign.waiting = waiting;
            }
            return;
        }
    }

    /// A proposal of `term` was refused because there was no room. Nothing that was evaluated after it may be accepted, so the leader steps
    /// down.
    pub fn give_up(&mut self, term: u64) {
        if !self.leads(term) {
            return;
        }
        tracing::warn!(region = %RegionId(self.region_id()), term = %Term(term), "a proposal of this term was rejected; stepping down");
        metrics::counter!("braid_raft_gave_up_total").increment(1);
        self.handle.0.refused_term.fetch_max(term, Ordering::AcqRel);
        if let Some(reign) = self.reign_mut() {
            drop(std::mem::take(&mut reign.waiting));
        }
        self.raw.raft.become_follower(term, raft::INVALID_ID);
    }

    /// Whether the region is frozen, or a freeze is under way. This checks what is applied, not what the worker has heard of it, because
    /// proposers are told before the worker.
    pub(super) fn is_freezing(&self) -> bool {
        let freeze = self.reign().map_or(0, |reign| reign.freeze());
        self.handle.applied_index() < freeze || self.handle.frozen().is_some()
    }

    fn append_data(&mut self, data: &Bytes) -> bool {
        let appended = self.append(Entry { data: data.clone(), ..Entry::default() });
        if appended {
            self.told_with_entries();
        }
        appended
    }

    /// Appends one of the host's own entries. Returns false if raft refuses it.
    pub(super) fn append_admin(&mut self, admin: &Admin) -> bool {
        let (context, data) = admin.encode();
        self.append(Entry { context, data, ..Entry::default() })
    }

    /// Appends to the raft log. Returns false if raft refuses the entry now.
    pub(super) fn append(&mut self, entry: Entry) -> bool {
        let mut message = Message { from: self.peer_id(), entries: vec![entry].into(), ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        self.raw.raft.step(message).is_ok()
    }

    /// Calls `done` with the outcome of the entry that was appended last.
    pub(super) fn answer_last(&mut self, done: Done) {
        let raft = &self.raw.raft;
        self.proposals.appended(raft.raft_log.last_index(), raft.term, done);
    }
}
