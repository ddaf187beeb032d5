//! The memory that each store needs for leases. Only leaders hold leases, but after failures a store may have to lead all its regions. So
//! the leases of every replica count, and grants end when they fill the memory that any store has for them.

use std::collections::BTreeMap;

use braid_planner::RegionMap;
use braid_proto::id::StoreId;
use braid_proto::key::all_leases;

use super::liveness::LivenessTracker;

pub struct LeaseMemory {
    pub store: StoreId,
    pub bytes: u64,
    pub bytes_max: u64,
}

impl LeaseMemory {
    /// The lease memory of the store whose leases take the largest part of its limit. Stores that have reported no limit to this leader are
    /// left out.
    pub fn of_fullest_store(map: &RegionMap, liveness: &LivenessTracker) -> Option<Self> {
        let mut sums = BTreeMap::<StoreId, u64>::new();
        for region in map.overlapping(&all_leases()) {
            region
                .stores()
                .for_each(|store| *sums.entry(store).or_default() += region.reported.lease_bytes.unwrap_or(0));
        }
        let with_limit = |(store, bytes)| {
            let bytes_max = liveness.stats(store)?.lease_bytes_max;
            (bytes_max > 0).then_some(Self { store, bytes, bytes_max })
        };
        sums.into_iter().filter_map(with_limit).max_by_key(Self::percent)
    }

    pub fn percent(&self) -> u64 {
        self.bytes * 100 / self.bytes_max
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= self.bytes_max
    }
}
