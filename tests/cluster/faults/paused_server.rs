//! A server is frozen: its machine keeps its connections and takes what is sent to it. New writes are served as soon as others lead its
//! regions. One that it has taken waits until its connection ends, because the server may go on and execute it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use braid_proto::error::{TIMEOUT, TIMEOUT_CONNECTION_LOST};
use braid_proto::etcd::etcdserverpb::PutRequest;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::api::leases::client::{LeaseTestClient, text};
use crate::faults::kill::{counted, prefixes, wait_fully_replicated};
use crate::harness::{TestCluster, WAIT_TIMEOUT, wait_for};

/// Puts of each writer between two steps.
const ROUND: usize = 20;

/// What became of one writer's puts.
#[derive(Default)]
struct PutOutcomes {
    acked: AtomicUsize,
    errors: Mutex<Vec<String>>,
}

async fn write(client: LeaseTestClient, key: String, wrote: Arc<PutOutcomes>) {
    loop {
        let put = PutRequest { key: text(&key), value: text("v"), ..PutRequest::default() };
        match client.kv.clone().put(put).await {
            Ok(_) => _ = wrote.acked.fetch_add(1, Ordering::Relaxed),
            Err(status) => wrote.errors.lock().push(status.message().to_owned()),
        }
    }
}

/// Returns once every writer has gone on.
async fn all_go_on(writers: &[Arc<PutOutcomes>]) {
    let acked = |wrote: &Arc<PutOutcomes>| wrote.acked.load(Ordering::Relaxed);
    let before: Vec<usize> = writers.iter().map(acked).collect();
    let going_on = async {
        while writers.iter().zip(&before).any(|(wrote, before)| acked(wrote) < before + ROUND) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, going_on).await.expect("every region takes writes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_server_costs_a_writer_only_the_put_on_its_way() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "8"]);
    wait_fully_replicated(&cluster, 8);
    let metrics = ["n1", "n2", "n3"].map(|name| cluster.metrics_of(name));
    let leads = |metrics: &String| counted(metrics, "braid_placement_is_leader") == Some(1.0);
    // It leads placement, which numbers the writes, and its share of the regions.
    let frozen = wait_for("placement to have a leader", || metrics.iter().position(leads));
    let client = LeaseTestClient::at(&cluster.endpoints[(frozen + 1) % 3]);
    let (mut tasks, mut writers) = (JoinSet::new(), Vec::new());
    for prefix in prefixes() {
        let wrote = Arc::new(PutOutcomes::default());
        tasks.spawn(write(client.clone(), format!("{prefix}k"), Arc::clone(&wrote)));
        writers.push(wrote);
    }
    all_go_on(&writers).await;

    cluster.processes[frozen].pause().expect("it can be paused");
    all_go_on(&writers).await;
    for wrote in &writers {
        let errors = wrote.errors.lock();
        let is_unknown = |error: &String| [TIMEOUT_CONNECTION_LOST.message, TIMEOUT.message].contains(&error.as_str());
        assert!(errors.len() <= 1 && errors.iter().all(is_unknown), "only the put on its way fails: {errors:?}");
    }
    cluster.processes[frozen].resume().expect("it can go on");
    cluster.wait_healthy();
    all_go_on(&writers).await;
    tasks.shutdown().await;
}
