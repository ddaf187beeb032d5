//! Leaders go where an administrator wants them, and placement's leader with them.

use super::regions;
use crate::harness::{NO_FAILOVER, TestCluster, http_get, wait_for};

/// Waits until the server with this number leads placement and every region.
fn must_lead_all(cluster: &TestCluster, number: usize) {
    let id = cluster.store_id(&format!("n{number}"));
    wait_for(&format!("n{number} to lead everything"), || {
        let (_, metrics) = http_get(&cluster.endpoints[number - 1], "/metrics").ok()?;
        let leads = metrics.lines().any(|line| line == "braid_placement_is_leader 1");
        (leads && regions(cluster).iter().all(|region| region["leader_store"] == id)).then_some(())
    });
}

#[test]
fn leaders_follow_zones_and_evictions() {
    let cluster = TestCluster::servers(&["--initial-regions", "4", NO_FAILOVER]);
    for (name, zone) in [("n1", "zone=a"), ("n2", "zone=b"), ("n3", "zone=c")] {
        cluster.admin(&["store", "label", name, zone]);
    }
    let refusal = cluster.admin_rejects(&["scheduler", "set", "leader-zones=d"]);
    assert!(refusal.contains("no store is in that zone"), "{refusal}");
    cluster.admin(&["scheduler", "set", "leader-zones=b"]);
    must_lead_all(&cluster, 2);
    cluster.admin(&["scheduler", "set", "leader-zones=b,c"]);
    let evicted = cluster.admin(&["store", "evict-leaders", "n2", "--wait", "--timeout", "60"]);
    assert_eq!(evicted["store"]["regions"], 4);
    must_lead_all(&cluster, 3);
    let back = cluster.admin(&["store", "evict-leaders", "n2", "--stop"]);
    assert!(back["store"]["labels"]["evict-leaders"].is_null(), "{back}");
}

#[test]
fn a_member_without_a_store_is_preferred_by_name() {
    let cluster = TestCluster::split(3, 3, 1, &[NO_FAILOVER], &[]);
    let other = if cluster.placement_leader() == "placement-1" { "placement-2" } else { "placement-1" };
    cluster.admin(&["scheduler", "set", &format!("leader-members={other}")]);
    wait_for("that member to lead", || (cluster.placement_leader() == other).then_some(()));
}
