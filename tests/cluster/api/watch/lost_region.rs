//! One region is lost for good: watches on all other keys do not notice.

use std::time::{Duration, Instant};

use braid_proto::etcd::etcdserverpb::WatchCreateRequest;
use bytes::Bytes;

use super::checked_client::CheckedWatch;
use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::wait_fully_replicated;
use crate::harness::{TestCluster, WAIT_TIMEOUT, wait_for};

/// Longer than it takes until a watch without a leader is ended.
const WHILE: Duration = Duration::from_secs(8);

fn on(key: &'static str) -> WatchCreateRequest {
    WatchCreateRequest { key: Bytes::from_static(key.as_bytes()), prev_kv: true, ..WatchCreateRequest::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_region_ends_only_the_watches_of_its_own_keys() {
    let flags = ["--replicas", "1", "--initial-split-keys", "b,c,d,e,f,g,h"];
    let mut cluster = TestCluster::split(1, 2, 1, &flags, &[]);
    wait_fully_replicated(&cluster, 8);
    // What is looked up stays true.
    cluster.admin(&["scheduler", "pause", "all"]);
    let ctl = Etcdctl::of(&cluster);
    let lost_store = Some(cluster.store_id("store-2"));
    // First letters by the store that holds them.
    let (mut lost, mut kept) = (None, None);
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        let leader = cluster.admin(&["region", "at-key", key])["region"]["leader_store"].as_u64();
        match leader == lost_store {
            true => lost = Some(key),
            false => kept = Some(key),
        }
    }
    let (lost, kept) = (lost.expect("it holds a region"), kept.expect("the other one too"));
    let endpoint = &cluster.endpoints[0];
    let (gone, well) = (CheckedWatch::strict(endpoint, on(lost)).await, CheckedWatch::strict(endpoint, on(kept)).await);
    let patient = CheckedWatch::start(endpoint, on(lost)).await;
    cluster.process("store-2").kill().expect("it can be killed");
    let young = CheckedWatch::strict(&cluster.endpoints[0], on(kept)).await;
    let killed = Instant::now();
    let status = tokio::time::timeout(WAIT_TIMEOUT, gone.end()).await.expect("an end in time");
    assert_eq!((status.code(), status.message()), (tonic::Code::Unavailable, "etcdserver: no leader"));
    wait_for("some time to pass", || (killed.elapsed() > WHILE).then_some(()));
    ctl.put(kept, "1");
    let revision = ctl.revision_of(kept);
    wait_for("the watches of what is well", || (well.newest() >= revision && young.newest() >= revision).then_some(()));
    assert!(!patient.has_ended(), "who does not want to hear it waits");
}
