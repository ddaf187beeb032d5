//! Random layouts grow and shrink. After each step, the stated fault tolerance is true, and the best that the stores allow.
//!
//! The checks know the real zone and machine of every store, and try all failures and all placements. They share no code with
//! `crate::tolerance` or the schedulers.

use std::collections::{BTreeMap, BTreeSet};

use braid_control::pb::FaultTolerance;
use braid_proto::id::StoreId;
use braid_scripts::rng::TestRng;

use super::sim::{Sim, config, labels};
use crate::failure_domains::Labels;
use crate::locations::Machines;
use crate::map::RELABEL_WAIT_MS;
use crate::tolerance::{self, Process};
use crate::{PlannerConfig, ReportedLoad, StoreAvailability};

const SEEDS: u64 = 60;
const STEPS: usize = 6;
const STORES_MAX: usize = 9;

#[derive(Clone, Copy, Debug)]
enum Labelling {
    Complete,
    Partial,
    Absent,
}

#[derive(Clone, Copy, Debug)]
struct RealStore {
    machine: usize,
    zone: usize,
    has_label: bool,
}

struct Layout {
    sim: Sim,
    labelling: Labelling,
    replicas: usize,
    /// The zone of each machine.
    zones: Vec<usize>,
    stores: BTreeMap<u64, RealStore>,
    last_id: u64,
}

impl Layout {
    fn new(seed: u64) -> Self {
        let mut dice = TestRng::new(seed);
        let replicas = if dice.one_in(3) { 5 } else { 3 };
        let (machines, zones) = (1 + dice.roll(8), 2 + dice.roll(3));
        let mut layout = Self {
            sim: Sim::new(PlannerConfig { replicas, ..config() }, seed),
            labelling: [Labelling::Complete, Labelling::Partial, Labelling::Absent][seed as usize % 3],
            replicas,
            zones: (0..machines).map(|_| dice.roll(zones)).collect(),
            stores: BTreeMap::new(),
            last_id: 0,
        };
        (0..replicas).for_each(|_| layout.grow());
        layout.sim.add_regions(8, |_, _| ((1..=replicas as u64).collect(), 8 << 20, ReportedLoad::default()));
        layout
    }

    fn grow(&mut self) {
        let machine = self.sim.dice.roll(self.zones.len());
        let has_label = match self.labelling {
            Labelling::Complete => true,
            Labelling::Partial => !self.sim.dice.one_in(3),
            Labelling::Absent => false,
        };
        self.last_id += 1;
        self.stores.insert(self.last_id, RealStore { machine, zone: self.zones[machine], has_label });
        self.locate();
    }

    /// Drains a store or loses it, and then removes it.
    fn shrink(&mut self) {
        let id = *self.stores.keys().nth(self.sim.dice.roll(self.stores.len())).unwrap();
        if self.sim.dice.one_in(2) {
            self.sim.planner.map_mut().store_mut(StoreId(id)).draining = true;
            self.sim.run_to_rest(500);
        }
        self.sim.kill(id);
        self.sim.planner.map_mut().store_mut(StoreId(id)).state = StoreAvailability::Removed;
        self.stores.remove(&id);
        self.locate();
    }

    /// Tells the planner where the stores are, as placement does.
    fn locate(&mut self) {
        let own = |store: &RealStore| {
            if store.has_label { labels(&[("zone", store.zone.to_string())]) } else { Labels::new() }
        };
        let described: Vec<(u64, String, Labels)> =
            self.stores.iter().map(|(id, store)| (*id, format!("10.0.0.{}:{id}", store.machine), own(store))).collect();
        let known = described.iter().map(|(_, peer_addr, own)| (peer_addr.as_str(), 0, own.clone()));
        let machines = Machines::new(self.sim.planner.map().location_labels(), known.collect());
        for (id, peer_addr, own) in described {
            self.sim.add_store(id, machines.locate(&peer_addr, own), 1.0);
        }
    }

    fn settle(&mut self) {
        self.sim.tick();
        self.sim.planner.map_mut().expire_relabelling(self.sim.now_ms + RELABEL_WAIT_MS);
        self.sim.run_to_rest(500);
        self.sim.check_replicas(self.replicas);
    }

    /// What `health` would state, with a placement group that survives more than any region.
    fn stated(&self) -> FaultTolerance {
        let map = self.sim.planner.map();
        let stores = map.in_service().map(|store| (store.id, Process::new(store.title(), store.labels.clone(), true)));
        let member = |at: usize| {
            let own = format!("pd{at}");
            Process::new(own.clone(), labels(&[("zone", own.clone()), ("host", own)]), true)
        };
        tolerance::evaluate(map, &stores.collect(), &Vec::from_iter((0..7).map(member)))
    }

    fn voters(&self) -> Vec<Vec<RealStore>> {
        let regions = self.sim.regions.values();
        regions.map(|reported| reported.region.peers.iter().map(|peer| self.stores[&peer.store_id]).collect()).collect()
    }

    /// The store's zone, if any label on its machine tells it.
    fn known_zone(&self, store: &RealStore) -> Option<usize> {
        self.stores.values().any(|other| other.machine == store.machine && other.has_label).then_some(store.zone)
    }

    /// Every way to place a region.
    fn placements(&self) -> impl Iterator<Item = Vec<RealStore>> {
        let sets = (0..1_u32 << self.stores.len()).filter(|set| set.count_ones() as usize == self.replicas);
        sets.map(|set| {
            self.stores.values().enumerate().filter(|(at, _)| (set >> at) & 1 == 1).map(|(_, store)| *store).collect()
        })
    }
}

/// How many domains these voters can lose, whichever they are. A voter without a domain is lost with the first.
fn failures(voters: &[RealStore], domain: impl Fn(&RealStore) -> Option<usize>) -> u32 {
    let stops = |lost: &u32| {
        let left = voters.iter().filter(|voter| domain(voter).is_some_and(|domain| (lost >> domain) & 1 == 0));
        2 * left.count() <= voters.len()
    };
    (1..1_u32 << 8).filter(stops).map(u32::count_ones).min().unwrap() - 1
}

/// Returns how many zones and machines may fail.
fn check(layout: &Layout, context: &str) -> (u32, u32) {
    let (stated, voters) = (layout.stated(), layout.voters());
    let context = format!("{context}: {}\n{:?}\n{voters:?}", stated.summary, layout.stores);
    let of_kind = |kind: &str| stated.domains.iter().find(|domain| domain.kind == kind).unwrap();
    let (zones, machines) = (of_kind("zone"), of_kind("machine"));
    let (known_zone, machine) = (|store: &RealStore| layout.known_zone(store), |store: &RealStore| Some(store.machine));

    let worst =
        |domain: &dyn Fn(&RealStore) -> Option<usize>| voters.iter().map(|one| failures(one, domain)).min().unwrap();
    assert!(zones.failures <= worst(&|store| Some(store.zone)), "untrue, {context}");
    assert_eq!((zones.failures, machines.failures), (worst(&known_zone), worst(&machine)), "{context}");
    let stopped_by = |lost: usize| {
        let stops = |one: &&Vec<RealStore>| 2 * one.iter().filter(|voter| voter.machine == lost).count() >= one.len();
        voters.iter().filter(stops).count() as u32
    };
    assert_eq!(Some(machines.regions_stopped), (0..layout.zones.len()).map(stopped_by).max(), "{context}");

    let best = |domain: &dyn Fn(&RealStore) -> Option<usize>| {
        layout.placements().map(|one| failures(&one, domain)).max().unwrap()
    };
    assert_eq!(zones.failures, best(&known_zone), "not the best for zones, {context}");
    // Zones take precedence, which may cost the tolerance of a second machine, but never that of the first.
    let has_zones = BTreeSet::from_iter(layout.stores.values().filter_map(known_zone)).len() > 1;
    let due = if has_zones { best(&machine).min(1) } else { best(&machine) };
    assert!(machines.failures >= due, "not the best for machines, {context}");
    (zones.failures, machines.failures)
}

#[test]
fn the_stated_tolerance_is_true_and_the_best_possible_while_random_layouts_grow_and_shrink() {
    let mut seen = BTreeSet::new();
    for seed in 0..SEEDS {
        let mut layout = Layout::new(seed);
        for step in 0..STEPS {
            let may_shrink = layout.stores.len() > layout.replicas;
            match layout.stores.len() == STORES_MAX || (may_shrink && layout.sim.dice.one_in(3)) {
                true => layout.shrink(),
                false => layout.grow(),
            }
            layout.settle();
            seen.insert(check(&layout, &format!("seed {seed}, step {step}, {:?}", layout.labelling)));
        }
    }
    assert!(seen.is_superset(&[(0, 0), (0, 1), (0, 2), (1, 1)].into()), "too few kinds of layout: {seen:?}");
}
