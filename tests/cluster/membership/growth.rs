//! With default settings, a cluster that grows survives what its size suggests, and says so.

use serde_json::Value;

use super::members::{add, wait_copies};
use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, free_url, texts, wait_for};

/// Starts a store at the address `host`, which stands for its machine.
fn add_store(cluster: &mut TestCluster, name: &str, host: &str) {
    let (dir, server) = (cluster.path(name), cluster.metrics_of("n1"));
    let url = free_url().replace("127.0.0.1", host);
    let mut args = texts(&["store", "--name", name, "--data-dir", &dir, "--quota-backend-bytes=1GiB"]);
    args.extend(texts(&["--placement-endpoints", &server, "--listen-peer-urls", &url]));
    cluster.spawn(name, args);
}

fn wait_health(cluster: &TestCluster, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    wait_for(what, || {
        serde_json::from_slice(&cluster.admin_output(&["health", "--output=json"]).stdout).ok().filter(&holds)
    })
}

/// Waits until `health` finds nothing wrong, and it and `store list` state this tolerance.
fn wait_tolerance(cluster: &TestCluster, summary: &str) {
    wait_health(cluster, summary, |health| health["healthy"] == true && health["tolerance"]["summary"] == summary);
    wait_for(summary, || (cluster.admin(&["store", "list"])["tolerance"]["summary"] == summary).then_some(()));
}

fn replication_factor(cluster: &TestCluster) -> Value {
    let settings = cluster.admin(&["scheduler", "settings"]);
    settings["settings"].as_array().unwrap().iter().find(|setting| setting["name"] == "replicas").unwrap()["value"]
        .clone()
}

fn has(list: &Value, words: &str) -> bool {
    list.as_array()
        .is_some_and(|list| list.iter().any(|one| one["text"].as_str().is_some_and(|text| text.contains(words))))
}

#[test]
fn one_server_with_added_stores_gets_three_replicas_on_three_machines() {
    let mut cluster = TestCluster::servers_of(1, &["--initial-regions", "4"]);
    add_store(&mut cluster, "disk2", "127.0.0.2");
    let health = wait_health(&cluster, "the notice", |health| has(&health["notices"], "would hold the only replica"));
    assert_eq!(health["healthy"], true, "{health}");
    cluster.admin(&["rebalance"]);
    assert_eq!(cluster.admin(&["store", "show", "disk2"])["store"]["replicas"], 0);

    add_store(&mut cluster, "disk3", "127.0.0.2");
    let health =
        wait_health(&cluster, "the warning", |health| has(&health["findings"], "add a store on another machine"));
    assert_eq!(replication_factor(&cluster), "1", "127.0.0.2 would hold every quorum: {health}");

    add_store(&mut cluster, "disk4", "127.0.0.3");
    wait_copies(&cluster, 3);
    wait_tolerance(
        &cluster,
        "tolerates no failure; regions survive the loss of any one machine, but the placement group does not",
    );
    for name in ["disk2", "disk3"] {
        cluster.process(name).kill().expect("it can be killed");
    }
    wait_for("the store to be missed", || {
        (cluster.admin(&["store", "show", "disk2"])["store"]["state"] != "up").then_some(())
    });
    let etcdctl = Etcdctl::of(&cluster);
    ["!", "A", "a", "~"].into_iter().for_each(|key| etcdctl.put(key, "served"));
    cluster.admin(&["store", "remove", "disk2", "--force", "--yes"]);
    assert_eq!(replication_factor(&cluster), "3", "a lost store lowers nothing");
}

#[test]
fn three_servers_that_grow_to_five_survive_the_loss_of_two() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "4"]);
    wait_tolerance(&cluster, "survives the loss of any one process; everything runs on one machine, 127.0.0.1");
    add(&mut cluster, "n4");
    wait_copies(&cluster, 4);
    assert_eq!(replication_factor(&cluster), "3", "the fourth server may replace another");
    add(&mut cluster, "n5");
    wait_for("five replicas by default", || (replication_factor(&cluster) == "5").then_some(()));
    wait_copies(&cluster, 5);
    wait_tolerance(&cluster, "survives the loss of any 2 processes; everything runs on one machine, 127.0.0.1");

    for name in ["n1", "n2"] {
        cluster.process(name).kill().expect("it can be killed");
    }
    cluster.endpoints.drain(..2);
    wait_health(&cluster, "the losses to count", |health| {
        health["tolerance"]["summary"].as_str().is_some_and(|summary| summary.starts_with("tolerates no failure"))
    });
    let etcdctl = Etcdctl::of(&cluster);
    ["!", "A", "a", "~"].into_iter().for_each(|key| etcdctl.put(key, "served"));
}

#[test]
fn a_replication_factor_from_the_flag_does_not_follow_growth() {
    let mut cluster = TestCluster::servers_of(1, &["--initial-regions", "8", "--replicas", "1"]);
    add_store(&mut cluster, "disk2", "127.0.0.1");
    add_store(&mut cluster, "disk3", "127.0.0.1");
    cluster.wait_stores(3);
    cluster.admin(&["rebalance"]);
    assert_eq!(replication_factor(&cluster), "1");
    assert_ne!(cluster.admin(&["store", "show", "disk3"])["store"]["replicas"], 0);
}
