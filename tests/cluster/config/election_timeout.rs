//! `--heartbeat-interval` and `--election-timeout`, on two of three servers: the third one was started without them.

use std::time::{Duration, Instant};

use braid_proto::etcd::etcdserverpb::PutRequest;

use crate::api::leases::client::{LeaseTestClient, text};
use crate::faults::kill::counted;
use crate::harness::{TestCluster, WAIT_TIMEOUT, free_url, wait_for};

/// Puts a key until that succeeds.
async fn put(client: &LeaseTestClient) {
    let putting = async {
        let put = PutRequest { key: text("k"), value: text("v"), ..PutRequest::default() };
        while client.kv.clone().put(put.clone()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, putting).await.expect("the cluster takes puts");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_longest_election_timeout_decides_when_a_lost_leader_is_replaced() {
    let mut cluster = TestCluster::empty();
    let peers = ["n1", "n2", "n3"].map(|name| (name, free_url()));
    let all = peers.each_ref().map(|(name, url)| format!("{name}={url}")).join(",");
    let (near, far): (&[&str], &[&str]) = (&[], &["--heartbeat-interval=200", "--election-timeout=3000"]);
    for ((name, peer), flags) in peers.iter().zip([near, far, far]) {
        cluster.server(name, peer, &all, flags);
    }
    cluster.wait_healthy();
    wait_for("the first server to report the difference", || {
        let log = std::fs::read_to_string(&cluster.processes[0].spec().log).ok()?;
        log.contains("start all of them with the same --election-timeout").then_some(())
    });

    for endpoint in &cluster.endpoints {
        put(&LeaseTestClient::at(endpoint)).await;
    }
    let metrics = ["n1", "n2", "n3"].map(|name| cluster.metrics_of(name));
    let leads = |metrics: &String| counted(metrics, "braid_placement_is_leader") == Some(1.0);
    let lost = wait_for("placement to have a leader", || metrics.iter().position(leads));
    let client = LeaseTestClient::at(&cluster.endpoints[(lost + 1) % 3]);
    cluster.processes[lost].kill().expect("it can be killed");
    let killed = Instant::now();
    put(&client).await;
    // With the default timeout on both of the others, it takes a second.
    assert!(killed.elapsed() > Duration::from_secs(2), "replaced after {:?}", killed.elapsed());
}
