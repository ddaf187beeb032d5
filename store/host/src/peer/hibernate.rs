//! Sleeping peers, to which nothing happens at all.
//!
//! ```text
//!  leader    busy ──── every follower caught up ───► rests ──── quiet for a while ───► asleep
//!  follower  awake ─── its leader's store is promised support, quiet for a while ───► asleep
//! ```
//!
//! Sleep relies on support between stores, not on heartbeats. While a store is promised support, its leaders cannot be replaced. While it
//! holds support, its leaders need not ask. So a peer is woken by everything that affects this (`worker/ticks.rs`): a message, a proposal,
//! a command, or a note from this host's threads; for a leader also by every change in the support held from a store of its region; for a
//! follower by the end of the promise to its leader's store, including a restart of that store. In case this is incomplete, a patrol wakes
//! every peer once in a long while.
//!
//! A store that is down keeps no peer awake once it has been reported: when it returns, a new period of support begins.

use std::sync::atomic::Ordering;

use raft::StateRole;

use super::tick::HeartbeatMode;
use super::{PeerContext, RaftLeaderState, RaftPeer};
use crate::liveness::store_liveness::{MonotonicTime, SupportStatus};
use crate::log::peer_storage::SnapshotSlot;
use crate::log::retention::TruncateReason;

impl RaftPeer {
    /// Whether nothing will happen to this peer unless something wakes it. `support_statuses` is what the worker will compare the stores
    /// with at its next check; a change until then wakes the peer.
    pub fn may_hibernate(&mut self, now: MonotonicTime, env: &PeerContext, support_statuses: &[SupportStatus]) -> bool {
        if self.members.is_destroying() {
            return true;
        }
        if !self.clock.is_quiet() || self.has_pending_work() || self.is_busy() {
            return false;
        }
        if !self.is_initialised() {
            return true;
        }
        match self.raw.raft.state {
            StateRole::Leader => self.leader_may_hibernate(now, env),
            StateRole::Follower => self.follower_may_hibernate(now, env, support_statuses),
            StateRole::Candidate | StateRole::PreCandidate => false,
        }
    }

    /// Whether something has begun that other peers or threads have to finish.
    fn has_pending_work(&self) -> bool {
        let is_unsettled =
            |leader_state: &RaftLeaderState| !leader_state.is_announced() || leader_state.has_range_change();
        self.transfer.is_some()
            || self.snapshot_install.is_some()
            || self.apply_bytes > 0
            || self.leader_state.as_deref().is_some_and(is_unsettled)
            || (self.is_leader() && (self.members.is_joint() || self.members.has_removal_retries()))
            || !matches!(*self.raw.store().snapshots.borrow(), SnapshotSlot::Idle)
    }

    fn leader_may_hibernate(&mut self, now: MonotonicTime, env: &PeerContext) -> bool {
        if self.heartbeat_mode(now, env) != HeartbeatMode::Idle {
            return false;
        }
        self.report_down_peers(now, env);
        self.report_catching_up(now, env);
        let down = self.handle.0.down_peers.load_full();
        let reported = |id: u64| self.is_unresponsive(id, now, env) == down.contains(&id);
        if !self.members.peers.iter().all(|peer| reported(peer.id)) {
            return false;
        }
        // The log of a sleeping peer is not checked.
        self.maybe_truncate_log(now, env, TruncateReason::Periodic);
        !self.is_busy()
    }

    fn follower_may_hibernate(
        &self,
        now: MonotonicTime,
        env: &PeerContext,
        support_statuses: &[SupportStatus],
    ) -> bool {
        let raft = &self.raw.raft;
        let Some(followed) = self.guard.followed() else { return false };
        let standing = support_statuses.iter().find(|standing| standing.host == followed.host);
        (followed.peer, followed.term) == (raft.leader_id, raft.term)
            && standing.is_some_and(|standing| standing.promised == Some(followed.incarnation))
            && env.support.promised(followed.host, followed.incarnation, now)
    }

    /// Falls asleep: releases memory that is only needed for work.
    pub fn hibernate(&mut self, env: &PeerContext) {
        let applied = self.applied();
        self.raw.mut_store().trim_cache(applied, true);
        self.raw.raft.maybe_free_inflight_buffers();
        self.raw.raft.raft_log.unstable.entries.shrink_to_fit();
        self.proposals.shrink();
        if !self.is_leader() {
            // As if the peer had stayed awake: when the promise ends, only the random part of the timeout is left.
            let elapsed = &mut self.raw.raft.election_elapsed;
            *elapsed = (*elapsed).max(env.timing.election_ticks.saturating_sub(1));
        }
        self.handle.0.is_hibernating.store(true, Ordering::Release);
    }

    pub fn wake(&mut self, now: MonotonicTime) {
        self.handle.0.is_hibernating.store(false, Ordering::Release);
        if self.is_leader() {
            // No peer has answered because none was asked. So neither the quorum check nor the report of unresponsive peers may count the
            // time asleep. Peers that were unresponsive before still are.
            self.raw.raft.election_elapsed = 0;
            if let Some(leader_state) = &mut self.leader_state {
                leader_state.reset_contact_times(&self.handle.0.down_peers.load(), now);
            }
        }
    }

    /// Whether a change affects this peer: in the support `held` from `host`, or in the support `promised` to it.
    pub fn depends_on_support(&self, host: u64, held: bool, promised: bool) -> bool {
        if self.is_leader() {
            return held && self.members.peers.iter().any(|peer| peer.store_id == host);
        }
        promised && self.guard.followed().is_some_and(|followed| followed.host == host)
    }
}
