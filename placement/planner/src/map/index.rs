//! Indexes by which regions are found without checking all of them. Every report updates them.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::id::RegionId;
use bytes::Bytes;

use super::region::RegionView;
use super::reports::ReportedRegion;

/// Indexes and sums. Only the first four include regions that no leader or replica has reported.
#[derive(Clone, Debug, Default)]
pub struct RegionIndexes {
    /// By first key.
    pub by_start: BTreeMap<Bytes, RegionId>,
    pub leaderless: BTreeSet<RegionId>,
    /// Regions about which something is known that their leader has not said.
    pub unconfirmed: BTreeSet<RegionId>,
    /// Keys at which a region begins, but none ends: there is a gap before them.
    pub holes: BTreeSet<Bytes>,
    pub by_bytes: BTreeSet<(u64, RegionId)>,
    pub by_keys: BTreeSet<(u64, RegionId)>,
    /// Regions without keys.
    pub empty: BTreeSet<RegionId>,
    /// By operations per second. Regions without any are left out.
    pub by_ops: BTreeSet<(u64, RegionId)>,
    /// By bytes written per second. Regions without any are left out.
    pub by_written: BTreeSet<(u64, RegionId)>,
    pub by_voters: BTreeMap<usize, BTreeSet<RegionId>>,
    /// By how close together their voters are.
    pub by_crowding: BTreeMap<u64, BTreeSet<RegionId>>,
    /// Regions that need repair, or are being changed: those that are not calm.
    pub unhealthy: BTreeSet<RegionId>,
    /// Regions with an operator in progress.
    pub moving: BTreeSet<RegionId>,
    pub frozen: BTreeSet<RegionId>,
    /// Approximate number of keys in all regions.
    pub keys: u64,
    /// Operations per second of all regions.
    pub ops: u64,
    /// Bytes written per second to all regions. Each region counts once.
    pub written: u64,
}

impl RegionIndexes {
    /// The `count` regions with most operations, then those with most bytes written. A region can be among both.
    pub(crate) fn busiest(&self, count: usize) -> impl Iterator<Item = RegionId> {
        let orders = [&self.by_ops, &self.by_written];
        orders.into_iter().flat_map(move |order| order.iter().rev().take(count)).map(|(_, id)| *id)
    }

    pub(super) fn add(&mut self, region: &RegionView) {
        let (id, reported) = (region.id(), &region.reported);
        let before = self.by_start.insert(reported.region.start.clone(), id);
        assert!(before.is_none(), "two regions begin at the same key: {id} and {before:?}");
        if !reported.leader.is_valid() {
            self.leaderless.insert(id);
        }
        if !region.is_confirmed() {
            self.unconfirmed.insert(id);
        }
        if !region.is_counted() {
            return;
        }
        self.add_amounts(reported);
        self.by_voters.entry(region.voters().count()).or_default().insert(id);
        self.by_crowding.entry(region.crowding).or_default().insert(id);
        if !region.is_healthy() {
            self.unhealthy.insert(id);
        }
        if region.goal.is_some() {
            self.moving.insert(id);
        }
        if reported.is_frozen() {
            self.frozen.insert(id);
        }
    }

    pub(super) fn remove(&mut self, region: &RegionView) {
        let (id, reported) = (region.id(), &region.reported);
        self.by_start.remove(&reported.region.start);
        self.leaderless.remove(&id);
        self.unconfirmed.remove(&id);
        if !region.is_counted() {
            return;
        }
        self.remove_amounts(reported);
        take(&mut self.by_voters, region.voters().count(), id);
        take(&mut self.by_crowding, region.crowding, id);
        self.unhealthy.remove(&id);
        self.moving.remove(&id);
        self.frozen.remove(&id);
    }

    pub(super) fn add_amounts(&mut self, reported: &ReportedRegion) {
        let id = reported.region.region_id();
        self.by_bytes.insert((reported.bytes, id));
        self.by_keys.insert((reported.keys, id));
        if reported.keys == 0 {
            self.empty.insert(id);
        }
        if reported.load.ops > 0 {
            self.by_ops.insert((reported.load.ops, id));
        }
        if reported.load.written > 0 {
            self.by_written.insert((reported.load.written, id));
        }
        self.keys += reported.keys;
        self.ops += reported.load.ops;
        self.written += reported.load.written;
    }

    pub(super) fn remove_amounts(&mut self, reported: &ReportedRegion) {
        let id = reported.region.region_id();
        self.by_bytes.remove(&(reported.bytes, id));
        self.by_keys.remove(&(reported.keys, id));
        self.empty.remove(&id);
        self.by_ops.remove(&(reported.load.ops, id));
        self.by_written.remove(&(reported.load.written, id));
        self.keys -= reported.keys;
        self.ops -= reported.load.ops;
        self.written -= reported.load.written;
    }
}

fn take<K: Ord>(sets: &mut BTreeMap<K, BTreeSet<RegionId>>, key: K, id: RegionId) {
    if let Some(set) = sets.get_mut(&key) {
        set.remove(&id);
        if set.is_empty() {
            sets.remove(&key);
        }
    }
}

/// Visits every member of a set once, from a point that depends on `seed` to the end, and then from the beginning. So schedulers that check
/// only some of many regions check others the next time.
pub fn around(set: &BTreeSet<RegionId>, seed: u64) -> impl Iterator<Item = RegionId> + '_ {
    let first = set.first().map_or(0, |id| id.0);
    let last = set.last().map_or(0, |id| id.0);
    let from = RegionId(first + seed % (last - first + 1));
    set.range(from..).chain(set.range(..from)).copied()
}
