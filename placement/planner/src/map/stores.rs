//! Stores in the map: what they report, where they are, and how close together that brings the replicas of a region.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::Region;
use braid_proto::text::counted;

use super::store::{StoreAvailability, StoreView};
use super::{RegionMap, ReportedRegion};
use crate::failure_domains;
use crate::store_condition::Slowness;

/// Most location labels that can be told apart: each takes one byte of the measure of crowding, below the byte for machines.
pub const LOCATION_LABELS_MAX: usize = 7;
/// The lowest weight of a store. Anything below would drain it by mistake.
pub const WEIGHT_MIN: f64 = 0.01;

/// How long after a change of a label that only some stores have no replica moves for it. Labels arrive one store at a time, and the first
/// stores to get one would otherwise get a replica of every region.
pub const RELABEL_WAIT_MS: u64 = 600_000;

/// Stores that are started together join within this time of each other. Replicas that moved to the first alone would have to move again.
const JOINING_MS: u64 = 5_000;

/// The position of the highest byte of a crowding.
const MACHINE_SHIFT: usize = 8 * LOCATION_LABELS_MAX;
/// How many stores a message names.
const NAMED_MAX: usize = 5;

/// A location label that only some stores have.
#[derive(Debug)]
pub struct PartialLabel<'a> {
    pub name: &'a str,
    /// The stores without it.
    pub lacking: Vec<&'a StoreView>,
    /// Whether no replica moves for it yet.
    pub is_held: bool,
    /// Its position among the location labels.
    level: usize,
}

impl fmt::Display for PartialLabel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut names: Vec<String> = self.lacking.iter().take(NAMED_MAX).map(|store| store.title()).collect();
        names.extend((self.lacking.len() > NAMED_MAX).then(|| "...".to_owned()));
        let lack = counted(self.lacking.len(), "store lacks", "stores lack");
        let (label, names) = (self.name, names.join(", "));
        match self.is_held {
            true => write!(f, "no replica moves for the label {label} yet, because {lack} it: {names}"),
            false => write!(f, "{lack} the label {label}, and may share a {label} with any other: {names}"),
        }
    }
}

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

    pub fn store(&self, id: StoreId) -> Option<&StoreView> {
        self.stores.get(&id).filter(|store| store.joined)
    }

    /// `name (s3)`, or only the id if the store is unknown.
    pub fn title(&self, id: StoreId) -> String {
        self.store(id).map_or_else(|| id.to_string(), StoreView::title)
    }

    /// `a (s3), b (s4)`.
    pub fn titles(&self, ids: &[StoreId]) -> String {
        ids.iter().map(|id| self.title(*id)).collect::<Vec<_>>().join(", ")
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
    pub fn colocated_with_leader(&self) -> Option<&StoreView> {
        self.store(self.colocated_with_leader?)
    }

    /// Adds a store, or updates its labels and weight.
    pub fn put_store(&mut self, id: StoreId, labels: BTreeMap<String, String>, weight: f64) {
        // The stores that a new leader finds have not just got their labels.
        let known = self.stores.get(&id).filter(|known| known.joined);
        if known.is_some() || self.has_ticked {
            let before = |name: &String| known.and_then(|known| known.labels.get(name));
            let changed = self.location_labels.iter().filter(|name| before(name) != labels.get(*name));
            self.relabelled.extend(changed.map(|name| (name.clone(), None)));
        }
        let store = self.store_mut(id);
        let is_relabelled = !store.joined || store.labels != labels;
        (store.joined, store.labels) = (true, labels);
        store.weight = if weight.is_finite() { weight.max(WEIGHT_MIN) } else { 1.0 };
        if !is_relabelled {
            return;
        }
        if self.distinguishing_labels() != self.distinguishing || self.lacks_some_label() != self.has_unknown_location {
            self.locate_all();
            return;
        }
        let location = locate(&self.location_labels, &self.distinguishing, &self.stores[&id].labels);
        let store = self.store_mut(id);
        if store.location != location {
            // Rare: only when a store joins or its labels change.
            store.location = location;
            let here: Vec<RegionId> = store.replicas.iter().copied().collect();
            here.into_iter().for_each(|region| self.change_region(region, |_| {}));
        }
    }

    /// Sets the store that is in the same process as placement's leader.
    pub fn set_colocated_with_leader(&mut self, store: Option<StoreId>) {
        self.colocated_with_leader = store;
    }

    /// Sets the stores that count as slow. All others do not.
    pub fn set_slow(&mut self, slow: &BTreeMap<StoreId, Slowness>) {
        for store in self.stores.values_mut() {
            store.slow = slow.get(&store.id).copied();
        }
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
        self.locate_all();
    }

    /// Sets the replication factor, which decides how many replicas are too many for one machine.
    pub fn set_replicas(&mut self, replicas: usize) {
        if std::mem::replace(&mut self.replicas, replicas) != replicas && self.has_unknown_location {
            self.locate_all();
        }
    }

    /// Reacts to stores that have joined since the last tick. Leaders that administrators have placed, which may be all after a scatter,
    /// are balanced again.
    pub(crate) fn notice_joins(&mut self, now_ms: u64) {
        let stores = self.stores().count();
        if stores > std::mem::replace(&mut self.known_stores, stores) && self.has_ticked {
            self.joining_until_ms = now_ms + JOINING_MS;
            self.chosen_leaders.clear();
        }
    }

    /// Ends the wait for labels that have not changed for [`RELABEL_WAIT_MS`].
    pub(crate) fn expire_relabelling(&mut self, now_ms: u64) {
        self.has_ticked = true;
        self.relabelled.retain(|_, since_ms| now_ms < *since_ms.get_or_insert(now_ms) + RELABEL_WAIT_MS);
    }

    /// Whether some store lacks a label by which others differ.
    fn lacks_some_label(&self) -> bool {
        let mut counting = self.location_labels.iter().zip(&self.distinguishing).filter(|(_, counts)| **counts);
        counting.any(|(label, _)| self.stores().any(|store| !store.labels.contains_key(label)))
    }

    fn distinguishing_labels(&self) -> Vec<bool> {
        let labels = || self.stores().map(|store| &store.labels);
        self.location_labels.iter().map(|label| failure_domains::distinguishes(label, labels())).collect()
    }

    /// Updates the locations of all stores, and with them all regions.
    fn locate_all(&mut self) {
        self.distinguishing = self.distinguishing_labels();
        self.has_unknown_location = self.lacks_some_label();
        for store in self.stores.values_mut() {
            store.location = locate(&self.location_labels, &self.distinguishing, &store.labels);
        }
        let regions: Vec<RegionId> = self.regions.keys().copied().collect();
        regions.into_iter().for_each(|region| self.change_region(region, |_| {}));
    }

    /// The location labels that only some stores have, widest first. Stores on their way out do not count.
    pub fn partial_labels(&self) -> impl Iterator<Item = PartialLabel<'_>> {
        let stays = |store: &&StoreView| {
            let is_gone = store.state == StoreAvailability::Removed || (!store.is_up() && store.replicas.is_empty());
            !store.draining && !is_gone
        };
        self.location_labels.iter().enumerate().filter_map(move |(level, name)| {
            let (labelled, lacking): (Vec<&StoreView>, Vec<_>) =
                self.stores().filter(stays).partition(|store| store.labels.contains_key(name));
            if labelled.is_empty() || lacking.is_empty() {
                return None;
            }
            // Unless the loss of a domain can then be survived, moves would only crowd the data onto the labelled stores.
            let all: Vec<_> = labelled.iter().chain(&lacking).map(|store| &store.labels).collect();
            let is_futile = failure_domains::distinguishes(name, all.iter().copied())
                && !failure_domains::can_spread(name, &all, self.replicas);
            let is_held = self.holds_partial_labels || self.relabelled.contains_key(name) || is_futile;
            Some(PartialLabel { name, lacking, is_held, level })
        })
    }

    /// The widest label for which no replica moves yet.
    pub fn held_label(&self) -> Option<PartialLabel<'_>> {
        self.partial_labels().find(|partial| partial.is_held)
    }

    /// The bits of a crowding for which replicas are moved: all, or those for machines and for the labels that are wider than a held one.
    pub fn crowding_mask(&self) -> u64 {
        let wider = |level: usize| (0..level).map(|wider| 0xff * pair_weight(wider)).sum::<u64>();
        self.held_label().map_or(u64::MAX, |held| (0xff << MACHINE_SHIFT) | wider(held.level))
    }

    /// The lowest crowding that the stores in service allow for this many replicas.
    pub fn crowding_min(&self, replicas: usize) -> u64 {
        let mut open: Vec<&StoreView> = self.in_service().collect();
        if self.has_unknown_location {
            // The first choice is free, and should not fall on an unknown location.
            open.sort_by_cached_key(|store| Vec::from_iter(store.location.iter().map(Option::is_none)));
        }
        let mut chosen: Vec<StoreId> = Vec::new();
        while chosen.len() < replicas.min(open.len()) {
            let left = open.iter().map(|store| store.id).filter(|id| !chosen.contains(id));
            chosen.extend(left.min_by_key(|id| self.crowding_added(&chosen, *id)));
        }
        self.crowding(&chosen)
    }

    /// Records which stores have gained or lost a replica, when a region has changed from `before` to `after`.
    pub(super) fn count_moves(&mut self, before: &Region, after: &ReportedRegion, now_ms: u64) {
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

    /// How close together stores are. Lower is better.
    ///
    /// There is one byte for each location label, widest domain first, with the number of pairs of stores that may share this domain. A
    /// store without a label may share it with every other store. The highest byte is `machine_excess`.
    pub fn crowding(&self, stores: &[StoreId]) -> u64 {
        let locations: Vec<&[Option<u64>]> = stores.iter().map(|id| self.location(*id)).collect();
        let mut sum = self.machine_excess(&locations) << MACHINE_SHIFT;
        for (position, one) in locations.iter().enumerate() {
            for other in &locations[..position] {
                sum += closeness(one, other);
            }
        }
        sum
    }

    /// What one more store adds to the crowding.
    pub fn crowding_added(&self, stores: &[StoreId], added: StoreId) -> u64 {
        if self.has_unknown_location {
            return self.crowding(&[stores, &[added]].concat()) - self.crowding(stores);
        }
        let added = self.location(added);
        stores.iter().map(|other| closeness(self.location(*other), added)).sum()
    }

    /// By how much machines may have more than a minority of a region's replicas. Without this, two stores on one machine would be
    /// preferred to a store in an unknown zone. If all locations are known, the pairs already keep replicas on different machines.
    fn machine_excess(&self, locations: &[&[Option<u64>]]) -> u64 {
        let mut counting = self.location_labels.iter().zip(&self.distinguishing);
        if !self.has_unknown_location || !counting.any(|(label, counts)| *counts && label == failure_domains::HOST) {
            return 0;
        }
        let (levels, most) = (self.location_labels.len(), failure_domains::per_domain_max(self.replicas));
        let neighbours =
            |one: &[Option<u64>]| locations.iter().filter(|other| shared_levels(one, other) == levels).count();
        locations.iter().map(|one| neighbours(one).saturating_sub(most) as u64).sum::<u64>().min(0x7f)
    }

    /// The location of a store. Empty if it has not joined: then nothing is known about it.
    fn location(&self, id: StoreId) -> &[Option<u64>] {
        self.store(id).map_or(&[], |store| &store.location)
    }
}

/// All stores share the domain of a label by which none differ.
fn locate(location_labels: &[String], distinguishing: &[bool], labels: &BTreeMap<String, String>) -> Vec<Option<u64>> {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let domains = location_labels.iter().zip(distinguishing).map(|(label, counts)| match counts {
        true => labels.get(label).map(|value| hasher.hash_one(value)),
        false => Some(0),
    });
    domains.collect()
}

/// The crowding of two stores with these locations.
fn closeness(one: &[Option<u64>], other: &[Option<u64>]) -> u64 {
    (0..shared_levels(one, other)).map(pair_weight).sum()
}

/// How many domains two stores may share, from the widest on.
fn shared_levels(one: &[Option<u64>], other: &[Option<u64>]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one.is_none() || other.is_none() || one == other).count()
}

/// What a pair of stores adds to the crowding by sharing the domain of the location label at this position.
fn pair_weight(level: usize) -> u64 {
    1 << (8 * (LOCATION_LABELS_MAX - 1 - level))
}
