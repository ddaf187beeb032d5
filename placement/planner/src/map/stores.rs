//! Stores in the map: what they report, where they are, and how close together that brings the replicas of a region.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{Region, StorePace};

use super::store::{Drain, StoreState, StoreView};
use super::{RegionMap, RegionNews};
use crate::condition::Slowness;
use crate::preference::Preference;

/// Most location labels that can be told apart: each takes one byte of the measure of crowding.
pub const LOCATION_LABELS_MAX: usize = 7;
/// The lowest weight of a store. Anything below would drain it by mistake.
pub const WEIGHT_MIN: f64 = 0.01;

impl RegionMap {
    /// Creates an empty map. `location_labels` go from the widest place to the narrowest, for example zone, rack, host.
    ///
    /// # Panics
    /// With more than seven labels.
    pub fn new(location_labels: Vec<String>) -> Self {
        let mut map = Self::default();
        map.set_location_labels(location_labels);
        map
    }

    /// The labels that say where a store is, widest place first.
    pub fn location_labels(&self) -> &[String] {
        &self.location_labels
    }

    /// A store, if it has joined.
    pub fn store(&self, id: StoreId) -> Option<&StoreView> {
        self.stores.get(&id).filter(|store| store.joined)
    }

    /// All stores that have joined, by id.
    pub fn stores(&self) -> impl Iterator<Item = &StoreView> + Clone {
        self.stores.values().filter(|store| store.joined)
    }

    /// Stores that may receive replicas.
    pub fn in_service(&self) -> impl Iterator<Item = &StoreView> + Clone {
        self.stores().filter(|store| store.is_in_service())
    }

    /// Stores that may receive leaders.
    pub fn leading(&self) -> impl Iterator<Item = &StoreView> + Clone {
        self.stores().filter(|store| store.may_lead())
    }

    /// The store in the same process as placement's leader, if there is one.
    pub fn beside_leader(&self) -> Option<&StoreView> {
        self.store(self.beside_leader?)
    }

    /// The order in which regions prefer stores.
    pub fn preference(&self) -> &Preference {
        &self.preference
    }

    /// Adds a store, or updates its labels and weight.
    pub fn put_store(&mut self, id: StoreId, labels: BTreeMap<String, String>, weight: f64) {
        let location = self.locate(&labels);
        let store = self.stores.entry(id).or_insert_with(|| StoreView::new(id));
        let moved = !store.joined || store.location != location;
        (store.joined, store.labels, store.location) = (true, labels, location);
        store.weight = if weight.is_finite() { weight.max(WEIGHT_MIN) } else { 1.0 };
        if moved {
            // Rare: only when a store joins or its labels change.
            let here: Vec<RegionId> = store.replicas.iter().copied().collect();
            here.into_iter().for_each(|region| self.change_region(region, |_| {}));
        }
        self.weigh();
    }

    /// Updates what a store reports about its own speed.
    pub fn set_pace(&mut self, id: StoreId, pace: StorePace) {
        if let Some(store) = self.stores.get_mut(&id) {
            store.pace = pace;
        }
    }

    /// Sets the store that is in the same process as placement's leader.
    pub fn set_beside_leader(&mut self, store: Option<StoreId>) {
        self.beside_leader = store;
    }

    /// Sets the stores that count as slow. All others do not.
    pub fn set_slow(&mut self, slow: &BTreeMap<StoreId, Slowness>) {
        for store in self.stores.values_mut() {
            store.slow = slow.get(&store.id).copied();
        }
    }

    /// Sets whether a store responds.
    pub fn set_state(&mut self, id: StoreId, state: StoreState) {
        let Some(store) = self.stores.get_mut(&id) else { return };
        let gone = (store.state == StoreState::Removed) != (state == StoreState::Removed);
        store.state = state;
        if gone {
            self.weigh();
        }
    }

    /// Sets how long a store has been silent.
    pub fn set_silence(&mut self, id: StoreId, silent_ms: u64) {
        if let Some(store) = self.stores.get_mut(&id) {
            store.silent_ms = silent_ms;
        }
    }

    /// Starts or ends the drain of a store.
    pub fn set_draining(&mut self, id: StoreId, draining: bool, now_ms: u64) {
        let Some(store) = self.stores.get_mut(&id) else { return };
        if store.draining.is_some() == draining {
            return;
        }
        let (replicas, leaders) = (store.replicas.len(), store.leaders.len());
        store.draining = draining.then_some(Drain { since_ms: now_ms, replicas, leaders });
        self.weigh();
    }

    /// Sets the drain of a store that started before this map was created; `None` if the store is no longer being drained.
    pub fn put_drain(&mut self, id: StoreId, drain: Option<Drain>) {
        let Some(store) = self.stores.get_mut(&id).filter(|store| store.draining != drain) else { return };
        store.draining = drain;
        self.weigh();
    }

    /// Changes the labels that say where stores are. This updates all regions, but is rare.
    ///
    /// # Panics
    /// With more than seven labels.
    pub fn set_location_labels(&mut self, location_labels: Vec<String>) {
        assert!(location_labels.len() <= LOCATION_LABELS_MAX, "{location_labels:?}: at most {LOCATION_LABELS_MAX}");
        if location_labels == self.location_labels {
            return;
        }
        self.location_labels = location_labels;
        let located: Vec<(StoreId, Vec<u64>)> =
            self.stores.values().map(|store| (store.id, self.locate(&store.labels))).collect();
        for (id, location) in located {
            if let Some(store) = self.stores.get_mut(&id) {
                store.location = location;
            }
        }
        let regions: Vec<RegionId> = self.regions.keys().copied().collect();
        regions.into_iter().for_each(|region| self.change_region(region, |_| {}));
    }

    /// Sets how many copies each store is receiving and sending, and the bytes of those that it receives, according to the operators.
    pub(crate) fn set_copies(&mut self, copies: &BTreeMap<StoreId, (usize, usize, u64)>) {
        for store in self.stores.values_mut() {
            (store.receiving, store.sending, store.receiving_bytes) =
                copies.get(&store.id).copied().unwrap_or_default();
        }
    }

    /// Records which stores have gained or lost a replica, when a region has changed from `before` to `after`.
    pub(super) fn count_moves(&mut self, before: &Region, after: &RegionNews, now_ms: u64) {
        let bytes = after.bytes as i64;
        for id in before.peers.iter().chain(&after.region.peers).map(|peer| StoreId(peer.store_id)) {
            let Some(store) = self.stores.get_mut(&id) else { continue };
            if before.peer_on(id).is_none() {
                store.trend.moved_in_bytes += bytes;
                store.has_received = true;
            } else if after.region.peer_on(id).is_none() {
                store.trend.moved_in_bytes -= bytes;
                store.replica_left_ms = Some(now_ms);
            }
        }
    }

    /// Records the available space of the stores, for their trends.
    pub(crate) fn sample_space(&mut self, now_ms: u64) {
        for store in self.stores.values_mut().filter(|store| store.capacity_bytes > 0) {
            store.trend.sample(store.available_bytes, now_ms);
        }
    }

    /// Sets how many bytes of replicas each store may keep.
    pub(crate) fn limit_bytes(&mut self, limit: impl Fn(&StoreView) -> Option<u64>) {
        self.stores.values_mut().for_each(|store| store.set_limit(limit(store)));
    }

    /// Records that `bytes` are about to move to a store, which may receive `bytes_per_second`.
    pub(crate) fn pace(&mut self, id: StoreId, bytes: u64, bytes_per_second: u64, now_ms: u64) {
        if let Some(store) = self.stores.get_mut(&id)
            && let Some(takes) = (bytes.saturating_mul(1_000)).checked_div(bytes_per_second)
        {
            store.paced_until_ms = store.paced_until_ms.max(now_ms) + takes;
        }
    }

    /// How close together stores are: one byte for each location label, widest place first, with the number of pairs of stores that share
    /// this place. Lower is better. Stores without a label count as sharing the place, because nothing else is known.
    pub fn crowding(&self, stores: &[StoreId]) -> u64 {
        let locations: Vec<&[u64]> = stores.iter().map(|id| self.location(*id)).collect();
        let mut sum = 0;
        for (position, one) in locations.iter().enumerate() {
            for other in &locations[..position] {
                sum += closeness(one, other);
            }
        }
        sum
    }

    /// What one more store adds to the crowding.
    pub fn crowding_added(&self, stores: &[StoreId], added: StoreId) -> u64 {
        let added = self.location(added);
        stores.iter().map(|other| closeness(self.location(*other), added)).sum()
    }

    /// The location of a store. Empty if it has not joined: then nothing is known about it.
    fn location(&self, id: StoreId) -> &[u64] {
        self.store(id).map_or(&[], |store| &store.location)
    }

    fn locate(&self, labels: &BTreeMap<String, String>) -> Vec<u64> {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let mut path: Vec<&str> = Vec::new();
        let places = self.location_labels.iter().map(|label| {
            path.push(labels.get(label).map_or("", String::as_str));
            hasher.hash_one(&path)
        });
        places.collect()
    }
}

/// The crowding of two stores with these locations.
pub(super) fn closeness(one: &[u64], other: &[u64]) -> u64 {
    let shared = one.iter().zip(other).take_while(|(one, other)| one == other).count();
    (0..shared).map(|level| 1_u64 << (8 * (LOCATION_LABELS_MAX - level))).sum()
}
