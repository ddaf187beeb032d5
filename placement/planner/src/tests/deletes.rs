//! Deletes, which raise the reported sizes for a while, cause no split and no move.

use braid_proto::id::RegionId;
use braid_proto::pb::RunningDelete;

use super::sim::{Counts, Sim, config};
use crate::{ReportedLoad, SchedulerKind};

/// Eight regions at 70 % of the split size, evenly spread over four stores.
fn cluster() -> Sim {
    let mut sim = Sim::new(config(), 1);
    sim.add_stores(1..=4);
    sim.add_regions(8, |_, at| {
        let stores = (0..3).map(|replica| (at as u64 + replica) % 4 + 1).collect();
        (stores, config().split_bytes / 10 * 7, ReportedLoad::default())
    });
    sim.run_to_rest(500);
    sim.counts = Counts::default();
    sim
}

fn splits_and_copies_after(sim: &mut Sim, ticks: u64) -> (usize, usize) {
    (0..ticks).for_each(|_| sim.tick());
    (sim.counts.splits, sim.counts.copies)
}

#[test]
fn deleted_regions_are_neither_split_nor_moved() {
    let mut sim = cluster();
    for (id, kept_quarters) in [(1, 0), (2, 1), (5, 0)] {
        sim.change(RegionId(id), |reported| {
            (reported.bytes, reported.keys) = (reported.bytes * 2, reported.keys / 4 * kept_quarters);
        });
    }
    assert_eq!(splits_and_copies_after(&mut sim, 200), (0, 0));
    sim.change(RegionId(2), |reported| reported.bytes *= 2);
    assert!(splits_and_copies_after(&mut sim, 10).0 > 0, "what is put later counts");
}

#[test]
fn a_region_is_split_only_after_its_large_delete() {
    let mut sim = cluster();
    sim.change(RegionId(1), |reported| {
        (reported.keys, reported.running_delete) = (config().split_keys, Some(RunningDelete::default()));
    });
    assert_eq!(splits_and_copies_after(&mut sim, 50), (0, 0));
    sim.change(RegionId(1), |reported| reported.running_delete = None);
    assert_eq!(splits_and_copies_after(&mut sim, 10).0, 1);
}

#[test]
fn a_new_placement_leader_splits_a_region_without_keys_only_while_it_is_written() {
    let mut sim = cluster();
    sim.change(RegionId(1), |reported| (reported.bytes, reported.keys) = (reported.bytes * 2, 0));
    sim.change_leader();
    assert_eq!(splits_and_copies_after(&mut sim, 200).0, 0);
    sim.change(RegionId(1), |reported| reported.load.written = 4_096);
    assert_eq!(splits_and_copies_after(&mut sim, 10).0, 1);
}

#[test]
fn history_without_keys_is_not_copied_for_balance() {
    let mut sim = cluster();
    (1..=8).for_each(|id| sim.change(RegionId(id), |reported| reported.keys = 0));
    sim.add_stores(5..=5);
    sim.planner.map_mut().weigh();
    let proposal = sim.planner.propose(SchedulerKind::Replicas, sim.now_ms);
    assert!(proposal.plans.is_empty() && proposal.message.contains("with only deleted keys"), "{proposal:?}");
}
