//! Stores at their limit share the load, with default settings. Clients put as fast as the busiest store allows, or at a fixed rate.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::StorePace;

use super::sim::{Sim, labels};
use crate::{PlannerConfig, ReportedLoad, SchedulerKind};

/// A region's share of the puts is its share of these bytes.
const BYTES: u64 = 64 << 20;
/// Puts per second that a store could apply as a follower.
const CAPACITY: f64 = 5_000.0;

struct Model {
    sim: Sim,
    /// A leader's work for a put; a follower's is 1.
    leader_cost: f64,
    /// A store with 40 % of the capacity.
    weak: u64,
    machine_percent: u32,
    /// The disks are the limit, and the CPUs are idle.
    by_disk: bool,
    /// One store after the other compacts. The throughput swings threefold, and each region reports that with a delay of its own.
    swings: bool,
    /// Clients put no more than this per second.
    puts_max: f64,
    /// The replicas (false) and the leader (true) of each region and version of its range: those that are there, and those that have left.
    places: BTreeSet<(RegionId, u64, u64, bool)>,
    left: BTreeSet<(RegionId, u64, u64, bool)>,
    /// How often one of them has come back.
    undone: usize,
}

impl Model {
    fn new(seed: u64, stores: u64, leader_cost: f64) -> Self {
        let mut sim = Sim::new(PlannerConfig::default(), seed);
        sim.copy_ms_per_mib = 300;
        sim.uneven_percent = 12;
        sim.add_stores(1..=stores);
        sim.add_regions(1, |_, _| (vec![1, 2, 3], BYTES, ReportedLoad::default()));
        let (places, left, puts_max) = (BTreeSet::new(), BTreeSet::new(), f64::INFINITY);
        Self {
            sim,
            leader_cost,
            weak: 0,
            machine_percent: 30,
            by_disk: false,
            swings: false,
            puts_max,
            places,
            left,
            undone: 0,
        }
    }

    /// Three stores have had this share of the puts that they bear for a while, and three more join now.
    fn growing(seed: u64, share: f64) -> Self {
        let mut model = Self::new(seed, 3, 2.0);
        model.puts_max = share * CAPACITY / model.leader_cost;
        model.run(60);
        model.sim.add_stores(4..=6);
        model
    }

    fn led(&self, store: u64) -> usize {
        self.sim.planner.map().store(StoreId(store)).unwrap().leaders.len()
    }

    fn is_balanced(&self) -> bool {
        let (planner, now_ms) = (&self.sim.planner, self.sim.now_ms);
        let wants =
            [SchedulerKind::Hot, SchedulerKind::Leaders].iter().any(|kind| planner.propose(*kind, now_ms).has_work());
        !wants && planner.operators().active().len() == 0
    }

    /// Runs until the planner says that nothing more will move, and checks that this is so.
    fn settle(&mut self, seconds_max: usize) {
        let settles = (0..seconds_max).any(|_| {
            self.second();
            self.is_balanced()
        });
        assert!(settles, "{:?}; {}", self.sim.counts, self.sim.status(SchedulerKind::Hot));
        let counts = self.sim.counts;
        self.run(150);
        assert_eq!((self.sim.counts, self.undone), (counts, 0));
    }

    fn follow_places(&mut self) {
        let mut places = BTreeSet::new();
        for (id, reported) in &self.sim.regions {
            for peer in reported.region.peers.iter().filter(|peer| !peer.learner) {
                let place = |leads| (*id, reported.region.region_epoch().version, peer.store_id, leads);
                places.extend([place(false), place(peer.id == reported.leader.0)]);
            }
        }
        self.undone += places.iter().filter(|place| self.left.remove(place)).count();
        self.left.extend(self.places.difference(&places));
        self.places = places;
    }

    /// Runs for a while. Returns the last throughput, as a share of what a perfect balance would give.
    fn run(&mut self, seconds: usize) -> f64 {
        (1..seconds).for_each(|_| _ = self.second());
        self.second()
    }

    fn second(&mut self) -> f64 {
        self.follow_places();
        let (sim, weak) = (&mut self.sim, self.weak);
        let capacity = |store: u64| if store == weak { 0.4 * CAPACITY } else { CAPACITY };
        let mut costs: BTreeMap<u64, f64> = sim.planner.map().stores().map(|store| (store.id.0, 0.0)).collect();
        for reported in sim.regions.values() {
            for peer in &reported.region.peers {
                let cost = if peer.id == reported.leader.0 { self.leader_cost } else { 1.0 };
                *costs.entry(peer.store_id).or_default() +=
                    cost * reported.bytes as f64 / BYTES as f64 / capacity(peer.store_id);
            }
        }
        let puts = self.puts_max.min(1.0 / costs.values().copied().fold(0.0, f64::max));
        let second = sim.now_ms / 1_000;
        let swing =
            |delay: u64| if self.swings { (10 + ((second - delay) % 40).abs_diff(20)) as f64 / 30.0 } else { 1.0 };
        for (store, cost) in &costs {
            // With less load, batches are smaller.
            let usage = (100.0 * (cost * puts * swing(0)).powf(0.7)) as u32;
            let usage = if self.swings && *store == 1 + second / 40 % 6 { 100 } else { usage };
            let (busy_percent, sync_ms) = if self.by_disk { (10, usage * 2 / 5) } else { (usage, 1) };
            let pace =
                StorePace { busy_percent, sync_ms, machine_percent: self.machine_percent, ..StorePace::default() };
            sim.planner.map_mut().store_mut(StoreId(*store)).pace = pace;
        }
        let put_bytes = if self.by_disk { 2_000 } else { 300 };
        for id in sim.regions.keys().copied().collect::<Vec<RegionId>>() {
            let noise = 0.96 + sim.dice.roll(9) as f64 / 100.0;
            let ops = (noise * swing(id.0 % 5) * puts * sim.regions[&id].bytes as f64 / BYTES as f64) as u64;
            sim.change(id, |reported| reported.load = ReportedLoad { ops, written: ops * put_bytes });
        }
        sim.tick();
        puts * (self.leader_cost + 2.0) / costs.keys().map(|store| capacity(*store)).sum::<f64>()
    }

    fn must_reach(&mut self, share: f64, seconds: usize) {
        let reached = self.run(seconds);
        let (counts, status) = (self.sim.counts, self.sim.status(SchedulerKind::Hot));
        assert!(reached >= share, "{reached:.2} with leaders at {}: {counts:?}; {status}", self.leader_cost);
    }

    fn must_rest(&mut self) {
        let before = self.sim.planner.operators().stats().done();
        self.run(120);
        let more = self.sim.planner.operators().stats().done() - before;
        assert!(more <= 6, "{more} more operators: {}", self.sim.status(SchedulerKind::Hot));
    }
}

#[test]
fn added_stores_take_their_share_whatever_a_leader_costs() {
    for (seed, leader_cost) in [(1, 1.8), (4, 4.0)] {
        let mut model = Model::new(seed, 3, leader_cost);
        model.machine_percent = if seed > 2 { 30 } else { 100 };
        model.run(60);
        for stores in [6, 12] {
            model.sim.add_stores(stores / 2 + 1..=stores);
            model.must_reach(0.8, 180);
            assert!(model.sim.regions.len() as u64 <= 4 * stores, "{:?}", model.sim.counts);
        }
        model.must_rest();
        assert!(model.sim.counts.copies < 130, "{:?}", model.sim.counts);
    }
}

#[test]
fn new_stores_relieve_first_and_no_move_is_undone() {
    for (seed, share) in [(1, 0.7), (2, 0.7), (3, 1.2), (4, 1.2)] {
        let mut model = Model::growing(seed, share);
        // The first copy begins after 9 s, and takes 5 s. Each of its five steps takes another second.
        let began_ms = model.sim.now_ms;
        while (4..=6).all(|store| model.led(store) == 0) {
            model.second();
            assert!(
                !model.is_balanced() && model.sim.now_ms <= began_ms + 22_000,
                "{}",
                model.sim.status(SchedulerKind::Hot)
            );
            assert_eq!((model.led(2), model.led(3)), (0, 0));
        }
        assert!(model.sim.counts.copies <= 2, "{:?}", model.sim.counts);
        let left = model.sim.planner.project(model.sim.now_ms).forecast();
        assert!(left.operators >= 2 && (BYTES / 4..=2 * BYTES).contains(&left.total().bytes), "{left:?}");
        model.settle(180);
        let (counts, copied) = (model.sim.counts, model.sim.planner.operators().stats().copied_bytes);
        // An even balance of bytes would copy as much.
        assert!(counts.splits < 8 && copied <= 3 * BYTES / 2, "{counts:?}, {copied} bytes");
    }
}

#[test]
fn a_new_leader_of_placement_goes_on_where_the_last_one_was() {
    for (seed, after_seconds) in [(1, 3), (2, 12), (3, 20), (4, 30)] {
        let mut model = Model::growing(seed, 0.7);
        model.run(after_seconds);
        model.sim.change_leader();
        model.settle(180);
        assert!(model.sim.planner.map().stores().all(|store| store.utilisation.usage < 60.0), "seed {seed}");
        let counts = model.sim.counts;
        // The stores are calm now, and uneven in bytes and leaders.
        model.sim.change_leader();
        model.run(60);
        assert_eq!(model.sim.counts, counts, "seed {seed}");
    }
}

#[test]
fn a_load_that_swings_moves_nothing_back_and_forth() {
    let mut model = Model::new(1, 6, 2.5);
    model.swings = true;
    model.must_reach(0.75, 360);
    model.must_rest();
    model.must_rest();
    assert!(model.sim.counts.copies < 60, "{:?}", model.sim.counts);
    assert!(model.sim.planner.map().stores().all(|store| store.utilisation.strength > 0.99));
}

/// As on a standby, which applies batches. Stores report a few operations per second as none.
#[test]
fn bursts_of_large_writes_move_nothing_back_and_forth() {
    let mut sim = Sim::new(PlannerConfig::default(), 1);
    sim.add_stores(1..=4);
    sim.add_regions(24, |_, at| ((0..3).map(|n| 1 + (at as u64 + n) % 4).collect(), BYTES, ReportedLoad::default()));
    for second in 0..900 {
        for store in 1..=4 {
            sim.planner.map_mut().store_mut(StoreId(store)).pace = StorePace { sync_ms: 40, ..StorePace::default() };
        }
        for id in sim.regions.keys().copied().filter(|id| (id.0 + second) % 5 == 0).collect::<Vec<RegionId>>() {
            let written = (1 + sim.dice.roll(20)) as u64 * 100_000;
            sim.change(id, |reported| reported.load = ReportedLoad { ops: 0, written });
        }
        sim.tick();
    }
    assert!(sim.planner.map().balance.copies);
    assert!(sim.counts.copies <= 12, "{:?}", sim.counts);
}

#[test]
fn three_servers_split_only_if_the_others_have_cores_to_spare() {
    let mut model = Model::new(1, 3, 2.0);
    model.run(120);
    model.leader_cost = 8.0;
    model.sim.planner.map_mut().set_colocated_with_leader(Some(StoreId(1)));
    model.machine_percent = 98;
    model.run(120);
    assert_eq!((model.sim.counts.splits, model.sim.counts.transfers), (0, 0));
    model.machine_percent = 30;
    model.must_reach(0.8, 150);
}

#[test]
fn a_restarted_store_soon_leads_again() {
    let mut model = Model::new(1, 6, 2.5);
    model.run(240);
    let restarted = model.sim.planner.map().stores().max_by_key(|store| store.held.ops).unwrap().clone();
    for id in restarted.leaders {
        let map = model.sim.planner.map();
        let others = map.region(id).unwrap().peers().iter().filter(|peer| peer.store_id != restarted.id.0);
        let next = others.max_by_key(|peer| map.store(StoreId(peer.store_id)).unwrap().held.ops).unwrap().id;
        model.sim.change(id, |reported| {
            reported.leader.0 = next;
            reported.term += 1;
        });
    }
    model.must_reach(0.8, 30);
    assert!(model.led(restarted.id.0) > 0, "{}", model.sim.status(SchedulerKind::Hot));
}

#[test]
fn a_weak_store_gets_less() {
    let mut model = Model::new(1, 6, 2.5);
    model.weak = 2;
    model.must_reach(0.55, 700);
    model.sim.change_leader();
    model.must_reach(0.55, 60);
}

#[test]
fn load_on_saturated_disks_is_spread_within_the_zones() {
    let mut model = Model::new(1, 6, 2.0);
    (1..=6).for_each(|id| model.sim.add_store(id, labels(&[("zone", (id % 3).to_string())]), 1.0));
    model.by_disk = true;
    model.must_reach(0.8, 240);
    assert_eq!(model.sim.planner.map().index().by_crowding.keys().collect::<Vec<_>>(), [&0]);
}

#[test]
fn one_hot_key_is_not_passed_around() {
    let mut model = Model::new(1, 6, 2.5);
    model.sim.one_key_each = true;
    model.run(600);
    assert_eq!((model.sim.counts.copies, model.sim.counts.transfers), (0, 0));
}

#[test]
fn a_sorted_load_does_not_delay_the_split_of_a_later_random_one() {
    for sorted_seconds in [15, 600] {
        let mut model = Model::new(1, 6, 2.5);
        model.sim.is_sequential = true;
        model.run(sorted_seconds);
        assert_eq!((model.sim.counts.splits, model.sim.planner.operators().history().count()), (0, 1));
        model.sim.is_sequential = false;
        model.run(12);
        assert!(model.sim.counts.splits > 0, "{}", model.sim.status(SchedulerKind::Hot));
    }
}

#[test]
fn the_only_region_is_split_by_its_operations_if_there_are_stores_without_it() {
    let leading = |stores| {
        let mut sim = Sim::new(super::sim::config(), 1);
        sim.add_stores(1..=stores);
        sim.add_regions(1, |_, _| (vec![1, 2, 3], BYTES, ReportedLoad { ops: 22_500, written: 0 }));
        sim.run_to_rest(300);
        sim.planner.map().stores().filter(|store| store.held.ops > 0).count()
    };
    assert_eq!(leading(3), 1);
    assert!(leading(6) >= 3);
}
