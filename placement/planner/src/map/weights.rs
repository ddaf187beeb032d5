//! The share of the data that each store should hold.
//!
//! A weight set by an administrator is used as it is. All other stores are weighed by capacity, and the median one of them has weight 1.
//! Capacities that are nearly equal count as equal, and small changes of a capacity are ignored, so that neither moves any data.
//!
//! Leaders and load do not follow capacity: a larger disk says nothing about processors.

use braid_proto::id::StoreId;

use super::store::{StoreAvailability, StoreView};
use super::{RegionMap, WEIGHT_MIN};

/// Capacities count as equal if they differ by at most one part in this many. That covers a terabyte beside a tebibyte.
const EQUAL_PARTS: u64 = 10;
/// A store is weighed again when its capacity has changed by one part in this many. On ZFS and btrfs it changes a little all the time.
const CHANGE_PARTS: u64 = 20;

impl RegionMap {
    /// Updates what a store reports about its disk.
    pub fn set_space(&mut self, id: StoreId, capacity_bytes: u64, available_bytes: u64) {
        let Some(store) = self.stores.get_mut(&id) else { return };
        (store.capacity_bytes, store.available_bytes) = (capacity_bytes, available_bytes);
        if capacity_bytes > 0 && capacity_bytes.abs_diff(store.weighed_bytes) > store.weighed_bytes / CHANGE_PARTS {
            (store.weighed_bytes, store.full_at_bytes, store.cost_factor) = (capacity_bytes, 0, 1);
        }
    }

    /// Computes the data weight of every store. This sorts all stores, so call it once after updating them.
    pub fn weigh(&mut self) {
        let by_capacity = |store: &&StoreView| {
            store.follows_capacity() && store.weighed_bytes > 0 && store.state != StoreAvailability::Removed
        };
        let mut sizes: Vec<(u64, StoreId)> =
            self.stores().filter(by_capacity).map(|store| (store.weighed_bytes, store.id)).collect();
        sizes.sort_unstable();
        let mut smallest_alike = 0;
        for (bytes, _) in &mut sizes {
            if *bytes - smallest_alike > smallest_alike / EQUAL_PARTS {
                smallest_alike = *bytes;
            }
            *bytes = smallest_alike;
        }
        self.stores.values_mut().for_each(|store| store.data_weight = store.weight);
        for (bytes, id) in &sizes {
            let (median, _) = sizes[(sizes.len() - 1) / 2];
            let hundredths = (*bytes as f64 / median as f64 * 100.0).round();
            self.stores.entry(*id).and_modify(|store| store.data_weight = (hundredths / 100.0).max(WEIGHT_MIN));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn weights(map: &mut RegionMap) -> Vec<f64> {
        map.weigh();
        map.stores().map(|store| store.data_weight).collect()
    }

    fn with_capacities(capacities: &[u64]) -> RegionMap {
        let mut map = RegionMap::default();
        for (id, capacity) in (1..).map(StoreId).zip(capacities) {
            map.put_store(id, BTreeMap::new(), 1.0);
            map.set_space(id, *capacity, *capacity);
        }
        map
    }

    #[test]
    fn weights_follow_capacities_that_clearly_differ() {
        assert_eq!(weights(&mut with_capacities(&[1_000, 1_099, 1_024])), [1.0; 3]);
        assert_eq!(weights(&mut with_capacities(&[500, 1_000, 1_010, 4_000])), [0.5, 1.0, 1.0, 4.0]);
        assert_eq!(weights(&mut with_capacities(&[1, 1_000, 1_000, 0])), [WEIGHT_MIN, 1.0, 1.0, 1.0]);
    }

    #[test]
    fn a_capacity_that_wavers_changes_nothing_but_an_enlarged_disk_does() {
        let mut map = with_capacities(&[1_000, 1_000, 1_090]);
        map.set_space(StoreId(3), 1_120, 0);
        assert_eq!(weights(&mut map), [1.0; 3]);
        map.set_space(StoreId(3), 2_000, 0);
        assert_eq!(weights(&mut map), [1.0, 1.0, 2.0]);
    }

    #[test]
    fn a_weight_set_by_hand_is_relative_to_the_stores_without_one() {
        let mut map = with_capacities(&[1_000, 8_000, 8_000]);
        map.put_store(StoreId(2), BTreeMap::new(), 2.0);
        map.put_store(StoreId(3), BTreeMap::new(), 0.5);
        assert_eq!(weights(&mut map), [1.0, 2.0, 0.5]);
    }
}
