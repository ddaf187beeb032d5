//! When a peer without a leader requests votes.
//!
//! With raft's own rules all peers wait for a random time, so that two seldom campaign at once. If they do, each votes for itself, and the
//! region waits for another timeout. Here, the voters of a lost leader take turns instead, in an order that all of them know. The first one
//! campaigns as soon as the others may answer, and is elected before it is the second one's turn. The first turn depends on the region,
//! which distributes the leaders of a lost store.
//!
//! If that fails, timeouts are random again, and shorter at first. They are drawn with the dice of the host. raft's own random numbers come
//! from the thread, so they could not be reproduced.
//!
//! If a second term begins without a leader, votes probably take longer than a timeout. So from that term on, the timeout before a peer's
//! first campaign in a term doubles. A network partition causes no such backoff, because a term begins only after a majority has responded
//! to a pre-vote.

use braid_proto::pb::Peer as PeerMeta;
use raft::{INVALID_ID, StateRole};

use super::{PeerContext, RaftPeer, RaftRole};
use crate::admin::conf_change::votes;
use crate::liveness::store_liveness::MonotonicTime;

/// Heartbeat intervals between the shortest election timeout and the first turn. A peer that has heard the leader within that timeout does
/// not answer, and the others may have started counting later.
const FIRST_TURN_HEARTBEATS: usize = 2;
/// Heartbeat intervals between two turns. An election takes less, two round trips, unless disks are slow.
const TURN_GAP_HEARTBEATS: usize = 3;
/// How many times faster the clock of a candidate runs, up to the shortest election timeout.
const SPLIT_VOTE_SPEEDUP: usize = 3;
/// The most times that the timeout doubles while terms fail.
const DOUBLINGS_MAX: u32 = 4;

/// When a peer requests votes. raft counts the ticks that have passed.
pub(super) struct ElectionTimer {
    /// Ticks without a leader after which the peer campaigns if it has no turn. Between the shortest election timeout and twice that.
    timeout: usize,
    /// Ticks for which it has campaigned without success.
    campaign_ticks: usize,
    /// Terms that have begun since it last knew a leader.
    leaderless_terms: u32,
    /// Ticks for which its clock stands still, because earlier terms have failed.
    backoff_ticks: usize,
}

impl ElectionTimer {
    pub fn new(env: &PeerContext) -> Self {
        Self { timeout: draw_timeout(env), campaign_ticks: 0, leaderless_terms: 0, backoff_ticks: 0 }
    }

    /// The role has changed. A new term or role begins a new timeout, but asking for pre-votes does not.
    pub fn observe(&mut self, before: RaftRole, role: RaftRole, env: &PeerContext) {
        let begins = (before.term, before.state) != (role.term, role.state);
        if begins && role.state != StateRole::PreCandidate {
            self.timeout = draw_timeout(env);
        }
        if role.leader != INVALID_ID {
            (self.leaderless_terms, self.backoff_ticks) = (0, 0);
        } else if role.term > before.term {
            let shortest = ((1 << self.leaderless_terms.min(DOUBLINGS_MAX)) - 1) * env.timing.election_ticks;
            self.backoff_ticks = if shortest == 0 { 0 } else { env.rng.in_range(shortest..2 * shortest) };
            self.leaderless_terms = self.leaderless_terms.saturating_add(1);
        }
    }
}

fn draw_timeout(env: &PeerContext) -> usize {
    let shortest = env.timing.election_ticks;
    env.rng.in_range(shortest..2 * shortest)
}

impl RaftPeer {
    /// Skips the rest of the election timeout if the leader's host is among `unreachable` and the promise to it has ended. A refused
    /// connection alone proves nothing: behind a firewall, the leader may still serve its clients.
    pub fn maybe_expire_election_timeout(&mut self, unreachable: &[u64], now: MonotonicTime, env: &PeerContext) {
        let Some(leader) = self.guard.followed().filter(|leader| unreachable.contains(&leader.host)) else { return };
        let raft = &mut self.raw.raft;
        if raft.leader_id == leader.peer && !env.support.promised(leader.host, leader.incarnation, now) {
            raft.election_elapsed = raft.election_elapsed.max(env.timing.election_ticks);
        }
    }

    /// A tick for a peer that does not lead. It requests votes if its time has come.
    pub(super) fn tick_election(&mut self, env: &PeerContext) {
        if self.election.backoff_ticks > 0 {
            self.election.backoff_ticks -= 1;
            return;
        }
        self.accelerate_election(env);
        let turn = self.staggered_timeout(env);
        let timeout = self.election.timeout;
        let raft = &mut self.raw.raft;
        if let Some(turn) = turn {
            if raft.election_elapsed + 1 < turn {
                raft.election_elapsed += 1;
                return;
            }
            raft.election_elapsed = timeout;
        }
        // raft uses the timeout only in this tick, and may have drawn one of its own since the last.
        raft.set_randomized_election_timeout(timeout);
        self.raw.tick();
    }

    /// Ticks without a leader after which this peer requests votes. `None` if the random timeout applies, because the peer has not lost a
    /// leader that it knows, or only recently, or has no vote.
    fn staggered_timeout(&self, env: &PeerContext) -> Option<usize> {
        let (raft, ticks) = (&self.raw.raft, env.timing.election_ticks);
        if raft.state != StateRole::Follower || raft.leader_id == INVALID_ID || raft.election_elapsed + 1 < ticks {
            return None;
        }
        let rank = rank(&self.handle.region().peers, raft.leader_id, self.peer_id(), self.region_id())?;
        Some((ticks + (FIRST_TURN_HEARTBEATS + rank * TURN_GAP_HEARTBEATS) * env.timing.heartbeat_ticks).min(2 * ticks))
    }

    /// A candidate without a majority has most likely campaigned at the same time as another one, or too early. So it campaigns again
    /// before a whole timeout has passed. If that has not helped for two timeouts, a majority cannot be reached.
    fn accelerate_election(&mut self, env: &PeerContext) {
        let (raft, asking_ticks) = (&mut self.raw.raft, &mut self.election.campaign_ticks);
        if !matches!(raft.state, StateRole::Candidate | StateRole::PreCandidate) {
            *asking_ticks = 0;
        } else if *asking_ticks < 2 * env.timing.election_ticks {
            *asking_ticks += 1;
            raft.election_elapsed = accelerated_ticks(raft.election_elapsed, env.timing.election_ticks);
        }
    }
}

/// The clock of a candidate before its next tick. It never skips the last tick before the timeout, in which promises are checked that may
/// forbid a campaign.
fn accelerated_ticks(elapsed: usize, election_ticks: usize) -> usize {
    elapsed.max((elapsed + SPLIT_VOTE_SPEEDUP - 1).min(election_ticks.saturating_sub(2)))
}

/// The position of `own` among the remaining voters after `lost` is gone. `None` if it has no vote.
fn rank(peers: &[PeerMeta], lost: u64, own: u64, region: u64) -> Option<usize> {
    let left = || peers.iter().filter(|peer| votes(peer) && peer.id != lost);
    let place = left().position(|peer| peer.id == own)?;
    Some((place + region as usize % left().count()) % left().count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_voter_that_is_left_has_its_own_turn_and_regions_begin_with_different_ones() {
        let mut peers: Vec<PeerMeta> = (1..=5).map(|id| PeerMeta::voter(id, id)).collect();
        peers.push(PeerMeta::learner(6, 6));
        for region in 0..8 {
            let ranks: Vec<_> = (1..=6).map(|own| rank(&peers, 2, own, region)).collect();
            let mut turns: Vec<usize> = [0, 2, 3, 4].map(|at: usize| ranks[at].expect("a voter")).to_vec();
            assert_eq!(turns.iter().position(|turn| *turn == 0), Some((4 - region as usize % 4) % 4));
            turns.sort_unstable();
            assert_eq!((turns, ranks[1], ranks[5]), (vec![0, 1, 2, 3], None, None));
        }
        assert_eq!(rank(&peers[..1], 9, 1, 7), Some(0));
    }

    #[test]
    fn a_candidate_in_haste_looks_at_promises_like_everybody() {
        let mut elapsed = 0;
        let mut seen = Vec::new();
        for _ in 0..6 {
            elapsed = accelerated_ticks(elapsed, 10) + 1;
            seen.push(elapsed);
        }
        assert_eq!(seen, [3, 6, 9, 10, 11, 12]);
    }
}
