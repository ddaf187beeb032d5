//! From any starting state, all schedulers together come to rest: after a bounded number of moves everything is balanced, and labels are
//! respected.

use braid_proto::id::StoreId;
use braid_scripts::rng::TestRng;

use super::sim::{Faults, config, labels};
use super::*;
use crate::{PlannerConfig, RegionMap, ReportedLoad, SchedulerKind, select_store};

fn random_start(seed: u64, regions: usize, faults: Faults) -> Sim {
    let mut sim = Sim::new(config(), seed);
    sim.faults = faults;
    let (stores, zones, racks) = (3 + sim.dice.roll(7) as u64, 1 + sim.dice.roll(4), 1 + sim.dice.roll(3));
    for id in 1..=stores {
        let zone = format!("z{}", sim.dice.roll(zones));
        let rack = format!("r{}", sim.dice.roll(racks));
        let weight = [0.5, 1.0, 1.0, 2.0][sim.dice.roll(4)];
        sim.add_store(id, labels(&[("zone", zone), ("rack", rack), ("host", format!("h{id}"))]), weight);
    }
    sim.add_regions(regions, |sim, _| {
        // Most replicas are on few stores, so that there is something to do.
        let mut on: Vec<u64> = Vec::new();
        while on.len() < 3 {
            let store = 1 + sim.dice.roll(stores as usize).min(sim.dice.roll(stores as usize)) as u64;
            if !on.contains(&store) {
                on.push(store);
            }
        }
        let bytes = (4 + sim.dice.roll(64) as u64) << 20;
        let ops = if sim.dice.one_in(30) { 1_000 + sim.dice.roll(3_000) as u64 } else { sim.dice.roll(40) as u64 };
        (on, bytes, ReportedLoad { ops, written: ops * 900 })
    });
    sim
}

/// Any cluster: one to five replicas, stores with and without labels, some of them drained or lost, small and large regions, some of them
/// hot.
fn any_start(seed: u64) -> Sim {
    let mut dice = TestRng::new(seed);
    let replicas = [1, 3, 3, 3, 5][dice.roll(5)];
    let split_ops = [config().split_ops, 6_000][dice.roll(2)];
    let mut sim = Sim::new(PlannerConfig { replicas, split_ops, ..config() }, seed);
    let stores = replicas + dice.roll(8);
    let (zones, racks, labelled) = (1 + dice.roll(4), 1 + dice.roll(3), !dice.one_in(3));
    for id in 1..=stores as u64 {
        let places = [("zone", format!("z{}", dice.roll(zones))), ("rack", format!("r{}", dice.roll(racks)))];
        let weight = [0.5, 1.0, 1.0, 1.0, 2.0, 3.0][dice.roll(6)];
        sim.add_store(id, labels(if labelled { &places } else { &[] }), weight);
    }
    let (regions, one_hot_in, mib_max) = (5 + dice.roll(80), 1 + dice.roll(30), [9, 400][dice.roll(2)]);
    sim.add_regions(regions, |_, _| {
        let first = dice.roll(stores);
        let on = (0..replicas).map(|at| 1 + ((first + at) % stores) as u64).collect();
        let bytes = (1 + dice.roll(mib_max) as u64) << 20;
        let ops = if dice.one_in(one_hot_in) { 300 + dice.roll(9_000) } else { dice.roll(100) } as u64;
        (on, bytes, ReportedLoad { ops, written: ops * [0, 100, 3_000][dice.roll(3)] })
    });
    let mut one = || 1 + dice.roll(stores) as u64;
    let (colocated, drained, lost) = (one(), one(), one());
    sim.planner.map_mut().set_colocated_with_leader(Some(StoreId(colocated)));
    if stores > replicas && dice.one_in(4) {
        sim.planner.map_mut().store_mut(StoreId(drained)).draining = true;
    }
    if stores > replicas && replicas > 1 && dice.one_in(4) {
        sim.kill(lost);
        // Some stores come back before their replicas are rebuilt, and some after.
        (0..dice.roll(90)).for_each(|_| sim.tick());
        match dice.one_in(2) {
            true => sim.revive(lost),
            false => (0..60).for_each(|_| sim.tick()),
        }
    }
    sim
}

/// Checks that no move of a replica that labels allow would bring two stores closer together.
fn check_even(map: &RegionMap, tolerance: f64, seed: u64) {
    let (mean, mut left) = (select_store::mean_fill(map), 0);
    for from in map.in_service() {
        for to in map.in_service() {
            if from.bytes_score() - to.bytes_score() <= tolerance * mean {
                continue;
            }
            let could = from.replicas.iter().filter_map(|id| map.region(*id)).filter(|region| {
                let staying: Vec<_> = region.voter_stores().into_iter().filter(|id| *id != from.id).collect();
                region.peers().iter().all(|peer| peer.store_id != to.id.0)
                    && map.crowding_added(&staying, to.id) <= map.crowding_added(&staying, from.id)
                    && from.bytes_score() - to.bytes_score()
                        >= region.weight_bytes() as f64 * (1.0 / from.weight + 1.0 / to.weight)
                    && !crate::schedulers::load::owns(map, &config(), region)
            });
            left += could.count();
        }
    }
    assert_eq!(left, 0, "seed {seed}: moves are left that would make stores more even");
}

fn check_labels(sim: &Sim, seed: u64) {
    let map = sim.planner.map();
    for region in map.regions() {
        let voters = region.voter_stores();
        for from in &voters {
            let staying: Vec<_> = voters.iter().filter(|store| *store != from).copied().collect();
            let now = map.crowding_added(&staying, *from);
            let better =
                map.in_service().find(|to| !voters.contains(&to.id) && map.crowding_added(&staying, to.id) < now);
            assert!(better.is_none(), "seed {seed}: {} could be further apart", region.id());
        }
    }
}

fn comes_to_rest(seed: u64, regions: usize, faults: Faults) {
    let mut sim = random_start(seed, regions, faults);
    sim.run_to_rest(3_000);
    sim.check_whole();
    sim.check_replicas(3);
    check_labels(&sim, seed);
    check_even(sim.planner.map(), config().balance_tolerance, seed);
    let counts = sim.counts;
    if faults.order_lost == 0 {
        // On average, every replica moves at most twice: once for labels, once for bytes and load.
        assert!(counts.copies <= regions * 3 * 2, "seed {seed}: {counts:?}");
        assert!(counts.transfers <= regions * 4, "seed {seed}: {counts:?}");
    }
    // It stays at rest, although the schedulers check other regions each time.
    for _ in 0..100 {
        sim.tick();
    }
    assert_eq!(sim.counts, counts, "seed {seed}");
}

#[test]
fn schedule_comes_to_rest_from_any_start() {
    for seed in 1..=8 {
        comes_to_rest(seed, 100, Faults::default());
    }
}

#[test]
fn schedule_comes_to_rest_from_starts_of_every_kind() {
    // With the later seeds, splits by load and merges undo each other if merged regions may be hot enough to be split.
    for seed in (1..=12).chain([206, 252, 330, 339, 353, 640, 773, 850]) {
        let mut sim = any_start(seed);
        sim.run_to_rest(4_000);
        sim.check_whole();
        let counts = sim.counts;
        (0..200).for_each(|_| sim.tick());
        assert_eq!(sim.counts, counts, "seed {seed}: it moves again");
    }
}

#[test]
fn schedule_comes_to_rest_though_orders_are_lost_refused_and_repeated() {
    let faults = Faults { order_lost: 8, order_refused: 40, copy_stuck: 25 };
    for seed in 101..=104 {
        comes_to_rest(seed, 80, faults);
    }
}

#[test]
fn schedule_does_the_same_for_the_same_seed() {
    let run = || {
        let mut sim = random_start(7, 150, Faults { order_lost: 10, order_refused: 50, copy_stuck: 30 });
        sim.run_to_rest(3_000);
        (sim.counts, sim.now_ms, sim.regions)
    };
    assert_eq!(run(), run());
}

#[test]
fn schedule_says_why_it_does_nothing() {
    let mut sim = Sim::new(config(), 1);
    sim.add_stores(1..=3);
    sim.add_regions(9, |_, at| {
        let first = at as u64 % 3;
        ([first, first + 1, first + 2].map(|store| store % 3 + 1).to_vec(), 20 << 20, ReportedLoad::default())
    });
    sim.run_to_rest(100);
    assert_eq!(sim.counts, super::sim::Counts::default());
    assert_eq!(sim.status(SchedulerKind::Replicas), "s1 and s3 differ by 0.0 % in bytes, less than the 5 % tolerance");
    assert_eq!(sim.status(SchedulerKind::Leaders), "s1 and s3 differ by 0.0 % in leaders, less than the 5 % tolerance");
    assert_eq!(sim.status(SchedulerKind::Repair), "every region has its 3 replicas");
    assert_eq!(sim.status(SchedulerKind::Drain), "no store is being drained");
    assert_eq!(sim.status(SchedulerKind::Labels), "no store has a label zone or rack or host");
    assert!(
        sim.status(SchedulerKind::Merge).starts_with("9 regions on 3 stores are below the merge threshold"),
        "{}",
        sim.status(SchedulerKind::Merge)
    );
    for (kind, status) in sim.planner.statuses() {
        assert!(!status.text.is_empty(), "{kind} says nothing");
    }
    sim.planner.pause(SchedulerKind::Replicas);
    sim.add_stores(4..=4);
    sim.run_to_rest(100);
    assert_eq!((sim.counts.copies, sim.status(SchedulerKind::Replicas)), (0, "paused".to_owned()));
    sim.planner.resume(SchedulerKind::Replicas);
    sim.run_to_rest(200);
    assert!(sim.counts.copies > 0);
}
