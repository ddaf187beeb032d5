//! The one meaning of "caught up": a peer has said that it has installed its raft snapshot and applied nearly all of the log. Reports,
//! promotions and leader transfers all use it.

use raft::ProgressState;
use raft::eraftpb::Message;

use super::RaftPeer;
use crate::meta::INITIAL_INDEX;

/// Entries that a peer may be behind.
pub(super) const LAG_MAX: u64 = 256;
/// Unacknowledged appends to a follower that is behind, when each append is full. Both raft workers handle all of them in one pass, while
/// other regions wait.
const INFLIGHT_BEHIND_MAX: usize = 4;

/// How far a peer has applied the log, according to its last heartbeat response.
#[derive(Clone, Copy, Default)]
pub(super) struct ApplyProgress {
    pub index: u64,
    /// Committed entries after `index` when the response arrived.
    lag: u64,
}

impl ApplyProgress {
    pub fn of(response: &Message, committed: u64) -> Self {
        Self { index: response.index, lag: committed.saturating_sub(response.index) }
    }
}

impl RaftPeer {
    /// Whether this peer leads, and knows that peer `id` has caught up.
    pub(super) fn is_caught_up(&self, id: u64) -> bool {
        let (Some(leader_state), Some(progress)) = (self.leader_state(), self.raw.raft.prs().get(id)) else {
            return false;
        };
        let has_applied = |applied: ApplyProgress| {
            applied.lag <= LAG_MAX && applied.index >= leader_state.snapshot_backoff.last_index(id).max(INITIAL_INDEX)
        };
        // Probing does not count against it: after a snapshot that included the last entry, raft probes until there is another one.
        let has_log = progress.matched > 0 && progress.state != ProgressState::Snapshot && !self.lacks_log(id);
        id == self.peer_id() || has_log && leader_state.last_contact(id).applied.is_some_and(has_applied)
    }

    pub(super) fn lacks_log(&self, id: u64) -> bool {
        self.matched(id).unwrap_or(0) + LAG_MAX < self.raw.raft.raft_log.last_index()
    }

    /// Sends a backlog in small portions.
    ///
    /// A window that shrinks forgets its oldest appends. They may be lost, and raft frees only one slot per heartbeat response, so an
    /// overfull window would block the follower for hundreds of heartbeats. Probing instead would resend them to one that is only slow.
    pub(super) fn limit_inflight(&mut self) {
        for peer in &self.members.peers {
            let most = if self.lacks_log(peer.id) { INFLIGHT_BEHIND_MAX } else { self.raw.raft.max_inflight };
            let Some(progress) = self.raw.raft.mut_prs().get_mut(peer.id) else { continue };
            while progress.ins.count() > most {
                progress.ins.free_first_one();
            }
            progress.ins.set_cap(most);
        }
    }
}
