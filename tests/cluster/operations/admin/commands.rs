//! Every command that changes no store for good, on one cluster: what it answers, what it rejects, and that what it sets
//! outlives placement's leader.

use braid_control::pb::SchedulerSetRequest;
use braid_control::pb::admin_client::AdminClient;
use serde_json::Value;

use super::{region, regions, scheduled_regions, stores_of, transfer_leader};
use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, wait_for};

fn store(cluster: &TestCluster, id: &str) -> Value {
    cluster.admin(&["store", "show", id])["store"].clone()
}

fn scheduler(cluster: &TestCluster, name: &str) -> Value {
    named(&cluster.admin(&["scheduler", "list"])["schedulers"], name)
}

fn setting(cluster: &TestCluster, name: &str) -> Value {
    named(&cluster.admin(&["scheduler", "settings"])["settings"], name)
}

fn named(list: &Value, name: &str) -> Value {
    list.as_array().unwrap().iter().find(|entry| entry["name"] == name).expect("an entry of that name").clone()
}

#[test]
fn what_is_set_outlives_a_leader_and_every_command_answers() {
    let mut cluster = TestCluster::split(3, 3, 1, &["--initial-regions", "3"], &["--labels", "rack=7"]);
    let ids = scheduled_regions(&cluster, 3);

    // What is kept of a store.
    let labelled = cluster.admin(&["store", "label", "store-1", "zone=a", "disk=ssd", "rack="]);
    assert_eq!(labelled["store"]["labels"], serde_json::json!({"zone": "a", "disk": "ssd"}));
    assert_eq!(cluster.admin(&["store", "weight", "store-2", "2.5"])["store"]["weight"], 2.5);
    let paused = cluster.admin(&["scheduler", "pause", "balance-leaders", "merge"]);
    assert_eq!(named(&paused["schedulers"], "merge")["paused"], true);
    let set = cluster.admin(&["scheduler", "set", "split-bytes=1GiB", "hot-factor=3"]);
    assert_eq!(named(&set["settings"], "split-bytes")["value"], (1u64 << 30).to_string());

    let leader = cluster.placement_leader();
    cluster.process(&leader).kill().expect("it can be killed");
    wait_for("another leader of placement", || {
        cluster
            .admin_output(&["status"])
            .status
            .success()
            .then_some(())
            .filter(|()| cluster.placement_leader() != leader)
    });
    assert_eq!(store(&cluster, "store-1")["labels"], serde_json::json!({"zone": "a", "disk": "ssd"}));
    assert_eq!(store(&cluster, "store-2")["weight"], 2.5);
    assert_eq!(scheduler(&cluster, "balance-leaders")["paused"], true);
    assert_eq!(scheduler(&cluster, "repair")["paused"], false);
    assert_eq!(setting(&cluster, "hot-factor")["value"], "3");
    assert_eq!(setting(&cluster, "split-bytes")["default"], (512u64 << 20).to_string());
    cluster.process(&leader).restart().expect("it starts again");
    assert_eq!(scheduled_regions(&cluster, 3), ids);

    // A paused one says how it is resumed, and what it would do.
    let said = scheduler(&cluster, "balance-leaders")["said"].as_str().unwrap().to_owned();
    assert!(said.contains("braid admin scheduler resume balance-leaders"), "{said}");
    let said = scheduler(&cluster, "merge")["said"].as_str().unwrap().to_owned();
    assert!(
        said.starts_with("merge is paused, as in every new cluster; `braid admin scheduler resume merge`"),
        "{said}"
    );

    // Back again.
    let resumed = cluster.admin(&["scheduler", "resume", "all"]);
    assert!(resumed["schedulers"].as_array().unwrap().iter().all(|scheduler| scheduler["paused"] == false));
    cluster.admin(&["scheduler", "set", "split-bytes=", "hot-factor="]);
    assert_eq!(setting(&cluster, "split-bytes")["value"], setting(&cluster, "split-bytes")["default"]);
    cluster.admin(&["store", "label", "store-1", "zone=", "disk="]);
    assert_eq!(store(&cluster, "store-1")["labels"], serde_json::json!({}));
    cluster.admin(&["store", "weight", "store-2", "1"]);

    lists_and_views(&cluster);
    regions_change(&cluster);
    wrong_uses(&cluster);
    scripts_can_ask_for_more_replicas_than_there_are_stores(&cluster);
    one_replica_is_left_only_where_that_is_meant(&cluster);
}

/// Lists and views, for programs and for people.
fn lists_and_views(cluster: &TestCluster) {
    for (args, list) in [
        (&["store", "list"][..], "stores"),
        (&["region", "list"], "regions"),
        (&["scheduler", "list"], "schedulers"),
        (&["scheduler", "settings"], "settings"),
        (&["operator", "list", "--ended"], "operators"),
        (&["why"], "schedulers"),
        (&["region", "check"], "regions"),
    ] {
        assert!(cluster.admin(args)[list].is_array(), "{args:?}");
    }
    for (args, head) in [
        (&["store", "list"][..], "STORE"),
        (&["store", "show", "1"], "WHAT"),
        (&["region", "list"], "REGION"),
        (&["region", "at-key", "k"], "WHAT"),
        (&["scheduler", "list"], "SCHEDULER"),
        (&["scheduler", "settings"], "SETTING"),
        (&["operator", "list"], "OPERATOR"),
        (&["why"], "WHAT"),
    ] {
        let output = cluster.admin_output(args);
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success() && said.starts_with(head), "{args:?}: {said}");
    }
    let all = regions(cluster);
    assert_eq!(cluster.admin(&["region", "list", "--limit", "2"])["regions"].as_array().unwrap().len(), 2);
    let middle = all[1]["start"]["key"].as_str().unwrap();
    assert_eq!(cluster.admin(&["region", "list", "--start", middle])["regions"].as_array().unwrap().len(), 2);
    assert_eq!(cluster.admin(&["region", "list", "--end", middle])["regions"].as_array().unwrap().len(), 1);
    assert_eq!(cluster.admin(&["region", "list", "--store", "store-1"])["regions"].as_array().unwrap().len(), 3);
    assert_eq!(cluster.admin(&["region", "at-key", middle])["region"]["id"], all[1]["id"]);
    wait_for("the cluster to be healthy", || cluster.admin_output(&["health"]).status.success().then_some(()));
    assert_eq!(cluster.admin(&["health"])["healthy"], true);
}

/// Splits, moves of leaders, merges, and what can be followed of them.
fn regions_change(cluster: &TestCluster) {
    let etcdctl = Etcdctl::of(cluster);
    for key in ["k1", "k2", "k3", "k4"] {
        etcdctl.put(key, "1");
    }
    // Nothing else changes the regions meanwhile.
    cluster.admin(&["scheduler", "pause", "all"]);
    let health = cluster.admin_output(&["health"]);
    assert_eq!(health.status.code(), Some(1), "paused schedulers are a warning");
    let split = cluster.admin(&["region", "split", "k3"]);
    let (left, right) = (split["left"]["id"].as_u64().unwrap(), split["right"]["id"].as_u64().unwrap());
    wait_for("both halves to have a leader", || {
        [left, right].iter().all(|id| region(cluster, *id)["leader_store"].is_u64()).then_some(())
    });
    assert_eq!(cluster.admin(&["region", "at-key", "k3"])["region"]["id"], right);

    let leader = region(cluster, right)["leader_store"].as_u64().unwrap();
    let other = stores_of(&region(cluster, right)).into_iter().find(|store| *store != leader).unwrap().to_string();
    let right_id = right.to_string();
    transfer_leader(cluster, &right_id, &other);

    wait_for("the new leader to find its followers caught up", || {
        let region = region(cluster, right);
        let well = |peer: &Value| peer["catching_up"] == false && peer["down"] == false;
        let moved = region["leader_store"].as_u64().map(|store| store.to_string()).as_ref() == Some(&other);
        (moved && region["peers"].as_array().unwrap().iter().all(well)).then_some(())
    });

    // One replica less, and back again.
    let asks = cluster.admin_rejects(&["region", "remove-peer", &right_id, "--store", &leader.to_string()]);
    assert!(asks.contains("needs --yes") && asks.contains("keeps 2 of 3 replicas, on s"), "{asks}");
    let removed = cluster.admin(&[
        "region",
        "remove-peer",
        &right_id,
        "--store",
        &leader.to_string(),
        "--yes",
        "--wait",
        "--timeout",
        "30",
    ]);
    assert_eq!(removed["operator"]["state"], "done");
    wait_for("the list to lack the peer", || (stores_of(&region(cluster, right)).len() == 2).then_some(()));
    // A name will do wherever an id does.
    let name = store(cluster, &leader.to_string())["name"].as_str().unwrap().to_owned();
    assert_eq!(store(cluster, &name)["id"], leader);
    let added = cluster.admin(&["region", "add-peer", &right_id, "--store", &name, "--wait", "--timeout", "30"]);
    assert_eq!(added["operator"]["state"], "done");
    wait_for("the list to have the peer", || (stores_of(&region(cluster, right)).len() == 3).then_some(()));

    let ended = cluster.admin(&["operator", "list", "--ended", "--region", &right_id]);
    let ended = ended["operators"].as_array().unwrap();
    assert!(ended.len() >= 2 && ended.iter().all(|operator| operator["region"] == right), "{ended:?}");

    let merged =
        cluster.admin_output(&["region", "merge", &right_id, "--into", &left.to_string(), "--wait", "--timeout", "30"]);
    let said = String::from_utf8_lossy(&merged.stderr).into_owned();
    assert!(merged.status.success() && String::from_utf8_lossy(&merged.stdout).contains("done"), "{said}");
    wait_for("the list to show one region again", || (regions(cluster).len() == 3).then_some(()));
    assert_eq!(cluster.admin(&["region", "at-key", "k3"])["region"]["id"], left);
    for key in ["k1", "k2", "k3", "k4"] {
        assert_eq!(etcdctl.get(key), [key, "1"]);
    }

    assert_eq!(cluster.admin(&["operator", "cancel", "--all", "--yes"])["cancelled"], 0);
    for which in [&["--all"][..], &["--start", "a", "--end", "z"], &[&left.to_string()]] {
        let scattered = cluster.admin(&[&["region", "scatter"], which].concat());
        assert!(scattered["regions"].is_u64(), "{which:?}: {scattered}");
        let said = scattered["said"].as_str().unwrap();
        assert!(said.contains("3 stores are in service for 3 replicas, so that only leaders can move"), "{said}");
    }
    cluster.admin(&["scheduler", "resume", "all"]);
    let balanced = cluster.admin_output(&["rebalance", "--timeout", "60"]);
    assert!(balanced.status.success(), "{}", String::from_utf8_lossy(&balanced.stderr));
}

/// Each wrong use has an answer that says what to do.
fn wrong_uses(cluster: &TestCluster) {
    let [one, two] = ["store-1", "store-2"].map(|name| cluster.store_id(name));
    let list = "`braid admin store list` shows the stores";
    let regions_are = "`braid admin region list` shows the regions";
    let first = regions(cluster)[0]["id"].to_string();
    let last = regions(cluster)[2]["id"].to_string();
    for (args, expect) in [
        (&["store", "show", "99"][..], list),
        (&["store", "label", "s99", "a=b"], list),
        (&["store", "label", "store-1", "a=b", "a="], "specified more than once"),
        (&["store", "weight", "store-1", "0"], "drain a store to empty it"),
        (&["store", "drain", "store-1"], "add a store first"),
        (&["store", "drain", "s99"], list),
        (&["store", "remove", "store-1"], &format!("braid admin store drain s{one}")),
        (&["store", "remove", "store-1", "--yes"], &format!("braid admin store drain s{one}")),
        (&["region", "show", "999"], regions_are),
        (&["region", "list", "--start", "b", "--end", "a"], "--start must sort before --end"),
        (&["region", "split", "--region", "999", "--by", "size"], regions_are),
        (&["region", "merge", &first, "--into", &last], "only adjacent regions can be merged"),
        (
            &["region", "move-peer", &first, "--from", "store-1", "--to", "store-2"],
            &format!("s{two} already holds a peer"),
        ),
        (&["region", "move-peer", &first, "--from", "store-1", "--to", "s99"], list),
        (&["region", "add-peer", &first, "--store", "store-1"], &format!("s{one} already holds a peer")),
        (&["region", "remove-peer", &first, "--store", "store-1"], "the repair scheduler would add one again"),
        (&["region", "remove-peer", &first, "--store", "store-1", "--yes"], "the repair scheduler would add one again"),
        (&["region", "scatter", "999"], regions_are),
        (&["scheduler", "pause", "everything"], "choose from repair, "),
        (&["scheduler", "set", "split-bits=1"], "there is no setting split-bits"),
        (&["scheduler", "set", "replicas=many"], "expected a number of at least 0"),
        (&["scheduler", "set", "replicas=2"], "choose 1 or 3"),
        (&["scheduler", "set", "replicas=4"], "choose 3 or 5"),
        (&["scheduler", "set", "replicas=1"], "3 regions will keep 1 replica each, and 6 replicas will be deleted"),
        (&["operator", "cancel", &first], "no operator is in progress"),
        (&["operator", "cancel", "--all"], "needs --yes"),
    ] {
        let said = cluster.admin_rejects(args);
        assert!(said.contains(expect), "{args:?}: {said}");
    }
    let unreachable = crate::harness::run(&["admin", "--endpoints", "http://127.0.0.1:1", "health"]);
    assert_eq!(unreachable.status.code(), Some(2), "nobody to ask is no mere warning");
}

/// Without a terminal, that needs no `--yes`.
fn scripts_can_ask_for_more_replicas_than_there_are_stores(cluster: &TestCluster) {
    let set = cluster.admin_output(&["scheduler", "set", "replicas=5"]);
    let said = String::from_utf8_lossy(&set.stderr);
    assert!(set.status.success(), "{said}");
    assert!(said.contains("warning: about to keep 5 replicas of each region. There are only 3 stores"), "{said}");
    cluster.admin(&["scheduler", "set", "replicas=", "--yes"]);
}

/// A program does not ask, so that placement rejects it; `braid admin` has asked, and what it sets is done.
fn one_replica_is_left_only_where_that_is_meant(cluster: &TestCluster) {
    let settings = [("replicas".to_owned(), "1".to_owned())].into();
    let request = SchedulerSetRequest { settings, ..Default::default() };
    let endpoint = cluster.endpoints[0].clone();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let rejected = runtime.block_on(async {
        let mut client = AdminClient::connect(endpoint).await.expect("the proxy is reachable");
        client.scheduler_set(request).await.expect("answered").into_inner().failed
    });
    assert!(rejected.starts_with("replicas=1 deletes 2 of the 3 replicas of every region"), "{rejected}");

    let set = cluster.admin(&["scheduler", "set", "replicas=1", "--yes"]);
    assert_eq!(named(&set["settings"], "replicas")["value"], "1");
    assert_eq!(scheduler(cluster, "repair")["paused"], false);
    wait_for("the other replicas to be deleted", || {
        regions(cluster).iter().all(|region| stores_of(region).len() == 1).then_some(())
    });
    assert_eq!(Etcdctl::of(cluster).get("k1"), ["k1", "1"]);
}
