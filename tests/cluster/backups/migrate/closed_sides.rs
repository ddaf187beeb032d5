//! Only one side of a migration serves clients, and the new side never opens without the users or with half of a change.

use braid_control::pb::restoration_client::RestorationClient;
use braid_control::pb::{FinishRestoreRequest, ListRestoredRequest, ReadRestoredRequest, RestoreEnd, RestorePart};
use braid_proto::etcd::etcdserverpb::LeaseKeepAliveRequest;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use futures::stream::{self, StreamExt as _};
use tokio::sync::mpsc;
use tonic::Code;

use super::{FILLED, LEFT, MigrateRun, STOP, call, must_outlive_its_lease, put_leased, rejects_gets};
use crate::api::etcdctl::Etcdctl;
use crate::harness::clients::RunningProgram;
use crate::harness::etcd::EtcdProcess;
use crate::harness::{TestCluster, free_url, wait_for};

const ROOT: &str = "--user=root:secret";
const ANN: &str = "--user=ann:pass";
const NO_LOGIN: &str = "user name is empty";
const TAKE_OVER: [&str; 2] = ["cut-over", "--old-side-is-gone"];

/// An etcd with the key `a`, and an empty cluster.
fn sides() -> (EtcdProcess, TestCluster, MigrateRun) {
    sides_from(EtcdProcess::reference(&["--bcrypt-cost=4"]))
}

fn sides_from(etcd: EtcdProcess) -> (EtcdProcess, TestCluster, MigrateRun) {
    let cluster = TestCluster::dev(&["--bcrypt-cost", "4"]);
    Etcdctl::at(&etcd.url).put("a", "1");
    let this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    (etcd, cluster, this)
}

fn enable_users(server: &Etcdctl) {
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "role add app",
        "role grant-permission app readwrite a",
        "user add ann:pass",
        "user grant-role ann app",
        "auth enable",
    ] {
        server.lines(&line.split(' ').collect::<Vec<_>>());
    }
}

fn follow_as_root(this: &MigrateRun) -> RunningProgram {
    let running = RunningProgram::start(&mut this.command(&["follow", ROOT]));
    while !running.line().contains("behind") {}
    running
}

#[test]
fn new_side_gives_no_data_without_the_secret_and_a_take_over_keeps_the_users() {
    let (mut etcd, cluster, this) = sides();
    enable_users(&Etcdctl::at(&etcd.url));
    let running = follow_as_root(&this);
    let is_closed_and_guarded = || {
        rejects_gets(&this.to, FILLED);
        assert!(!cluster.admin_output(&["store", "list"]).status.success());
        assert!(cluster.admin_output(&[ROOT, "store", "list"]).status.success());
    };
    is_closed_and_guarded();
    let source = || this.source();
    let codes = call(&this.to, async |channel| {
        let mut client = RestorationClient::new(channel);
        let end = Some(RestoreEnd { revision: 2, ..RestoreEnd::default() });
        let part = Some(RestorePart { end, ..RestorePart::default() });
        let finish = FinishRestoreRequest { source: source(), part, ..Default::default() };
        [
            client.read_restored(ReadRestoredRequest { source: source(), ranges: Vec::new() }).await.err(),
            client.list_restored(ListRestoredRequest { source: source(), ..Default::default() }).await.err(),
            client.finish_restore(stream::iter([finish])).await.err(),
        ]
    });
    let (denied, no_login) = (Some(Code::PermissionDenied), Some(braid_proto::error::USER_EMPTY.code));
    assert_eq!(codes.map(|status| status.map(|status| status.code())), [denied, denied, no_login]);
    _ = running.interrupt().remaining_output();
    this.does(&["undo", ROOT]);
    is_closed_and_guarded();

    etcd.process.kill().expect("it can be killed");
    this.does(&[TAKE_OVER[0], TAKE_OVER[1], ROOT]);
    rejects_gets(&this.to, NO_LOGIN);
    assert_eq!(Etcdctl::of(&cluster).lines(&[ANN, "get", "a"]), ["a", "1"]);
}

/// One login serves both sides, and the new side has the earlier password until `follow` has saved the users again.
#[test]
fn migration_continues_after_the_password_of_root_has_changed() {
    let (mut etcd, cluster, this) = sides();
    let old = Etcdctl::at(&etcd.url);
    enable_users(&old);
    _ = follow_as_root(&this).interrupt().remaining_output();
    old.lines_with(&[ROOT, "user", "passwd", "root", "--interactive=false"], "changed");
    this.cuts_over_with_stop(&mut etcd, &["--user=root:changed"]);
    assert_eq!(Etcdctl::of(&cluster).lines(&["--user=root:changed", "get", "a"]), ["a", "1"]);
}

#[test]
fn take_over_has_the_users_that_were_added_while_following() {
    let (mut etcd, cluster, this) = sides();
    let running = follow_as_root(&this);
    enable_users(&Etcdctl::at(&etcd.url));
    wait_for("the users to be saved", || (this.noted()["saved_users"]["is_enabled"] == true).then_some(()));
    running.kill();
    etcd.process.kill().expect("it can be killed");
    this.does(&[TAKE_OVER[0], TAKE_OVER[1], ROOT]);
    rejects_gets(&this.to, NO_LOGIN);
    assert_eq!(Etcdctl::of(&cluster).lines(&[ANN, "get", "a"]), ["a", "1"]);
}

#[test]
fn take_over_requires_a_login_if_the_users_could_not_be_saved() {
    let (mut etcd, cluster, this) = sides();
    let running = this.follow("behind");
    enable_users(&Etcdctl::at(&etcd.url));
    assert!(!running.end().1.success(), "it has no login");
    etcd.process.kill().expect("it can be killed");
    let said = this.does(&TAKE_OVER);
    assert!(said.contains("log in as root"), "{said}");
    rejects_gets(&this.to, NO_LOGIN);
    let root = format!("--user=root:{}", this.noted()["password"].as_str().expect("text"));
    assert_eq!(Etcdctl::of(&cluster).lines(&[&root, "get", "a"]), ["a", "1"]);
}

#[test]
fn take_over_completes_the_part_that_was_being_loaded() {
    let (mut etcd, cluster, this) = sides();
    _ = this.follow("behind").interrupt().remaining_output();
    this.does(&["undo"]);
    // Another migration writes the file that this one would have written just before it was killed.
    let other_cluster = TestCluster::dev(&[]);
    let other = MigrateRun::new(&etcd.url, &other_cluster.endpoints[0]);
    let running = other.follow("behind");
    Etcdctl::at(&etcd.url).lines_with(&["txn"], "\nput a 2\nput z 2\n\n\n");
    other.reaches(3);
    running.kill();
    std::fs::copy(other.notes.path().join("last-part"), this.notes.path().join("last-part")).expect("it is copied");
    etcd.process.kill().expect("it can be killed");
    assert!(this.does(&TAKE_OVER).contains("everything up to revision 3 "));
    assert_eq!(Etcdctl::of(&cluster).lines(&["get", "", "--prefix"]), ["a", "2", "z", "2"]);
}

/// The address that etcd advertises refuses connections all the time, like a loopback address that is dialled on another machine.
#[test]
fn etcd_with_users_is_left_unchanged_and_the_operator_confirms_a_stop_that_cannot_be_seen() {
    let advertised = format!("--advertise-client-urls={}", free_url());
    let (mut etcd, cluster, this) = sides_from(EtcdProcess::reference(&["--bcrypt-cost=4", &advertised]));
    let (old, new) = (Etcdctl::at(&etcd.url), Etcdctl::of(&cluster));
    let lease = put_leased(&old, "lock");
    enable_users(&old);
    _ = follow_as_root(&this).interrupt().remaining_output();
    let (running, request) = this.start(&["cut-over", ROOT], STOP);
    assert!(request.contains(TAKE_OVER[1]), "{request}");
    assert_eq!(old.lines(&[ANN, "get", "a"]), ["a", "1"]);
    assert_eq!(old.lines(&[ROOT, "user", "list"]), ["ann", "root"]);
    running.kill();
    let take_over = [TAKE_OVER[0], TAKE_OVER[1], ROOT];
    this.rejects(&take_over, "still accepts connections");
    etcd.process.kill().expect("it can be killed");
    this.rejects(&["cut-over", ROOT, "--at-most=2s"], "add --old-side-is-gone");
    rejects_gets(&this.to, FILLED);
    assert!(this.does(&take_over).contains("It has all changes of the old side"));
    assert_eq!(new.lines(&[ANN, "get", "a"]), ["a", "1"]);
    assert!(new.lines(&[ROOT, "lease", "keep-alive", "--once", &lease])[0].contains("TTL(600)"));
    // The auth revisions that the two sides have reported.
    let notes = this.noted();
    let [before, after] =
        [&notes["saved_users"]["revision"], &notes["users"]].map(|revision| revision.as_u64().expect("a number"));
    assert!(after > before, "tokens that etcd has revoked stay invalid");

    // An undo is given up, because etcd does not start.
    this.start(&["undo", ROOT], "start the members of etcd now").0.kill();
    assert!(new.error(&[ANN, "get", "a"], b"").contains(LEFT));
    this.does(&take_over);
    this.undoes_with_start(&mut etcd, &[ROOT]);
    assert_eq!(old.lines(&[ANN, "put", "a", "2"]), ["OK"]);
    assert_eq!(old.lines(&[ROOT, "user", "list"]), ["ann", "root"]);
    rejects_gets(&this.from, NO_LOGIN);
}

/// etcd 3.5.1 renews leases without a login.
#[test]
fn new_side_opens_only_once_an_etcd_that_renews_leases_in_spite_of_its_lock_has_stopped() {
    let (mut etcd, cluster, this) = sides_from(EtcdProcess::start());
    let (old, new) = (Etcdctl::at(&etcd.url), Etcdctl::of(&cluster));
    let lease = put_leased(&old, "lock");
    _ = this.follow("behind").interrupt().remaining_output();
    assert!(!this.start(&["cut-over"], STOP).0.interrupt().end().1.success());
    assert!(old.lines(&["user", "list"]).is_empty(), "the lock is reverted");
    old.put("a", "2");

    this.start(&["cut-over"], STOP).0.kill();
    etcd.process.pause().expect("it can be paused");
    let (running, _) = this.start(&["cut-over"], STOP);
    rejects_gets(&this.to, FILLED);
    running.kill();
    etcd.process.resume().expect("it goes on");
    call(&this.from, async |channel| {
        let renewal = LeaseKeepAliveRequest { id: i64::from_str_radix(&lease, 16).expect("an id") };
        let (requests, mut queued) = mpsc::unbounded_channel();
        let sent = stream::iter([renewal]).chain(stream::poll_fn(move |context| queued.poll_recv(context)));
        let mut responses = LeaseClient::new(channel).lease_keep_alive(sent).await.expect("a stream").into_inner();
        assert_eq!(responses.message().await.expect("it is renewed").map(|response| response.ttl), Some(600));
        let (running, _) = this.start(&["cut-over"], STOP);
        // It refuses connections at once, but serves open streams for several seconds.
        etcd.process.terminate().expect("it can be signalled");
        assert!(running.remaining_output().concat().contains("Keep etcd stopped"));
        // The stream may have ended already.
        _ = requests.send(renewal);
        let response = responses.message().await;
        assert!(!matches!(response, Ok(Some(_))), "{response:?}");
    });
    assert_eq!(new.get("a"), ["a", "2"]);
    assert!(new.lines(&["lease", "keep-alive", "--once", &lease])[0].contains("TTL(600)"));
    this.rejects(&["follow"], "keep it stopped");

    etcd.process.kill().expect("it can be killed");
    this.undoes_with_start(&mut etcd, &["--lose-writes"]);
    must_outlive_its_lease(&old, "lock", &lease);
    // As if it had been killed before it could record that it had removed the lock.
    this.note("is_locked", true.into());
    this.is_at("undoing");
    this.does(&["undo"]);
    assert!(old.lines(&["user", "list"]).is_empty());
}

#[test]
fn side_that_clients_have_left_rejects_gets_and_braid_also_open_keep_alive_streams() {
    let (etcd, _cluster, this) = sides();
    let old = Etcdctl::at(&etcd.url);
    let id = old.json(&["lease", "grant", "600"])["ID"].as_i64().expect("an id");
    this.cuts_over();
    rejects_gets(&this.from, NO_LOGIN);

    call(&this.to, async |channel| {
        let (renewal, mut lessor) = (LeaseKeepAliveRequest { id }, LeaseClient::new(channel));
        let (requests, mut queued) = mpsc::unbounded_channel();
        let sent = stream::iter([renewal]).chain(stream::poll_fn(move |context| queued.poll_recv(context)));
        let mut responses = lessor.lease_keep_alive(sent).await.expect("a stream").into_inner();
        assert_eq!(responses.message().await.expect("it is renewed").map(|response| response.ttl), Some(600));
        this.does(&["undo"]);
        // The stream may have ended already.
        _ = requests.send(renewal);
        let on_open_stream = responses.message().await;
        let on_new_stream =
            async { lessor.lease_keep_alive(stream::iter([renewal])).await?.into_inner().message().await };
        for response in [on_open_stream, on_new_stream.await] {
            assert!(response.as_ref().is_err_and(|status| status.message().contains(LEFT)), "{response:?}");
        }
    });
    rejects_gets(&this.to, LEFT);
    assert_eq!(old.get("a"), ["a", "1"]);
}

#[test]
fn watch_from_a_final_delete_at_which_etcd_was_compacted_is_cancelled_and_etcd_can_follow_back() {
    let (etcd, cluster, this) = sides_from(EtcdProcess::start());
    let (old, new) = (Etcdctl::at(&etcd.url), Etcdctl::of(&cluster));
    old.put("k", "1");
    old.lines(&["del", "k"]);
    old.lines(&["compaction", "4", "--physical"]);
    this.cuts_over();
    assert!(new.error(&["get", "k", "--rev=4"], b"").contains("has been compacted"), "so a watch from there ends");
    // Only older releases drop that delete. Without leases they need not stop, but only braid 0.7.0 has begun to keep them in sync.
    this.rejects(&["follow"], "renews leases in spite of its lock");
    this.is_at("returning");
    let running = this.follow("behind");
    new.put("b", "1");
    this.reaches(new.revision_of("b"));
    _ = running.interrupt().remaining_output();
    this.does(&["undo"]);
    assert_eq!(old.get("b"), ["b", "1"]);
}

#[test]
fn migration_of_release_0_6_is_refused() {
    let (_etcd, _cluster, this) = sides();
    _ = this.follow("behind").interrupt().remaining_output();
    this.note("secret", serde_json::Value::Null);
    for command in ["follow", "cut-over", "undo"] {
        this.rejects(&[command], "begun by braid 0.6.0");
    }
}
