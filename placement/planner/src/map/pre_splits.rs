//! Regions that an administrator has split at a key, and that have never had a key. No scheduler merges them.
//!
//! Both halves are noted when the split starts, so a client that disconnects changes nothing. A half is forgotten once its leader has
//! counted a key in it. Handover notes pass the set on to the next leader of placement.

use std::collections::BTreeSet;

use braid_proto::id::RegionId;

use super::{RegionMap, RegionView};

/// Most regions that are kept. All are stored in one row of placement's state.
const PRE_SPLITS_MAX: usize = 4_096;

impl RegionMap {
    pub fn pre_splits(&self) -> &BTreeSet<RegionId> {
        &self.pre_splits
    }

    pub(crate) fn add_pre_split(&mut self, id: RegionId) {
        self.pre_splits.insert(id);
        if self.pre_splits.len() > PRE_SPLITS_MAX
            && let Some(region) = self.pre_splits.pop_first()
        {
            tracing::warn!(%region, limit = PRE_SPLITS_MAX, "too many unused pre-split regions; the oldest may be merged");
        }
    }

    /// Forgets the regions that have keys, or have ended. `is_whole`: the map has no gaps.
    pub(super) fn forget_used_pre_splits(&mut self, is_whole: bool) {
        // The right half of a split in progress is not known yet.
        let may_appear = |id: &RegionId| !is_whole || id.0 > self.newest_id || !self.index.moving.is_empty();
        let is_unused = |region: &RegionView| !has_keys(region);
        self.pre_splits.retain(|id| self.regions.get(id).map_or_else(|| may_appear(id), is_unused));
    }
}

/// Whether the region certainly has keys. An estimate may count those of its neighbours, and an operator may be about to split them off.
fn has_keys(region: &RegionView) -> bool {
    region.reported.keys > 0 && !region.reported.keys_estimated && region.is_confirmed() && region.goal.is_none()
}
