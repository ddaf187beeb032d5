//! Tests everything on the client port except KV: members, status, unsupported calls, HTTP, overload, stopping.

use std::sync::Arc;
use std::time::Duration;

use braid_common::budget::is_rejection;
use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::{AdminSplitRequest, RegionListRequest, StoreListRequest, UserRow};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::*;
use braid_proto::etcd::v3electionpb::CampaignRequest;
use braid_proto::etcd::v3electionpb::election_client::ElectionClient;
use braid_proto::pb;
use braid_proxy::ProxyConfig;
use braid_proxy::config::LocalStoreStatus;
use futures::StreamExt as _;
use futures::future::join_all;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tonic::Code;
use tonic::transport::Channel;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::client::{Client, fails, fails_as};
use crate::cluster::{CLUSTER, Cluster, MEMBER};
use crate::world::{StoreBehaviour, World};

#[tokio::test]
async fn the_members_are_the_proxies() {
    let mut cluster = Cluster::impatient(Duration::from_millis(300)).await;
    let mut client = ClusterClient::new(cluster.channel().await);
    let list = client.member_list(MemberListRequest { linearizable: true }).await.expect("served").into_inner();
    let header = list.header.expect("a header");
    assert_eq!((header.cluster_id, header.member_id, header.revision, header.raft_term), (CLUSTER.0, MEMBER, 0, 9));
    let names: Vec<_> = list.members.iter().map(|member| (member.id, member.name.as_str())).collect();
    assert_eq!(names, [(MEMBER, "p1"), (6, "p2")]);
    assert_eq!(list.members[0].client_ur_ls, ["http://127.0.0.1:2379"]);
    assert_eq!(list.members[0].peer_ur_ls, ["http://127.0.0.1:2380"]);
    let again = client.member_list(MemberListRequest { linearizable: false }).await.expect("served").into_inner();
    assert_eq!(again.members, list.members);

    cluster.kill_placement();
    let cached = client.member_list(MemberListRequest { linearizable: false }).await.expect("needs no placement");
    assert_eq!(cached.into_inner().members, list.members);
    fails_as(client.member_list(MemberListRequest { linearizable: true }).await, error::TIMEOUT);
}

/// Clients before 3.5 cannot ask for a linearizable list.
#[tokio::test]
async fn what_was_changed_elsewhere_is_on_every_list() {
    let cluster = Cluster::local(&[]).await;
    let mut client = ClusterClient::new(cluster.channel().await);
    client.member_list(MemberListRequest { linearizable: true }).await.expect("served");
    // More often than the proxy asks by itself.
    for member_id in 10..30 {
        let added = pb::ProxyMember { member_id, ..Default::default() };
        cluster.placement.word.lock().members = vec![added];
        let list = client.member_list(MemberListRequest { linearizable: false }).await.expect("served").into_inner();
        assert_eq!(list.members.iter().map(|member| member.id).collect::<Vec<_>>(), [MEMBER, member_id]);
    }
}

#[tokio::test]
async fn a_new_proxy_shortens_no_list() {
    let cluster = Cluster::local(&[]).await;
    let mut client = ClusterClient::new(cluster.channel().await);
    // The first answer of all, linearizable or not, is placement's.
    let list = client.member_list(MemberListRequest { linearizable: false }).await.expect("served").into_inner();
    assert_eq!(list.members.iter().map(|member| member.id).collect::<Vec<_>>(), [MEMBER, 6]);
}

#[tokio::test]
async fn a_proxy_that_placement_has_not_answered_has_no_list_unless_its_process_knows_one() {
    let shorten_timeout = |config: &mut ProxyConfig| config.request_timeout = Duration::from_millis(300);
    let world = World::new(&[]);
    let mut cluster = Cluster::silent(Arc::clone(&world), shorten_timeout).await;
    let mut client = ClusterClient::new(cluster.channel().await);
    fails_as(client.member_list(MemberListRequest { linearizable: false }).await, error::TIMEOUT);
    cluster.proxy.stop();

    cluster = Cluster::silent(world, |config| {
        shorten_timeout(config);
        config.members = vec![pb::ProxyMember { member_id: 6, name: "p2".into(), ..Default::default() }];
    })
    .await;
    let mut client = ClusterClient::new(cluster.channel().await);
    let known = client.member_list(MemberListRequest { linearizable: false }).await.expect("known").into_inner();
    assert_eq!(known.members.iter().map(|member| member.id).collect::<Vec<_>>(), [MEMBER, 6]);
}

#[tokio::test]
async fn a_member_that_was_stopped_for_good_is_removed() {
    let cluster = Cluster::local(&[]).await;
    let mut client = ClusterClient::new(cluster.channel().await);
    let unknown = client.member_remove(MemberRemoveRequest { id: 7 }).await;
    fails_as(unknown, error::MEMBER_NOT_FOUND);
    let left = client.member_remove(MemberRemoveRequest { id: 6 }).await.expect("removed").into_inner().members;
    assert_eq!(left.iter().map(|member| member.id).collect::<Vec<_>>(), [MEMBER]);
}

#[tokio::test]
async fn a_proxy_without_a_store_names_the_size_of_all() {
    let cluster = Cluster::local(&[]).await;
    let mut client = MaintenanceClient::new(cluster.channel().await);
    let young = client.status(StatusRequest {}).await.expect("served").into_inner();
    // etcdctl 3.7 divides by it.
    assert!(young.db_size >= 20 << 10 && young.db_size_in_use == young.db_size, "{young:?}");
    let stores = pb::StoresSize { used_bytes: 5 << 20, capacity_bytes: 9 << 30 };
    cluster.placement.word.lock().stores = Some(stores);
    let status = client.status(StatusRequest {}).await.expect("served").into_inner();
    assert_eq!((status.db_size, status.db_size_in_use, status.db_size_quota), (5 << 20, 5 << 20, 9 << 30));
}

#[tokio::test]
async fn status_speaks_of_this_endpoint_and_of_placements_leader() {
    let world = World::new(&[]);
    world.put("a", "v");
    let cluster = Cluster::start(world, &[1, 2, 3], Default::default(), |config| {
        let database = LocalStoreStatus { bytes: 40_960, capacity_bytes: 2 << 30, ..LocalStoreStatus::default() };
        config.database = Some(Arc::new(move || database));
    })
    .await;
    let mut client = MaintenanceClient::new(cluster.channel().await);
    let status = client.status(StatusRequest {}).await.expect("served").into_inner();
    assert_eq!(status.version, braid_proxy::ETCD_VERSION);
    assert_eq!(status.header.expect("a header").revision, 2);
    assert_eq!((status.leader, status.raft_term, status.raft_index, status.raft_applied_index), (6, 9, 1236, 1236));
    assert_eq!((status.db_size, status.db_size_in_use, status.db_size_quota), (40_960, 40_960, 2 << 30));
    assert_eq!((status.errors, status.is_learner), (Vec::new(), false));
    // Once placement knows the room for new data, that counts instead of the local store.
    cluster.placement.word.lock().data = Some(pb::StoresSize { used_bytes: 996 << 20, capacity_bytes: 1_000 << 20 });
    let status = client.status(StatusRequest {}).await.expect("served").into_inner();
    assert_eq!((status.db_size, status.db_size_in_use, status.db_size_quota), (996 << 20, 996 << 20, 1_000 << 20));
    // A leader that has stopped is not named once there is another one.
    cluster.placement.word.lock().leader_member = MEMBER;
    assert_eq!(client.status(StatusRequest {}).await.expect("served").into_inner().leader, MEMBER);
    client.defragment(DefragmentRequest {}).await.expect("nothing to do is no failure");
    let alarms = client.alarm(AlarmRequest::default()).await.expect("served").into_inner();
    assert_eq!((alarms.alarms, alarms.header.expect("a header").revision), (Vec::new(), 2));
}

#[tokio::test]
async fn a_defragmentation_names_the_store_that_stays_full() {
    let cluster = Cluster::local(&[]).await;
    let full = pb::FullStore { store_id: 7, peer_addr: "n7:2380".to_owned(), ..pb::FullStore::default() };
    cluster.placement.word.lock().full = vec![full];
    let mut client = MaintenanceClient::new(cluster.channel().await);
    let mut request = tonic::Request::new(DefragmentRequest {});
    request.set_timeout(Duration::from_millis(2_100));
    let status = client.defragment(request).await.expect_err("there is no room");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert!(status.message().contains("still full (s7 at n7:2380)"), "{status}");
}

#[tokio::test]
async fn a_snapshot_without_quorum_fails_and_names_recovery() {
    let cluster = Cluster::silent(World::new(&[]), |_| {}).await;
    let mut client = MaintenanceClient::new(cluster.channel().await);
    let first = async { client.snapshot(SnapshotRequest {}).await?.into_inner().message().await };
    let status = first.await.expect_err("there is no quorum");
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    assert!(status.message().contains("a quorum") && status.message().contains("braid admin recover"), "{status}");
}

#[tokio::test]
async fn status_without_placement_names_the_trouble() {
    let cluster = Cluster::silent(World::new(&[]), |_| {}).await;
    let mut client = MaintenanceClient::new(cluster.channel().await);
    let status = client.status(StatusRequest {}).await.expect("answers without anybody's help").into_inner();
    assert_eq!((status.leader, &status.errors[..]), (0, &[error::NO_LEADER.message.to_owned()][..]));
    assert_ne!(status.raft_term, 0);
}

#[tokio::test]
async fn status_without_a_sequencer_gives_no_revision_below_an_earlier_answer() {
    let revision = async |cluster: &Cluster| {
        let status = MaintenanceClient::new(cluster.channel().await).status(StatusRequest {}).await;
        status.expect("served").into_inner().header.expect("a header").revision
    };
    let mut cluster = Cluster::local(&[]).await;
    while revision(&cluster).await == 0 {}
    let put = PutRequest { key: "a".into(), ..Default::default() };
    let put = KvClient::new(cluster.channel().await).put(put).await.expect("served").into_inner();
    cluster.kill_placement();
    assert_eq!(revision(&cluster).await, put.header.expect("a header").revision);

    let restarted = Cluster::silent(World::new(&[]), |_| {}).await;
    restarted.numbers.observe_revision(1, 40);
    assert_eq!(revision(&restarted).await, 0, "another process may be behind what this one has answered");
}

#[tokio::test]
async fn only_the_leader_hands_over_and_only_to_a_member() {
    let cluster = Cluster::local(&[]).await;
    let mut client = MaintenanceClient::new(cluster.channel().await);
    let mut give = async |target_id| client.move_leader(MoveLeaderRequest { target_id }).await;
    fails_as(give(MEMBER).await, error::NOT_LEADER);
    cluster.placement.word.lock().leader_member = MEMBER;
    fails_as(give(77).await, error::BAD_LEADER_TRANSFEREE);
    give(6).await.expect("another member leads");
    fails_as(give(MEMBER).await, error::NOT_LEADER);
}

#[tokio::test]
async fn a_downgrade_is_refused_and_its_absence_can_be_cancelled() {
    use downgrade_request::DowngradeAction::{Cancel, Validate};
    let cluster = Cluster::local(&[]).await;
    let mut client = MaintenanceClient::new(cluster.channel().await);
    let mut ask = async |action: downgrade_request::DowngradeAction, version: &str| {
        client.downgrade(DowngradeRequest { action: action.into(), version: version.to_owned() }).await
    };
    assert_eq!(ask(Cancel, "").await.expect("as in etcd").into_inner().version, "3.7");
    fails_as(ask(Validate, "3.5").await, error::INVALID_DOWNGRADE_TARGET);
    let refused = ask(Validate, "3.6").await.expect_err("there is nothing to go back to");
    assert!(refused.code() == Code::FailedPrecondition && refused.message().starts_with("braid: "), "{refused}");
}

#[tokio::test]
async fn what_wants_a_leader_is_refused_at_once_without_one() {
    let cluster = Cluster::local(&[]).await;
    let mut client = KvClient::new(cluster.channel().await);
    let mut get = async || {
        let mut request = tonic::Request::new(RangeRequest { key: "k".into(), ..Default::default() });
        request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
        client.range(request).await
    };
    get().await.expect("there is a leader");
    cluster.placement.word.lock().leader_member = 0;
    let mut members = ClusterClient::new(cluster.channel().await);
    members.member_list(MemberListRequest { linearizable: true }).await.expect("the proxy hears of it");
    fails_as(get().await, error::NO_LEADER);
}

#[tokio::test]
async fn pages_are_plain_and_only_read() {
    let cluster = Cluster::local(&[]).await;
    let ask = async |method: &str, path: &str| {
        let mut stream = TcpStream::connect(cluster.address).await.expect("the proxy listens");
        let request = format!("{method} {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("answered");
        response.to_lowercase()
    };
    for path in ["/livez", "/readyz/non_learner", "/readyz/nonsense", "/nonsense"] {
        let response = ask("GET", path).await;
        assert!(response.contains("\r\nx-content-type-options: nosniff\r\n"), "{response}");
        assert!(response.contains("\r\ncontent-type: text/plain; charset=utf-8\r\n"), "{response}");
    }
    for path in ["/livez", "/version"] {
        let response = ask("HEAD", path).await;
        assert!(response.starts_with("http/1.1 200 ") && response.ends_with("\r\n\r\n"), "{response}");
    }
    for path in ["/health", "/livez", "/readyz", "/version"] {
        let response = ask("POST", path).await;
        assert!(
            response.starts_with("http/1.1 405 ") && response.ends_with("\r\n\r\nmethod not allowed\n"),
            "{response}"
        );
        assert!(response.contains("\r\nallow: get\r\n"), "{response}");
    }
}

#[tokio::test]
async fn what_is_missing_says_so() {
    let cluster = Cluster::local(&[]).await;
    let channel = cluster.channel().await;
    let mut auth = AuthClient::new(channel.clone());
    fails_as(auth.auth_enable(AuthEnableRequest {}).await, error::ROOT_USER_NOT_EXIST);
    fails_as(auth.authenticate(AuthenticateRequest::default()).await, error::AUTH_NOT_ENABLED);
    assert!(!auth.auth_status(AuthStatusRequest {}).await.expect("served").into_inner().enabled);
    let routes = pb::placement_client::PlacementClient::new(channel).get_routes(pb::RouteRequest::default()).await;
    fails(routes, Code::Unimplemented, "braid: no such service");
}

#[tokio::test]
async fn admin_calls_go_to_placement() {
    let mut cluster = Cluster::impatient(Duration::from_millis(300)).await;
    let mut client = AdminClient::new(cluster.channel().await);
    let stores = client.store_list(StoreListRequest {}).await.expect("served").into_inner().stores;
    assert_eq!(stores[0].state, "up");
    let split = client
        .region_split(AdminSplitRequest { key: "k".into(), ..Default::default() })
        .await
        .expect("served")
        .into_inner();
    assert_eq!(split.failed, "cannot split at b\"k\"");
    let regions =
        client.region_list(RegionListRequest { start: "b".into(), end: "a".into(), ..Default::default() }).await;
    fails(regions, Code::InvalidArgument, "no such range");
    cluster.kill_placement();
    let status = client.store_list(StoreListRequest {}).await.expect_err("nobody answers");
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().starts_with("braid: no placement leader among 127.0.0.1:"), "{}", status.message());
}

#[tokio::test]
async fn the_health_service_reports_a_closed_cluster() {
    let cluster = Cluster::local(&[]).await;
    let mut client = HealthClient::new(cluster.channel().await);
    let mut changes = client.watch(HealthCheckRequest::default()).await.expect("served").into_inner();
    next_status_is(&mut changes, ServingStatus::Serving).await;
    cluster.placement.word.lock().closed_by = Some(pb::ClosedBy { restore: true, ..Default::default() });
    next_status_is(&mut changes, ServingStatus::NotServing).await;
    let response = client.check(HealthCheckRequest::default()).await.expect("served").into_inner();
    assert_eq!(response.status(), ServingStatus::NotServing);
    // A restore needs its endpoints, which orchestrators list only while they are ready.
    expect(&cluster, "/readyz", "200 OK", "ok\n").await;
    cluster.placement.word.lock().closed_by = Some(pb::ClosedBy::default());
    next_status_is(&mut changes, ServingStatus::Serving).await;
    let unknown = client.check(HealthCheckRequest { service: "other".to_owned() }).await;
    assert_eq!(unknown.expect_err("there is no such service").code(), Code::NotFound);
}

#[tokio::test]
async fn a_proxy_that_cannot_load_its_users_is_not_ready() {
    let cluster = Cluster::local(&[]).await;
    let mut client = HealthClient::new(cluster.channel().await);
    let mut changes = client.watch(HealthCheckRequest::default()).await.expect("served").into_inner();
    next_status_is(&mut changes, ServingStatus::Serving).await;
    *cluster.placement.user_pages.lock() = Some(vec![UserRow { name: "?".into(), value: None }]);
    next_status_is(&mut changes, ServingStatus::NotServing).await;
    for path in ["/readyz", "/health", "/health?serializable=true"] {
        let (status, page) = get(&cluster, path).await;
        assert!(status.contains("503") && page.contains("users and roles are not loaded: an auth record"), "{page}");
    }
    expect(&cluster, "/livez", "200 OK", "ok\n").await;
    *cluster.placement.user_pages.lock() = Some(Vec::new());
    next_status_is(&mut changes, ServingStatus::Serving).await;
    expect(&cluster, "/readyz", "200 OK", "ok\n").await;
}

/// Waits for `status`. On a busy machine, a proxy that has just started may first report another one.
async fn next_status_is(changes: &mut tonic::Streaming<HealthCheckResponse>, status: ServingStatus) {
    let wait = async { while changes.message().await.expect("served").expect("it goes on").status() != status {} };
    tokio::time::timeout(Duration::from_secs(30), wait).await.expect("the status changes");
}

/// Status line and body of a GET over HTTP/1.
async fn get(cluster: &Cluster, path: &str) -> (String, String) {
    let mut stream = TcpStream::connect(cluster.address).await.expect("the proxy listens");
    let request = format!("GET {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("answered");
    let (head, body) = response.split_once("\r\n\r\n").expect("a head");
    (head.lines().next().expect("a status").to_owned(), body.to_owned())
}

async fn expect(cluster: &Cluster, path: &str, status: &str, body: &str) {
    assert_eq!(get(cluster, path).await, (format!("HTTP/1.1 {status}"), body.to_owned()), "{path}");
}

#[tokio::test]
async fn http_endpoints_answer_on_the_same_port() {
    let world = World::new(&[]);
    let cluster = Cluster::start(world, &[1, 2, 3], Default::default(), |config| {
        config.metrics = Arc::new(|| "braid_up 1\n".to_owned());
    })
    .await;
    let mut members = ClusterClient::new(cluster.channel().await);
    members.member_list(MemberListRequest { linearizable: true }).await.expect("a heartbeat has happened");
    let versions = r#"{"etcdserver":"3.7.1","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
    expect(&cluster, "/version", "200 OK", versions).await;
    expect(&cluster, "/health", "200 OK", r#"{"health":"true","reason":""}"#).await;
    expect(&cluster, "/health?serializable=true", "200 OK", r#"{"health":"true","reason":""}"#).await;
    expect(&cluster, "/livez", "200 OK", "ok\n").await;
    expect(&cluster, "/readyz", "200 OK", "ok\n").await;
    expect(&cluster, "/livez?verbose", "200 OK", "[+]serializable_read ok\nok\n").await;
    expect(&cluster, "/livez?verbose&exclude=serializable_read", "200 OK", "ok\n").await;
    expect(&cluster, "/livez/serializable_read", "200 OK", "ok\n").await;
    expect(&cluster, "/livez/linearizable_read", "404 Not Found", "404 page not found\n").await;
    let checks = ["data_corruption", "serializable_read", "linearizable_read", "non_learner"];
    let lines: String = checks.iter().map(|check| format!("[+]{check} ok\n")).collect();
    expect(&cluster, "/readyz?verbose", "200 OK", &format!("{lines}ok\n")).await;
    for check in checks {
        expect(&cluster, &format!("/readyz/{check}"), "200 OK", "ok\n").await;
        // A request for a single check runs it, whatever the query says.
        let page = format!("/readyz/{check}?verbose&exclude={check}");
        expect(&cluster, &page, "200 OK", &format!("[+]{check} ok\nok\n")).await;
    }
    expect(&cluster, "/readyz/nonsense", "404 Not Found", "404 page not found\n").await;
    expect(&cluster, "/metrics", "200 OK", "braid_up 1\n").await;
    let (status, vars) = get(&cluster, "/debug/vars").await;
    let vars: serde_json::Value = serde_json::from_str(&vars).expect("JSON");
    assert!(status.contains("200") && vars["cmdline"].is_array(), "{vars}");
    assert_eq!((&vars["raft.status"]["term"], &vars["raft.status"]["lead"]), (&9.into(), &"6".into()));
    expect(&cluster, "/v2/keys", "404 Not Found", "404 page not found\n").await;

    cluster.placement.word.lock().restoring = true;
    members.member_list(MemberListRequest { linearizable: true }).await.expect("a heartbeat has happened");
    let reason = r#"{"health":"false","reason":"RESTORING A BACKUP"}"#;
    expect(&cluster, "/health", "503 Service Unavailable", &format!("{reason}\n")).await;
    // Probes of etcd's manifests restart the server if this fails, which would end the restore.
    expect(&cluster, "/health?serializable=true", "200 OK", r#"{"health":"true","reason":""}"#).await;
}

#[tokio::test]
async fn damaged_data_makes_a_proxy_unready_and_not_dead() {
    let database = LocalStoreStatus { damaged_regions: 2, ..LocalStoreStatus::default() };
    let cluster = Cluster::start(World::new(&[]), &[1, 2, 3], Default::default(), |config| {
        config.database = Some(Arc::new(move || database));
    })
    .await;
    let (status, page) = get(&cluster, "/readyz/data_corruption").await;
    assert!(status.contains("503") && page.starts_with("[-]data_corruption failed: 2 regions are damaged"), "{page}");
    assert!(get(&cluster, "/readyz").await.0.contains("503"));
    expect(&cluster, "/readyz?exclude=data_corruption", "200 OK", "ok\n").await;
    expect(&cluster, "/livez", "200 OK", "ok\n").await;
}

#[tokio::test]
async fn health_tells_a_cluster_without_leaders() {
    let cluster = Cluster::impatient(Duration::from_millis(300)).await;
    let mut members = ClusterClient::new(cluster.channel().await);
    members.member_list(MemberListRequest { linearizable: true }).await.expect("a heartbeat has happened");
    for path in ["/health", "/health?serializable=true"] {
        assert!(get(&cluster, path).await.0.contains("200"));
    }
    cluster.world.lead(1, 0);
    let reason = r#"{"health":"false","reason":"RANGE ERROR:etcdserver: request timed out"}"#;
    expect(&cluster, "/health", "503 Service Unavailable", &format!("{reason}\n")).await;
    expect(&cluster, "/health?serializable=true", "200 OK", r#"{"health":"true","reason":""}"#).await;
    let failed = "[-]linearizable_read failed: etcdserver: request timed out\n";
    let all = format!("[+]data_corruption ok\n[+]serializable_read ok\n{failed}[+]non_learner ok\n\n");
    expect(&cluster, "/readyz", "503 Service Unavailable", &all).await;
    expect(&cluster, "/readyz/linearizable_read", "503 Service Unavailable", &format!("{failed}\n")).await;
    expect(&cluster, "/readyz?exclude=linearizable_read", "200 OK", "ok\n").await;
    expect(&cluster, "/livez", "200 OK", "ok\n").await;
}

#[tokio::test]
async fn calls_and_retries_are_counted() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let rendered = recorder.handle();
    // The runtime of this test has one thread, so the proxy counts here.
    let _recording = metrics::set_default_local_recorder(&recorder);
    let world = World::new(&[]);
    let render = rendered.clone();
    let cluster = Cluster::start(world, &[1, 2, 3], Default::default(), |config| {
        config.metrics = Arc::new(move || render.render());
    })
    .await;
    let mut client = cluster.client().await;
    client.put("k", "1").await.expect("served");
    cluster.world.lead(1, 2);
    client.put("k", "2").await.expect("served");
    fails_as(client.put("", "3").await, error::EMPTY_KEY);
    let (_, text) = get(&cluster, "/metrics").await;
    let labels = r#"grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_type="unary""#;
    for line in [
        format!("grpc_server_started_total{{{labels}}} 3"),
        format!(r#"grpc_server_handled_total{{{labels},grpc_code="OK"}} 2"#),
        format!(r#"grpc_server_handled_total{{{labels},grpc_code="InvalidArgument"}} 1"#),
        r#"braid_proxy_retries_total{reason="not_leader"} 1"#.to_owned(),
        "braid_proxy_in_flight 0".to_owned(),
    ] {
        assert!(text.lines().any(|have| have == line), "{line} is not in\n{text}");
    }
}

#[tokio::test]
async fn a_stream_counts_as_handled_when_it_ends_and_as_canceled_when_its_client_leaves() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let rendered = recorder.handle();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::watched(&[]).await;
    let labels = r#"grpc_service="etcdserverpb.Watch",grpc_method="Watch",grpc_type="bidi_stream""#;
    let counted = |code: &str| {
        let name = format!("grpc_server_handled_total{{{labels},grpc_code=\"{code}\"}} ");
        let text = rendered.render();
        text.lines().find_map(|line| line.strip_prefix(&name)?.parse::<u32>().ok()).unwrap_or(0)
    };
    // The client is a process of its own, which can end with all that it has open.
    let process = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a thread");
    let address = format!("http://{}", cluster.address);
    let watching = process.spawn(async move {
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
        let orders = futures::stream::iter([request]).chain(futures::stream::pending());
        let mut client = WatchClient::connect(address).await.expect("the proxy listens");
        let mut responses = client.watch(orders).await.expect("served").into_inner();
        assert!(responses.message().await.expect("served").expect("an answer").created);
        responses
    });
    let responses = watching.await.expect("it watches");
    assert_eq!((counted("OK"), counted("Canceled")), (0, 0), "it goes on");
    process.shutdown_background();
    drop(responses);
    let left = async {
        while counted("Canceled") == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), left).await.expect("the proxy notices that the client has left");
    assert_eq!((counted("OK"), counted("Canceled")), (0, 1));
}

#[tokio::test]
async fn too_many_requests_are_refused_and_the_bound_frees_itself() {
    let world = World::new(&[]);
    let cluster = Cluster::with_room_for(2, world).await;
    let mut client = cluster.client().await;
    client.put("k", "0").await.expect("served");
    for _ in 0..2 {
        cluster.world.script(1, StoreBehaviour::Hang);
    }
    let before = cluster.world.reached_so_far();
    let hanging: Vec<_> = (0..2)
        .map(|_| {
            let mut client = client.clone();
            tokio::spawn(async move { client.put("k", "1").await })
        })
        .collect();
    cluster.world.reached(before, 2).await;
    fails_as(client.put("k", "2").await, error::TOO_MANY_REQUESTS);
    assert!(get(&cluster, "/livez").await.0.contains("200"), "plain HTTP is not counted");
    // A client that goes away takes its requests with it.
    hanging.iter().for_each(|task| task.abort());
    while cluster.proxy.in_flight() > 0 {
        tokio::task::yield_now().await;
    }
    client.put("k", "3").await.expect("served");
}

#[tokio::test]
async fn large_writes_in_progress_are_limited_by_their_size() {
    let cluster = Cluster::local(&[]).await;
    let _others = cluster.leave_memory(1 << 20);
    let mut client = cluster.client().await;
    client.put("k", "0").await.expect("served");
    cluster.world.script(1, StoreBehaviour::Hang);
    let large = "x".repeat(200_000);
    let before = cluster.world.reached_so_far();
    let hanging = {
        let (mut client, large) = (client.clone(), large.clone());
        tokio::spawn(async move { client.put("k", &large).await })
    };
    cluster.world.reached(before, 1).await;
    cluster.world.grant(1, 60);
    let campaign = CampaignRequest { name: "e".into(), lease: 1, value: large.clone().into() };
    let mut election = ElectionClient::new(cluster.channel().await);
    let campaign = tokio::spawn(async move { election.campaign(campaign).await });
    client.timeout = std::time::Duration::from_secs(2);
    assert!(is_rejection(&client.put("k", &large).await.expect_err("no room before its deadline")));
    client.put("k", "1").await.expect("a small one");
    assert!(!campaign.is_finished(), "it waits for memory");
    hanging.abort();
    campaign.await.expect("no panic").expect("elected");
    while cluster.proxy.in_flight() > 0 {
        tokio::task::yield_now().await;
    }
    client.put("k", &large).await.expect("there is room again");
}

#[tokio::test]
async fn stopping_lets_requests_finish() {
    let mut cluster = Cluster::local(&[]).await;
    let mut client = cluster.client().await;
    client.put("k", "0").await.expect("served");
    let (release, held) = oneshot::channel();
    cluster.world.script(1, StoreBehaviour::Hold(held));
    let before = cluster.world.reached_so_far();
    let under_way = tokio::spawn(async move { client.put("k", "1").await });
    cluster.world.reached(before, 1).await;
    cluster.proxy.stop();
    let address = cluster.address;
    let closes = async {
        while TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), closes).await.expect("the stop has begun");
    release.send(()).expect("still waited for");
    under_way.await.expect("no panic").expect("it was let in before the stop");
    (&mut cluster.serving).await.expect("serving ends");
}

#[tokio::test]
async fn stopping_waits_no_longer_than_requests_may_take() {
    let mut cluster = Cluster::impatient(Duration::from_millis(300)).await;
    let mut client = cluster.client().await;
    client.put("k", "0").await.expect("served");
    cluster.world.script(1, StoreBehaviour::Hang);
    let before = cluster.world.reached_so_far();
    let under_way = {
        let mut client = client.clone();
        tokio::spawn(async move { client.put("k", "1").await })
    };
    cluster.world.reached(before, 1).await;
    cluster.proxy.stop();
    fails_as(under_way.await.expect("no panic"), error::TIMEOUT);
    (&mut cluster.serving).await.expect("serving ends");
    assert!(TcpStream::connect(cluster.address).await.is_err(), "nobody listens any more");
}

#[tokio::test]
async fn a_proxy_that_has_just_started_lets_no_write_in_before_it_knows_the_alarms() {
    let world = World::new(&[]);
    world.hold_heartbeats(true);
    let cluster = Cluster::start(Arc::clone(&world), &[1, 2, 3], Default::default(), |_| {}).await;
    cluster.placement.word.lock().alarms = vec![pb::RaisedAlarm { member_id: 7, kind: AlarmType::Corrupt.into() }];
    let client = cluster.client().await;
    let put = |mut client: Client| async move { client.put("k", "1").await };
    let mut puts = tokio::spawn(join_all((0..50).map(|_| put(client.clone()))));
    let early = tokio::time::timeout(Duration::from_millis(300), &mut puts).await;
    assert!(early.is_err(), "{early:?}");
    let asked = cluster.placement.heartbeats();
    assert!(asked < 10, "{asked} heartbeats for 50 puts");
    world.hold_heartbeats(false);
    for put in puts.await.expect("no panic") {
        fails_as(put, error::CORRUPT);
    }
}

#[tokio::test]
async fn one_heartbeat_answers_all_who_wait_for_placement() {
    let cluster = Cluster::local(&[]).await;
    let client = ClusterClient::new(cluster.channel().await);
    let list = |mut client: ClusterClient<Channel>| async move {
        client.member_list(MemberListRequest { linearizable: true }).await
    };
    list(client.clone()).await.expect("served");
    let before = cluster.placement.heartbeats();
    cluster.world.hold_heartbeats(true);
    let lists = tokio::spawn(join_all((0..50).map(|_| list(client.clone()))));
    while cluster.proxy.in_flight() < 50 {
        tokio::task::yield_now().await;
    }
    cluster.world.hold_heartbeats(false);
    for list in lists.await.expect("no panic") {
        list.expect("served");
    }
    let asked = cluster.placement.heartbeats() - before;
    assert!(asked < 10, "{asked} heartbeats for 50 lists");
}

#[tokio::test]
async fn an_alarm_is_listed_once_the_changes_before_it_have_ended() {
    let cluster = Cluster::local(&[]).await;
    let mut client = cluster.client().await;
    client.put("k", "0").await.expect("served");
    let (release, held) = oneshot::channel();
    cluster.world.script(1, StoreBehaviour::Hold(held));
    let before = cluster.world.reached_so_far();
    let under_way = {
        let mut client = client.clone();
        tokio::spawn(async move { client.put("k", "1").await })
    };
    cluster.world.reached(before, 1).await;
    cluster.placement.word.lock().alarms = vec![pb::RaisedAlarm { member_id: 7, kind: AlarmType::Corrupt.into() }];
    let mut maintenance = MaintenanceClient::new(cluster.channel().await);
    let mut soon = tonic::Request::new(AlarmRequest::default());
    soon.set_timeout(Duration::from_millis(300));
    assert!(maintenance.alarm(soon).await.is_err(), "the put may still be confirmed");
    release.send(()).expect("still waited for");
    under_way.await.expect("no panic").expect("it was let in before");
    let listed = maintenance.alarm(AlarmRequest::default()).await.expect("served").into_inner().alarms;
    assert_eq!(listed.len(), 1);
    fails_as(client.put("k", "2").await, error::CORRUPT);
}

#[tokio::test]
async fn an_alarm_that_this_server_has_not_heard_of_can_be_disarmed() {
    let cluster = Cluster::local(&[]).await;
    let mut maintenance = MaintenanceClient::new(cluster.channel().await);
    assert!(maintenance.alarm(AlarmRequest::default()).await.expect("served").into_inner().alarms.is_empty());
    cluster.world.hold_heartbeats(true);
    let (member_id, corrupt) = (7, AlarmType::Corrupt.into());
    cluster.placement.word.lock().alarms = vec![pb::RaisedAlarm { member_id, kind: corrupt }];
    let disarm = AlarmRequest { action: alarm_request::AlarmAction::Deactivate.into(), member_id, alarm: corrupt };
    maintenance.alarm(disarm).await.expect("placement has it");
    assert!(cluster.placement.word.lock().alarms.is_empty());
    maintenance.alarm(disarm).await.expect("there is nothing to do");
}

#[tokio::test]
async fn an_unfinished_restore_forbids_changes_and_is_not_listed_as_an_alarm() {
    let cluster = Cluster::local(&[]).await;
    cluster.placement.word.lock().closed_by = Some(pb::ClosedBy { restore: true, ..Default::default() });
    let mut maintenance = MaintenanceClient::new(cluster.channel().await);
    assert!(maintenance.alarm(AlarmRequest::default()).await.expect("served").into_inner().alarms.is_empty());
    let status = cluster.client().await.put("k", "1").await.expect_err("the cluster is closed");
    assert!(status.message().contains("a backup is being restored"), "{status}");
}

/// `braid migrate` would conclude that this cluster accepts writes.
#[tokio::test]
async fn alarms_are_not_listed_from_memory() {
    let cluster = Cluster::local(&[]).await;
    let mut maintenance = MaintenanceClient::new(cluster.channel().await);
    assert!(maintenance.alarm(AlarmRequest::default()).await.expect("served").into_inner().alarms.is_empty());
    cluster.world.hold_heartbeats(true);
    cluster.placement.word.lock().alarms = vec![pb::RaisedAlarm { member_id: 7, kind: AlarmType::Corrupt.into() }];
    let mut soon = tonic::Request::new(AlarmRequest::default());
    soon.set_timeout(Duration::from_secs(1));
    let status = maintenance.alarm(soon).await.expect_err("placement does not answer");
    assert!(matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled), "{status}");
    cluster.world.hold_heartbeats(false);
    assert_eq!(maintenance.alarm(AlarmRequest::default()).await.expect("served").into_inner().alarms.len(), 1);
}

/// Types of HTTP/2's frames.
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

/// A frame of HTTP/2.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

#[tokio::test]
async fn requests_that_are_given_up_unseen_end_no_connection() {
    const GIVEN_UP: u32 = 10_000;
    let cluster = Cluster::local(&[]).await;
    let mut stream = TcpStream::connect(cluster.address).await.expect("the proxy listens");
    // Fields from HPACK's table: POST and GET, http; then a path by its name's place.
    let cancelled =
        |id| [frame(HEADERS, 0x4, id, &[0x83, 0x86, 0x84]), frame(RESET, 0, id, &8_u32.to_be_bytes())].concat();
    let last = 2 * GIVEN_UP + 1;
    let alive = [&[0x82, 0x86, 0x44, 6][..], b"/livez"].concat();
    let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    frames.extend(frame(SETTINGS, 0, 0, &[]));
    (0..GIVEN_UP).for_each(|number| frames.extend(cancelled(2 * number + 1)));
    frames.extend(frame(HEADERS, 0x5, last, &alive));
    // The proxy has its turn when all of it is there: one thread runs both.
    stream.write_all(&frames).await.expect("sent");
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.expect("the connection stands");
        let [a, b, c, kind, _, stream_id @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        stream.read_exact(&mut payload).await.expect("a whole frame");
        assert_ne!(kind, GOAWAY, "{}", String::from_utf8_lossy(&payload));
        if kind == HEADERS && u32::from_be_bytes(stream_id) == last {
            break;
        }
    }
}
