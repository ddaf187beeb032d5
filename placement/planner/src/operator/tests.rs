//! Operators, report by report.

use braid_proto::id::PeerId;
use braid_proto::pb::{Peer, StoreStats};

use super::*;
use crate::map::ReportedRegion;
use crate::store_condition::{LatencyKind, Slowness};

fn peer(id: u64, learner: bool) -> Peer {
    Peer { learner, ..Peer::voter(10 + id, id) }
}

fn reported(conf_ver: u64, peers: &[Peer], leader: u64) -> ReportedRegion {
    let epoch = Some(RegionEpoch { conf_ver, version: 1 });
    let region = Region { id: 7, start: "a".into(), end: "m".into(), epoch, peers: peers.to_vec() };
    ReportedRegion { region, leader: PeerId(10 + leader), bytes: 5 << 20, ..ReportedRegion::default() }
}

struct Bench {
    map: RegionMap,
    config: PlannerConfig,
    operator: Operator,
}

impl Bench {
    /// The replica on s1, which leads, moves to s4.
    fn new() -> Self {
        Self::with(|region, _| OperatorPlan::replace(region, StoreId(1), StoreId(4), None).unwrap())
    }

    fn with(plan: impl Fn(&RegionView, &RegionMap) -> OperatorPlan) -> Self {
        let mut map = RegionMap::new(Vec::new());
        (1..=5).for_each(|id| map.put_store(StoreId(id), Default::default(), 1.0));
        map.on_leader_report(reported(1, &[peer(1, false), peer(2, false), peer(3, false)], 1), 0);
        let mut right = reported(1, &[peer(1, false), peer(2, false), peer(3, false)], 1);
        (right.region.id, right.region.start, right.region.end) = (8, "m".into(), "z".into());
        map.on_leader_report(right, 0);
        let region = map.region(RegionId(7)).unwrap();
        let mut plan = plan(region, &map);
        plan.steps.iter_mut().for_each(|step| step.assign_ids(3, &mut || 14));
        let operator = Operator::new(OperatorId(1), plan, region, 0);
        Self { map, config: PlannerConfig::default(), operator }
    }

    fn report(&mut self, reported: ReportedRegion, now_ms: u64) -> OperatorAction {
        self.map.on_leader_report(reported, now_ms);
        self.check(now_ms)
    }

    fn check(&mut self, now_ms: u64) -> OperatorAction {
        self.operator.step(self.map.region(RegionId(7)).unwrap(), &self.map, &self.config, now_ms)
    }
}

fn ordered(progress: &OperatorAction) -> String {
    match progress {
        OperatorAction::Order(order) => format!("{}: {}", order.leader, order.step),
        OperatorAction::Wait(_) => "wait".to_owned(),
        OperatorAction::Done => "done".to_owned(),
        OperatorAction::Failed(why) => format!("failed: {why}"),
        OperatorAction::Cancelled(why) => format!("cancelled: {why}"),
    }
}

#[test]
fn schedule_moves_a_leaders_replica_step_by_step() {
    let mut bench = Bench::new();
    let (one, two, three) = (peer(1, false), peer(2, false), peer(3, false));
    assert_eq!(ordered(&bench.check(0)), "s1: add learner p14 on s4");
    assert_eq!(ordered(&bench.check(100)), "wait", "an order is not repeated at once");
    assert_eq!(ordered(&bench.check(6_000)), "s1: add learner p14 on s4");
    bench.operator.retry_later("the store is starting", &bench.config, 6_100);
    let OperatorAction::Wait(why) = bench.check(6_200) else { panic!("it was refused a moment ago") };
    assert!(why.ends_with("add learner p14 on s4: the store is starting"), "{why}");
    assert_eq!(ordered(&bench.check(7_100)), "s1: add learner p14 on s4", "a refused order is repeated sooner");
    assert_eq!(ordered(&bench.check(8_200)), "wait");
    let mut added = reported(2, &[one, two, three, peer(4, true)], 1);
    added.catching_up = vec![PeerId(14)];
    assert_eq!(ordered(&bench.report(added.clone(), 8_300)), "wait", "the learner has not caught up");
    added.catching_up.clear();
    assert_eq!(
        ordered(&bench.report(added.clone(), 8_400)),
        "s1: transfer leader to s2",
        "a leader never loses its vote"
    );
    added.leader = PeerId(12);
    assert_eq!(ordered(&bench.report(added, 8_450)), "s2: promote s4, demote s1", "the step itself follows at once");
    let mut changed = reported(4, &[peer(1, true), two, three, peer(4, false)], 2);
    changed.joint = true;
    assert_eq!(ordered(&bench.report(changed.clone(), 9_000)), "wait");
    changed.joint = false;
    assert_eq!(ordered(&bench.report(changed, 10_000)), "s2: remove peer on s1");
    assert_eq!(ordered(&bench.report(reported(5, &[two, three, peer(4, false)], 2), 11_000)), "done");
}

#[test]
fn schedule_gives_up_when_somebody_else_changes_the_region_or_time_is_over() {
    let mut bench = Bench::new();
    bench.check(0);
    let foreign = reported(2, &[peer(1, false), peer(2, false), peer(3, false), peer(5, true)], 1);
    assert_eq!(ordered(&bench.report(foreign, 1)), "failed: the peers of r7 were changed concurrently");

    let mut bench = Bench::new();
    bench.check(0);
    let mut split = reported(1, &[peer(1, false), peer(2, false), peer(3, false)], 1);
    split.region.epoch = Some(RegionEpoch { conf_ver: 1, version: 2 });
    assert_eq!(ordered(&bench.report(split, 1)), "failed: r7 was split or merged concurrently");

    let mut bench = Bench::new();
    bench.check(0);
    let late = bench.config.snapshot_ms_max + 10_000;
    assert!(ordered(&bench.check(late)).starts_with("failed: no progress for 60"), "{:?}", bench.check(late));
    assert!(!bench.operator.only_merges_into(RegionId(9)));
}

#[test]
fn a_copy_takes_as_long_as_its_leader_works_on_it() {
    const HOUR_MS: u64 = 3_600_000;
    let report = |copying| {
        let added = reported(2, &[peer(1, false), peer(2, false), peer(3, false), peer(4, true)], 1);
        ReportedRegion { catching_up: vec![PeerId(14)], copying, ..added }
    };
    let copying = || {
        let mut bench = Bench::new();
        bench.report(report(true), 0);
        assert_eq!(ordered(&bench.check(5 * HOUR_MS)), "wait");
        bench
    };
    let late_ms = 5 * HOUR_MS + PlannerConfig::default().snapshot_ms_max + 10_000;
    let mut stalled = copying();
    assert_eq!(ordered(&stalled.report(report(false), 5 * HOUR_MS + 60_000)), "wait");
    assert!(ordered(&stalled.check(late_ms)).starts_with("failed: no progress for"));
    let mut silent = copying();
    silent.map.store_mut(StoreId(1)).state = crate::StoreAvailability::Down { since_ms: 5 * HOUR_MS };
    assert!(ordered(&silent.check(late_ms)).starts_with("failed: no progress for"), "its last report proves nothing");
}

/// The region with its new peer, which is catching up.
fn catching_up(is_learner: bool, catch_up_progress: u64) -> ReportedRegion {
    let peers = [peer(1, false), peer(2, false), peer(3, false), peer(4, is_learner)];
    ReportedRegion {
        catching_up: vec![PeerId(14)],
        catch_up_progress,
        ..reported(if is_learner { 2 } else { 4 }, &peers, 1)
    }
}

#[test]
fn every_step_of_a_move_waits_while_its_peer_makes_progress() {
    let mut bench = Bench::with(|region, map| {
        let mut plan = OperatorPlan::replace(region, StoreId(1), StoreId(4), Some(StoreId(4))).unwrap();
        plan.hand_over_directly(region, map);
        plan
    });
    let mut now_ms = 0;
    for (at, is_learner) in [(0, true), (1, true), (2, false)] {
        for _ in 0..10 {
            now_ms += 300_000;
            assert!(!matches!(bench.check(now_ms - 1), OperatorAction::Failed(_)));
            assert_eq!(ordered(&bench.report(catching_up(is_learner, now_ms), now_ms)), "wait");
        }
        assert_eq!(bench.operator.at, at);
        bench.report(ReportedRegion { catching_up: Vec::new(), ..catching_up(is_learner, now_ms) }, now_ms);
        bench.report(catching_up(is_learner, now_ms), now_ms);
    }
    assert!(ordered(&bench.check(now_ms + 700_000)).starts_with("failed: no progress for 604 s: transfer leader"));
}

#[test]
fn a_copy_that_fails_again_and_again_is_no_progress() {
    let mut bench = Bench::new();
    let failed_snapshots = vec![(PeerId(14), "the disk is full".to_owned())];
    let fails = (1..=20).any(|minute| {
        let reported = ReportedRegion { failed_snapshots: failed_snapshots.clone(), ..catching_up(true, minute) };
        bench.check(minute * 60_000);
        matches!(bench.report(reported, minute * 60_000), OperatorAction::Failed(_))
    });
    assert!(fails);
}

#[test]
fn a_learner_on_an_unresponsive_store_has_not_caught_up() {
    let mut bench = Bench::new();
    bench.map.store_mut(StoreId(4)).unresponsive_ms = 3_000;
    let caught_up = ReportedRegion { catching_up: Vec::new(), ..catching_up(true, 0) };
    assert_eq!(ordered(&bench.report(caught_up, 0)), "wait");
    assert_eq!(bench.operator.at, 0);
}

#[test]
fn schedule_waits_for_a_frozen_region_to_be_merged() {
    let bench = || Bench::with(|region, map| OperatorPlan::merge(region, map.region(RegionId(8)).unwrap()));
    let frozen = |version| {
        let mut reported = reported(1, &[peer(1, false), peer(2, false), peer(3, false)], 1);
        reported.region.epoch = Some(RegionEpoch { conf_ver: 1, version });
        reported
    };
    let mut merging = bench();
    assert_eq!(ordered(&merging.check(0)), "s1: merge into r8");
    assert_eq!(ordered(&merging.report(frozen(2), 10)), "wait", "it is reported as frozen, at the next version");
    assert_eq!(ordered(&merging.check(20)), "wait");
    assert_eq!([8, 9].map(|id| merging.operator.only_merges_into(RegionId(id))), [true, false]);

    let mut thawed = bench();
    thawed.check(0);
    assert_eq!(ordered(&thawed.report(frozen(3), 10)), "failed: r7 was split or merged concurrently");
    let mut stuck = bench();
    stuck.check(0);
    stuck.report(frozen(2), 10);
    let late = ordered(&stuck.check(stuck.config.step_ms_max + 1));
    assert_eq!(late, "failed: not done in 60 s: merge into r8 (r7 is frozen, and not merged yet)");
}

#[test]
fn schedule_ends_a_merge_that_would_hold_up_a_repair() {
    let mut bench = Bench::with(|region, map| OperatorPlan::merge(region, map.region(RegionId(8)).unwrap()));
    let mut silent = reported(1, &[peer(1, false), peer(2, false), peer(3, false)], 1);
    silent.down = vec![PeerId(13)];
    bench.map.store_mut(StoreId(3)).state = crate::StoreAvailability::Down { since_ms: 0 };
    assert_eq!(ordered(&bench.report(silent, 10)), "wait", "s3 may be restarting");
    bench.config.replaced_stores.replaced.insert(StoreId(3), StoreId(4));
    assert_eq!(ordered(&bench.check(20)), "failed: s3 was lost: merge the regions after their repair");
}

/// After the freeze, the next version means that the merge was cancelled: the region is no longer frozen, and the plan still applies.
#[test]
fn schedule_merges_a_region_that_was_thawed_since_it_was_planned() {
    let report = |version, frozen| {
        let mut reported = reported(1, &[peer(1, false), peer(2, false), peer(3, false)], 1);
        reported.region.epoch = Some(RegionEpoch { conf_ver: 1, version });
        ReportedRegion { frozen, ..reported }
    };
    let plan = |region: &RegionView, map: &RegionMap| OperatorPlan::merge(region, map.region(RegionId(8)).unwrap());
    let mut bench = Bench::with(plan);
    bench.map.on_leader_report(report(2, Some(true)), 0);
    let region = bench.map.region(RegionId(7)).unwrap();
    bench.operator = Operator::new(OperatorId(2), plan(region, &bench.map), region, 0);
    assert_eq!(ordered(&bench.check(0)), "s1: merge into r8");
    assert_eq!(ordered(&bench.report(report(3, None), 6_000)), "wait", "its leader has not said whether it is frozen");
    assert_eq!(ordered(&bench.report(report(3, Some(false)), 7_000)), "s1: merge into r8");
    assert_eq!(ordered(&bench.report(report(4, Some(true)), 8_000)), "wait", "now it is frozen for this merge");
    assert_eq!(ordered(&bench.report(report(5, Some(false)), 9_000)), "failed: r7 was split or merged concurrently");
}

#[test]
fn schedule_holds_back_a_change_that_would_cost_the_quorum() {
    let mut bench = Bench::new();
    bench.check(0);
    let mut added = reported(2, &[peer(1, false), peer(2, false), peer(3, false), peer(4, true)], 2);
    added.down = vec![PeerId(13), PeerId(11)];
    assert_eq!(ordered(&bench.report(added, 10)), "wait");
    assert_eq!(bench.operator.message, "waiting for a quorum of r7's voters");
}

#[test]
fn schedule_moves_a_leader_once_and_to_no_store_that_must_not_lead() {
    let successor = |leader: Option<u64>, full: u64| {
        let leader = leader.map(StoreId);
        let mut bench = Bench::with(|region, _| OperatorPlan::replace(region, StoreId(1), StoreId(4), leader).unwrap());
        let stats = StoreStats { refuses_leaders: true, ..StoreStats::default() };
        bench.map.set_full(StoreId(full), &stats);
        let peers = [peer(1, false), peer(2, false), peer(3, false), peer(4, true)];
        bench.report(reported(2, &peers, 1), 0);
        bench.check(6_000);
        bench.operator.message
    };
    assert_eq!(successor(None, 5), "requested s1: transfer leader to s2");
    assert_eq!(successor(Some(3), 5), "requested s1: transfer leader to s3", "it will lead in the end");
    assert_eq!(successor(None, 2), "requested s1: transfer leader to s3", "s2 is full");
    assert_eq!(successor(Some(4), 2), "requested s1: transfer leader to s3", "s4 has no vote yet");
}

#[test]
fn a_slow_leader_finishes_its_copy_but_a_full_one_does_not() {
    let transfer = "s1: transfer leader to s2";
    for (copying, full, expected) in [(false, false, transfer), (true, false, "wait"), (true, true, transfer)] {
        let mut bench = Bench::new();
        let store = bench.map.store_mut(StoreId(1));
        store.slow = Some(Slowness {
            measure: LatencyKind::Disk,
            cause: LatencyKind::Disk,
            may_be_cpu: false,
            ms: 200,
            usual_ms: 2,
        });
        store.full = full;
        let added = reported(2, &[peer(1, false), peer(2, false), peer(3, false), peer(4, true)], 1);
        assert_eq!(
            ordered(&bench.report(ReportedRegion { catching_up: vec![PeerId(14)], copying, ..added }, 0)),
            expected
        );
    }
}
