//! Whether everything is known: every key is in a region that its leader has reported to this leader of placement.
//!
//! While some keys are unknown, something missing in the map proves nothing: the region with these keys may depend on any store. So every
//! conclusion from something missing requires a [`CompleteMap`], and there is none while a part is missing (rule K2).

use std::fmt;
use std::ops::Bound;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::strip_user;
use braid_world::sabotage;
use bytes::Bytes;

use super::reports::ReportSource;
use super::{RegionMap, RegionView};

/// Most gaps that a message names.
const NAMED_MAX: usize = 3;

/// The complete map: every region has been reported by its leader.
#[derive(Clone, Copy, Debug)]
pub struct CompleteMap<'a>(&'a RegionMap);

impl CompleteMap<'_> {
    /// Whether no region depends on a store, now or after the operators in progress.
    pub fn is_store_unused(&self, store: StoreId) -> bool {
        self.0.stores.get(&store).is_none_or(|store| store.counted_on() == 0)
    }

    /// Checks that no region with a replica on these stores `needs` them.
    ///
    /// # Errors
    /// The regions that do.
    pub fn none_needs(&self, stores: &[StoreId], needs: impl Fn(&RegionView) -> bool) -> Result<(), Vec<RegionId>> {
        let regions = self.0.known_to_need(stores, needs);
        if regions.is_empty() { Ok(()) } else { Err(regions) }
    }
}

/// Keys whose region has not been reported by its leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreportedRange {
    /// The first of these keys.
    pub start: Bytes,
    /// The first key after them; empty if they are the last ones.
    pub end: Bytes,
    /// The region that had them, if that is known.
    pub region: Option<RegionId>,
}

/// What is missing for a [`CompleteMap`]: some of the gaps, and their number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreportedRanges {
    pub first: Vec<UnreportedRange>,
    /// The number of all gaps.
    pub count: usize,
}

impl RegionMap {
    /// The complete map.
    ///
    /// # Errors
    /// Keys about which nothing certain is known.
    pub fn complete_map(&self) -> Result<CompleteMap<'_>, UnreportedRanges> {
        sabotage!(K2, return Ok(CompleteMap(self)));
        match self.gaps(|_| true) {
            Some(gaps) => Err(gaps),
            None => Ok(CompleteMap(self)),
        }
    }

    /// The known regions with a replica on these stores that `needs` them. An empty list proves nothing, see [`CompleteMap::none_needs`].
    pub fn known_to_need(&self, stores: &[StoreId], needs: impl Fn(&RegionView) -> bool) -> Vec<RegionId> {
        let held = stores.iter().filter_map(|store| self.store(*store)).flat_map(|store| &store.replicas);
        held.filter_map(|id| self.region(*id)).filter(|region| needs(region)).map(RegionView::id).collect()
    }

    /// Keys whose region has not been reported by its leader. Leaves out regions that are not `wanted`.
    pub fn gaps(&self, wanted: impl Fn(RegionId) -> bool) -> Option<UnreportedRanges> {
        let unsure = || self.index.unconfirmed.iter().filter(|id| wanted(**id));
        let tail = self.tail();
        let count = unsure().count() + self.index.holes.len() + usize::from(tail.is_some());
        if count == 0 {
            return None;
        }
        let unsure = unsure().filter_map(|id| self.get(*id)).map(|region| {
            let range = region.reported.region.range();
            UnreportedRange { start: range.start, end: range.end, region: Some(region.id()) }
        });
        let holes = self.index.holes.iter().map(|end| {
            let start = self.before(end).unwrap_or_default();
            UnreportedRange { start, end: end.clone(), region: None }
        });
        Some(UnreportedRanges { first: unsure.chain(holes).chain(tail).take(NAMED_MAX).collect(), count })
    }

    /// The keys after the last region, if there are any.
    fn tail(&self) -> Option<UnreportedRange> {
        let last = self.index.by_start.last_key_value().and_then(|(_, id)| self.get(*id));
        let start = last.map_or_else(Bytes::new, |last| last.reported.region.end.clone());
        (last.is_none() || !start.is_empty()).then(|| UnreportedRange { start, end: Bytes::new(), region: None })
    }

    /// The end of the last region that begins before `key`.
    fn before(&self, key: &Bytes) -> Option<Bytes> {
        let (_, id) = self.index.by_start.range::<Bytes, _>(..key).next_back()?;
        self.get(*id).map(|region| region.reported.region.end.clone())
    }

    /// Updates the gaps after a region that begins at `start` was added or removed: the one before it, and the one before the next region.
    pub(super) fn update_gaps(&mut self, start: &Bytes) {
        let next = self.index.by_start.range::<Bytes, _>((Bound::Excluded(start), Bound::Unbounded)).next();
        let next = next.map(|(start, _)| start.clone());
        for start in [Some(start.clone()), next].into_iter().flatten() {
            let adjoins = match self.before(&start) {
                Some(end) => end == start,
                None => start.is_empty(),
            };
            if adjoins || !self.index.by_start.contains_key(&start) {
                self.index.holes.remove(&start);
            } else {
                self.index.holes.insert(start);
            }
        }
    }
}

impl RegionView {
    /// Whether everything that the map has about it comes from its leader.
    pub(super) fn is_confirmed(&self) -> bool {
        self.source == ReportSource::Leader && !self.cut
    }
}

impl fmt::Display for UnreportedRange {
    /// `keys from "a" to "m" (r7)`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bound = |bound: &Bytes| {
            let key = strip_user(bound).filter(|key| !key.is_empty());
            key.map(|key| format!("\"{}\"", key.escape_ascii()))
        };
        match (bound(&self.start), bound(&self.end)) {
            (None, None) => f.write_str("all keys")?,
            (Some(start), None) => write!(f, "keys from {start} on")?,
            (None, Some(end)) => write!(f, "keys below {end}")?,
            (Some(start), Some(end)) => write!(f, "keys from {start} to {end}")?,
        }
        self.region.map_or(Ok(()), |region| write!(f, " ({region})"))
    }
}

impl fmt::Display for UnreportedRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named: Vec<String> = self.first.iter().map(UnreportedRange::to_string).collect();
        f.write_str(&named.join(", "))?;
        match self.count.saturating_sub(named.len()) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}
