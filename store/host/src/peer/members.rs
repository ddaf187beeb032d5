//! The peers of a region, as raft counts votes here; other senders; and whether this peer still belongs to the region.
//!
//! A peer may be removed while it cannot be reached. It learns of that from the remaining peers: the leader repeats the message for a
//! while, and every member that gets a message from the removed peer answers with it. The message counts only if it comes from a newer
//! configuration than any that is known to contain the peer.

use braid_proto::id::{PeerId, RegionId};
use braid_proto::pb::{Peer as PeerMeta, Region};

use super::RaftPeer;
use crate::recovery::unsafe_recovery::spans_recovery;

/// How many peers outside of its region a peer remembers, or answers, at once. Others will write again.
const UNKNOWN_SENDERS_MAX: usize = 16;
/// How often the leader that removed a peer tells it so.
const REMOVAL_NOTICE_REPEATS: u8 = 10;

/// The peers of a region, as one of them knows them.
pub(super) struct PeerMembership {
    /// The region's peers. As long as this peer has no region: all senders.
    pub peers: Vec<PeerMeta>,
    /// The configuration that raft uses here. The apply thread may be ahead of it.
    pub conf_ver: u64,
    /// The newest configuration of others that is known to contain this peer.
    confirmed_in: u64,
    removal: RemovalState,
    /// Senders with a newer configuration than this peer has applied. They are answered like members.
    unknown_senders: Vec<PeerMeta>,
    /// Removed peers, and how many times they still have to be told so. This peer does that while it leads.
    removal_retries: Vec<(PeerMeta, u8)>,
    /// Peers to tell in the next pass that they do not belong to the region.
    removal_notices: Vec<PeerMeta>,
}

/// Whether the peer itself stays.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RemovalState {
    Member,
    /// While a raft snapshot was arriving, the peer learned that it does not exist in this configuration.
    Deferred(u64),
    /// The peer is being destroyed. Nothing else happens to it.
    Destroying,
}

impl PeerMembership {
    pub fn new(peers: Vec<PeerMeta>, conf_ver: u64) -> Self {
        let (strangers, farewells, dismissals) = Default::default();
        Self {
            peers,
            conf_ver,
            confirmed_in: 0,
            removal: RemovalState::Member,
            unknown_senders: strangers,
            removal_retries: farewells,
            removal_notices: dismissals,
        }
    }

    pub fn others(&self, own: u64) -> impl Iterator<Item = &PeerMeta> {
        self.peers.iter().filter(move |peer| peer.id != own)
    }

    pub fn address(&self, id: u64) -> Option<PeerMeta> {
        self.peers.iter().chain(&self.unknown_senders).find(|peer| peer.id == id).copied()
    }

    /// Whether a change of voters has begun and is not complete.
    pub fn is_joint(&self) -> bool {
        self.peers.iter().any(|peer| peer.changing)
    }

    /// raft uses another configuration from now on.
    pub fn change(&mut self, peers: &[PeerMeta], conf_ver: u64) {
        let before = std::mem::replace(&mut self.peers, peers.to_vec());
        let is_forced = spans_recovery(std::mem::replace(&mut self.conf_ver, conf_ver), conf_ver);
        let gone = |known: &PeerMeta| !peers.iter().any(|peer| peer.id == known.id);
        self.unknown_senders.retain(gone);
        // A recovery may be rehearsed on a copy, which must not remove the real peers. Lost peers ask the region or placement when they
        // return.
        if is_forced {
            return;
        }
        self.removal_retries.extend(before.into_iter().filter(gone).map(|peer| (peer, REMOVAL_NOTICE_REPEATS)));
        let excess = self.removal_retries.len().saturating_sub(UNKNOWN_SENDERS_MAX);
        self.removal_retries.drain(..excess);
    }

    /// A sender with this configuration has written to this peer, so the configuration contains this peer.
    pub fn confirmed_in(&mut self, conf_ver: u64) {
        self.confirmed_in = self.confirmed_in.max(conf_ver);
    }

    /// Whether to talk to a sender that is not a member in raft's configuration here. `region` is the region as this peer has applied it. A
    /// sender with a newer configuration must be heard, because this peer can only learn of that configuration from members that it does
    /// not know yet. A sender with an older configuration was removed, and is told so.
    fn accepts_sender(&mut self, from: PeerMeta, conf_ver: u64, region: &Region) -> bool {
        let own = region.region_epoch().conf_ver;
        // The apply thread may be ahead of `self.peers`. A peer that it has accepted was not removed.
        if conf_ver > own || region.peers.iter().any(|peer| is_same(peer, &from)) {
            if !self.unknown_senders.iter().any(|known| is_same(known, &from)) {
                if self.unknown_senders.len() == UNKNOWN_SENDERS_MAX {
                    self.unknown_senders.remove(0);
                }
                self.unknown_senders.push(from);
            }
            return true;
        }
        if conf_ver < own {
            self.queue_removal_notice(from);
        }
        false
    }

    /// Tells a removed peer so in the next pass.
    fn queue_removal_notice(&mut self, peer: PeerMeta) {
        if self.removal_notices.len() < UNKNOWN_SENDERS_MAX
            && !self.removal_notices.iter().any(|known| known.id == peer.id)
        {
            self.removal_notices.push(peer);
        }
    }

    /// Whether there are peers to tell in the next pass that they were removed.
    pub fn has_removal_notices(&self) -> bool {
        !self.removal_notices.is_empty()
    }

    /// Takes the peers to tell that they were removed.
    pub fn take_removal_notices(&mut self) -> Vec<PeerMeta> {
        std::mem::take(&mut self.removal_notices)
    }

    /// Whether this peer, if it leads, has to repeat to others that they were removed.
    pub fn has_removal_retries(&self) -> bool {
        !self.removal_retries.is_empty()
    }

    /// Tells removed peers so once more.
    pub fn retry_removal_notices(&mut self) {
        for (peer, left) in std::mem::take(&mut self.removal_retries) {
            self.queue_removal_notice(peer);
            if left > 1 {
                self.removal_retries.push((peer, left - 1));
            }
        }
    }

    /// Whether this peer is being destroyed.
    pub fn is_destroying(&self) -> bool {
        self.removal == RemovalState::Destroying
    }
}

impl RaftPeer {
    /// Whether to talk to the sender.
    pub(super) fn accepts_sender(&mut self, from: PeerMeta, conf_ver: u64) -> bool {
        let members = &mut self.members;
        if members.peers.iter().any(|known| is_same(known, &from)) {
            return true;
        }
        if !self.raw.store().is_initialised() {
            members.peers.retain(|known| known.id != from.id);
            members.peers.push(from);
            return true;
        }
        members.accepts_sender(from, conf_ver, &self.handle.region())
    }

    /// Condemns the peer if its configuration is older than `conf_ver`, which does not contain it. Returns whether it must now be buried.
    /// If a raft snapshot is being installed, that has to end first.
    pub fn maybe_destroy(&mut self, conf_ver: u64) -> bool {
        let known = self.handle.region().region_epoch().conf_ver.max(self.members.confirmed_in);
        if self.members.is_destroying() || known >= conf_ver {
            return false;
        }
        self.begin_destroy(conf_ver)
    }

    /// The same at the request of placement, which has judged the configuration that this peer has applied.
    pub fn maybe_destroy_by_placement(&mut self, conf_ver: u64) -> bool {
        let known = self.handle.region().region_epoch().conf_ver;
        if self.members.is_destroying() || self.is_leader() || known > conf_ver {
            return false;
        }
        self.begin_destroy(conf_ver.saturating_add(1))
    }

    fn begin_destroy(&mut self, conf_ver: u64) -> bool {
        if self.is_installing() {
            self.members.removal = RemovalState::Deferred(self.take_deferred_removal().max(conf_ver));
            return false;
        }
        tracing::info!(region = %RegionId(self.region_id()), peer = %PeerId(self.peer_id()), conf_ver, "replica removed from its region");
        self.members.removal = RemovalState::Destroying;
        self.give_up_quorum();
        true
    }

    /// Returns, and forgets, the configuration without this peer that it heard of while a raft snapshot was arriving; 0 if there was none.
    pub fn take_deferred_removal(&mut self) -> u64 {
        let RemovalState::Deferred(conf_ver) = self.members.removal else { return 0 };
        self.members.removal = RemovalState::Member;
        conf_ver
    }

    /// A peer that was to be destroyed stays: it has its region now, is about to get it, or waits for its target.
    pub fn cancel_destroy(&mut self) {
        self.members.removal = RemovalState::Member;
    }
}

fn is_same(one: &PeerMeta, other: &PeerMeta) -> bool {
    one.id == other.id && one.store_id == other.store_id
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_that_a_recovery_removes_are_not_told_unasked() {
        let peers = [1, 2].map(|id| PeerMeta { id, ..PeerMeta::default() });
        for (conf_ver, are_told) in [(2, true), (1 + crate::recovery::unsafe_recovery::RECOVERY_JUMP, false)] {
            let mut members = PeerMembership::new(peers.to_vec(), 1);
            members.change(&peers[..1], conf_ver);
            assert_eq!(members.has_removal_retries(), are_told);
        }
    }
}
