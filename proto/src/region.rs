//! How regions, their peers and their epochs are printed, and small functions on these messages. `braid_store_core::epoch` checks epochs.

use std::fmt;

use crate::id::{PeerId, RegionId, StoreId};
use crate::key::KeyRange;
use crate::pb::{Peer, Region, RegionEpoch, StalePeer};
use braid_world::sabotage;

/// Up to this size of a region, every change of its number of keys is reported. `braid admin` and the console rely on this figure.
pub const COUNTED_BYTES_MAX: u64 = 16 << 20;

impl fmt::Display for RegionEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "e{}.{}", self.conf_ver, self.version)
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.learner { " (learner)" } else { "" };
        write!(f, "{} on {}{kind}", PeerId(self.id), StoreId(self.store_id))
    }
}

impl Peer {
    pub fn voter(id: u64, store_id: u64) -> Self {
        Self { id, store_id, learner: false, changing: false }
    }

    pub fn learner(id: u64, store_id: u64) -> Self {
        Self { learner: true, ..Self::voter(id, store_id) }
    }
}

impl StalePeer {
    /// Whether this message proves that the peer belongs to no region any more. It does if it contains a later configuration of the peer's
    /// region without the peer, or the region that has absorbed the peer's region. Peer ids are never reused.
    pub fn is_proven_gone(&self) -> bool {
        sabotage!(K1, return true);
        let known = self.epoch.unwrap_or_default();
        let lacks_it = |now: &Region| {
            let later = now.region_epoch().conf_ver > known.conf_ver;
            now.id == self.region_id && later && now.peer(PeerId(self.peer_id)).is_none()
        };
        self.taken_in_by != 0 || self.now.as_ref().is_some_and(lacks_it)
    }
}

impl Region {
    pub fn region_id(&self) -> RegionId {
        RegionId(self.id)
    }

    /// Epoch; a region without one has the zero epoch, which matches nothing.
    pub fn region_epoch(&self) -> RegionEpoch {
        self.epoch.unwrap_or_default()
    }

    /// The internal keys it holds.
    pub fn range(&self) -> KeyRange {
        KeyRange { start: self.start.clone(), end: self.end.clone() }
    }

    /// Whether a change of voters is in progress (joint consensus).
    pub fn is_joint(&self) -> bool {
        self.peers.iter().any(|peer| peer.changing)
    }

    pub fn peer_on(&self, store: StoreId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.store_id == store.0)
    }

    pub fn peer(&self, peer: PeerId) -> Option<&Peer> {
        self.peers.iter().find(|p| p.id == peer.0)
    }
}
