//! A second cluster moves into one that is in use, and `braid admin usage` shows both.

use braid_control::pb::BeginRestoreRequest;
use braid_control::pb::restoration_client::RestorationClient;
use serde_json::json;

use crate::api::etcdctl::Etcdctl;
use crate::backups::point_in_time::{command, command_outcome};
use crate::harness::{TestCluster, wait_for};

const ROOT: &str = "--user=root:secret";
const ANN: &str = "--user=ann:pass";

#[test]
fn import_raises_the_revision_keeps_leases_and_shows_in_usage() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let file = dir.path().join("old.db").display().to_string();
    let (seen, lease) = {
        let old = TestCluster::dev(&[]);
        let server = Etcdctl::of(&old);
        for key in ["/outside", "/old/d/1", "/old/d/2"].repeat(2) {
            server.put(key, "v");
        }
        let lease = server.lines(&["lease", "grant", "3600"])[0].split(' ').nth(1).expect("its id").to_owned();
        server.lines(&["put", "/old/lock", "v", "--lease", &lease]);
        server.lines(&["snapshot", "save", &file]);
        (server.revision_of("/old/lock"), lease)
    };
    let log = dir.path().join("server.txt").display().to_string();
    let cluster = TestCluster::dev(&["--bcrypt-cost", "4", "--log-outputs", &format!("stderr,{log}")]);
    let (server, url) = (Etcdctl::of(&cluster), cluster.endpoints[0].as_str());
    let etcdctl = |line: &str| server.lines(&line.split(' ').collect::<Vec<_>>());
    for line in [
        "put /b/k v",
        "role add a",
        "role grant-permission a readwrite /a/ --prefix",
        "user add ann:pass",
        "user grant-role ann a",
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ] {
        etcdctl(line);
    }
    let restore = |user: &str, flags: &str, succeeds: bool, expected: &str| {
        let (done, output) =
            command_outcome(command(&["restore", &file, "--endpoints", url, user]).args(flags.split(' ')));
        assert!(done == succeeds && output.contains(expected), "{flags}: {output}");
    };
    // A full restore logs in, and gets the real reason.
    restore(ROOT, "--bump-revision 0", false, "this cluster is in use");
    restore(ANN, "--prefix /old/ --as /a/", false, "would miss events");
    restore(ANN, "--prefix /old/ --as /a/ --bump-revision 0", true, "2 keys restored");
    let import = "--prefix /old/ --as /a/ --with-leases";
    restore(ANN, import, false, "the role root");
    restore(ROOT, import, true, "3 keys restored");
    restore(ROOT, import, true, "0 keys restored");
    restore(ROOT, "--prefix /old/ --as /c/ --with-leases", false, "is in use in this cluster, by /a/lock");
    for (user, record) in [
        ("ann", r#""ReportRestore" result="started" object={"key":"/a/","range_end":"/a0""#),
        ("ann", r#""ReportRestore" result="ok""#),
        ("root", r#""RaiseRevision" result="ok""#),
    ] {
        let is_wanted = |line: &str| line.contains(&format!("user={user:?}")) && line.contains(record);
        wait_for(record, || std::fs::read_to_string(&log).ok()?.lines().any(is_wanted).then_some(()));
    }

    let found = server.json(&[ANN, "get", "/a/", "--prefix"]);
    for kv in found["kvs"].as_array().expect("keys") {
        assert!(kv["mod_revision"].as_i64() > Some(seen + 1_000_000), "{found}");
    }
    let held = server.lines(&[ANN, "lease", "timetolive", &lease, "--keys"]).concat();
    assert!(held.contains("TTL(3600s)") && held.contains("/a/lock"), "{held}");
    assert_eq!(server.lines(&[ROOT, "get", "/b/k", "--rev", &seen.to_string()]), ["/b/k", "v"], "history stays");

    assert_eq!(
        cluster.admin(&["usage", "/a/", ANN])["prefixes"],
        json!([{"prefix": "/a/d/", "direct": false, "keys": 2}, {"prefix": "/a/", "direct": true, "keys": 1}])
    );
    assert!(cluster.admin_gives_up(&["usage", ANN]).1.contains("read permission on all keys"));
    assert!(cluster.admin_gives_up(&["usage", "/a/", "--bytes", ANN]).1.contains("the role root"));
    assert_eq!(
        cluster.admin(&["usage", "--bytes", ROOT])["total"],
        json!({"keys": 4, "live_bytes": 27, "history_bytes": 14, "history_versions": 2})
    );
}

#[test]
fn empty_prefixes_select_all_keys_but_delete_none_and_a_value_may_be_at_the_request_limit() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let dest = dir.path().display().to_string();
    let cluster = TestCluster::dev(&["--max-request-bytes", "1000"]);
    let (server, url) = (Etcdctl::of(&cluster), cluster.endpoints[0].as_str());
    let braid = |args: &[&str], succeeds: bool, expected: &str| {
        let (done, output) = command_outcome(command(args).args(["--endpoints", url]));
        assert!(done == succeeds && output.contains(expected), "{args:?}: {output}");
    };
    let restore = |flags: &str, succeeds: bool, expected: &str| {
        braid(&["restore", &dest].into_iter().chain(flags.split(' ')).collect::<Vec<_>>(), succeeds, expected);
    };
    // Tags and lengths take 5 bytes, so this value fits exactly under the key /t/b.
    let largest = "v".repeat(1_000 - 5 - "/t/b".len());
    server.put("/a/k", "v");
    server.put("b", &largest);
    braid(&["backup", "create", &dest], true, "");
    server.put("b", "changed");

    for flags in ["--prefix=", "--prefix= --as=/t/", "--prefix=/a/ --as="] {
        restore(&format!("{flags} --delete --yes"), false, "unset shell variable");
    }
    for flags in ["--prefix=", "--prefix=/a/ --as="] {
        restore(flags, false, "needs --yes");
        restore(&format!("{flags} --yes"), true, "1 key restored");
    }
    restore("--prefix= --as=/t/", true, "2 keys restored");
    restore("--prefix=b --as=/t/bb", false, "--max-request-bytes");
    let all = ["/a/k", "v", "/t//a/k", "v", "/t/b", &largest, "b", &largest, "k", "v"];
    assert_eq!(server.lines(&["get", "", "--prefix"]), all);
    assert_eq!(cluster.admin(&["usage", ""])["total"]["keys"], 5);

    // A transaction would have this key three times.
    server.put(&"z".repeat(900), "v");
    restore("--prefix=z --delete", true, "1 key restored");
    assert_eq!(server.lines(&["get", "", "--prefix"]), all);
}

#[test]
fn batched_restore_fits_the_clusters_limits_and_writes_only_the_rest_when_repeated() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let dest = dir.path().display().to_string();
    let cluster = TestCluster::dev(&["--max-txn-ops", "4", "--max-request-bytes", "1000"]);
    let (server, url) = (Etcdctl::of(&cluster), cluster.endpoints[0].as_str());
    let braid = |args: &[&str], expected: &str| {
        let (done, output) = command_outcome(command(args).args(["--endpoints", url]));
        assert!(done && output.contains(expected), "{args:?}: {output}");
    };
    // Only two of these values fit into a request.
    for number in 0..16 {
        server.put(&format!("/b/{number:02}"), &"v".repeat(400));
    }
    let saved = server.lines(&["get", "/b/", "--prefix"]);
    braid(&["backup", "create", &dest], "");
    server.lines(&["del", "/b/", "--prefix"]);

    braid(&["restore", &dest, "--to", "/b/08", "--batch"], "8 keys restored");
    braid(&["restore", &dest, "--prefix", "/b/", "--batch"], "8 keys restored");
    assert_eq!(server.lines(&["get", "/b/", "--prefix"]), saved);
    assert_eq!(server.revision_of("/b/14"), server.revision_of("/b/15"));
}

#[test]
fn import_is_refused_during_an_unfinished_restore() {
    let cluster = TestCluster::dev(&[]);
    let url = cluster.endpoints[0].as_str();
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/proxy/tests/fixtures/etcd-3.7.1.snapshot");
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let mut client = RestorationClient::connect(url.to_owned()).await.expect("a connection");
        let request = BeginRestoreRequest { source: "another backup".to_owned(), ..BeginRestoreRequest::default() };
        client.begin_restore(request).await.expect("the cluster is empty");
    });
    let (done, output) =
        command_outcome(&mut command(&["restore", file, "--endpoints", url, "--prefix=a", "--bump-revision=9"]));
    assert!(!done && output.contains("cannot raise the cluster's revision"), "{output}");
}

#[test]
fn a_key_is_restored_to_a_lease_that_a_full_restore_has_ended() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let file = dir.path().join("old.db").display().to_string();
    let (old, new) = (TestCluster::dev(&[]), TestCluster::dev(&[]));
    let server = Etcdctl::of(&old);
    let lease = server.lines(&["lease", "grant", "3600"])[0].split(' ').nth(1).expect("its id").to_owned();
    for key in ["/a/deleted", "/a/kept"] {
        server.lines(&["put", key, "v", "--lease", &lease]);
    }
    server.lines(&["snapshot", "save", &file]);
    let restore =
        |flags: &[&str]| command_outcome(command(&["restore", &file, "--endpoints", &new.endpoints[0]]).args(flags));
    assert!(restore(&[]).0);
    Etcdctl::of(&new).lines(&["del", "/a/deleted"]);
    let (done, output) = restore(&["--prefix", "/a/", "--with-leases"]);
    assert!(done && output.contains("1 key restored"), "{output}");
}
