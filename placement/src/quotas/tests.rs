//! What is blocked while regions and their leaders change.

use braid_planner::{Planner, PlannerConfig, ReportedRegion};
use braid_proto::key::user_key;
use braid_proto::pb::{Peer, Region, RegionEpoch, RegionReport};

use super::*;

/// A leader whose only quota is 100 bytes on `/b/`.
struct Leader {
    tracker: QuotaTracker,
    planner: Planner,
    limits: BTreeMap<Bytes, u64>,
    is_filling: bool,
    /// Whether the stores have reclaimed the prefix before they measure it.
    is_reclaimed: bool,
    now: Instant,
}

impl Leader {
    /// Regions 1 and 2 meet within the prefix. Each is led by the store with its id.
    fn new() -> Self {
        let (now, planner) = (Instant::now(), Planner::new(PlannerConfig::default(), Vec::new()).unwrap());
        let (tracker, limits) = (QuotaTracker::new(now), BTreeMap::new());
        let mut leader = Self { tracker, planner, limits, is_filling: false, is_reclaimed: true, now };
        leader.lead(1, (1, 1), 1, "/a".."/b/m");
        leader.lead(2, (1, 1), 2, "/b/m".."/c");
        leader.set_limit(100);
        leader
    }

    fn set_limit(&mut self, limit: u64) -> (u64, State) {
        self.limits.insert("/b/".into(), limit);
        self.update()
    }

    fn lead(&mut self, id: u64, (version, term): (u64, u64), store: u64, keys: std::ops::Range<&str>) {
        let [start, end] = [keys.start, keys.end].map(|key| user_key(key.as_bytes()));
        let peers = (1..=3).map(|store| Peer::voter(10 * id + store, store)).collect();
        let region = Some(Region { id, start, end, epoch: Some(RegionEpoch { conf_ver: 1, version }), peers });
        let report = RegionReport { region, leader_peer: 10 * id + store, term, ..RegionReport::default() };
        self.planner.map_mut().on_leader_report(ReportedRegion::of(report).unwrap(), 1).expect("it is news");
    }

    fn measure(&mut self, region_id: u64, (version, term): (u64, u64), bytes: u64) -> (u64, State) {
        let prefixes_version = self.tracker.prefixes_version;
        let (history_bytes, reclaimed) = (vec![bytes / 10], Vec::from_iter(self.is_reclaimed.then_some(0)));
        let regions =
            vec![RegionQuotaUsage { region_id, version, term, first: 0, bytes: vec![bytes], history_bytes, reclaimed }];
        let usage = Some(QuotaUsage { prefixes_version, checksum: bytes, regions });
        self.tracker.on_store_report(StoreId(1), QuotaReport { prefixes_version, usage, ended_holds: None }, self.now);
        self.update()
    }

    fn update(&mut self) -> (u64, State) {
        self.tracker.update(&self.limits, self.planner.map(), self.is_filling, self.now);
        let quota = self.tracker.quotas().last().expect("a quota");
        (quota.used_bytes, quota.state())
    }
}

#[test]
fn states_end_lower_than_they_begin_unless_the_limit_changes() {
    let mut leader = Leader::new();
    assert_eq!(leader.measure(1, (1, 1), 0), (0, State::Unknown));
    let (ok, nearly_full, blocked) = (State::Ok, State::NearlyFull, State::Blocked);
    let steps = [79, 80, 99, 100, 95, 94, 75, 74, 100].map(|bytes| leader.measure(2, (1, 1), bytes).1);
    assert_eq!(steps, [ok, nearly_full, nearly_full, blocked, blocked, nearly_full, nearly_full, ok, blocked]);
    assert_eq!(leader.set_limit(101), (100, nearly_full));
    leader.measure(2, (1, 1), 0);
    assert_eq!(leader.set_limit(0), (0, blocked));
}

#[test]
fn a_prefix_is_blocked_only_by_reclaimed_measurements_or_from_twice_its_limit() {
    let mut leader = Leader::new();
    leader.is_reclaimed = false;
    leader.measure(1, (1, 1), 50);
    assert_eq!(leader.measure(2, (1, 1), 149), (199, State::NearlyFull));
    assert_eq!((&leader.tracker.at_limit[..], leader.tracker.quotas()[0].history_bytes), (&[0][..], 19));
    leader.is_reclaimed = true;
    assert_eq!(leader.measure(1, (1, 1), 50), (199, State::NearlyFull), "the other store has not finished");
    assert_eq!(leader.measure(2, (1, 1), 30), (80, State::NearlyFull));
    assert!(leader.tracker.at_limit.is_empty());
    leader.is_reclaimed = false;
    assert_eq!(leader.measure(2, (1, 1), 150), (200, State::Blocked));
}

#[test]
fn history_that_a_restore_has_replayed_blocks_nothing() {
    let mut leader = Leader::new();
    (leader.is_reclaimed, leader.is_filling) = (false, true);
    leader.update();
    leader.is_filling = false;
    leader.measure(1, (1, 1), 0);
    assert_eq!(leader.measure(2, (1, 1), 900).1, State::NearlyFull);
    assert_eq!(leader.measure(2, (1, 1), 40).1, State::Ok);
    assert_eq!(leader.measure(2, (1, 1), 900).1, State::Blocked, "clients have written that");
}

#[test]
fn a_region_without_a_measurement_keeps_only_its_own_part_of_the_usage() {
    let mut leader = Leader::new();
    leader.measure(1, (1, 1), 10);
    assert_eq!(leader.measure(2, (1, 1), 100), (110, State::Blocked));
    leader.lead(1, (2, 1), 1, "/b/".."/b/m");
    assert_eq!(leader.measure(2, (1, 1), 5), (15, State::Ok));
}

#[test]
fn leader_changes_splits_and_merges_neither_block_nor_unblock() {
    let mut leader = Leader::new();
    leader.measure(1, (1, 1), 10);
    assert_eq!(leader.measure(2, (1, 1), 60), (70, State::Ok));
    leader.lead(2, (1, 2), 3, "/b/m".."/c");
    assert_eq!(leader.measure(2, (1, 2), 61), (71, State::Ok));
    assert_eq!(leader.measure(2, (1, 1), 99), (71, State::Ok), "from the deposed leader");
    assert_eq!(leader.measure(2, (1, 2), 100), (110, State::Blocked));

    leader.lead(2, (2, 2), 3, "/b/m".."/b/t");
    assert_eq!(leader.measure(2, (2, 2), 50), (110, State::Blocked), "the other half is unknown");
    assert_eq!(leader.measure(3, (2, 1), 45), (110, State::Blocked), "it is not in the map yet");
    leader.lead(3, (2, 1), 3, "/b/t".."/c");
    assert_eq!(leader.update(), (105, State::Blocked));

    leader.lead(1, (3, 1), 1, "/a".."/b/t");
    assert_eq!(leader.measure(1, (3, 1), 20), (65, State::Ok), "the merged region no longer counts");
    leader.now += REPORT_DELAY_MAX;
    leader.measure(1, (3, 1), 20);
    assert_eq!(leader.tracker.regions.len(), 2);
}

#[test]
fn a_new_leader_is_partial_until_it_has_all_measurements_but_not_for_long() {
    let partial = Some(BlockedPrefixes { prefixes: Vec::new(), is_partial: true });
    let mut leader = Leader::new();
    assert_eq!(leader.measure(1, (1, 1), 85).1, State::Unknown, "proxies may still block it");
    assert_eq!(leader.tracker.blocked_prefixes(), partial);
    leader.measure(2, (1, 1), 10);
    assert_eq!(leader.tracker.blocked_prefixes(), None);

    let mut leader = Leader::new();
    leader.now += PARTIAL_MAX;
    leader.update();
    assert_eq!(leader.tracker.blocked_prefixes(), None);

    let report = QuotaReport { prefixes_version: 7, ..QuotaReport::default() };
    let orders = QuotaTracker::new(leader.now).on_store_report(StoreId(1), report, leader.now);
    assert_eq!((orders.prefixes_version, orders.is_partial), (7, true), "it has not read the limits yet");
}

#[test]
fn idle_heartbeats_with_a_thousand_quotas_are_small_and_cause_no_evaluation() {
    let mut leader = Leader::new();
    leader.limits = (0..1_000).map(|id| (format!("/a/{id}/").into(), 100)).collect();
    leader.update();
    let mut beat = |report| {
        let orders = leader.tracker.on_store_report(StoreId(1), report, leader.now);
        leader.update();
        (orders, leader.tracker.evaluations(), leader.tracker.blocked_prefixes())
    };
    let QuotaOrders { prefixes_version, prefixes, .. } = beat(QuotaReport::default()).0;
    assert!(prefixes.len() == 1_000 && prefixes.is_sorted());
    let regions =
        vec![RegionQuotaUsage { region_id: 1, version: 1, term: 1, bytes: vec![1; 1_000], ..Default::default() }];
    let usage = Some(QuotaUsage { prefixes_version, checksum: 9, regions });
    let evaluations = beat(QuotaReport { prefixes_version, usage, ended_holds: None }).1;
    let idle = QuotaOrders { prefixes_version, usage_checksum: 9, ..QuotaOrders::default() };
    assert_eq!(beat(QuotaReport { prefixes_version, ..QuotaReport::default() }), (idle, evaluations, None));
}
