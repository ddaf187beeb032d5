//! How followers learn what is committed.
//!
//! raft would send a message as soon as anything is committed, and every follower would answer it. That doubles the number of messages that
//! the entries themselves need. Here the commit index rides with the region's next entries, or with its next heartbeat (`tick`). It is
//! sent by itself only after entries that change the region, after a tick without any commit, and in the placement group.
//!
//! No request waits for that: the leader answers, and a follower whose readers need more asks for it.

use super::RaftPeer;

/// The last commit index that followers were told.
pub(super) struct NotifiedCommit {
    index: u64,
    /// Something other than data was committed since. Every peer must apply that soon: until then, the child of a split has no keys, or
    /// the source of a merge is not served.
    pub is_urgent: bool,
}

impl NotifiedCommit {
    /// Entries are being sent to all followers, and with them this commit index.
    pub fn with_entries(committed: u64) -> Self {
        Self { index: committed, is_urgent: false }
    }
}

impl RaftPeer {
    /// Whether this peer leads, and has committed more than it has sent word of.
    fn has_unsent_commit(&self) -> bool {
        let somebody_hears = self.members.peers.len() > 1 && !self.members.is_destroying();
        somebody_hears
            && self
                .leader_state()
                .is_some_and(|leader_state| leader_state.notified_commit.index < self.raw.raft.raft_log.committed)
    }

    /// Entries are being sent to all followers.
    pub(super) fn mark_commit_sent(&mut self) {
        let committed = self.raw.raft.raft_log.committed;
        if let Some(leader_state) = self.leader_state_mut() {
            leader_state.notified_commit = NotifiedCommit::with_entries(committed);
        }
    }

    /// Tells followers what is committed, unless entries have done so.
    pub fn notify_commit(&mut self) {
        if self.has_unsent_commit() {
            self.raw.raft.bcast_append();
            self.mark_commit_sent();
        }
    }

    /// The same, if it cannot wait.
    pub(super) fn notify_commit_if_urgent(&mut self) {
        if self.leader_state().is_some_and(|leader_state| leader_state.notified_commit.is_urgent) {
            self.notify_commit();
        }
    }
}
