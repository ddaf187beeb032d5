//! Regions that survive fewer failures than they should.

use std::collections::BTreeSet;

use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::Peer;

use super::{RegionMap, RegionView, StoreState, StoreView};

/// After this many milliseconds, a replica that has come back should have caught up, unless its store cannot keep up.
pub const LAGS_LONG_MS: u64 = 60_000;

impl RegionMap {
    /// The number of regions with fewer than `replicas` voters that respond and have not been lagging for long. In a cluster with fewer
    /// stores, one on each is enough. A region that is being moved keeps its voters until the new ones have caught up, so it is not counted
    /// for that.
    pub fn lacking(&self, replicas: usize, now_ms: u64) -> usize {
        let places = self.stores().filter(|store| store.state != StoreState::Removed).count();
        let silent = self.stores().filter(|store| !store.is_up()).flat_map(|store| &store.replicas);
        let few = self.index.by_voters.range(..replicas.min(places)).flat_map(|(_, ids)| ids);
        let looked_at: BTreeSet<RegionId> = self.index.unwell.iter().chain(silent).chain(few).copied().collect();
        let lacks = |region: &&RegionView| {
            // A voter on a removed store stays until there is another store for it.
            let wanted = replicas.min(places.max(region.voters().count()));
            region.voters().filter(|peer| self.counts(region, peer, now_ms)).count() < wanted
        };
        looked_at.into_iter().filter_map(|id| self.region(id)).filter(lacks).count()
    }

    /// Whether a peer would take over if others were lost.
    fn counts(&self, region: &RegionView, peer: &Peer, now_ms: u64) -> bool {
        let id = PeerId(peer.id);
        let lags =
            |(lagging, since_ms): &(PeerId, u64)| *lagging == id && now_ms.saturating_sub(*since_ms) >= LAGS_LONG_MS;
        let is_up = self.store(StoreId(peer.store_id)).is_some_and(StoreView::is_up);
        is_up && !region.news.down.contains(&id) && !region.lagging_since.iter().any(lags)
    }
}
