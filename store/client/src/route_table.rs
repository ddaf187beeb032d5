//! Which region holds which keys, as far as this process knows. Pure.
//!
//! - A region replaces all regions that it overlaps, unless one of them is newer: it has a larger version, or if it is the same region, a
//!   larger (version, conf_ver). So old information, from a slow store or from placement, is dropped.
//! - Leaders are hints. [`Route::set_leader`] sets a store that has answered as the leader. Placement's information is older, and is used
//!   only if there is no hint.
//! - Correctness does not depend on any of this: stores compare the epoch by equality, and reject a mismatch with the current regions.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{Peer, Region, RegionEpoch};
use bytes::Bytes;
use tokio::sync::futures::Notified;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep_until};

use crate::region_health::OutageTracker;

/// While a region has no known leader, its replicas get one request in this time, however many wait.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// One region as this process knows it, and the store that is believed to lead it.
#[derive(Debug)]
pub struct Route {
    pub region: RegionId,
    /// The epoch that requests contain.
    pub epoch: RegionEpoch,
    /// Its internal keys.
    pub range: KeyRange,
    pub peers: Vec<Peer>,
    /// How long it has not answered anyone in this process.
    pub health: OutageTracker,
    /// Whether its replicas are being asked if one of them has replaced the leader.
    pub(crate) is_checked: AtomicBool,
    /// Store id of the leader; 0: unknown.
    leader: AtomicU64,
    /// Whether that store has answered as the leader. Otherwise it is only a hint.
    is_confirmed: AtomicBool,
    /// Requests queue here while no leader is known.
    probes: Mutex<LeaderProbes>,
    /// Wakes requests that wait for a newer route or another leader.
    changed: Notify,
}

#[derive(Debug, Default)]
struct LeaderProbes {
    /// The position in `peers` at which the round continues.
    position: usize,
    not_before: Option<Instant>,
}

impl Route {
    pub(crate) fn new(region: Region, leader: StoreId) -> Self {
        Self {
            region: region.region_id(),
            epoch: region.region_epoch(),
            range: KeyRange { start: region.start, end: region.end },
            peers: region.peers,
            health: OutageTracker::default(),
            is_checked: AtomicBool::new(false),
            leader: AtomicU64::new(leader.0),
            is_confirmed: AtomicBool::new(false),
            probes: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// The store that is believed to lead.
    pub fn leader(&self) -> Option<StoreId> {
        let leader = StoreId(self.leader.load(Ordering::Relaxed));
        leader.is_valid().then_some(leader)
    }

    /// Whether the store that is believed to lead has answered as the leader.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Relaxed)
    }

    /// Accepts a hint that `leader` leads. This wakes no request: with outdated hints, they would wake each other without end.
    pub fn set_leader_hint(&self, leader: StoreId) {
        if self.leader.swap(leader.0, Ordering::Relaxed) != leader.0 {
            self.is_confirmed.store(false, Ordering::Relaxed);
        }
    }

    /// This store leads. Wakes the requests that wait for a leader.
    pub fn set_leader(&self, leader: StoreId) {
        self.set_leader_hint(leader);
        if !self.is_confirmed.swap(true, Ordering::Relaxed) {
            self.changed.notify_waiters();
        }
    }

    /// Waits until the caller may try a replica, and returns the next voter in the round, other than `skipped_store` if possible. `None`: a
    /// leader is known by now, or there is no voter.
    pub(crate) async fn next_probe(&self, skipped_store: Option<StoreId>) -> Option<StoreId> {
        let mut probes = self.probes.lock().await;
        if let Some(due) = probes.not_before.filter(|due| self.leader().is_none() && *due > Instant::now()) {
            sleep_until(due).await;
        }
        if self.leader().is_some() {
            return None;
        }
        let round = self.peers.iter().enumerate().cycle().skip(probes.position).take(self.peers.len());
        let voters = round.filter(|(_, peer)| !peer.learner).map(|(at, peer)| (at, StoreId(peer.store_id)));
        let (at, store) = voters.min_by_key(|(_, store)| skipped_store == Some(*store))?;
        *probes = LeaderProbes { position: at + 1, not_before: Some(Instant::now() + PROBE_INTERVAL) };
        Some(store)
    }

    /// `store` does not lead or cannot be reached, so it is no longer believed to lead.
    pub fn forget_leader(&self, store: StoreId) {
        // If there is another hint by now, it stays.
        _ = self.leader.compare_exchange(store.0, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// `leader` has answered as the leader. Wakes the requests that wait for one.
    pub fn on_leader_response(&self, leader: StoreId) {
        let was_in_trouble = self.health.has_outage();
        self.health.record_success();
        if self.leader() != Some(leader) || !self.is_confirmed() {
            self.set_leader(leader);
        } else if was_in_trouble {
            self.changed.notify_waiters();
        }
    }

    /// Waits until the route is replaced, or a leader answers after a change or after trouble.
    /// Changes count from this call on, not from the first poll.
    pub fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    pub(crate) fn epoch_order(&self) -> (u64, u64) {
        (self.epoch.version, self.epoch.conf_ver)
    }
}

/// A range, divided at the boundaries of regions.
#[derive(Debug)]
pub enum RangeRoutes {
    /// Each region of the range with its part of it, in key order. Empty for an empty range.
    Known(Vec<(Arc<Route>, KeyRange)>),
    /// No known region holds this key of the range.
    Unknown(Bytes),
}

/// The known regions, which are disjoint, by first key. Each is in the table once: callers group keys by their region's id.
#[derive(Debug, Default)]
pub struct RouteTable {
    routes: BTreeMap<Bytes, Arc<Route>>,
    /// The first key of each region.
    starts: BTreeMap<RegionId, Bytes>,
}

impl RouteTable {
    pub fn find(&self, key: &[u8]) -> Option<&Arc<Route>> {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let (_, route) = self.routes.range::<[u8], _>(upto).next_back()?;
        route.range.contains(key).then_some(route)
    }

    /// Divides `range` at the boundaries of regions.
    pub fn split_by_region(&self, range: &KeyRange) -> RangeRoutes {
        let mut pieces = Vec::new();
        let mut rest = range.clone();
        while !rest.is_empty() {
            let Some(route) = self.find(&rest.start) else { return RangeRoutes::Unknown(rest.start) };
            let piece = rest.intersect(&route.range);
            let end = piece.end.clone();
            pieces.push((Arc::clone(route), piece));
            if end.is_empty() {
                break;
            }
            rest.start = end;
        }
        RangeRoutes::Known(pieces)
    }

    /// Adds a region, and its leader if `leader` is valid. Returns false if the region is empty, or something newer is known.
    pub fn learn(&mut self, region: Region, leader: StoreId) -> bool {
        let route = Route::new(region, leader);
        // After a merge and a split, a region may have none of its former keys.
        let former = self.starts.get(&route.region).map(|start| &self.routes[start]);
        let elsewhere = former.filter(|former| !former.range.overlaps(&route.range));
        let rivals: Vec<Arc<Route>> = self.overlapping(&route.range).chain(elsewhere).cloned().collect();
        if let [known] = &rivals[..]
            && known.region == route.region
            && known.epoch_order() == route.epoch_order()
        {
            if known.leader().is_none() && leader.is_valid() {
                known.set_leader_hint(leader);
            }
            return true;
        }
        let is_older = |known: &Arc<Route>| match known.region == route.region {
            true => known.epoch_order() < route.epoch_order(),
            false => known.epoch.version <= route.epoch.version,
        };
        if route.range.is_empty() || !rivals.iter().all(is_older) {
            return false;
        }
        for known in &rivals {
            self.routes.remove(&known.range.start);
            self.starts.remove(&known.region);
            route.inherit_leader(known);
        }
        self.starts.insert(route.region, route.range.start.clone());
        self.routes.insert(route.range.start.clone(), Arc::new(route));
        rivals.iter().for_each(|known| known.changed.notify_waiters());
        true
    }

    /// Adds regions that a store has sent together. Each inherits the leader that its first key had before any of them was added, so both
    /// halves of a split do.
    pub fn learn_all(&mut self, regions: Vec<Region>) {
        let inherited = |region: &Region| {
            let leader = self.find(&region.start).and_then(|route| route.leader());
            leader.filter(|leader| region.peer_on(*leader).is_some()).unwrap_or(StoreId::INVALID)
        };
        let leaders: Vec<StoreId> = regions.iter().map(inherited).collect();
        for (region, leader) in regions.into_iter().zip(leaders) {
            self.learn(region, leader);
        }
    }

    /// All known regions, in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.routes.values()
    }

    pub fn len(&self) -> usize {
        self.routes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.routes.is_empty()
    }

    fn overlapping(&self, range: &KeyRange) -> impl Iterator<Item = &Arc<Route>> {
        let first = self.find(&range.start).map_or(&range.start, |route| &route.range.start).clone();
        let end = range.end.clone();
        let from = (Bound::Included(&first[..]), Bound::Unbounded);
        let after = self.routes.range::<[u8], _>(from).map(|(_, route)| route);
        after.take_while(move |route| end.is_empty() || route.range.start < end)
    }
}

impl Route {
    /// The leader of an older epoch most likely still leads, if it still has a peer. After a split, it most likely leads both halves.
    fn inherit_leader(&self, older: &Route) {
        let Some(leader) = older.leader() else { return };
        if self.leader().is_none() && self.peers.iter().any(|peer| peer.store_id == leader.0) {
            self.leader.store(leader.0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests;
