//! How followers learn what is committed.
//!
//! raft would send a message as soon as anything is committed, and every follower would answer it. That doubles the number of messages that
//! the entries themselves need. Here the commit index rides with the region's next entries, or with its next heartbeat (`clock`). It is
//! sent by itself only after entries that change the region, after a tick without any commit, and in the placement group.
//!
//! No request waits for that: the leader answers, and a follower whose readers need more asks for it.

use super::Peer;

/// The last commit index that followers were told.
pub(super) struct ToldCommit {
    index: u64,
    /// Something other than data was committed since. Every peer must apply that soon: until then, the child of a split has no keys, or
    /// the source of a merge is not served.
    pub is_urgent: bool,
}

impl ToldCommit {
    /// Entries are being sent to all followers, and with them this commit index.
    pub fn with_entries(committed: u64) -> Self {
        Self { index: committed, is_urgent: false }
    }
}

impl Peer {
    /// Whether this peer leads, and has committed more than it has sent word of.
    fn has_untold(&self) -> bool {
        let somebody_hears = self.members.peers.len() > 1 && !self.members.is_condemned();
        somebody_hears && self.reign().is_some_and(|reign| reign.told.index < self.raw.raft.raft_log.committed)
    }

    /// Entries are being sent to all followers.
    pub(super) fn told_with_entries(&mut self) {
        let committed = self.raw.raft.raft_log.committed;
        if let Some(reign) = self.reign_mut() {
            reign.told = ToldCommit::with_entries(committed);
        }
    }

    /// Tells followers what is committed, unless entries have done so.
    pub fn tell(&mut self) {
        if self.has_untold() {
            self.raw.raft.bcast_append();
            self.told_with_entries();
        }
    }

    /// The same, if it cannot wait.
    pub(super) fn tell_if_urgent(&mut self) {
        if self.reign().is_some_and(|reign| reign.told.is_urgent) {
            self.tell();
        }
    }
}
