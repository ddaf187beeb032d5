//! Which peers are ticked, and what wakes the others.
//!
//! All loops cover only peers that are awake. A peer is woken by everything that happens to it (`Worker::touch`), by a change between this
//! store and another one that it depends on (`check_other_stores`), and by the patrol.

use super::{Effects, MonotonicTime, Peer, Worker};
use crate::by_region::{RegionSet, in_order};
use crate::config::PATROL_TICKS;
use crate::gc::Need;
use crate::support::Standing;

/// Ticks between two patrols. Sleeping peers are woken in groups, so that their messages share frames.
const PATROL_EVERY: u64 = 60;

impl Worker {
    /// Something has happened to the peer of `region`, or is about to. Raft is asked what it wants, and the peer is ticked until it has
    /// been quiet for a while.
    pub(super) fn touch(&mut self, region: u64) {
        self.dirty.insert(region);
        if let Some(peer) = self.peers.get_mut(&region) {
            keep_awake(&mut self.awake, region, peer);
        }
    }

    pub(super) fn tick(&mut self, now: MonotonicTime) {
        self.note_vitals(now);
        // A worker that hangs cannot hand its leaders over, so the whole host has to lose its support.
        if !self.is_choked(now) && self.core.count_tick(self.index) {
            self.core.ask_support(now);
        }
        self.step_aside(now);
        let env = &self.core.env;
        let elections = self.election_clocks.runs(now, env.support.heard(), &env.timing);
        self.unreachable = self.core.transport.unreachable(self.core.domain, env.host_id);
        self.check_other_stores(now);
        self.patrol(now);
        self.prove_disk(now);
        let gc = now >= self.next_gc;
        if gc {
            self.next_gc = now.plus(self.core.env.timing.log_gc);
        }
        let is_quiet = !std::mem::take(&mut self.has_committed);
        let Self { core, peers, awake, dirty, standings, unreachable, .. } = self;
        let mut commits = Effects::default();
        awake.retain(|region| {
            let Some(peer) = peers.get_mut(region) else { return false };
            peer.log_commit(&mut commits);
            if elections {
                peer.maybe_expire_election_timeout(unreachable, now, &core.env);
            }
            peer.tick(now, &core.env, elections);
            if is_quiet {
                peer.tell();
            }
            if gc {
                peer.consider_gc(now, &core.env, Need::Usual);
            }
            let sleeps = !dirty.contains(region) && peer.may_sleep(now, &core.env, standings);
            if sleeps {
                peer.sleep(&core.env);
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
        let standings = self.core.env.support.standings(now);
        for standing in &standings {
            let before = self.standings.iter().find(|before| before.host == standing.host);
            let (held, promised) = changes(before, standing);
            if !held && !promised {
                continue;
            }
            for (region, peer) in &mut self.peers {
                if !peer.leans_on(standing.host, held, promised) {
                    continue;
                }
                if self.awake.insert(*region) {
                    peer.wake(now);
                }
                peer.stir();
                peer.greet();
            }
        }
        self.standings = standings;
    }

    /// If a disk was slow and has been idle since, writes something to it that the log already contains. Only this can show that the disk
    /// is fast again.
    fn prove_disk(&mut self, now: MonotonicTime) {
        if !self.core.env.support.tempo().wants_proof(now) {
            return;
        }
        let mut effects = Effects { sync: true, ..Effects::default() };
        if self.peers.values().any(|peer| peer.repeat_state(&mut effects)) {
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
                peer.stir();
                peer.greet();
            }
            self.patrolled = Some(region);
        }
    }
}

/// Has `peer` ticked until it has been quiet for a while.
pub(super) fn keep_awake(awake: &mut RegionSet, region: u64, peer: &mut Peer) {
    if awake.insert(region) {
        peer.wake(MonotonicTime::monotonic());
    }
    peer.stir();
}

/// Whether the support held has changed, and whether a promise given has ended.
fn changes(before: Option<&Standing>, now: &Standing) -> (bool, bool) {
    let (held, promised) = before.map_or((None, None), |before| (before.held, before.promised));
    (held != now.held, promised.is_some() && promised != now.promised)
}
