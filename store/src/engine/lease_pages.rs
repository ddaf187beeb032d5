//! Lists the leases of all regions of a store in one pass, for the promotion of a standby.
//!
//! The index is sorted by lease, so a pass for each region would cost regions times leases. The first region that is asked for a page reads
//! that page for all regions. Another region can use the page if its [`PublishedState`] is still the same allocation, because every change
//! of a region's data replaces a state that is shared.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use braid_proto::id::RegionId;
use braid_proto::key::KeyRange;
use braid_proto::pb::UsedLeasesResponse;
use braid_store_core::view::Damaged;
use parking_lot::Mutex;

use super::region::{PublishedState, RegionData};
use super::snapshot::EngineSnapshot;

/// The pages that callers still hold, by their first lease id.
#[derive(Default)]
pub struct LeasePages(Mutex<BTreeMap<u64, Weak<LeasePage>>>);

pub struct LeasePage {
    regions: BTreeMap<RegionId, (Arc<PublishedState>, Vec<i64>)>,
    next: u64,
}

impl LeasePages {
    /// The page that starts at the id `from`. If there is none, reads it for `regions`, while other callers wait.
    ///
    /// # Errors
    /// The rows of one of the regions cannot be read.
    pub fn get_or_read(
        &self,
        regions: &[&RegionData],
        from: u64,
        leases_max: usize,
    ) -> Result<Arc<LeasePage>, Damaged> {
        let mut pages = self.0.lock();
        pages.retain(|_, page| page.strong_count() > 0);
        if let Some(page) = pages.get(&from).and_then(Weak::upgrade) {
            return Ok(page);
        }
        let page = Arc::new(LeasePage::read(regions, from, leases_max)?);
        pages.insert(from, Arc::downgrade(&page));
        Ok(page)
    }
}

impl LeasePage {
    /// The leases in `range` at `snapshot`. `None` if its region has changed, or has other user keys than `range`.
    pub fn leases_of(&self, snapshot: &EngineSnapshot, range: &KeyRange) -> Option<UsedLeasesResponse> {
        let (state, leases) = self.regions.get(&snapshot.region())?;
        let is_same = std::ptr::eq(Arc::as_ptr(state), snapshot.published()) && user_keys(state) == *range;
        is_same.then(|| UsedLeasesResponse { leases: leases.clone(), next: self.next })
    }

    fn read(regions: &[&RegionData], from: u64, leases_max: usize) -> Result<Self, Damaged> {
        let state_of = |data: &RegionData| Arc::clone(&data.inner.read().published);
        let mut states: Vec<_> = regions.iter().map(|&data| (data, state_of(data))).collect();
        let Some(first) = regions.first() else { return Ok(Self { regions: BTreeMap::new(), next: 0 }) };
        // It covers the whole database.
        let snapshot = first.snapshot()?;
        states.retain(|(data, state)| Arc::ptr_eq(state, &state_of(data)) && !user_keys(state).is_empty());
        states.sort_by(|(_, one), (_, other)| one.range.start.cmp(&other.range.start));
        // Ranges overlap during a split or a merge.
        states.dedup_by(|(_, later), (_, earlier)| earlier.range.contains(&later.range.start));
        let ranges: Vec<KeyRange> = states.iter().map(|(_, state)| user_keys(state)).collect();
        let (found, next) = snapshot.leases_by_range(&ranges, from, leases_max)?;
        let regions = states.into_iter().zip(found).map(|((data, state), leases)| (data.region(), (state, leases)));
        Ok(Self { regions: regions.collect(), next })
    }
}

fn user_keys(state: &PublishedState) -> KeyRange {
    state.range.intersect(&KeyRange::user(b"", &[0]))
}
