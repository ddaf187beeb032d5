//! The state that a peer has only while it leads. It begins and ends with the term. Dropping it rejects all proposals that did not get into
//! the log, and answers all questions whether the peer leads.
//!
//! raft may have lost or gained leadership before the next pass notices it (`role`). In between, no leadership can be used.

use raft::eraftpb::Entry;

use super::RaftPeer;
use super::catch_up::ApplyProgress;
use super::commit_notify::NotifiedCommit;
use super::snapshot_backoff::SnapshotBackoff;
use crate::liveness::leader_quorum::LeaderQuorum;
use crate::liveness::store_liveness::MonotonicTime;
use crate::peer::proposals::WaitingProposals;
use crate::read_index::ReadIndexQueue;

/// One term of a leader.
pub(super) struct RaftLeaderState {
    pub term: u64,
    /// Void for the rest of the term once another peer has been told to take over (rule O7).
    pub quorum: LeaderQuorum,
    pub reads: ReadIndexQueue,
    pub waiting: WaitingProposals,
    pub notified_commit: NotifiedCommit,
    /// Attempts to send raft snapshots to followers.
    pub snapshot_backoff: SnapshotBackoff,
    /// The progress of the host's snapshots when this region last sent one, or waited for its turn.
    pub copied: u64,
    /// Highest index for which truncating the log was proposed.
    pub truncates_to: u64,
    /// Send heartbeats with the next tick, even if the leader rests.
    pub heartbeat_due: bool,
    /// An entry of the term has been passed to the apply thread, together with the information that this peer leads.
    announced: bool,
    /// A split or a freeze that was proposed and is not over.
    range_change: Option<PendingRangeChange>,
    last_contact: Vec<(u64, FollowerContact)>,
}

/// What the leader has last heard of a peer.
#[derive(Clone, Copy, Default)]
pub(super) struct FollowerContact {
    pub at: MonotonicTime,
    /// The configuration that it uses.
    pub conf_ver: u64,
    pub applied: Option<ApplyProgress>,
}

struct PendingRangeChange {
    index: u64,
    freezes: bool,
}

impl RaftLeaderState {
    /// The term begins, with `peers`, which count as heard. Followers learn that everything up to `committed` is committed with the first
    /// entry of the term.
    pub fn new(quorum: LeaderQuorum, peers: impl Iterator<Item = u64>, committed: u64, now: MonotonicTime) -> Self {
        Self {
            term: quorum.term,
            quorum,
            reads: ReadIndexQueue::default(),
            waiting: WaitingProposals::default(),
            notified_commit: NotifiedCommit::with_entries(committed),
            snapshot_backoff: SnapshotBackoff::default(),
            copied: 0,
            truncates_to: 0,
            heartbeat_due: false,
            announced: false,
            range_change: None,
            last_contact: peers.map(|peer| (peer, FollowerContact { at: now, ..FollowerContact::default() })).collect(),
        }
    }

    /// Returns the term if the state machine has to be told of it with `entries`. That happens once, with the first entry of the term.
    pub fn announce(&mut self, entries: &[Entry]) -> Option<u64> {
        let begins = !self.announced && entries.iter().any(|entry| entry.term == self.term);
        self.announced |= begins;
        begins.then_some(self.term)
    }

    /// Whether the state machine has been told.
    pub fn is_announced(&self) -> bool {
        self.announced
    }

    /// A split or a freeze has this index. Until it is over, no round confirms the leader (rule S2).
    pub fn begin_range_change(&mut self, index: u64, freezes: bool) {
        self.range_change = Some(PendingRangeChange { index, freezes });
        self.quorum.has_range_change = true;
    }

    /// Splits and freezes up to `index` were applied or rejected. Returns whether rounds count again.
    pub fn end_range_change(&mut self, index: u64) -> bool {
        self.range_change.take_if(|reshaping| reshaping.index <= index).is_some()
            && std::mem::take(&mut self.quorum.has_range_change)
    }

    /// Whether a split or a freeze is under way.
    pub fn has_range_change(&self) -> bool {
        self.range_change.is_some()
    }

    /// Index of the freeze under way; 0 if there is none.
    pub fn freeze(&self) -> u64 {
        self.range_change.as_ref().filter(|reshaping| reshaping.freezes).map_or(0, |reshaping| reshaping.index)
    }

    /// `peer` has sent a message.
    pub fn record_contact(&mut self, peer: u64, contact: FollowerContact) {
        match self.last_contact.iter_mut().find(|(known, _)| *known == peer) {
            Some((_, heard)) => *heard = FollowerContact { applied: contact.applied.or(heard.applied), ..contact },
            None => self.last_contact.push((peer, contact)),
        }
    }

    pub fn last_contact(&self, peer: u64) -> FollowerContact {
        self.last_contact.iter().find(|(known, _)| *known == peer).map(|(_, heard)| *heard).unwrap_or_default()
    }

    /// The region now has these peers. New ones count as heard.
    pub fn set_peers(&mut self, peers: impl Iterator<Item = u64> + Clone, now: MonotonicTime) {
        self.last_contact.retain(|(known, _)| peers.clone().any(|peer| peer == *known));
        for peer in peers {
            if !self.last_contact.iter().any(|(known, _)| *known == peer) {
                self.last_contact.push((peer, FollowerContact { at: now, ..FollowerContact::default() }));
            }
        }
    }

    /// The leader has slept and sent nothing, so no peer had to answer. All except those that were already `down` count as heard.
    pub fn reset_contact_times(&mut self, down: &[u64], now: MonotonicTime) {
        for (_, heard) in self.last_contact.iter_mut().filter(|(peer, _)| !down.contains(peer)) {
            heard.at = now;
        }
    }
}

impl RaftPeer {
    pub(super) fn leader_state(&self) -> Option<&RaftLeaderState> {
        self.leader_state.as_deref().filter(|leader_state| self.leads(leader_state.term))
    }

    pub(super) fn leader_state_mut(&mut self) -> Option<&mut RaftLeaderState> {
        let lasts = self.leader_state().is_some();
        self.leader_state.as_deref_mut().filter(|_| lasts)
    }

    /// Whether a split or a freeze is under way, or proposals wait for the log. Nothing else may begin then.
    pub(super) fn has_blocking_proposals(&self) -> bool {
        self.leader_state()
            .is_some_and(|leader_state| leader_state.has_range_change() || !leader_state.waiting.is_empty())
    }
}
