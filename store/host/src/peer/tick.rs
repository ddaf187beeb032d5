//! The ticks of a peer that is awake. A follower counts them against its unresponsive leader; a leader sends heartbeats, less often when
//! there is less to say.

use raft::eraftpb::{Message, MessageType};

use super::{PeerContext, RaftPeer};
use crate::liveness::store_liveness::MonotonicTime;

/// Ticks between two ticks of a resting leader's raft, which counts them to send heartbeats.
const IDLE_TICKS: u64 = 20;
/// The same for a leader that serves, and only waits for followers.
const WAITING_TICKS: u64 = 3;
/// While the stores of a quorum support a leader, silence of its voters counts this many times less. Their answers are late because
/// something is overloaded, and another election would only add to the load.
const QUORUM_SLACK: u64 = 8;
/// Ticks between two checks for peers that lack much of the log, and between two messages that tell removed peers so.
const REPORT_TICKS: u64 = 5;
/// Ticks without any event before a peer falls asleep. A peer that is used now and then stays awake.
const QUIET_TICKS: u64 = 10;
/// Election timeouts for which a peer on an unfit host lets others campaign first. After that it may be the only one with the whole log,
/// so it gets elected and hands over.
const DEFERRED_ELECTIONS: usize = 3;

/// Ticks after its last entry for which a leader expects the next one to do the work of a heartbeat.
const REPLICATING_TICKS: u64 = 9;
/// Ticks between two ticks of its raft meanwhile. With few entries in each region, heartbeats would be a large part of all messages.
const REPLICATING_RAFT_TICKS: u64 = 4 * IDLE_TICKS;

/// How long a peer has been awake, and quiet.
#[derive(Default)]
pub(super) struct TickState {
    /// Ticks so far, without those that the peer has slept through.
    pub ticks: u64,
    /// The tick count when something last happened to the peer.
    last_active: u64,
    /// Ticks in a row for which it has let others campaign first.
    deferred: usize,
    /// The last index of the log at the previous tick as leader, and the tick at which it was new.
    logged: (u64, u64),
    /// The last tick at which no store was unresponsive, or such stores got a heartbeat.
    probed: u64,
}

impl TickState {
    /// Something has happened.
    pub fn mark_active(&mut self) {
        self.last_active = self.ticks;
    }

    /// Whether nothing has happened for a while.
    pub fn is_quiet(&self) -> bool {
        self.ticks - self.last_active >= QUIET_TICKS
    }
}

/// How often a leader sends heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeartbeatMode {
    /// Something is under way, or the leader has not heard from a quorum.
    Busy,
    /// A follower with a reachable store lacks something, or has not been seen since its store began to support this one.
    Waiting,
    /// All followers with reachable stores have everything, and a quorum supports this store.
    Idle,
}

impl RaftPeer {
    /// A tick has passed. `elections` says whether it counts against an unresponsive leader.
    pub fn tick(&mut self, now: MonotonicTime, env: &PeerContext, elections: bool) {
        self.clock.ticks += 1;
        if self.members.is_destroying() {
            return;
        }
        self.track_missing_leader(now, env);
        self.watch_transfer(true);
        self.await_target(env);
        self.raw.store().snapshots.borrow_mut().tick(4 * env.timing.election_ticks as u64);
        if self.awaits_data() || !self.is_initialised() || env.is_fenced(&self.handle) {
            return;
        }
        if self.is_leader() {
            return self.tick_leader(now, env);
        }
        self.maybe_announce_step_down();
        // A peer that follows no leader must campaign: it may have led last, and others may be bound to it until it does.
        if !(elections || self.guard.followed().is_none()) {
            return;
        }
        let promised = |host, incarnation| env.support.promised(host, incarnation, now);
        // The election clock stops just before the shortest timeout while a promise holds, while the peer has to be quiet after an unsafe
        // recovery, or while entries wait to be written or applied because the apply thread is behind. After that, only the random part of
        // the timeout is left.
        let at_the_end = self.raw.raft.election_elapsed + 1 >= env.timing.election_ticks;
        let is_behind = self.has_unwritten() || self.has_apply_backlog;
        if at_the_end && (!self.guard.may_campaign(now.0) || self.guard.is_bound(promised) || is_behind) {
            return;
        }
        let defers = at_the_end && self.defers_to_others(now, env);
        self.clock.deferred = if defers { self.clock.deferred + 1 } else { 0 };
        if (1..=DEFERRED_ELECTIONS * env.timing.election_ticks).contains(&self.clock.deferred) {
            return;
        }
        self.tick_election(env);
    }

    fn tick_leader(&mut self, now: MonotonicTime, env: &PeerContext) {
        let turn = self.clock.ticks + self.region_id();
        if turn.is_multiple_of(IDLE_TICKS) {
            self.report_down_peers(now, env);
        }
        if turn.is_multiple_of(REPORT_TICKS) {
            self.report_catching_up(now, env);
            self.limit_inflight();
            self.members.retry_removal_notices();
        }
        self.leave_joint(env);
        self.maybe_start_new_term(now, env);
        let ticks = match (!self.tick_replication(now, env)).then(|| self.heartbeat_mode(now, env)) {
            Some(HeartbeatMode::Busy) => 1,
            Some(HeartbeatMode::Waiting) => WAITING_TICKS,
            Some(HeartbeatMode::Idle) => IDLE_TICKS,
            None => REPLICATING_RAFT_TICKS,
        };
        let mut greets =
            self.leader_state_mut().is_some_and(|leader_state| std::mem::take(&mut leader_state.heartbeat_due));
        if turn.is_multiple_of(ticks) {
            let slack = !self.clock.ticks.is_multiple_of(QUORUM_SLACK)
                && self.leader_state().is_some_and(|leader_state| leader_state.quorum.has_support(now));
            self.raw.tick();
            // With a longer heartbeat interval, raft sends heartbeats only in some of its ticks.
            greets &= self.raw.raft.heartbeat_elapsed() != 0;
            if slack && self.raw.raft.lead_transferee.is_none() {
                self.raw.raft.election_elapsed = self.raw.raft.election_elapsed.saturating_sub(1);
            }
            self.retry();
        }
        if greets {
            self.raw.ping();
        }
        self.thin_out_heartbeats(now, env);
    }

    /// An idle leader sends a store whose support has lapsed only two heartbeats per election timeout. That is enough for the quorum check
    /// on a link that is too slow for support. When support returns, all leaders greet the store anyway.
    fn thin_out_heartbeats(&mut self, now: MonotonicTime, env: &PeerContext) {
        let log = &self.raw.raft.raft_log;
        let is_idle = log.committed == log.last_index() && self.transfer.is_none();
        if !is_idle || !self.members.peers.iter().any(|peer| self.is_unresponsive(peer.id, now, env)) {
            self.clock.probed = self.clock.ticks;
            return;
        }
        let mut messages = std::mem::take(&mut self.raw.raft.msgs);
        // Heartbeats with a context confirm leadership for reads.
        let is_probe = |message: &Message| {
            message.get_msg_type() == MessageType::MsgHeartbeat
                && message.context.is_empty()
                && self.is_unresponsive(message.to, now, env)
        };
        if self.clock.ticks < self.clock.probed + env.timing.election_ticks as u64 / 2 {
            messages.retain(|message| !is_probe(message));
        } else if messages.iter().any(is_probe) {
            self.clock.probed = self.clock.ticks;
        }
        self.raw.raft.msgs = messages;
    }

    /// Whether entries are written and arrive, and nothing else needs a heartbeat. Called once for each tick.
    fn tick_replication(&mut self, now: MonotonicTime, env: &PeerContext) -> bool {
        let (raft, (before, _)) = (&self.raw.raft, self.clock.logged);
        if before != raft.raft_log.last_index() {
            self.clock.logged = (raft.raft_log.last_index(), self.clock.ticks);
        }
        let Some(leader_state) =
            self.leader_state().filter(|_| self.clock.ticks < self.clock.logged.1 + REPLICATING_TICKS)
        else {
            return false;
        };
        let asks = !leader_state.reads.is_empty() || self.has_blocking_proposals() || self.transfer.is_some();
        !asks
            && raft.raft_log.committed >= before
            && leader_state.quorum.has_quorum(now)
            && leader_state.quorum.all_seen(now)
            && raft
                .prs()
                .iter()
                .all(|(id, pr)| (pr.matched >= before && self.is_caught_up(*id)) || self.is_unresponsive(*id, now, env))
    }

    pub(super) fn heartbeat_mode(&self, now: MonotonicTime, env: &PeerContext) -> HeartbeatMode {
        let Some(leader_state) = self.leader_state() else { return HeartbeatMode::Busy };
        let raft = &self.raw.raft;
        let (last, committed) = (raft.raft_log.last_index(), raft.raft_log.committed);
        let unanswered =
            !leader_state.reads.is_empty() || !leader_state.waiting.is_empty() || !self.proposals.is_empty();
        if committed < last || unanswered || self.transfer.is_some() || !leader_state.quorum.has_quorum(now) {
            return HeartbeatMode::Busy;
        }
        let has_all = |id: u64, pr: &raft::Progress| {
            (pr.matched == last && pr.committed_index >= committed && self.is_caught_up(id))
                || self.is_unresponsive(id, now, env)
        };
        let rests = leader_state.quorum.all_seen(now) && raft.prs().iter().all(|(id, pr)| has_all(*id, pr));
        if rests { HeartbeatMode::Idle } else { HeartbeatMode::Waiting }
    }

    /// Something has happened to the peer, which is awake: it will not fall asleep for a while.
    pub fn mark_active(&mut self) {
        self.clock.mark_active();
    }

    /// Makes a leader send heartbeats with the next tick, even if it rests.
    pub fn schedule_heartbeat(&mut self) {
        if let Some(leader_state) = self.leader_state_mut() {
            leader_state.heartbeat_due = true;
        }
    }
}
