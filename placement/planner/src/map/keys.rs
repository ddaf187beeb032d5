//! Finds regions by key, and their neighbours.

use std::ops::Bound;

use braid_proto::key::KeyRange;
use braid_proto::pb::Route;
use bytes::Bytes;

use super::{RegionMap, RegionView};

/// The size of the regions' boundaries, in bytes, after which a list of routes gets no more. A key can be longer than a megabyte, and a
/// response that is too large would never arrive.
const ROUTES_BYTES: usize = 4 << 20;

impl RegionMap {
    pub fn at(&self, key: &[u8]) -> Option<&RegionView> {
        let (_, id) = self.index.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        self.get(*id).filter(|known| known.reported.region.range().contains(key))
    }

    /// The regions that have keys in `range`, in key order.
    pub fn overlapping<'a>(&'a self, range: &KeyRange) -> impl Iterator<Item = &'a RegionView> + use<'a> {
        let by_start = &self.index.by_start;
        let first = by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(&range.start[..]))).next_back();
        let from = first.map_or_else(|| range.start.clone(), |(start, _)| start.clone());
        let (range, end) = (range.clone(), range.end.clone());
        let near = by_start.range(from..).take_while(move |(start, _)| end.is_empty() || **start < end);
        near.filter_map(move |(_, id)| self.get(*id))
            .filter(move |known| known.reported.region.range().overlaps(&range))
    }

    /// At most `limit` regions in key order, from the one that has `key` up to the first gap. Fewer if their boundaries are long.
    pub fn routes(&self, key: &[u8], limit: usize) -> Vec<Route> {
        let Some(first) = self.at(key) else { return Vec::new() };
        let mut next = &first.reported.region.start;
        let following = self.index.by_start.range::<Bytes, _>(next..).take(limit).map_while(|(_, id)| self.get(*id));
        let mut bytes = 0;
        let adjoining = following.take_while(|known| {
            let region = &known.reported.region;
            let (adjoins, fits) = (region.start == *next, bytes < ROUTES_BYTES);
            next = &region.end;
            bytes += region.start.len() + region.end.len();
            adjoins && fits
        });
        adjoining.map(RegionView::route).collect()
    }

    /// The region that begins where `region` ends.
    pub fn next(&self, region: &RegionView) -> Option<&RegionView> {
        let end = &region.reported.region.end;
        let next = self.index.by_start.get(end).filter(|_| !end.is_empty())?;
        self.regions.get(next)
    }

    /// The region that ends where `region` begins.
    pub fn previous(&self, region: &RegionView) -> Option<&RegionView> {
        let start = &region.reported.region.start;
        let (_, previous) = self.index.by_start.range::<Bytes, _>(..start).next_back()?;
        self.regions.get(previous).filter(|previous| previous.reported.region.end == *start)
    }
}
