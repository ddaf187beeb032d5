//! Limits, priorities and history.

use braid_proto::id::{PeerId, StoreId};
use braid_proto::pb::{Peer, Region, RegionEpoch};

use super::*;
use crate::OperatorStep;
use crate::map::{ReportedLoad, ReportedRegion};
use crate::plan::PlanOrigin;
use crate::scheduler::SchedulerKind;

fn map(regions: u64) -> RegionMap {
    let mut map = RegionMap::new(Vec::new());
    (1..=6).for_each(|id| map.put_store(StoreId(id), Default::default(), 1.0));
    for id in 1..=regions {
        let peers = (1..=3).map(|store_id| Peer::voter(id * 10 + store_id, store_id)).collect();
        let (start, end) = (format!("{id:04}").into(), format!("{:04}", id + 1).into());
        let epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
        let region = Region { id, start, end, epoch, peers };
        map.on_leader_report(
            ReportedRegion { region, leader: PeerId(id * 10 + 1), bytes: 64 << 20, ..ReportedRegion::default() },
            0,
        );
    }
    map
}

fn cancelled() -> OperatorOutcome {
    OperatorOutcome::Cancelled("a test".to_owned())
}

fn moving(map: &RegionMap, region: u64, to: u64, priority: PlanPriority) -> OperatorPlan {
    let plan = OperatorPlan::replace(map.region(RegionId(region)).unwrap(), StoreId(3), StoreId(to), None).unwrap();
    plan.with_reason(PlanOrigin::Scheduler(SchedulerKind::Replicas), priority, "a test".to_owned())
}

#[test]
fn schedule_keeps_to_one_operator_a_region_and_lets_the_more_urgent_one_go_first() {
    let (mut map, config, mut operators) = (map(3), PlannerConfig::default(), OperatorController::default());
    let plan = moving(&map, 1, 4, PlanPriority::Balance);
    let refused = operators.start(plan.clone(), &mut map, &config, 0).unwrap_err();
    assert_eq!(refused, "ids for new peers are still being fetched; try again in a moment");
    assert_eq!(operators.ids_wanted(0), IDS_AT_HAND);
    operators.feed_ids(1_000, operators.ids_wanted(0));
    operators.start(plan.clone(), &mut map, &config, 0).unwrap();
    assert_eq!(operators.ids_wanted(0), 0);
    assert!(operators.start(plan, &mut map, &config, 0).unwrap_err().contains("o1 is in progress on r1"));
    let repair = moving(&map, 1, 5, PlanPriority::Repair);
    operators.start(repair, &mut map, &config, 5).unwrap();
    let ended = operators.history().next().unwrap();
    assert_eq!(ended.outcome.to_string(), "replaced: preempted by o2, which has higher priority");
    assert_eq!(map.region(RegionId(1)).unwrap().goal.as_ref().unwrap().stores, [1, 2, 5].map(StoreId));
    assert!(operators.end(RegionId(1), cancelled(), &mut map, &config, 6));
    assert!(!operators.end(RegionId(1), cancelled(), &mut map, &config, 6));
    assert!(map.region(RegionId(1)).unwrap().goal.is_none());
    assert_eq!(map.stores().map(|store| store.receiving + store.sending).sum::<usize>(), 0);
}

#[test]
fn schedule_gives_out_no_id_that_may_be_in_use() {
    let (mut map, config, mut operators) = (map(2), PlannerConfig::default(), OperatorController::default());
    operators.feed_ids(20, IDS_AT_HAND);
    let newest = {
        let mut reported = map.region(RegionId(1)).unwrap().reported.clone();
        reported.region.peers.iter_mut().for_each(|peer| peer.id += 5_000);
        reported.leader = PeerId(reported.region.peers[0].id);
        map.on_leader_report(reported, 0);
        map.newest_id()
    };
    assert_eq!((operators.ids_wanted(0), operators.ids_wanted(newest)), (0, IDS_AT_HAND));
    // The ids that were requested first may arrive last.
    operators.feed_ids(6_000, IDS_AT_HAND);
    operators.feed_ids(5_000, 4);
    assert_eq!(operators.ids_wanted(newest), 0);
    let (one, other) = (moving(&map, 2, 4, PlanPriority::Balance), moving(&map, 1, 5, PlanPriority::Balance));
    let mut added = |plan: OperatorPlan| {
        let id = operators.start(plan, &mut map, &config, 0).unwrap();
        let steps = &operators.under_way(id).unwrap().plan.steps;
        steps
            .iter()
            .find_map(|step| if let OperatorStep::AddLearner { peer, .. } = step { Some(peer.0) } else { None })
            .unwrap()
    };
    // Placement's counter was behind, so other regions may have the ids up to there as well.
    assert_eq!([added(one), added(other)], [6_000, 6_001]);
}

#[test]
fn schedule_limits_copies_to_and_from_a_store_and_keeps_one_place_for_repair() {
    let (mut map, mut config, mut operators) = (map(12), PlannerConfig::default(), OperatorController::default());
    (config.snapshots_receiving_max, config.snapshots_sending_max) = (2, 4);
    operators.feed_ids(1_000, IDS_AT_HAND);
    let mut start = |region, to, priority| {
        let plan = moving(&map, region, to, priority);
        operators.start(plan, &mut map, &config, 0)
    };
    start(1, 4, PlanPriority::Balance).unwrap();
    assert_eq!(
        start(2, 4, PlanPriority::Balance).unwrap_err(),
        "s4 is receiving 1 replica, which is the limit (snapshots-receiving-max)"
    );
    start(2, 4, PlanPriority::Repair).unwrap();
    assert_eq!(
        start(3, 4, PlanPriority::Repair).unwrap_err(),
        "s4 is receiving 2 replicas, which is the limit (snapshots-receiving-max)"
    );
    start(3, 5, PlanPriority::Wanted).unwrap();
    start(4, 6, PlanPriority::Wanted).unwrap();
    assert_eq!(
        start(5, 5, PlanPriority::Repair).unwrap_err(),
        "s1 is sending 4 replicas, which is the limit (snapshots-sending-max)"
    );
}

#[test]
fn balancing_waits_for_a_repair_unless_it_stalls_or_has_failed() {
    let (mut map, config, mut operators) = (map(2), PlannerConfig::default(), OperatorController::default());
    operators.feed_ids(1_000, IDS_AT_HAND);
    let (repair, balance) = (moving(&map, 1, 4, PlanPriority::Repair), moving(&map, 2, 5, PlanPriority::Balance));
    operators.start(repair.clone(), &mut map, &config, 0).unwrap();
    assert_eq!(operators.may_start(&balance, &map, &config).unwrap_err(), "r1 is being repaired, and repairs go first");
    let transfer = OperatorPlan { steps: vec![OperatorStep::TransferLeader { store: StoreId(2) }], ..balance.clone() };
    operators.may_start(&transfer, &map, &config).unwrap();
    operators
        .may_start(&OperatorPlan { by: PlanOrigin::Scheduler(SchedulerKind::Hot), ..balance.clone() }, &map, &config)
        .unwrap();

    operators.drive_all(&mut map, &config, REPAIR_STALL_MS);
    operators.may_start(&balance, &map, &config).unwrap();
    let failed = OperatorOutcome::Failed("a test".to_owned());
    assert!(operators.end(RegionId(1), failed, &mut map, &config, REPAIR_STALL_MS));
    operators.start(repair, &mut map, &config, 100_000).unwrap();
    operators.may_start(&balance, &map, &config).unwrap();
}

#[test]
fn copies_without_data_neither_wait_nor_take_the_places_of_others() {
    let (mut map, config, mut operators) = (map(16), PlannerConfig::default(), OperatorController::default());
    operators.feed_ids(1_000, IDS_AT_HAND);
    for id in (1..=9).chain([15, 16]) {
        let reported = map.region(RegionId(id)).unwrap().reported.clone();
        map.on_leader_report(ReportedRegion { bytes: 0, keys: u64::from(id == 16), ..reported }, 0);
    }
    let mut start = |region| {
        let plan = moving(&map, region, 4, PlanPriority::Repair);
        operators.start(plan, &mut map, &config, 0)
    };
    // Nine without data, and four with nothing but history.
    (1..=13).for_each(|region| _ = start(region).unwrap());
    for with_data in [14, 16] {
        assert_eq!(
            start(with_data).unwrap_err(),
            "s1 is sending 4 replicas, which is the limit (snapshots-sending-max)"
        );
    }
    start(15).unwrap();
}

#[test]
fn a_region_that_may_have_been_filled_is_paced() {
    let report = |map: &mut RegionMap, id, keys, written| {
        let reported = map.region(RegionId(id)).unwrap().reported.clone();
        map.on_leader_report(ReportedRegion { bytes: 0, keys, load: ReportedLoad { ops: 0, written }, ..reported }, 0);
    };
    // What a second copy waits for, if that happens after the first has started.
    let waits = |meanwhile: &dyn Fn(&mut RegionMap)| {
        let (mut map, mut operators) = (map(2), OperatorController::default());
        let config = PlannerConfig { snapshots_sending_max: 1, ..PlannerConfig::default() };
        operators.feed_ids(1_000, IDS_AT_HAND);
        (1..=2).for_each(|id| report(&mut map, id, 0, 0));
        operators.start(moving(&map, 1, 4, PlanPriority::Balance), &mut map, &config, 0).unwrap();
        meanwhile(&mut map);
        operators.drive_all(&mut map, &config, 1_000);
        operators.may_start(&moving(&map, 2, 5, PlanPriority::Balance), &map, &config).err().unwrap_or_default()
    };
    let sends = "s1 is sending 1 replica, which is the limit (snapshots-sending-max)";
    assert_eq!(waits(&|_| {}), "");
    assert_eq!(waits(&|map| (1..=2).for_each(|id| report(map, id, 1, 0))), sends);
    assert_eq!(waits(&|map| report(map, 1, 0, 2_000)), sends, "clients write to its store");
    assert_eq!(waits(&|map| map.store_mut(StoreId(1)).unresponsive_ms = 3_000), sends, "its reports are old");
}

#[test]
fn schedule_remembers_only_the_last_operators_and_lets_failed_regions_rest() {
    let (mut map, mut config, mut operators) = (map(1), PlannerConfig::default(), OperatorController::default());
    config.history_max = 3;
    operators.feed_ids(1_000, IDS_AT_HAND);
    for round in 1..=5 {
        let by = PlanOrigin::Scheduler(SchedulerKind::Repair);
        let plan = OperatorPlan { by, ..moving(&map, 1, 4, PlanPriority::Repair) };
        operators.start(plan, &mut map, &config, 1_000_000).unwrap();
        operators.end(
            RegionId(1),
            OperatorOutcome::Failed("the disk is full".to_owned()),
            &mut map,
            &config,
            1_000_000,
        );
        let rest = map.region(RegionId(1)).unwrap().backoff.remaining_ms(SchedulerKind::Repair, 1_000_000);
        assert_eq!(rest, Some(config.failed_rest_ms << (round - 1)));
    }
    let region = map.region(RegionId(1)).unwrap();
    assert!(!region.is_free(SchedulerKind::Repair, 1_000_001));
    let ids: Vec<u64> = operators.history().map(|ended| ended.operator.id.0).collect();
    assert_eq!(ids, [5, 4, 3]);
    assert_eq!(operators.history().next().unwrap().outcome.to_string(), "failed: the disk is full");
}

#[test]
fn schedule_does_not_let_a_failed_balance_hold_up_a_repair() {
    let (mut map, config, mut operators) = (map(1), PlannerConfig::default(), OperatorController::default());
    operators.feed_ids(1_000, IDS_AT_HAND);
    let plan = moving(&map, 1, 4, PlanPriority::Balance);
    operators.start(plan, &mut map, &config, 1_000).unwrap();
    operators.end(
        RegionId(1),
        OperatorOutcome::Failed("the target did not take over".to_owned()),
        &mut map,
        &config,
        1_000,
    );
    let region = map.region(RegionId(1)).unwrap();
    assert!(!region.is_free(SchedulerKind::Replicas, 2_000) && region.is_free(SchedulerKind::Repair, 2_000));
    assert!(region.is_free(SchedulerKind::Replicas, 1_000 + config.failed_rest_ms));
}

#[test]
fn new_peers_have_later_ids_than_those_that_the_region_has() {
    let (mut map, config, mut operators) = (map(2), PlannerConfig::default(), OperatorController::default());
    operators.feed_ids(5, 3);
    operators.feed_ids(1_000, 3);
    assert_eq!(operators.ids_wanted(0), IDS_AT_HAND - 6);
    let newest = map.region(RegionId(1)).unwrap().peers().iter().map(|peer| peer.id).max();
    assert_eq!(newest, Some(13));
    let mut added = |region, to| {
        let id = operators.start(moving(&map, region, to, PlanPriority::Balance), &mut map, &config, 0).unwrap();
        operators.under_way(id).unwrap().plan.steps[0].clone()
    };
    let peers = [added(1, 4), added(2, 5)];
    let add = |peer, to| OperatorStep::AddLearner { store: StoreId(to), peer: PeerId(peer) };
    assert_eq!(peers, [add(1_000, 4), add(1_001, 5)], "5 to 7 are skipped");
    assert_eq!(operators.ids_wanted(0), IDS_AT_HAND - 1);
}

#[test]
fn repair_and_everything_else_leave_each_other_a_place() {
    let (mut map, config) =
        (map(9), PlannerConfig { operators_max: 8, snapshots_sending_max: 9, ..PlannerConfig::default() });
    for [first, other] in [[PlanPriority::Repair, PlanPriority::Wanted], [PlanPriority::Balance, PlanPriority::Repair]]
    {
        let mut operators = OperatorController::default();
        let mut start = |map: &mut RegionMap, region, priority| {
            let plan = OperatorPlan::transfer(map.region(RegionId(region)).unwrap(), StoreId(2));
            let plan = plan.with_reason(PlanOrigin::Scheduler(SchedulerKind::Full), priority, String::new());
            operators.start(plan, map, &config, 0)
        };
        (1..=6).for_each(|region| _ = start(&mut map, region, first).unwrap());
        let why = start(&mut map, 7, first).unwrap_err();
        assert!(
            why.starts_with("6 operators are in progress, which is the limit (operators-max is 8, partly"),
            "{why}"
        );
        (7..=8).for_each(|region| _ = start(&mut map, region, other).unwrap());
        assert!(start(&mut map, 9, other).is_err() && start(&mut map, 9, PlanPriority::Admin).is_err());
        (1..=9).for_each(|region| _ = operators.end(RegionId(region), cancelled(), &mut map, &config, 0));
    }
}
