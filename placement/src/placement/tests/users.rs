//! Users and roles: a change is answered when it applies everywhere.

use braid_control::pb::placement_command::Op;
use braid_control::pb::user_change::Change;
use braid_control::pb::users_server::Users as _;
use braid_control::pb::{
    ChangeUsersRequest, ChangeUsersResponse, FollowUsersRequest, FollowUsersResponse, ProxyListed, UserChange,
};
use braid_proto::etcd::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
};
use braid_proto::pb::number_response::Refusal;
use braid_proto::pb::{NumberRequest, ProxyHeartbeatRequest, ProxyMember};
use braid_proto::service::InProcessSequencer as _;
use futures::FutureExt;
use tokio::time::Instant;
use tonic::{Response, Status};

use super::*;
use crate::stores::liveness::{LivenessTracker, PROXY_DOWN};

async fn change(leader: &PlacementDriver, change: Change) -> Result<ChangeUsersResponse, Status> {
    let service = leader.user_service();
    let request = ChangeUsersRequest { change: Some(UserChange { change: Some(change) }) };
    service.change_users(Request::new(request)).await.map(Response::into_inner)
}

async fn follow(leader: &PlacementDriver, version: Option<u64>) -> FollowUsersResponse {
    let service = leader.user_service();
    let request = FollowUsersRequest { cluster_id: CLUSTER.0, member_id: 1, life: 7, version, ..Default::default() };
    service.follow_users(Request::new(request)).await.expect("answered").into_inner()
}

fn user(name: &str) -> Change {
    Change::AddUser(AuthUserAddRequest { name: name.into(), ..Default::default() })
}

fn role(name: &str) -> Change {
    Change::AddRole(AuthRoleAddRequest { name: name.into() })
}

#[tokio::test(start_paused = true)]
async fn a_change_is_answered_when_who_decides_has_asked_again_with_it() {
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    let grant = Change::GrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() });
    for done in [user("root"), grant, Change::Enable(AuthEnableRequest {})] {
        assert_eq!(change(leader, done).await.expect("answered").error, None);
    }
    let known = follow(leader, None).await;
    assert!(known.whole);
    let nothing = follow(leader, Some(known.version)).await;
    assert_eq!(
        (nothing.version, nothing.rows.len()),
        (known.version, 0),
        "the request waited for a while, and nothing had changed"
    );

    let mut changing = Box::pin(change(leader, role("one")));
    let updates = tokio::select! {
        biased;
        _ = &mut changing => panic!("a proxy still uses the old version"),
        updates = follow(leader, Some(known.version)) => updates,
    };
    assert_eq!((updates.version, updates.whole), (known.version + 1, false));
    assert!(changing.as_mut().now_or_never().is_none(), "the proxy has the change, but has not confirmed it");
    let (changed, _) = tokio::join!(changing, follow(leader, Some(updates.version)));
    assert_eq!(changed.expect("answered").error, None);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn auth_change_rejected_as_duplicate_applies_everywhere() {
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    let grant = Change::GrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() });
    for done in [user("root"), grant, Change::Enable(AuthEnableRequest {})] {
        assert_eq!(change(leader, done).await.expect("answered").error, None);
    }
    let term = leader.context.leader_term().expect("it leads");
    // A change waits three seconds for this proxy.
    follow(leader, None).await;
    let add = async || {
        let answer = change(leader, role("one")).await.expect("answered");
        let version = leader.context.replica.read(|state| state.users().version());
        (answer.error.is_some(), leader.followers.of(term).behind(version, Instant::now()))
    };
    let (one, other) = tokio::join!(add(), add());
    assert_ne!(one.0, other.0, "there can be only one such role");
    assert_eq!((one.1, other.1), (None, None), "the proxy still decides without it");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_proxy_that_does_not_ask_for_users_is_named_before_authentication_is_enabled() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    let grant = Change::GrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() });
    for done in [user("root"), grant] {
        assert_eq!(change(leader, done).await.expect("answered").error, None);
    }
    let term = leader.context.leader_term().expect("it leads");
    let beat = ProxyHeartbeatRequest { member_id: 9, name: "x9".into(), ..Default::default() };
    leader.context.leader_cache(term).liveness.on_proxy_heartbeat(&beat, tokio::time::Instant::now());
    let refused = change(leader, Change::Enable(AuthEnableRequest {})).await.expect_err("refused");
    assert!(refused.message().contains("x9 serves clients but does not enforce authentication"), "{refused}");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn sequencer_has_a_change_when_it_is_answered() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    let grant = Change::GrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() });
    let delete = Change::DeleteRole(AuthRoleDeleteRequest { role: "one".into() });
    let changes = [
        (user("root"), false),
        (grant, false),
        (Change::Enable(AuthEnableRequest {}), true),
        (role("one"), false),
        (delete, true),
    ];
    for ((done, takes_a_right), seq) in changes.into_iter().zip(1..) {
        assert_eq!(change(leader, done).await.expect("answered").error, None);
        let version = leader.context.replica.read(|state| state.users().version());
        let request = NumberRequest { cluster_id: CLUSTER.0, client_id: 9, seq, ..Default::default() };
        let outdated = NumberRequest { auth_version: Some(version - 1), incarnation: 1, ..request };
        let refusal = eventually("the sequencer serves", async || {
            let refusal = leader.context.sequencer.assign_revisions(&outdated).await.refusal;
            (!matches!(refusal, Some(Refusal::Busy(_)))).then_some(refusal)
        });
        assert_eq!(refusal.await, takes_a_right.then_some(Refusal::OutdatedAuth(version)), "change {seq}");
    }
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn proxy_that_would_miss_auth_enable_is_reported() {
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    let grant = Change::GrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() });
    for done in [user("root"), grant] {
        assert_eq!(change(leader, done).await.expect("answered").error, None);
    }
    let term = leader.context.leader_term().expect("it leads");
    let is_up = || {
        let beat = ProxyHeartbeatRequest { member_id: 1, name: "x1".into(), ..Default::default() };
        leader.context.leader_cache(term).liveness.on_proxy_heartbeat(&beat, tokio::time::Instant::now());
    };
    let enable = || change(leader, Change::Enable(AuthEnableRequest {}));
    let enabled = || leader.context.replica.read(|state| state.users().is_enabled());
    // It has sent a request, and is cut off after that.
    is_up();
    follow(leader, None).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    is_up();
    let refused = enable().await.expect_err("it is cut off");
    assert!(refused.message().contains("x1 cannot reach placement"), "{refused}");
    assert!(!enabled());
    group.stop_all().await;
}

/// The previous leader may have been cut off together with it.
#[tokio::test(start_paused = true)]
async fn proxy_unseen_by_new_leader_is_reported() {
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    let grant = Change::GrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() });
    for done in [user("root"), grant] {
        assert_eq!(change(leader, done).await.expect("answered").error, None);
    }
    let is_founded = async || leader.context.replica.read(|state| state.cluster_id().is_valid()).then_some(());
    eventually("the cluster is founded", is_founded).await;
    let term = leader.context.leader_term().expect("it leads");
    let member = ProxyMember { member_id: 8, name: "x8".into(), ..Default::default() };
    let list = Op::ListProxy(ProxyListed { member: Some(member), gone: false });
    assert!(leader.context.commit(term, list).await.is_ok());

    let enable = || change(leader, Change::Enable(AuthEnableRequest {}));
    leader.context.leader_cache(term).liveness = LivenessTracker::new(Instant::now());
    let refused = enable().await.expect_err("it may serve everyone");
    assert!(refused.message().contains("x8 cannot reach placement"), "{refused}");
    assert!(!leader.context.replica.read(|state| state.users().is_enabled()));
    tokio::time::sleep(PROXY_DOWN).await;
    assert_eq!(enable().await.expect("it has been silent for long enough").error, None);
    group.stop_all().await;
}
