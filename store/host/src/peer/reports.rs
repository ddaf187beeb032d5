//! What is published about a region's peers: which are unresponsive, which have not caught up, and whether there is a leader.

use std::sync::atomic::Ordering;

use arc_swap::ArcSwap;

use super::{PeerContext, RaftPeer};
use crate::liveness::store_liveness::MonotonicTime;
use crate::log::peer_storage::SnapshotSlot;
use crate::peer_handle::listed;

impl RaftPeer {
    /// Whether the store of peer `id` does not support this one. As far as is known, messages do not reach it.
    pub(super) fn is_unresponsive(&self, id: u64, now: MonotonicTime, env: &PeerContext) -> bool {
        let peer = self.members.peers.iter().find(|peer| peer.id == id);
        peer.is_some_and(|peer| peer.store_id != env.host_id && !env.support.holds(peer.store_id, now))
    }

    /// Whether peer `id` is reported as down, and its store is unresponsive too. One that only installs a raft snapshot is not away.
    pub(super) fn is_down_and_unresponsive(&self, id: u64, now: MonotonicTime, env: &PeerContext) -> bool {
        self.handle.0.down_peers.load().contains(&id) && self.is_unresponsive(id, now, env)
    }

    /// Publishes which peers have been unresponsive for a long time.
    pub(super) fn report_down_peers(&self, now: MonotonicTime, env: &PeerContext) {
        let Some(leader_state) = self.leader_state() else { return };
        let silent = |peer: &u64| now.since(leader_state.last_contact(*peer).at) >= env.timing.peer_down;
        let others = self.members.others(self.peer_id()).map(|peer| peer.id);
        publish(&self.handle.0.down_peers, others.filter(silent).collect());
    }

    /// Publishes which peers have not caught up, unless they are reported as down, and whether they make progress.
    pub(super) fn report_catching_up(&mut self, now: MonotonicTime, env: &PeerContext) {
        let others = self.members.others(self.peer_id()).map(|peer| peer.id);
        let behind: Vec<u64> =
            others.filter(|id| !self.is_caught_up(*id) && !self.is_down_and_unresponsive(*id, now, env)).collect();
        let (is_copying, is_queued) = match *self.raw.store().snapshots.borrow() {
            SnapshotSlot::Generating | SnapshotSlot::Sending(..) => (true, false),
            SnapshotSlot::Wanted(_) => (false, true),
            _ => (false, false),
        };
        let Some(leader_state) = self.leader_state_mut() else { return };
        if is_copying || is_queued {
            leader_state.copied = env.snapshot_sends.progress.load(Ordering::Relaxed);
        }
        let applied: u64 = behind.iter().filter_map(|id| Some(leader_state.last_contact(*id).applied?.index)).sum();
        // 0 stands for a version that reports no progress.
        let progress = 1 + leader_state.copied + applied;
        self.handle.0.catch_up_progress.store(progress, Ordering::Release);
        self.handle.0.is_copying.store(is_copying, Ordering::Release);
        publish(&self.handle.0.catching_up, behind);
        self.publish_failed_snapshots();
    }

    /// Records whether a leader is known, and since when none is. After a long time without one, placement is asked about this peer.
    pub(super) fn track_missing_leader(&self, now: MonotonicTime, env: &PeerContext) {
        let shared = &self.handle.0;
        let promised = |host, incarnation| env.support.promised(host, incarnation, now);
        if self.is_leader() {
            shared.leader_heard.store(now.0, Ordering::Release);
            shared.leaderless_since.store(0, Ordering::Release);
        } else if self.raw.raft.leader_id == raft::INVALID_ID || !self.guard.is_bound(promised) {
            _ = shared.leaderless_since.compare_exchange(0, now.0, Ordering::AcqRel, Ordering::Acquire);
        }
    }
}

fn publish(shown: &ArcSwap<Vec<u64>>, peers: Vec<u64>) {
    if **shown.load() != peers {
        shown.store(listed(peers));
    }
}
