//! Stores and proxies join three servers with one command each, which names their certificates.

use braid_loadtest::cluster::ProcessRole;

use crate::faults::kill::wait_fully_replicated;
use crate::harness::{TestCluster, stop, texts, wait_for};

fn stores(cluster: &TestCluster) -> Vec<serde_json::Value> {
    let listed = cluster.admin_output(&["store", "list", "--output", "json"]);
    let listed: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap_or_default();
    listed["stores"].as_array().cloned().unwrap_or_default()
}

#[test]
fn a_store_needs_a_name_a_folder_and_the_address_of_any_server() {
    let mut cluster = TestCluster::secure().with_servers(3, &[]).with_users();
    wait_fully_replicated(&cluster, 1);
    let servers = ["n1", "n2", "n3"].map(|name| cluster.metrics_of(name));
    // At least one of them names a server that does not lead placement.
    for (name, server) in [("disk4", &servers[0]), ("disk5", &servers[1])] {
        let dir = cluster.path(name);
        let args = texts(&["store", "--name", name, "--data-dir", &dir, "--placement-endpoints", server]);
        cluster.spawn(name, [args, cluster.security.issue(ProcessRole::Store, name)].concat());
    }
    let client = cluster.security.free_url();
    let args = texts(&["proxy", "--name", "x1", "--placement-endpoints", &servers[0], "--listen-client-urls", &client]);
    cluster.spawn("x1", [args, cluster.security.issue(ProcessRole::Proxy, "x1")].concat());
    cluster.endpoints = vec![client];
    cluster.wait_healthy();
    cluster.wait_stores(5);
    cluster.security.must_enforce_users(&cluster.endpoints[0]);
    let contacts = cluster.path("disk4/contacts");
    wait_for("the store to know all servers", || {
        (std::fs::read_to_string(&contacts).ok()?.matches("member ").count() == 3).then_some(())
    });
    let disk4 = |cluster: &TestCluster| stores(cluster).into_iter().find(|store| store["name"] == "disk4");
    let before = wait_for("the store to be listed", || disk4(&cluster));
    assert!(before["peer_addr"].is_string(), "{before}");

    // Neither the store nor the proxy depends on the server that it was given. The new capacity shows that a report is new.
    let mut again = cluster.process("disk4").spec().args.clone();
    again.extend(texts(&["--quota-backend-bytes", "1073741824"]));
    stop(cluster.process("disk4"));
    stop(cluster.process("n1"));
    cluster.spawn("disk4-again", again);
    let after = wait_for("a new report", || disk4(&cluster).filter(|store| store["capacity_bytes"] == 1_073_741_824));
    assert_eq!((&after["id"], &after["peer_addr"]), (&before["id"], &before["peer_addr"]));
    cluster.admin(&["store", "drain", "n1"]);
    let is_new = |store: &serde_json::Value| store["name"] == "disk4" || store["name"] == "disk5";
    wait_for("a replica on a new store", || {
        stores(&cluster).into_iter().find(|store| is_new(store) && store["regions"] == 1)
    });
}
