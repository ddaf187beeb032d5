//! Stores that report how slow they are, and a planner that moves their leaders.

use braid_proto::id::{PeerId, RegionId};
use braid_proto::pb::{Peer, Region, RegionEpoch};
use bytes::Bytes;

use super::*;
use crate::{OperatorStep, Planner, PlannerConfig, ReportedRegion, SchedulerKind};

const WELL: StorePace = StorePace {
    sync_ms: 2,
    late_ms: 0,
    round_trip_ms: 1,
    busy_percent: 0,
    machine_percent: 0,
    read_percent: 0,
    spill_percent: 0,
    wait_ms: 0,
    apply_lag_ms: 0,
    wake_ms: 0,
};

fn disk(sync_ms: u32) -> StorePace {
    StorePace { sync_ms, ..WELL }
}

/// Stores, and the time at which they are evaluated.
struct Watch {
    map: RegionMap,
    judge: SlowStoreDetector,
    now_ms: u64,
}

impl Watch {
    fn new(stores: u64) -> Self {
        let mut map = RegionMap::new(Vec::new());
        (1..=stores).for_each(|id| map.put_store(StoreId(id), BTreeMap::new(), 1.0));
        let mut watch = Self { map, judge: SlowStoreDetector::default(), now_ms: 1_000_000 };
        (1..=stores).for_each(|id| watch.says(id, WELL));
        assert!(watch.after(1).is_empty());
        watch
    }

    /// Stores of which the first `writers` have a write load.
    fn writing(stores: u64, writers: u64) -> Self {
        let mut watch = Self::new(stores);
        (1..=writers).for_each(|id| watch.map.store_mut(StoreId(id)).held.written = 10_000);
        watch
    }

    fn says(&mut self, store: u64, pace: StorePace) {
        self.map.store_mut(StoreId(store)).pace = pace;
    }

    /// The stores that count as slow after this many more seconds.
    fn after(&mut self, seconds: u64) -> Vec<u64> {
        let mut slow = BTreeMap::new();
        for _ in 0..seconds {
            self.now_ms += 1_000;
            slow = self.judge.check(&self.map, self.now_ms);
        }
        slow.into_keys().map(|id| id.0).collect()
    }
}

#[test]
fn a_slow_disk_is_found_within_seconds_and_has_to_be_well_for_a_while() {
    let mut watch = Watch::new(3);
    assert!(watch.after(10).is_empty());
    watch.says(2, disk(203));
    assert!(watch.after(2).is_empty());
    assert_eq!(watch.after(1), [2]);
    let slowness = watch.judge.check(&watch.map, watch.now_ms)[&StoreId(2)];
    let words = "is much slower than the others: a raft log sync takes 203 ms, and 2 ms on most stores;";
    assert!(slowness.to_string().starts_with(words), "{slowness}");
    watch.says(2, WELL);
    assert_eq!(watch.after(60), [2]);
    assert!(watch.after(1).is_empty());
}

#[test]
fn degraded_disk_is_evicted_after_ten_seconds_and_does_not_flap() {
    let mut watch = Watch::writing(6, 6);
    watch.says(1, disk(80));
    assert!(watch.after(10).is_empty());
    assert_eq!(watch.after(1), [1]);
    assert_eq!(suspects(&watch.map)[0].1.figure(), "a raft log sync takes 80 ms, and 2 ms on most stores");
    watch.says(1, disk(30));
    assert_eq!(watch.after(100), [1]);
    watch.says(1, WELL);
    assert_eq!(watch.after(60), [1]);
    assert!(watch.after(1).is_empty());
}

#[test]
fn busy_disk_is_not_degraded() {
    for (case, writers, slow, wake_ms, receiving) in [
        ("all disks are alike", 7, 7, 0, 0),
        ("the fast disks are idle", 3, 3, 0, 0),
        ("it waits for a CPU", 7, 1, 40, 0),
        ("it receives a raft snapshot", 7, 1, 0, 1),
    ] {
        let mut watch = Watch::writing(7, writers);
        (1..=slow).for_each(|id| watch.says(id, StorePace { wake_ms, ..disk(80) }));
        watch.map.store_mut(StoreId(1)).receiving = receiving;
        assert!(watch.after(100).is_empty() && suspects(&watch.map).is_empty(), "{case}");
    }
}

#[test]
fn degraded_disk_does_not_block_eviction_of_a_slower_store() {
    let mut watch = Watch::writing(4, 4);
    watch.says(1, disk(80));
    assert_eq!(watch.after(11), [1]);
    watch.says(2, disk(110));
    assert_eq!(watch.after(11), [1]);
    watch.says(2, disk(300));
    assert_eq!(watch.after(3), [2]);
}

#[test]
fn who_is_slow_when_the_judge_begins_counts_at_once() {
    let mut watch = Watch::new(3);
    watch.says(2, disk(203));
    watch.judge = SlowStoreDetector::default();
    assert_eq!(
        watch.after(1),
        [2],
        "otherwise placement's next leader would give back the leaders that the last one moved away"
    );
}

#[test]
fn a_hiccup_is_none_and_neither_is_a_store_at_the_border() {
    let mut watch = Watch::new(3);
    for _ in 0..10 {
        watch.says(1, disk(3_000));
        assert!(watch.after(2).is_empty());
        watch.says(1, WELL);
        assert!(watch.after(1).is_empty());
    }
    watch.says(1, disk(99));
    assert!(watch.after(100).is_empty());
    watch.says(1, disk(100));
    assert_eq!(watch.after(3), [1]);
    watch.says(1, disk(99));
    assert_eq!(watch.after(1_000), [1], "not slow, but not healthy either");
}

#[test]
fn where_all_are_slow_nobody_is_and_never_more_than_a_minority() {
    let mut watch = Watch::new(5);
    (1..=5).for_each(|id| watch.says(id, disk(400)));
    assert!(watch.after(100).is_empty());
    (3..=5).for_each(|id| watch.says(id, WELL));
    assert_eq!(watch.after(3), [1, 2]);
    // Other stores become slow in other ways, and slower: those that already count stay.
    watch.says(3, StorePace { late_ms: 5_000, ..WELL });
    watch.says(4, StorePace { round_trip_ms: 5_000, ..WELL });
    assert_eq!(watch.after(100), [1, 2]);
    watch.says(1, WELL);
    assert_eq!(watch.after(62), [2, 3], "now the slowest of the others counts");
    // One store is removed: of four, a minority is one.
    watch.map.store_mut(StoreId(5)).state = StoreAvailability::Removed;
    assert_eq!(watch.after(1), [3]);
    let mut two = Watch::new(2);
    two.says(1, disk(9_000));
    assert!(two.after(100).is_empty(), "a majority needs both");
}

#[test]
fn who_comes_back_soon_is_well_for_longer_before_it_is_believed() {
    let mut watch = Watch::new(3);
    let ill_and_well = |watch: &mut Watch| {
        watch.says(1, disk(300));
        assert_eq!(watch.after(10), [1]);
        watch.says(1, WELL);
        (1..).find(|_| watch.after(1).is_empty()).expect("it ends")
    };
    let probations: Vec<u64> = (0..6).map(|_| ill_and_well(&mut watch)).collect();
    assert_eq!(probations, [61, 121, 241, 481, 961, 961]);
    watch.after(RELAPSE_MS / 1_000);
    assert_eq!(ill_and_well(&mut watch), 61);
}

#[test]
fn a_slow_store_that_is_silent_for_a_moment_still_counts() {
    let mut watch = Watch::new(3);
    watch.says(2, disk(203));
    assert_eq!(watch.after(3), [2]);
    watch.map.store_mut(StoreId(2)).unresponsive_ms = 4_000;
    assert_eq!(watch.after(100), [2]);
    watch.map.store_mut(StoreId(2)).unresponsive_ms = 0;
    watch.map.store_mut(StoreId(3)).unresponsive_ms = 4_000;
    assert_eq!(watch.after(100), [2]);
}

#[test]
fn silence_is_no_part_of_a_probation() {
    let mut watch = Watch::new(3);
    watch.says(2, disk(203));
    assert_eq!(watch.after(3), [2]);
    watch.says(2, WELL);
    assert_eq!(watch.after(10), [2]);
    let since_ms = watch.now_ms;
    watch.map.store_mut(StoreId(2)).state = StoreAvailability::Disconnected { since_ms };
    assert_eq!(watch.after(100), [2]);
    watch.map.store_mut(StoreId(2)).state = StoreAvailability::Up;
    assert_eq!(watch.after(60), [2], "it has been healthy for a moment only");
    assert!(watch.after(1).is_empty());
}

#[test]
fn a_slow_store_that_is_down_makes_room_for_another_one() {
    let mut watch = Watch::new(4);
    watch.says(2, disk(203));
    assert_eq!(watch.after(3), [2]);
    watch.says(3, disk(203));
    assert_eq!(watch.after(10), [2], "of four, a minority is one");
    let since_ms = watch.now_ms;
    watch.map.store_mut(StoreId(2)).state = StoreAvailability::Down { since_ms };
    assert_eq!(watch.after(1), [3]);
}

/// Six regions on three stores, led by the stores in `led_by`.
struct Cluster {
    planner: Planner,
    led_by: Vec<u64>,
    now_ms: u64,
    transfers: usize,
}

impl Cluster {
    fn new() -> Self {
        let mut planner = Planner::new(PlannerConfig::default(), Vec::new()).expect("a sound configuration");
        planner.feed_ids(1_000, 100);
        (1..=3).for_each(|id| planner.map_mut().put_store(StoreId(id), BTreeMap::new(), 1.0));
        let mut cluster = Self { planner, led_by: vec![1, 1, 2, 2, 3, 3], now_ms: 1_000_000, transfers: 0 };
        (0..6).for_each(|at| cluster.report(at));
        cluster
    }

    fn report(&mut self, at: usize) {
        let id = at as u64 + 1;
        let key = |at: usize| if at.is_multiple_of(6) { Bytes::new() } else { Bytes::from(at.to_string()) };
        let peers = (1..=3).map(|store| Peer::voter(id * 10 + store, store)).collect();
        let epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
        let region = Region { id, start: key(at), end: key(at + 1), epoch, peers };
        let leader = PeerId(id * 10 + self.led_by[at]);
        let order =
            self.planner.on_region_report(ReportedRegion { region, leader, ..ReportedRegion::default() }, self.now_ms);
        assert_eq!(order, None, "a transfer is one step");
    }

    /// Carries out the schedulers' orders for this many seconds, with this figure for the second store's disk.
    fn run(&mut self, seconds: u64, sync_ms: u32) {
        self.planner.map_mut().store_mut(StoreId(2)).pace = disk(sync_ms);
        for _ in 0..seconds {
            self.now_ms += 1_000;
            for order in self.planner.tick(self.now_ms) {
                let OperatorStep::TransferLeader { store } = order.step else { panic!("{order:?}") };
                let at = order.region.id as usize - 1;
                self.led_by[at] = store.0;
                self.transfers += 1;
                self.report(at);
            }
        }
    }

    fn leaders(&self) -> [usize; 3] {
        [1, 2, 3].map(|store| self.led_by.iter().filter(|leader| **leader == store).count())
    }
}

#[test]
fn leaders_leave_a_slow_store_within_seconds_and_come_back_once() {
    let mut cluster = Cluster::new();
    cluster.run(100, 2);
    assert_eq!((cluster.leaders(), cluster.transfers), ([2, 2, 2], 0));
    cluster.run(5, 200);
    assert_eq!((cluster.leaders(), cluster.transfers), ([3, 0, 3], 2));
    cluster.run(600, 200);
    cluster.run(59, 2);
    assert_eq!(cluster.transfers, 2, "no leader comes back before the store has been healthy for a while");
    cluster.run(30, 2);
    assert_eq!((cluster.leaders(), cluster.transfers), ([2, 2, 2], 4));
}

#[test]
fn the_scheduler_says_that_a_slow_store_still_leads_regions_that_rest() {
    let mut cluster = Cluster::new();
    for id in [3, 4] {
        cluster.planner.map_mut().on_operator_failed(RegionId(id), SchedulerKind::Slow, 60_000, cluster.now_ms);
    }
    cluster.run(5, 200);
    let proposal = cluster.planner.propose(SchedulerKind::Slow, cluster.now_ms);
    assert!(proposal.message.contains("on most stores, but still leads 2 regions"), "{proposal:?}");
    assert!(!proposal.has_work(), "`rebalance --wait` would wait for the end of the rest");
}

#[test]
fn who_pauses_the_scheduler_has_slow_stores_lead_like_others() {
    let mut cluster = Cluster::new();
    cluster.planner.pause(SchedulerKind::Slow);
    cluster.run(100, 200);
    assert_eq!((cluster.leaders(), cluster.transfers), ([2, 2, 2], 0));
    cluster.planner.resume(SchedulerKind::Slow);
    cluster.run(5, 200);
    assert_eq!(cluster.leaders(), [3, 0, 3]);
    cluster.planner.pause(SchedulerKind::Slow);
    cluster.run(30, 200);
    assert_eq!(cluster.leaders(), [2, 2, 2]);
}

#[test]
fn a_saturated_store_is_slow_only_if_others_have_time_for_its_leaders() {
    for (others_percent, late_ms, is_slow) in [(55, 220, false), (10, 220, true), (55, 2_000, true)] {
        let mut watch = Watch::new(6);
        watch.says(1, StorePace { late_ms, busy_percent: 100, ..WELL });
        (2..=3).for_each(|id| watch.says(id, StorePace { busy_percent: others_percent, ..WELL }));
        assert_eq!(watch.after(10) == [1], is_slow, "{others_percent} %, {late_ms} ms");
    }
}

#[test]
fn load_does_not_excuse_a_slow_disk() {
    let mut watch = Watch::new(3);
    (2..=3).for_each(|id| watch.says(id, StorePace { busy_percent: 90, ..WELL }));
    watch.says(1, StorePace { busy_percent: 90, round_trip_ms: 80, ..disk(300) });
    assert!(watch.after(10).is_empty());
    watch.says(1, StorePace { busy_percent: 90, ..disk(300) });
    assert_eq!(watch.after(10), [1]);
}

#[test]
fn the_wait_for_a_cpu_is_ruled_out_before_a_disk_or_a_network_is_blamed() {
    use LatencyKind::{Disk, Network, Processor};
    let pace = |[sync_ms, late_ms, round_trip_ms, wake_ms]: [u32; 4]| StorePace {
        sync_ms,
        late_ms,
        round_trip_ms,
        wake_ms,
        ..WELL
    };
    for (case, own, others, cause) in [
        ("slower, but quick", [90, 90, 140, 0], WELL, None),
        ("a network", [2, 5, 300, 10], WELL, Some(Network)),
        ("late workers", [2, 5, 300, 80], WELL, Some(Processor)),
        ("late workers at the other ends", [2, 5, 300, 0], pace([2, 0, 1, 80]), Some(Processor)),
        ("starved, without late workers", [2, 200, 400, 0], WELL, Some(Processor)),
        ("a sync that waits for a CPU", [120, 90, 90, 70], WELL, Some(Processor)),
        ("a disk that holds up the raft thread", [300, 500, 1, 0], WELL, Some(Disk)),
        ("a disk among distant sites", [120, 0, 400, 0], pace([2, 0, 400, 0]), Some(Disk)),
    ] {
        let mut watch = Watch::new(3);
        [(1, others), (2, pace(own)), (3, others)].into_iter().for_each(|(id, pace)| watch.says(id, pace));
        let suspect = suspects(&watch.map).into_iter().find(|(id, _)| *id == StoreId(2)).map(|(_, slowness)| slowness);
        assert_eq!(suspect.map(|slowness| slowness.cause), cause, "{case}");
        watch.after(3);
        assert_eq!(watch.judge.check(&watch.map, watch.now_ms).get(&StoreId(2)).copied(), suspect, "{case}");
    }
}

#[test]
fn slow_round_trips_between_saturated_machines_may_be_cpu() {
    for (own, others, advice) in [
        (50, 50, "check its network"),
        (100, 50, "check for CPU contention, then its network"),
        (50, 100, "check for CPU contention, then its network"),
    ] {
        let mut watch = Watch::new(3);
        [1, 3].into_iter().for_each(|id| watch.says(id, StorePace { machine_percent: others, ..WELL }));
        watch.says(2, StorePace { round_trip_ms: 238, machine_percent: own, ..WELL });
        let (_, slowness) = suspects(&watch.map)[0];
        assert!(slowness.to_string().ends_with(advice), "{slowness}");
        assert_eq!(slowness.figure().contains("238 ms while CPUs are saturated"), own != others, "{slowness}");
    }
}

#[test]
fn the_only_store_is_a_suspect_while_it_is_slow_and_heard() {
    let mut watch = Watch::new(1);
    watch.says(1, disk(300));
    assert!(watch.after(10).is_empty());
    assert_eq!(suspects(&watch.map)[0].1.figure(), "a raft log sync takes 300 ms");
    watch.map.store_mut(StoreId(1)).unresponsive_ms = 4_000;
    assert!(suspects(&watch.map).is_empty());
}

#[test]
fn an_eviction_waits_for_a_raft_snapshot() {
    let mut cluster = Cluster::new();
    let reported = cluster.planner.map().region(RegionId(3)).expect("it is known").reported.clone();
    cluster
        .planner
        .map_mut()
        .on_leader_report(ReportedRegion { copying: true, catching_up: vec![PeerId(33)], ..reported }, cluster.now_ms);
    cluster.run(5, 200);
    assert_eq!((cluster.led_by[2], cluster.leaders()[1]), (2, 1));
    cluster.report(2);
    cluster.run(5, 200);
    assert_eq!(cluster.leaders()[1], 0);
}
