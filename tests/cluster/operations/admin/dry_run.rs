//! Dry runs against running clusters, and the reports on which their verdicts rest.

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::dry_run_request::Order;
use braid_control::pb::region_plan_request::Plan;
use braid_control::pb::{
    AdminSplitRequest, DrainStores, DryRunRequest, DryRunResponse, HealthRequest, MovePeer, RegionPlanRequest,
    StoreListRequest, StoreRemoveRequest,
};
use braid_proto::etcd::authpb::Permission;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::{AuthRoleAddRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest};
use braid_proto::key::user_key;
use tokio::runtime::Runtime;
use tonic::transport::Channel;

use super::{region, scheduled_regions, stores_of};
use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, stop, wait_for};

/// Runs `call` with a new connection to the first endpoint.
fn connected<T>(cluster: &TestCluster, call: impl AsyncFnOnce(Channel) -> T) -> T {
    Runtime::new().expect("a runtime").block_on(async {
        let endpoint = Channel::from_shared(cluster.endpoints[0].clone()).expect("a URL");
        call(endpoint.connect().await.expect("the proxy is reachable")).await
    })
}

fn dry_run(cluster: &TestCluster, order: Order) -> DryRunResponse {
    let request = DryRunRequest { order: Some(order) };
    connected(cluster, async |channel| AdminClient::new(channel).dry_run(request).await.expect("answered").into_inner())
}

fn kinds(verdict: &DryRunResponse) -> Vec<&str> {
    assert_eq!(verdict.failed, "");
    verdict.risks.iter().map(|risk| risk.kind.as_str()).collect()
}

fn kill(cluster: &mut TestCluster, store: u64) {
    let show = |cluster: &TestCluster| cluster.admin(&["store", "show", &format!("s{store}")])["store"].clone();
    let name = show(cluster)["name"].as_str().unwrap().to_owned();
    cluster.process(&name).kill().expect("it can be killed");
    wait_for("the store to be missed", || (show(cluster)["state"] != "up").then_some(()));
}

#[test]
fn a_dry_run_changes_nothing_and_gives_the_answer_of_the_command() {
    let mut cluster = TestCluster::split(1, 4, 1, &["--initial-regions", "1"], &[]);
    cluster.admin(&["scheduler", "pause", "all"]);
    let id = scheduled_regions(&cluster, 1)[0];
    let holders = wait_for("the region to be at rest", || {
        let is_idle = cluster.admin(&["operator", "list"])["operators"].as_array().unwrap().is_empty();
        Some(stores_of(&region(&cluster, id))).filter(|stores| is_idle && stores.len() == 3)
    });
    let mut all = (1..=4).map(|number| cluster.store_id(&format!("store-{number}")));
    let spare = all.find(|store| !holders.contains(store)).unwrap();
    let drain = |stores: &[u64]| Order::Drain(DrainStores { store_ids: stores.to_vec() });
    let plan = Some(Plan::MovePeer(MovePeer { region_id: id, from_store: holders[0], to_store: spare }));
    let move_peer = Order::RegionPlan(RegionPlanRequest { plan });
    for order in [drain(&holders[..1]), move_peer.clone()] {
        let verdict = dry_run(&cluster, order);
        assert!(verdict.failed.is_empty() && !verdict.effect.is_empty(), "{verdict:?}");
    }
    assert!(cluster.admin(&["store", "show", &format!("s{}", holders[0])])["store"]["drain"].is_null());
    assert!(cluster.admin(&["operator", "list"])["operators"].as_array().unwrap().is_empty());
    assert!(dry_run(&cluster, drain(&holders[..2])).failed.contains("add a store first"));

    let split = AdminSplitRequest { key: user_key(b"m"), region_id: id + 1_000, ..Default::default() };
    let split = connected(&cluster, async |channel| AdminClient::new(channel).region_split(split).await);
    assert_eq!(split.unwrap().into_inner().failed, format!("that key is not in r{}, but in r{id}", id + 1_000));

    // An empty region has no middle.
    cluster.admin_rejects(&["region", "split", "--region", &id.to_string(), "--by", "size"]);
    wait_for("the event of the failed operator", || {
        let events = cluster.admin(&["events"])["events"].as_array().unwrap().clone();
        events.into_iter().find(|event| event["kind"] == "operator_failed" && event["region"] == id)
    });

    kill(&mut cluster, holders[1]);
    let verdict = dry_run(&cluster, drain(&holders[..1]));
    assert_eq!(kinds(&verdict), ["too_few_stores"]);
    let refusal = cluster.admin_rejects(&["store", "drain", &format!("s{}", holders[0])]);
    assert!(refusal.ends_with(&format!("{} {}", verdict.effect, verdict.risks[0].text)), "{refusal}");
    let remove = Order::StoreRemove(StoreRemoveRequest { store_id: holders[1], force: false });
    let verdict = wait_for("the region to have a healthy quorum", || {
        Some(dry_run(&cluster, remove.clone())).filter(|verdict| verdict.failed.is_empty())
    });
    assert_eq!(kinds(&verdict), ["irreversible"]);
    let refusal = cluster.admin_rejects(&["store", "remove", &format!("s{}", holders[1])]);
    assert!(refusal.contains("needs --yes") && refusal.contains(&verdict.effect), "{refusal}");

    kill(&mut cluster, holders[2]);
    let no_quorum = format!("r{id} has no quorum: 1 of its 3 voters respond");
    assert!(dry_run(&cluster, move_peer).failed.starts_with(&no_quorum));
    let [from, to] = [holders[0], spare].map(|store| format!("s{store}"));
    let id = id.to_string();
    for args in [&["move-peer", &id, "--from", &from, "--to", &to, "--yes"][..], &["split", "--key", "m"]] {
        let refusal = cluster.admin_rejects(&[&["region"], args].concat());
        assert!(refusal.contains(&no_quorum), "{refusal}");
    }
}

#[test]
fn members_and_stores_report_whom_they_cannot_reach() {
    let mut cluster = TestCluster::servers(&[]);
    let store = cluster.store_id("n3");
    cluster.process("n3").kill().expect("it can be killed");
    cluster.endpoints.truncate(2);
    let refusal = wait_for("placement to answer", || {
        let output = cluster.admin_output(&["can-stop", "n1"]);
        assert!(!output.status.success());
        Some(String::from_utf8_lossy(&output.stdout).into_owned()).filter(|said| !said.is_empty())
    });
    assert!(refusal.starts_with("placement would have no quorum: n3 is unresponsive"), "{refusal}");
    wait_for("the leader and the follower to miss n3, as members and as stores", || {
        connected(&cluster, async |channel| {
            let mut admin = AdminClient::new(channel);
            let members = admin.health(HealthRequest {}).await.ok()?.into_inner().members;
            let stores = admin.store_list(StoreListRequest {}).await.ok()?.into_inner().stores;
            let gone = members.iter().find(|member| member.name == "n3")?.member_id;
            let members = members.iter().filter(|member| member.unreachable_members == [gone] && member.pace.is_some());
            let stores = stores.iter().filter(|state| state.unreachable_stores == [store] && state.pace.is_some());
            (members.count() == 2 && stores.count() == 2).then_some(())
        })
    });
}

#[test]
fn dev_starts_again_without_a_removed_store_and_loads_large_roles() {
    let mut cluster = TestCluster::dev(&["--stores", "4"]);
    Etcdctl::of(&cluster).put("kept", "yes");
    let permissions = connected(&cluster, async |channel| {
        let mut auth = AuthClient::new(channel);
        auth.role_add(AuthRoleAddRequest { name: "large".into() }).await.expect("added");
        for letter in ["a", "b", "c"] {
            let perm = Some(Permission { key: letter.repeat(200_000).into(), ..Permission::default() });
            let grant = AuthRoleGrantPermissionRequest { name: "large".into(), perm };
            auth.role_grant_permission(grant).await.expect("granted");
        }
        auth.role_get(AuthRoleGetRequest { role: "large".into() }).await.expect("known").into_inner().perm
    });
    assert_eq!(permissions.len(), 3);
    cluster.admin(&["store", "drain", "store-2", "--wait", "--timeout", "60", "--yes"]);
    cluster.admin(&["store", "remove", "store-2", "--yes"]);

    assert!(stop(cluster.process("dev")).success());
    cluster.process("dev").restart().expect("it starts again");
    cluster.wait_healthy();
    assert_eq!(Etcdctl::of(&cluster).get("kept"), ["kept", "yes"]);
    assert_eq!(cluster.admin(&["store", "show", "store-2"])["store"]["state"], "removed");
    let role = AuthRoleGetRequest { role: "large".into() };
    let loaded = connected(&cluster, async |channel| AuthClient::new(channel).role_get(role).await);
    assert_eq!(loaded.expect("known").into_inner().perm, permissions);
}
