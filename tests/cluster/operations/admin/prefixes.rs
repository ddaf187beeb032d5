//! The life of a prefix: it is pre-split, filled, located and deleted.

use serde_json::{Value, json};

use super::{regions, scheduled_regions};
use crate::api::etcdctl::Etcdctl;
use crate::harness::clients::RunningProgram;
use crate::harness::{TestCluster, braid, wait_for};

const KEYS: u64 = 600;
const ROOT: &str = "--user=root:secret";
const ANN: &str = "--user=ann:secret";

/// Puts [`KEYS`] small keys under `/b/`, and three large ones.
fn fill(etcdctl: &Etcdctl) {
    for first in (0..KEYS).step_by(100) {
        let puts: String = (first..first + 100).map(|number| format!("put /b/{number:03} v\n")).collect();
        etcdctl.lines_with(&["txn"], &format!("\n{puts}\n\n"));
    }
    for number in 0..3 {
        etcdctl.lines_with(&["put", &format!("/b/large/{number}")], &"x".repeat(1 << 20));
    }
}

fn count(etcdctl: &Etcdctl, login: &[&str], prefix: &str) -> u64 {
    let found = etcdctl.json(&[login, &["get", prefix, "--prefix", "--keys-only", "--limit=1"]].concat());
    found["count"].as_u64().unwrap_or(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_is_deleted_although_two_of_its_keys_exceed_a_message() {
    let cluster = TestCluster::dev(&[]);
    let mut client = etcd_client::Client::connect(&cluster.endpoints, None).await.unwrap();
    for number in 0..3 {
        client.put(format!("/long/{number}{}", "k".repeat(1_200_000)), "v", None).await.unwrap();
    }
    // At this rate, a page has two keys.
    assert_eq!(cluster.admin(&["delete", "/long/", "--rate=2", "--yes"])["deleted"], 3);
}

#[test]
fn a_prefix_is_deleted_in_steps_also_after_a_kill_and_with_a_login() {
    let cluster = TestCluster::dev(&["--split-keys", "/b/300"]);
    let etcdctl = Etcdctl::of(&cluster);
    fill(&etcdctl);
    for neighbour in ["/b", "/b0"] {
        etcdctl.put(neighbour, "stays");
    }
    let empty = cluster.admin_output(&["delete", "", "--yes"]);
    assert!(empty.status.code() == Some(2) && String::from_utf8_lossy(&empty.stderr).contains("would delete all keys"));
    let unconfirmed = cluster.admin_rejects(&["delete", "/b/"]);
    assert!(unconfirmed.contains("needs --yes") && unconfirmed.contains("603 keys"), "{unconfirmed}");

    let slow = ["admin", "--endpoints", &cluster.endpoints[0], "delete", "/b/", "--rate=1", "--yes"];
    let running = RunningProgram::start(braid().args(slow));
    wait_for("the first key to be deleted", || (count(&etcdctl, &[], "/b/") < KEYS + 3).then_some(()));
    running.kill();

    for command in [
        "user add root:secret",
        "user grant-role root root",
        "user add ann:secret",
        "role add b",
        "role grant-permission b readwrite /b/ --prefix",
        "user grant-role ann b",
        "auth enable",
    ] {
        etcdctl.lines(&Vec::from_iter(command.split(' ')));
    }
    let denied = cluster.admin_rejects(&["delete", "/b", "--yes", ANN]);
    assert!(denied.contains("read and write permission on the prefix /b"), "{denied}");
    let revision = || etcdctl.json(&[ROOT, "get", "/b"])["header"]["revision"].as_u64().expect("a revision");
    let (left, before) = (count(&etcdctl, &[ROOT], "/b/"), revision());
    assert!(left > KEYS / 2, "the rate was ignored: {left} keys are left");
    assert_eq!(cluster.admin(&["delete", "/b/", "--yes", ANN]), json!({"prefix": "/b/", "deleted": left, "left": 0}));
    assert!(revision() >= before + 5, "the small keys need two revisions or more, and each large key its own");
    assert_eq!(cluster.admin(&["delete", "/b/", "--yes", ANN])["deleted"], 0);
    assert_eq!(count(&etcdctl, &[ROOT], "/"), 2, "the neighbours stay");
}

#[test]
fn a_delete_continues_without_its_server_and_reports_keys_that_were_written_meanwhile() {
    let mut cluster = TestCluster::servers(&[]);
    let etcdctl = Etcdctl::at(&cluster.endpoints[1]);
    fill(&etcdctl);
    let endpoints = cluster.endpoints.join(",");
    let delete = ["admin", "--endpoints", &endpoints, "delete", "/b/", "--rate=50", "--yes", "--output=json"];
    let running = RunningProgram::start(braid().args(delete));
    wait_for("the first keys to be deleted", || (count(&etcdctl, &[], "/b/") < KEYS + 3).then_some(()));
    etcdctl.put("/b/new", "v");
    cluster.process("n1").kill().expect("it can be killed");
    let (lines, status) = running.end();
    let report: Value = serde_json::from_str(&lines.concat()).expect("JSON");
    assert_eq!((status.code(), report), (Some(1), json!({"prefix": "/b/", "deleted": KEYS + 3, "left": 1})));
}

#[test]
fn a_pre_split_prefix_is_located_and_merged_only_after_its_use() {
    let cluster = TestCluster::dev(&["--stores", "3"]);
    let etcdctl = Etcdctl::of(&cluster);
    scheduled_regions(&cluster, 1);
    cluster.admin(&["scheduler", "set", "merge-rest-seconds=1", "regions-per-store-min=1"]);
    cluster.admin(&["region", "split", "/a/", "/a/5", "/a0", "/b/", "/b/5", "/b0"]);
    for key in ["/b/1", "/b/7"] {
        etcdctl.put(key, "v");
    }
    let listed = |prefix| cluster.admin(&["region", "list", "--prefix", prefix]);
    let list = wait_for("both keys to be reported", || {
        Some(listed("/b/")).filter(|list| list["total"]["approximate_keys"] == 2)
    });
    let stores = list["stores"].as_array().expect("a list");
    assert!(
        list["total"]["regions"] == 2 && stores.len() == 3 && stores.iter().all(|store| store["regions"] == 2),
        "{list}"
    );
    let table = String::from_utf8(cluster.admin_output(&["region", "list", "--prefix", "/b/"]).stdout).expect("text");
    assert!(table.contains("@store-1") && table.contains("2 regions listed"), "{table}");

    wait_for("placement to notice that two of seven regions are used", || {
        cluster.admin(&["scheduler", "list"]).to_string().contains("; 5 pre-split regions stay").then_some(())
    });
    cluster.admin(&["delete", "/b/", "--yes"]);
    wait_for("the used regions to be merged", || (listed("/b/")["total"]["regions"] == 1).then_some(()));
    assert_eq!((regions(&cluster).len(), &listed("/a/")["total"]["regions"]), (6, &json!(2)));
}
