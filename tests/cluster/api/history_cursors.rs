//! A change feed holds its history with an unchanged etcdctl, in a cluster with authentication.

use crate::api::etcdctl::Etcdctl;
use crate::harness::{NO_FAILOVER, TestCluster, wait_for};

const ROOT: &str = "--user=root:secret";

#[test]
fn leased_cursor_holds_back_automatic_compaction() {
    let cluster = TestCluster::servers(&["--auto-compaction-retention=1s", "--bcrypt-cost=4", NO_FAILOVER]);
    let etcdctl = Etcdctl::of(&cluster);
    for command in [
        "user add root:secret",
        "user grant-role root root",
        "role add braid-admin",
        "user add ann:pass",
        "user grant-role ann braid-admin",
        "auth enable",
    ] {
        etcdctl.lines(&command.split(' ').collect::<Vec<_>>());
    }
    let put = |args: &[&str]| {
        etcdctl.json(&[&[ROOT, "put"], args].concat())["header"]["revision"].as_i64().expect("a revision")
    };
    let compacted = || cluster.admin(&[ROOT, "status"])["compacted_revision"].as_i64().expect("a revision");
    let notices = |user: &str| {
        let health = cluster.admin_output(&[user, "health", "--output=json"]);
        String::from_utf8_lossy(&health.stdout).into_owned()
    };
    cluster.admin(&[ROOT, "scheduler", "set", "history-cursors=feeds/"]);
    cluster.admin(&[ROOT, "region", "split", "feeds/m"]);
    let granted = etcdctl.lines(&[ROOT, "lease", "grant", "600"]);
    let lease = granted[0].split(' ').nth(1).expect("lease ID granted");
    let leased = format!("--lease={lease}");

    let first = put(&["k", "0"]);
    put(&[&leased, "feeds/search", &first.to_string()]);
    put(&[&leased, "feeds/broken", "soon"]);
    let (held, last) = (put(&["k", "1"]), put(&["k", "2"]));
    put(&[&leased, "feeds/search", &held.to_string()]);
    wait_for("a compaction up to the cursor", || (compacted() >= held).then_some(()));
    let named = format!("feeds/search\\\" (lease {lease}) is at revision {held}");
    wait_for("health to name both cursors", || {
        Some(notices(ROOT)).filter(|said| said.contains(&named) && said.contains("feeds/broken"))
    });
    let said = notices("--user=ann:pass");
    assert!(said.contains("history_cursor") && !said.contains("feeds/"), "braid-admin may read no keys: {said}");
    assert_eq!(compacted(), held);
    assert_eq!(etcdctl.lines(&[ROOT, "get", "k", &format!("--rev={held}")]), ["k", "1"]);

    etcdctl.lines(&[ROOT, "lease", "revoke", lease]);
    wait_for("a compaction beyond the cursor", || (compacted() > last).then_some(()));
}
