//! Watches from now: what their client writes right after asking is in them, what was acknowledged before is not.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;
use tokio_stream::Stream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::faults::kill::wait_fully_replicated;
use crate::harness::{NO_FAILOVER, TestCluster, WAIT_TIMEOUT};

/// Watches that each server is asked for.
const TRIES: usize = 60;

/// Requests on their way to a server. Says when they have been handed to the connection: what is sent after that comes
/// after them.
struct Requests {
    line: mpsc::UnboundedReceiver<WatchRequest>,
    /// How often there was nothing since the last request: at first what has come is put together, then it is sent.
    empty: u32,
    sent: Arc<Notify>,
}

impl Stream for Requests {
    type Item = WatchRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<WatchRequest>> {
        let next = self.line.poll_recv(context);
        self.empty = if next.is_ready() { 0 } else { self.empty + 1 };
        if self.empty == 2 {
            self.sent.notify_one();
        }
        next
    }
}

/// A client with one connection, on which it watches and writes.
struct Client {
    kv: KvClient<Channel>,
    requests: mpsc::UnboundedSender<WatchRequest>,
    sent: Arc<Notify>,
    responses: Streaming<WatchResponse>,
}

impl Client {
    async fn connect(endpoint: &str) -> Self {
        let channel = Channel::from_shared(endpoint.to_owned()).expect("a URL").connect().await.expect("it listens");
        let (requests, line) = mpsc::unbounded_channel();
        let sent = Arc::new(Notify::new());
        let outgoing = Requests { line, empty: 0, sent: Arc::clone(&sent) };
        let watching = WatchClient::new(channel.clone()).watch(outgoing).await;
        let responses = watching.expect("a stream").into_inner();
        // Nothing is said yet, and that was noted.
        _ = timeout(WAIT_TIMEOUT, sent.notified()).await;
        Self { kv: KvClient::new(channel), requests, sent, responses }
    }

    async fn put(&mut self, key: &str, value: &str) -> i64 {
        let put = PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..PutRequest::default() };
        self.kv.put(put).await.expect("it can be written").into_inner().header.expect("a header").revision
    }

    /// Asks for a watch on `key`; returns when the request is on its way.
    async fn ask(&self, key: &str, start_revision: i64) {
        let create = WatchCreateRequest { key: key.to_owned().into(), start_revision, ..WatchCreateRequest::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.requests.send(request).expect("the stream stands");
        timeout(WAIT_TIMEOUT, self.sent.notified()).await.expect("it is sent in time");
    }

    async fn next(&mut self) -> WatchResponse {
        let response = timeout(WAIT_TIMEOUT, self.responses.message()).await.expect("a response in time");
        response.expect("the stream stands").expect("more to come")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_gets_what_its_client_writes_right_after_asking_and_nothing_from_before() {
    let cluster = TestCluster::servers(&["--initial-split-keys", "h,p", NO_FAILOVER]);
    wait_fully_replicated(&cluster, 3);
    let mut clients = Vec::new();
    for endpoint in &cluster.endpoints {
        clients.push(Client::connect(endpoint).await);
    }
    for number in 0..TRIES {
        for asked in 0..clients.len() {
            // In the regions in turn.
            let key = format!("{}{number}/{asked}", ["a", "k", "z"][number % 3]);
            let elsewhere = (asked + number / 3) % clients.len();
            let before = clients[elsewhere].put(&key, "before").await;
            let client = &mut clients[asked];
            client.ask(&key, 0).await;
            let after = client.put(&key, "after").await;
            let created = client.next().await;
            let revision = created.header.as_ref().expect("a header").revision;
            assert!(created.created && !created.canceled, "{created:?}");
            assert!((before..after).contains(&revision), "@{revision} between @{before} and @{after}");
            let told = client.next().await;
            let told: Vec<_> = told.events.iter().filter_map(|event| event.kv.as_ref()).collect();
            assert_eq!(told.len(), 1, "{told:?}");
            assert_eq!((&told[0].value[..], told[0].mod_revision), (&b"after"[..], after), "{key} at {asked}");
        }
    }
}

/// Two of three servers are dead: the third creates watches all the same, and they go on when the others are back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_are_created_without_a_quorum() {
    let mut cluster = TestCluster::servers(&[]);
    let mut client = Client::connect(&cluster.endpoints[0]).await;
    let first = client.put("k", "1").await;
    for server in ["n2", "n3"] {
        cluster.process(server).kill().expect("it can be killed");
    }
    for start in [0, first] {
        client.ask("k", start).await;
        let created = client.next().await;
        assert!(created.created && !created.canceled, "{created:?}");
    }
    for server in ["n2", "n3"] {
        cluster.process(server).restart().expect("it starts again");
    }
    cluster.wait_healthy();
    let second = client.put("k", "2").await;
    let mut told = vec![Vec::new(); 2];
    while told != [vec![second], vec![first, second]] {
        let response = client.next().await;
        let events = response.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision);
        told[usize::try_from(response.watch_id).expect("one of the two")].extend(events);
        assert!(told[0].len() <= 1 && told[1].len() <= 2, "{told:?}");
    }
}
