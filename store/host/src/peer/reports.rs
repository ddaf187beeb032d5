//! What is published about a region's peers: which are silent, which lack much of the log, and whether there is a leader.

use std::sync::atomic::Ordering;

use arc_swap::ArcSwap;
use raft::{Progress, ProgressState};

use super::{Env, Peer};
use crate::handle::listed;
use crate::storage::SnapshotSlot;
use crate::support::Now;

/// How many entries a peer may lack and still be reported as caught up.
const REPORT_LAG_MAX: u64 = 512;

impl Peer {
    /// Whether the store of peer `id` does not support this one. As far as is known, messages do not reach it.
    pub(super) fn is_silent(&self, id: u64, now: Now, env: &Env) -> bool {
        let peer = self.members.peers.iter().find(|peer| peer.id == id);
        peer.is_some_and(|peer| peer.store_id != env.host_id && !env.support.holds(peer.store_id, now))
    }

    /// Whether peer `id` is reported as down, and its store is silent too. One that only installs a raft snapshot is not away.
    pub(super) fn is_away(&self, id: u64, now: Now, env: &Env) -> bool {
        self.handle.0.down_peers.load().contains(&id) && self.is_silent(id, now, env)
    }

    /// Publishes which peers have been silent for a long time.
    pub(super) fn report_down_peers(&self, now: Now, env: &Env) {
        let Some(reign) = self.reign() else { return };
        let silent = |peer: &u64| now.since(reign.heard(*peer).at) >= env.timing.peer_down;
        let others = self.members.others(self.peer_id()).map(|peer| peer.id);
        publish(&self.handle.0.down_peers, others.filter(silent).collect());
    }

    /// Publishes which peers respond, but lack much of the log, and whether one is getting a raft snapshot.
    pub(super) fn report_catching_up(&self, now: Now, env: &Env) {
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        let lacks = |id: &u64| match raft.prs().get(*id) {
            Some(progress) => lacks_data(progress) || last.saturating_sub(progress.matched) > REPORT_LAG_MAX,
            None => true,
        };
        let others = self.members.others(self.peer_id()).map(|peer| peer.id);
        let lacking = others.filter(|id| !self.is_silent(*id, now, env)).filter(lacks).collect();
        publish(&self.handle.0.catching_up, lacking);
        let is_copying =
            matches!(*self.raw.store().snapshots.borrow(), SnapshotSlot::Generating | SnapshotSlot::Sending(_));
        self.handle.0.is_copying.store(is_copying, Ordering::Release);
        self.publish_failed_snapshots();
    }

    /// Records whether a leader is known, and since when none is. After a long time without one, placement is asked about this peer.
    pub(super) fn mind_leader(&self, now: Now, env: &Env) {
        let shared = &self.handle.0;
        let promised = |host, incarnation| env.support.promised(host, incarnation, now);
        if self.is_leader() {
            shared.leader_heard.store(now.0, Ordering::Release);
            shared.alone_since.store(0, Ordering::Release);
        } else if self.raw.raft.leader_id == raft::INVALID_ID || !self.guard.bound(promised) {
            _ = shared.alone_since.compare_exchange(0, now.0, Ordering::AcqRel, Ordering::Acquire);
        }
    }
}

/// Whether a peer has nothing yet, or waits for a raft snapshot. This does not check whether it is replicating: after a snapshot that
/// included the last entry, it stays in raft's probing state until there is another entry.
pub(super) fn lacks_data(progress: &Progress) -> bool {
    progress.matched == 0 || progress.state == ProgressState::Snapshot
}

fn publish(shown: &ArcSwap<Vec<u64>>, peers: Vec<u64>) {
    if **shown.load() != peers {
        shown.store(listed(peers));
    }
}
