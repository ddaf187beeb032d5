//! Peers that were recently removed from their regions. Their stores are told in answers to heartbeats. Otherwise, if a store was away
//! during the removal and the region's leader has been asleep since, the store would learn of it only when the patrol wakes that leader.
//!
//! This is in memory, for one term of placement's leader. The patrol takes care of everything that is forgotten, or lost with the leader.

use std::collections::{BTreeMap, VecDeque};

use braid_proto::id::StoreId;
use braid_proto::pb::{Region, RegionEpoch, StalePeer};

/// Milliseconds in which a peer can end by itself: usually it applies its own removal.
const GRACE_MS: u64 = 5_000;
/// How often a store is told about a peer, because answers can be lost.
const SENT_MAX: u32 = 3;
/// Peers that are remembered per store. If there are more, the oldest are left to the patrol.
const PEERS_MAX: usize = 10_000;
/// Peers named in one answer.
const NAMED_MAX: usize = 1_000;

#[derive(Debug)]
struct RemovedPeerEntry {
    peer: StalePeer,
    since_ms: u64,
    times_sent: u32,
}

/// Recently removed peers, by store.
#[derive(Debug, Default)]
pub(super) struct RemovedPeers {
    by_store: BTreeMap<StoreId, VecDeque<RemovedPeerEntry>>,
}

impl RemovedPeers {
    /// A region has changed from `old` to `new`. Peers that are no longer in it never come back, because peer ids are assigned only once.
    pub(super) fn compare(&mut self, old: &Region, new: &Region, now_ms: u64) {
        let conf_ver = new.region_epoch().conf_ver;
        if old.region_epoch().conf_ver >= conf_ver {
            return;
        }
        for peer in old.peers.iter().filter(|peer| !new.peers.iter().any(|kept| kept.id == peer.id)) {
            // The last configuration that may have included the peer. A store that has applied a later one has already dealt with the
            // removal.
            let epoch = Some(RegionEpoch { conf_ver: conf_ver - 1, ..new.region_epoch() });
            let peer_id = peer.id;
            let entries = self.by_store.entry(StoreId(peer.store_id)).or_default();
            if entries.len() >= PEERS_MAX {
                entries.pop_front();
            }
            entries.push_back(RemovedPeerEntry {
                peer: StalePeer { region_id: new.id, peer_id, epoch, ..StalePeer::default() },
                since_ms: now_ms,
                times_sent: 0,
            });
        }
    }

    /// The peers that a store is told about now.
    pub(super) fn peers_to_send(&mut self, store: StoreId, now_ms: u64) -> Vec<StalePeer> {
        let Some(entries) = self.by_store.get_mut(&store) else { return Vec::new() };
        let due =
            entries.iter_mut().take_while(|entry| now_ms.saturating_sub(entry.since_ms) >= GRACE_MS).take(NAMED_MAX);
        let peers = due.map(|entry| {
            entry.times_sent += 1;
            entry.peer.clone()
        });
        let peers = peers.collect();
        entries.retain(|entry| entry.times_sent < SENT_MAX);
        if entries.is_empty() {
            self.by_store.remove(&store);
        }
        peers
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::Peer;

    use super::*;

    fn region(conf_ver: u64, peers: &[(u64, u64)]) -> Region {
        Region {
            id: 7,
            epoch: Some(RegionEpoch { conf_ver, version: 3 }),
            peers: peers.iter().map(|(peer, store)| Peer::voter(*peer, *store)).collect(),
            ..Region::default()
        }
    }

    #[test]
    fn who_is_in_a_region_no_more_is_named_to_its_store_some_times() {
        let (mut removed, now) = (RemovedPeers::default(), 1_000);
        removed.compare(&region(4, &[(71, 1), (72, 2)]), &region(6, &[(71, 1), (73, 3)]), now);
        // A report that is older, or just as old, does not show that a peer was removed.
        removed.compare(&region(6, &[(71, 1)]), &region(6, &[]), now);
        removed.compare(&region(9, &[(71, 1)]), &region(8, &[]), now);
        let later = now + GRACE_MS;
        assert_eq!(removed.peers_to_send(StoreId(2), later - 1), [], "it may still end by itself");
        assert_eq!(removed.peers_to_send(StoreId(1), later), []);
        let epoch = Some(RegionEpoch { conf_ver: 5, version: 3 });
        let gone = StalePeer { region_id: 7, peer_id: 72, epoch, ..StalePeer::default() };
        for _ in 0..SENT_MAX {
            assert_eq!(removed.peers_to_send(StoreId(2), later), std::slice::from_ref(&gone));
        }
        assert_eq!(removed.peers_to_send(StoreId(2), later), []);
        assert!(removed.by_store.is_empty());
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let (mut removed, now) = (RemovedPeers::default(), 1_000);
        for peer in 1..=PEERS_MAX as u64 + 5 {
            removed.compare(&region(peer, &[(peer, 2)]), &region(peer + 1, &[]), now);
        }
        assert_eq!(removed.by_store[&StoreId(2)].len(), PEERS_MAX);
        let peers = removed.peers_to_send(StoreId(2), now + GRACE_MS);
        assert_eq!((peers.len(), peers[0].peer_id), (NAMED_MAX, 6));
    }
}
