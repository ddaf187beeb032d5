//! No quorum comes to depend on a store that is removed or leaving, although it still runs.

use braid_proto::id::{PeerId, RegionId, StoreId};

use super::sim::{Sim, config};
use crate::{OperatorOutcome, OperatorPlan, PlannerConfig, ReportedLoad, SchedulerKind, StoreRemovalState};

const REGION: RegionId = RegionId(1);

/// Five stores, and one region with these voters. The first one leads, and the last one is the newest.
fn cluster(voters: &[u64], replicas: usize) -> Sim {
    let mut sim = Sim::new(PlannerConfig { replicas, ..config() }, 1);
    sim.add_stores(1..=5);
    sim.add_regions(1, |_, _| (voters.to_vec(), 1 << 20, ReportedLoad::default()));
    sim
}

fn drain(sim: &mut Sim, store: u64, removal: StoreRemovalState) {
    let store = sim.planner.map_mut().store_mut(StoreId(store));
    (store.draining, store.removal) = (true, removal);
}

fn voters(sim: &Sim) -> Vec<u64> {
    sim.regions[&REGION].region.peers.iter().filter(|peer| !peer.learner).map(|peer| peer.store_id).collect()
}

fn run_without_needing(sim: &mut Sim, store: u64) {
    for _ in 0..60 {
        sim.tick();
        let voters = voters(sim);
        assert!(voters.len() > 2 || !voters.contains(&store), "the quorum of {voters:?} needs s{store}");
    }
}

#[test]
fn lower_replication_factor_drops_the_voter_whose_removal_is_most_advanced() {
    let stages = [
        (StoreRemovalState::Done, StoreRemovalState::Pending),
        (StoreRemovalState::Done, StoreRemovalState::None),
        (StoreRemovalState::Pending, StoreRemovalState::None),
    ];
    for (first, others) in stages {
        for (replicas, order) in [(2, [1, 2, 3]), (1, [3, 2, 1])] {
            let mut sim = cluster(&order, replicas);
            for (store, removal) in [(1, others), (2, others), (3, first)] {
                drain(&mut sim, store, removal);
            }
            run_without_needing(&mut sim, 3);
            let voters = voters(&sim);
            assert!(voters.len() == replicas && voters.iter().all(|store| *store > 3), "{voters:?}");
        }
    }
}

#[test]
fn lagging_voter_is_not_dropped_in_favour_of_a_removed_or_leaving_store() {
    for removal in [StoreRemovalState::Done, StoreRemovalState::Pending] {
        let mut sim = cluster(&[1, 2, 3], 2);
        drain(&mut sim, 3, removal);
        sim.change(REGION, |reported| reported.catching_up.push(PeerId(reported.region.peers[1].id)));
        run_without_needing(&mut sim, 3);
        sim.change(REGION, |reported| reported.catching_up.clear());
        run_without_needing(&mut sim, 3);
        assert_eq!(voters(&sim), [1, 2]);
    }
}

#[test]
fn extra_voter_on_a_removed_store_is_dropped_while_another_store_is_down() {
    let mut sim = cluster(&[1, 2, 3, 4], 3);
    drain(&mut sim, 4, StoreRemovalState::Done);
    sim.kill(2);
    (0..10).for_each(|_| sim.tick());
    assert_eq!(voters(&sim), [1, 2, 3]);
}

#[test]
fn learner_replaces_the_voter_on_a_removed_store_without_another_copy() {
    let mut sim = cluster(&[1, 2, 3], 3);
    drain(&mut sim, 4, StoreRemovalState::Pending);
    sim.planner.configure(PlannerConfig { learning: [StoreId(4)].into(), ..config() }).unwrap();
    (0..60).for_each(|_| sim.tick());
    let promoted = sim.planner.map_mut().store_mut(StoreId(4));
    (promoted.draining, promoted.removal) = (false, StoreRemovalState::None);
    sim.planner.configure(config()).unwrap();
    drain(&mut sim, 3, StoreRemovalState::Done);
    run_without_needing(&mut sim, 3);
    assert_eq!((voters(&sim), sim.counts.copies), (vec![1, 2, 4], 1));
}

#[test]
fn surplus_of_a_surge_is_also_dropped_from_the_new_store() {
    let mut sim = Sim::new(PlannerConfig { plans_per_round: 2, ..config() }, 1);
    SchedulerKind::ALL
        .into_iter()
        .filter(|kind| *kind != SchedulerKind::Repair)
        .for_each(|kind| sim.planner.pause(kind));
    sim.add_stores(1..=4);
    let voters = [[1, 2, 3, 4], [2, 3, 1, 4], [3, 1, 2, 4]];
    sim.add_regions(48, |_, at| (voters[at % 3].to_vec(), 8 << 20, ReportedLoad::default()));
    sim.run_to_rest(1_000);
    sim.check_replicas(3);
    let held: Vec<usize> = sim.planner.map().stores().map(|store| store.replicas.len()).collect();
    assert!(held.iter().all(|count| *count <= 42), "{held:?}");
}

#[test]
fn move_fails_if_its_target_is_removed_during_the_copy() {
    for removal in [StoreRemovalState::Done, StoreRemovalState::Pending] {
        let mut sim = cluster(&[1], 1);
        sim.tick();
        let plan = OperatorPlan::replace(sim.planner.map().region(REGION).unwrap(), StoreId(1), StoreId(2), None);
        let (id, order) = sim.planner.start(plan.unwrap(), sim.now_ms).unwrap();
        sim.at(1, order.unwrap());
        drain(&mut sim, 2, removal);
        run_without_needing(&mut sim, 2);
        let why = "the quorum of r1 would depend on removed or leaving stores: s2".to_owned();
        assert_eq!(sim.planner.operators().ended(id).unwrap().outcome, OperatorOutcome::Failed(why));
    }
}

fn is_awaited(sim: &Sim, store: u64) -> bool {
    !sim.planner.voter_removals_due(StoreId(store), sim.now_ms).is_empty()
}

#[test]
fn removal_waits_until_a_replaced_voter_is_gone() {
    for (store, successor_is_learner) in [(1, false), (3, false), (1, true), (3, true)] {
        let mut sim = cluster(&[1, 2, 3, 4], 3);
        sim.change(REGION, |reported| {
            reported.region.peers[3].learner = successor_is_learner;
            reported.region.epoch.as_mut().unwrap().conf_ver += 1;
        });
        drain(&mut sim, store, StoreRemovalState::Pending);
        for _ in 0..60 {
            let has_peer = sim.planner.map().region(REGION).unwrap().stores().any(|id| id.0 == store);
            assert_eq!(is_awaited(&sim, store), has_peer);
            sim.tick();
        }
        assert_eq!((is_awaited(&sim, store), voters(&sim).len(), sim.counts.copies), (false, 3, 0));
    }
}

#[test]
fn removal_does_not_wait_for_a_copy_or_for_a_change_that_gains_nothing() {
    for (voters, replicas) in [(&[1, 2, 3][..], 3), (&[1, 2, 3], 2), (&[1, 2, 3, 4, 5], 4)] {
        let mut sim = cluster(voters, replicas);
        drain(&mut sim, 3, StoreRemovalState::Pending);
        for _ in 0..60 {
            assert!(!is_awaited(&sim, 3), "{voters:?} to {replicas} replicas");
            sim.tick();
        }
    }
}

#[test]
fn removal_does_not_wait_for_a_repair_that_cannot_run() {
    let obstacles: [fn(&mut Sim); 3] = [
        |sim| sim.planner.pause(SchedulerKind::Repair),
        |sim| sim.kill(2),
        |sim| {
            sim.faults.order_lost = 1;
            while sim.planner.operators().history().len() == 0 {
                sim.tick();
            }
            assert_eq!(voters(sim), [1, 2, 3, 4]);
        },
    ];
    for (index, obstruct) in obstacles.into_iter().enumerate() {
        let mut sim = cluster(&[1, 2, 3, 4], 3);
        drain(&mut sim, 3, StoreRemovalState::Pending);
        assert!(is_awaited(&sim, 3));
        obstruct(&mut sim);
        assert!(!is_awaited(&sim, 3), "obstacle {index}");
    }
}

#[test]
fn voter_removals_use_all_operators_that_repair_may_have() {
    let mut sim = Sim::new(PlannerConfig { plans_per_round: 2, operators_max: 64, ..config() }, 1);
    sim.add_stores(1..=4);
    sim.add_regions(100, |_, _| (vec![1, 2, 3, 4], 1 << 20, ReportedLoad::default()));
    drain(&mut sim, 3, StoreRemovalState::Pending);
    assert_eq!(sim.planner.repair_now(sim.now_ms).len(), 48);
}
