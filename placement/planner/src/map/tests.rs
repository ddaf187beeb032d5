//! The region map, report by report.

use braid_control::pb::RegionState;
use braid_proto::pb::{Peer, RegionEpoch, RegionReport};
use bytes::Bytes;

use super::*;

mod histories;
mod sums;

fn region(id: u64, start: &'static str, end: &'static str, version: u64) -> Region {
    let peer = |store_id| Peer::voter(id * 10 + store_id, store_id);
    Region {
        id,
        start: start.into(),
        end: end.into(),
        epoch: Some(RegionEpoch { conf_ver: 1, version }),
        peers: vec![peer(1), peer(2)],
    }
}

/// A report of a region that is led by the peer on s2.
fn report(id: u64, start: &'static str, end: &'static str, version: u64, term: u64) -> ReportedRegion {
    let region = region(id, start, end, version);
    ReportedRegion { leader: PeerId(id * 10 + 2), region, term, keys: 7, ..Default::default() }
}

fn begun_with(regions: impl IntoIterator<Item = Region>) -> RegionMap {
    let mut map = RegionMap::default();
    regions.into_iter().for_each(|region| map.begin_with(region));
    map
}

/// Gives the map a report. Returns whether it was news.
fn take(map: &mut RegionMap, reported: ReportedRegion) -> bool {
    map.on_leader_report(reported, 0).is_some()
}

fn leader_store(map: &RegionMap, region: u64) -> Option<StoreId> {
    map.get(RegionId(region)).map(RegionView::leader_store)
}

/// Routes as text, such as `r1 [a, c)`.
fn routes(map: &RegionMap, key: &str, limit: usize) -> Vec<String> {
    let text = |region: &Region| {
        let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
        format!("{} [{}, {})", region.region_id(), text(&region.start), text(&region.end))
    };
    map.routes(key.as_bytes(), limit).iter().filter_map(|route| route.region.as_ref().map(text)).collect()
}

#[test]
fn a_split_replaces_the_parents_range_whoever_reports_first_and_leaves_no_hole() {
    for child_first in [true, false] {
        let mut map = RegionMap::default();
        assert!(take(&mut map, report(1, "", "", 1, 5)));
        let (left, right) = (report(1, "", "m", 2, 5), report(2, "m", "", 2, 6));
        let (first, second) = if child_first { (right, left) } else { (left, right) };
        assert!(take(&mut map, first));
        if child_first {
            assert_eq!(routes(&map, "", 10), ["r1 [, m)", "r2 [m, )"], "what is left of the parent stays");
        }
        let is_cut = |map: &RegionMap| map.region(RegionId(1)).is_some_and(|left| left.cut);
        assert_eq!(is_cut(&map), child_first);
        assert!(take(&mut map, second));
        assert!(!is_cut(&map));
        assert_eq!(routes(&map, "", 10), ["r1 [, m)", "r2 [m, )"]);
        assert!(!take(&mut map, report(1, "", "", 1, 9)), "an old leader of the parent");
        assert_eq!(routes(&map, "z", 10), ["r2 [m, )"]);
    }
}

#[test]
fn a_region_that_moves_lacks_nothing_and_one_with_a_silent_or_lagging_voter_does() {
    let mut map = RegionMap::default();
    (1..=3).for_each(|store| map.put_store(StoreId(store), BTreeMap::new(), 1.0));
    assert!(take(&mut map, report(1, "", "", 1, 5)));
    assert_eq!((map.under_replicated(2, 0), map.under_replicated(3, 0)), (0, 1), "it has two voters");

    let mut moves = report(1, "", "", 1, 5);
    moves.region.epoch = Some(RegionEpoch { conf_ver: 2, version: 1 });
    moves.region.peers.push(Peer::learner(13, 3));
    moves.catching_up = vec![PeerId(13)];
    assert!(take(&mut map, moves.clone()));
    assert_eq!((map.index().unhealthy.len(), map.under_replicated(2, LAGS_LONG_MS)), (1, 0));

    let lags = ReportedRegion { catching_up: vec![PeerId(11)], term: 6, ..moves.clone() };
    assert!(take(&mut map, lags));
    assert_eq!((map.under_replicated(2, LAGS_LONG_MS - 1), map.under_replicated(2, LAGS_LONG_MS)), (0, 1));

    assert!(take(&mut map, ReportedRegion { term: 7, ..moves.clone() }));
    map.store_mut(StoreId(2)).state = StoreAvailability::Disconnected { since_ms: 0 };
    assert_eq!(map.under_replicated(2, 0), 1, "nobody else has reported that its leader is silent");
    map.store_mut(StoreId(2)).state = StoreAvailability::Up;
    assert!(take(&mut map, ReportedRegion { term: 8, down: vec![PeerId(11)], ..moves }));
    assert_eq!(map.under_replicated(2, 0), 1);
}

#[test]
fn a_region_lacks_no_replica_for_which_there_is_no_store() {
    let mut map = RegionMap::default();
    (1..=2).for_each(|store| map.put_store(StoreId(store), BTreeMap::new(), 1.0));
    assert!(take(&mut map, report(1, "", "", 1, 5)));
    assert_eq!(map.under_replicated(3, 0), 0, "it is on both stores");
    map.put_store(StoreId(3), BTreeMap::new(), 1.0);
    assert_eq!(map.under_replicated(3, 0), 1);
    map.store_mut(StoreId(3)).state = StoreAvailability::Removed;
    assert_eq!(map.under_replicated(3, 0), 0);
    map.store_mut(StoreId(2)).state = StoreAvailability::Removed;
    assert_eq!(map.under_replicated(3, 0), 1, "it has lost one of its voters");
}

#[test]
fn a_frozen_region_is_found_after_a_while_whatever_else_is_reported_of_it() {
    let mut map = RegionMap::default();
    let mut frozen = |version, frozen, now_ms| {
        map.on_leader_report(ReportedRegion { frozen, ..report(1, "", "", version, 5) }, now_ms);
        map.frozen(30, now_ms).map(RegionView::id).collect::<Vec<_>>()
    };
    assert_eq!(frozen(1, Some(false), 100), []);
    assert_eq!(frozen(2, Some(true), 200), []);
    assert_eq!(frozen(2, Some(true), 229), []);
    assert_eq!(frozen(2, Some(true), 230), [RegionId(1)]);
    assert_eq!(frozen(3, Some(false), 300), []);
    assert_eq!(frozen(4, Some(true), 400), [], "another merge");
}

#[test]
fn a_region_whose_leaders_do_not_last_is_noticed() {
    let mut map = RegionMap::default();
    let mut is_constant = |term, now_ms| {
        assert!(map.on_leader_report(report(1, "", "", 1, term), now_ms).is_some());
        map.region(RegionId(1)).expect("reported").leader_churn.is_constant(now_ms)
    };
    let every = |pause_ms: u64, first: u64| (0..6).map(move |n| (first + n, 1_000_000 * first + pause_ms * n));
    let slow: Vec<bool> = every(20_000, 3).map(|(term, now_ms)| is_constant(term, now_ms)).collect();
    assert_eq!(slow, [false; 6]);
    let fast: Vec<bool> = every(4_000, 10).map(|(term, now_ms)| is_constant(term, now_ms)).collect();
    assert_eq!(fast, [false, false, false, false, true, true]);
    assert!(is_constant(15, 10_034_000), "the last one has not lasted long");
    assert!(!is_constant(15, 10_035_000));
}

#[test]
fn a_region_is_as_busy_as_before_until_its_new_leader_has_counted() {
    let mut map = RegionMap::default();
    let reported = |term, ops, uncounted| {
        let load = ReportedLoad { ops, written: 10 * ops };
        ReportedRegion { load, uncounted, ..report(1, "", "", 1, term) }
    };
    for (reported, ops) in [(reported(5, 900, false), 900), (reported(6, 0, true), 900), (reported(6, 0, false), 0)] {
        assert!(take(&mut map, reported));
        let load = map.region(RegionId(1)).expect("reported").reported.load;
        assert_eq!((load, map.index().ops), (ReportedLoad { ops, written: 10 * ops }, ops));
    }
}

#[test]
fn what_is_left_of_an_older_region_lies_before_or_after_the_newer_one() {
    let mut map = RegionMap::default();
    take(&mut map, report(1, "b", "y", 1, 1));
    take(&mut map, report(2, "p", "y", 2, 1));
    assert_eq!(routes(&map, "b", 10), ["r1 [b, p)", "r2 [p, y)"]);
    take(&mut map, report(3, "b", "e", 3, 1));
    assert_eq!(routes(&map, "b", 10), ["r3 [b, e)", "r1 [e, p)", "r2 [p, y)"]);
    take(&mut map, report(4, "g", "h", 4, 1));
    assert_eq!(routes(&map, "b", 10), ["r3 [b, e)", "r1 [e, g)", "r4 [g, h)"], "[h, p) waits for its region's report");
    take(&mut map, report(5, "a", "z", 9, 1));
    assert_eq!(routes(&map, "b", 10), ["r5 [a, z)"]);
    assert_eq!(map.region_count(), 1);
}

#[test]
fn older_terms_and_epochs_are_refused() {
    let mut map = RegionMap::default();
    take(&mut map, report(1, "a", "c", 3, 7));
    assert!(!take(&mut map, report(1, "a", "c", 3, 6)));
    assert!(!take(&mut map, report(1, "a", "z", 2, 9)));
    assert!(!take(&mut map, report(2, "b", "z", 3, 9)), "an equal version cannot overlap");
    assert!(take(&mut map, report(1, "a", "c", 3, 7)), "the same again changes nothing");
    assert_eq!(ReportedRegion::of(RegionReport::default()), None, "a report without a region");
    assert!(!take(&mut map, report(4, "x", "w", 9, 9)), "a region without keys");
    assert_eq!(map.region_count(), 1);
}

#[test]
fn routes_begin_with_the_region_that_holds_the_key_and_end_at_a_hole() {
    let mut map = RegionMap::default();
    for (id, start, end) in [(1, "a", "c"), (2, "c", "f"), (3, "h", "")] {
        take(&mut map, report(id, start, end, 1, 1));
    }
    assert_eq!(routes(&map, "b", 9), ["r1 [a, c)", "r2 [c, f)"]);
    assert_eq!(routes(&map, "b", 1), ["r1 [a, c)"]);
    assert!(routes(&map, "g", 9).is_empty(), "nobody has reported [f, h)");
    assert!(routes(&map, "", 9).is_empty());
    assert_eq!(map.at(b"zz").map(RegionView::id), Some(RegionId(3)));
    assert_eq!(map.routes(b"d", 1)[0].leader_store, 2);
}

/// Otherwise the response would be too large, and nobody could find these regions.
#[test]
fn a_list_of_routes_has_few_very_long_keys() {
    let mut map = RegionMap::default();
    let [first, second]: [&'static str; 2] = [1, 2].map(|n| &*format!("{}{n}", "k".repeat(3 << 20)).leak());
    for (id, start, end) in [(1, "", first), (2, first, second), (3, second, "")] {
        take(&mut map, report(id, start, end, 1, 1));
    }
    assert_eq!(map.routes(b"", 9).len(), 2);
    assert_eq!(map.routes(second.as_bytes(), 9).len(), 1, "the next request gets the rest");
}

#[test]
fn lists_hold_what_shares_keys_with_the_range() {
    let mut map = RegionMap::default();
    for (id, start, end) in [(1, "a", "c"), (2, "c", "f"), (3, "h", "")] {
        take(&mut map, report(id, start, end, 1, 1));
    }
    let states = |start: &'static str, end: &'static str| -> Vec<RegionState> {
        map.overlapping(&KeyRange { start: start.into(), end: end.into() }).map(RegionView::state).collect()
    };
    let list = |start, end| -> Vec<u64> {
        let regions = states(start, end).into_iter().filter_map(|state| state.report?.region);
        regions.map(|region| region.id).collect()
    };
    assert_eq!(list("", ""), [1, 2, 3]);
    assert_eq!(list("b", "d"), [1, 2]);
    assert_eq!(list("c", "d"), [2]);
    assert_eq!(list("f", "h"), [0; 0]);
    assert_eq!(list("", "a"), [0; 0]);
    assert_eq!(list("g", ""), [3]);
    let state = &states("a", "b")[0];
    assert_eq!((state.leader_store, state.report.as_ref().map(|report| report.approximate_keys)), (2, Some(7)));
}

#[test]
fn the_first_regions_stand_in_until_leaders_report() {
    let mut map = begun_with([region(1, "", "m", 1), region(2, "m", "", 1)]);
    assert_eq!(map.index().leaderless.len(), 2);
    assert_eq!(map.routes(b"a", 1)[0].leader_store, 0);
    take(&mut map, report(3, "g", "m", 2, 1));
    assert_eq!(routes(&map, "", 9), ["r1 [, g)", "r3 [g, m)", "r2 [m, )"]);
    take(&mut map, report(1, "", "g", 2, 4));
    assert_eq!(map.index().leaderless.len(), 1);
}

#[test]
fn refusals_teach_regions_and_leaders() {
    let mut map = RegionMap::default();
    take(&mut map, report(1, "", "", 1, 5));
    assert!(map.learn(region(1, "", "m", 2), 0).is_some());
    assert!(map.learn(region(2, "m", "", 2), 0).is_some());
    assert_eq!(leader_store(&map, 1), Some(StoreId(2)), "the leader stays");
    assert_eq!(leader_store(&map, 2), Some(StoreId::INVALID));
    map.learn_leader(RegionId(2), PeerId(21), 0);
    assert_eq!(leader_store(&map, 2), Some(StoreId(1)));
    assert!(map.learn(region(1, "", "", 1), 0).is_none());
    assert!(map.learn(region(1, "", "m", 2), 0).is_none(), "nothing new");
    assert!(take(&mut map, report(2, "m", "", 2, 1)), "a report is better than a hint");
}

#[test]
fn a_store_that_said_everything_leads_nothing_else() {
    let mut map = RegionMap::default();
    take(&mut map, report(1, "", "m", 1, 5));
    take(&mut map, report(2, "m", "", 1, 5));
    map.leads_only(StoreId(2), &BTreeSet::from([RegionId(2)]), 0);
    map.leads_only(StoreId(1), &BTreeSet::new(), 0);
    assert_eq!(leader_store(&map, 1), Some(StoreId::INVALID));
    assert_eq!(leader_store(&map, 2), Some(StoreId(2)));
}

#[test]
fn a_store_that_says_in_parts_what_it_leads_loses_only_what_none_of_them_names() {
    let mut map = RegionMap::default();
    for (id, start, end) in [(1, "a", "c"), (2, "c", "f"), (3, "f", "h")] {
        take(&mut map, report(id, start, end, 1, 5));
    }
    let beat = |part, full, more, leaders| StoreHeartbeatRequest {
        store_id: 2,
        part,
        full,
        more,
        leaders,
        ..StoreHeartbeatRequest::default()
    };
    let named = RegionReport { region: Some(region(1, "a", "c", 1)), ..RegionReport::default() };
    let (mut first, mut last) = (beat(0, true, true, vec![named]), beat(1, false, false, vec![]));
    map.begin_heartbeat(&mut first, 0);
    assert!(!first.full && map.index().leaderless.is_empty());
    map.begin_heartbeat(&mut last, 0);
    assert!(last.full, "now the report is complete");
    assert_eq!(map.leads_only(StoreId(2), &BTreeSet::from([RegionId(3)]), 0), [RegionId(2)]);
}

#[test]
fn a_leader_that_is_none_any_more_is_forgotten_unless_another_one_has_reported() {
    let mut map = RegionMap::default();
    take(&mut map, report(1, "", "m", 1, 5));
    take(&mut map, report(2, "m", "", 1, 5));
    map.learn_leader(RegionId(2), PeerId(21), 0);
    let leaderless = vec![1, 2, 99];
    map.begin_heartbeat(&mut StoreHeartbeatRequest { store_id: 2, leaderless, ..StoreHeartbeatRequest::default() }, 0);
    assert_eq!(map.index().leaderless.iter().copied().collect::<Vec<_>>(), [RegionId(1)]);
}

#[test]
fn a_region_whose_leader_is_silent_has_none_until_another_one_is_known() {
    let mut map = RegionMap::default();
    take(&mut map, report(1, "", "m", 1, 5));
    take(&mut map, report(2, "m", "", 1, 5));
    map.put_store(StoreId(2), BTreeMap::new(), 1.0);
    let leaderless = |map: &RegionMap| map.leaderless().collect::<BTreeSet<_>>();
    map.learn_leader(RegionId(2), PeerId::INVALID, 0);
    assert_eq!(leaderless(&map), BTreeSet::from([RegionId(2)]));
    map.store_mut(StoreId(2)).state = StoreAvailability::Disconnected { since_ms: 0 };
    assert_eq!(leaderless(&map), BTreeSet::from([RegionId(1), RegionId(2)]));
    map.learn_leader(RegionId(1), PeerId(11), 0);
    assert_eq!(leaderless(&map), BTreeSet::from([RegionId(2)]));
}

fn lonely(region_id: u64, peer_id: u64, conf_ver: u64) -> StalePeer {
    StalePeer { region_id, peer_id, epoch: Some(RegionEpoch { conf_ver, version: 1 }), ..StalePeer::default() }
}

#[test]
fn a_peer_is_gone_only_if_a_member_has_said_so_in_this_leaders_time() {
    let mut map = begun_with([region(1, "", "m", 1), region(2, "m", "", 1)]);
    assert_eq!(map.prove_gone(&lonely(1, 99, 0)), None, "the cluster's first regions prove nothing");
    let mut changed = report(1, "", "m", 1, 5);
    changed.region.epoch = Some(RegionEpoch { conf_ver: 4, version: 1 });
    let (now, member) = (changed.region.clone(), changed.region.peers[0].id);
    assert!(take(&mut map, changed));
    assert_eq!(map.prove_gone(&lonely(1, 99, 3)), Some(StalePeer { now: Some(now), ..lonely(1, 99, 3) }));
    assert!(map.prove_gone(&lonely(1, 99, 0)).is_some());
    assert_eq!(map.prove_gone(&lonely(1, 99, 4)), None, "it may know more than this leader");
    assert_eq!(map.prove_gone(&lonely(1, member, 0)), None, "it is a member");
    assert_eq!(map.prove_gone(&lonely(3, 99, 0)), None, "nothing is known of that region");
}

#[test]
fn covered_region_is_not_merged_until_reported() {
    // r1 has absorbed its left neighbour, and was then split at its old first key. It has not reported since: other regions have its old
    // keys.
    let mut map = begun_with([region(9, "", "m", 1), region(1, "m", "", 1)]);
    take(&mut map, report(3, "m", "", 4, 5));
    assert_eq!(map.get(RegionId(1)).map(RegionView::id), None, "nobody has reported where it is");
    assert_eq!(map.prove_gone(&lonely(1, 11, 0)), None);
    map.suspect_merged(&lonely(1, 11, 0), 7);
    assert_eq!(map.suspected_merged(7), [RegionId(1)]);

    // Its last replica reports it. So it has not disappeared, and r9 has no keys left.
    let left =
        LeaderlessReplica { region: Some(region(1, "", "m", 4)), peer_id: 11, last_index: 70, ..Default::default() };
    assert_eq!(map.on_leaderless_replica(left, 8), Some(vec![RegionId(9)]));
    assert_eq!((routes(&map, "", 9).len(), map.leaderless().collect::<Vec<_>>()), (2, vec![RegionId(1)]));
    assert_eq!(map.prove_gone(&lonely(1, 11, 0)), None);

    // r9 was merged into r1, and a replica of r1 says so.
    assert!(map.on_merged(RegionId(9), RegionId(1)));
    let proven = map.prove_gone(&lonely(9, 91, 50)).expect("its target has said so");
    assert_eq!((proven.taken_in_by, proven.is_proven_gone()), (1, true));
    assert!(!take(&mut map, report(9, "", "m", 9, 9)), "leftover replicas of it prove nothing");
}

#[test]
fn map_is_complete_only_when_leaders_report_all_keys() {
    let mut map = begun_with([region(1, "", "m", 1), region(2, "m", "", 1)]);
    let unknown = |map: &RegionMap| map.complete_map().map(|_| ()).map_err(|gaps| gaps.to_string());
    assert_eq!(unknown(&RegionMap::default()), Err("all keys".to_owned()));
    assert_eq!(map.complete_map().unwrap_err().count, 2);
    take(&mut map, report(1, "", "m", 1, 5));
    assert_eq!(
        map.complete_map().unwrap_err().first,
        [UnreportedRange { start: "m".into(), end: "".into(), region: Some(RegionId(2)) }]
    );
    take(&mut map, report(2, "m", "", 1, 5));
    assert!(
        map.complete_map().is_ok_and(|whole| whole.is_store_unused(StoreId(3)) && !whole.is_store_unused(StoreId(1)))
    );
    map.set_goal(RegionId(1), Some(TargetPlacement { stores: vec![StoreId(2), StoreId(3)], leader: None }));
    assert!(map.complete_map().is_ok_and(|whole| !whole.is_store_unused(StoreId(3))), "a replica is on its way there");

    // A new region in the middle of another one leaves a part of that one unknown.
    take(&mut map, report(3, "p", "q", 2, 5));
    assert_eq!(map.gaps(|_| false).map(|gaps| (gaps.count, gaps.first[0].start.clone())), Some((1, "q".into())));
    assert_eq!(map.complete_map().unwrap_err().count, 2);
    take(&mut map, report(4, "q", "", 2, 5));
    take(&mut map, report(2, "m", "p", 2, 5));
    assert_eq!(unknown(&map), Ok(()));
    // A replica knows more than the last report of a leader that is gone.
    let newer = LeaderlessReplica { region: Some(region(2, "m", "p", 3)), ..LeaderlessReplica::default() };
    map.on_leaderless_replica(newer.clone(), 0);
    assert_eq!(map.complete_map().unwrap_err().count, 1);
    take(&mut map, report(2, "m", "p", 3, 6));
    map.on_leaderless_replica(newer, 0);
    assert_eq!(unknown(&map), Ok(()), "it is merely cut off from its leader");
}

#[test]
fn the_halves_of_a_region_count_half_until_they_are_reported() {
    for (is_reported, bytes) in [(false, 40), (true, 30)] {
        let mut map = RegionMap::default();
        take(&mut map, ReportedRegion { bytes: 80, ..report(1, "", "", 1, 5) });
        if is_reported {
            take(&mut map, ReportedRegion { bytes: 30, ..report(1, "", "m", 2, 5) });
        }
        map.learn_split(region(1, "", "m", 2), region(2, "m", "", 2), 0);
        for half in [1, 2].map(|id| map.region(RegionId(id)).expect("it counts")) {
            assert_eq!((half.leader_store(), half.reported.bytes), (StoreId(2), bytes));
        }
    }
}

#[test]
fn who_lags_does_so_since_it_was_said_first() {
    let mut map = RegionMap::default();
    let mut set = |id: u64, lagging: &[u64], now_ms| {
        let range = if id == 7 { ("a", "b") } else { ("b", "c") };
        let catching_up = lagging.iter().copied().map(PeerId).collect();
        map.on_leader_report(ReportedRegion { catching_up, ..report(id, range.0, range.1, 1, 1) }, now_ms);
        let long = |duration_ms_min, now_ms| -> Vec<(u64, u64)> {
            map.lagging(duration_ms_min, now_ms).map(|(_, peer, lasts)| (peer.0, lasts)).collect()
        };
        [long(60, 59), long(60, 60), long(0, 31), long(60, 70)]
    };
    set(7, &[71, 72], 0);
    set(8, &[81], 0);
    let [before, long, all, _] = set(7, &[72, 73], 30);
    assert_eq!(before, []);
    assert_eq!(long, [(72, 60), (81, 60)]);
    assert_eq!(all, [(72, 31), (73, 1), (81, 31)]);
    set(7, &[], 61);
    assert_eq!(set(7, &[72], 62)[3], [(81, 70)], "it had caught up in between");
}
