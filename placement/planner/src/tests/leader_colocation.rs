//! The store next to placement's leader leads busy regions, as far as balance allows, and under load as far as its CPU does.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::StorePace;

use super::sim::{Sim, config};
use crate::schedulers::load::utilisation::MEMORY_MS;
use crate::{OperatorPlan, PlanOrigin, ReportedLoad, SchedulerKind, handover_notes};

const STORES: u64 = 3;

/// Regions on all three stores, led by one after the other, with these operations per second.
fn cluster(seed: u64, ops: &[u64]) -> Sim {
    let mut sim = Sim::new(config(), seed);
    sim.add_stores(1..=STORES);
    sim.add_regions(ops.len(), |_, at| {
        let first = at as u64 % STORES;
        let load = ReportedLoad { ops: ops[at], written: ops[at] * 300 };
        ([0, 1, 2].map(|next| (first + next) % STORES + 1).to_vec(), 20 << 20, load)
    });
    sim
}

fn led(sim: &Sim) -> [usize; 3] {
    [1, 2, 3].map(|id| sim.planner.map().store(StoreId(id)).unwrap().leaders.len())
}

/// Moves placement's leader into the process of a store, and waits until nothing moves.
fn colocate(sim: &mut Sim, store: u64) {
    sim.planner.map_mut().set_colocated_with_leader(Some(StoreId(store)));
    sim.run_to_rest(300);
}

#[test]
fn schedule_leads_the_only_region_beside_placements_leader() {
    let mut sim = cluster(1, &[500]);
    colocate(&mut sim, 1);
    assert_eq!((led(&sim), sim.counts.transfers), ([1, 0, 0], 0));
    colocate(&mut sim, 3);
    assert_eq!((led(&sim), sim.counts.transfers), ([0, 0, 1], 1));
    colocate(&mut sim, 2);
    assert_eq!((led(&sim), sim.counts.transfers), ([0, 1, 0], 2));
}

#[test]
fn schedule_leaves_leaders_with_nothing_to_do_and_those_that_an_administrator_chose() {
    let mut idle = cluster(1, &[3]);
    colocate(&mut idle, 2);
    assert_eq!(led(&idle), [1, 0, 0]);

    let mut sim = cluster(1, &[500]);
    let (region, now_ms) = (sim.planner.map().region(RegionId(1)).unwrap().clone(), sim.now_ms);
    let (_, order) = sim.planner.start(OperatorPlan::transfer(&region, StoreId(3)), now_ms).unwrap();
    sim.at(10, order.expect("the order is sent at once"));
    colocate(&mut sim, 2);
    assert_eq!((led(&sim), sim.counts.transfers), ([0, 0, 1], 1));
}

#[test]
fn schedule_comes_to_rest_as_even_as_before_wherever_placement_is_led() {
    for seed in 1..=40 {
        let mut dice = Sim::new(config(), seed).dice;
        let ops: Vec<u64> = (0..1 + dice.roll(12)).map(|_| 20 + dice.roll(2_000) as u64).collect();
        let mut sim = cluster(seed, &ops);
        for store in [3, 1, 2] {
            colocate(&mut sim, store);
            let led = led(&sim);
            let (most, least) = (led.iter().max().unwrap(), led.iter().min().unwrap());
            assert!(most - least <= 1, "seed {seed}, {ops:?}: {led:?}");
        }
        assert!(sim.counts.transfers <= 3 * ops.len(), "seed {seed}, {ops:?}: {:?}", sim.counts);
    }
}

/// The leaders of each store, after the first has used so much of its CPU for a while.
fn led_at(sim: &mut Sim, busy_percent: u32) -> [usize; 3] {
    sim.planner.map_mut().store_mut(StoreId(1)).pace = StorePace { busy_percent, ..StorePace::default() };
    let until_ms = sim.now_ms + 10_000;
    while sim.now_ms < until_ms {
        colocate(sim, 1);
    }
    led(sim)
}

#[test]
fn leaders_gather_while_there_is_cpu_to_spare_and_do_not_return_at_once_after_a_strain() {
    let mut sim = cluster(1, &[200; 12]);
    let (even, gathered) = ([4, 4, 4], [12, 0, 0]);
    assert_eq!(
        [0, 80, 40, 80, 95, 40].map(|busy| led_at(&mut sim, busy)),
        [even, even, gathered, gathered, even, even]
    );
    assert_eq!(sim.counts.transfers, 16);
}

#[test]
fn in_a_small_cluster_all_leaders_gather_whatever_their_load_is() {
    let mut sim = cluster(1, &[5_000, 5_000, 300, 0, 0, 0]);
    assert_eq!((led_at(&mut sim, 40), sim.counts.transfers), ([6, 0, 0], 4));
    assert_eq!(led_at(&mut cluster(1, &[0; 12]), 1), [12, 0, 0]);
    sim = cluster(1, &[0; 12]);
    sim.add_stores(4..=4);
    assert_eq!(led_at(&mut sim, 1), [3, 3, 3]);
}

#[test]
fn of_many_regions_only_busy_ones_gather_and_only_under_load() {
    let mut ops = [0; 300];
    ops[..3].fill(50);
    assert_eq!(led_at(&mut cluster(1, &ops), 10), [100; 3]);
    ops[..3].fill(5_000);
    assert_eq!(led_at(&mut cluster(1, &ops), 40), [102, 99, 99]);
}

#[test]
fn gathering_yields_to_transfers_and_weights_of_an_administrator() {
    let mut sim = cluster(1, &[200; 12]);
    assert_eq!(led_at(&mut sim, 40), [12, 0, 0]);
    let regions = sim.planner.map().store(StoreId(1)).unwrap().leaders.clone();
    for id in regions.into_iter().take(4) {
        let plan = OperatorPlan::transfer(sim.planner.map().region(id).unwrap(), StoreId(2));
        let (_, order) = sim.planner.start(plan, sim.now_ms).unwrap();
        sim.at(10, order.unwrap());
    }
    assert_eq!(led_at(&mut sim, 40), [8, 4, 0]);
    sim.planner.map_mut().put_store(StoreId(1), Default::default(), 0.1);
    assert!(led_at(&mut sim, 40)[0] <= 1);
}

#[test]
fn a_new_leader_of_placement_leaves_chosen_leaders_where_they_are_until_they_have_moved() {
    let mut sim = cluster(1, &[200; 12]);
    assert_eq!(led_at(&mut sim, 40), [12, 0, 0]);
    let plan = OperatorPlan::transfer(sim.planner.map().region(RegionId(5)).unwrap(), StoreId(3));
    let (_, order) = sim.planner.start(plan, sim.now_ms).unwrap();
    sim.at(10, order.unwrap());
    assert_eq!(led_at(&mut sim, 40), [11, 0, 1]);
    sim.change_leader();
    assert_eq!(led_at(&mut sim, 40), [11, 0, 1]);
    sim.kill(3);
    sim.revive(3);
    assert_eq!(led_at(&mut sim, 40), [12, 0, 0]);
    assert!(handover_notes::write(&sim.planner).is_empty());
}

#[test]
fn leaders_return_only_after_the_load_has_fallen_whoever_leads_placement() {
    let mut sim = cluster(1, &[200; 12]);
    assert_eq!([40, 95].map(|busy| led_at(&mut sim, busy)), [[12, 0, 0], [4, 4, 4]]);
    sim.change_leader();
    // With all leaders, a store has about 1.6 times the work.
    for (busy, expected) in [(50, [4, 4, 4]), (35, [12, 0, 0])] {
        led_at(&mut sim, busy);
        sim.now_ms += MEMORY_MS;
        assert_eq!(led_at(&mut sim, busy), expected);
    }
}

#[test]
fn gathered_leaders_go_to_new_stores_before_other_old_ones() {
    let mut sim = cluster(1, &[4; 24]);
    assert_eq!(led_at(&mut sim, 10), [24, 0, 0]);
    sim.copy_ms_per_mib = 200;
    sim.add_stores(4..=6);
    while sim.planner.map().stores().skip(3).all(|store| store.leaders.is_empty()) {
        for operator in
            sim.planner.operators().active().filter(|one| one.plan.by == PlanOrigin::Scheduler(SchedulerKind::Leaders))
        {
            assert!(operator.plan.goal.leader > Some(StoreId(3)), "{operator:?}");
        }
        sim.tick();
    }
    sim.run_to_rest(300);
    assert!(sim.planner.map().stores().all(|store| (3..=5).contains(&store.leaders.len())));
}

#[test]
fn leaders_gather_whatever_the_sizes_of_the_disks_are() {
    let mut sim = cluster(1, &[200; 12]);
    sim.planner.map_mut().set_space(StoreId(2), 4 << 40, 4 << 40);
    assert_eq!([0, 40].map(|busy| led_at(&mut sim, busy)), [[4, 4, 4], [12, 0, 0]]);
}
