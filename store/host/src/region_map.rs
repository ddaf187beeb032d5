//! Maps and sets by region id, for lookups that every raft message makes. Among thousands of regions, a tree misses the processor's cache
//! several times for each. The hash has no random seed, so that the same input has the same result.

use std::collections::{HashMap, HashSet};

use foldhash::fast::FixedState;

pub(crate) type RegionMap<T> = HashMap<u64, T, FixedState>;
pub(crate) type RegionSet = HashSet<u64, FixedState>;

/// These ids in ascending order.
pub(crate) fn in_order<'a>(regions: impl IntoIterator<Item = &'a u64>) -> Vec<u64> {
    let mut regions: Vec<u64> = regions.into_iter().copied().collect();
    regions.sort_unstable();
    regions
}

/// Empties `regions`, and returns them in ascending order. Keeps room for as many, but not for all that it ever had.
pub(crate) fn take_in_order(regions: &mut RegionSet) -> Vec<u64> {
    let taken = in_order(&*regions);
    regions.clear();
    regions.shrink_to(taken.len().max(512));
    taken
}
