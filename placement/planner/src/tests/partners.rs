//! Partners decide between equally good moves, and cause none.

use std::collections::BTreeSet;

use super::sim::{Counts, Sim, labels};
use crate::{PlannerConfig, ReportedLoad, SchedulerKind};

const REGION_BYTES: u64 = 16 << 20;

fn add_store(sim: &mut Sim, id: u64, zones: u64) {
    sim.add_store(id, labels(&[("zone", (id % zones).to_string())]), 1.0);
}

/// The different sets of stores that regions are on, after three stores have grown to so many, which joined a second apart.
fn sets_after_growth(stores: u64, zones: u64, has_teams: bool) -> usize {
    let mut sim = Sim::new(PlannerConfig::default(), 5);
    (1..=3).for_each(|id| add_store(&mut sim, id, zones));
    sim.add_regions(36, |_, _| (vec![1, 2, 3], REGION_BYTES, ReportedLoad::default()));
    if !has_teams {
        sim.planner.pause(SchedulerKind::Teams);
    }
    sim.run_to_rest(200);
    for id in 4..=stores {
        add_store(&mut sim, id, zones);
        sim.tick();
    }
    sim.run_to_rest(2_000);
    let map = sim.planner.map();
    assert_eq!(sim.counts.copies as u64, 108 / stores * (stores - 3), "{stores} stores in {zones} zones");
    assert!(
        map.regions().all(|region| map.cover_misfit(&region.voter_stores()) == 0),
        "{stores} stores in {zones} zones"
    );
    BTreeSet::from_iter(map.regions().map(|region| BTreeSet::from_iter(region.stores()))).len()
}

#[test]
fn three_stores_grow_into_sets_of_three_at_no_cost() {
    for (stores, zones) in [(6, 1), (6, 3), (9, 1), (9, 3), (12, 1), (12, 3)] {
        assert_eq!(sets_after_growth(stores, zones, true) as u64, stores / 3, "{stores} stores in {zones} zones");
    }
}

#[test]
fn pausing_teams_keeps_the_preference_for_the_cover() {
    assert!(sets_after_growth(6, 1, false) >= 2);
}

#[test]
fn a_balanced_cluster_moves_nothing_however_many_partners_its_stores_have() {
    for zones in [1, 3] {
        let mut sim = Sim::new(PlannerConfig::default(), 5);
        (1..=36).for_each(|id| add_store(&mut sim, id, zones));
        sim.add_regions(288, |_, at| {
            let (row, turn) = (at as u64 % 12, at as u64 / 12);
            let store = |place: u64| 3 * ((row + place * turn) % 12) + place + 1;
            ((0..3).map(|place| store((place + turn) % 3)).collect(), REGION_BYTES, ReportedLoad::default())
        });
        sim.run_to_rest(100);
        assert_eq!(sim.counts, Counts::default());
        assert!(
            sim.status(SchedulerKind::Teams).ends_with("the most partners of a store: 24"),
            "{}",
            sim.status(SchedulerKind::Teams)
        );
    }
}
