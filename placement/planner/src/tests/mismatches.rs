//! A region whose replicas differ stays as it is, until an administrator decides.

use braid_proto::id::{RegionId, StoreId};

use super::sim::{Sim, config};
use crate::{OperatorPlan, ReportedLoad, SchedulerKind, StoreAvailability, StoreRemovalState};

const DIFFERING: RegionId = RegionId(1);

/// Five stores, of which s1 leads twelve regions on the first three.
fn cluster() -> Sim {
    let mut sim = Sim::new(config(), 1);
    sim.add_stores(1..=5);
    sim.add_regions(12, |_, _| (vec![1, 2, 3], 8 << 20, ReportedLoad::default()));
    sim
}

fn voters(sim: &Sim) -> Vec<u64> {
    sim.planner.map().region(DIFFERING).unwrap().voters().map(|peer| peer.store_id).collect()
}

#[test]
fn no_balance_drain_or_repair_changes_a_region_whose_replicas_differ() {
    let mut sim = cluster();
    let before = sim.regions[&DIFFERING].clone();
    sim.planner.set_differing([DIFFERING].into(), sim.now_ms);
    sim.change_leader();
    sim.planner.map_mut().store_mut(StoreId(1)).draining = true;
    sim.kill(2);
    (0..200).for_each(|_| sim.tick());
    let after = &sim.regions[&DIFFERING];
    assert_eq!((&after.region, after.leader), (&before.region, before.leader));
    assert_eq!(sim.planner.map().store(StoreId(1)).unwrap().replicas.len(), 1, "all other regions have left");
    assert!(sim.status(SchedulerKind::Drain).contains("its replicas differ"), "{}", sim.status(SchedulerKind::Drain));

    sim.planner.set_differing([].into(), sim.now_ms);
    sim.run_to_rest(200);
    sim.check_replicas(3);
    assert!(!voters(&sim).contains(&1));
}

#[test]
fn a_move_in_progress_ends_when_the_replicas_are_found_to_differ() {
    let mut sim = cluster();
    sim.planner.map_mut().store_mut(StoreId(3)).draining = true;
    sim.tick();
    assert!(sim.planner.operators().on(DIFFERING).is_some());
    sim.planner.set_differing([DIFFERING].into(), sim.now_ms);
    (0..100).for_each(|_| sim.tick());
    assert_eq!(voters(&sim), [1, 2, 3]);
}

#[test]
fn an_administrator_replaces_a_differing_replica_by_moving_it_or_removing_its_store() {
    let mut sim = cluster();
    sim.planner.set_differing([DIFFERING].into(), sim.now_ms);
    sim.run_to_rest(200);
    let plan = OperatorPlan::replace(sim.planner.map().region(DIFFERING).unwrap(), StoreId(3), StoreId(4), None);
    let (_, order) = sim.planner.start(plan.unwrap(), sim.now_ms).unwrap();
    sim.at(10, order.unwrap());
    sim.planner.set_differing([DIFFERING].into(), sim.now_ms);
    sim.run_to_rest(200);
    assert_eq!(voters(&sim), [1, 2, 4]);

    sim.kill(2);
    let removed = sim.planner.map_mut().store_mut(StoreId(2));
    (removed.state, removed.removal) = (StoreAvailability::Removed, StoreRemovalState::Done);
    sim.run_to_rest(200);
    sim.check_replicas(3);
}
