//! kill -9 under load. Every acknowledged write is there afterwards, no revision is given twice, reads never go back, and
//! what was killed catches up by itself.

use std::time::Duration;

use braid_loadtest::client::EndpointAddress;
use braid_loadtest::judges::durability::{KeyLayout, check};
use braid_loadtest::writer::{SteadyWriter, WriterPlan};
use serde_json::Value;

use crate::api::etcdctl::{Etcdctl, is_late};
use crate::harness::aged_database::{TINY_LEVELS, age, compare_replicas};
use crate::harness::{TestCluster, WAIT_TIMEOUT, http_get, is_long, wait_for};

/// Puts that must be acknowledged between two blows: enough to reach every region from every client.
const ROUND: u64 = 200;
/// How long a paused process sleeps: longer than any election.
const PAUSE: Duration = Duration::from_secs(3);
/// Counters of a store.
pub const SNAPSHOTS: &str = "braid_raft_snapshots_received_total";
pub const TRUNCATIONS: &str = "braid_raft_log_truncations_total";

/// One prefix for each of eight regions that are cut evenly over printable ASCII.
pub fn prefixes() -> Vec<String> {
    ["!a/", "/b/", ":c/", "Fd/", "Qe/", "^f/", "ig/", "~h/"].map(str::to_owned).to_vec()
}

fn plan(cluster: &TestCluster, value_bytes: usize) -> WriterPlan {
    let endpoints: Vec<EndpointAddress> =
        cluster.endpoints.iter().map(|url| url.parse().expect("a URL of ours")).collect();
    let layout = KeyLayout { prefixes: prefixes(), keys: 160, value_bytes };
    WriterPlan { clients: 8, layout, ..WriterPlan::new(endpoints) }
}

/// Ends the load and checks what it saw.
pub async fn judge(writer: SteadyWriter) -> usize {
    let (history, state) = writer.stop().await.expect("the cluster can be read");
    let acked = history.acked().count();
    let violations: Vec<String> = check(&history, &state).iter().map(ToString::to_string).collect();
    assert!(violations.is_empty(), "{} violations in {acked} writes:\n{}", violations.len(), violations.join("\n"));
    assert!(state.strangers.is_empty(), "{:?}", state.strangers);
    acked
}

/// Sum of a counter's values on a process's metrics page.
pub fn counted(metrics: &str, name: &str) -> Option<f64> {
    let (_, page) = http_get(metrics, "/metrics").ok()?;
    let lines = page.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
    Some(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
}

/// Waits until no replica is behind: every region has a leader, and no leader misses a peer.
pub fn wait_fully_replicated(cluster: &TestCluster, regions: usize) {
    wait_for("every region to have a leader and all its peers", || {
        let list = cluster.admin(&["region", "list"])["regions"].as_array()?.clone();
        (list.len() == regions && list.iter().all(is_fully_replicated)).then_some(())
    });
}

/// Whether a region, as `braid admin` tells it, has a leader and all its peers.
pub fn is_fully_replicated(region: &Value) -> bool {
    let up = region["peers"].as_array().is_some_and(|peers| peers.iter().all(|peer| peer["down"] == false));
    up && region["leader_store"].is_u64()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_placement_leader_and_proxies_are_killed_in_turn_under_load() {
    let mut cluster = TestCluster::split(3, 3, 2, &["--initial-regions", "8"], &[]);
    wait_fully_replicated(&cluster, 8);
    let mut writer = SteadyWriter::start(plan(&cluster, 200)).await.expect("the load starts");
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("the load runs");

    let leader = cluster.placement_leader();
    let victims = ["store-1", "store-2", "store-3", &leader, "proxy-1"];
    // The short form kills one process of each role.
    let victims = &victims[if is_long() { 0 } else { 2 }..];
    for victim in victims {
        cluster.process(victim).kill().expect("it can be killed");
        writer.acked_more(ROUND, WAIT_TIMEOUT).await.unwrap_or_else(|error| panic!("without {victim}: {error:#}"));
        cluster.process(victim).restart().expect("it starts again");
        cluster.wait_healthy();
        wait_fully_replicated(&cluster, 8);
        writer.acked_more(ROUND, WAIT_TIMEOUT).await.unwrap_or_else(|error| panic!("with {victim} back: {error:#}"));
    }
    assert!(judge(writer).await as u64 >= (1 + 2 * victims.len() as u64) * ROUND);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_was_away_catches_up_by_log() {
    let mut cluster = TestCluster::split(1, 3, 1, &["--initial-regions", "8"], &[]);
    let metrics = cluster.metrics_of("store-2");
    wait_fully_replicated(&cluster, 8);
    let mut writer = SteadyWriter::start(plan(&cluster, 200)).await.expect("the load starts");
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("the load runs");
    cluster.process("store-2").kill().expect("it can be killed");
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("two of three stores go on");
    cluster.process("store-2").restart().expect("it starts again");
    wait_fully_replicated(&cluster, 8);
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("three stores go on");
    assert_eq!(counted(&metrics, SNAPSHOTS), Some(0.0), "the log was enough");
    judge(writer).await;
}

#[test]
fn five_servers_survive_the_loss_of_two() {
    let mut cluster = TestCluster::servers_of(5, &[]);
    wait_fully_replicated(&cluster, 1);
    let list = cluster.admin(&["region", "list"]);
    assert_eq!(list["regions"][0]["peers"].as_array().map(Vec::len), Some(5), "{list}");
    Etcdctl::of(&cluster).put("k", "1");
    for name in ["n1", "n2"] {
        cluster.process(name).kill().expect("it can be killed");
    }
    let etcdctl = Etcdctl::at(&cluster.endpoints[2]);
    wait_for("the other three to go on", || etcdctl.output(&["put", "k", "2"], b"").status.success().then_some(()));
    assert_eq!(etcdctl.get("k"), ["k", "2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_was_away_for_long_catches_up_by_snapshot() {
    // Logs so short that a pause of a few hundred writes outlasts them.
    let keep = ["--raft-log-keep-entries", "16", "--raft-log-keep-bytes", "4096", TINY_LEVELS];
    let mut cluster = TestCluster::split(1, 3, 1, &["--initial-regions", "8"], &keep);
    let (metrics, others) =
        (cluster.metrics_of("store-2"), [cluster.metrics_of("store-1"), cluster.metrics_of("store-3")]);
    wait_fully_replicated(&cluster, 8);
    let old = age(&cluster);
    let mut writer = SteadyWriter::start(plan(&cluster, 1000)).await.expect("the load starts");
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("the load runs");
    cluster.process("store-2").kill().expect("it can be killed");
    // Each region has one client, so each put is an entry of its own: two hundred a region, far more than are kept.
    writer.acked_more(8 * ROUND, WAIT_TIMEOUT).await.expect("two of three stores go on");
    let truncations = || -> f64 { others.iter().filter_map(|url| counted(url, TRUNCATIONS)).sum() };
    let before = truncations();
    wait_for("a log to be truncated past the killed store", || (truncations() > before).then_some(()));
    cluster.process("store-2").restart().expect("it starts again");
    wait_fully_replicated(&cluster, 8);
    wait_for("a snapshot", || (counted(&metrics, SNAPSHOTS)? > 0.0).then_some(()));
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("three stores go on");

    // Its data counts: with another store gone, the one that caught up is half of the quorum.
    cluster.process("store-1").kill().expect("it can be killed");
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("the store that caught up carries the load");
    let acked = judge(writer).await as u64;
    cluster.process("store-1").restart().expect("it starts again");
    assert!(compare_replicas(&cluster) >= old + acked);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_processes_wake_up_harmless() {
    let mut cluster = TestCluster::split(3, 3, 2, &["--initial-regions", "8"], &[]);
    wait_fully_replicated(&cluster, 8);
    let mut writer = SteadyWriter::start(plan(&cluster, 200)).await.expect("the load starts");
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("the load runs");
    for victim in ["store-1".to_owned(), cluster.placement_leader()] {
        cluster.process(&victim).pause().expect("it can be paused");
        // What others do meanwhile is the point, and how long they have for it: this is no wait for a condition.
        tokio::time::sleep(PAUSE).await;
        writer.acked_more(ROUND, WAIT_TIMEOUT).await.unwrap_or_else(|error| panic!("without {victim}: {error:#}"));
        cluster.process(&victim).resume().expect("it can go on");
        cluster.wait_healthy();
        writer.acked_more(ROUND, WAIT_TIMEOUT).await.unwrap_or_else(|error| panic!("with {victim} awake: {error:#}"));
    }
    judge(writer).await;
}

#[test]
fn without_a_quorum_requests_end_in_time_and_the_past_can_be_read() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "4"]);
    let survivor = Etcdctl::at(&cluster.endpoints[0]);
    survivor.put("k", "1");
    // A majority without the survivor may have taken the key. Here every replica has it.
    assert_eq!(cluster.admin(&["region", "check", "--command-timeout", "60"])["same"], true);
    for name in ["n2", "n3"] {
        cluster.process(name).kill().expect("it can be killed");
    }
    for request in [&["put", "k", "2"][..], &["get", "k"]] {
        let error = survivor.error(&[request, &["--command-timeout=8s"]].concat(), b"");
        assert!(is_late(&error), "{request:?}: {error}");
    }
    assert_eq!(survivor.lines(&["get", "k", "--consistency=s"]), ["k", "1"]);
    let (status, health) = http_get(&cluster.endpoints[0], "/health").expect("it answers");
    assert!(status == 503 && health.contains("\"health\":\"false\""), "{status} {health}");

    for name in ["n2", "n3"] {
        cluster.process(name).restart().expect("it starts again");
    }
    cluster.wait_healthy();
    survivor.put("k", "3");
    assert_eq!(survivor.get("k"), ["k", "3"]);
}

/// Whether a region has three voters that all answer and lack nothing, on none of these stores.
fn is_complete(region: &Value, lost: &[Value]) -> bool {
    let well = |peer: &Value| {
        let responses = peer["learner"] == false && peer["down"] == false && peer["catching_up"] == false;
        responses && !lost.contains(&peer["store"])
    };
    region["peers"].as_array().is_some_and(|peers| peers.len() == 3 && peers.iter().all(well))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_server_loses_its_folder_once_and_nothing_acknowledged_is_lost() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "8"]);
    wait_fully_replicated(&cluster, 8);
    let mut writer = SteadyWriter::start(plan(&cluster, 200)).await.expect("the load starts");
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("the load runs");

    let mut lost = Vec::new();
    for victim in ["n2", "n3", "n1"] {
        let stores = cluster.admin(&["store", "list"])["stores"].as_array().expect("a list").clone();
        let store = stores.iter().find(|store| store["name"] == victim).expect("it has a store");
        lost.push(store["id"].clone());
        cluster.process(victim).kill().expect("it can be killed");
        std::fs::remove_dir_all(cluster.path(victim)).expect("its folder is removed");
        cluster.process(victim).restart().expect("it starts again");
        let metrics = cluster.metrics_of(victim);
        wait_for(&format!("{victim} to take part in placement's group anew"), || {
            (counted(&metrics, "braid_placement_takes_part") == Some(1.0)).then_some(())
        });
        wait_for(&format!("{victim} to say so"), || {
            let log = cluster.process(victim).log_tail(100_000);
            log.contains("rejoined the placement group").then_some(())
        });
        wait_for(&format!("the replicas of {victim} to be made anew"), || {
            let regions = cluster.admin(&["region", "list"])["regions"].as_array()?.clone();
            (regions.len() == 8 && regions.iter().all(|region| is_complete(region, &lost))).then_some(())
        });
        // Its directory will not be back. Until somebody says so, the next server that loses its own would wait for that.
        cluster.admin(&["store", "remove", &format!("s{}", store["id"]), "--yes"]);
        cluster.wait_healthy();
        writer.acked_more(ROUND, WAIT_TIMEOUT).await.unwrap_or_else(|error| panic!("with {victim} anew: {error:#}"));
    }
    let acked = judge(writer).await;
    assert!(acked >= 4 * ROUND as usize, "{acked} writes");
}
