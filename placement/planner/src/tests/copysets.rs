//! In a large cluster each store shares regions with few others, and labels, balance and repair work as in a small one.

use std::collections::BTreeSet;

use braid_proto::id::StoreId;

use super::sim::{Counts, Sim, config, labels};
use crate::{RegionMap, ReportedLoad, SchedulerKind, select_store};

const REGION_BYTES: u64 = 16 << 20;

fn formed(stores: u64, zones: u64) -> RegionMap {
    let mut map = RegionMap::new(vec!["zone".to_owned()]);
    (1..=stores).for_each(|id| map.put_store(StoreId(id), labels(&[("zone", (id % zones).to_string())]), 1.0));
    map.weigh();
    map.form_copysets(3, true, |_| true);
    map
}

fn all_teams(map: &RegionMap) -> BTreeSet<Vec<StoreId>> {
    map.stores().flat_map(|store| map.copysets().of(store.id)).cloned().collect()
}

fn add_store(sim: &mut Sim, id: u64, zones: u64, weight: f64) {
    sim.add_store(id, labels(&[("zone", (id % zones).to_string())]), weight);
}

/// 36 stores, whose regions were placed without teams.
fn grown(zones: u64) -> Sim {
    let mut sim = Sim::new(config(), 5);
    (1..=36).for_each(|id| add_store(&mut sim, id, zones, 1.0));
    sim.add_regions(288, |_, at| {
        let (row, turn) = (at as u64 % 12, at as u64 / 12);
        let store = |place: u64| 3 * ((row + place * turn) % 12) + place + 1;
        ((0..3).map(|place| store((place + turn) % 3)).collect(), REGION_BYTES, ReportedLoad::default())
    });
    sim
}

/// With how many others a store shares regions, on average.
fn neighbours(sim: &Sim) -> usize {
    let map = sim.planner.map();
    let pairs =
        map.regions().flat_map(|region| region.stores().flat_map(move |a| region.stores().map(move |b| (a, b))));
    pairs.filter(|(a, b)| a != b).collect::<BTreeSet<_>>().len() / map.in_service().count()
}

/// Checks that all regions are in teams, and that each store is within three regions of its share.
fn check_settled(sim: &Sim) {
    sim.check_replicas(3);
    assert_eq!(sim.status(SchedulerKind::Teams), "every region is in a team");
    assert!(neighbours(sim) <= 12, "{}", neighbours(sim));
    let map = sim.planner.map();
    for store in map.in_service() {
        let off = (store.bytes_score() - select_store::mean_fill(map)) / REGION_BYTES as f64;
        assert!(off.abs() <= 3.0, "{} is off by {off} regions: {}", store.id, sim.status(SchedulerKind::Replicas));
    }
}

#[test]
fn partners_do_not_grow_with_the_cluster() {
    assert!(formed(11, 1).copysets().allow(&(1..=11).map(StoreId).collect::<Vec<_>>()));
    for (stores, zones) in [(24, 1), (100, 1), (1_000, 1), (100, 2), (24, 3), (1_000, 3), (100, 5)] {
        let map = formed(stores, zones);
        let partners: Vec<usize> = map.stores().map(|store| map.copysets().partners(store.id).count()).collect();
        let (mean, most) = (partners.iter().sum::<usize>() / partners.len(), *partners.iter().max().unwrap());
        assert!((9..=12).contains(&mean) && most <= 36, "{stores} stores, {zones} zones: {mean}, at most {most}");
        for copyset in all_teams(&map) {
            assert_eq!(copyset.iter().map(|id| id.0 % zones).collect::<BTreeSet<_>>().len() as u64, zones.min(3));
        }
    }
}

#[test]
fn a_small_cluster_has_one_team_for_each_leading_store_if_it_divides_evenly() {
    let teams = |map: &RegionMap| -> Vec<Vec<u64>> {
        all_teams(map).into_iter().map(|team| team.into_iter().map(|id| id.0).collect()).collect()
    };
    assert_eq!(teams(&formed(6, 1)), [[1, 3, 4], [2, 5, 6]]);
    assert_eq!(teams(&formed(9, 3)), [[1, 2, 3], [4, 5, 6], [7, 8, 9]]);
    assert_eq!(teams(&formed(12, 1)).len(), 4);
    for (stores, zones) in [(3, 1), (7, 1), (6, 2)] {
        assert!(!formed(stores, zones).copysets().exist(), "{stores} stores in {zones} zones");
    }

    let mut map = formed(12, 1);
    map.form_copysets(3, false, |_| true);
    assert!(map.copysets().allow(&(1..=12).map(StoreId).collect::<Vec<_>>()));
    map.put_store(StoreId(12), labels(&[("zone", "0".to_owned())]), 2.0);
    map.weigh();
    map.form_copysets(3, true, |_| true);
    assert!(!map.copysets().exist());
}

#[test]
fn a_new_store_changes_only_the_teams_that_it_joins() {
    for zones in [1, 3] {
        let (before, after) = (all_teams(&formed(100, zones)), all_teams(&formed(101, zones)));
        assert!(after.difference(&before).all(|copyset| copyset.contains(&StoreId(101))));
        assert!(before.difference(&after).count() <= 15);
    }
}

#[test]
fn an_existing_cluster_moves_into_teams_slowly_and_keeps_zones_and_balance() {
    let mut sim = grown(3);
    sim.planner.pause(SchedulerKind::Teams);
    sim.run_to_rest(100);
    assert!(sim.counts.copies == 0 && neighbours(&sim) >= 20, "{:?}, {}", sim.counts, neighbours(&sim));
    sim.planner.resume(SchedulerKind::Teams);
    sim.tick();
    assert!((1..=9).contains(&sim.planner.operators().active().len()));
    sim.run_to_rest(2_000);
    check_settled(&sim);
    assert!(sim.planner.map().regions().all(|region| region.crowding == 0));
    assert!(sim.counts.copies <= 2 * sim.regions.len(), "{:?}", sim.counts);
}

#[test]
fn teams_follow_stores_that_join_fail_and_are_drained() {
    let mut sim = grown(1);
    sim.run_to_rest(2_000);
    sim.counts = Counts::default();
    add_store(&mut sim, 37, 1, 2.0);
    sim.run_to_rest(2_000);
    check_settled(&sim);
    let share = sim.planner.map().store(StoreId(37)).unwrap().replicas.len();
    assert!(sim.counts.copies <= 3 * share, "{:?} for {share} replicas", sim.counts);

    sim.planner.map_mut().store_mut(StoreId(2)).draining = true;
    sim.kill(1);
    (0..31).for_each(|_| sim.tick());
    sim.run_to_rest(2_000);
    check_settled(&sim);
    assert!(sim.planner.map().store(StoreId(2)).unwrap().replicas.is_empty());
}

#[test]
fn history_without_keys_is_not_copied_into_the_teams_of_a_new_store() {
    let mut sim = grown(1);
    sim.run_to_rest(2_000);
    for id in Vec::from_iter(sim.regions.keys().copied()) {
        sim.change(id, |reported| reported.keys = 0);
    }
    add_store(&mut sim, 37, 1, 1.0);
    for _ in 0..20 {
        sim.tick();
        let proposal = sim.planner.propose(SchedulerKind::Replicas, sim.now_ms);
        assert!(proposal.plans.is_empty(), "{proposal:?}");
    }
    assert!(sim.planner.map().copysets().partners(StoreId(37)).next().is_some(), "the new store is in a team");
}

#[test]
fn regions_go_from_the_first_stores_straight_into_teams() {
    let mut sim = Sim::new(config(), 5);
    sim.add_stores(1..=24);
    sim.add_regions(192, |_, _| (vec![1, 2, 3], REGION_BYTES, ReportedLoad::default()));
    sim.run_to_rest(2_000);
    check_settled(&sim);
    assert!(sim.counts.copies <= 4 * sim.regions.len(), "{:?}", sim.counts);
}

#[test]
fn a_replica_goes_to_a_stranger_if_no_partner_has_room() {
    let mut sim = grown(3);
    sim.planner.map_mut().form_copysets(3, true, |_| true);
    let map = sim.planner.map();
    let region = map.regions().find(|region| map.copysets().allow(&region.voter_stores())).unwrap().clone();
    let staying = &region.voter_stores()[1..];
    let partners: Vec<StoreId> = map.copysets().partners(staying[0]).collect();
    partners.iter().for_each(|id| sim.planner.map_mut().set_space(*id, 1 << 40, 0));
    let to = select_store::target(sim.planner.map(), &config(), &region, staying).unwrap();
    assert!(!partners.contains(&to) && sim.planner.map().crowding_added(staying, to) == 0);
}

#[test]
fn a_store_gets_data_although_its_teams_take_none() {
    let mut sim = grown(3);
    add_store(&mut sim, 37, 3, 1.0);
    sim.planner.map_mut().form_copysets(3, true, |_| true);
    let partners: Vec<StoreId> = sim.planner.map().copysets().partners(StoreId(37)).collect();
    // Below the reserve, but not short of space.
    partners.iter().for_each(|id| sim.planner.map_mut().set_space(*id, 1 << 40, (1 << 40) / 12));
    sim.run_to_rest(2_000);
    let held = sim.planner.map().store(StoreId(37)).unwrap().replicas.len();
    assert!(held >= 16, "{held} replicas of 22: {}", sim.status(SchedulerKind::Replicas));
}
