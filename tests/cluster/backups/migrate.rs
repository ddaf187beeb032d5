//! A running etcd moves to a new cluster under load, with everything that clients know of it, and that can be taken back.

use std::collections::BTreeMap;
use std::sync::Arc;

use braid_control::pb::restoration_client::RestorationClient;
use braid_control::pb::{LoadRestoreRequest, ReadRestoredRequest, RestoreEnd, RestorePart, RestoreProgress};
use braid_loadtest::client::{EndpointAddress, unlimited};
use braid_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{
    AlarmRequest, AlarmType, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    request_op,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::{RestoredChange, RestoredTxn};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::api::etcdctl::Etcdctl;
use crate::backups::point_in_time::put_op;
use crate::harness::certificates::CertificateDir;
use crate::harness::clients::RunningProgram;
use crate::harness::etcd::EtcdProcess;
use crate::harness::{TestCluster, free_url, wait_for};
use crate::operations::consistency::SAME_CRC;

mod closed_sides;
mod comparison;
mod driver;

use driver::MigrateRun;

const PAGE: &str = include_str!("../../../docs/operations/migration.md");
/// The lease with which a move claims its etcd.
const CLAIM: &str = "0000006272616964";
/// What the new side tells clients until the cut-over.
const FILLED: &str = "being filled by braid migrate";
/// What it tells them after an undo.
const LEFT: &str = "moved clients back to etcd";
/// What a cut-over says if only stopping etcd ends its renewals.
const STOP: &str = "stop all members of etcd now";

/// Makes calls without the retries of etcd's clients.
fn call<T>(url: &str, calls: impl AsyncFnOnce(Channel) -> T) -> T {
    let endpoint = Endpoint::from_shared(url.to_owned()).expect("a URL");
    Runtime::new().expect("a runtime").block_on(async { calls(endpoint.connect().await.expect("a connection")).await })
}

fn set_alarm(url: &str, member_id: u64, action: AlarmAction) {
    let alarm = AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Corrupt.into() };
    call(url, async |channel| MaintenanceClient::new(channel).alarm(alarm).await.expect("it is changed"));
}

/// Fails unless a linearizable and a serializable get without a login are both rejected, and say `why`.
#[track_caller]
fn rejects_gets(url: &str, why: &str) {
    for serializable in [false, true] {
        let get = RangeRequest { key: "a".into(), serializable, ..RangeRequest::default() };
        let response = call(url, async |channel| KvClient::new(channel).range(get).await);
        assert!(response.as_ref().is_err_and(|status| status.message().contains(why)), "{response:?}");
    }
}

/// Whether an alarm blocks the writes of a client with these options.
fn is_closed(server: &Etcdctl, options: &[&str]) -> bool {
    let rejected = server.output(&[options, &["del", "nothing"]].concat(), b"").stderr;
    String::from_utf8_lossy(&rejected).contains("corrupt cluster")
}

/// The revision that a read is answered at.
fn newest_revision(server: &Etcdctl, options: &[&str]) -> i64 {
    server.json(&[&["get", "a"], options].concat())["header"]["revision"].as_i64().expect("a revision")
}

/// All keys with their revisions, versions, leases and values.
fn keys(server: &Etcdctl, options: &[&str]) -> Value {
    server.json(&[&["get", "", "--from-key"], options].concat())["kvs"].take()
}

/// The ids of all clients' leases.
fn leases(server: &Etcdctl, options: &[&str]) -> Vec<String> {
    let mut ids = server.lines(&[&["lease", "list"], options].concat());
    ids.retain(|id| id != CLAIM && !id.starts_with("found"));
    ids.sort_unstable();
    ids
}

/// Puts `key` with a new lease of 600 seconds. Returns the id of the lease.
fn put_leased(server: &Etcdctl, key: &str) -> String {
    let lease = server.lines(&["lease", "grant", "600"])[0].split(' ').nth(1).expect("its id").to_owned();
    server.lines(&["put", key, "held", "--lease", &lease]);
    lease
}

/// Fails unless the `lease` of [`put_leased`] has ended, and `key` stays for another TTL.
#[track_caller]
fn must_outlive_its_lease(server: &Etcdctl, key: &str, lease: &str) {
    assert!(server.error(&["lease", "keep-alive", "--once", lease], b"").contains("lease not found"));
    assert_eq!(server.get(key), [key, "held"]);
    let found = server.json(&["get", key])["kvs"][0].take();
    assert_ne!(found["create_revision"], found["mod_revision"], "it keeps its place in a lock's queue");
    let left = server.json(&["lease", "timetolive", &format!("{:x}", found["lease"].as_i64().expect("a lease"))]);
    assert!(left["granted-ttl"] == 600 && left["ttl"].as_i64() > Some(500), "{left}");
}

/// What a client was told: its keys, and the newest revision.
#[derive(Default)]
struct Acked {
    keys: BTreeMap<String, String>,
    revision: i64,
}

/// Puts and deletes keys until that is rejected. Returns why.
async fn write(endpoint: EndpointAddress, number: usize, acked: Arc<Mutex<Acked>>) -> String {
    let channel = endpoint.channel().await.expect("a connection");
    let grant = LeaseGrantRequest { ttl: 3600, id: 0 };
    let lease = LeaseClient::new(channel.clone()).lease_grant(grant).await.expect("a lease").into_inner().id;
    let mut client = unlimited(channel);
    for round in 0.. {
        let key = |of: &str| format!("{of}/{number}/{}", round % 50);
        let value = format!("{round}").repeat(20);
        let delete = DeleteRangeRequest { key: key("m").into(), ..DeleteRangeRequest::default() };
        let delete = RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) };
        let success = vec![put_op(key("a"), &value, lease), put_op(key("z"), &value, 0), delete];
        let done = match client.txn(TxnRequest { success, ..TxnRequest::default() }).await {
            Ok(answer) => answer.into_inner().header.expect("a header").revision,
            Err(why) => return why.to_string(),
        };
        {
            let mut acked = acked.lock();
            acked.keys.extend([(key("a"), value.clone()), (key("z"), value.clone())]);
            acked.keys.remove(&key("m"));
            acked.revision = acked.revision.max(done);
        }
        match client.put(PutRequest { key: key("m").into(), value: "once".into(), ..PutRequest::default() }).await {
            Ok(_) => _ = acked.lock().keys.insert(key("m"), "once".to_owned()),
            Err(why) => return why.to_string(),
        }
    }
    unreachable!("it goes on until it is refused")
}

/// Migrates `etcd` under load into `cluster`, which has no processes yet, and compares both sides. An etcd with users is stopped.
async fn migrate_under_load(etcd: &mut EtcdProcess, cluster: TestCluster) -> (TestCluster, MigrateRun) {
    let old = Etcdctl::with(&etcd.url, &etcd.security.admin());
    for round in 0..20 {
        old.put("before", &round.to_string());
    }
    old.lines(&["compaction", "9"]);
    let acked = Arc::new(Mutex::new(Acked::default()));
    let app = etcd.security.app().address(&etcd.url);
    let writers: Vec<_> = (0..3).map(|n| tokio::spawn(write(app.clone(), n, Arc::clone(&acked)))).collect();
    let acknowledged = || acked.lock().revision;
    wait_for("the load to run", || (acknowledged() > 300).then_some(()));

    let cluster = cluster.with_roles(1, 3, 1, &["--initial-split-keys", "m,z/1"], &[]);
    let (new, this) = (Etcdctl::of(&cluster), MigrateRun::between(etcd, &cluster));
    this.follow("follows from revision").kill();
    let begun = acknowledged();
    wait_for("the load to go on", || (acknowledged() > begun + 100).then_some(()));
    let running = this.follow("behind");
    assert!(this.run(&["cut-over"]).1.contains("stop that first"));
    assert!(new.error(&["put", "early", "1"], b"").contains(FILLED), "clients are kept away");
    cluster.admin(&["region", "split", "a/1"]);
    let begun = acknowledged();
    wait_for("the load to go on", || (acknowledged() > begun + 100).then_some(()));
    this.reaches(begun);
    // In the middle of something: whatever that was is done again.
    running.kill();

    let has_users = etcd.security.admin().login().is_some();
    let (cut_over, _) = this.start(&["cut-over"], if has_users { STOP } else { "renews no leases" });
    for writer in writers {
        let why = writer.await.expect("it does not panic");
        assert!(why.contains("corrupt cluster"), "{why}");
    }
    let acked = std::mem::take(&mut *acked.lock());
    let (past, from) = (format!("--rev={}", acked.revision - 150), (acked.revision - 100).to_string());
    let read = |server: &Etcdctl, options: &[&str]| {
        // Watches go on with the revisions that clients know.
        let watch =
            RunningProgram::start(server.command().args(["watch", "", "--prefix", "--rev", &from]).args(options));
        let events: Vec<_> = (0..300).map(|_| watch.line()).collect();
        (keys(server, options), keys(server, &[&[past.as_str()], options].concat()), leases(server, options), events)
    };
    let left = if has_users { read(&old, &[]) } else { read(&old, &[&this.login()]) };
    if has_users {
        etcd.process.kill().expect("it can be killed");
    }
    assert!(cut_over.remaining_output().concat().contains("clients can use the new cluster"));
    assert_eq!(read(&new, &[]), left);
    let found = left.0.as_array().expect("keys").len();
    assert!(found > 200 && found >= acked.keys.len(), "{found} keys, {} acknowledged", acked.keys.len());
    for (key, value) in acked.keys.iter().step_by(17) {
        assert_eq!(new.get(key), [key.clone(), value.clone()]);
    }
    (cluster, this)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn an_etcd_under_load_moves_with_every_revision_and_goes_back() {
    let mut etcd = EtcdProcess::secure();
    let (cluster, this) = migrate_under_load(&mut etcd, TestCluster::secure()).await;
    cluster.security.must_enforce_users(&this.to);
    let (old, new) = (Etcdctl::with(&etcd.url, &etcd.security.app()), Etcdctl::of(&cluster));

    // Clients have not written to the new side, so the way back loses nothing.
    let last = (keys(&new, &[]), leases(&new, &[]));
    this.undoes_with_start(&mut etcd, &[]);
    assert_eq!((keys(&old, &[]), leases(&old, &[])), last);
    etcd.security.must_enforce_users(&etcd.url);
    old.put("after", "1");
    assert!(new.error(&["put", "after", "1"], b"").contains("corrupt cluster"));
}

/// Only an etcd without users can be kept in sync.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn an_etcd_without_users_gets_the_writes_of_the_new_side_and_clients_go_back() {
    let mut etcd = EtcdProcess::reference(&[]);
    let (cluster, this) = migrate_under_load(&mut etcd, TestCluster::empty()).await;
    let (old, new) = (Etcdctl::at(&etcd.url), Etcdctl::of(&cluster));

    // The old side is kept equal, and clients go back as they came.
    let running = this.follow("behind");
    assert!(old.error(&["get", "a"], b"").contains("user name is empty"), "it serves nobody else");
    for round in 0..200 {
        new.put(&format!("many/{round}"), "1");
    }
    let grant = |ttl: &str| new.lines(&["lease", "grant", ttl])[0].split(' ').nth(1).expect("its id").to_owned();
    let [kept, ended] = ["600", "700"].map(grant);
    new.lines(&["put", "later", "1", "--lease", &kept]);
    new.lines(&["put", "sooner", "1", "--lease", &ended]);
    new.lines(&["del", "many/", "--prefix"]);
    new.lines_with(&["txn"], "\nput a/0/1 changed\ndel a/0/2\n\n\n");
    running.kill();
    new.put("while", "nobody follows");
    new.lines(&["lease", "revoke", &ended]);
    grant("800");
    let (done, said) = this.run(&["undo", "--at-most", "1s"]);
    assert!(!done && said.contains("clients stay"), "its servers hear of it later: {said}");
    new.put("while", "it is given up");
    let last = (keys(&new, &[]), leases(&new, &[]));
    let (done, said) = this.run(&["undo"]);
    assert!(done, "{said}");
    assert_eq!((keys(&old, &[]), leases(&old, &[])), last);
    old.put("after", "1");
    assert!(new.error(&["put", "after", "1"], b"").contains("corrupt cluster"));
    assert!(this.run(&["follow"]).1.contains("this migration was undone"));
}

#[test]
fn what_cannot_move_says_why_and_changes_nothing() {
    let mut etcd = EtcdProcess::start();
    let old = Etcdctl::at(&etcd.url);
    old.put("a", "1");
    let cluster = TestCluster::dev(&["--bcrypt-cost", "4"]);
    let (new, endpoint) = (Etcdctl::of(&cluster), cluster.endpoints[0].clone());
    let rejected = |from: &str, to: &str| {
        let (done, said) = MigrateRun::new(from, to).run(&["follow"]);
        assert!(!done, "{said}");
        said
    };
    assert!(rejected(&free_url(), &endpoint).contains("the old side (--from)"));
    assert!(rejected(&etcd.url, &free_url()).contains("the new side (--to)"));
    assert!(rejected(&endpoint, &endpoint).contains("is a braid"));
    assert!(rejected(&etcd.url, &etcd.url).contains("is not the client URL of a braid"));
    new.put("somebody", "1");
    assert!(rejected(&etcd.url, &endpoint).contains("this cluster is in use"));
    new.put("still", "open");
    drop(cluster);

    let cluster = TestCluster::dev(&["--bcrypt-cost", "4"]);
    let (new, endpoint) = (Etcdctl::of(&cluster), cluster.endpoints[0].clone());
    let this = MigrateRun::new(&etcd.url, &endpoint);
    assert!(this.run(&["cut-over"]).1.contains("braid migrate follow"));
    assert!(this.follow("behind").interrupt().remaining_output().last().expect("a line").contains("stopped"));

    // Users come along, and whoever moves has to say who he is.
    for line in ["user add root:secret", "user grant-role root root", "user add ann:pass", "auth enable"] {
        old.lines(&line.split(' ').collect::<Vec<_>>());
    }
    assert!(this.run(&["cut-over"]).1.contains("--user"));
    // Killed where both sides are closed, or nearly: it is called again.
    let running = RunningProgram::start(&mut this.command(&["cut-over", "--user", "root:secret"]));
    let before: String =
        (0..).map(|_| running.line()).take_while(|line| !line.contains("rejects writes from now on")).collect();
    assert!(before.contains("has users, so it cannot be kept in sync"), "{before}");
    running.kill();
    assert!(this.run(&["follow", "--user", "root:secret"]).1.contains("a cut-over was interrupted"));
    this.cuts_over_with_stop(&mut etcd, &["--user", "root:secret"]);
    assert_eq!(new.lines(&["--user=root:secret", "get", "a", "--print-value-only"]), ["1"]);
    assert!(new.error(&["--user=ann:pass", "get", "a"], b"").contains("permission denied"));
    new.lines(&["--user=root:secret", "put", "a", "2"]);
    let (done, said) = this.run(&["undo", "--user", "root:secret"]);
    assert!(!done && said.contains("clients have written"), "{said}");
    new.lines(&["--user=root:secret", "put", "a", "3"]);
    this.undoes_with_start(&mut etcd, &["--user", "root:secret", "--lose-writes"]);
    old.lines(&["--user=root:secret", "put", "a", "4"]);
    old.lines(&["--user=root:secret", "auth", "disable"]);
    drop(cluster);

    // Whoever is away for too long finds a part of the history gone.
    let cluster = TestCluster::dev(&[]);
    let this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    _ = this.follow("behind").interrupt().remaining_output();
    (0..3).for_each(|round| old.put("a", &round.to_string()));
    old.lines(&["compaction", &old.revision_of("a").to_string()]);
    let (done, said) = this.run(&["cut-over"]);
    assert!(!done && said.contains("has been compacted"), "{said}");
    old.put("a", "goes on");
    this.does(&["undo"]);
    let said = rejected(&etcd.url, &cluster.endpoints[0]);
    assert!(said.contains("an alarm of another migration"), "{said}");
}

/// What Kubernetes does all day: leases with hundreds of keys end, and history is compacted. Then the new cluster is lost.
#[test]
fn etcd_is_kept_in_sync_and_goes_on_when_the_new_cluster_is_gone() {
    let etcd = EtcdProcess::reference(&[]);
    let old = Etcdctl::at(&etcd.url);
    old.put("a", "1");
    let mut cluster = TestCluster::dev(&["--bcrypt-cost", "4"]);
    let new = Etcdctl::of(&cluster);
    let mut this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    _ = this.follow("behind").interrupt().remaining_output();
    let (done, said) = this.run(&["cut-over"]);
    assert!(done, "{said}");
    // A user takes no revision.
    new.lines(&["user", "add", "late:pass"]);
    let (done, said) = this.run(&["undo"]);
    assert!(!done && said.contains("users or roles have changed"), "{said}");
    // An undo that is killed while it waits for late writes leaves both sides closed.
    this.closes_new_side();
    let (done, said) = this.run(&["cut-over"]);
    assert!(done, "{said}");
    new.put("clients", "stay");
    let running = this.follow("behind");

    // Every other key is on the lease.
    let granted = new.lines(&["lease", "grant", "600"]);
    let lease = granted[0].split(' ').nth(1).expect("its id");
    for first in (0..400).step_by(100) {
        let with = |key: usize| if key.is_multiple_of(2) { format!("--lease={lease}") } else { String::new() };
        let puts: String = (first..first + 100).map(|key| format!("put events/{key:03} 1 {}\n", with(key))).collect();
        new.lines_with(&["txn"], &format!("\n{puts}\n\n"));
    }
    new.lines(&["lease", "revoke", lease]);
    new.lines_with(&["txn"], "\nput left nothing\ndel events/ --prefix\n\n\n");
    let newest = new.revision_of("left");
    this.reaches(newest);
    new.lines(&["compaction", &newest.to_string()]);
    drop(running);
    let running = this.follow("behind");
    wait_for("etcd to be compacted, too", || {
        let past = old.output(&[&this.login(), "get", "a", &format!("--rev={}", newest - 1)], b"");
        String::from_utf8_lossy(&past.stderr).contains("has been compacted").then_some(())
    });
    let held = put_leased(&new, "lock");
    new.put("last", "1");
    this.reaches(new.revision_of("last"));
    _ = running.interrupt().remaining_output();

    let (done, said) = this.run(&["undo"]);
    assert!(!done && said.contains("has users"), "etcd would serve everyone: {said}");
    let seems_gone =
        |this: &MigrateRun| !this.run(&["undo", "--new-side-is-gone"]).1.contains("still accepts connections");
    assert!(!seems_gone(&this));
    // A paused server is not gone, even if --to does not name it.
    cluster.process("dev").pause().expect("it can be paused");
    let to = std::mem::replace(&mut this.to, free_url());
    assert!(!seems_gone(&this));
    this.to = to;
    cluster.process("dev").resume().expect("it goes on");
    new.put("still", "open");
    // It has not gone either if it wants to know who asks.
    new.lines(&["user", "add", "root:secret"]);
    new.lines(&["user", "grant-role", "root", "root"]);
    new.lines(&["auth", "enable"]);
    assert!(!seems_gone(&this));
    drop(cluster);
    assert!(!this.run(&["undo", "--lose-writes"]).0, "it may only be out of reach");
    assert!(old.error(&["get", "a"], b"").contains("user name is empty"));
    let (done, said) = this.run(&["undo", "--new-side-is-gone"]);
    assert!(done && said.contains(&format!("everything up to revision {}", newest + 2)), "{said}");
    assert_eq!([old.get("last"), old.get("still")].concat(), ["last", "1"]);
    assert_eq!(old.lines(&["get", "events/", "--prefix"]), Vec::<String>::new());
    must_outlive_its_lease(&old, "lock", &held);
    old.put("goes", "on");
}

#[test]
fn no_server_of_the_new_side_is_passed_over_and_leases_outlive_the_way_back() {
    let mut etcd = EtcdProcess::reference(&[]);
    let old = Etcdctl::at(&etcd.url);
    // Long enough for the time between two commands on a busy machine.
    let lease = old.lines(&["lease", "grant", "30"])[0].split(' ').nth(1).expect("its id").to_owned();
    let keep_alive = |server: &Etcdctl| RunningProgram::start(server.command().args(["lease", "keep-alive", &lease]));
    old.lines(&["put", "svc/x", "up", "--lease", &lease]);
    let alive = keep_alive(&old);
    let mut cluster = TestCluster::servers(&[]);
    let this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    _ = this.follow("behind").interrupt().remaining_output();
    let (done, said) = this.run(&["cut-over"]);
    assert!(done, "{said}");
    let new = Etcdctl::at(&cluster.endpoints[0]);
    let _alive = keep_alive(&new);
    alive.kill();

    wait_for("the lease to run out at etcd", || {
        let left = old.lines(&["lease", "timetolive", &lease, &this.login()]).concat();
        (left.contains("already expired") || left.contains("remaining(-")).then_some(())
    });
    // The last stage is that of an undo that was killed before it had reopened etcd.
    this.closes_new_side();
    for stage in ["moved", "undoing"] {
        this.is_at(stage);
        let (done, said) = this.run(&["undo"]);
        assert!(!done && said.contains("a lease has expired at the old side"), "{said}");
    }
    let (done, said) = this.run(&["undo", "--new-side-is-gone"]);
    assert!(!done && said.contains("still accepts connections"), "{said}");
    // That of a follow that was killed before it had changed anything at etcd.
    this.is_at("returning");
    etcd.restart();

    cluster.process("n3").pause().expect("it can be paused");
    let (done, said) = this.run(&["undo"]);
    assert!(!done && said.contains("n3") && said.contains("does not respond"), "{said}");
    // The new side is open again.
    new.put("clients", "stay");
    cluster.process("n3").resume().expect("it goes on");
    let (done, said) = this.run(&["undo"]);
    assert!(done, "{said}");
    assert_eq!([old.get("svc/x"), old.get("clients")].concat(), ["svc/x", "up", "clients", "stay"]);
    for endpoint in &cluster.endpoints {
        assert!(Etcdctl::at(endpoint).error(&["put", "late", "1"], b"").contains("corrupt cluster"));
    }
}

/// etcd may compact as often as it likes while its snapshot is copied. Later, one side after the other is given up.
#[test]
fn what_etcd_compacts_while_its_snapshot_is_copied_is_not_missed() {
    let mut etcd = EtcdProcess::reference(&[]);
    let old = Etcdctl::at(&etcd.url);
    let value = "x".repeat(1_000_000);
    for key in 0..30 {
        old.lines_with(&["put", &format!("large/{key}")], &value);
    }
    let mut cluster = TestCluster::dev(&[]);
    let mut this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    let running = this.follow("the snapshot has");
    cluster.process("dev").pause().expect("it can be paused");
    (0..3).for_each(|round| old.put("small", &round.to_string()));
    let newest = old.revision_of("small");
    old.lines(&["compaction", &newest.to_string()]);
    cluster.process("dev").resume().expect("it goes on");
    assert!(running.line().contains("follows from revision"), "it was not copied yet");
    this.reaches(newest);
    _ = running.interrupt().remaining_output();
    // The new side has never been open, so it is not needed to undo a cut-over that was killed.
    this.is_at("moving");
    let to = std::mem::replace(&mut this.to, free_url());
    let (done, said) = this.run(&["cut-over"]);
    assert!(!done && said.contains("the old side may still reject writes"), "{said}");
    this.to = to;
    cluster.process("dev").pause().expect("it can be paused");
    let (done, said) = this.run(&["undo"]);
    assert!(done && said.contains("continues with the same new cluster"), "{said}");
    assert!(!old.lines(&["lease", "list"]).contains(&CLAIM.to_owned()), "the notes may be deleted now");
    cluster.process("dev").resume().expect("it goes on");
    let (done, said) = this.run(&["cut-over"]);
    assert!(done, "{said}");
    let new = Etcdctl::of(&cluster);
    assert_eq!(new.get("small"), ["small", "2"]);

    // The next sequencer skips the revisions that this one has reserved, which are always at least 500. etcd has to take each of them.
    cluster.process("dev").kill().expect("it can be killed");
    cluster.process("dev").restart().expect("it starts again");
    cluster.wait_healthy();
    new.put("small", "3");
    let skipped = new.revision_of("small") - newest;
    assert!(skipped > 100, "{skipped} revisions");
    let running = this.follow("behind");
    this.reaches(newest + skipped);
    _ = running.interrupt().remaining_output();

    // No other cluster than that of the move is touched.
    let from = std::mem::replace(&mut this.from, this.to.clone());
    let (done, said) = this.run(&["undo"]);
    assert!(!done && said.contains("belongs to a migration"), "{said}");
    this.from = from;

    new.put("small", "lost");
    let (done, said) = this.run(&["undo", "--lose-writes"]);
    assert!(done && said.contains(&format!("everything up to revision {}", newest + skipped)), "{said}");
    assert_eq!(old.get("small"), ["small", "3"]);
    old.put("goes", "on");
    assert!(new.error(&["put", "late", "1"], b"").contains("corrupt cluster"));

    // As if that undo had been killed before it opened etcd. Then etcd is lost.
    etcd.process.kill().expect("it can be killed");
    this.is_at("returning");
    this.rejects(&["cut-over"], "outdated copy");
    this.is_at("leaving");
    this.does(&["cut-over", "--old-side-is-gone"]);
    assert_eq!(new.get("small"), ["small", "lost"]);

    // As if an undo had been killed earlier, when the new side rejected only writes.
    this.closes_new_side();
    this.is_at("returning");
    this.does(&["cut-over"]);
    new.put("clients", "stay");
}

/// The first cut-over is killed while it grants leases. During the second move, etcd is lost.
#[test]
fn a_cluster_that_may_have_leases_follows_no_more_and_one_that_has_lost_its_etcd_can_be_opened() {
    let mut etcd = EtcdProcess::reference(&[]);
    let old = Etcdctl::at(&etcd.url);
    old.put("a", "1");
    let cluster = TestCluster::dev(&[]);
    let this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    old.lines(&["lease", "grant", "600"]);
    let granted = leases(&old, &[]);
    this.cuts_over();
    let is_killed_while_granting = || {
        this.closes_new_side();
        this.note("opened", 0.into());
        this.is_at("granting");
    };
    // It does not know how much the new side has received.
    is_killed_while_granting();
    this.rejects(&["follow"], "a cut-over was interrupted");
    this.does(&["cut-over"]);
    assert_eq!(leases(&Etcdctl::of(&cluster), &[]), granted);
    is_killed_while_granting();
    this.does(&["undo"]);
    assert_eq!(leases(&old, &[]), granted);
    wait_for("the new side to hear of it", || {
        let get = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        call(&this.to, async |channel| KvClient::new(channel).range(get).await).err()
    });
    rejects_gets(&this.to, LEFT);
    assert!(this.run(&["follow"]).1.contains("this migration was undone"));
    drop(cluster);

    let lease = old.lines(&["lease", "grant", "600"])[0].split(' ').nth(1).expect("its id").to_owned();
    old.lines(&["put", "leased", "1", "--lease", &lease]);
    let newest = old.revision_of("leased");
    let cluster = TestCluster::dev(&[]);
    let this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    let running = this.follow("behind");
    this.reaches(newest);
    _ = running.interrupt().remaining_output();
    let without_etcd = ["cut-over", "--old-side-is-gone"];
    let (done, said) = this.run(&without_etcd);
    assert!(!done && said.contains("still accepts connections"), "{said}");
    etcd.process.kill().expect("it can be killed");
    assert!(this.run(&["cut-over"]).1.contains("--old-side-is-gone"));
    let (done, said) = this.run(&without_etcd);
    assert!(done && said.contains(&format!("everything up to revision {newest} ")), "{said}");
    let new = Etcdctl::of(&cluster);
    assert_eq!(new.get("a"), ["a", "1"]);
    let left = new.lines(&["lease", "timetolive", &lease, "--keys"]);
    assert!(left[0].contains("granted with TTL(60s)") && left[0].contains("leased"), "{left:?}");
    new.put("clients", "go on");
    assert!(new.revision_of("clients") > newest + 1_000_000_000, "clients may have seen revisions that are lost");
    assert!(this.run(&without_etcd).1.contains("this migration is finished"));
}

/// Whichever command of the page is repeated, clients stay on the side that it names.
#[test]
fn the_commands_of_the_manual_can_each_be_given_twice_and_leave_etcd_as_it_was() {
    let commands =
        PAGE.lines().filter_map(|line| line.trim().strip_prefix("$ braid migrate ")?.strip_suffix(" $NOTES"));
    let commands: Vec<&str> = commands.collect();
    assert_eq!(commands, ["follow", "cut-over", "follow", "undo"]);
    let (etcd, cluster) = (EtcdProcess::reference(&[]), TestCluster::dev(&[]));
    let (old, new) = (Etcdctl::at(&etcd.url), Etcdctl::of(&cluster));
    let this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    let (mut open, mut closed, mut written) = (&old, &new, Vec::new());
    for (step, command) in commands.into_iter().flat_map(|command| [command; 2]).enumerate() {
        match (command, step % 2) {
            ("follow", _) => {
                _ = this.follow("behind").interrupt().remaining_output();
                if step > 1 {
                    this.rejects(&["cut-over"], "clients use the new side already");
                }
            }
            ("cut-over", 0) => {
                this.does(&[command]);
                (open, closed) = (&new, &old);
            }
            ("cut-over", _) => this.rejects(&[command], "clients use the new side already"),
            _ => {
                assert!(this.does(&[command]).contains("the state directory can be deleted"));
                (open, closed) = (&old, &new);
            }
        }
        let key = format!("step/{step}");
        open.put(&key, command);
        written.extend([key, command.to_owned()]);
        for request in [&["put", "late", "1"][..], &["get", "late"]] {
            assert!(!closed.output(request, b"").status.success(), "{request:?} after {command}, step {step}");
        }
    }
    drop((this, cluster));
    assert_eq!(old.lines(&["get", "", "--prefix"]), written);
    assert_eq!(old.lines(&["lease", "list"]), ["found 0 leases"]);
    assert!([["user", "list"], ["role", "list"], ["alarm", "list"]].iter().all(|list| old.lines(list).is_empty()));
}

#[test]
fn an_etcd_belongs_to_one_move_at_a_time() {
    let etcd = EtcdProcess::reference(&[]);
    let old = Etcdctl::at(&etcd.url);
    old.put("a", "1");
    let clusters = [TestCluster::dev(&[]), TestCluster::dev(&[])];
    let [first, second] = clusters.each_ref().map(|cluster| MigrateRun::new(&etcd.url, &cluster.endpoints[0]));
    _ = second.follow("behind").interrupt().remaining_output();
    first.rejects(&["follow"], "belongs to another migration");
    second.does(&["undo"]);
    _ = first.follow("behind").interrupt().remaining_output();
    second.does(&["undo"]);
    second.rejects(&["cut-over"], "belongs to another migration");
    first.does(&["cut-over"]);
    assert_eq!(Etcdctl::at(&first.to).lines(&["lease", "list"]), ["found 0 leases"], "the claim is not copied");
    // The later stages are those of a cut-over that was killed.
    let user = first.login();
    for stage in ["following", "moving", "granting"] {
        second.is_at(stage);
        second.rejects(&["cut-over", &user], "an alarm of another migration");
    }
    second.rejects(&["undo", &user], "still blocks writes");
    assert!(is_closed(&old, &[]));
    rejects_gets(&second.to, "braid migrate");

    _ = first.follow("behind").interrupt().remaining_output();
    second.is_at("following");
    second.rejects(&["cut-over", &user], "belongs to another migration");
    first.does(&["undo", "--lose-writes"]);
    old.put("a", "2");
    assert_eq!(old.lines(&["lease", "list"]), ["found 0 leases"]);
}

#[test]
fn of_two_moves_into_one_cluster_the_later_one_gives_way() {
    let etcds = [EtcdProcess::start(), EtcdProcess::start()];
    Etcdctl::at(&etcds[0].url).put("a", "1");
    let cluster = TestCluster::dev(&[]);
    let [first, second] = etcds.each_ref().map(|etcd| MigrateRun::new(&etcd.url, &cluster.endpoints[0]));
    _ = first.follow("behind").interrupt().remaining_output();
    second.rejects(&["follow"], "being filled by another migration");

    // The second one has found the cluster empty, too, and claims it a moment later.
    let (mut notes, other) = (first.noted(), Etcdctl::at(&second.from));
    (notes["id"], notes["revision"]) = (7.into(), 0.into());
    notes["from"] = other.json(&["get", "a"])["header"]["cluster_id"].take();
    std::fs::write(second.notes.path().join("migration.json"), notes.to_string()).expect("room");
    second.is_at("begun");
    second.rejects(&["follow"], "being filled by another migration");
    assert_eq!(other.lines(&["lease", "list"]), ["found 0 leases"], "its claim is withdrawn");

    set_alarm(&first.to, 7, AlarmAction::Activate);
    first.rejects(&["cut-over"], "an alarm of another migration");
    set_alarm(&first.to, 7, AlarmAction::Deactivate);
    first.does(&["cut-over"]);
    second.rejects(&["follow"], "this cluster is in use");
    second.does(&["undo"]);
    Etcdctl::of(&cluster).put("a", "2");
}

/// The new cluster crashes after the first move, and has a write after the second one.
#[test]
fn etcd_assigns_no_revision_that_clients_have_seen_and_can_move_again() {
    let etcd = EtcdProcess::reference(&[]);
    let old = Etcdctl::at(&etcd.url);
    old.put("a", "1");
    let before = keys(&old, &[]);
    let mut cluster = TestCluster::dev(&[]);
    let this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    this.cuts_over();
    cluster.process("dev").kill().expect("it can be killed");
    cluster.process("dev").restart().expect("it starts again");
    cluster.wait_healthy();
    let seen = newest_revision(&Etcdctl::of(&cluster), &[]);
    assert!(seen > newest_revision(&old, &[&this.login()]));
    this.does(&["undo"]);
    assert!(newest_revision(&old, &[]) >= seen);
    assert_eq!([keys(&old, &[]), keys(&old, &["--rev=2"])], [before.clone(), before], "nothing is added or compacted");
    drop(cluster);

    let cluster = TestCluster::dev(&[]);
    let (new, this) = (Etcdctl::of(&cluster), MigrateRun::new(&etcd.url, &cluster.endpoints[0]));
    let held = put_leased(&old, "lock");
    this.cuts_over();
    new.put("a", "lost");
    let next = format!("--rev={}", newest_revision(&new, &[]) + 1);
    this.does(&["undo", "--lose-writes"]);
    assert!(old.error(&["get", "a", &next], b"").contains("has been compacted"), "so a watch from there ends");
    must_outlive_its_lease(&old, "lock", &held);
}

#[test]
fn etcd_does_not_follow_a_jump_of_the_revision() {
    let (etcd, cluster) = (EtcdProcess::reference(&[]), TestCluster::dev(&[]));
    let (old, this) = (Etcdctl::at(&etcd.url), MigrateRun::new(&etcd.url, &cluster.endpoints[0]));
    old.put("a", "1");
    this.cuts_over();
    // As an import does.
    let end = RestoreEnd { revision: 20_000_000_000_000, ..RestoreEnd::default() };
    call(&this.to, async |channel| RestorationClient::new(channel).raise_revision(end).await.expect("it is raised"));
    this.rejects(&["follow"], "too many to skip");
    let login = this.login();
    assert!(is_closed(&old, &[&login]));
    assert_eq!(newest_revision(&old, &[&login]), 2);
    assert!(this.does(&["undo", "--lose-writes"]).contains("restart all clients"));
    old.put("a", "2");
}

#[test]
fn an_outdated_copy_of_the_notes_opens_no_second_side() {
    let etcd = EtcdProcess::start();
    let cluster = TestCluster::dev(&[]);
    let (old, new) = (Etcdctl::at(&etcd.url), Etcdctl::of(&cluster));
    old.put("a", "1");
    let this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    this.cuts_over();
    for stage in ["moving", "granting", "undoing"] {
        this.is_at(stage);
        this.rejects(&["undo"], "outdated copy");
        assert!(is_closed(&old, &[]), "{stage}");
    }
    this.is_at("moved");
    this.does(&["undo", "--lose-writes"]);
    for (stage, command) in [("moved", "cut-over"), ("returning", "undo"), ("returning", "cut-over")] {
        this.is_at(stage);
        this.rejects(&[command], "outdated copy");
        assert!(is_closed(&new, &[]), "{command} at {stage}");
        old.put("a", stage);
    }
}

#[test]
fn a_client_that_passes_the_lock_on_etcd_is_expected_and_stopped() {
    let etcd = EtcdProcess::reference(&[]);
    let (old, cluster) = (Etcdctl::at(&etcd.url), TestCluster::dev(&[]));
    old.put("a", "1");
    let this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    this.cuts_over();
    let files = CertificateDir::new();
    files.sign("mover", 1);
    let (cert, key) = (files.path("mover"), files.path("mover-key"));
    let follow = ["follow", "--from-cert", &cert, "--from-key", &key];
    this.rejects(&follow, "common name root");
    assert!(is_closed(&old, &[]));

    let running = RunningProgram::start(this.command(&follow).arg("--no-root-certificate"));
    while !running.line().contains("behind") {}
    // etcd treats the password like such a certificate.
    let root = this.login();
    old.lines(&[&root, "put", "a", "foreign"]);
    wait_for("the write to be noticed", || (this.noted()["has_diverged"] == true).then_some(()));
    drop(running);
    this.rejects(&["follow"], "can no longer be kept in sync");
    assert!(is_closed(&old, &[&root]));
    this.does(&["undo", "--lose-writes"]);
    old.put("a", "2");
}

#[test]
fn new_side_is_compacted_like_etcd_and_takes_no_users_from_clients() {
    let etcd = EtcdProcess::start();
    let cluster = TestCluster::dev(&[]);
    let (old, new) = (Etcdctl::at(&etcd.url), Etcdctl::of(&cluster));
    old.put("a", "1");
    let this = MigrateRun::new(&etcd.url, &cluster.endpoints[0]);
    let following = this.follow("behind");
    ["2", "3", "4"].into_iter().for_each(|value| old.put("a", value));
    this.reaches(5);
    old.lines(&["compaction", "4"]);
    wait_for("the new side to be compacted", || {
        read_closed(&this, 3).err().filter(|status| status.message().contains("has been compacted"))
    });
    assert_eq!(read_closed(&this, 4).expect("it is not compacted")[0].value, "3");
    _ = following.interrupt().remaining_output();
    assert!(new.error(&["role", "add", "app"], b"").contains(FILLED));
    this.does(&["cut-over"]);
    assert_eq!(newest_revision(&new, &[]), 5);
    new.lines(&["role", "add", "app"]);
}

#[test]
fn a_cluster_is_backed_up_only_once_it_has_been_opened() {
    let etcd = EtcdProcess::start();
    Etcdctl::at(&etcd.url).put("a", "1");
    let cluster = TestCluster::dev(&[]);
    let (new, this) = (Etcdctl::of(&cluster), MigrateRun::new(&etcd.url, &cluster.endpoints[0]));
    _ = this.follow("behind").interrupt().remaining_output();
    let file = cluster.path("saved");
    let save = ["snapshot", "save", &file];
    assert!(new.error(&save, b"").contains(FILLED));
    this.does(&["cut-over"]);
    // What etcd lacks can still be saved.
    this.does(&["undo", "--lose-writes"]);
    assert!(new.output(&save, b"").status.success());
}

/// Reads the key `a` from the closed new side, as the comparison does.
fn read_closed(this: &MigrateRun, revision: i64) -> Result<Vec<KeyValue>, Status> {
    let ranges = vec![RangeRequest { key: "a".into(), revision, ..RangeRequest::default() }];
    let request = this.with_secret(ReadRestoredRequest { source: this.source(), ranges });
    let response = call(&this.to, async |channel| RestorationClient::new(channel).read_restored(request).await)?;
    Ok(response.into_inner().ranges.remove(0).kvs)
}
