//! Clients that stop reading or leak watches harm only themselves.

use braid_loadtest::client::range;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, watch_request};
use futures::stream::{self, StreamExt as _};
use tonic::transport::Channel;

use crate::harness::{TestCluster, http_get, wait_for};

/// The smallest budget, which allows about 12,000 watches.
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
async fn unread_responses_are_freed_after_their_deadline() {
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
    // tonic does not cancel a call whose response has begun.
    let ask = |keys: usize| {
        let (mut stopped, mut request) = (stopped.clone(), tonic::Request::new(range(key(0), key(keys))));
        request.set_timeout(std::time::Duration::from_secs(3));
        tokio::spawn(async move { stopped.range(request).await })
    };
    let list = ask(14);
    wait_for("an unread response", || metric(url, HELD).filter(|held| *held > f64::from(3 << 20)));
    wait_for("it to be dropped", || metric(url, HELD).filter(|held| *held < f64::from(1 << 20)));
    assert!(!list.is_finished(), "the connection stays open");
    // Each of these is one chunk, which only closing the connection frees.
    let _gets = [1; 6].map(ask);
    wait_until_nothing_is_held(url);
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
