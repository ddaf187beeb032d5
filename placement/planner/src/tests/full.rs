//! Stores that report that they are full lead nothing, as long as others can.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::StoreStats;
use braid_proto::pb::store_stats::Full;

use super::sim::{Sim, config};
use crate::{OperatorPlan, OrderResponse, PlanOrigin, PlanPriority, PlannerConfig, ReportedLoad, SchedulerKind};

const MIB: u64 = 1 << 20;

/// Six regions on three stores, each of which leads two.
fn even() -> Sim {
    let mut sim = Sim::new(config(), 1);
    sim.add_stores(1..=3);
    sim.add_regions(6, |_, number| {
        let mut stores = vec![1, 2, 3];
        stores.rotate_left(number % 3);
        (stores, MIB, ReportedLoad::default())
    });
    sim
}

/// Marks the stores in `full` as full and all others as not full. Returns how many regions each store leads then.
fn led(sim: &mut Sim, full: &[u64]) -> [usize; 3] {
    for id in 1..=3 {
        let stats = StoreStats { refuses_leaders: full.contains(&id), ..StoreStats::default() };
        sim.planner.map_mut().set_full(StoreId(id), &stats);
    }
    sim.run_to_rest(200);
    [1, 2, 3].map(|id| sim.planner.map().store(StoreId(id)).expect("it is known").leaders.len())
}

#[test]
fn others_lead_the_regions_of_a_full_store_until_it_has_room() {
    let mut sim = even();
    assert_eq!(led(&mut sim, &[]), [2, 2, 2]);
    assert_eq!(led(&mut sim, &[3]), [3, 3, 0]);
    assert_eq!(sim.counts.transfers, 2, "no leader comes back while the store is full");
    assert_eq!(led(&mut sim, &[2, 3]), [6, 0, 0]);
    assert_eq!(led(&mut sim, &[1, 2, 3]), [6, 0, 0], "no store has space, so moving leaders would not help");
    assert_eq!(led(&mut sim, &[]), [2, 2, 2]);
    assert_eq!(sim.counts.copies, 0);
}

#[test]
fn a_store_that_rejects_puts_loses_its_leaders() {
    let mut sim = even();
    let stats = StoreStats { full: Full::Disk.into(), ..StoreStats::default() };
    sim.planner.map_mut().set_full(StoreId(2), &stats);
    sim.run_to_rest(200);
    assert!(sim.planner.map().store(StoreId(2)).expect("it is known").leaders.is_empty());
}

/// A region on s1 to s3, led by s1. Its replica on s3 moves to s4, which takes minutes. `now` is called just before that.
fn copying(now: impl FnOnce(&mut Sim)) -> Sim {
    let mut sim = Sim::new(PlannerConfig { snapshot_ms_max: 600_000, ..config() }, 1);
    sim.add_stores(1..=4);
    sim.add_regions(1, |_, _| (vec![1, 2, 3], 200 * MIB, ReportedLoad::default()));
    sim.copy_ms_per_mib = 1_000;
    SchedulerKind::ALL.into_iter().filter(|kind| *kind != SchedulerKind::Full).for_each(|kind| sim.planner.pause(kind));
    sim.tick();
    let region = sim.planner.map().region(RegionId(1)).expect("it is known");
    let plan = OperatorPlan::replace(region, StoreId(3), StoreId(4), None).expect("s4 has none");
    let plan = plan.with_reason(PlanOrigin::Scheduler(SchedulerKind::Replicas), PlanPriority::Balance, String::new());
    now(&mut sim);
    let now_ms = sim.now_ms;
    let order = sim.planner.start(plan, now_ms).expect("it may start").1.expect("ordered");
    sim.at(10, order);
    sim
}

fn leader(sim: &Sim) -> StoreId {
    sim.planner.map().region(RegionId(1)).expect("it is known").leader_store()
}

#[test]
fn a_leader_does_not_stay_on_a_full_store_for_as_long_as_a_replica_is_copied() {
    let full = |sim: &mut Sim| {
        let stats = StoreStats { refuses_leaders: true, ..StoreStats::default() };
        sim.planner.map_mut().set_full(StoreId(1), &stats);
    };
    let mut before = copying(full);
    let mut meanwhile = copying(|_| {});
    (0..5).for_each(|_| meanwhile.tick());
    assert_eq!((leader(&meanwhile), meanwhile.counts.copies), (StoreId(1), 1));
    full(&mut meanwhile);
    for sim in [&mut before, &mut meanwhile] {
        (0..10).for_each(|_| sim.tick());
        assert_eq!(leader(sim), StoreId(2), "puts are refused until then");
        sim.run_to_rest(400);
        let stores = sim.planner.map().region(RegionId(1)).expect("it is known").voter_stores();
        assert_eq!((stores, sim.counts.copies), ([1, 2, 4].map(StoreId).to_vec(), 1), "the replica still moves");
    }
}

/// Marks s1 as full, and lets no store take over from it.
fn full_without_relief(sim: &mut Sim) {
    let stats = StoreStats { refuses_leaders: true, ..StoreStats::default() };
    sim.planner.map_mut().set_full(StoreId(1), &stats);
    sim.refuses_transfers = true;
}

#[test]
fn a_replica_is_copied_although_no_store_takes_over_from_a_full_one() {
    let mut sim = copying(full_without_relief);
    (0..250).for_each(|_| sim.tick());
    let stores = sim.planner.map().region(RegionId(1)).expect("it is known").voter_stores();
    assert_eq!((leader(&sim), stores), (StoreId(1), [1, 2, 4].map(StoreId).to_vec()));
}

#[test]
fn a_refused_transfer_from_a_full_store_is_tried_again_during_the_copy() {
    for failed_rest_ms in [0, config().failed_rest_ms] {
        let mut sim = copying(full_without_relief);
        sim.planner.configure(PlannerConfig { failed_rest_ms, ..sim.planner.config().clone() }).expect("it is sound");
        (0..10).for_each(|_| sim.tick());
        assert_eq!((leader(&sim), sim.counts.copies), (StoreId(1), 1));
        sim.refuses_transfers = false;
        (0..10).for_each(|_| sim.tick());
        assert_eq!(leader(&sim), StoreId(2), "puts are refused until then");
    }
}

#[test]
fn a_transfer_that_is_refused_after_the_copy_does_not_end_the_move() {
    let mut sim = copying(full_without_relief);
    sim.orders = Some(Vec::new());
    while sim.planner.operators().on(RegionId(1)).expect("it is in progress").at == 0 {
        sim.tick();
    }
    let late = sim.orders.iter().flatten().rfind(|order| order.relieves).cloned().expect("it was tried again");
    sim.planner.on_order_response(&late, OrderResponse::TransferFailed("the target lags".to_owned()), sim.now_ms);
    assert!(sim.planner.operators().on(RegionId(1)).is_some());
}

#[test]
fn nothing_is_scattered_to_a_store_that_is_full_or_would_be() {
    let mut sim = Sim::new(config(), 1);
    sim.add_stores(1..=5);
    sim.add_regions(30, |_, _| (vec![1, 2, 3], 20 * MIB, ReportedLoad::default()));
    SchedulerKind::ALL
        .into_iter()
        .filter(|kind| *kind != SchedulerKind::Scatter)
        .for_each(|kind| sim.planner.pause(kind));
    let stats = StoreStats { full: Full::Disk.into(), ..StoreStats::default() };
    sim.planner.map_mut().set_full(StoreId(4), &stats);
    // It has space for five of the regions, above its reserve of a tenth.
    sim.planner.map_mut().set_space(StoreId(5), 1 << 40, (1 << 40) / 10 + 110 * MIB);
    let all: Vec<RegionId> = (1..=30).map(RegionId).collect();
    sim.planner.scatter(&all).expect("there are enough stores");
    sim.run_to_rest(200);
    let held = [4, 5].map(|id| sim.planner.map().store(StoreId(id)).expect("it is known").replicas.len());
    assert_eq!(held, [0, 5]);
}

#[test]
fn leaders_that_schedulers_move_do_not_count_as_lost() {
    let mut sim = even();
    for term in 1..=8 {
        let full = leader(&sim);
        for id in (1..=3).map(StoreId) {
            sim.planner.map_mut().set_full(id, &StoreStats { refuses_leaders: id == full, ..StoreStats::default() });
        }
        (0..4).for_each(|_| sim.tick());
        assert_ne!(leader(&sim), full);
        sim.change(RegionId(1), |reported| reported.term = term);
    }
    assert!(!sim.planner.map().region(RegionId(1)).expect("it is known").leader_churn.is_constant(sim.now_ms));
}
