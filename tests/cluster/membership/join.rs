//! Stores and proxies join three servers with one command each, which names their certificates.

use braid_loadtest::cluster::ProcessRole;

use crate::faults::kill::wait_fully_replicated;
use crate::harness::{TestCluster, free_url, stop, texts, wait_for};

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

#[test]
fn a_store_that_nobody_can_reach_is_refused_and_later_gets_no_replicas() {
    let mut cluster = TestCluster::servers_of(1, &[]);
    let (server, listen, nowhere) = (cluster.metrics_of("n1"), free_url(), free_url());
    let start = |cluster: &mut TestCluster, process: &str, name: &str, listen: &str, advertise: &str| {
        let mut args =
            texts(&["store", "--name", name, "--data-dir", &cluster.path(name), "--placement-endpoints", &server]);
        args.extend(texts(&["--listen-peer-urls", listen, "--advertise-peer-urls", advertise]));
        cluster.spawn(process, args);
    };
    start(&mut cluster, "closed", "disk2", &listen, &nowhere);
    start(&mut cluster, "taken", "disk3", &free_url(), &server);
    for (process, why) in [("closed", "refused"), ("taken", "another process responds there")] {
        let status = wait_for("the store to exit", || cluster.process(process).exit_status().expect("it is a child"));
        let last = cluster.process(process).log_tail(1);
        assert!(!status.success() && last.contains(why) && last.contains("--advertise-peer-urls"), "{last}");
    }
    assert_eq!(stores(&cluster).len(), 1, "they leave no record");

    let state = |cluster: &TestCluster| {
        Some(stores(cluster).into_iter().find(|store| store["name"] == "disk2")?["state"].clone())
    };
    start(&mut cluster, "corrected", "disk2", &listen, &listen);
    wait_for("the store to report", || {
        stores(&cluster)
            .into_iter()
            .find(|store| store["name"] == "disk2" && store["capacity_bytes"].as_u64() > Some(0))
    });
    stop(cluster.process("corrected"));
    start(&mut cluster, "moved", "disk2", &listen, &nowhere);
    wait_for("the store to be unreachable", || state(&cluster).filter(|state| state == "unreachable"));
    let health = cluster.admin_output(&["health"]);
    let said = String::from_utf8_lossy(&health.stdout);
    assert!(!health.status.success() && said.contains("cannot be reached by the placement leader"), "{said}");
    stop(cluster.process("moved"));
    start(&mut cluster, "back", "disk2", &listen, &listen);
    wait_for("the cluster to be healthy", || cluster.admin_output(&["health"]).status.success().then_some(()));
    wait_for("the store to be up", || state(&cluster).filter(|state| state == "up"));
}
