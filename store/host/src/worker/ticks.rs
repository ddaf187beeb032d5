//! Which peers are ticked, and what wakes the others.
//!
//! All loops cover only peers that are awake. A peer is woken by everything that happens to it (`RaftWorker::mark_dirty`), by a change
//! between this store and another one that it depends on (`check_other_stores`), and by the patrol.

use super::{MonotonicTime, PeerEffects, RaftPeer, RaftWorker};
use crate::config::PATROL_TICKS;
use crate::liveness::store_liveness::SupportStatus;
use crate::log::retention::TruncateReason;
use crate::region_map::{RegionSet, in_order};

/// Ticks between two patrols. Sleeping peers are woken in groups, so that their messages share frames.
const PATROL_EVERY: u64 = 60;

impl RaftWorker {
    /// Something has happened to the peer of `region`, or is about to. Raft is asked what it wants, and the peer is ticked until it has
    /// been quiet for a while.
    pub(super) fn mark_dirty(&mut self, region: u64) {
        self.dirty.insert(region);
        if let Some(peer) = self.peers.get_mut(&region) {
            keep_awake(&mut self.awake, region, peer);
        }
    }

    pub(super) fn tick(&mut self, now: MonotonicTime) {
        self.record_progress(now);
        // A worker that hangs cannot hand its leaders over, so the whole host has to lose its support.
        if !self.is_blocked_by_apply(now) && self.core.count_tick(self.index) {
            self.core.request_support(now);
        }
        self.core.rounds.tick(now);
        self.evict_leaders(now);
        let env = &self.core.env;
        let elections = self.election_clocks.runs(now, env.support.last_contact(), &env.timing);
        self.unreachable = self.core.transport.unreachable(self.core.domain, env.host_id);
        self.check_other_stores(now);
        self.patrol(now);
        self.probe_disk(now);
        if self.tick_backlog.skips(self.ticks) {
            return;
        }
        let gc = now >= self.next_gc;
        if gc {
            self.next_gc = now.plus(self.core.env.timing.log_gc);
        }
        let is_quiet = !std::mem::take(&mut self.has_committed);
        let Self { core, peers, awake, dirty, support_statuses, unreachable, .. } = self;
        let mut commits = PeerEffects::default();
        awake.retain(|region| {
            let Some(peer) = peers.get_mut(region) else { return false };
            peer.log_commit(&mut commits);
            if elections {
                peer.maybe_expire_election_timeout(unreachable, now, &core.env);
            }
            peer.tick(now, &core.env, elections);
            if is_quiet {
                peer.notify_commit();
            }
            if gc {
                peer.maybe_truncate_log(now, &core.env, TruncateReason::Periodic);
            }
            let sleeps = !dirty.contains(region) && peer.may_hibernate(now, &core.env, support_statuses);
            if sleeps {
                peer.hibernate(&core.env);
            }
            if peer.is_busy() {
                dirty.insert(*region);
            }
            !sleeps
        });
        self.write(&mut commits);
        metrics::gauge!("braid_raft_peers_awake", "host" => self.label.clone()).set(self.awake.len() as f64);
    }

    /// Wakes peers that depend on something that has changed between this store and others since the last tick.
    fn check_other_stores(&mut self, now: MonotonicTime) {
        let support_statuses = self.core.env.support.statuses(now);
        for standing in &support_statuses {
            let before = self.support_statuses.iter().find(|before| before.host == standing.host);
            let (held, promised) = changes(before, standing);
            if !held && !promised {
                continue;
            }
            for (region, peer) in &mut self.peers {
                if !peer.depends_on_support(standing.host, held, promised) {
                    continue;
                }
                if self.awake.insert(*region) {
                    peer.wake(now);
                }
                peer.mark_active();
                peer.schedule_heartbeat();
            }
        }
        self.support_statuses = support_statuses;
    }

    /// If a disk was slow and has been idle since, writes something to it that the log already contains. Only this can show that the disk
    /// is fast again.
    fn probe_disk(&mut self, now: MonotonicTime) {
        if !self.core.env.support.latency().needs_disk_probe(now) {
            return;
        }
        let mut effects = PeerEffects { sync: true, ..PeerEffects::default() };
        if self.peers.values().any(|peer| peer.rewrite_raft_state(&mut effects)) {
            self.write(&mut effects);
        }
    }

    /// Wakes the next few peers, in a cycle over all of them.
    fn patrol(&mut self, now: MonotonicTime) {
        self.ticks += 1;
        if !self.ticks.is_multiple_of(PATROL_EVERY) {
            return;
        }
        // With few peers, a visit becomes due only after several patrols.
        self.patrol_due += self.peers.len() as u64 * PATROL_EVERY;
        let share = self.patrol_due / PATROL_TICKS;
        self.patrol_due %= PATROL_TICKS;
        if share == 0 {
            return;
        }
        let from = self.patrolled.map_or(0, |last| last + 1);
        self.patrolled = None;
        for region in in_order(self.peers.keys().filter(|region| **region >= from)).into_iter().take(share as usize) {
            if self.awake.insert(region) {
                let peer = self.peers.get_mut(&region).expect("just seen");
                peer.wake(now);
                peer.mark_active();
                peer.schedule_heartbeat();
            }
            self.patrolled = Some(region);
        }
    }
}

/// Has `peer` ticked until it has been quiet for a while.
pub(super) fn keep_awake(awake: &mut RegionSet, region: u64, peer: &mut RaftPeer) {
    if awake.insert(region) {
        peer.wake(MonotonicTime::monotonic());
    }
    peer.mark_active();
}

/// Whether the support held has changed, and whether a promise given has ended.
fn changes(before: Option<&SupportStatus>, now: &SupportStatus) -> (bool, bool) {
    let (held, promised) = before.map_or((None, None), |before| (before.held, before.promised));
    (held != now.held, promised.is_some() && promised != now.promised)
}
