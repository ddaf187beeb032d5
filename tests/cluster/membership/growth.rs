//! With default settings, a cluster that grows survives what its size suggests, and says so.

use serde_json::Value;

use super::members::{add, wait_copies};
use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, free_url, texts, wait_for};

/// Starts a store at the address `host`, and labels its machine with that address.
fn add_store(cluster: &mut TestCluster, name: &str, host: &str) {
    add_store_with(cluster, name, host, &["--labels", &format!("host={host}")]);
}

fn add_store_with(cluster: &mut TestCluster, name: &str, host: &str, flags: &[&str]) {
    let (dir, server) = (cluster.path(name), cluster.metrics_of("n1"));
    let url = free_url().replace("127.0.0.1", host);
    let mut args = texts(&["store", "--name", name, "--data-dir", &dir, "--quota-backend-bytes=1GiB"]);
    args.extend(texts(&["--placement-endpoints", &server, "--listen-peer-urls", &url]));
    cluster.spawn(name, [args, texts(flags)].concat());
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
    let mut cluster = TestCluster::servers_of(1, &["--initial-regions", "4", "--labels", "host=127.0.0.1"]);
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

#[test]
fn processes_with_addresses_of_their_own_on_one_kernel_are_one_machine() {
    let mut cluster = TestCluster::empty();
    let (placement, client) = (free_url().replace("127.0.0.1", "127.0.0.9"), free_url());
    let mut args =
        texts(&["placement", "--name", "p", "--data-dir", &cluster.path("p"), "--listen-peer-urls", &placement]);
    args.extend(texts(&["--initial-cluster", &format!("p={placement}")]));
    cluster.spawn("p", args);
    for number in 2..=4 {
        let (name, url) = (format!("disk{number}"), free_url().replace("127.0.0.1", &format!("127.0.0.{number}")));
        let mut args =
            texts(&["store", "--name", &name, "--data-dir", &cluster.path(&name), "--listen-peer-urls", &url]);
        args.extend(texts(&["--placement-endpoints", &placement, "--quota-backend-bytes=1GiB"]));
        cluster.spawn(&name, args);
    }
    cluster.spawn(
        "x",
        texts(&["proxy", "--name", "x", "--placement-endpoints", &placement, "--listen-client-urls", &client]),
    );
    cluster.endpoints.push(client);
    cluster.wait_healthy();
    cluster.wait_stores(3);
    let machine = cluster.admin(&["store", "show", "disk2"])["store"]["location"]["host"].as_str().unwrap().to_owned();
    let summary = "tolerates no failure; regions survive the loss of any one process, but the placement group does not";
    wait_tolerance(&cluster, &format!("{summary}; everything runs on one machine, {machine}"));
}

#[test]
fn a_fifth_server_keeps_the_factor_of_a_cluster_with_added_stores() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "4"]);
    add_store_with(&mut cluster, "disk4", "127.0.0.1", &[]);
    cluster.wait_stores(4);
    add(&mut cluster, "n4");
    wait_health(&cluster, "the fourth server", |health| health["healthy"] == true);
    cluster.wait_stores(5);
    add(&mut cluster, "n5");
    let health = wait_health(&cluster, "the notice", |health| {
        health["healthy"] == true && has(&health["notices"], "stays 3 with five servers")
    });
    assert!(has(&health["notices"], "`replicas=5` lets regions survive two failures"), "{health}");
    cluster.admin(&["rebalance"]);
    assert_eq!(replication_factor(&cluster), "3");
    cluster.admin(&["scheduler", "set", "replicas=5"]);
    wait_health(&cluster, "the notice to end", |health| !has(&health["notices"], "five servers"));
}

#[test]
fn a_server_whose_store_is_removed_counts_as_lost() {
    let mut cluster = TestCluster::servers(&[]);
    add_store_with(&mut cluster, "disk4", "127.0.0.1", &[]);
    cluster.wait_stores(4);
    cluster.admin(&["store", "drain", "n3", "--wait"]);
    let refusal = cluster.admin_output(&["store", "remove", "n3"]);
    let said = String::from_utf8_lossy(&refusal.stderr);
    assert!(
        !refusal.status.success() && said.contains("n3 is a server") && said.contains("etcdctl member remove"),
        "{said}"
    );
    cluster.admin(&["store", "remove", "n3", "--yes"]);
    let health =
        wait_health(&cluster, "the warning", |health| has(&health["findings"], "n3 would exit at its next start"));
    assert!(has(&health["findings"], "etcdctl member remove"), "{health}");
    assert!(health["tolerance"]["summary"].as_str().unwrap().starts_with("tolerates no failure"), "{health}");
}
