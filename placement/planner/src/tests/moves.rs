//! Moves copy once, keep their receivers busy, and take their steps in the right order.

use braid_proto::id::{RegionId, StoreId};

use super::sim::{Sim, labels};
use crate::{
    OperatorPlan, OrderResponse, PlanOrigin, PlanPriority, PlannerConfig, RegionMapChange, ReportedLoad, SchedulerKind,
    StoreAvailability,
};

const MIB: u64 = 1 << 20;

/// s1 leads 24 regions, with followers on s2 and s3; s4 to s6 are empty. The limits are the default ones, and only `kinds` run.
fn cluster(kinds: &[SchedulerKind], load: ReportedLoad) -> Sim {
    let mut sim = Sim::new(PlannerConfig::default(), 1);
    sim.add_stores(1..=6);
    sim.add_regions(24, |_, _| (vec![1, 2, 3], 8 * MIB, load));
    SchedulerKind::ALL.into_iter().filter(|kind| !kinds.contains(kind)).for_each(|kind| sim.planner.pause(kind));
    sim
}

fn step_of(sim: &Sim) -> Option<usize> {
    sim.planner.operators().on(RegionId(1)).map(|operator| operator.at)
}

/// Checks that the move of [`moving_leader`] ends as planned, with one copy and no failure.
fn check_moved_once(mut sim: Sim, case: &str) {
    sim.run_to_rest(300);
    let stores: Vec<u64> = sim.regions[&RegionId(1)].region.peers.iter().map(|peer| peer.store_id).collect();
    assert_eq!((stores, sim.counts.copies), (vec![2, 3, 4], 1), "{case}");
    let outcomes: Vec<_> = sim.planner.operators().history().map(|ended| ended.outcome.to_string()).collect();
    assert!(outcomes.iter().all(|outcome| outcome == "done"), "{case}: {outcomes:?}");
}

#[test]
fn the_next_placement_leaders_finish_a_move_from_any_step() {
    for (zones, seconds) in ["aaaa", "abca"].into_iter().flat_map(|zones| (1..18).map(move |at| (zones, at))) {
        let mut sim = moving_leader(zones);
        sim.copy_ms_per_mib = 1_000;
        (0..seconds).for_each(|_| sim.tick());
        sim.change_leader();
        sim.tick();
        let copies = sim.regions[&RegionId(1)].catching_up.len();
        assert_eq!(sim.planner.map().store(StoreId(4)).unwrap().receiving, copies, "it counts towards the limits");
        sim.change_leader();
        check_moved_once(sim, &format!("{zones} after {seconds} s"));
    }
}

#[test]
fn a_move_outlasts_the_restart_of_any_store_at_any_step() {
    for zones in ["aaaa", "abca"] {
        for (store, at) in (1..=4).flat_map(|store| (0..4).map(move |at| (store, at))) {
            let mut sim = moving_leader(zones);
            while step_of(&sim) < Some(at) {
                sim.tick();
            }
            sim.kill(store);
            sim.planner.map_mut().store_mut(StoreId(store)).state =
                StoreAvailability::Disconnected { since_ms: sim.now_ms };
            (0..90).for_each(|_| sim.tick());
            sim.revive(store);
            check_moved_once(sim, &format!("{zones}, s{store} at step {at}"));
        }
    }
}

#[test]
fn repair_keeps_the_finished_copy_of_a_failed_move_but_not_of_a_cancelled_one() {
    for is_cancelled in [false, true] {
        let mut sim = moving_leader("abca");
        while step_of(&sim) < Some(1) {
            sim.tick();
        }
        if is_cancelled {
            sim.planner.cancel(RegionId(1), "a test", sim.now_ms);
        }
        let order = sim.orders.iter().flatten().last().cloned().unwrap();
        sim.planner.on_order_response(&order, OrderResponse::Never("a test".to_owned()), sim.now_ms);
        sim.run_to_rest(100);
        sim.check_replicas(3);
        assert_eq!(sim.regions[&RegionId(1)].region.peer_on(StoreId(4)).is_none(), is_cancelled);
    }
}

#[test]
fn repair_adopts_a_learner_whose_copy_is_running() {
    for stores in [4, 8] {
        let mut sim = moving_leader(&"a".repeat(stores));
        sim.copy_ms_per_mib = 5_000;
        sim.tick();
        sim.kill(2);
        sim.planner.map_mut().store_mut(StoreId(2)).state = StoreAvailability::Removed;
        sim.run_to_rest(200);
        sim.check_replicas(3);
        assert_eq!(sim.counts.copies, 1);
    }
}

#[test]
fn joining_stores_receive_without_gaps_and_nothing_else_is_copied() {
    let mut wrong = Vec::new();
    for (stores, regions, leaders) in [(4, 16, 1), (4, 100, 3), (6, 16, 1), (6, 16, 3), (6, 100, 1), (6, 100, 3)] {
        let mut sim = Sim::new(PlannerConfig::default(), 1);
        sim.copy_ms_per_mib = 100;
        sim.add_stores(1..=stores);
        let first = |at: usize| (0..3).map(|place| 1 + (at as u64 % leaders + place) % 3).collect();
        sim.add_regions(regions, |_, at| (first(at), 300 * MIB, ReportedLoad::default()));
        let mut lines = vec![String::new(); stores as usize - 3];
        for _ in 0..12 * regions {
            sim.tick();
            let new = sim.planner.map().stores().skip(3);
            lines.iter_mut().zip(new).for_each(|(line, store)| *line += &store.receiving.to_string());
        }
        sim.run_to_rest(1_000);
        let held: usize = sim.planner.map().stores().skip(3).map(|store| store.replicas.len()).sum();
        // A region moves again only after the last steps of its previous move.
        let has_gap = lines.iter().any(|line| line.trim_end_matches('0').contains(&"0".repeat(8)));
        if has_gap || sim.counts.copies != held {
            wrong.push(format!("{stores} stores, {regions} regions: {:?} for {held}: {lines:#?}", sim.counts));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Starts to move the replica on s1, and its leader, to s4. `zones` has a letter for each store.
fn moving_leader(zones: &str) -> Sim {
    let mut sim = Sim::new(PlannerConfig::default(), 1);
    (1..).zip(zones.chars()).for_each(|(id, zone)| sim.add_store(id, labels(&[("zone", zone.to_string())]), 1.0));
    sim.add_regions(1, |_, _| (vec![1, 2, 3], 8 * MIB, ReportedLoad::default()));
    SchedulerKind::ALL
        .into_iter()
        .filter(|kind| *kind != SchedulerKind::Repair)
        .for_each(|kind| sim.planner.pause(kind));
    sim.tick();
    let region = sim.planner.map().region(RegionId(1)).unwrap();
    let plan = OperatorPlan::replace(region, StoreId(1), StoreId(4), Some(StoreId(4))).unwrap();
    let plan = plan.with_reason(PlanOrigin::Scheduler(SchedulerKind::Replicas), PlanPriority::Balance, String::new());
    let order = sim.planner.start(plan, sim.now_ms).unwrap().1.unwrap();
    sim.at(10, order);
    sim.orders = Some(Vec::new());
    sim
}

fn orders(sim: &Sim) -> Vec<String> {
    sim.orders.iter().flatten().map(|order| format!("{}: {}", order.leader, order.step)).collect()
}

#[test]
fn a_leader_goes_directly_to_the_store_that_gets_its_replica() {
    for zones in ["aaaa", "abcd"] {
        let mut sim = moving_leader(zones);
        sim.run_to_rest(100);
        assert_eq!(
            orders(&sim),
            ["s1: promote s4", "s1: transfer leader to s4", "s4: demote s1", "s4: remove peer on s1"]
        );
        let changes = sim.planner.map_mut().take_changes();
        let moved: Vec<_> =
            changes.into_iter().filter(|(_, change)| matches!(change, RegionMapChange::Moved { .. })).collect();
        assert_eq!(moved, [(RegionId(1), RegionMapChange::Moved { from: Some(StoreId(1)), to: Some(StoreId(4)) })]);
    }
}

#[test]
fn a_leader_takes_a_detour_if_two_of_four_voters_would_share_a_zone() {
    for zones in ["abca", "abcb", "abba"] {
        let mut sim = moving_leader(zones);
        sim.run_to_rest(100);
        let detour = ["s1: transfer leader to s2", "s2: promote s4, demote s1", "s2: transfer leader to s4"];
        assert_eq!(orders(&sim)[..3], detour, "{zones}");
    }
}

#[test]
fn a_new_voter_that_is_not_ready_to_lead_is_asked_again() {
    let mut sim = moving_leader("aaaa");
    sim.refuses_transfers = true;
    while step_of(&sim) < Some(2) {
        sim.tick();
    }
    assert_eq!(sim.planner.operators().with_extra_voters(sim.planner.map(), 3), 1);
    let transfer = sim.orders.iter().flatten().last().cloned().unwrap();
    sim.planner.on_order_response(&transfer, OrderResponse::TransferFailed("the target lags".to_owned()), sim.now_ms);
    assert_eq!(step_of(&sim), Some(2));
    sim.refuses_transfers = false;
    sim.run_to_rest(100);
    assert_eq!(sim.planner.map().region(RegionId(1)).unwrap().leader_store(), StoreId(4));
    sim.check_replicas(3);
}

#[test]
fn the_extra_voter_is_removed_if_the_leader_never_goes() {
    let mut sim = moving_leader("aaaa");
    sim.refuses_transfers = true;
    sim.run_to_rest(200);
    let region = sim.planner.map().region(RegionId(1)).unwrap();
    assert!(region.leader_store() == StoreId(1) && region.voter_stores().contains(&StoreId(4)), "the copy stays");
    sim.check_replicas(3);
}

#[test]
fn balancing_lets_a_leader_go_with_its_replica_until_that_store_has_its_share() {
    let mut sim = cluster(&[SchedulerKind::Replicas], ReportedLoad::default());
    sim.run_to_rest(500);
    let plans = sim.planner.operators().history().map(|ended| &ended.operator.plan);
    let leaders: Vec<_> = plans.filter_map(|plan| Some((plan.receivers().next()?, plan.goal.leader?))).collect();
    assert_eq!(sim.counts.transfers, leaders.len(), "no leader takes a detour");
    assert!(leaders.iter().any(|(receiver, leader)| receiver == leader));
    for (receiver, _) in leaders.iter().filter(|(receiver, leader)| receiver != leader) {
        assert!(sim.planner.map().store(*receiver).unwrap().leaders.len() >= 4, "{leaders:?}");
    }
}

#[test]
fn no_leader_goes_to_an_old_store_while_a_new_one_leads_nothing() {
    // The old followers have their share of bytes or less, so they can be targets too.
    for (seed, stores, copy_ms_per_mib) in [(1, 6, 1), (2, 8, 1), (3, 7, 4_000), (4, 16, 1)] {
        let mut sim = Sim::new(PlannerConfig::default(), seed);
        sim.copy_ms_per_mib = copy_ms_per_mib;
        sim.add_stores(1..=stores);
        sim.add_regions(48, |_, at| {
            (vec![1, 2 + at as u64 % 4, 2 + (at as u64 + 1) % 4], 8 * MIB, ReportedLoad::default())
        });
        let led = |sim: &Sim, id| sim.planner.map().store(StoreId(id)).unwrap().leaders.len();
        let began_ms = sim.now_ms;
        while (6..=stores).any(|id| led(&sim, id) == 0) {
            assert_eq!(
                [2, 3, 4, 5].map(|id| led(&sim, id)),
                [0; 4],
                "{stores} stores: {}",
                sim.status(SchedulerKind::Replicas)
            );
            assert!(sim.now_ms < began_ms + 300_000, "{stores} stores: {}", sim.status(SchedulerKind::Replicas));
            sim.tick();
        }
        sim.run_to_rest(2_000);
        assert!((1..=stores).all(|id| led(&sim, id) > 0), "{stores} stores: {}", sim.status(SchedulerKind::Leaders));
    }
}

#[test]
fn an_idle_cluster_grows_to_even_leaders_and_replicas_with_the_fewest_copies() {
    let mut uneven = Vec::new();
    for (seed, each) in (1..=8).flat_map(|seed| [1, 2, 4].map(|each| (seed, each))) {
        let mut sim = Sim::new(PlannerConfig::default(), seed);
        sim.add_stores(1..=12);
        let first = |at: usize| (0..3).map(|place| 1 + (at as u64 + place) % 3).collect();
        sim.add_regions(12 * each, |_, at| (first(at), (seed % 2) * 4 * MIB, ReportedLoad::default()));
        sim.run_to_rest(150);
        let held: Vec<_> =
            sim.planner.map().stores().map(|store| (store.leaders.len(), store.replicas.len())).collect();
        if held != [(each, 3 * each); 12] || sim.counts.copies != 27 * each {
            uneven.push(format!("seed {seed}: {held:?} after {:?}", sim.counts));
        }
    }
    assert!(uneven.is_empty(), "{uneven:#?}");
}
