//! Regions whose replicas are known to differ. Nobody knows which replica is correct, and a new one copies the leader. So schedulers leave
//! such a region alone, and only administrators change it.

use std::collections::BTreeSet;

use braid_proto::id::RegionId;

use super::RegionMap;

impl RegionMap {
    pub fn differing(&self) -> &BTreeSet<RegionId> {
        &self.differing
    }

    pub(crate) fn add_differing(&mut self, id: RegionId) {
        self.differing.insert(id);
        if let Some(region) = self.regions.get_mut(&id).or_else(|| self.unreported.get_mut(&id)) {
            region.replicas_differ = true;
        }
    }

    /// Sets the regions whose replicas differ. Those of all others do not.
    pub fn set_differing(&mut self, ids: BTreeSet<RegionId>) {
        for id in self.differing.union(&ids) {
            if let Some(region) = self.regions.get_mut(id).or_else(|| self.unreported.get_mut(id)) {
                region.replicas_differ = ids.contains(id);
            }
        }
        self.differing = ids;
    }
}
