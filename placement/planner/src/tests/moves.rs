//! How many moves run at once under load, and in which order their steps come.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::StorePace;

use super::sim::{Sim, labels};
use crate::{Answer, By, Change, Config, Kind, Load, Plan, Priority, StoreState};

const MIB: u64 = 1 << 20;
const SATURATED: StorePace = pace(150, 100);

const fn pace(wait_ms: u32, busy_percent: u32) -> StorePace {
    StorePace {
        sync_ms: 0,
        late_ms: 0,
        round_trip_ms: 0,
        busy_percent,
        machine_percent: 0,
        wait_ms,
        apply_lag_ms: 0,
        wake_ms: 0,
    }
}

/// s1 leads 24 regions, with followers on s2 and s3; s4 to s6 are empty. The limits are the default ones, and only `kinds` run.
fn cluster(kinds: &[Kind], load: Load) -> Sim {
    let mut sim = Sim::new(Config::default(), 1);
    sim.add_stores(1..=6);
    sim.add_regions(24, |_, _| (vec![1, 2, 3], 8 * MIB, load));
    Kind::ALL.into_iter().filter(|kind| !kinds.contains(kind)).for_each(|kind| sim.planner.pause(kind));
    sim
}

fn drain(sim: &mut Sim, store: u64) {
    sim.planner.map_mut().store_mut(StoreId(store)).draining = true;
}

/// Ticks until `store` holds at most `left` replicas. Returns the most operators that were under way at once, and the seconds.
fn run_until(sim: &mut Sim, store: u64, left: usize) -> (usize, usize) {
    let mut most = 0;
    for seconds in 0..1_000 {
        if sim.planner.map().store(StoreId(store)).unwrap().replicas.len() <= left {
            return (most, seconds);
        }
        sim.tick();
        most = most.max(sim.planner.operators().active().len());
    }
    panic!("s{store} keeps its replicas: {:?}", sim.planner.statuses().collect::<Vec<_>>());
}

#[test]
fn the_longer_requests_wait_the_fewer_moves_run_and_one_always_does() {
    let at_once = |store, pace| {
        let mut sim = cluster(&[Kind::Drain], Load { ops: 10, written: 1_000 });
        sim.planner.map_mut().store_mut(StoreId(store)).pace = pace;
        drain(&mut sim, 3);
        run_until(&mut sim, 3, 0).0
    };
    assert!(at_once(1, pace(10, 49)) > 4, "with room, the next copy starts while a move ends");
    assert_eq!(
        [pace(0, 50), pace(13, 0), pace(20, 0), pace(20, 50), SATURATED].map(|p| at_once(1, p)),
        [2, 3, 2, 1, 1]
    );
    assert_eq!(at_once(3, SATURATED), 1, "the store that gives up its replicas counts too");
}

#[test]
fn a_saturated_receiver_gets_one_replica_at_a_time() {
    let mut sim = cluster(&[Kind::Drain], Load::default());
    [3, 5, 6].into_iter().for_each(|store| drain(&mut sim, store));
    sim.planner.map_mut().store_mut(StoreId(4)).pace = SATURATED;
    assert_eq!(run_until(&mut sim, 3, 12).0, 1);
    sim.tick();
    let said = sim.status(Kind::Drain);
    assert!(said.contains("s4 takes part in as many moves as its clients leave room for"), "{said}");
}

#[test]
fn stores_that_only_copy_are_not_slowed_down() {
    let takes = |pace| {
        let mut sim = cluster(&[Kind::Drain], Load::default());
        (1..=6).for_each(|store| sim.planner.map_mut().store_mut(StoreId(store)).pace = pace);
        drain(&mut sim, 3);
        run_until(&mut sim, 3, 0)
    };
    assert_eq!(takes(pace(0, 100)), takes(pace(0, 0)));
}

#[test]
fn balancing_and_making_room_are_paced_too() {
    for kind in [Kind::Replicas, Kind::Room] {
        let mut sim = cluster(&[kind], Load::default());
        sim.planner.map_mut().store_mut(StoreId(1)).pace = SATURATED;
        sim.planner.map_mut().set_space(StoreId(3), 1 << 40, 1 << 20);
        for _ in 0..30 {
            sim.tick();
            let sent = sim.planner.operators().active().filter(|operator| operator.sender == StoreId(1));
            assert!(sent.count() <= 1, "{kind}");
        }
        assert!(sim.counts.copies >= 3, "{kind}: {:?}", sim.counts);
    }
}

#[test]
fn repair_goes_first_at_a_saturated_store() {
    let mut sim = cluster(&[Kind::Repair, Kind::Replicas], Load::default());
    sim.copy_ms_per_mib = 5_000;
    sim.planner.map_mut().store_mut(StoreId(1)).pace = SATURATED;
    let by = |sim: &Sim| {
        let of_old_stores = sim.planner.operators().active().filter(|operator| operator.sender <= StoreId(3));
        of_old_stores.map(|operator| operator.plan.by).collect::<Vec<_>>()
    };
    sim.tick();
    assert_eq!(by(&sim), [By::Scheduler(Kind::Replicas)]);
    let balanced = sim.planner.operators().active().next().unwrap().plan.clone();
    // The voter that this move replaces, so that repair lets it go on.
    let lost = (1..=3).find(|store| !balanced.goal.stores.contains(&StoreId(*store))).unwrap();
    sim.kill(lost);
    sim.planner.map_mut().store_mut(StoreId(lost)).state = StoreState::Removed;
    (1..=3).for_each(|store| sim.planner.map_mut().store_mut(StoreId(store)).pace = SATURATED);
    sim.tick();
    assert!(by(&sim).contains(&By::Scheduler(Kind::Repair)), "it does not wait for the other move");
    (0..100).for_each(|_| sim.tick());
    assert_eq!(by(&sim), [By::Scheduler(Kind::Repair)], "it is paced, and keeps the only place");
}

#[test]
fn what_a_lost_store_has_last_reported_does_not_slow_down_its_repair() {
    let mut sim = cluster(&[Kind::Repair], Load::default());
    sim.planner.map_mut().store_mut(StoreId(3)).pace = SATURATED;
    sim.kill(3);
    sim.planner.map_mut().store_mut(StoreId(3)).state = StoreState::Removed;
    assert!(run_until(&mut sim, 3, 0).0 >= 4);
}

/// Starts to move the replica on s1, and its leader, to s4. `zones` has a letter for each store.
fn moving_leader(zones: &str) -> Sim {
    let mut sim = Sim::new(Config::default(), 1);
    (1..).zip(zones.chars()).for_each(|(id, zone)| sim.add_store(id, labels(&[("zone", zone.to_string())]), 1.0));
    sim.add_regions(1, |_, _| (vec![1, 2, 3], 8 * MIB, Load::default()));
    Kind::ALL.into_iter().filter(|kind| *kind != Kind::Repair).for_each(|kind| sim.planner.pause(kind));
    sim.tick();
    let region = sim.planner.map().region(RegionId(1)).unwrap();
    let plan = Plan::replace(region, StoreId(1), StoreId(4), Some(StoreId(4))).unwrap();
    let plan = plan.because(By::Scheduler(Kind::Replicas), Priority::Balance, String::new());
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
        let moved: Vec<_> = changes.into_iter().filter(|(_, change)| matches!(change, Change::Moved { .. })).collect();
        assert_eq!(moved, [(RegionId(1), Change::Moved { from: Some(StoreId(1)), to: Some(StoreId(4)) })]);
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
    let at = |sim: &Sim| sim.planner.operators().on(RegionId(1)).map(|operator| operator.at);
    sim.refuses_transfers = true;
    while at(&sim) < Some(2) {
        sim.tick();
    }
    assert_eq!(sim.planner.operators().with_extra_voters(sim.planner.map(), 3), 1);
    let transfer = sim.orders.iter().flatten().last().cloned().unwrap();
    sim.planner.answered(&transfer, Answer::NotTaken("the target lags".to_owned()), sim.now_ms);
    assert_eq!(at(&sim), Some(2));
    sim.refuses_transfers = false;
    sim.run_to_rest(100);
    assert_eq!(sim.planner.map().region(RegionId(1)).unwrap().leader_store(), StoreId(4));
    sim.check_replicas(3);
}

#[test]
fn the_extra_voter_is_removed_if_the_leader_never_goes() {
    let mut sim = moving_leader("aaaa");
    sim.refuses_transfers = true;
    sim.run_to_rest(100);
    assert_eq!(sim.planner.map().region(RegionId(1)).unwrap().leader_store(), StoreId(1));
    sim.check_replicas(3);
}

#[test]
fn balancing_lets_a_leader_go_with_its_replica_until_that_store_has_its_share() {
    let mut sim = cluster(&[Kind::Replicas], Load::default());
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
    // The old followers have their share of bytes or less, so they can be targets too. A low rate leaves pauses between the moves.
    for (seed, stores, move_bytes_per_second) in
        [(1, 6, 100 * MIB), (2, 8, 100 * MIB), (3, 7, MIB / 4), (4, 16, 100 * MIB)]
    {
        let mut sim = Sim::new(Config { move_bytes_per_second, ..Config::default() }, seed);
        sim.add_stores(1..=stores);
        sim.add_regions(48, |_, at| (vec![1, 2 + at as u64 % 4, 2 + (at as u64 + 1) % 4], 8 * MIB, Load::default()));
        // The last store gets its first replica late.
        sim.planner.map_mut().store_mut(StoreId(stores)).paced_until_ms = sim.now_ms + 40_000;
        let led = |sim: &Sim, id| sim.planner.map().store(StoreId(id)).unwrap().leaders.len();
        let began_ms = sim.now_ms;
        while (6..=stores).any(|id| led(&sim, id) == 0) {
            assert_eq!([2, 3, 4, 5].map(|id| led(&sim, id)), [0; 4], "{stores} stores: {}", sim.status(Kind::Replicas));
            assert!(sim.now_ms < began_ms + 300_000, "{stores} stores: {}", sim.status(Kind::Replicas));
            sim.tick();
        }
        sim.run_to_rest(2_000);
        assert!((1..=stores).all(|id| led(&sim, id) > 0), "{stores} stores: {}", sim.status(Kind::Leaders));
    }
}

#[test]
fn an_idle_cluster_grows_to_even_leaders_and_replicas_with_the_fewest_copies() {
    let mut uneven = Vec::new();
    for (seed, each) in (1..=8).flat_map(|seed| [1, 2, 4].map(|each| (seed, each))) {
        let mut sim = Sim::new(Config::default(), seed);
        sim.add_stores(1..=12);
        let first = |at: usize| (0..3).map(|place| 1 + (at as u64 + place) % 3).collect();
        sim.add_regions(12 * each, |_, at| (first(at), (seed % 2) * 4 * MIB, Load::default()));
        sim.run_to_rest(150);
        let held: Vec<_> =
            sim.planner.map().stores().map(|store| (store.leaders.len(), store.replicas.len())).collect();
        if held != [(each, 3 * each); 12] || sim.counts.copies != 27 * each {
            uneven.push(format!("seed {seed}: {held:?} after {:?}", sim.counts));
        }
    }
    assert!(uneven.is_empty(), "{uneven:#?}");
}
