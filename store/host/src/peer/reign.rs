//! The state that a peer has only while it leads. It begins and ends with the term. Dropping it refuses all proposals that did not get into
//! the log, and answers all questions whether the peer leads.
//!
//! raft may have lost or gained leadership before the next pass notices it (`role`). In between, no reign can be used.

use raft::eraftpb::Entry;

use super::Peer;
use super::attempts::Attempts;
use super::catch_up::ApplyProgress;
use super::tell::ToldCommit;
use crate::lease::LeaseBasis;
use crate::proposals::Waiting;
use crate::reads::Reads;
use crate::support::MonotonicTime;

/// One term of a leader.
pub(super) struct Reign {
    pub term: u64,
    /// Void for the rest of the term once another peer has been told to take over (rule O7).
    pub lease: LeaseBasis,
    pub reads: Reads,
    pub waiting: Waiting,
    pub told: ToldCommit,
    /// Attempts to send raft snapshots to followers.
    pub attempts: Attempts,
    /// The progress of the host's snapshots when this region last sent one, or waited for its turn.
    pub copied: u64,
    /// Highest index for which truncating the log was proposed.
    pub truncates_to: u64,
    /// Send heartbeats with the next tick, even if the leader rests.
    pub greets: bool,
    /// An entry of the term has been passed to the apply thread, together with the information that this peer leads.
    announced: bool,
    /// A split or a freeze that was proposed and is not over.
    reshaping: Option<Reshaping>,
    heard: Vec<(u64, Heard)>,
}

/// What the leader has last heard of a peer.
#[derive(Clone, Copy, Default)]
pub(super) struct Heard {
    pub at: MonotonicTime,
    /// The configuration that it uses.
    pub conf_ver: u64,
    pub applied: Option<ApplyProgress>,
}

struct Reshaping {
    index: u64,
    freezes: bool,
}

impl Reign {
    /// The term begins, with `peers`, which count as heard. Followers learn that everything up to `committed` is committed with the first
    /// entry of the term.
    pub fn new(lease: LeaseBasis, peers: impl Iterator<Item = u64>, committed: u64, now: MonotonicTime) -> Self {
        Self {
            term: lease.term,
            lease,
            reads: Reads::default(),
            waiting: Waiting::default(),
            told: ToldCommit::with_entries(committed),
            attempts: Attempts::default(),
            copied: 0,
            truncates_to: 0,
            greets: false,
            announced: false,
            reshaping: None,
            heard: peers.map(|peer| (peer, Heard { at: now, ..Heard::default() })).collect(),
        }
    }

    /// Returns the term if the state machine has to be told of it with `entries`. That happens once, with the first entry of the term.
    pub fn announce(&mut self, entries: &[Entry]) -> Option<u64> {
        let begins = !self.announced && entries.iter().any(|entry| entry.term == self.term);
        self.announced |= begins;
        begins.then_some(self.term)
    }

    /// Whether the state machine has been told.
    pub fn is_announced(&self) -> bool {
        self.announced
    }

    /// A split or a freeze has this index. Until it is over, there is no lease after `lease_ends` (rule S2).
    pub fn reshape(&mut self, index: u64, freezes: bool, lease_ends: MonotonicTime) {
        self.reshaping = Some(Reshaping { index, freezes });
        self.lease.cap = Some(lease_ends);
    }

    /// Splits and freezes up to `index` were applied or refused. Returns whether the lease now lasts longer again.
    pub fn reshaped(&mut self, index: u64) -> bool {
        self.reshaping.take_if(|reshaping| reshaping.index <= index).is_some() && self.lease.cap.take().is_some()
    }

    /// Whether a split or a freeze is under way.
    pub fn is_reshaping(&self) -> bool {
        self.reshaping.is_some()
    }

    /// Index of the freeze under way; 0 if there is none.
    pub fn freeze(&self) -> u64 {
        self.reshaping.as_ref().filter(|reshaping| reshaping.freezes).map_or(0, |reshaping| reshaping.index)
    }

    /// `peer` has sent a message.
    pub fn hear(&mut self, peer: u64, news: Heard) {
        match self.heard.iter_mut().find(|(known, _)| *known == peer) {
            Some((_, heard)) => *heard = Heard { applied: news.applied.or(heard.applied), ..news },
            None => self.heard.push((peer, news)),
        }
    }

    pub fn heard(&self, peer: u64) -> Heard {
        self.heard.iter().find(|(known, _)| *known == peer).map(|(_, heard)| *heard).unwrap_or_default()
    }

    /// The region now has these peers. New ones count as heard.
    pub fn meet(&mut self, peers: impl Iterator<Item = u64> + Clone, now: MonotonicTime) {
        self.heard.retain(|(known, _)| peers.clone().any(|peer| peer == *known));
        for peer in peers {
            if !self.heard.iter().any(|(known, _)| *known == peer) {
                self.heard.push((peer, Heard { at: now, ..Heard::default() }));
            }
        }
    }

    /// The leader has slept and sent nothing, so no peer had to answer. All except those that were already `down` count as heard.
    pub fn forgive_silence(&mut self, down: &[u64], now: MonotonicTime) {
        for (_, heard) in self.heard.iter_mut().filter(|(peer, _)| !down.contains(peer)) {
            heard.at = now;
        }
    }
}

impl Peer {
    pub(super) fn reign(&self) -> Option<&Reign> {
        self.reign.as_deref().filter(|reign| self.leads(reign.term))
    }

    pub(super) fn reign_mut(&mut self) -> Option<&mut Reign> {
        let lasts = self.reign().is_some();
        self.reign.as_deref_mut().filter(|_| lasts)
    }

    /// Whether a split or a freeze is under way, or proposals wait for the log. Nothing else may begin then.
    pub(super) fn is_engaged(&self) -> bool {
        self.reign().is_some_and(|reign| reign.is_reshaping() || !reign.waiting.is_empty())
    }
}
