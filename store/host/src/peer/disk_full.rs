//! Followers whose disk runs short. Such a follower falls behind while its region can do without it, and so keeps its reserve for what
//! frees space. It takes every entry that the region needs it for: otherwise one put could block the deletes and changes of peers behind
//! it.

use braid_proto::pb::Shortage;
use raft::eraftpb::{Entry, Message};

use super::{PeerContext, RaftPeer};
use crate::liveness::store_liveness::MonotonicTime;

/// A raft snapshot of this size fits into the reserve of a follower that takes no puts.
const SMALL_SNAPSHOT_BYTES: u64 = 32 << 20;

impl RaftPeer {
    /// Cuts an append before the first entry that there is no room for. `None`: that is its first one. Raft sends them again, as if they
    /// were lost.
    pub(super) fn limit_to_disk_space(
        &self,
        mut message: Message,
        now: MonotonicTime,
        env: &PeerContext,
    ) -> Option<Message> {
        if message.entries.is_empty() {
            return Some(message);
        }
        let own = env.support.disk_space().allowance().shortage;
        if own < Shortage::ReplicatedPuts {
            return Some(message);
        }
        let Some((others, machine)) = env.support.others_shortage(&self.members.peers, now).zip(self.machine()) else {
            return Some(message);
        };
        let is_taken = |entry: &&Entry| {
            let is_data = entry.context.is_empty() && !entry.data.is_empty();
            let is_stored = self.raw.raft.raft_log.last_index() >= entry.index;
            let is_needed = others >= Shortage::ReplicatedPuts && entry.index > message.commit;
            !is_data || is_stored || is_needed || own < Shortage::Deletes && !machine.grows_data(&entry.data)
        };
        let taken = message.entries.iter().take_while(is_taken).count();
        message.entries.truncate(taken);
        (taken > 0).then_some(message)
    }

    /// Whether a follower has no room for the log that it lacks, but would have for the region as it is now. Without a raft snapshot, it
    /// would never get to the deletes at the end of that log.
    pub(super) fn prefers_snapshot(&self, now: MonotonicTime, env: &PeerContext) -> bool {
        let raft = &self.raw.raft;
        let in_log = raft.store().truncated()..raft.raft_log.applied;
        let is_stuck = self.members.others(self.peer_id()).any(|peer| {
            raft.prs().get(peer.id).is_some_and(|progress| in_log.contains(&progress.matched))
                && env.support.shortage_of(peer.store_id, now) == Some(Shortage::ReplicatedPuts)
        });
        is_stuck && self.machine().is_some_and(|machine| machine.approximate_size().0 <= SMALL_SNAPSHOT_BYTES)
    }
}
