//! However placement's group is recovered, one placement is left, with the newest state that answered.

use std::fs;
use std::time::Duration;

use braid_common::generation::Generation;
use braid_loadtest::process::ChildProcess;
use braid_placement_client::PlacementClient;
use braid_proto::pb::{CompactRequest, StatusRequest, StoreHeartbeatRequest, StoreStats};
use tokio::time::Instant;

use super::copies::says;
use super::{recover, restart_with};
use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, WAIT_TIMEOUT, stop, wait_for};
use crate::recovery::partial_data_dir::copy;

const FLAG: &str = "--force-new-cluster";

fn kill(cluster: &mut TestCluster, names: &[&str]) {
    names.iter().for_each(|name| cluster.process(name).kill().expect("it can be killed"));
}

fn force_new_cluster(cluster: &mut TestCluster, name: &str) {
    restart_with(cluster, name, FLAG);
    let is_alone = || cluster.process(name).log_tail(1_000).contains("this member is now the only one").then_some(());
    wait_for(&format!("{name} to continue alone"), is_alone);
}

/// Copies placement's directory of the stopped n1.
fn save_placement(cluster: &TestCluster) {
    copy(cluster.path("n1/placement").as_ref(), cluster.path("old").as_ref(), true);
}

fn put_placement_back(cluster: &TestCluster) {
    fs::remove_dir_all(cluster.path("n1/placement")).expect("it can be removed");
    fs::rename(cluster.path("old"), cluster.path("n1/placement")).expect("it can be moved");
}

fn add_user(endpoint: &str) {
    wait_for("a user", || {
        let added = Etcdctl::at(endpoint).output(&["user", "add", "ann", "--no-password"], b"");
        (added.status.success() || String::from_utf8_lossy(&added.stderr).contains("already exists")).then_some(())
    });
}

/// The revision of a put at `endpoint`, as soon as one succeeds.
fn put_at(endpoint: &str) -> i64 {
    wait_for(&format!("a put at {endpoint}"), || {
        let output = Etcdctl::at(endpoint).output(&["put", "key", "value", "-w", "json"], b"");
        serde_json::from_slice::<serde_json::Value>(&output.stdout).ok()?["header"]["revision"].as_i64()
    })
}

/// What `etcdctl member list` says, once it has so many lines.
fn members(endpoint: &str, count: usize) -> String {
    wait_for(&format!("{count} members at {endpoint}"), || {
        let listed = String::from_utf8(Etcdctl::at(endpoint).output(&["member", "list"], b"").stdout).ok()?;
        (listed.lines().count() == count).then_some(listed)
    })
}

/// After its restart, the recovered member no longer knows where the others are.
#[test]
fn old_quorum_yields_to_recovered_placement() {
    let mut cluster = TestCluster::servers(&[]);
    kill(&mut cluster, &["n2", "n3"]);
    force_new_cluster(&mut cluster, "n1");
    members(&cluster.endpoints[0], 1);
    assert!(stop(cluster.process("n1")).success());
    for name in ["n2", "n3"] {
        cluster.process(name).restart().expect("it starts again");
    }
    wait_for("the old placement to serve", || {
        Etcdctl::at(&cluster.endpoints[1]).output(&["put", "key", "old"], b"").status.success().then_some(())
    });
    add_user(&cluster.endpoints[1]);

    cluster.process("n1").restart().expect("it starts again");
    members(&cluster.endpoints[0], 3);
    cluster.wait_healthy();
    says(&cluster, &["health"], "which had other users or roles");
    for endpoint in &cluster.endpoints {
        let etcdctl = Etcdctl::at(endpoint);
        etcdctl.put("key", endpoint);
        assert!(etcdctl.revision_of("key") > 1_000_000_000, "{endpoint} follows the old placement");
    }
}

#[test]
fn force_new_cluster_rejects_member_with_stale_log() {
    let mut cluster = TestCluster::servers_of(5, &[]);
    let (usual, current) = (cluster.process("n1").spec().clone(), cluster.endpoints[1].clone());
    assert!(stop(cluster.process("n1")).success());
    // Without n3, the change needs n2.
    kill(&mut cluster, &["n3"]);
    add_user(&current);
    kill(&mut cluster, &["n4", "n5", "n2"]);
    cluster.process("n2").restart().expect("it starts again");
    wait_for("n2 to answer", || {
        (cluster.process("n2").log_tail(10_000).matches("placement member opened").count() == 2).then_some(())
    });

    restart_with(&mut cluster, "n1", FLAG);
    let status = cluster.process("n1").wait(WAIT_TIMEOUT).expect("it ends");
    let log = cluster.process("n1").log_tail(10);
    assert!(!status.success() && log.contains("start n2 with the flag"), "{log}");
    *cluster.process("n1") = ChildProcess::start(usual).expect("it starts");
    force_new_cluster(&mut cluster, "n2");
    members(&current, 2);
    assert_eq!(Etcdctl::at(&current).lines(&["user", "list"]), ["ann"]);
    cluster.endpoints = vec![current];
    let events = cluster.admin(&["events"]).to_string();
    assert!(events.contains("recovered from the state of n2") && !events.contains("changes_dropped"), "{events}");
}

#[test]
fn later_placement_recovery_wins() {
    let mut cluster = TestCluster::servers(&[]);
    kill(&mut cluster, &["n2", "n3"]);
    force_new_cluster(&mut cluster, "n1");
    members(&cluster.endpoints[0], 1);
    kill(&mut cluster, &["n1"]);
    force_new_cluster(&mut cluster, "n2");

    cluster.process("n1").restart().expect("it starts again");
    let status = cluster.process("n1").wait(WAIT_TIMEOUT).expect("it ends");
    let log = cluster.process("n1").log_tail(10);
    assert!(!status.success() && log.contains("was recovered without this member, which cannot rejoin"), "{log}");
    assert!(members(&cluster.endpoints[1], 1).contains("n2"));
}

#[test]
fn stale_copy_of_recovered_placement_stops_sequencer() {
    let mut cluster = TestCluster::servers_of(1, &[]);
    let usual = cluster.process("n1").spec().clone();
    force_new_cluster(&mut cluster, "n1");
    put_at(&cluster.endpoints[0]);
    assert!(stop(cluster.process("n1")).success());
    save_placement(&cluster);
    // After a kill the sequencer skips its window, which is as much as the old copy could ever skip.
    for _ in 0..2 {
        *cluster.process("n1") = ChildProcess::start(usual.clone()).expect("it starts");
        put_at(&cluster.endpoints[0]);
        kill(&mut cluster, &["n1"]);
    }

    put_placement_back(&cluster);
    cluster.process("n1").restart().expect("it starts again");
    wait_for("health to name the newer data", || {
        let output = cluster.admin_output(&["health"]);
        String::from_utf8_lossy(&output.stdout).contains("the sequencer has stopped").then_some(())
    });
}

/// n3 lacks the last entries, but its log is newer than what n1 has left.
#[test]
fn follower_catches_up_after_losing_log_entries() {
    let mut cluster = TestCluster::servers(&[]);
    let endpoint = cluster.endpoints[1].clone();
    kill(&mut cluster, &["n1"]);
    save_placement(&cluster);
    add_user(&endpoint);
    kill(&mut cluster, &["n2", "n3"]);
    for name in ["n1", "n2"] {
        cluster.process(name).restart().expect("it starts again");
    }
    let before = put_at(&endpoint);
    kill(&mut cluster, &["n1", "n2"]);

    put_placement_back(&cluster);
    fs::write(cluster.path("n1/placement/ACCEPT-LOSS"), "").expect("it can be written");
    for name in ["n1", "n3"] {
        cluster.process(name).restart().expect("it starts again");
    }
    wait_for("revisions to be skipped", || (put_at(&cluster.endpoints[2]) > before + 900_000_000).then_some(()));
    wait_for("the note to go", || fs::metadata(cluster.path("n1/placement/ENTRIES-LOST")).err());
}

#[test]
fn removed_server_exits_despite_later_recovery() {
    let mut cluster = TestCluster::servers(&[]);
    put_at(&cluster.endpoints[0]);
    kill(&mut cluster, &["n2", "n3"]);
    force_new_cluster(&mut cluster, "n1");
    members(&cluster.endpoints[0], 1);
    recover(&cluster, "n2,n3");
    let before = put_at(&cluster.endpoints[0]);

    cluster.process("n1").pause().expect("it can be paused");
    force_new_cluster(&mut cluster, "n2");
    cluster.process("n1").resume().expect("it can be resumed");
    let status = cluster.process("n2").wait(WAIT_TIMEOUT).expect("it ends");
    let log = cluster.process("n2").log_tail(10);
    assert!(
        !status.success() && log.contains("was permanently removed by a placement group that is still running"),
        "{log}"
    );
    assert!(put_at(&cluster.endpoints[0]) > before);
    assert!(members(&cluster.endpoints[0], 1).contains("n1"));
}

/// The client stands for a copy of n1 on which a recovery was rehearsed, and which still has the real cluster among its endpoints.
#[test]
fn requests_from_recovered_copy_have_no_effect() {
    let cluster = TestCluster::servers_of(1, &[]);
    let [old, revision] = [(); 2].map(|()| put_at(&cluster.endpoints[0]));
    let etcdctl = Etcdctl::of(&cluster);
    let listed = etcdctl.json(&["member", "list"]);
    let url = listed["members"][0]["peerURLs"][0].as_str().expect("a URL");
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let copy = PlacementClient::new(vec![url.trim_start_matches("http://").to_owned()]);
        let status = copy.get_status(StatusRequest {}, Instant::now() + WAIT_TIMEOUT).await.expect("it leads");
        copy.generations().observe(Generation(9));
        let beat = StoreHeartbeatRequest {
            cluster_id: status.header.expect("a header").cluster_id,
            store_id: 1,
            incarnation: u64::MAX,
            generation: 9,
            followed: 9,
            stats: Some(StoreStats { heard_revision: 1_000_000_000, ..Default::default() }),
            ..Default::default()
        };
        let deadline = Instant::now() + Duration::from_secs(1);
        copy.compact(CompactRequest { revision }, deadline).await.expect_err("it is refused");
        copy.store_heartbeat(beat, deadline + Duration::from_secs(1)).await.expect_err("it is refused");
    });
    assert!(put_at(&cluster.endpoints[0]) > revision);
    assert_eq!(etcdctl.lines(&["get", "key", "--rev", &old.to_string()]), ["key", "value"]);
    assert!(fs::metadata(cluster.path("n1/generation")).is_err());
}
