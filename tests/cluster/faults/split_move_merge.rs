//! Regions change their shape while clients ask for everything: they are cut, moved and merged, by hand and by themselves,
//! and nobody notices but by waiting a moment.

use std::time::Duration;

use braid_loadtest::client::EndpointAddress;
use braid_loadtest::judges::durability::KeyLayout;
use braid_loadtest::judges::serializability::{WorkloadKeys, check};
use braid_loadtest::serializability::{self, SerializabilityRun};
use braid_loadtest::writer::{self, SteadyWriter};
use serde_json::Value;

use crate::api::watch::checked_client::{CheckedWatch, everything};
use crate::api::watch::delivers_all_events;
use crate::faults::kill::{is_fully_replicated, prefixes, wait_fully_replicated};
use crate::harness::aged_database::{HistoryWriter, LEVELS, TINY_LEVELS, age, compare_replicas};
use crate::harness::{NO_FAILOVER, TestCluster, WAIT_TIMEOUT, is_long, wait_for};

/// Requests that must be answered between two changes.
const ROUND: u64 = 100;
const CLIENTS: u32 = 10;

fn addresses(cluster: &TestCluster) -> Vec<EndpointAddress> {
    cluster.endpoints.iter().map(|url| url.parse().expect("a URL of ours")).collect()
}

fn at_key(cluster: &TestCluster, key: &str) -> Value {
    cluster.admin(&["region", "at-key", key])["region"].clone()
}

fn id_of(region: &Value) -> String {
    region["id"].as_u64().expect("an id").to_string()
}

fn stores_of(region: &Value) -> Vec<u64> {
    region["peers"].as_array().expect("peers").iter().filter_map(|peer| peer["store"].as_u64()).collect()
}

/// A store that has no replica of `region`.
fn store_without(cluster: &TestCluster, region: &Value) -> u64 {
    let stores = cluster.admin(&["store", "list"])["stores"].as_array().expect("stores").clone();
    let mut stores = stores.iter().filter_map(|store| store["id"].as_u64());
    stores.find(|store| !stores_of(region).contains(store)).expect("one more store")
}

fn count(cluster: &TestCluster) -> usize {
    cluster.admin(&["region", "list"])["regions"].as_array().map_or(0, Vec::len)
}

/// Cut, moved to another store, merged again, three times over, once with a store that dies in the middle: what the clients
/// were told is strictly serializable. The short form has only the round with the dying store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strictly_serializable_during_split_move_merge() {
    let mut cluster = TestCluster::split(1, 4, 2, &["--initial-regions", "4"], &[TINY_LEVELS]);
    wait_fully_replicated(&cluster, 4);
    let old = age(&cluster);
    cluster.admin(&["scheduler", "pause", "all"]);
    let keys = WorkloadKeys::new(&prefixes(), 4).expect("good prefixes");
    let plan = serializability::SerializabilityPlan {
        clients: CLIENTS,
        attempt: Duration::from_secs(3),
        ..serializability::SerializabilityPlan::new(addresses(&cluster), keys)
    };
    let mut run = SerializabilityRun::start(plan).await.expect("the clients start");
    run.answered_more(ROUND, WAIT_TIMEOUT).await.expect("the cluster answers");

    for (round, key) in
        [":c/02", "Qe/02", "ig/02"].into_iter().enumerate().filter(|(round, _)| is_long() || *round == 1)
    {
        wait_for("the region to be cut", || {
            let split = cluster.admin_output(&["region", "split", "--key", key]);
            (split.status.success() || id_of(&at_key(&cluster, key)) != id_of(&at_key(&cluster, &key[..3])))
                .then_some(())
        });
        run.answered_more(ROUND, WAIT_TIMEOUT).await.expect("the cluster answers after a split");
        let (left, right) = (at_key(&cluster, &key[..3]), at_key(&cluster, key));
        let from = stores_of(&right)[0];
        let to = store_without(&cluster, &right);
        let (from, to, right) = (from.to_string(), to.to_string(), id_of(&right));
        cluster.admin(&["region", "move-peer", &right, "--from", &from, "--to", &to, "--wait"]);
        run.answered_more(ROUND, WAIT_TIMEOUT).await.expect("the cluster answers after a move");
        let merge = ["region", "merge", &right, "--into", &id_of(&left)];
        if round == 1 {
            // Rejected as long as a peer that has just come is not known to have caught up.
            wait_for("the merge to begin", || cluster.admin_output(&merge).status.success().then_some(()));
            cluster.process("store-2").kill().expect("it can be killed");
            run.answered_more(ROUND, WAIT_TIMEOUT).await.expect("the cluster answers without a store");
            cluster.process("store-2").restart().expect("it starts again");
            // How many there are meanwhile is open: the merge goes on.
            wait_for("every region to have a leader and all its peers", || {
                let list = cluster.admin(&["region", "list"])["regions"].as_array()?.clone();
                list.iter().all(is_fully_replicated).then_some(())
            });
        }
        wait_for("the halves to be one again", || {
            let gone = id_of(&at_key(&cluster, key)) == id_of(&at_key(&cluster, &key[..3]));
            if !gone {
                // It may be under way, or have been given up for the sake of a store that was away.
                cluster.admin_output(&[&merge[..], &["--wait"]].concat());
            }
            gone.then_some(())
        });
        run.answered_more(ROUND, WAIT_TIMEOUT).await.expect("the cluster answers after a merge");
    }
    cluster.wait_healthy();

    let history = run.stop().await.expect("the cluster can be read");
    let verdict = check(&history).expect("the history is complete");
    let texts: Vec<String> = verdict.violations.iter().take(5).map(ToString::to_string).collect();
    assert!(texts.is_empty(), "{} violations, such as\n{}", verdict.violations.len(), texts.join("\n"));
    assert!(compare_replicas(&cluster) > old);
}

/// Regions are split by themselves as data comes, and merged again when they may be, spread over four stores meanwhile: a
/// watch over everything tells each put once, in order, and nothing acknowledged is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_split_and_merge_by_themselves_and_a_watch_tells_everything() {
    let cluster = TestCluster::split(1, 4, 2, &["--initial-regions", "2", NO_FAILOVER], &[TINY_LEVELS]);
    wait_fully_replicated(&cluster, 2);
    let old = age(&cluster);
    let watching = CheckedWatch::start(&cluster.endpoints[1], everything(2)).await;
    cluster.admin(&["scheduler", "set", "load-settle-seconds=1", "merge-bytes=64KiB", "split-bytes=1MiB"]);
    let layout = KeyLayout { prefixes: prefixes(), keys: 160, value_bytes: 4_000 };
    let plan = writer::WriterPlan { clients: 8, layout, ..writer::WriterPlan::new(addresses(&cluster)) };
    let mut writer = SteadyWriter::start(plan).await.expect("the load starts");
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("the load runs");
    wait_for("regions to be split by their size", || (count(&cluster) >= 5).then_some(()));
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("the load runs");
    let small = ["split-bytes=4GiB", "merge-bytes=1GiB", "merge-rest-seconds=1", "regions-per-store-min=1"];
    cluster.admin(&[&["scheduler", "set"], &small[..]].concat());
    cluster.admin(&["scheduler", "resume", "merge"]);
    wait_for("regions to be merged", || (count(&cluster) <= 4).then_some(()));
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("the load runs");
    let (history, _) = writer.stop().await.expect("the cluster can be read");
    delivers_all_events(&cluster, watching, &history).await;
    assert!(compare_replicas(&cluster) >= old + history.acked().count() as u64);
}

/// A replica that leaves a store leaves a range delete there. When it is back, that sinks through the levels in pieces, between rows that
/// the next raft snapshot must have.
#[test]
fn the_only_replica_keeps_its_history_while_it_moves_back_and_forth() {
    let cluster =
        TestCluster::split(1, 2, 1, &["--replicas", "1", "--initial-regions", "1", NO_FAILOVER], &[TINY_LEVELS]);
    wait_fully_replicated(&cluster, 1);
    cluster.admin(&["scheduler", "pause", "all"]);
    let mut past = HistoryWriter::new(&cluster);
    past.fill(LEVELS);
    for moves in 1..=6 {
        let region = at_key(&cluster, "k");
        let (from, to) = (stores_of(&region)[0].to_string(), store_without(&cluster, &region).to_string());
        cluster.admin(&["region", "move-peer", &id_of(&region), "--from", &from, "--to", &to, "--wait"]);
        assert_eq!(compare_replicas(&cluster), past.versions, "after {moves} moves");
        past.write(64);
    }
}
