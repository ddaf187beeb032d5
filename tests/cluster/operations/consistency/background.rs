//! Replicas are compared without being asked, and the cluster's events tell what has happened meanwhile.

use super::*;

/// The answer of an admin command, whatever its exit code; null while there is none.
fn ask(cluster: &TestCluster, command: &[&str]) -> Value {
    serde_json::from_slice(&cluster.admin_output(&[command, &["--output", "json"]].concat()).stdout).unwrap_or_default()
}

fn events(cluster: &TestCluster, kind: &str) -> Vec<Value> {
    let all = wait_for("the events", || ask(cluster, &["events", "--limit", "1000"])["events"].as_array().cloned());
    all.into_iter().filter(|event| event["kind"] == kind).collect()
}

fn wait_event(cluster: &TestCluster, kind: &str) -> Value {
    wait_for(&format!("an event of the kind {kind}"), || events(cluster, kind).pop())
}

/// Waits for a full pass that has ended after `after_ms`, and returns when it did.
fn wait_pass(cluster: &TestCluster, after_ms: u64) -> u64 {
    let ended_ms = || ask(cluster, &["health"])["replica_check"]["full_pass_ended_ms"].as_u64();
    wait_for("a full pass", || ended_ms().filter(|ended_ms| *ended_ms > after_ms))
}

/// Waits until placement's leader reports a difference, or none. Returns its findings.
fn wait_difference(cluster: &TestCluster, is_wanted: bool) -> String {
    wait_for("health to change", || {
        let health = Some(ask(cluster, &["health"])).filter(|health| health["replica_check"].is_object())?;
        Some(health["findings"].to_string()).filter(|findings| findings.contains(" differ, on ") == is_wanted)
    })
}

#[test]
fn a_damaged_value_is_reported_by_every_leader_until_it_is_mended() {
    let mut cluster = TestCluster::split(3, 3, 1, &["--initial-regions", "2", "--corrupt-check-time", "1s"], &[]);
    wait_fully_replicated(&cluster, 2);
    let etcdctl = Etcdctl::of(&cluster);
    // With these, the damage is not in its region's first piece.
    for key in ["Qfiv1", "Qfiv2"] {
        etcdctl.lines_with(&["put", key], &"x".repeat(600_000));
    }
    etcdctl.put("Qfive", "sound");
    wait_for("all replicas to have it", || (ask(&cluster, &["region", "check"])["same"] == true).then_some(()));
    wait_pass(&cluster, 0);
    let (store, region) = (cluster.store_id("store-2"), region_of(&cluster, "Qfive"));

    stop(cluster.process("store-2"));
    damage(&cluster.path("store-2"), "Qfive");
    wait_event(&cluster, "store_silent");
    cluster.process("store-2").restart().expect("it starts again");
    let named = format!("the replicas of r{region} differ, on store-2 (s{store}), so");
    wait_for("the store to be named", || wait_difference(&cluster, true).contains(&named).then_some(()));
    wait_event(&cluster, "store_back");
    let found = wait_event(&cluster, "replicas_differ");
    // By then the other members have their copies.
    wait_pass(&cluster, wait_pass(&cluster, found["unix_ms"].as_u64().expect("a time")));

    let leader = cluster.placement_leader();
    cluster.process(&leader).kill().expect("it can be killed");
    wait_difference(&cluster, true);
    wait_for("the next leader to have the event", || {
        events(&cluster, "replicas_differ").contains(&found).then_some(())
    });
    assert!(events(&cluster, "placement_leader").len() > 1);
    assert!(events(&cluster, "store_restarted").iter().any(|event| event["store"] == store));

    // The second change undoes the first.
    stop(cluster.process("store-2"));
    damage(&cluster.path("store-2"), "Qfive");
    cluster.process("store-2").restart().expect("it starts again");
    wait_difference(&cluster, false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn splits_moves_merges_and_compactions_under_load_are_events_and_no_difference() {
    let cluster =
        TestCluster::dev(&["--stores", "4", "--regions", "2", "--corrupt-check-time", "1ms", TINY_LEVELS, NO_FAILOVER]);
    wait_fully_replicated(&cluster, 2);
    age(&cluster);
    let etcdctl = Etcdctl::of(&cluster);
    let endpoints: Vec<EndpointAddress> =
        cluster.endpoints.iter().map(|url| url.parse().expect("a URL of ours")).collect();
    let layout = KeyLayout { prefixes: KEYS.iter().map(|key| format!("{key}/")).collect(), keys: 40, value_bytes: 100 };
    let mut writer = SteadyWriter::start(WriterPlan { clients: 2, layout, ..WriterPlan::new(endpoints) })
        .await
        .expect("the load starts");
    writer.acked_more(50, WAIT_TIMEOUT).await.expect("the load runs");
    // A scheduler may be at work on the same region, so orders are repeated.
    let order_until = |kind: &str, words: &str, order: &dyn Fn() -> String| {
        wait_for(&format!("an event of the kind {kind}"), || {
            ask(&cluster, &order().split(' ').collect::<Vec<_>>());
            events(&cluster, kind)
                .into_iter()
                .find(|event| event["text"].as_str().is_some_and(|text| text.contains(words)))
        })
    };
    // The last region, a store that follows in it, and one without a replica.
    let last = || {
        let region = cluster.admin(&["region", "at-key", "~"])["region"].clone();
        let has = |store: &u64| region["peers"].as_array().expect("a list").iter().any(|peer| peer["store"] == *store);
        let stores = cluster.admin(&["store", "list"])["stores"].as_array().expect("a list").clone();
        let ids = || stores.iter().filter_map(|store| store["id"].as_u64());
        let follower = ids().find(|store| has(store) && region["leader_store"] != *store).expect("three replicas");
        (region["id"].clone(), follower, ids().find(|store| !has(store)).unwrap_or(follower))
    };

    order_until("split", ", and its upper keys became r", &|| "region split --key ~".to_owned());
    order_until("handover", "transferred on request", &|| {
        let (region, follower, _) = last();
        format!("region transfer-leader {region} --to s{follower}")
    });
    order_until("move", "", &|| {
        let (region, follower, free) = last();
        format!("region move-peer {region} --from s{follower} --to s{free} --wait --timeout 30")
    });
    order_until("merge", "", &|| {
        format!("region merge {} --into {} --wait --timeout 30", last().0, region_of(&cluster, "}"))
    });
    etcdctl.put("mark", "1");
    etcdctl.lines(&["compaction", &etcdctl.revision_of("mark").to_string()]);
    wait_pass(&cluster, wait_event(&cluster, "compaction")["unix_ms"].as_u64().expect("a time"));
    writer.stop().await.expect("the cluster can be read");

    etcdctl.lines(&["snapshot", "save", &cluster.path("snapshot")]);
    wait_event(&cluster, "backup");
    wait_event(&cluster, "store_joined");
    assert_eq!(events(&cluster, "replicas_differ"), Vec::<Value>::new());
    compare_replicas(&cluster);
}

#[test]
fn lost_events_and_lease_rows_are_differences() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "1", "--corrupt-check-time", "1s"]);
    wait_fully_replicated(&cluster, 1);
    let etcdctl = Etcdctl::of(&cluster);
    // The key of the lost event is in the first of two pieces.
    for key in ["b", "c", "d"] {
        etcdctl.lines_with(&["put", key], &"x".repeat(600_000));
    }
    let granted = etcdctl.lines(&["lease", "grant", "3600"]).remove(0);
    etcdctl.lines(&["put", "a", "v", "--lease", granted.split(' ').nth(1).expect("an id")]);
    compare_replicas(&cluster);
    for (name, family, flaw) in [("n1", "events", "events"), ("n2", "attached", "index"), ("n3", "leases", "records")] {
        let store = cluster.store_id(name);
        stop(cluster.process(name));
        lose_a_row(&cluster.path(name), family, IteratorMode::End);
        cluster.process(name).restart().expect("it starts again");
        cluster.wait_healthy();
        wait_for(&format!("the loss in {family} to be found"), || {
            let region = check_replicas(&cluster).remove(0);
            let replica = region["replicas"].as_array()?.iter().find(|replica| replica["store"] == store)?;
            (region["verdict"] == "different" && replica["flaw"].as_str()?.contains(flaw)).then_some(())
        });
        wait_difference(&cluster, true);
    }
}
