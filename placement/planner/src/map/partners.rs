//! What decides between equally good places for a replica. No replica moves for this (`docs/decisions/scheduling.md`).
//!
//! 1. A region should have exactly one replica on the cover (`cover`), so that few stores can lead all regions.
//! 2. Stores that share a region are *partners*, and a store should have few. A leading store then has few followers, and few double
//!    failures stop a region.

use std::collections::BTreeSet;

use braid_proto::id::StoreId;

use super::{RegionMap, RegionView};

impl RegionMap {
    /// The cover, whatever administrators prefer for leaders, as of the last [`Self::assign_shares`].
    pub fn cover(&self) -> &BTreeSet<StoreId> {
        &self.cover
    }

    /// How badly a region on these stores suits the cover; 0 is best. A second replica there takes the space of another region's first.
    pub fn cover_misfit(&self, stores: &[StoreId]) -> i64 {
        let on_cover = stores.iter().filter(|store| self.cover.contains(store)).count();
        on_cover.checked_sub(1).map_or(2, |surplus| surplus as i64)
    }

    /// How many pairs of these stores are not partners yet. Pairs with an empty store do not count, because it needs partners anyway.
    pub fn new_pairs(&self, stores: &[StoreId]) -> usize {
        let holding = || stores.iter().filter_map(|id| self.store(*id)).filter(|store| store.planned.replicas > 0);
        let pairs =
            holding().flat_map(|one| holding().filter(move |other| one.id < other.id).map(move |other| (one, other)));
        pairs.filter(|(one, other)| !self.ignores_partners && !one.partners.contains_key(&other.id)).count()
    }

    /// Counts a region for each pair of its planned stores, or with a `change` of -1 no longer.
    pub(super) fn count_partners(&mut self, region: &RegionView, change: isize) {
        let (stores, _) = region.planned();
        for one in &stores {
            let partners = &mut self.store_mut(*one).partners;
            for other in stores.iter().filter(|other| *other != one) {
                let shared = partners.entry(*other).or_default();
                *shared = shared.saturating_add_signed(change);
                if *shared == 0 {
                    partners.remove(other);
                }
            }
        }
    }

    /// Says how many partners stores have.
    pub(crate) fn describe_partners(&self) -> String {
        let most = self.stores().map(|store| store.partners.len()).max().unwrap_or(0);
        format!(
            "replicas that move anyway prefer stores that already share regions; the most partners of a store: {most}"
        )
    }
}
