//! Which regions are on a host, and where: one map under one lock.
//!
//! Invariant: no two initialised regions of a host ever overlap. They do not overlap the range that an incoming raft snapshot reserves
//! either, except regions that end when it is installed (`merge_source`), nor the range of a destroyed peer whose data still exists.
//! Everything that creates, splits or replaces a region goes through this table first.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use braid_proto::key::KeyRange;
use braid_proto::pb::Region;
use bytes::Bytes;

use crate::peer_handle::PeerHandle;

#[derive(Default)]
pub struct RegionTable {
    regions: HashMap<u64, RegionTableEntry>,
    /// Initialised regions by their first key.
    by_start: BTreeMap<Bytes, u64>,
    /// Ranges that no other region may take, by region.
    reserved: BTreeMap<(u64, RangeReservation), KeyRange>,
}

/// What a range is reserved for. Each reservation is released separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RangeReservation {
    /// A raft snapshot of the region, which is about to fill it.
    Snapshot,
    /// The data of a destroyed peer of the region, until it is deleted.
    DestroyedData,
}

struct RegionTableEntry {
    /// The same value as in the handle, as long as it has not changed there.
    region: Arc<Region>,
    handle: PeerHandle,
}

impl RegionTable {
    pub fn get(&self, region: u64) -> Option<&PeerHandle> {
        self.regions.get(&region).map(|slot| &slot.handle)
    }

    pub fn at(&self, key: &[u8]) -> Option<&PeerHandle> {
        let (_, id) =
            self.by_start.range::<[u8], _>((std::ops::Bound::Unbounded, std::ops::Bound::Included(key))).next_back()?;
        let slot = &self.regions[id];
        slot.region.range().contains(key).then_some(&slot.handle)
    }

    /// All peers in key order.
    pub fn handles(&self) -> impl Iterator<Item = &PeerHandle> {
        self.by_start.values().map(|id| &self.regions[id].handle)
    }

    /// The peers whose regions overlap `range`, in key order.
    pub fn handles_in(&self, range: &KeyRange) -> impl Iterator<Item = &PeerHandle> {
        // Regions do not overlap each other, so only the last one that starts before `range` and those inside count.
        let before = self.by_start.range::<Bytes, _>(..&range.start).next_back();
        let inside = self.by_start.range::<Bytes, _>(&range.start..);
        let inside = inside.take_while(|(start, _)| range.end.is_empty() || **start < range.end);
        let slots = before.into_iter().chain(inside).map(|(_, id)| &self.regions[id]);
        slots.filter(|slot| slot.region.range().overlaps(range)).map(|slot| &slot.handle)
    }

    /// A region other than `except` that holds, or will hold, keys of `range`.
    pub fn overlapping(&self, range: &KeyRange, except: u64) -> Option<u64> {
        self.overlapping_but(range, except, |_| false)
    }

    /// The same, without regions for which `yields` is true.
    pub fn overlapping_but(&self, range: &KeyRange, except: u64, yields: impl Fn(u64) -> bool) -> Option<u64> {
        self.handles_in(range).map(PeerHandle::id).find(|id| *id != except && !yields(*id)).or_else(|| {
            let mut reserved = self.reserved.iter();
            reserved.find(|((id, _), held)| *id != except && held.overlaps(range)).map(|((id, _), _)| *id)
        })
    }

    /// Adds a region, or replaces it by its new state. Panics if it would overlap, because the caller has checked that under the same lock.
    pub fn put(&mut self, region: Region, handle: PeerHandle) {
        if let Some(old) = self.regions.remove(&region.id) {
            self.by_start.remove(&old.region.start);
        }
        if let Some(other) = self.overlapping(&region.range(), region.id) {
            panic!("r{} would overlap r{other} on this host", region.id);
        }
        self.by_start.insert(region.start.clone(), region.id);
        let shared = Some(handle.region()).filter(|shared| **shared == region);
        self.regions.insert(region.id, RegionTableEntry { region: shared.unwrap_or_else(|| Arc::new(region)), handle });
    }

    pub fn remove(&mut self, region: u64) {
        if let Some(slot) = self.regions.remove(&region) {
            self.by_start.remove(&slot.region.start);
        }
    }

    /// The ranges of all regions that overlap `range`, including those whose raft snapshot is arriving.
    pub fn ranges_in(&self, range: &KeyRange) -> Vec<KeyRange> {
        let held = self.by_start.values().map(|id| self.regions[id].region.range());
        let arriving = self.reserved.iter().filter(|((_, holder), _)| *holder == RangeReservation::Snapshot);
        held.chain(arriving.map(|(_, range)| range.clone())).filter(|held| held.overlaps(range)).collect()
    }

    /// Reserves `range` until the data of a destroyed peer of `region` is deleted there. False: another region is there.
    pub fn reserve(&mut self, region: u64, range: KeyRange) -> bool {
        let free = self.overlapping(&range, region).is_none();
        if free {
            self.reserved.insert((region, RangeReservation::DestroyedData), range);
        }
        free
    }

    /// Reserves `range` for a raft snapshot of `region`. It may overlap regions in `ending`, which end before the snapshot is installed.
    /// False: another region is there, or data of an earlier peer of `region`.
    pub fn reserve_over(&mut self, region: u64, range: KeyRange, ending: &[u64]) -> bool {
        let free = self.overlapping_but(&range, region, |id| ending.contains(&id)).is_none()
            && !self.reserved.contains_key(&(region, RangeReservation::DestroyedData));
        if free {
            self.reserved.insert((region, RangeReservation::Snapshot), range);
        }
        free
    }

    /// Whether a raft snapshot of a region other than `region` is arriving that will replace data in `range`.
    pub fn is_taken_over(&self, region: u64, range: &KeyRange) -> bool {
        let takes = |(id, holder): &(u64, RangeReservation)| *id != region && *holder == RangeReservation::Snapshot;
        self.reserved.iter().any(|(key, held)| takes(key) && held.overlaps(range))
    }

    /// Whether a raft snapshot of `region` is arriving, or old data of it is being deleted.
    pub fn is_reserved(&self, region: u64) -> bool {
        [RangeReservation::Snapshot, RangeReservation::DestroyedData]
            .iter()
            .any(|holder| self.reserved.contains_key(&(region, *holder)))
    }

    pub fn release(&mut self, region: u64, holder: RangeReservation) {
        self.reserved.remove(&(region, holder));
    }

    /// Hosts that share a region with `host`.
    pub fn neighbours(&self, host: u64) -> HashSet<u64> {
        let peers = self.regions.values().flat_map(|slot| &slot.region.peers);
        peers.map(|peer| peer.store_id).filter(|store| *store != host).collect()
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.regions.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(id: u64, start: &'static str, end: &'static str) -> Region {
        Region { id, start: start.into(), end: end.into(), ..Default::default() }
    }

    fn table() -> RegionTable {
        let mut table = RegionTable::default();
        for region in [region(1, "b", "d"), region(2, "d", "f"), region(3, "k", "")] {
            table.put(region.clone(), PeerHandle::detached(&region));
        }
        table
    }

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange { start: start.into(), end: end.into() }
    }

    #[test]
    fn keys_find_their_region() {
        let table = table();
        let at = |key: &str| table.at(key.as_bytes()).map(|handle| handle.region().id);
        assert_eq!(
            [at("a"), at("b"), at("dz"), at("f"), at("k"), at("zz")],
            [None, Some(1), Some(2), None, Some(3), Some(3)]
        );
    }

    #[test]
    fn overlaps_are_seen_from_every_side() {
        let mut table = table();
        assert_eq!(table.overlapping(&range("a", "b"), 9), None);
        assert_eq!(table.overlapping(&range("a", "c"), 9), Some(1));
        assert_eq!(table.overlapping(&range("c", "c1"), 9), Some(1));
        assert_eq!(table.overlapping(&range("c", "e"), 1), Some(2));
        assert_eq!(table.overlapping(&range("f", "k"), 9), None);
        assert_eq!(table.overlapping(&range("f", ""), 9), Some(3));
        assert_eq!(table.overlapping(&range("z", ""), 9), Some(3));
        assert!(table.reserve(9, range("f", "h")));
        assert!(!table.reserve(10, range("g", "k")));
        table.release(9, RangeReservation::DestroyedData);
        assert!(table.reserve(10, range("g", "k")));
    }

    #[test]
    fn a_raft_snapshot_that_is_refused_frees_nothing_of_what_a_destroyed_peer_has_left() {
        let mut table = table();
        assert!(table.reserve(9, range("f", "h")));
        assert!(
            !table.reserve_over(9, range("f", "h"), &[]),
            "the old data would be deleted together with the snapshot's"
        );
        table.release(9, RangeReservation::Snapshot);
        assert!(!table.reserve_over(10, range("g", "k"), &[]) && table.is_reserved(9));
        table.release(9, RangeReservation::DestroyedData);
        assert!(table.reserve_over(10, range("g", "k"), &[]));
        assert_eq!(table.ranges_in(&range("a", "j")), [range("b", "d"), range("d", "f"), range("g", "k")]);
    }

    #[test]
    fn a_split_keeps_the_table_tight() {
        let mut table = table();
        table.put(region(3, "k", "p"), PeerHandle::detached(&region(3, "k", "p")));
        table.put(region(4, "p", ""), PeerHandle::detached(&region(4, "p", "")));
        assert_eq!(table.handles().map(|handle| handle.region().id).collect::<Vec<_>>(), [1, 2, 3, 4]);
        assert_eq!(table.len(), 4);
    }

    #[test]
    #[should_panic(expected = "would overlap")]
    fn an_overlap_cannot_be_put_in() {
        table().put(region(5, "a", "c"), PeerHandle::detached(&region(5, "a", "c")));
    }
}
