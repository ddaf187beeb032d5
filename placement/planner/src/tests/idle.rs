//! Why nothing moves: temporary reasons, permanent ones, and stores that are not chosen.

use std::collections::BTreeMap;

use braid_proto::id::{PeerId, RegionId, StoreId};

use super::sim::{Sim, config, labels};
use crate::select_store;
use crate::{OperatorPlan, PlannerConfig, ReportedLoad, SchedulerKind, SchedulerProposal, StoreAvailability};

const MIB: u64 = 1 << 20;

/// Regions with one replica, all on s1. The other stores are empty.
fn lopsided(stores: u64, regions: usize, mib: u64) -> Sim {
    let mut sim = Sim::new(PlannerConfig { replicas: 1, ..config() }, 1);
    sim.add_stores(1..=stores);
    sim.add_regions(regions, |_, _| (vec![1], mib * MIB, ReportedLoad::default()));
    sim.planner.feed_ids(1_000_000, 100);
    sim
}

fn proposal(sim: &Sim, kind: SchedulerKind) -> SchedulerProposal {
    sim.planner.propose(kind, sim.now_ms)
}

fn waits(proposal: &SchedulerProposal, why: &str) {
    assert!(
        proposal.waits && proposal.plans.is_empty() && proposal.message.contains(why),
        "{proposal:?} lacks {why:?}"
    );
}

fn stays(proposal: &SchedulerProposal, why: &str) {
    assert!(proposal.stays && !proposal.has_work() && proposal.message.contains(why), "{proposal:?} lacks {why:?}");
}

#[test]
fn balancing_waits_for_a_restarted_store_but_a_drain_does_not() {
    let mut replicated = Sim::new(config(), 1);
    replicated.add_stores(1..=3);
    replicated
        .add_regions(12, |_, at| (if at < 6 { vec![1, 2, 3] } else { vec![3, 2, 1] }, MIB, ReportedLoad::default()));
    for (mut sim, kind) in [(replicated, SchedulerKind::Leaders), (lopsided(2, 8, 16), SchedulerKind::Replicas)] {
        assert!(!proposal(&sim, kind).plans.is_empty(), "{kind}");
        sim.planner.map_mut().store_mut(StoreId(2)).is_warming_up = true;
        waits(&proposal(&sim, kind), "s2 has only just reconnected");
    }
    let mut sim = lopsided(2, 8, 16);
    sim.planner.map_mut().store_mut(StoreId(1)).draining = true;
    sim.planner.map_mut().store_mut(StoreId(2)).is_warming_up = true;
    assert!(!proposal(&sim, SchedulerKind::Drain).plans.is_empty());
}

#[test]
fn empty_regions_report_no_bytes_and_are_not_too_large() {
    let sim = lopsided(2, 1, 0);
    assert_eq!(sim.planner.map().store(StoreId(1)).unwrap().held.reported_bytes, 0);
    stays(&proposal(&sim, SchedulerKind::Replicas), "the cluster has only 1 region: s2 gets data after a split");

    let mut sim = lopsided(2, 3, 0);
    sim.planner.map_mut().store_mut(StoreId(2)).name = "disk2".to_owned();
    let by_count = "regions are nearly empty, and balanced by count: s1 has";
    assert_eq!(
        proposal(&sim, SchedulerKind::Replicas).plans[0].why,
        format!("{by_count} 3 replicas, and disk2 (s2) has 0")
    );
    sim.run_to_rest(100);
    let rest = proposal(&sim, SchedulerKind::Replicas);
    assert_eq!(rest, SchedulerProposal::nothing(format!("{by_count} 2 replicas, and disk2 (s2) has 1")));
}

#[test]
fn schedule_says_which_bytes_nothing_can_move() {
    let mut uneven = lopsided(2, 0, 0);
    uneven.add_regions(2, |_, at| (vec![at as u64 + 1], [90, 20][at] * MIB, ReportedLoad::default()));
    stays(
        &proposal(&uneven, SchedulerKind::Replicas),
        "of 1 region examined on s1, 1 too large to reduce the difference",
    );
    let sim = lopsided(2, 1, 90);
    let leaders = proposal(&sim, SchedulerKind::Leaders);
    assert!(
        !leaders.has_work()
            && !leaders.stays
            && leaders.message.contains("a leader transfer would not improve the balance"),
        "{leaders:?}"
    );

    let mut sim = lopsided(2, 8, 10);
    stays(&proposal(&sim, SchedulerKind::Leaders), "every region led by s1 either has no eligible replica");
    assert!(!proposal(&sim, SchedulerKind::Replicas).plans.is_empty());
    sim.planner.map_mut().set_space(StoreId(2), 1 << 40, 50 * MIB);
    stays(&proposal(&sim, SchedulerKind::Replicas), "8 without a target, as s2 has no space above its reserve of 10 %");
}

#[test]
fn schedule_says_what_passes_that_keeps_regions_where_they_are() {
    let mut sim = lopsided(2, 4, 10);
    let now_ms = sim.now_ms;
    for id in 1..=4 {
        sim.planner.map_mut().on_operator_failed(RegionId(id), SchedulerKind::Replicas, 7_000, now_ms);
    }
    waits(&proposal(&sim, SchedulerKind::Replicas), "is backing off for 7 s after 1 unsuccessful operators");
    sim.now_ms += 7_000;
    assert!(!proposal(&sim, SchedulerKind::Replicas).plans.is_empty());
    sim.planner.map_mut().store_mut(StoreId(2)).unresponsive_ms = 3_100;
    waits(&proposal(&sim, SchedulerKind::Replicas), "s2 has sent no heartbeat for 3 s");
    sim.planner.map_mut().store_mut(StoreId(2)).unresponsive_ms = 900;
    assert!(!proposal(&sim, SchedulerKind::Replicas).plans.is_empty());
    for id in 1..=4 {
        sim.planner.map_mut().learn_leader(RegionId(id), PeerId::INVALID, now_ms);
    }
    waits(&proposal(&sim, SchedulerKind::Replicas), "no leader of r");
}

#[test]
fn schedule_names_the_limit_at_which_plans_wait() {
    let mut sim = lopsided(3, 9, 10);
    sim.planner.configure(PlannerConfig { operators_max: 2, ..sim.planner.config().clone() }).unwrap();
    let plans = proposal(&sim, SchedulerKind::Replicas).plans;
    assert_eq!(sim.planner.rejection_reason(&plans), None);
    assert_eq!(sim.planner.rejection_reason(&[]), None);
    sim.planner.start(plans[0].clone(), sim.now_ms).unwrap();
    let plans = proposal(&sim, SchedulerKind::Replicas).plans;
    let why = sim.planner.rejection_reason(&plans).expect("one of the two places is reserved for repair");
    assert_eq!(why, "1 operators are in progress, which is the limit (operators-max is 2, partly reserved for repair)");
}

#[test]
fn schedule_says_what_it_starts_though_the_first_plan_waits() {
    let mut sim = Sim::new(config(), 1);
    sim.add_stores(1..=4);
    // The first region lacks a replica, which needs an id, and none has been fetched yet. The second one has too many.
    sim.add_regions(2, |_, at| ((1..=[2, 4][at]).collect(), 20 * MIB, ReportedLoad::default()));
    let now_ms = sim.now_ms;
    sim.planner.tick(now_ms);
    assert!(sim.planner.operators().on(RegionId(2)).is_some());
    let message = sim.status(SchedulerKind::Repair);
    assert!(
        message.starts_with("2 plans, the first for r1: 2 of 3 replicas; the first is waiting: ids for new peers"),
        "{message}"
    );
}

/// Regions with three replicas, on s1, s2 and s3.
fn three(regions: usize, zones: &[&str]) -> Sim {
    let mut sim = Sim::new(config(), 1);
    for (id, zone) in (1..).zip(zones) {
        let labels = if zone.is_empty() { BTreeMap::new() } else { labels(&[("zone", (*zone).to_owned())]) };
        sim.add_store(id, labels, 1.0);
    }
    sim.add_regions(regions, |_, at| {
        let first = at as u64 % 3;
        ([first, first + 1, first + 2].map(|store| store % 3 + 1).to_vec(), 20 * MIB, ReportedLoad::default())
    });
    sim
}

#[test]
fn schedule_says_which_labels_and_which_space_are_missing() {
    let sim = three(6, &["a", "a", "b"]);
    let labels = proposal(&sim, SchedulerKind::Labels);
    assert!(
        !labels.has_work() && !labels.stays && labels.message.contains("(2 locations by zone for 3 replicas)"),
        "{labels:?}"
    );
    let sim = three(6, &["a", "b", ""]);
    stays(
        &proposal(&sim, SchedulerKind::Labels),
        "no replica moves for the label zone yet, because 1 store lacks it: s3",
    );
    let mut sim = three(6, &["a", "a", "b", "c"]);
    assert!(!proposal(&sim, SchedulerKind::Labels).plans.is_empty());
    sim.planner.map_mut().set_space(StoreId(4), 100 * MIB, 5 * MIB);
    stays(&proposal(&sim, SchedulerKind::Labels), "insufficiently isolated: s4 has no space above its reserve of 10 %");
}

#[test]
fn schedule_says_for_which_silent_stores_and_resting_regions_repair_and_drains_wait() {
    let mut sim = three(3, &["", "", "", ""]);
    let now_ms = sim.now_ms;
    sim.planner.map_mut().store_mut(StoreId(2)).state = StoreAvailability::Down { since_ms: now_ms };
    waits(
        &proposal(&sim, SchedulerKind::Repair),
        "s2 may still recover: replicas are rebuilt after 30 s without a heartbeat",
    );
    sim.now_ms += 31_000;
    assert!(!proposal(&sim, SchedulerKind::Repair).plans.is_empty());
    let now_ms = sim.now_ms;
    for id in 1..=3 {
        sim.planner.map_mut().on_operator_failed(RegionId(id), SchedulerKind::Repair, 9_000, now_ms);
    }
    waits(&proposal(&sim, SchedulerKind::Repair), "3 regions are waiting, the first: r1 is backing off for 9 s");
    sim.planner.map_mut().store_mut(StoreId(2)).state = StoreAvailability::Up;
    assert_eq!(proposal(&sim, SchedulerKind::Repair).message, "every region has its 3 replicas");
    sim.planner.map_mut().store_mut(StoreId(3)).draining = true;
    waits(&proposal(&sim, SchedulerKind::Drain), "is backing off for 9 s");
}

#[test]
fn repair_does_not_call_a_region_unhealthy_because_it_is_being_moved() {
    let mut sim = Sim::new(config(), 1);
    sim.add_stores(1..=4);
    sim.add_regions(1, |_, _| (vec![1, 2, 3], MIB, ReportedLoad::default()));
    sim.planner.feed_ids(1_000_000, 100);
    let region = sim.planner.map().region(RegionId(1)).unwrap();
    let plan = OperatorPlan::replace(region, StoreId(3), StoreId(4), None).unwrap();
    sim.planner.start(plan, sim.now_ms).unwrap();
    sim.change(RegionId(1), |reported| reported.catching_up.push(PeerId(reported.region.peers[2].id)));
    assert_eq!(proposal(&sim, SchedulerKind::Repair).message, "1 region is being changed by operators");
}

#[test]
fn schedule_chooses_no_store_that_has_missed_heartbeats() {
    let mut sim = three(3, &["", "", "", "", ""]);
    let region = sim.planner.map().region(RegionId(1)).unwrap().clone();
    let staying = [StoreId(1), StoreId(2)];
    for silent in [4, 5] {
        sim.planner.map_mut().store_mut(StoreId(4)).unresponsive_ms = if silent == 4 { 2_600 } else { 0 };
        sim.planner.map_mut().store_mut(StoreId(5)).unresponsive_ms = if silent == 5 { 2_600 } else { 0 };
        let target = select_store::target(sim.planner.map(), sim.planner.config(), &region, &staying).unwrap();
        assert_ne!(target, StoreId(silent));
    }
    let next = select_store::next_leader(sim.planner.map(), &region, StoreId(1)).unwrap();
    sim.planner.map_mut().store_mut(next).unresponsive_ms = 2_600;
    let other = select_store::next_leader(sim.planner.map(), &region, StoreId(1)).unwrap();
    assert_ne!(other, next);
    sim.planner.map_mut().store_mut(other).unresponsive_ms = 2_600;
    assert_eq!(select_store::next_leader(sim.planner.map(), &region, StoreId(1)), None);
}

#[test]
fn schedule_chooses_a_slow_store_only_if_labels_leave_no_other() {
    let target = |zones: &[&str], slow: u64| {
        let mut sim = three(3, zones);
        sim.count_as_slow(slow);
        let region = sim.planner.map().region(RegionId(1)).unwrap();
        select_store::target(sim.planner.map(), sim.planner.config(), region, &[StoreId(1), StoreId(2)]).unwrap()
    };
    assert_eq!(target(&["a", "b", "c", "c", "c"], 4), StoreId(5));
    assert_eq!(target(&["a", "b", "c", "c", "c"], 5), StoreId(4));
    assert_eq!(target(&["a", "b", "c", "c", "a"], 4), StoreId(4), "s5 is in the zone of s1");
}

#[test]
fn schedule_balances_no_bytes_to_a_slow_store() {
    let mut sim = lopsided(3, 8, 10);
    for (slow, other) in [(2, 3), (3, 2)] {
        sim.count_as_slow(slow);
        assert_eq!(proposal(&sim, SchedulerKind::Replicas).plans[0].goal.stores, [StoreId(other)]);
    }
    let mut sim = lopsided(2, 8, 10);
    sim.count_as_slow(2);
    stays(&proposal(&sim, SchedulerKind::Replicas), "8 without a target, as s2 is slow");
}

#[test]
fn schedule_gives_up_a_transfer_to_a_store_that_is_gone() {
    let mut sim = three(3, &["", "", ""]);
    let region = sim.planner.map().region(RegionId(1)).unwrap();
    let to = *region.voter_stores().iter().find(|store| **store != region.leader_store()).unwrap();
    let (id, _) = sim.planner.start(OperatorPlan::transfer(region, to), sim.now_ms).unwrap();
    sim.planner.map_mut().store_mut(to).state = StoreAvailability::Disconnected { since_ms: sim.now_ms - 5_001 };
    sim.tick();
    let ended = sim.planner.operators().ended(id).expect("it does not wait for its time limit");
    assert_eq!(ended.outcome.to_string(), format!("failed: {to} is not up and cannot take over leadership"));
}

#[test]
fn schedule_says_what_scattering_does() {
    let ids = |count: u64| (1..=count).map(RegionId).collect::<Vec<_>>();
    let mut sim = three(3, &["", "", ""]);
    let one = sim.planner.scatter(&ids(1)).unwrap();
    assert_eq!(one.moving, 0);
    assert!(one.message.starts_with("r1 stays where it is, on s1, s2, s3, led by s1: "), "{}", one.message);
    assert!(
        one.message.contains("3 stores are in service for 3 replicas, so that only leaders can move"),
        "{}",
        one.message
    );
    let all = sim.planner.scatter(&ids(3)).unwrap();
    assert!(all.moving == 0 && all.message.starts_with("all 3 regions stay where they are"), "{all:?}");
    assert_eq!(sim.planner.scatter(&[]).unwrap().message, "there is no region in this range");

    let mut sim = three(9, &["", "", "", "", "", ""]);
    let all = sim.planner.scatter(&ids(9)).unwrap();
    assert!(all.moving > 0 && all.message.starts_with("of 9 regions "), "{all:?}");
    // Asked again before anything has started, it gives the same answer, not that there is nothing to do.
    assert_eq!(sim.planner.scatter(&ids(9)).unwrap(), all);
}
