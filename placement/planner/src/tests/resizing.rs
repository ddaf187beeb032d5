//! Random joins, losses, drains and replacements copy little more than they must, and about what the forecast has said.

use std::collections::BTreeMap;

use braid_proto::id::StoreId;

use super::sim::{Sim, labels};
use crate::{PlannerConfig, RegionMap, ReportedLoad, SchedulerKind, StoreAvailability, StoreView};

const MIB: u64 = 1 << 20;
const REGION_BYTES_MAX: u64 = 400 * MIB;
/// What a step may copy beyond its limit, because regions are copied whole.
const FEW_REGIONS: f64 = 3.0 * REGION_BYTES_MAX as f64;
const STORES_MAX: usize = 30;

struct Cluster {
    sim: Sim,
    has_zones: bool,
    has_equal_stores: bool,
    /// The zone of each store that stays.
    zones: BTreeMap<u64, usize>,
}

impl Cluster {
    /// Three stores. The lowest three bits of the seed choose zones, sizes and load.
    fn new(seed: u64, regions: usize) -> Self {
        let sim = Sim::new(PlannerConfig::default(), seed);
        let mut cluster =
            Self { sim, has_zones: seed & 1 > 0, has_equal_stores: seed & 2 == 0, zones: BTreeMap::new() };
        (0..3).for_each(|zone| cluster.join(zone));
        let load = if seed & 4 > 0 { ReportedLoad { ops: 30, written: 3_000 } } else { ReportedLoad::default() };
        cluster.sim.add_regions(regions, |sim, _| {
            (vec![1, 2, 3], REGION_BYTES_MAX - sim.dice.below(REGION_BYTES_MAX / 2), load)
        });
        cluster.sim.run_to_rest(2_000);
        cluster
    }

    fn join(&mut self, zone: usize) {
        let id = self.sim.planner.map().stores().count() as u64 + 1;
        let location = [("zone", zone.to_string())];
        self.sim.add_store(id, labels(if self.has_zones { &location } else { &[] }), 1.0);
        let capacity = if self.has_equal_stores { 1 << 40 } else { self.sim.dice.choose(&[1, 2, 2, 3]) << 40 };
        let map = self.sim.planner.map_mut();
        map.set_space(StoreId(id), capacity, capacity);
        map.store_mut(StoreId(id)).pace.busy_percent = 10;
        map.weigh();
        self.zones.insert(id, zone);
    }

    fn in_zone(&self, zone: usize) -> usize {
        self.zones.values().filter(|other| **other == zone).count()
    }

    fn grow(&mut self, count: usize) {
        for _ in 0..count {
            self.join((0..3).min_by_key(|zone| self.in_zone(*zone)).unwrap());
        }
    }

    fn take_out(&mut self, id: u64, is_lost: bool) {
        self.zones.remove(&id);
        if is_lost {
            self.sim.kill(id);
            self.sim.planner.map_mut().store_mut(StoreId(id)).state = StoreAvailability::Removed;
        } else {
            self.sim.planner.map_mut().store_mut(StoreId(id)).draining = true;
        }
    }

    /// Begins a random step, and names it.
    fn begin_step(&mut self) -> String {
        let stores = Vec::from_iter(self.zones.clone());
        let ((id, zone), is_lost) = (self.sim.dice.choose(&stores), self.sim.dice.one_in(2));
        let how = if is_lost { "lost" } else { "drained" };
        match self.sim.dice.roll(5) {
            0..=1 if stores.len() < STORES_MAX => {
                let count = self.sim.dice.choose(&[1, 1, 2, 3]).min(STORES_MAX - stores.len());
                self.grow(count);
                format!("{count} join {}", stores.len())
            }
            2..=3 if self.in_zone(zone) > 1 => {
                self.take_out(id, is_lost);
                format!("s{id} of {} is {how}", stores.len())
            }
            _ => {
                self.join(zone);
                self.take_out(id, is_lost);
                format!("s{id} of {} is {how} and replaced", stores.len())
            }
        }
    }

    /// Runs the step that has begun to its end, and checks it.
    fn finish_step(&mut self, step: &str) {
        let (sim, config) = (&mut self.sim, PlannerConfig::default());
        sim.planner.map_mut().assign_shares(&config, sim.now_ms);
        let least = least_bytes(sim.planner.map());
        let forecast = sim.planner.project(sim.now_ms).forecast().total().bytes as f64;
        let before = sim.planner.operators().stats().copied_bytes;
        sim.run_to_rest(3_000);
        sim.check_replicas(3);
        let copied = (sim.planner.operators().stats().copied_bytes - before) as f64;
        println!(
            "{step}: {:.2} of the least, {:.2} of the forecast, {:.0} regions",
            copied / least,
            copied / forecast,
            copied / (300 * MIB) as f64
        );
        assert!(copied <= 1.2 * least + FEW_REGIONS, "{step}: {copied} bytes instead of {least}");
        assert!((copied - forecast).abs() <= 0.1 * copied + FEW_REGIONS, "{step}: {copied} bytes, not {forecast}");
        let map = sim.planner.map();
        assert_eq!(map.index().by_crowding.len(), 1, "{step}: all regions are equally isolated");
        for store in map.stores() {
            let tolerated = config.balance_tolerance * crate::select_store::mean_fill(map) * store.data_weight;
            let allowed = if store.is_in_service() { tolerated + FEW_REGIONS } else { 0.0 };
            assert!(
                map.excess(store).abs() <= allowed,
                "{step}: {}: {}",
                store.id,
                sim.status(SchedulerKind::Replicas)
            );
        }
        assert_eq!(sim.planner.project(sim.now_ms).forecast().total().replicas, 0, "{step}");
    }
}

/// What the stores lack for their shares. It is more if the replicas that must move cannot go to the stores that lack them.
fn least_bytes(map: &RegionMap) -> f64 {
    let leaving = map.stores().filter(|store| !store.is_in_service());
    let forced: Vec<_> = leaving.flat_map(|store| &store.replicas).filter_map(|id| map.region(*id)).collect();
    let bytes_without = |store: StoreId| -> f64 {
        forced
            .iter()
            .filter(|region| !region.voter_stores().contains(&store))
            .map(|region| region.reported.bytes as f64)
            .sum()
    };
    let lack = |store: &StoreView| (-map.excess(store)).max(0.0);
    let beyond_forced: f64 = map.stores().map(|store| (lack(store) - bytes_without(store.id)).max(0.0)).sum();
    map.stores().map(lack).sum::<f64>().max(bytes_without(StoreId::INVALID) + beyond_forced)
}

#[test]
fn random_steps_copy_little_more_than_the_least_possible() {
    for seed in 0..24 {
        let mut cluster = Cluster::new(seed, 160);
        let first = [0, 1, 3, 4, 6, 9, 10, 15, 21, 27, 2][seed as usize % 11];
        cluster.grow(first);
        cluster.finish_step(&format!("seed {seed}: {first} join 3"));
        for _ in 0..8 {
            let step = cluster.begin_step();
            cluster.finish_step(&format!("seed {seed}: {step}"));
        }
    }
}

#[test]
fn a_new_placement_leader_copies_nothing_wherever_it_is() {
    for seed in [4, 5] {
        let mut cluster = Cluster::new(seed, 48);
        for _ in 0..3 {
            cluster.grow(1);
            cluster.finish_step("a store joins");
        }
        let copies = cluster.sim.counts.copies;
        for store in 1..=3 {
            cluster.sim.change_leader();
            cluster.sim.planner.map_mut().set_colocated_with_leader(Some(StoreId(store)));
            cluster.sim.run_to_rest(500);
            assert!(cluster.sim.planner.gathering().is_some());
        }
        assert_eq!(cluster.sim.counts.copies, copies);
    }
}

#[test]
fn stores_have_fewer_partners_after_growing_in_large_steps() {
    // With replicas at random, each of these stores would have 28 partners.
    for (steps, partners_max) in [(&[27][..], 6), (&[3, 6, 18], 12), (&[1; 27], 19)] {
        let mut cluster = Cluster::new(0, 480);
        for count in steps {
            cluster.grow(*count);
            cluster.finish_step(&format!("{count} stores join"));
        }
        let mean = cluster.sim.planner.map().stores().map(|store| store.partners.len()).sum::<usize>() / 30;
        println!("{steps:?}: {mean} partners");
        assert!(mean <= partners_max, "{steps:?}: {mean} partners");
    }
}

#[test]
fn added_stores_are_forecast_in_the_smallest_zone() {
    let mut cluster = Cluster::new(1, 48);
    cluster.grow(1);
    cluster.finish_step("a store joins");
    let mut projection = cluster.sim.planner.project(cluster.sim.now_ms);
    let added = ["x", "y"].map(|name| projection.add_store(name.to_owned()).unwrap());
    assert_eq!(added, [(StoreId(5), StoreId(2)), (StoreId(6), StoreId(3))]);
    let forecast = projection.forecast();
    assert_eq!(Vec::from_iter(forecast.copies.keys().copied()), added);
    let copied = forecast.total().bytes as f64 / cluster.sim.planner.map().data_bytes() as f64;
    assert!((0.94..=1.0).contains(&copied), "each gets half of the data: {forecast:?}");
    assert_eq!(cluster.sim.planner.map().stores().count(), 4);
}

#[test]
fn a_forecast_assumes_that_an_unresponsive_store_comes_back() {
    let mut cluster = Cluster::new(0, 48);
    cluster.grow(3);
    let bytes = |sim: &Sim| sim.planner.project(sim.now_ms).forecast().total().bytes;
    let with_all = bytes(&cluster.sim);
    cluster.sim.kill(3);
    assert!(with_all > 0 && bytes(&cluster.sim).abs_diff(with_all) as f64 <= FEW_REGIONS);
}
