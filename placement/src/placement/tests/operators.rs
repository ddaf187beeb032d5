//! Orders from administrators, with stores that reject them, move regions and lose responses.

use braid_control::pb::admin_server::Admin as _;
use braid_control::pb::{
    AdminSplitRequest, AdminSplitResponse, AdminTransferLeaderRequest, OperatorListRequest, RegionListRequest,
    RegionState, SchedulerSetRequest, StoreListRequest,
};
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{Busy, DiskFull};

use super::*;

/// One member, and three stores whose first regions have leaders.
async fn running() -> (Group, AdminService, [u64; 3]) {
    let group = Group::start(1).await;
    let leader = group.leader().await;
    let mut ids = [0; 3];
    for (store, id) in (1..).zip(&mut ids) {
        *id = leader.register(newcomer(&format!("n{store}"))).await.store_id;
    }
    let begun = async || {
        report(&group, &ids).await;
        leader.status().await.bootstrapped.then_some(())
    };
    eventually("the cluster has started", begun).await;
    let admin = leader.admin_service();
    (group, admin, ids)
}

async fn report(group: &Group, stores: &[u64]) {
    for store in stores {
        group.leader().await.beat(group.stores.full_beat(*store)).await;
    }
}

async fn split(admin: &AdminService, key: &'static [u8]) -> AdminSplitResponse {
    let request = AdminSplitRequest { key: Bytes::from_static(key), ..Default::default() };
    admin.region_split(Request::new(request)).await.expect("answered").into_inner()
}

async fn transfer(admin: &AdminService, region: u64, to: u64) -> String {
    let request = AdminTransferLeaderRequest { region_id: region, to_store: to };
    admin.region_transfer_leader(Request::new(request)).await.expect("answered").into_inner().failed
}

async fn regions(admin: &AdminService) -> Vec<RegionState> {
    let answer = admin.region_list(Request::new(RegionListRequest::default())).await.expect("answered");
    answer.into_inner().regions
}

fn region(state: &RegionState) -> Region {
    state.report.as_ref().and_then(|report| report.region.clone()).expect("a region")
}

#[tokio::test(start_paused = true)]
async fn a_split_makes_both_halves_known_at_once() {
    let (mut group, admin, ids) = running().await;
    let answer = split(&admin, b"\x20k").await;
    assert_eq!(answer.failed, "");
    let (left, right) = (answer.left.expect("left"), answer.right.expect("right"));
    assert_eq!((&left.start[..], &left.end[..], &right.end[..]), (&b"\x20g"[..], &b"\x20k"[..], &b"\x20p"[..]));
    let listed = regions(&admin).await;
    assert_eq!(listed.len(), 4);
    assert_eq!(region(&listed[2]), right);
    assert_eq!(listed[1].leader_store, listed[2].leader_store);
    report(&group, &ids).await;
    assert_eq!(regions(&admin).await.len(), 4);

    let same = split(&admin, b"\x20k").await.failed;
    assert!(same.contains("already starts at that key; there is nothing to split"), "{same}");
    for outside in [&b""[..], b"\x20", b"\x10abc"] {
        let outside = split(&admin, outside).await.failed;
        assert!(outside.contains("only be split at a user key"), "{outside}");
    }
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_split_follows_leaders_and_epochs_that_placement_has_not_heard_of() {
    let (mut group, admin, ids) = running().await;
    // The leader has moved and the region was split, but placement does not know.
    let known = regions(&admin).await[1].clone();
    let id = region(&known).region_id();
    let to = ids.into_iter().find(|store| *store != known.leader_store).expect("another store");
    let moved = group.stores.transfer_unheard(id, to);
    assert_ne!(moved, known.leader_store);
    group.stores.split_unheard(id, b"\x20m", 9_000);
    group.stores.refuse_next_split(Reason::Busy(Busy {
        what: "another split".into(),
        retry_after_ms: 1,
        ..Default::default()
    }));
    let answer = split(&admin, b"\x20k").await;
    assert_eq!(answer.failed, "");
    assert_eq!(answer.right.map(|right| right.end), Some(Bytes::from_static(b"\x20m")));
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_split_whose_answer_was_lost_is_recognised() {
    let (mut group, admin, ids) = running().await;
    group.stores.lose_next_split_answer();
    let mut order = Box::pin(split(&admin, b"\x20k"));
    let mut beats = tokio::time::interval(Duration::from_millis(20));
    let answer = loop {
        tokio::select! {
            answer = &mut order => break answer,
            _ = beats.tick() => report(&group, &ids).await,
        }
    };
    assert_eq!(answer.failed, "");
    assert_eq!(answer.right.map(|right| right.start), Some(Bytes::from_static(b"\x20k")));
    assert_eq!(answer.left.map(|left| left.end), Some(Bytes::from_static(b"\x20k")));
    report(&group, &ids).await;
    assert_eq!(regions(&admin).await.len(), 4);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn what_cannot_get_better_fails_at_once() {
    let (mut group, admin, _) = running().await;
    group.stores.refuse_next_split(Reason::DiskFull(DiskFull {}));
    let failed = split(&admin, b"\x20k").await.failed;
    assert!(failed.contains("disk is full"), "{failed}");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn leadership_goes_to_a_store_with_a_voter_and_nowhere_else() {
    let (mut group, admin, ids) = running().await;
    let known = regions(&admin).await[0].clone();
    let id = region(&known).id;
    for to in ids {
        assert_eq!(transfer(&admin, id, to).await, "");
        assert_eq!(group.stores.leader_of(RegionId(id)), to);
        assert_eq!(regions(&admin).await[0].leader_store, to);
    }
    let unknown = transfer(&admin, id, 4_000).await;
    assert!(unknown.contains("there is no store s4000"), "{unknown}");
    let elsewhere = group.leader().await.register(newcomer("n4")).await.store_id;
    let elsewhere = transfer(&admin, id, elsewhere).await;
    assert!(elsewhere.contains("holds no peer of"), "{elsewhere}");
    let region = transfer(&admin, 5_000, ids[0]).await;
    assert!(region.contains("no region r5000"), "{region}");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_transfer_ends_with_its_caller_and_is_refused_without_a_quorum() {
    let (mut group, admin, ids) = running().await;
    let known = regions(&admin).await[0].clone();
    let (id, to) = (region(&known).id, ids.into_iter().find(|store| *store != known.leader_store).expect("three"));
    group.stores.hang(known.leader_store);
    tokio::time::timeout(Duration::from_secs(1), transfer(&admin, id, to)).await.expect_err("the leader hangs");
    let listed = admin.operator_list(Request::new(OperatorListRequest { ended: true, ..Default::default() }));
    let operators = listed.await.expect("answered").into_inner().operators;
    let states = operators.iter().filter(|operator| operator.by == "admin").map(|operator| operator.state.as_str());
    assert_eq!(Vec::from_iter(states), ["cancelled"]);

    let has_no_quorum = async || {
        report(&group, &[to]).await;
        let stores = admin.store_list(Request::new(StoreListRequest {})).await.expect("answered").into_inner().stores;
        (stores.iter().filter(|store| store.state == "up").count() == 1).then_some(())
    };
    eventually("two stores are unresponsive", has_no_quorum).await;
    let refused = transfer(&admin, id, to).await;
    assert!(refused.contains("has no quorum: 1 of its 3 voters respond"), "{refused}");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_transfer_to_a_full_store_is_refused() {
    let (mut group, admin, ids) = running().await;
    let known = regions(&admin).await[0].clone();
    let to = ids.into_iter().find(|store| *store != known.leader_store).expect("three stores");
    let mut beat = group.stores.full_beat(to);
    beat.stats.get_or_insert_default().refuses_leaders = true;
    group.leader().await.beat(beat).await;
    let resume = SchedulerSetRequest { resume: vec!["evict-full-store".to_owned()], ..Default::default() };
    assert_eq!(admin.scheduler_set(Request::new(resume)).await.expect("answered").into_inner().failed, "");
    let refused = transfer(&admin, region(&known).id, to).await;
    assert!(refused.ends_with("is full, so the leader would move back immediately"), "{refused}");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn stores_are_listed_with_what_they_say() {
    let (mut group, admin, ids) = running().await;
    let listed = admin.store_list(Request::new(StoreListRequest {})).await.expect("answered").into_inner().stores;
    let stores: Vec<_> =
        listed.iter().filter_map(|state| state.store.as_ref().map(|store| StoreId(store.id))).collect();
    assert_eq!(stores, ids.map(StoreId));
    assert!(listed.iter().all(|state| state.state == "up" && state.seconds_since_heartbeat < 5), "{listed:?}");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn order_to_a_hung_leader_is_resent_to_its_successor() {
    let (mut group, admin, ids) = running().await;
    let known = regions(&admin).await[1].clone();
    group.stores.hang(known.leader_store);
    let election = async {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let successor = ids.into_iter().find(|store| *store != known.leader_store).expect("another store");
        group.stores.transfer_unheard(region(&known).region_id(), successor);
        report(&group, &ids).await;
    };
    let (answer, ()) = tokio::join!(split(&admin, b"\x20k"), election);
    assert_eq!((&*answer.failed, group.stores.regions().len()), ("", 4));
    group.stop_all().await;
}
