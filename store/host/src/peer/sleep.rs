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

use super::clock::Pace;
use super::{Env, Peer, Reign};
use crate::gc::Need;
use crate::storage::SnapshotSlot;
use crate::support::{MonotonicTime, Standing};

impl Peer {
    /// Whether nothing will happen to this peer unless something wakes it. `standings` is what the worker will compare the stores with at
    /// its next check; a change until then wakes the peer.
    pub fn may_sleep(&mut self, now: MonotonicTime, env: &Env, standings: &[Standing]) -> bool {
        if self.members.is_condemned() {
            return true;
        }
        if !self.clock.is_quiet() || self.is_under_way() || self.is_busy() {
            return false;
        }
        if !self.is_initialised() {
            return true;
        }
        match self.raw.raft.state {
            StateRole::Leader => self.leader_may_sleep(now, env),
            StateRole::Follower => self.follower_may_sleep(now, env, standings),
            StateRole::Candidate | StateRole::PreCandidate => false,
        }
    }

    /// Whether something has begun that other peers or threads have to finish.
    fn is_under_way(&self) -> bool {
        let reigns = |reign: &Reign| !reign.is_announced() || reign.is_reshaping();
        self.transfer.is_some()
            || self.arrival.is_some()
            || self.apply_bytes > 0
            || self.reign.as_deref().is_some_and(reigns)
            || (self.is_leader() && (self.members.is_joint() || self.members.has_farewells()))
            || !matches!(*self.raw.store().snapshots.borrow(), SnapshotSlot::Idle)
    }

    fn leader_may_sleep(&mut self, now: MonotonicTime, env: &Env) -> bool {
        if self.pace(now, env) != Pace::Rests {
            return false;
        }
        self.report_down_peers(now, env);
        self.report_catching_up(now, env);
        let down = self.handle.0.down_peers.load_full();
        let reported = |id: u64| self.is_silent(id, now, env) == down.contains(&id);
        if !self.members.peers.iter().all(|peer| reported(peer.id)) {
            return false;
        }
        // The log of a sleeping peer is not checked.
        self.consider_gc(now, env, Need::Usual);
        !self.is_busy()
    }

    fn follower_may_sleep(&self, now: MonotonicTime, env: &Env, standings: &[Standing]) -> bool {
        let raft = &self.raw.raft;
        let Some(followed) = self.guard.followed() else { return false };
        let standing = standings.iter().find(|standing| standing.host == followed.host);
        (followed.peer, followed.term) == (raft.leader_id, raft.term)
            && standing.is_some_and(|standing| standing.promised == Some(followed.incarnation))
            && env.support.promised(followed.host, followed.incarnation, now)
    }

    /// Falls asleep: releases memory that is only needed for work.
    pub fn sleep(&mut self, env: &Env) {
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
        self.handle.0.asleep.store(true, Ordering::Release);
    }

    pub fn wake(&mut self, now: MonotonicTime) {
        self.handle.0.asleep.store(false, Ordering::Release);
        if self.is_leader() {
            // No peer has answered because none was asked. So neither the quorum check nor the report of silent peers may count the time
            // asleep. Peers that were silent before still are.
            self.raw.raft.election_elapsed = 0;
            if let Some(reign) = &mut self.reign {
                reign.forgive_silence(&self.handle.0.down_peers.load(), now);
            }
        }
    }

    /// Whether a change affects this peer: in the support `held` from `host`, or in the support `promised` to it.
    pub fn leans_on(&self, host: u64, held: bool, promised: bool) -> bool {
        if self.is_leader() {
            return held && self.members.peers.iter().any(|peer| peer.store_id == host);
        }
        promised && self.guard.followed().is_some_and(|followed| followed.host == host)
    }
}
