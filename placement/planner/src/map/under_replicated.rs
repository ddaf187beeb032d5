//! Regions that survive fewer failures than they should.

use std::collections::BTreeSet;

use braid_proto::id::{RegionId, StoreId};

use super::{RegionMap, RegionView, StoreAvailability, StoreView};

/// After this many milliseconds, a replica that has come back should have caught up, unless its store cannot keep up.
pub const LAGS_LONG_MS: u64 = 60_000;

impl RegionMap {
    /// The number of regions with fewer than `replicas` voters that respond and have not been lagging for long. In a cluster with fewer
    /// stores, one on each is enough. A region that is being moved keeps its voters until the new ones have caught up, so it is not counted
    /// for that.
    pub fn under_replicated(&self, replicas: usize, now_ms: u64) -> usize {
        let places = self.stores().filter(|store| store.state != StoreAvailability::Removed).count();
        let silent = self.stores().filter(|store| !store.is_up()).flat_map(|store| &store.replicas);
        let few = self.index.by_voters.range(..replicas.min(places)).flat_map(|(_, ids)| ids);
        let candidates: BTreeSet<RegionId> = self.index.unhealthy.iter().chain(silent).chain(few).copied().collect();
        let lacks = |region: &&RegionView| {
            // A voter on a removed store stays until there is another store for it.
            let wanted = replicas.min(places.max(region.voters().count()));
            let up = region.voters().filter(|peer| self.store(StoreId(peer.store_id)).is_some_and(StoreView::is_up));
            up.filter(|peer| !region.is_behind(peer, LAGS_LONG_MS, now_ms)).count() < wanted
        };
        candidates.into_iter().filter_map(|id| self.region(id)).filter(lacks).count()
    }
}
