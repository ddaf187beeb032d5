//! The cluster holds history for the next backup of a destination.

use crate::api::etcdctl::Etcdctl;
use crate::backups::point_in_time::{command, command_outcome, says};
use crate::harness::{TestCluster, wait_for};

/// Puts a key twice, and compacts. Returns the first revision.
fn overwrite_and_compact(server: &Etcdctl) -> i64 {
    server.put("a", "old");
    let old = server.revision_of("a");
    server.put("a", "new");
    server.put("b", "new");
    server.lines(&["compaction", &server.revision_of("b").to_string()]);
    old
}

#[test]
fn hold_keeps_backups_incremental_through_a_restart_until_it_is_forgotten() {
    let mut cluster = TestCluster::dev(&[]);
    let (server, url) = (Etcdctl::of(&cluster), cluster.endpoints[0].clone());
    let [held, plain] = ["held", "plain"].map(|name| cluster.path(name));
    let create = |dest: &str, flags: &[&str]| {
        command_outcome(command(&["backup", "create", dest, "--endpoints", &url]).args(flags))
    };
    let health = |cluster: &TestCluster| String::from_utf8(cluster.admin_output(&["health"]).stdout).expect("text");
    server.put("a", "first");
    assert!(create(&plain, &[]).0);
    server.put("a", "second");
    assert!(create(&held, &["--next-within", "2h"]).0);
    let old = overwrite_and_compact(&server);

    cluster.process("dev").kill().expect("it can be killed");
    cluster.process("dev").restart().expect("it starts again");
    wait_for("reads to be served", || server.output(&["get", "b"], b"").status.success().then_some(()));
    wait_for("health to name the hold", || {
        health(&cluster).contains(&format!("{held:?} is incremental")).then_some(())
    });
    assert!(!health(&cluster).contains(&plain), "a plain create leaves no hold");

    let (done, output) = create(&held, &["--next-within", "2h"]);
    assert!(done && output.contains("changes since the last backup") && !output.contains("everything"), "{output}");
    let restore = ["restore", &held, "--endpoints", &url, "--prefix", "a", "--yes", "--revision", &old.to_string()];
    says(&mut command(&restore));
    assert_eq!(server.get("a"), ["a", "old"]);

    overwrite_and_compact(&server);
    wait_for("health to name the hold", || health(&cluster).contains(&held).then_some(()));
    says(&mut command(&["backup", "forget", &held, "--endpoints", &url]));
    assert!(!health(&cluster).contains(&held), "{}", health(&cluster));
}

#[test]
fn hold_that_has_given_way_is_not_reported() {
    let cluster = TestCluster::dev(&[]);
    let (server, url, dest) = (Etcdctl::of(&cluster), cluster.endpoints[0].clone(), cluster.path("held"));
    let is_reported = || String::from_utf8_lossy(&cluster.admin_output(&["health"]).stdout).contains("is incremental");
    server.put("a", "first");
    says(&mut command(&["backup", "create", &dest, "--endpoints", &url, "--next-within", "2h"]));
    overwrite_and_compact(&server);
    wait_for("health to name the hold", || is_reported().then_some(()));
    server.put("c", "new");
    server.lines(&["compaction", "--physical", &server.revision_of("c").to_string()]);
    wait_for("the hold to be dropped", || (!is_reported()).then_some(()));
}
