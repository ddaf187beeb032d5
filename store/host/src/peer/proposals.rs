//! Proposals made here whose outcome is still open. Pure.
//!
//! ```text
//!  propose ──► appended (index, term) ──► committed entry at that index: same term → Applied, else Dropped
//!     │                                   committed entry of a higher term below it: Dropped (it cannot win anywhere)
//!     └► refused while still leader ──► waiting, proposed again unchanged before anything later (rule O3)
//! ```
//!
//! If an entry was overwritten here, its outcome is still open: another replica may have it and still win. Only a committed entry decides.
//! A waiting proposal has never left the leader, so it ends with the leader's term.

use std::collections::VecDeque;

use bytes::Bytes;
use raft::eraftpb::Entry;

use crate::{ProposalCallback, ProposalOutcome};

/// Bytes of proposals that may wait for the log to move on.
pub const WAITING_BYTES_MAX: usize = 16 << 20;

/// Proposals of one peer that are in its log, in order of (term, index).
#[derive(Default)]
pub struct ProposalQueue(VecDeque<AppendedProposal>);

struct AppendedProposal {
    index: u64,
    term: u64,
    done: ProposalCallback,
}

impl ProposalQueue {
    /// The proposal is in the log here.
    pub fn appended(&mut self, index: u64, term: u64, done: ProposalCallback) {
        self.0.push_back(AppendedProposal { index, term, done });
    }

    /// Whether no outcome is open.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Frees memory that is not needed now.
    pub fn shrink(&mut self) {
        self.0.shrink_to_fit();
    }

    /// `entries` are committed, in order. Returns the callbacks for proposals among them, to be called once they are applied. Calls those
    /// of lost proposals at once.
    pub fn committed(&mut self, entries: &[Entry]) -> Vec<(u64, ProposalCallback)> {
        let mut applied = Vec::new();
        for entry in entries {
            while let Some(front) = self.0.front() {
                let older = front.term < entry.term;
                if !older && (front.term > entry.term || front.index > entry.index) {
                    break;
                }
                let front = self.0.pop_front().expect("just seen");
                if front.term == entry.term && front.index == entry.index {
                    applied.push((front.index, front.done));
                } else {
                    (front.done)(ProposalOutcome::Dropped);
                }
            }
        }
        applied
    }

    /// A raft snapshot has replaced the log up to `index`, whose entry has `term`. The outcome of proposals up to there is unknown. Later
    /// ones of an earlier term are lost.
    pub fn on_snapshot(&mut self, index: u64, term: u64) {
        for pending in std::mem::take(&mut self.0) {
            if pending.index <= index {
                (pending.done)(ProposalOutcome::Unknown);
            } else if pending.term < term {
                (pending.done)(ProposalOutcome::Dropped);
            } else {
                self.0.push_back(pending);
            }
        }
    }

    /// The peer is removed: proposals that are in the log may still succeed.
    pub fn abandon(&mut self) {
        for pending in self.0.drain(..) {
            (pending.done)(ProposalOutcome::Unknown);
        }
    }
}

pub struct WaitingProposal {
    /// The kind of one of the host's own entries. Empty for a data entry.
    pub context: Bytes,
    pub data: Bytes,
    pub done: ProposalCallback,
}

/// Proposals that raft has not accepted yet, in order. Those that are still waiting when this is dropped certainly never happen, and are
/// reported as such.
#[derive(Default)]
pub struct WaitingProposals {
    proposals: VecDeque<WaitingProposal>,
    bytes: usize,
}

impl WaitingProposals {
    /// Keeps a proposal for later. Returns it if too much is waiting already.
    pub fn push(&mut self, proposal: WaitingProposal) -> Result<(), WaitingProposal> {
        if self.bytes + proposal.data.len() > WAITING_BYTES_MAX && !self.is_empty() {
            return Err(proposal);
        }
        self.bytes += proposal.data.len();
        self.proposals.push_back(proposal);
        Ok(())
    }

    /// Takes the oldest proposal.
    pub fn pop(&mut self) -> Option<WaitingProposal> {
        let oldest = self.proposals.pop_front()?;
        self.bytes -= oldest.data.len();
        Some(oldest)
    }

    /// Puts the oldest proposal back in front.
    pub fn put_back(&mut self, oldest: WaitingProposal) {
        self.bytes += oldest.data.len();
        self.proposals.push_front(oldest);
    }

    pub fn is_empty(&self) -> bool {
        self.proposals.is_empty()
    }
}

impl Drop for WaitingProposals {
    fn drop(&mut self) {
        for proposal in self.proposals.drain(..) {
            (proposal.done)(ProposalOutcome::Dropped);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    type Seen = Arc<Mutex<Vec<(u64, ProposalOutcome)>>>;

    fn done(seen: &Seen, name: u64) -> ProposalCallback {
        let seen = Arc::clone(seen);
        Box::new(move |outcome| seen.lock().push((name, outcome)))
    }

    fn committed(proposals: &mut ProposalQueue, entries: &[(u64, u64)]) {
        let entries: Vec<Entry> =
            entries.iter().map(|&(index, term)| Entry { index, term, ..Default::default() }).collect();
        for (_, done) in proposals.committed(&entries) {
            done(ProposalOutcome::Applied);
        }
    }

    #[test]
    fn the_term_at_its_index_decides() {
        let seen = Seen::default();
        let mut proposals = ProposalQueue::default();
        for index in 7..11 {
            proposals.appended(index, 3, done(&seen, index));
        }
        committed(&mut proposals, &[(6, 3), (7, 3), (8, 3)]);
        assert_eq!(*seen.lock(), [(7, ProposalOutcome::Applied), (8, ProposalOutcome::Applied)]);
        // Another leader got index 9; 10 cannot win anywhere any more, although nothing is committed there yet.
        committed(&mut proposals, &[(9, 4)]);
        assert_eq!(seen.lock()[2..], [(9, ProposalOutcome::Dropped), (10, ProposalOutcome::Dropped)]);
        assert!(proposals.is_empty());
    }

    #[test]
    fn proposals_at_reused_indexes_are_matched_by_term() {
        let seen = Seen::default();
        let mut proposals = ProposalQueue::default();
        proposals.appended(10, 3, done(&seen, 1));
        proposals.appended(8, 5, done(&seen, 2));
        committed(&mut proposals, &[(6, 3)]);
        assert!(seen.lock().is_empty());
        committed(&mut proposals, &[(7, 5), (8, 5)]);
        assert_eq!(*seen.lock(), [(1, ProposalOutcome::Dropped), (2, ProposalOutcome::Applied)]);
    }

    #[test]
    fn snapshots_and_the_end_of_a_peer_answer_unknown_but_never_for_what_was_not_in_the_log() {
        let seen = Seen::default();
        let mut proposals = ProposalQueue::default();
        proposals.appended(8, 3, done(&seen, 8));
        proposals.appended(12, 3, done(&seen, 12));
        let mut waiting = WaitingProposals::default();
        assert!(
            waiting.push(WaitingProposal { context: Bytes::new(), data: Bytes::new(), done: done(&seen, 99) }).is_ok()
        );
        proposals.on_snapshot(10, 3);
        assert_eq!(*seen.lock(), [(8, ProposalOutcome::Unknown)]);
        drop(waiting);
        proposals.abandon();
        assert_eq!(seen.lock()[1..], [(99, ProposalOutcome::Dropped), (12, ProposalOutcome::Unknown)]);
    }

    #[test]
    fn a_snapshot_of_a_later_term_ends_the_proposals_above_it() {
        let seen = Seen::default();
        let mut proposals = ProposalQueue::default();
        proposals.appended(10, 3, done(&seen, 10));
        proposals.appended(11, 3, done(&seen, 11));
        proposals.on_snapshot(10, 4);
        assert_eq!(*seen.lock(), [(10, ProposalOutcome::Unknown), (11, ProposalOutcome::Dropped)]);
    }

    #[test]
    fn waiting_is_bounded_and_keeps_its_order() {
        let mut waiting = WaitingProposals::default();
        let proposal =
            |bytes| WaitingProposal { context: Bytes::new(), data: vec![0; bytes].into(), done: Box::new(|_| ()) };
        assert!(waiting.push(proposal(WAITING_BYTES_MAX)).is_ok());
        assert!(waiting.push(proposal(1)).is_err());
        let first = waiting.pop().unwrap();
        assert!(waiting.push(proposal(1)).is_ok());
        waiting.put_back(first);
        assert_eq!(waiting.pop().unwrap().data.len(), WAITING_BYTES_MAX);
        assert_eq!(waiting.pop().unwrap().data.len(), 1);
    }
}
