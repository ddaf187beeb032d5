//! A long drain does not hold up changes that take only a moment.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{StorePace, StoreStats};

use super::sim::{Sim, config};
use crate::{PlannerConfig, ReportedLoad, SchedulerKind};

const MIB: u64 = 1 << 20;

/// The drain of s5 uses every place for an operator. Only `kind` runs beside it. The first six regions are led by s1, and are not on s5.
fn draining(kind: SchedulerKind) -> Sim {
    let mut sim = Sim::new(PlannerConfig { operators_max: 8, ..config() }, 1);
    sim.add_stores(1..=5);
    sim.add_regions(300, |_, at| (if at < 6 { vec![1, 2, 3] } else { vec![2, 3, 5] }, MIB, ReportedLoad::default()));
    SchedulerKind::ALL.into_iter().for_each(|other| sim.planner.pause(other));
    sim.planner.resume(SchedulerKind::Drain);
    sim.planner.resume(kind);
    sim.planner.map_mut().store_mut(StoreId(5)).draining = true;
    (0..5).for_each(|_| sim.tick());
    sim
}

#[test]
fn leaders_leave_a_full_or_slow_store_while_a_drain_uses_every_place() {
    for kind in [SchedulerKind::Full, SchedulerKind::Slow] {
        let mut sim = draining(kind);
        let map = sim.planner.map_mut();
        if kind == SchedulerKind::Full {
            map.set_full(StoreId(1), &StoreStats { refuses_leaders: true, ..StoreStats::default() });
        } else {
            map.store_mut(StoreId(1)).pace = StorePace { sync_ms: 200, ..StorePace::default() };
        }
        (0..30).for_each(|_| sim.tick());
        let store = |id| sim.planner.map().store(StoreId(id)).expect("it is known");
        assert!(!store(5).replicas.is_empty(), "the drain is still in progress");
        assert!(store(1).leaders.is_empty(), "{kind}: {}", sim.status(kind));
    }
}

#[test]
fn a_large_region_is_split_while_a_drain_uses_every_place() {
    let mut sim = draining(SchedulerKind::Split);
    sim.change(RegionId(2), |reported| reported.bytes = config().split_bytes + MIB);
    (0..30).for_each(|_| sim.tick());
    let drained = sim.planner.map().store(StoreId(5)).expect("it is known");
    assert!(!drained.replicas.is_empty(), "the drain is still in progress");
    assert_eq!(sim.counts.splits, 1, "{}", sim.status(SchedulerKind::Split));
}

#[test]
fn the_rest_of_a_drain_takes_about_as_long_as_estimated() {
    let mut sim = Sim::new(PlannerConfig::default(), 1);
    sim.copy_ms_per_mib = 400;
    sim.add_stores(1..=4);
    sim.add_regions(60, |_, _| (vec![1, 2, 3], 50 << 20, ReportedLoad::default()));
    sim.planner.map_mut().store_mut(StoreId(1)).draining = true;
    (0..10).for_each(|_| sim.tick());
    assert_eq!(sim.planner.seconds_for(1 << 30, sim.now_ms), None, "no copy has been timed yet");
    (0..90).for_each(|_| sim.tick());
    let left = |sim: &Sim| sim.planner.map().store(StoreId(1)).unwrap().held.bytes;
    let (estimated, mut took) = (sim.planner.seconds_for(left(&sim), sim.now_ms).unwrap(), 0);
    while left(&sim) > 0 && took < 2_000 {
        sim.tick();
        took += 1;
    }
    assert!(took > 100 && estimated.abs_diff(took) < took / 4, "{estimated} s instead of {took}");
}
