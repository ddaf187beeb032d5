//! When a leader has the region's log truncated. [`crate::log::retention`] determines how far.

use super::catch_up::LAG_MAX;
use super::{PeerContext, RaftPeer};
use crate::liveness::store_liveness::MonotonicTime;
use crate::log::peer_storage::SnapshotSlot;
use crate::log::retention::{LogExtent, TruncateReason, compact_index};
use crate::meta::{AdminEntry, Compact};

impl RaftPeer {
    /// Truncates the log if that is worth an entry.
    pub fn maybe_truncate_log(&mut self, now: MonotonicTime, env: &PeerContext, need: TruncateReason) {
        let Some(leader_state) = self.leader_state() else { return };
        if !self.has_applied_own_term() || !leader_state.waiting.is_empty() || self.transfer.is_some() {
            return;
        }
        // Followers of a frozen region that lack a part of its log cannot get a raft snapshot instead.
        if self.is_freezing() {
            return;
        }
        let need = if self.prefers_snapshot(now, env) { TruncateReason::LowSpace } else { need };
        let (proposed, mut span) = (leader_state.truncates_to, self.log_span());
        let needed = self.needed_after_snapshots(now, env).filter(|_| need != TruncateReason::LowSpace);
        span.snapshot = span.snapshot.into_iter().chain(needed).min();
        let Some(index) = compact_index(span, env.log_retention, need) else { return };
        if index <= proposed {
            return;
        }
        let Ok(term) = self.raw.raft.raft_log.term(index) else { return };
        if self.append_admin(&AdminEntry::Compact(Compact { index, term }))
            && let Some(leader_state) = self.leader_state_mut()
        {
            leader_state.truncates_to = index;
        }
    }

    /// A slow copy may take longer than the log is usually kept for. Its receiver would then need the next one, and never catch up. So
    /// all that a receiver lacks is kept until it has caught up, unless it is away or there is no room.
    fn needed_after_snapshots(&mut self, now: MonotonicTime, env: &PeerContext) -> Option<u64> {
        let peers = self.raw.raft.prs().iter().map(|(id, progress)| (*id, progress.matched));
        let present: Vec<(u64, u64)> = peers.filter(|(id, _)| !self.is_down_and_unresponsive(*id, now, env)).collect();
        let nearly_all = self.raw.raft.raft_log.last_index().saturating_sub(LAG_MAX);
        self.leader_state_mut()?.snapshot_backoff.needed_after(&present, nearly_all)
    }

    fn log_span(&self) -> LogExtent {
        let raft = &self.raw.raft;
        let (store, own, last) = (raft.store(), self.peer_id(), raft.raft_log.last_index());
        let others = raft.prs().iter().filter(|(id, _)| **id != own).map(|(_, progress)| progress.matched);
        let snapshot = match &*store.snapshots.borrow() {
            SnapshotSlot::Ready(ready) => Some(ready.snapshot.get_metadata().index),
            // While a snapshot is being made or sent, its index is not known here. It is at least what is truncated now, so nothing more is
            // truncated.
            SnapshotSlot::Generating | SnapshotSlot::Sending(..) => Some(store.truncated()),
            SnapshotSlot::Idle | SnapshotSlot::Wanted(_) | SnapshotSlot::Failed(_) => None,
        };
        LogExtent {
            truncated: store.truncated(),
            applied: raft.raft_log.applied,
            last,
            replicated: others.min().unwrap_or(last),
            bytes: store.bytes(),
            snapshot,
        }
    }
}
