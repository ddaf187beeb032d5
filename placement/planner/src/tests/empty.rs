//! Empty regions are merged although `merge` is paused, but splits that were made on purpose last.

use braid_proto::id::RegionId;

use super::sim::{Sim, config, key};
use crate::{OperatorPlan, PlannerConfig, ReportedLoad, SchedulerKind, SplitAt};

const REST_TICKS: u64 = 100;

/// Regions of these sizes in KiB, with one key for each KiB.
fn cluster(kib: &[u64]) -> Sim {
    let mut sim =
        Sim::new(PlannerConfig { regions_per_store_min: 0, merge_rest_ms: REST_TICKS * 1_000, ..config() }, 1);
    sim.planner.pause(SchedulerKind::Merge);
    sim.add_stores(1..=3);
    sim.add_regions(kib.len(), |_, at| (vec![1, 2, 3], kib[at] << 10, ReportedLoad::default()));
    sim
}

fn regions_after(sim: &mut Sim, ticks: u64) -> usize {
    (0..ticks).for_each(|_| sim.tick());
    sim.check_whole();
    sim.regions.len()
}

#[test]
fn a_row_of_empty_regions_needs_only_one_rest() {
    let mut sim = cluster(&[0; 64]);
    assert_eq!(regions_after(&mut sim, REST_TICKS - 1), 64);
    assert_eq!(regions_after(&mut sim, REST_TICKS), 1);
}

#[test]
fn replicas_are_not_balanced_during_a_restore() {
    let mut sim = cluster(&[0; 4]);
    sim.planner.map_mut().is_restoring = true;
    for kind in [SchedulerKind::Hot, SchedulerKind::Replicas] {
        assert_eq!(sim.planner.propose(kind, 0).message, "a backup is being restored");
    }
}

#[test]
fn empty_regions_are_not_merged_during_a_restore() {
    let mut sim = cluster(&[0; 4]);
    sim.planner.map_mut().is_restoring = true;
    assert_eq!(regions_after(&mut sim, 2 * REST_TICKS), 4);
}

#[test]
fn regions_with_keys_stay_apart() {
    assert_eq!(regions_after(&mut cluster(&[1, 1, 0, 1]), 3 * REST_TICKS), 3);
}

#[test]
fn the_rest_begins_when_the_last_key_is_deleted() {
    let mut sim = cluster(&[1, 1]);
    regions_after(&mut sim, REST_TICKS);
    sim.change(RegionId(1), |reported| reported.keys = 0);
    assert_eq!(regions_after(&mut sim, REST_TICKS - 1), 2);
    assert_eq!(regions_after(&mut sim, 10), 1);
}

#[test]
fn a_first_border_lasts_for_good() {
    let mut sim = cluster(&[0, 0]);
    sim.planner.map_mut().first_borders.insert(key(1));
    assert_eq!(regions_after(&mut sim, 2 * REST_TICKS), 2);
}

/// Starts an administrator's plan, and waits until it is done.
fn carry_out(sim: &mut Sim, plan: OperatorPlan) {
    let (_, order) = sim.planner.start(plan, sim.now_ms).expect("it may start");
    sim.at(10, order.expect("it is ordered"));
    regions_after(sim, 20);
}

/// One empty region that was split in two. Returns the ids of both halves.
fn pre_split() -> (Sim, [RegionId; 2]) {
    let mut sim = cluster(&[0]);
    sim.tick();
    let plan = OperatorPlan::split(sim.planner.map().region(RegionId(1)).expect("it is known"), SplitAt::Key(key(5)));
    carry_out(&mut sim, plan);
    let halves = Vec::from_iter(sim.regions.keys().copied()).try_into().expect("two halves");
    (sim, halves)
}

#[test]
fn a_pre_split_lasts_until_it_was_used() {
    let (mut sim, halves) = pre_split();
    assert_eq!(regions_after(&mut sim, 2 * REST_TICKS), 2);
    sim.change_leader();
    assert_eq!(regions_after(&mut sim, 2 * REST_TICKS), 2, "the next leader keeps it, also with `merge` running");
    for (keys_estimated, regions) in [(true, 2), (false, 1)] {
        for keys in [1, 0] {
            for id in halves {
                sim.change(id, |reported| {
                    (reported.keys, reported.keys_estimated) = (keys, keys_estimated && keys > 0)
                });
            }
            sim.tick();
        }
        assert_eq!(regions_after(&mut sim, 2 * REST_TICKS), regions, "estimated: {keys_estimated}");
    }
}

#[test]
fn an_administrator_can_merge_a_pre_split() {
    let (mut sim, [left, right]) = pre_split();
    let known = |id| sim.planner.map().region(id).expect("it is known");
    let plan = OperatorPlan::merge(known(right), known(left));
    carry_out(&mut sim, plan);
    assert_eq!((sim.regions.len(), sim.planner.map().pre_splits().contains(&right)), (1, false));
}
