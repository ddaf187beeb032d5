//! Chooses the few subscriptions that a progress report on thousands has to wait for.
//!
//! A wait makes its group look at every frontier, and costs far more than reading the group's frontier once. Subscriptions in the same
//! regions usually reach a revision with the same message of a store, so one of them can wait for all.

use braid_proto::id::RegionId;
use rustc_hash::FxHashSet;

use super::{EventMerger, SubscriptionLocation};
use crate::watch::SubscriptionId;

impl EventMerger {
    /// The first of `ids` for each run of regions, and all whose regions are not known.
    pub fn representatives(&self, ids: &[SubscriptionId]) -> Vec<SubscriptionId> {
        let mut seen = FxHashSet::default();
        ids.iter().copied().filter(|id| self.outer_regions(*id).is_none_or(|regions| seen.insert(regions))).collect()
    }

    /// The first and the last region in which the range of `id` is followed.
    fn outer_regions(&self, id: SubscriptionId) -> Option<(RegionId, RegionId)> {
        let SubscriptionLocation::Group(name) = self.homes.get(&id)? else { return None };
        let pieces = self.groups.get(name)?.tiling.pieces();
        Some((pieces.first()?.location.region()?, pieces.last()?.location.region()?))
    }
}
