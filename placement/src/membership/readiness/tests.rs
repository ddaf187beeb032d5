//! What counts as missing data, region by region.

use std::collections::BTreeMap;

use braid_control::pb::AdmitStore;
use braid_control::pb::placement_command::Op;
use braid_planner::{ReportedRegion, TargetPlacement};
use braid_proto::pb::{Peer, Region, RegionEpoch, StoreHeartbeatRequest};

use super::*;

/// A map of stores 1 to `stores`, and one region, r7, with keys and these peers: voters, and learners as negative store ids. The first one
/// leads. The id of each peer is that of its store plus 70.
fn map(stores: u64, peers: &[i64], change: impl FnOnce(&mut ReportedRegion)) -> RegionMap {
    let mut map = RegionMap::new(Vec::new());
    (1..=stores).for_each(|id| map.put_store(StoreId(id), BTreeMap::new(), 1.0));
    let peer = |store: &i64| match *store > 0 {
        true => Peer::voter(70 + store.unsigned_abs(), store.unsigned_abs()),
        false => Peer::learner(70 + store.unsigned_abs(), store.unsigned_abs()),
    };
    let region = Region {
        id: 7,
        epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers: peers.iter().map(peer).collect(),
        ..Region::default()
    };
    let mut reported =
        ReportedRegion { leader: PeerId(region.peers[0].id), region, keys: 5, ..ReportedRegion::default() };
    change(&mut reported);
    map.on_leader_report(reported, 0);
    map
}

/// The stores that lack something. `lost`: a store that has lost its disk, and the one that replaces it.
fn lacking(map: &RegionMap, lost: Option<(u64, u64)>) -> Vec<u64> {
    let ids = map.stores().map(|store| store.id.0).filter(|id| Some(*id) != lost.map(|(old, _)| old));
    let lacks = |id: &u64| {
        let lost = lost.filter(|(_, new)| new == id).map(|(old, _)| StoreId(old)).into_iter().collect();
        missing_data(map, &PlannerConfig::default(), &ServerStores { own: vec![StoreId(*id)], lost }, false).is_some()
    };
    ids.filter(lacks).collect()
}

fn as_it_is(_: &mut ReportedRegion) {}

#[test]
fn a_server_lacks_what_it_has_lost_and_no_other_does() {
    let lost = map(4, &[1, 2, 3], |reported| reported.down = vec![PeerId(73)]);
    assert_eq!(lacking(&lost, Some((3, 4))), [4]);
    assert_eq!(lacking(&lost, None), [3], "no other store has replaced it");
    assert_eq!(lacking(&map(4, &[1, 2, -4], as_it_is), Some((3, 4))), [4], "its new replica is being added");
    assert_eq!(lacking(&map(4, &[1, 2, 4], as_it_is), Some((3, 4))), [0; 0]);
}

#[test]
fn a_replica_that_lacks_data_counts_and_one_that_moves_for_balance_does_not() {
    let behind = |reported: &mut ReportedRegion| reported.catching_up = vec![PeerId(72)];
    assert_eq!(lacking(&map(3, &[1, 2, 3], behind), None), [2]);
    let empty = |reported: &mut ReportedRegion| (reported.catching_up, reported.keys) = (vec![PeerId(72)], 0);
    assert_eq!(lacking(&map(3, &[1, 2, 3], empty), None), [0; 0], "there is no data to lack");
    assert_eq!(lacking(&map(4, &[1, 2, 3, -4], as_it_is), None), [0; 0]);
    let mut leaderless = map(3, &[1, 2, 3], behind);
    leaderless.store_mut(StoreId(1)).state = braid_planner::StoreAvailability::Down { since_ms: 0 };
    assert_eq!(lacking(&leaderless, None), [0; 0], "without a leader it is not known how far it is");
}

#[test]
fn only_a_new_server_waits_for_a_replica_that_replaces_that_of_another_store() {
    let rebuilding = map(4, &[1, 2, 3, -4], |reported| reported.down = vec![PeerId(73)]);
    let stores = ServerStores { own: vec![StoreId(4)], lost: Vec::new() };
    let lacks = |is_new| missing_data(&rebuilding, &PlannerConfig::default(), &stores, is_new).is_some();
    assert_eq!((lacks(true), lacks(false)), (true, false));
}

#[test]
fn a_region_with_too_few_voters_is_waited_for_where_it_goes() {
    assert_eq!(lacking(&map(3, &[1, 2], as_it_is), None), [3], "no other store is left");
    let mut open = map(4, &[1, 2], as_it_is);
    assert_eq!(lacking(&open, None), [0; 0], "either of two may get it");
    open.set_goal(RegionId(7), Some(TargetPlacement { stores: [1, 2, 4].map(StoreId).to_vec(), leader: None }));
    assert_eq!(lacking(&open, None), [4]);
    let mut late = map(3, &[1, 2], as_it_is);
    late.store_mut(StoreId(3)).unresponsive_ms = 4_000;
    assert_eq!(lacking(&late, None), [3], "a late heartbeat does not matter");
    let full = |peers: &[i64], store| {
        let mut map = map(4, peers, as_it_is);
        map.set_space(StoreId(store), 100, 1);
        map
    };
    assert_eq!(lacking(&full(&[1, 2], 3), None), [4], "the other one has space");
    let mut none = full(&[1, 2], 3);
    none.store_mut(StoreId(4)).draining = true;
    assert_eq!(lacking(&none, None), [3], "a store without space still lacks its data");
    let mut drained = map(3, &[1, 2], as_it_is);
    drained.store_mut(StoreId(3)).draining = true;
    assert_eq!(lacking(&drained, None), [0; 0], "it should have no replicas");
}

#[test]
fn rebuild_of_a_removed_store_is_awaited_only_if_it_can_finish() {
    let is_awaited = |mut map: RegionMap| {
        map.store_mut(StoreId(3)).removal = StoreRemovalState::Done;
        pending_rebuilds(&map, &PlannerConfig::default()).is_some()
    };
    assert!(is_awaited(map(4, &[1, 2, 3], as_it_is)));
    assert!(!is_awaited(map(5, &[1, 2, 3, 4], as_it_is)), "it has three other voters");
    assert!(!is_awaited(map(3, &[1, 2, 3], as_it_is)), "no store is left");
    assert!(
        !is_awaited(map(4, &[1, 2, 3], |reported| reported.down = vec![PeerId(72), PeerId(73)])),
        "it has no quorum"
    );
}

/// A process that starts with an empty directory and another name is heard before its predecessor counts as unresponsive.
#[test]
fn of_the_stores_at_an_address_only_the_last_one_is_there() {
    let (mut state, begun) = (PlacementState::default(), Instant::now());
    let mut liveness = LivenessTracker::new(begun);
    let names = [("n1", "a:1"), ("n2", "b:1"), ("n2", "c:1"), ("n3", "a:1")];
    for (name, addr) in names {
        let admit = AdmitStore { name: name.to_owned(), peer_addr: addr.to_owned(), ..AdmitStore::default() };
        state.apply(Op::AdmitStore(admit));
    }
    let ids: Vec<StoreId> = state.stores().map(|record| StoreId(record.store.id)).collect();
    let mut beat = |store: usize, ms| {
        let beat = StoreHeartbeatRequest { store_id: ids[store].0, incarnation: 1, ..StoreHeartbeatRequest::default() };
        liveness.on_store_heartbeat(&beat, begun + Duration::from_millis(ms));
    };
    (0..3).for_each(|store| beat(store, 10));
    beat(3, 2_000);
    let of = |addr: &str, ms| {
        let process = ProcessRef { name: "n", peer_urls: &[format!("http://{addr}")] };
        let overview = StoreOverview::of(&state, &liveness, &RegionMap::default(), begun);
        let stores = ServerStores::of(&overview, &state, &process, &liveness, begun + Duration::from_millis(ms));
        (stores.own, stores.lost)
    };
    assert_eq!(of("a:1", 2_000), (vec![ids[3]], vec![ids[0]]));
    assert_eq!(of("b:1", 2_000), (vec![ids[1]], vec![]), "both are up under one name");
    assert_eq!(of("a:1", 60_000), (vec![], vec![ids[0], ids[3]]));
}
