//! Backups: what braid saves is an etcd's, and what either has saved fills a new cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use braid_control::pb::restoration_client::RestorationClient;
use braid_control::pb::user_change::Change;
use braid_control::pb::{
    BeginRestoreRequest, FinishRestoreRequest, GetRestoreRequest, LoadRestoreRequest, RestoreEnd, RestorePart,
    UserChange,
};
use braid_loadtest::process::{ChildProcess, ProcessSpec};
use braid_placement_client::{RevisionClient, RevisionClientConfig};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::AuthUserAddRequest;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::{RestoredChange, RestoredTxn};
use braid_snapshot::reader::EtcdSnapshot;
use etcd_client::{Client, Txn, TxnOp};
use parking_lot::Mutex;
use serde_json::Value;
use tonic::Status;
use tonic::transport::Channel;

use crate::api::etcdctl::Etcdctl;
use crate::backups::closed::{placement_of, wait_until_probed};
use crate::harness::clients;
use crate::harness::etcd::EtcdProcess;
use crate::harness::{TestCluster, braid, free_url, http_get, run, texts, wait_for};

/// Passwords need not be expensive here.
const CHEAP: [&str; 2] = ["--bcrypt-cost", "4"];

/// `braid restore ARGS`: whether it has done so, and what it said.
fn restore(args: &[&str]) -> (bool, String) {
    let output = clients::output(braid().arg("restore").args(args), b"");
    let said = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&said).into_owned())
}

/// All keys with their revisions, versions, leases and values.
fn keys(server: &Etcdctl, options: &[&str]) -> Value {
    server.json(&[&["get", "", "--from-key"], options].concat())["kvs"].take()
}

/// Puts, deletes, transactions, a compaction, a lease and users.
fn fill(server: &Etcdctl) {
    for round in 0..3 {
        for key in 0..40 {
            server.put(&format!("{}/{key}", ["!a", "Hm", "~z"][key % 3]), &format!("round {round}"));
        }
    }
    server.lines(&["compaction", &(server.revision_of("!a/0") + 3).to_string()]);
    server.lines(&["del", "Hm/1"]);
    server.lines_with(&["txn"], "\nput !a/0 1\nput ~z/2 2\ndel ~z/5\n\n\n");
    let granted = server.lines(&["lease", "grant", "3600"]);
    let lease = granted[0].split(' ').nth(1).expect("its id");
    server.lines(&["put", "leased", "value", "--lease", lease]);
}

fn add_users(server: &Etcdctl) {
    server.lines(&["role", "add", "app"]);
    server.lines(&["role", "grant-permission", "app", "readwrite", "Hm/", "--prefix"]);
    server.lines(&["user", "add", "root:secret"]);
    server.lines(&["user", "grant-role", "root", "root"]);
    server.lines(&["user", "add", "ann:pass"]);
    server.lines(&["user", "grant-role", "ann", "app"]);
    server.lines(&["auth", "enable"]);
}

fn must_have_users(server: &Etcdctl) {
    assert!(server.error(&["get", "!a/0"], b"").contains("user name is empty"));
    assert_eq!(server.lines(&["--user=ann:pass", "get", "Hm/4", "--print-value-only"]), ["round 2"]);
    assert!(server.error(&["--user=ann:pass", "get", "!a/0"], b"").contains("permission denied"));
}

#[test]
fn a_real_etcd_and_a_new_cluster_go_on_from_a_backup() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let file = dir.path().join("backup").display().to_string();
    let (before, history, newest, leases) = {
        // Three regions, and a fourth while it goes on.
        let cluster = TestCluster::split(1, 3, 1, &["--initial-split-keys", "H,~"], &[]);
        let server = Etcdctl::of(&cluster);
        fill(&server);
        cluster.admin(&["region", "split", "Hm/2"]);
        let newest = server.revision_of("leased");
        let (before, leases) = (keys(&server, &[]), server.lines(&["lease", "list"]));
        let history = keys(&server, &["--rev", &(newest - 2).to_string()]);
        add_users(&server);
        assert!(server.error(&["--user=ann:pass", "snapshot", "save", &file], b"").contains("permission denied"));
        server.lines(&["--user=root:secret", "snapshot", "save", &file]);
        a_real_etcd_goes_on(&cluster, &file, &before, &history, newest);
        (before, history, newest, leases)
    };

    let cluster = TestCluster::servers(&CHEAP);
    let endpoints = cluster.endpoints.join(",");
    let (done, said) = restore(&[&file, "--endpoints", &endpoints, "--bump-revision", "0", "--keep-leases"]);
    assert!(done, "{said}");
    let server = Etcdctl::of(&cluster);
    must_have_users(&server);
    server.lines(&["--user=root:secret", "auth", "disable"]);
    assert_eq!(keys(&server, &[]), before);
    assert_eq!(keys(&server, &["--rev", &(newest - 2).to_string()]), history);
    assert_eq!(server.lines(&["lease", "list"]), leases);
    assert!(server.renews(&[], leases[1].trim()));
    server.lines(&["put", "next", "1"]);
    assert!(server.revision_of("next") > newest);
    server.lines(&["lease", "revoke", leases[1].trim()]);
    assert_eq!(server.get("leased"), Vec::<String>::new(), "its key has gone with it");
    let (done, said) = restore(&[&file, "--endpoints", &endpoints]);
    assert!(!done && said.contains("this cluster is in use"), "{said}");
}

/// Starts the installed etcd on what its `etcdutl` restores from `file`.
pub fn etcd_from(cluster: &TestCluster, file: &str) -> (ChildProcess, Etcdctl) {
    let program = clients::etcd().path;
    let (client, peer, dir) = (free_url(), free_url(), cluster.path("etcd"));
    let member = format!("n1={peer}");
    let who = ["--name", "n1", "--initial-cluster", &member, "--initial-advertise-peer-urls", &peer];
    let mut restore = Command::new(program.with_file_name("etcdutl"));
    let restored = clients::output(restore.args(["snapshot", "restore", file, "--data-dir", &dir]).args(who), b"");
    assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    let urls = ["--listen-client-urls", &client, "--advertise-client-urls", &client, "--listen-peer-urls", &peer];
    let args = texts(&[&["--data-dir", &dir, "--log-level", "error"], &who[..], &urls].concat());
    let log = cluster.path("etcd.log").into();
    let spec =
        ProcessSpec { name: "etcd".to_owned(), program, args, env: Vec::new(), env_hidden_prefixes: Vec::new(), log };
    let etcd = ChildProcess::start(spec).expect("etcd starts");
    wait_for("etcd to be healthy", || (http_get(&client, "/health").ok()?.0 == 200).then_some(()));
    (etcd, Etcdctl::at(&client))
}

/// An etcd that is installed here restores `file`, and has the same.
fn a_real_etcd_goes_on(cluster: &TestCluster, file: &str, before: &Value, history: &Value, newest: i64) {
    let (_etcd, server) = etcd_from(cluster, file);
    must_have_users(&server);
    server.lines(&["--user=root:secret", "auth", "disable"]);
    assert_eq!(keys(&server, &[]), *before);
    assert_eq!(keys(&server, &["--rev", &(newest - 2).to_string()]), *history);
    server.put("next", "1");
    assert_eq!(server.revision_of("next"), newest + 1);
}

/// The same, as the user who may do everything.
fn by_root<'a>(args: &[&'a str]) -> Vec<&'a str> {
    [&["--user=root:secret"], args].concat()
}

#[test]
fn what_etcd_has_saved_fills_a_new_cluster_and_watches_from_before_begin_anew() {
    let cluster = TestCluster::dev(&CHEAP);
    let file = "proxy/tests/fixtures/etcd-3.7.1.snapshot";
    let (done, said) = restore(&[file, "--endpoints", &cluster.endpoints[0]]);
    assert!(done && said.contains("the file's revision was 10,") && said.contains("history is compacted"), "{said}");
    let server = Etcdctl::of(&cluster);
    assert_eq!(server.lines(&by_root(&["get", "leased", "--print-value-only"])), ["later"]);
    assert!(server.error(&by_root(&["watch", "b", "--rev", "8"]), b"").contains("compacted"));
    let lease = server.lines(&by_root(&["lease", "list"]))[1].clone();
    let left = server.lines(&by_root(&["lease", "timetolive", &lease, "--keys"]));
    assert!(left[0].contains("granted with TTL(3600s)") && left[0].contains("leased"), "{left:?}");
    assert!(!server.renews(&by_root(&[]), &lease));

    // A backup within the lease's last TTL does not revive it.
    let (copy, backups) = (TestCluster::dev(&CHEAP), cluster.path("backups"));
    let create = ["backup", "create", &backups, "--user=root:secret", "--endpoints", &cluster.endpoints[0]];
    assert!(clients::output(braid().args(create), b"").status.success());
    let (done, said) = restore(&[&backups, "--endpoints", &copy.endpoints[0], "--keep-leases"]);
    assert!(done, "{said}");
    let copy = Etcdctl::of(&copy);
    let left = copy.lines(&by_root(&["lease", "timetolive", &lease, "--keys"]));
    assert!(left[0].contains("granted with TTL(3600s)") && !copy.renews(&by_root(&[]), &lease), "{left:?}");

    server.lines(&by_root(&["lease", "revoke", &lease]));
    assert!(server.lines(&by_root(&["get", "leased"])).is_empty(), "its key has gone with it");
}

/// Neither kind of backup has the put before such a delete, so regions cannot restore it.
#[test]
fn a_watch_from_a_delete_at_the_compacted_revision_is_refused_after_a_restore() {
    let old = TestCluster::dev(&[]);
    let server = Etcdctl::of(&old);
    server.put("kept", "1");
    server.put("a", "1");
    let deleted = server.json(&["del", "a"])["header"]["revision"].as_i64().expect("a revision").to_string();
    server.lines(&["compaction", &deleted]);
    // The file ends with the delete, and the directory has a later revision.
    let (file, dir) = (old.path("snapshot"), old.path("backups"));
    server.lines(&["snapshot", "save", &file]);
    server.put("b", "1");
    let output = run(&["backup", "--endpoints", &old.endpoints[0], "create", &dir]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    for backup in [&file, &dir] {
        let new = TestCluster::dev(&[]);
        let (done, said) = restore(&[backup, "--endpoints", &new.endpoints[0], "--bump-revision", "0"]);
        assert!(done, "{said}");
        let server = Etcdctl::of(&new);
        assert_eq!(server.get("kept"), ["kept", "1"]);
        assert!(server.error(&["watch", "a", "--rev", &deleted], b"").contains("compacted"), "{backup}");
    }
}

/// A new cluster whose newest revision has risen without any write.
fn restarted() -> TestCluster {
    let mut cluster = TestCluster::dev(&CHEAP);
    crash(&mut cluster);
    cluster.wait_healthy();
    cluster
}

fn crash(cluster: &mut TestCluster) {
    cluster.process("dev").kill().expect("it can be killed");
    cluster.process("dev").restart().expect("it starts again");
}

/// A part of a backup with the key `a`, at revision 5.
fn one_key() -> RestorePart {
    let kv = KeyValue { key: "a".into(), create_revision: 5, mod_revision: 5, version: 1, ..KeyValue::default() };
    let change = RestoredChange { kv: Some(kv), ..RestoredChange::default() };
    let txns = vec![RestoredTxn { revision: 5, changes: vec![change] }];
    RestorePart { txns, by_key: true, ..RestorePart::default() }
}

const SOURCE: &str = "a backup";

fn end_at(revision: i64) -> RestorePart {
    RestorePart { end: Some(RestoreEnd { revision, ..RestoreEnd::default() }), ..RestorePart::default() }
}

fn load_one_key() -> LoadRestoreRequest {
    LoadRestoreRequest { source: SOURCE.to_owned(), part: Some(one_key()), ..LoadRestoreRequest::default() }
}

async fn begin_with_one_key(endpoint: &str) -> RestorationClient<Channel> {
    let mut client = RestorationClient::connect(endpoint.to_owned()).await.expect("a connection");
    let begin = BeginRestoreRequest { source: SOURCE.to_owned(), ..BeginRestoreRequest::default() };
    client.begin_restore(begin).await.expect("the cluster is empty");
    client.load_restore(load_one_key()).await.expect("nothing was written");
    client
}

async fn finish(client: &mut RestorationClient<Channel>, part: RestorePart) -> Result<(), Status> {
    let request =
        FinishRestoreRequest { source: SOURCE.to_owned(), part: Some(part), ..FinishRestoreRequest::default() };
    client.finish_restore(futures::stream::iter([request])).await.map(drop)
}

/// Takes a revision, like a put at a proxy that has not heard of the restore yet. The next load ends the restore for good.
async fn abort_by_foreign_write(cluster: &TestCluster) {
    let mut client = begin_with_one_key(&cluster.endpoints[0]).await;
    let cluster_id = client.get_restore(GetRestoreRequest {}).await.expect("it is known").into_inner().cluster_id;
    let sequencer =
        RevisionClient::start(RevisionClientConfig::new(99, cluster_id), Arc::new(placement_of(cluster)), None);
    let (sender, taken) = tokio::sync::oneshot::channel();
    sequencer.request_above(0, 1, Box::new(move |response| _ = sender.send(response.is_ok())));
    assert_eq!(taken.await, Ok(true));
    sequencer.stop();
    must_abort(&client.load_restore(load_one_key()).await.expect_err("the revision has moved"));
}

#[track_caller]
fn must_abort(status: &Status) {
    assert!(status.message().contains("there were writes"), "{status}");
}

/// A read has been told that there is nothing up to its newest revision.
#[test]
fn a_new_cluster_that_was_restarted_and_read_can_still_be_restored() {
    let cluster = restarted();
    let server = Etcdctl::of(&cluster);
    assert_eq!(server.lines(&["get", "leased", "--consistency=s"]), [""; 0]);
    let file = "proxy/tests/fixtures/etcd-3.7.1.snapshot";
    let (done, said) = restore(&[file, "--endpoints", &cluster.endpoints[0], "--bump-revision", "0"]);
    assert!(done, "{said}");
    assert_eq!(server.lines(&by_root(&["get", "leased", "--print-value-only", "--consistency=s"])), ["later"]);
}

/// The second cluster has skipped revisions, as one does at a recovery.
#[test]
fn a_restore_continues_above_the_revisions_of_later_backups() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let dest = dir.path().join("backups").display().to_string();
    let put_and_back_up = |cluster: &TestCluster| {
        let server = Etcdctl::of(cluster);
        server.put("a", "1");
        assert!(run(&["backup", "create", "--full", &dest, "--endpoints", &cluster.endpoints[0]]).status.success());
        server.revision_of("a")
    };
    let mut seen = put_and_back_up(&TestCluster::dev(&[]));
    let listed = String::from_utf8(run(&["backup", "list", "--simple", &dest]).stdout).expect("text");
    let first = listed.split('\t').next().expect("its cluster");
    for _ in 0..2 {
        let cluster = TestCluster::dev(&[]);
        let (done, said) = restore(&[&dest, "--cluster", first, "--endpoints", &cluster.endpoints[0]]);
        assert!(done, "{said}");
        let next = put_and_back_up(&cluster);
        assert!(next > seen + 1_000, "{next} after {seen}");
        seen = next;
    }
}

/// The restored keys are older than the revision at which the empty cluster was backed up.
#[test]
fn a_backup_of_the_empty_cluster_is_not_continued_after_a_restore() {
    let cluster = restarted();
    let (endpoint, dest) = (&cluster.endpoints[0], cluster.path("backups"));
    let backup = |args: &[&str]| {
        let output = run(&[&["backup", "--endpoints", endpoint][..], args, &[&dest]].concat());
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{said}");
        said
    };
    backup(&["create"]);
    let file = cluster.path("snapshot");
    {
        let etcd = EtcdProcess::start();
        let old = Etcdctl::at(&etcd.url);
        old.put("a", "1");
        old.lines(&["snapshot", "save", &file]);
    }
    let (done, said) = restore(&[&file, "--endpoints", endpoint, "--bump-revision", "0"]);
    assert!(done, "{said}");
    let said = backup(&["create"]);
    assert!(said.contains("the cluster differs from the last backup"), "{said}");
    // The same history is recognised by its last changes.
    let server = Etcdctl::of(&cluster);
    for change in ["\nput b 1\ndel a\nput c 1\n\n\n", "\ndel b\n\n\n", "\nput d 1\n\n\n"] {
        server.lines_with(&["txn"], change);
        let said = backup(&["create"]);
        assert!(said.contains("changes since the last backup"), "{said}");
    }
    backup(&["verify", "--level", "hash"]);
}

/// After the crash its regions would accept writes, because their newest keys are older than its newest revision.
#[test]
fn a_restarted_cluster_whose_restore_was_interrupted_is_not_used() {
    let mut cluster = TestCluster::dev(&CHEAP);
    let endpoint = cluster.endpoints[0].clone();
    let interrupted = async {
        finish(&mut begin_with_one_key(&endpoint).await, RestorePart::default()).await.expect_err("there is no end")
    };
    let status = tokio::runtime::Runtime::new().expect("a runtime").block_on(interrupted);
    assert_eq!(status.message(), "braid: the backup is incomplete");
    crash(&mut cluster);
    wait_until_probed(&Etcdctl::of(&cluster));
    assert!(Etcdctl::of(&cluster).error(&["put", "b", "1"], b"").contains("a restore was not completed"));
    let (status, body) = http_get(&endpoint, "/health").expect("it answers");
    assert!(status == 503 && body.contains("RESTORING A BACKUP"), "{status} {body}");
    let snapshot = ["snapshot", "save", &cluster.path("snapshot")];
    assert!(Etcdctl::of(&cluster).error(&snapshot, b"").contains("a restore was not completed"));
    let rejected = run(&["backup", "create", &cluster.path("backups"), "--endpoints", &endpoint]);
    let why = String::from_utf8_lossy(&rejected.stderr);
    assert!(!rejected.status.success() && why.contains("a backup is being restored"), "{why}");
}

/// A restart raises the revision too, so the write can no longer be detected after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_stays_aborted_after_a_foreign_write_and_a_restart() {
    let mut cluster = TestCluster::servers_of(1, &[]);
    let endpoint = cluster.endpoints[0].clone();
    abort_by_foreign_write(&cluster).await;

    cluster.process("n1").kill().expect("it can be killed");
    cluster.process("n1").restart().expect("it starts again");
    let server = Etcdctl::of(&cluster);
    wait_until_probed(&server);
    let mut client = RestorationClient::connect(endpoint).await.expect("a connection");
    let begin = BeginRestoreRequest { source: SOURCE.to_owned(), ..BeginRestoreRequest::default() };
    let rejected = client.begin_restore(begin).await.expect_err("it cannot be resumed");
    assert!(rejected.message().contains("empty data directories"), "{rejected}");
    must_abort(&client.load_restore(load_one_key()).await.expect_err("it cannot continue"));
    must_abort(&finish(&mut client, end_at(5)).await.expect_err("it cannot be completed"));
    assert!(server.error(&["put", "b", "1"], b"").contains("a restore was not completed"));
}

/// The other servers hear of its end only with their next heartbeats.
#[test]
fn every_server_accepts_writes_as_soon_as_a_restore_is_complete() {
    let cluster = TestCluster::servers(&[]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut client = runtime.block_on(begin_with_one_key(&cluster.endpoints[0]));
    for endpoint in &cluster.endpoints {
        wait_for("the server to hear of the restore", || {
            http_get(endpoint, "/health").into_iter().find(|(status, _)| *status == 503)
        });
    }
    runtime.block_on(finish(&mut client, end_at(5))).expect("it is complete");
    cluster.endpoints.iter().rev().for_each(|endpoint| Etcdctl::at(endpoint).put("b", "1"));
}

/// Reads do not show them, and they would appear among the keys of the next backup.
#[test]
fn keys_that_an_earlier_restore_has_left_keep_the_next_one_out() {
    let cluster = TestCluster::servers_of(1, &CHEAP);
    let endpoint = cluster.endpoints[0].clone();
    // That drops the checkpoint, so only the key tells of the restore.
    tokio::runtime::Runtime::new().expect("a runtime").block_on(abort_by_foreign_write(&cluster));
    let (done, said) = restore(&["proxy/tests/fixtures/etcd-3.7.1.snapshot", "--endpoints", &endpoint]);
    assert!(!done && said.contains("an earlier restore into this cluster was not completed"), "{said}");
}

/// Until its users are there, everyone could read and change it.
#[test]
fn nothing_is_shown_before_its_users_are_restored() {
    let cluster = TestCluster::dev(&CHEAP);
    let endpoint = cluster.endpoints[0].clone();
    let nameless = UserChange { change: Some(Change::AddUser(AuthUserAddRequest::default())) };
    let last = RestorePart { users: vec![nameless], ..end_at(5) };
    let rejected =
        async { finish(&mut begin_with_one_key(&endpoint).await, last).await.expect_err("a user needs a name") };
    let status = tokio::runtime::Runtime::new().expect("a runtime").block_on(rejected);
    assert_eq!(status.message(), error::USER_EMPTY.message);
    assert!(Etcdctl::of(&cluster).error(&["get", "a"], b"").contains("a restore was not completed"));
}

#[test]
fn files_that_cannot_be_restored_change_nothing() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let file = dir.path().join("notes").display().to_string();
    std::fs::write(&file, "milk, bread").expect("it can be written");
    let (done, said) = restore(&[&file]);
    assert!(!done && said.contains("it is not an etcd database"), "{said}");
    let (done, said) = restore(&["/nowhere"]);
    assert!(!done && said.contains("No such file"), "{said}");
}

/// Puts two keys at a time, which lie in different regions, for as long as it is there; notes the revisions that were
/// acknowledged.
async fn write(endpoint: String, acked: Arc<Mutex<Vec<i64>>>) {
    for round in 0.. {
        let Ok(mut client) = Client::connect([&endpoint], None).await else { continue };
        for key in 0.. {
            let puts = ["a", "z"].map(|prefix| TxnOp::put(format!("{prefix}/{}", key % 7), format!("{round}"), None));
            let Ok(answer) = client.txn(Txn::new().and_then(puts)).await else { break };
            acked.lock().push(answer.header().expect("a header").revision());
        }
    }
}

/// Everything that was acknowledged is in the file as a whole, from what is compacted on.
fn must_be_whole(file: &str, acked: &[i64], before: i64) {
    let mut changes = BTreeMap::<i64, usize>::new();
    let saved = EtcdSnapshot::open(Path::new(file), false).expect("a backup");
    let summary = saved.read(&mut |part| {
        part.txns.iter().for_each(|txn| *changes.entry(txn.revision).or_default() += txn.changes.len());
        true
    });
    let summary = summary.expect("a whole file");
    assert!(summary.revision >= before, "{summary:?} lacks what was acknowledged up to @{before}");
    changes.retain(|revision, _| *revision > summary.compacted);
    let torn = changes.iter().find(|(_, changes)| **changes != 2);
    assert_eq!(torn, None, "a transaction puts two keys");
    let in_it = acked.iter().filter(|revision| (summary.compacted + 1..=summary.revision).contains(revision));
    assert_eq!(in_it.clone().find(|revision| !changes.contains_key(revision)), None, "{summary:?}");
    assert!(in_it.count() > 20, "{summary:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_whole_whatever_regions_do_meanwhile() {
    let mut cluster = TestCluster::split(1, 3, 1, &["--initial-split-keys", "m"], &[]);
    let (server, file) = (Etcdctl::of(&cluster), cluster.path("backup"));
    let acked = Arc::new(Mutex::new(Vec::new()));
    let writer = tokio::spawn(write(cluster.endpoints[0].clone(), Arc::clone(&acked)));
    for fault in ["split", "compaction", "kill", "none"] {
        let begun = acked.lock().len();
        wait_for("the load to run", || (acked.lock().len() > begun + 40).then_some(()));
        let before = *acked.lock().last().expect("it has run");
        std::thread::scope(|scope| {
            let save = scope.spawn(|| server.lines(&["snapshot", "save", &file]));
            match fault {
                "split" => _ = cluster.admin(&["region", "split", "a/3"]),
                "compaction" => _ = server.lines(&["compaction", &(before - 30).to_string()]),
                "kill" => cluster.process("store-2").kill().expect("it can be killed"),
                _ => {}
            }
            save.join().expect("it is saved");
        });
        let acked = acked.lock().clone();
        must_be_whole(&file, &acked, before);
        if fault == "kill" {
            cluster.process("store-2").restart().expect("it starts again");
        }
    }
    writer.abort();
}

#[test]
fn explicit_bump_skips_exactly_that_many_revisions() {
    let cluster = TestCluster::dev(&[]);
    let backup = "src/tools/backup/archive/tests/format-2";
    let (done, said) = restore(&[backup, "--endpoints", &cluster.endpoints[0], "--bump-revision", "1000000"]);
    assert!(done && said.contains("was 10, the cluster's is 1000010, and earlier history is compacted"), "{said}");
}
