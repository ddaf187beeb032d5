//! A cluster that is being restored serves no clients, and opens only with the backup's keys and users.

use std::path::Path;
use std::time::Duration;

use braid_control::admin::RESTORE_SECRET;
use braid_control::pb::archival_client::ArchivalClient;
use braid_control::pb::restoration_client::RestorationClient;
use braid_control::pb::standby_report::Finding;
use braid_control::pb::user_change::Change;
use braid_control::pb::{
    BeginRestoreRequest, ChangeUsersRequest, FinishRestoreRequest, GetRestoreRequest, ListRestoredRequest,
    LoadRestoreRequest, MetadataContent, ReadOthersRequest, ReadRestoredRequest, ReadVersionsRequest, RestoreEnd,
    RestorePart, RestoreProgress, RestoredLease, SourceRoot, Standby, StandbyMetadata, StandbyReport, UserChange,
};
use braid_loadtest::process::ChildProcess;
use braid_placement_client::PlacementClient;
use braid_proto::error::USER_EMPTY;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{
    AuthRoleAddRequest, AuthStatusRequest, AuthUserAddRequest, AuthenticateRequest, HashKvRequest, RangeRequest,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::{RestoredChange, RestoredTxn};
use braid_proxy::control_calls::ControlCalls as _;
use etcd_client::{Client, Error, Txn, TxnOp, WatchOptions};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request};

use crate::api::etcdctl::Etcdctl;
use crate::backups::point_in_time::{command, command_outcome, says};
use crate::harness::{TestCluster, WAIT_TIMEOUT, http_get, spec, texts, wait_for};
use crate::upgrade::fixtures::{self, ROOT};

/// Waits until a server that was restarted answers `etcdctl endpoint health`, which works during a restore.
pub fn wait_until_probed(server: &Etcdctl) {
    wait_for("the server to be healthy", || server.output(&["endpoint", "health"], b"").status.success().then_some(()));
}

/// A client of placement at the peer port of the first server. It can do what a server does that has not heard of the restore yet.
pub fn placement_of(cluster: &TestCluster) -> PlacementClient {
    let listed = Etcdctl::of(cluster).json(&["member", "list"]);
    let url = listed["members"][0]["peerURLs"][0].as_str().expect("a URL");
    PlacementClient::new(vec![url.trim_start_matches("http://").to_owned()])
}

#[track_caller]
fn must_be_closed<T>(result: Result<T, Error>) {
    match result.err() {
        Some(Error::GRpcStatus(status)) if status.message().contains("a backup is being restored") => {
            assert_eq!(status.code() as i32, Code::Unavailable as i32, "clients retry it");
        }
        other => panic!("{other:?}"),
    }
}

fn role(name: &str) -> Vec<UserChange> {
    vec![UserChange { change: Some(Change::AddRole(AuthRoleAddRequest { name: name.to_owned() })) }]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_rejects_clients_and_opens_only_with_its_keys_and_users() {
    let cluster = TestCluster::servers_of(1, &[]);
    let (url, source) = (cluster.endpoints[0].clone(), "a backup".to_owned());
    let mut client = Client::connect([&url], None).await.expect("a connection");
    let from_old_cluster = || Some(WatchOptions::new().with_start_revision(7));
    let mut watch = client.watch("health", from_old_cluster()).await.expect("the cluster is open");

    let mut restore = RestorationClient::connect(url.clone()).await.expect("a connection");
    let begin = BeginRestoreRequest { source: source.clone(), ..BeginRestoreRequest::default() };
    restore.begin_restore(begin).await.expect("a forgotten client does not keep it from beginning");
    must_be_closed::<()>(loop {
        match watch.message().await {
            Ok(response) => assert!(response.is_some(), "the watch ends with an error"),
            Err(error) => break Err(error),
        }
    });
    let kv = KeyValue {
        key: "health".into(),
        value: "secret".into(),
        create_revision: 5,
        version: 1,
        ..KeyValue::default()
    };
    let txns = vec![RestoredTxn { revision: 5, changes: vec![RestoredChange { kv: Some(kv), ..Default::default() }] }];
    let part = Some(RestorePart { txns, ..RestorePart::default() });
    let load = LoadRestoreRequest { source: source.clone(), part, ..LoadRestoreRequest::default() };
    while let Err(status) = restore.load_restore(load.clone()).await {
        assert_eq!(status.code(), Code::Unavailable, "the region may still know of the watch: {status}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // Like a client of a server that has not heard yet of the restore.
    let foreign = ChangeUsersRequest { change: role("foreign").pop() };
    placement_of(&cluster).change_users(foreign, Instant::now() + WAIT_TIMEOUT).await.expect("it is taken");

    let finish = |keys| {
        let end = Some(RestoreEnd { revision: 100, compacted: 100, ..Default::default() });
        let part = Some(RestorePart { users: role("app"), end, ..RestorePart::default() });
        let progress = Some(RestoreProgress { revision: 5, keys: Some(keys), ..RestoreProgress::default() });
        futures::stream::iter([FinishRestoreRequest { source: source.clone(), part, progress, ..Default::default() }])
    };
    let rejected = restore.finish_restore(finish(2)).await.expect_err("a key is missing");
    assert!(rejected.message().contains("has 1 keys, but the backup has 2"), "{rejected}");

    // The sequencer is beyond the key by now.
    must_be_closed(client.get("a", None).await);
    must_be_closed(client.txn(Txn::new().and_then([TxnOp::get("health", None)])).await);
    must_be_closed(client.watch("health", from_old_cluster()).await);
    must_be_closed(client.lease_time_to_live(1, None).await);
    must_be_closed(client.role_add("late").await);
    assert!(client.get("health", None).await.expect("it is a probe").kvs().is_empty());
    assert_eq!(["/livez", "/readyz"].map(|path| http_get(&url, path).expect("it answers").0), [200; 2]);
    must_be_closed(client.role_list().await);
    // Up to 0.6.0, this header gave anyone the keys.
    let mut keys_only = Request::new(RangeRequest { key: "a".into(), keys_only: true, ..RangeRequest::default() });
    keys_only.metadata_mut().insert("braid-partial-data", "true".parse().expect("ASCII"));
    let mut kv = KvClient::connect(url.clone()).await.expect("a connection");
    let mut archival = ArchivalClient::connect(url.clone()).await.expect("a connection");
    let versions = ReadVersionsRequest { revision: 100, ordered: true, ..ReadVersionsRequest::default() };
    let rejected = [
        kv.range(keys_only).await.err(),
        archival.read_versions(versions).await.err(),
        archival.read_others(ReadOthersRequest::default()).await.err(),
    ];
    assert_eq!(rejected.map(|status| status.map(|status| status.code())), [Some(Code::Unavailable); 3]);
    let read = ReadRestoredRequest { source: source.clone(), ranges: vec![RangeRequest::default()] };
    assert_eq!(restore.read_restored(read).await.expect_err("it has no secret").code(), Code::PermissionDenied);

    restore.finish_restore(finish(1)).await.expect("it has all keys");
    assert_eq!(client.role_list().await.expect("it is open").roles(), ["app"]);
    assert_eq!(client.get("health", None).await.expect("it is open").kvs().len(), 1);
}

const SOURCE: &str = "another cluster";

/// The key `lock` at revision 5, with the lease 7.
fn load_lock() -> LoadRestoreRequest {
    let kv = KeyValue { key: "lock".into(), create_revision: 5, version: 1, lease: 7, ..KeyValue::default() };
    let txns = vec![RestoredTxn { revision: 5, changes: vec![RestoredChange { kv: Some(kv), ..Default::default() }] }];
    let part = Some(RestorePart { txns, ..RestorePart::default() });
    LoadRestoreRequest { source: SOURCE.to_owned(), part, ..LoadRestoreRequest::default() }
}

/// A request with a secret that repeats `secret`.
fn with<T>(secret: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(RESTORE_SECRET, secret.repeat(16).parse().expect("ASCII"));
    request
}

async fn begin_standby(url: &str, source_cluster: u64) -> RestorationClient<Channel> {
    let mut restore = RestorationClient::connect(url.to_owned()).await.expect("a connection");
    let source = if source_cluster == 0 { "unknown" } else { SOURCE }.to_owned();
    let standby = Some(Standby { source_cluster, ..Standby::default() });
    restore.begin_restore(BeginRestoreRequest { source, standby, ..Default::default() }).await.expect("it is empty");
    restore
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_is_promoted_from_what_it_has_stored_after_a_restart() {
    let mut cluster = TestCluster::dev(&[]);
    let url = cluster.endpoints[0].clone();
    begin_standby(&url, 0).await;
    must_be_closed(Client::connect([&url], None).await.expect("a connection").get("lock", None).await);
    let mut restore = begin_standby(&url, 1).await;
    restore.load_restore(load_lock()).await.expect("it is loaded");
    let add = AuthUserAddRequest { name: "ann".to_owned(), ..AuthUserAddRequest::default() };
    let users = vec![UserChange { change: Some(Change::AddUser(add)) }];
    let leases = vec![RestoredLease { id: 7, ttl: 600, keys: Vec::new() }];
    let part = Some(RestorePart { leases, users, auth_revision: 1 << 45, ..RestorePart::default() });
    let content = Some(MetadataContent { part, ..MetadataContent::default() });
    let metadata = Some(StandbyMetadata { revision: 5, time: 1, digest: "d".into(), content });
    let progress = Some(RestoreProgress { revision: 5, sent: 5, keys: Some(1), ..RestoreProgress::default() });
    let store = LoadRestoreRequest {
        source: SOURCE.to_owned(),
        part: None,
        progress: progress.clone(),
        metadata,
        ..Default::default()
    };
    restore.load_restore(store).await.expect("it is stored");

    cluster.process("dev").kill().expect("it can be killed");
    cluster.process("dev").restart().expect("it starts again");
    wait_until_probed(&Etcdctl::of(&cluster));
    let mut restore = RestorationClient::connect(url.clone()).await.expect("a connection");
    let checkpoint = restore.get_restore(GetRestoreRequest {}).await.expect("it is known").into_inner().checkpoint;
    assert_eq!(checkpoint.and_then(|it| it.metadata).map(|it| it.content), Some(None), "users are not shown");
    let finish = |digest: &'static str| {
        let part = Some(RestorePart {
            end: Some(RestoreEnd { revision: 6, compacted: 6, bump: 1, keep_leases: false }),
            ..Default::default()
        });
        let (source, progress, stored_metadata) = (SOURCE.to_owned(), progress.clone(), Some(digest.into()));
        futures::stream::iter([FinishRestoreRequest { source, part, progress, stored_metadata, ..Default::default() }])
    };
    assert_eq!(restore.finish_restore(finish("other")).await.expect_err("it is outdated").code(), Code::OutOfRange);
    let done = restore.finish_restore(finish("d")).await.expect("it needs no backup").into_inner();
    assert!(done.revision > 1_000_000_000_000 && (done.users, done.leases) == (1, 1), "{done:?}");
    let server = Etcdctl::of(&cluster);
    assert_eq!(server.lines(&["user", "list"]), ["ann"]);
    assert!(server.lines(&["lease", "timetolive", "7", "--keys"])[0].contains("[lock]"));
    let status = AuthClient::connect(url).await.expect("a connection").auth_status(AuthStatusRequest {}).await;
    assert!(status.expect("anyone may ask").into_inner().auth_revision > 1 << 45, "older tokens are void");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_command_with_the_secret_reads_or_opens_a_migration() {
    let cluster = TestCluster::dev(&[]);
    let mut restore = RestorationClient::connect(cluster.endpoints[0].clone()).await.expect("a connection");
    let source = || SOURCE.to_owned();
    let begin = BeginRestoreRequest { source: source(), is_migration: true, ..BeginRestoreRequest::default() };
    assert!(restore.begin_restore(with("a", begin.clone())).await.expect("it is empty").into_inner().has_secret);
    restore.load_restore(with("a", load_lock())).await.expect("it has the secret");

    let part = Some(RestorePart { end: Some(RestoreEnd { revision: 5, ..Default::default() }), ..Default::default() });
    let finish = futures::stream::iter([FinishRestoreRequest { source: source(), part, ..Default::default() }]);
    let read = ReadRestoredRequest { source: source(), ranges: Vec::new() };
    let rejected = [
        restore.begin_restore(with("b", begin)).await.err(),
        restore.load_restore(load_lock()).await.err(),
        restore.list_restored(ListRestoredRequest { source: source(), ..Default::default() }).await.err(),
        restore.read_restored(with("b", read)).await.err(),
        restore.finish_restore(finish).await.err(),
    ];
    assert_eq!(rejected.map(|status| status.map(|status| status.code())), [Some(Code::PermissionDenied); 5]);
}

/// The server starts before its quorum, and the read waits there.
#[test]
fn closed_cluster_serves_no_read_that_has_waited_through_a_restart() {
    let mut cluster = TestCluster::servers(&[]);
    let (url, runtime) = (cluster.endpoints[0].clone(), tokio::runtime::Runtime::new().expect("a runtime"));
    runtime.block_on(async { begin_standby(&url, 1).await.load_restore(load_lock()).await.expect("it is loaded") });
    cluster.processes.iter_mut().for_each(|process| process.kill().expect("it can be killed"));
    cluster.process("n1").restart().expect("it starts again");
    wait_for("n1 to listen", || http_get(&url, "/version").ok());
    let read = || {
        let url = url.clone();
        runtime.spawn(async move {
            let range = RangeRequest { key: "lock".into(), serializable: true, ..RangeRequest::default() };
            KvClient::connect(url).await.expect("a connection").range(range).await.map(drop)
        })
    };
    // By the time that this read fails, the server has run for seconds without a response of placement.
    runtime.block_on(read()).expect("it ends").expect_err("there is no quorum");
    let waiting = read();
    for name in ["n2", "n3"] {
        cluster.process(name).restart().expect("it starts again");
    }
    let status = runtime.block_on(waiting).expect("it ends").expect_err("the cluster is closed");
    assert_eq!(status.code(), Code::Unavailable, "{status}");
}

#[test]
fn stranger_cannot_list_or_open_the_standby_of_a_cluster_with_users() {
    let [primary, standby] = [(); 2].map(|()| TestCluster::dev(&["--bcrypt-cost", "4"]));
    let (server, dest, url) = (Etcdctl::of(&primary), primary.path("backups"), standby.endpoints[0].clone());
    server.put("key", "secret");
    for words in ["user add root:old", "user grant-role root root", "auth enable"] {
        server.lines(&words.split(' ').collect::<Vec<_>>());
    }
    // Each follower is a new process, and the second one never sees the first password.
    for (password, next) in [("old", "new"), ("new", "newer")] {
        let user = format!("--user=root:{password}");
        let revision = server.json(&[&user, "put", "key", password])["header"]["revision"].clone();
        says(&mut command(&["backup", "create", &dest, &user, "--endpoints", &primary.endpoints[0]]));
        let follow = texts(&["restore", &dest, "--follow", "--endpoints", &url]);
        let mut follow = ChildProcess::start(spec(Path::new(&standby.path("")), "follow", follow)).expect("it starts");
        wait_for("the standby to catch up", || {
            let health = standby.admin_output(&[&user, "health"]).stdout;
            String::from_utf8_lossy(&health).contains(&format!("has revision {revision},")).then_some(())
        });
        follow.kill().expect("it can be killed");
        server.lines_with(&[&user, "user", "passwd", "root", "--interactive=false"], next);
    }
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let mut restore = RestorationClient::connect(url.clone()).await.expect("a connection");
        let last = restore.get_restore(GetRestoreRequest {}).await.expect("it is known").into_inner();
        let braid_control::pb::RestoreCheckpoint { source, progress, .. } = last.checkpoint.expect("a standby");
        let part = Some(RestorePart { end: Some(RestoreEnd::default()), ..RestorePart::default() });
        let finish = FinishRestoreRequest { source: source.clone(), part, progress, ..Default::default() };
        let login = AuthenticateRequest { name: "root".to_owned(), password: "new".to_owned() };
        let token = AuthClient::connect(url.clone()).await.expect("a connection").authenticate(login).await;
        let mut by_root = Request::new(futures::stream::iter([finish.clone()]));
        by_root.metadata_mut().insert("token", token.expect("root exists").into_inner().token.parse().expect("ASCII"));
        let (progress, finding) =
            (RestoreProgress { is_loaded: true, ..Default::default() }, Finding::KeysMatch(false));
        let end_loading = LoadRestoreRequest { source: source.clone(), progress: Some(progress), ..Default::default() };
        let report = StandbyReport { source: source.clone(), recoveries: 0, finding: Some(finding) };
        let without_login = [
            restore.finish_restore(futures::stream::iter([finish])).await.err(),
            restore.load_restore(end_loading).await.err(),
            restore.report_standby(report).await.err(),
        ];
        for status in without_login {
            assert!(status.as_ref().is_some_and(|it| it.message() == USER_EMPTY.message), "{status:?}");
        }
        let rejected = [
            restore.list_restored(ListRestoredRequest { source: source.clone(), ..Default::default() }).await.err(),
            restore.load_restore(LoadRestoreRequest { source, ..load_lock() }).await.err(),
            restore.finish_restore(by_root).await.err(),
        ];
        for status in rejected {
            assert!(status.as_ref().is_some_and(|it| it.message().contains("lacks the secret")), "{status:?}");
        }
    });
    says(&mut command(&["restore", &dest, "--offline", "--user=root:new", "--endpoints", &url]));
    assert_eq!(Etcdctl::of(&standby).lines(&["--user=root:new", "get", "key", "--print-value-only"]), ["new"]);
}

const REFUSAL: &str = "would hold its keys without authentication";

fn start_follower(standby: &TestCluster, dest: &str) -> ChildProcess {
    let args = texts(&["restore", dest, "--follow", "--endpoints", &standby.endpoints[0]]);
    ChildProcess::start(spec(Path::new(&standby.path("")), "follow", args)).expect("it starts")
}

/// Damages the changes of the incremental backups, so that the standby gets no further than the full backup.
fn must_have_authentication_after_the_full_backup(standby: &TestCluster, dest: &str) {
    let entries = |directory: &Path| directory.read_dir().expect("it exists").map(|it| it.expect("an entry").path());
    let backups = entries(Path::new(dest)).flat_map(|cluster| entries(&cluster)).filter(|path| path.is_dir());
    let files = backups.flat_map(|backup| entries(&backup));
    for changes in files.filter(|file| file.to_string_lossy().contains("/changes")) {
        let damaged: Vec<u8> = std::fs::read(&changes).expect("it exists").iter().map(|byte| !byte).collect();
        std::fs::write(&changes, damaged).expect("it is writable");
    }
    let follower = start_follower(standby, dest);
    wait_for("the full backup to be loaded", || {
        follower.log_tail(200).contains("promote the standby with --revision").then_some(())
    });
    let refused = standby.admin_output(&["store", "list"]);
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("--user"), "{refused:?}");
    assert!(standby.admin_output(&[ROOT, "store", "list"]).status.success());
}

#[test]
fn standby_loads_a_backup_by_0_6_with_users_only_after_it_has_authentication() {
    let (mut primary, standby) = (fixtures::open("0.6.0", "primary"), TestCluster::dev(&[]));
    let dest = primary.path("backups");
    let back_up = |primary: &TestCluster| {
        Etcdctl::of(primary).lines(&[ROOT, "put", "later", "value"]);
        says(&mut command(&["backup", "create", &dest, ROOT, "--endpoints", &primary.endpoints[0]]));
    };
    let mut follower = start_follower(&standby, &dest);
    wait_for("health to report the refusal", || {
        String::from_utf8_lossy(&standby.admin_output(&["health"]).stdout).contains(REFUSAL).then_some(())
    });
    assert!(!follower.log_tail(200).contains("loading"), "{}", follower.log_tail(200));
    follower.kill().expect("it can be killed");

    let (is_promoted, said) = command_outcome(&mut command(&["restore", &dest, "--endpoints", &standby.endpoints[0]]));
    assert!(!is_promoted && said.contains(REFUSAL) && said.contains("into empty data directories"), "{said}");

    fixtures::upgrade(&mut primary, "finalize");
    back_up(&primary);
    must_have_authentication_after_the_full_backup(&standby, &dest);
}

#[test]
fn upgraded_standby_loads_no_more_backups_by_0_6_with_users_but_can_be_promoted() {
    let mut standby = fixtures::open("0.6.0", "standby");
    let dest = standby.path("backups");
    fixtures::upgrade(&mut standby, "finalize");
    let follower = start_follower(&standby, &dest);
    wait_for("the refusal", || follower.log_tail(200).contains(REFUSAL).then_some(()));
    assert!(follower.log_tail(200).contains("promote the standby, which loads these backups"));
    says(&mut command(&["restore", &dest, "--endpoints", &standby.endpoints[0]]));
    let server = Etcdctl::of(&standby);
    assert!(!server.output(&["get", "a"], b"").status.success(), "the promoted standby needs a login");
    assert!(server.lines(&[ROOT, "user", "list"]).contains(&"root".to_owned()));
}

#[test]
fn standby_has_authentication_while_it_loads_a_backup_from_before_auth_enable() {
    let [primary, standby] = [(); 2].map(|()| TestCluster::dev(&["--bcrypt-cost", "4"]));
    let (server, dest) = (Etcdctl::of(&primary), primary.path("backups"));
    let create = ["backup", "create", &dest, "--endpoints", &primary.endpoints[0]];
    server.put("key", "value");
    says(&mut command(&create));
    for words in ["put key later", "user add root:secret", "user grant-role root root", "auth enable"] {
        server.lines(&words.split(' ').collect::<Vec<_>>());
    }
    says(command(&create).arg(ROOT));
    must_have_authentication_after_the_full_backup(&standby, &dest);
}

#[test]
fn standby_of_a_cluster_with_users_is_hashed_with_the_secret_instead_of_a_login() {
    let [primary, standby] = [(); 2].map(|()| TestCluster::dev(&["--bcrypt-cost", "4"]));
    let (server, dest, url) = (Etcdctl::of(&primary), primary.path("backups"), standby.endpoints[0].clone());
    server.put("key", "value");
    for words in ["user add root:secret", "user grant-role root root", "auth enable"] {
        server.lines(&words.split(' ').collect::<Vec<_>>());
    }
    says(&mut command(&["backup", "create", &dest, "--user=root:secret", "--endpoints", &primary.endpoints[0]]));
    let follow = texts(&["restore", &dest, "--follow", "--endpoints", &url]);
    let follow = ChildProcess::start(spec(Path::new(&standby.path("")), "follow", follow)).expect("it starts");
    wait_for("the comparison", || follow.log_tail(200).contains("the keys have the hash of").then_some(()));
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let mut maintenance = MaintenanceClient::connect(url).await.expect("a connection");
        for request in [Request::new(HashKvRequest::default()), with("b", HashKvRequest::default())] {
            let status = maintenance.hash_kv(request).await.expect_err("it lacks the secret");
            assert_eq!(status.message(), USER_EMPTY.message);
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_shows_its_key_only_to_the_command_with_the_secret() {
    let cluster = TestCluster::dev(&[]);
    let mut restore = RestorationClient::connect(cluster.endpoints[0].clone()).await.expect("a connection");
    let begin = BeginRestoreRequest { source: SOURCE.to_owned(), ..BeginRestoreRequest::default() };
    restore.begin_restore(with("a", begin.clone())).await.expect("it is empty");
    let user = Some(AuthUserAddRequest { name: "root".to_owned(), ..AuthUserAddRequest::default() });
    let progress = Some(RestoreProgress { next_key: "lock".into(), ..RestoreProgress::default() });
    let load = LoadRestoreRequest { root: Some(SourceRoot { user, ..SourceRoot::default() }), progress, ..load_lock() };
    restore.load_restore(with("a", load)).await.expect("it has the secret");
    for (secret, key) in [("a", "lock"), ("b", "")] {
        let last = restore.get_restore(with(secret, GetRestoreRequest {})).await.expect("anyone may ask").into_inner();
        let dry_run = restore.begin_restore(with(secret, BeginRestoreRequest { dry_run: true, ..begin.clone() })).await;
        let shown =
            [last.checkpoint.and_then(|it| it.progress), dry_run.expect("anyone may ask").into_inner().progress];
        assert!(shown.iter().all(|it| it.as_ref().is_some_and(|it| it.next_key == key)), "{shown:?}");
    }
}

#[test]
fn restore_of_a_backup_with_users_is_protected_by_a_secret() {
    let cluster = TestCluster::dev(&[]);
    let url = &cluster.endpoints[0];
    says(&mut command(&["restore", "proxy/tests/fixtures/etcd-3.7.1.snapshot", "--endpoints", url]));
    let last = tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let login = AuthenticateRequest { name: "root".to_owned(), password: "secret".to_owned() };
        let token = AuthClient::connect(url.clone()).await.expect("a connection").authenticate(login).await;
        let mut request = Request::new(GetRestoreRequest {});
        request.metadata_mut().insert("token", token.expect("root exists").into_inner().token.parse().expect("ASCII"));
        RestorationClient::connect(url.clone()).await.expect("a connection").get_restore(request).await
    });
    assert_eq!(last.expect("root may ask").into_inner().checkpoint.map(|it| it.secret_digest.len()), Some(32));
}
