//! Keeps sums and indexes consistent with the regions: a region is removed together with its part of them, changed, and added again.

use braid_proto::id::{RegionId, StoreId};

use super::RegionMap;
use super::region::RegionView;
use super::reports::ReportedRegion;

impl RegionMap {
    /// Changes anything that indexes and sums depend on.
    pub(super) fn change_region(&mut self, id: RegionId, change: impl FnOnce(&mut RegionView)) {
        if let Some(mut region) = self.unlink(id) {
            change(&mut region);
            self.link(region);
        }
    }

    /// Takes a report that [differs only in amounts](RegionView::differs_only_in_amounts), without any search by key.
    pub(super) fn measure(&mut self, mut reported: ReportedRegion, now_ms: u64) {
        let Some(mut region) = self.regions.remove(&reported.region.region_id()) else { return };
        self.index.remove_amounts(&region.reported);
        self.count(&region, |sum, amount| *sum -= amount);
        // Equal, but its keys are not part of a message.
        reported.region.clone_from(&region.reported.region);
        region.update(reported, now_ms);
        self.index.add_amounts(&region.reported);
        self.count(&region, |sum, amount| *sum += amount);
        self.regions.insert(region.id(), region);
    }

    pub(super) fn link(&mut self, mut region: RegionView) {
        region.crowding = self.crowding(&region.voter_stores());
        self.index.add(&region);
        let (id, start) = (region.id(), region.reported.region.start.clone());
        if !region.is_counted() {
            self.unreported.insert(id, region);
            return self.update_gaps(&start);
        }
        self.count_partners(&region, 1);
        self.count(&region, |sum, amount| *sum += amount);
        let leader = region.leader_store();
        for store in region.stores() {
            let store = self.store_mut(store);
            store.replicas.insert(id);
            if store.id == leader {
                store.leaders.insert(id);
            }
        }
        self.regions.insert(id, region);
        self.update_gaps(&start);
    }

    pub(super) fn unlink(&mut self, id: RegionId) -> Option<RegionView> {
        if let Some(region) = self.unreported.remove(&id) {
            self.index.remove(&region);
            self.update_gaps(&region.reported.region.start);
            return Some(region);
        }
        let region = self.regions.remove(&id)?;
        self.index.remove(&region);
        self.count_partners(&region, -1);
        self.count(&region, |sum, amount| *sum -= amount);
        for store in region.stores() {
            let store = self.store_mut(store);
            store.replicas.remove(&id);
            store.leaders.remove(&id);
        }
        self.update_gaps(&region.reported.region.start);
        Some(region)
    }

    fn count(&mut self, region: &RegionView, add: impl Fn(&mut u64, u64)) {
        add(&mut self.data_bytes, region.weight_bytes());
        let mut count_on = |id: StoreId, planned: bool, leads: bool| {
            let store = self.store_mut(id);
            let sums = if planned { &mut store.planned } else { &mut store.held };
            add(&mut sums.replicas, 1);
            add(&mut sums.bytes, region.weight_bytes());
            add(&mut sums.reported_bytes, region.reported.bytes);
            add(&mut sums.written, region.reported.load.written);
            add(&mut sums.work, region.steady_load().replica_work());
            if leads {
                add(&mut sums.work, region.steady_load().leader_work());
                add(&mut sums.steady_ops, region.steady_load().ops);
                add(&mut sums.leaders, 1);
                add(&mut sums.ops, region.reported.load.ops);
            }
        };
        let leader = region.leader_store();
        region.stores().for_each(|store| count_on(store, false, store == leader));
        let (stores, leader) = region.planned();
        stores.into_iter().for_each(|store| count_on(store, true, store == leader));
    }
}
