//! Clients that stop reading or leak watches harm only themselves.

use braid_loadtest::client::range;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::{
    PutRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, request_op, watch_request,
};
use futures::stream::{self, StreamExt as _};
use tonic::transport::Channel;

use crate::harness::{TestCluster, http_get, wait_for};

/// The smallest budget, which allows about 7,000 watches.
const FLAGS: [&str; 4] = ["--request-memory-bytes", "16MiB", "--stores", "1"];
const HELD: &str = "braid_request_memory_bytes ";

fn key(number: usize) -> String {
    format!("k{number:02}")
}

async fn channel(url: &str) -> Channel {
    Channel::from_shared(url.to_owned()).expect("a URL").connect().await.expect("it listens")
}

fn metric(url: &str, name: &str) -> Option<f64> {
    let (_, page) = http_get(url, "/metrics").ok()?;
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

fn wait_until_nothing_is_held(url: &str) {
    wait_for("all memory to be freed", || metric(url, HELD).filter(|held| *held == 0.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_responses_are_freed_when_others_need_the_memory() {
    let cluster = TestCluster::dev(&FLAGS);
    let url = &cluster.endpoints[0];
    let mut kv = KvClient::new(channel(url).await);
    for number in 0..14 {
        let put = PutRequest { key: key(number).into(), value: vec![7_u8; 256 << 10].into(), ..Default::default() };
        kv.put(put).await.expect("acknowledged");
    }
    wait_until_nothing_is_held(url);
    let endpoint = Channel::from_shared(url.clone()).expect("a URL").initial_stream_window_size(0);
    let stopped = KvClient::new(endpoint.connect().await.expect("it listens"));
    let ask = |keys: usize| {
        let mut stopped = stopped.clone();
        tokio::spawn(async move { stopped.range(range(key(0), key(keys))).await })
    };
    let list = ask(14);
    wait_for("an unread response", || metric(url, HELD).filter(|held| *held > f64::from(3 << 20)));
    assert!(!list.is_finished(), "the connection stays open");
    // 12 of the 14 MiB for large requests, which fit only without that response.
    let all = RequestOp { request: Some(request_op::Request::RequestRange(range(key(0), key(12)))) };
    let four_times = TxnRequest { success: vec![all; 4], ..Default::default() };
    let mut kv = kv.max_decoding_message_size(usize::MAX);
    assert_eq!(kv.txn(four_times).await.expect("it has waited for memory").into_inner().responses.len(), 4);
    list.await.expect("no panic").expect_err("its connection was closed");
    wait_until_nothing_is_held(url);
    let health = || String::from_utf8_lossy(&cluster.admin_output(&["health"]).stdout).into_owned();
    wait_for("health to name the client", || health().contains("do not read: the client at 127.0.0.1:").then_some(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_watch_streams_share_their_events() {
    let cluster = TestCluster::dev(&FLAGS);
    let url = &cluster.endpoints[0];
    let endpoint = Channel::from_shared(url.clone()).expect("a URL").initial_stream_window_size(1 << 10);
    let client =
        WatchClient::new(endpoint.initial_connection_window_size(1 << 30).connect().await.expect("it listens"));
    let create = WatchCreateRequest { key: key(0).into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let mut streams = Vec::new();
    for _ in 0..1_000 {
        let requests = stream::iter([request.clone()]).chain(stream::pending());
        let mut responses = client.clone().watch(requests).await.expect("opened").into_inner();
        assert!(responses.message().await.expect("created").is_some_and(|response| !response.canceled));
        streams.push(responses);
    }
    let put = PutRequest { key: key(0).into(), value: vec![7_u8; 100 << 10].into(), ..Default::default() };
    KvClient::new(channel(url).await).put(put).await.expect("acknowledged");
    let held = wait_for("the event to be held", || metric(url, HELD).filter(|held| *held > 0.0));
    assert!(held < f64::from(1 << 20), "{held} bytes are held");
    assert_eq!(streams[999].message().await.expect("served").expect("a response").events.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_leaks_watches_locks_out_only_itself() {
    leak_watches(1, 14_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaked_watches_with_long_keys_take_no_request_memory() {
    leak_watches(8 << 10, 600).await;
}

async fn leak_watches(key_bytes: usize, leaked: usize) {
    let cluster = TestCluster::dev(&FLAGS);
    let url = &cluster.endpoints[0];
    let create = WatchCreateRequest { key: "k".repeat(key_bytes).into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let mut streams = Vec::new();
    for (count, is_limited) in [(leaked, true), (10, false)] {
        let requests = stream::iter(vec![request.clone(); count]).chain(stream::pending());
        let mut responses = WatchClient::new(channel(url).await).watch(requests).await.expect("opened").into_inner();
        let mut rejected = 0;
        for _ in 0..count {
            rejected += usize::from(responses.message().await.expect("no error").expect("a response").canceled);
        }
        assert_eq!(rejected > 0, is_limited, "{rejected} of {count}");
        streams.push(responses);
    }
    assert!(metric(url, "braid_clients_turned_away_total{bound=\"resting_of_one\"}").is_some());
    wait_for("free request memory", || metric(url, HELD).filter(|held| *held < f64::from(4 << 20)));
}
