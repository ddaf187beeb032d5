//! What watches cost: what one over many stores adds to a put, and how often many that resume read their history.

use std::collections::BTreeSet;

use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{PutRequest, WatchRequest};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::checked_client::everything;
use crate::faults::kill::{counted, wait_fully_replicated};
use crate::harness::{NO_FAILOVER, TestCluster, WAIT_TIMEOUT, wait_for};

const PUTS: u32 = 50;
const WATCHES: u32 = 1_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watched_put_needs_at_most_two_sequencer_requests() {
    let mut cluster = TestCluster::split(1, 3, 1, &["--initial-regions", "9", NO_FAILOVER], &[]);
    wait_fully_replicated(&cluster, 9);
    wait_for("every store to lead", || {
        let listed = cluster.admin(&["store", "list"]);
        listed["stores"].as_array()?.iter().all(|store| store["leaders"].as_u64() > Some(0)).then_some(())
    });
    let mut kv = KvClient::connect(cluster.endpoints[0].clone()).await.expect("a connection");
    let mut watches = WatchClient::connect(cluster.endpoints[0].clone()).await.expect("a connection");
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(everything(0))) };
    let mut responses = watches.watch(tokio_stream::once(create)).await.expect("a stream").into_inner();
    let mut next = async || {
        timeout(WAIT_TIMEOUT, responses.message()).await.expect("in time").expect("no error").expect("a response")
    };
    assert!(next().await.created);

    let sequencer = cluster.metrics_of("placement-1");
    let requests = || counted(&sequencer, "braid_sequencer_requests_total").expect("it is counted");
    let before = requests();
    // One at a time, so that they share no requests.
    for _ in 0..PUTS {
        kv.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await.expect("a put");
        assert_eq!(next().await.events.len(), 1);
    }
    let each = (requests() - before) / f64::from(PUTS);
    assert!((1.0..=2.0).contains(&each), "{each} requests for each put");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_that_resume_together_share_their_history() {
    let mut cluster = TestCluster::split(1, 1, 1, &["--replicas", "1", "--initial-split-keys", "m"], &[]);
    wait_fully_replicated(&cluster, 2);
    let mut kv = KvClient::connect(cluster.endpoints[0].clone()).await.expect("a connection");
    let put = kv.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await.expect("a put");
    let revision = put.into_inner().header.expect("a header").revision;
    let (requests, outgoing) = mpsc::unbounded_channel();
    let send = |request| requests.send(WatchRequest { request_union: Some(request) }).expect("the stream is open");
    // The others come when the first has received the event, so they cannot join its group.
    send(RequestUnion::CreateRequest(everything(revision)));
    let mut watches = WatchClient::connect(cluster.endpoints[0].clone()).await.expect("a connection");
    let mut responses = watches.watch(UnboundedReceiverStream::new(outgoing)).await.expect("a stream").into_inner();
    let mut next = async || {
        timeout(WAIT_TIMEOUT, responses.message()).await.expect("in time").expect("no error").expect("a response")
    };
    assert!(next().await.created);
    assert_eq!(next().await.events.len(), 1);
    (0..WATCHES).for_each(|_| send(RequestUnion::CreateRequest(everything(revision))));
    let mut served = BTreeSet::new();
    while served.len() < WATCHES as usize {
        let response = next().await;
        assert!(!response.canceled, "{response:?}");
        if !response.created {
            assert!(response.events.len() == 1 && served.insert(response.watch_id), "{response:?}");
        }
    }
    let catch_ups = counted(&cluster.metrics_of("store-1"), "braid_watch_catch_ups_total").expect("it is counted");
    assert!(catch_ups < f64::from(WATCHES / 4), "{catch_ups} catch-ups");
}
