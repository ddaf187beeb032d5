//! Stores die, come back, come back empty, and are drained.

use std::collections::BTreeSet;

use braid_proto::id::{PeerId, RegionId, StoreId};

use super::sim::{Faults, config, labels};
use super::*;
use crate::replaced_stores::ReplacedStores;
use crate::{OperatorPlan, PlanOrigin, PlannerConfig, ReportedLoad, SchedulerKind, StoreAvailability};

fn even(stores: u64, regions: usize, seed: u64) -> Sim {
    let mut sim = Sim::new(config(), seed);
    for id in 1..=stores {
        sim.add_store(id, labels(&[("zone", format!("z{}", id % 3))]), 1.0);
    }
    sim.add_regions(regions, |sim, _| {
        let zones = (0..3).map(|zone| Vec::from_iter((1..=stores).filter(|id| id % 3 == zone)));
        (zones.map(|zone| sim.dice.choose(&zone)).collect(), 16 << 20, ReportedLoad::default())
    });
    sim.run_to_rest(500);
    sim.counts = super::sim::Counts::default();
    sim
}

#[test]
fn schedule_rebuilds_the_replicas_of_a_dead_store_and_uses_it_again() {
    let mut sim = even(6, 600, 3);
    let held = sim.planner.map().store(StoreId(2)).unwrap().replicas.len();
    sim.kill(2);
    for _ in 0..25 {
        sim.tick();
    }
    assert_eq!(sim.counts.copies, 0, "it may still come back");
    assert_eq!(
        sim.status(SchedulerKind::Repair),
        "s2 may still recover: replicas are rebuilt after 30 s without a heartbeat (store-down-seconds-max)"
    );
    sim.run_to_rest(800);
    sim.check_replicas(3);
    assert!(sim.planner.map().store(StoreId(2)).unwrap().replicas.is_empty());
    assert!((held..held + held / 4).contains(&sim.counts.copies), "{held} lost, {:?}", sim.counts);
    for reported in sim.regions.values() {
        let zones: BTreeSet<u64> = reported.region.peers.iter().map(|peer| peer.store_id % 3).collect();
        assert_eq!(zones.len(), 3, "two replicas in one zone: {:?}", reported.region);
    }
    sim.revive(2);
    sim.run_to_rest(800);
    let again = sim.planner.map().store(StoreId(2)).unwrap().replicas.len();
    assert!(again.abs_diff(held) <= held / 8, "{again} replicas instead of {held}");
}

#[test]
fn schedule_lets_a_store_be_that_comes_back_in_time() {
    let mut sim = even(4, 200, 4);
    sim.kill(3);
    (0..20).for_each(|_| sim.tick());
    sim.revive(3);
    sim.run_to_rest(200);
    assert_eq!(sim.counts.copies, 0);
    let led: Vec<usize> = sim.planner.map().stores().map(|store| store.leaders.len()).collect();
    assert!(led.iter().all(|led| (48..=52).contains(led)), "leaders are even again: {led:?}");
}

#[test]
fn schedule_replaces_a_wiped_store_by_the_new_one_that_it_is() {
    let mut sim = even(3, 150, 5);
    sim.kill(1);
    sim.planner.map_mut().store_mut(StoreId(1)).state = StoreAvailability::Removed;
    (0..10).for_each(|_| sim.tick());
    assert_eq!(sim.counts.copies, 0, "no store takes the third replica");
    assert!(
        sim.status(SchedulerKind::Repair).contains("no store can accept a replica"),
        "{}",
        sim.status(SchedulerKind::Repair)
    );
    sim.add_store(4, labels(&[("zone", "z1".into())]), 1.0);
    sim.run_to_rest(400);
    sim.check_replicas(3);
    assert_eq!(sim.counts.copies, 150);
}

/// In each pair, the second store is new and has the name of the first. The first stores are unresponsive, or with `back` the second ones.
fn stand_in(sim: &mut Sim, pairs: &[(u64, u64)], back: bool) {
    let pairs = || pairs.iter().map(|(old, new)| (StoreId(*old), StoreId(*new)));
    let replaced = if back { pairs().map(|(old, new)| (new, old)).collect() } else { pairs().collect() };
    let stand_ins = pairs().map(|(old, new)| (new, old)).collect();
    let replaced_stores = ReplacedStores { replaced, provisional: stand_ins, ..ReplacedStores::default() };
    sim.planner.configure(PlannerConfig { replaced_stores, ..config() }).unwrap();
}

#[test]
fn schedule_does_not_wait_for_a_silent_store_whose_name_another_one_has() {
    let mut sim = even(3, 60, 10);
    sim.kill(2);
    sim.add_store(4, labels(&[("zone", "z2".into())]), 1.0);
    stand_in(&mut sim, &[(2, 4)], false);
    (0..20).for_each(|_| sim.tick());
    assert_eq!(sim.counts.copies, 60, "long before 30 s are over");
    let repaired = sim
        .planner
        .operators()
        .history()
        .filter(|ended| ended.operator.plan.by == PlanOrigin::Scheduler(SchedulerKind::Repair));
    let why: BTreeSet<&str> = repaired.map(|ended| ended.operator.plan.why.as_str()).collect();
    assert_eq!(why, BTreeSet::from(["s2 is unresponsive, and s4 has the same name"]));
    sim.run_to_rest(100);
    sim.check_replicas(3);
}

#[test]
fn schedule_lets_no_region_depend_on_stores_that_may_vanish_together() {
    let mut sim = even(3, 60, 11);
    sim.kill(2);
    sim.add_store(4, labels(&[("zone", "z2".into())]), 1.0);
    stand_in(&mut sim, &[(2, 4)], false);
    sim.run_to_rest(200);
    sim.kill(3);
    sim.add_store(5, labels(&[("zone", "z0".into())]), 1.0);
    stand_in(&mut sim, &[(2, 4), (3, 5)], false);
    (0..60).for_each(|_| sim.tick());
    assert_eq!(sim.counts.copies, 60, "the second store's replicas are not replaced yet");
    assert!(
        sim.status(SchedulerKind::Repair).contains("would depend on s4, s5"),
        "{}",
        sim.status(SchedulerKind::Repair)
    );

    // Both old directories are back at the same time.
    [4, 5].into_iter().for_each(|store| sim.kill(store));
    [2, 3].into_iter().for_each(|store| sim.revive(store));
    assert!(sim.regions.values().all(|reported| reported.leader.is_valid()), "every region has its quorum");
    stand_in(&mut sim, &[(2, 4), (3, 5)], true);
    sim.run_to_rest(400);
    sim.check_replicas(3);
}

#[test]
fn schedule_moves_nothing_to_young_stores_that_would_be_missed() {
    for seed in 20..25 {
        let mut sim = even(7, 200, seed);
        let lost = [(1, 8), (2, 9), (3, 10)];
        for at in 0..lost.len() {
            let (old, new) = lost[at];
            sim.kill(old);
            sim.add_store(new, labels(&[("zone", format!("z{}", old % 3))]), 1.0);
            stand_in(&mut sim, &lost[..=at], false);
            // Replicas are repaired, and balanced over old and new stores.
            sim.run_to_rest(1_000);
            sim.check_replicas(3);
        }
        lost.into_iter().for_each(|(_, new)| sim.kill(new));
        let quorum = sim.regions.values().filter(|reported| reported.leader.is_valid()).count();
        assert_eq!(quorum, 200, "all new stores may disappear at once");
        lost.into_iter().for_each(|(old, _)| sim.revive(old));
        stand_in(&mut sim, &lost, true);
        sim.run_to_rest(1_000);
        sim.check_replicas(3);
    }
}

#[test]
fn schedule_survives_deaths_and_returns_in_any_order() {
    for seed in 1..=5 {
        let mut sim = even(7, 100, seed);
        sim.faults = Faults { order_lost: 10, order_refused: 60, copy_stuck: 40 };
        for _ in 0..6 {
            // At most two stores are dead at a time, some of them for long enough to be given up.
            let dead: Vec<u64> = (1..=7).filter(|id| !sim.is_live(*id)).collect();
            match dead.len() {
                2 => sim.revive(dead[0]),
                _ => {
                    let live: Vec<u64> = (1..=7).filter(|id| sim.is_live(*id)).collect();
                    let victim = live[sim.dice.roll(live.len())];
                    sim.kill(victim);
                }
            }
            let ticks = sim.dice.roll(70);
            (0..ticks).for_each(|_| sim.tick());
        }
        let dead: Vec<u64> = (1..=7).filter(|id| !sim.is_live(*id)).collect();
        dead.into_iter().for_each(|id| sim.revive(id));
        sim.run_to_rest(3_000);
        sim.check_whole();
        sim.check_replicas(3);
    }
}

#[test]
fn schedule_leaves_a_region_without_quorum_alone_and_says_so() {
    let mut sim = even(5, 40, 6);
    sim.kill(1);
    sim.kill(2);
    (0..40).for_each(|_| sim.tick());
    let without = sim.regions.values().filter(|reported| !reported.leader.is_valid()).count();
    assert!(without > 0, "some regions have two of three replicas on the dead stores");
    (0..200).for_each(|_| sim.tick());
    assert!(
        sim.status(SchedulerKind::Repair).contains("has lost its quorum, 1 of 3 voters"),
        "{}",
        sim.status(SchedulerKind::Repair)
    );
    sim.revive(1);
    sim.run_to_rest(600);
    sim.check_replicas(3);
}

#[test]
fn schedule_drains_a_store_to_nothing_with_progress_and_fills_it_again() {
    let mut sim = even(5, 300, 7);
    sim.planner.map_mut().store_mut(StoreId(4)).draining = true;
    let held = |sim: &Sim| sim.planner.map().store(StoreId(4)).unwrap().held;
    let first = held(&sim);
    assert!(first.replicas > 100 && first.leaders > 40, "{first:?}");
    let mut last = first;
    for _ in 0..400 {
        sim.tick();
        let now = held(&sim);
        assert!(now.leaders <= last.leaders, "{now:?} after {last:?}");
        assert!(now.replicas == first.replicas || now.leaders < first.leaders, "leaders go first");
        last = now;
        if last.replicas == 0 {
            break;
        }
    }
    assert_eq!((last.replicas, last.leaders), (0, 0));
    sim.run_to_rest(300);
    assert_eq!(sim.status(SchedulerKind::Drain), "s4 is empty and can be removed");
    sim.check_replicas(3);
    sim.planner.map_mut().store_mut(StoreId(4)).draining = false;
    sim.run_to_rest(500);
    assert!(sim.planner.map().store(StoreId(4)).unwrap().replicas.len() > 100);
}

/// A server has died and is being removed. The region has a new leader, to which the other replica seems to lag.
#[test]
fn schedule_removes_the_replica_whose_server_leaves_and_not_one_that_lags_for_a_moment() {
    let mut sim = Sim::new(config(), 1);
    sim.add_stores(1..=3);
    sim.add_regions(1, |_, _| (vec![1, 2, 3], 16 << 20, ReportedLoad::default()));
    sim.change(RegionId(1), |reported| {
        let lags = reported.region.peer_on(StoreId(2)).expect("it has a replica").id;
        reported.catching_up.push(PeerId(lags));
    });
    let now_ms = sim.now_ms;
    sim.planner.map_mut().store_mut(StoreId(3)).draining = true;
    sim.planner.configure(PlannerConfig { replicas: 2, ..config() }).unwrap();
    assert_eq!(
        sim.planner.propose(SchedulerKind::Repair, now_ms).plans,
        [],
        "no healthy voter goes in favour of it either"
    );
    for (after_ms, goes) in [(11_000, 2), (1_000, 3)] {
        let proposal = sim.planner.propose(SchedulerKind::Repair, now_ms + after_ms);
        let goes = |plan: &OperatorPlan| plan.steps.iter().any(|step| step.demotes(StoreId(goes)));
        assert!(proposal.plans.len() == 1 && goes(&proposal.plans[0]), "after {after_ms} ms: {proposal:?}");
        sim.change(RegionId(1), |reported| reported.catching_up.clear());
    }
}

/// Otherwise the change would have to wait until it has caught up.
#[test]
fn schedule_removes_a_replica_that_lags_before_one_that_does_not() {
    let mut sim = Sim::new(config(), 1);
    sim.add_stores(1..=3);
    sim.add_regions(1, |_, _| (vec![1, 2, 3], 16 << 20, ReportedLoad::default()));
    sim.change(RegionId(1), |reported| {
        let lags = reported.region.peer_on(StoreId(3)).expect("it has a replica").id;
        reported.catching_up.push(PeerId(lags));
    });
    sim.planner.configure(PlannerConfig { replicas: 2, ..config() }).unwrap();
    let proposal = sim.planner.propose(SchedulerKind::Repair, sim.now_ms);
    let goes = |plan: &OperatorPlan| plan.steps.iter().any(|step| step.demotes(StoreId(3)));
    assert!(proposal.plans.len() == 1 && goes(&proposal.plans[0]), "{proposal:?}");
}

#[test]
fn schedule_says_why_a_drain_cannot_end() {
    let mut sim = even(3, 30, 8);
    sim.planner.map_mut().store_mut(StoreId(2)).draining = true;
    sim.run_to_rest(200);
    assert!(sim.planner.map().store(StoreId(2)).unwrap().leaders.is_empty());
    assert!(
        sim.status(SchedulerKind::Drain).contains("no store can accept a replica of"),
        "{}",
        sim.status(SchedulerKind::Drain)
    );
    assert_eq!(sim.counts.copies, 0);
}

#[test]
fn schedule_follows_a_change_of_the_number_of_replicas() {
    let mut sim = even(6, 60, 9);
    let mut five = config();
    five.replicas = 5;
    sim.planner.configure(five).unwrap();
    sim.run_to_rest(500);
    sim.check_replicas(5);
    sim.planner.configure(config()).unwrap();
    sim.run_to_rest(500);
    sim.check_replicas(3);
    let mut one = config();
    one.replicas = 1;
    sim.planner.configure(one.clone()).unwrap();
    sim.run_to_rest(500);
    sim.check_replicas(1);
    // While a region's only replica moves, only the source and the target can lead.
    sim.planner.map_mut().store_mut(StoreId(1)).draining = true;
    sim.run_to_rest(500);
    sim.check_replicas(1);
    assert!(sim.planner.map().store(StoreId(1)).unwrap().replicas.is_empty());
}

#[test]
fn schedule_gives_a_learning_store_every_region_and_no_vote_until_it_is_promoted() {
    let mut sim = even(3, 200, 9);
    sim.add_store(4, labels(&[]), 1.0);
    sim.planner.map_mut().store_mut(StoreId(4)).draining = true;
    sim.planner.configure(PlannerConfig { learning: [StoreId(4)].into(), ..config() }).unwrap();
    (0..600).for_each(|_| sim.tick());
    assert!(sim.regions.values().all(|reported| reported.region.peer_on(StoreId(4)).is_some_and(|peer| peer.learner)));
    sim.planner.map_mut().store_mut(StoreId(4)).draining = false;
    sim.planner.configure(PlannerConfig { replicas: 4, ..config() }).unwrap();
    sim.run_to_rest(800);
    sim.check_replicas(4);
    assert_eq!(sim.counts.copies, 200, "nothing is copied twice");
}

#[test]
fn leaders_are_balanced_while_a_learner_awaits_its_promotion() {
    let mut sim = Sim::new(PlannerConfig { learning: [StoreId(4)].into(), ..config() }, 1);
    sim.add_stores(1..=4);
    sim.planner.map_mut().store_mut(StoreId(4)).draining = true;
    sim.add_regions(6, |_, _| (vec![1, 2, 3], 8 << 20, ReportedLoad::default()));
    sim.planner.pause(SchedulerKind::Leaders);
    sim.run_to_rest(100);
    sim.planner.resume(SchedulerKind::Leaders);
    sim.run_to_rest(100);
    let held: Vec<_> = sim.planner.map().stores().map(|store| (store.replicas.len(), store.leaders.len())).collect();
    assert_eq!(held, [(6, 2), (6, 2), (6, 2), (6, 0)]);
}
