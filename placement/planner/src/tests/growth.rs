//! How much moves when a store is added, and how evenly regions are spread then.

use std::collections::BTreeMap;

use braid_proto::id::StoreId;

use super::sim::config;
use super::*;
use crate::ReportedLoad;

#[test]
fn schedule_moves_close_to_the_least_possible_when_a_store_is_added() {
    for (from, regions) in [(3, 600), (10, 600)] {
        let mut sim = Sim::new(config(), 21);
        sim.add_stores(1..=from);
        sim.add_regions(regions, |_, at| {
            ((0..3).map(|replica| (at as u64 + replica) % from + 1).collect(), 16 << 20, ReportedLoad::default())
        });
        sim.run_to_rest(1_000);
        sim.counts = super::sim::Counts::default();
        sim.add_stores(from + 1..=from + 1);
        sim.run_to_rest(2_000);
        let (replicas, least) = (regions as f64 * 3.0, 1.0 / (from + 1) as f64);
        let moved = sim.counts.copies as f64 / replicas;
        println!(
            "schedulers, {from} -> {} stores: {:.2} % of replicas moved, an even share is {:.2} %",
            from + 1,
            moved * 100.0,
            least * 100.0
        );
        assert!(moved <= least * 1.05, "{moved} moved");
        let held = sim.planner.map().store(StoreId(from + 1)).unwrap().replicas.len() as f64 / replicas;
        assert!(held >= least * 0.94, "the new store holds {held}");
    }
}

#[test]
fn schedule_gives_heavier_stores_more() {
    let mut sim = Sim::new(config(), 22);
    for (id, weight) in [(1, 1.0), (2, 1.0), (3, 1.0), (4, 2.0), (5, 0.5), (6, 1.0), (7, 1.0)] {
        sim.add_store(id, BTreeMap::new(), weight);
    }
    sim.add_regions(400, |_, at| {
        (vec![at as u64 % 3 + 1, (at as u64 + 1) % 3 + 1, (at as u64 + 2) % 3 + 1], 16 << 20, ReportedLoad::default())
    });
    sim.run_to_rest(1_500);
    let held = |id| sim.planner.map().store(StoreId(id)).unwrap().replicas.len() as f64;
    let led = |id| sim.planner.map().store(StoreId(id)).unwrap().leaders.len() as f64;
    assert!(
        (1.8..2.2).contains(&(held(4) / held(1))) && (0.4..0.6).contains(&(held(5) / held(1))),
        "{} {} {}",
        held(1),
        held(4),
        held(5)
    );
    assert!((1.8..2.2).contains(&(led(4) / led(1))), "{} {}", led(1), led(4));
}
