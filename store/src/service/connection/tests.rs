//! Answers of all sizes over a real connection, to proxies and to placement.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{RangeResponse, RequestOp, TxnRequest, request_op};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::region_store_client::RegionStoreClient;
use braid_proto::pb::region_store_server::{RegionStore, RegionStoreServer};
use braid_proto::pb::{
    ChangePeersRequest, ChangePeersResponse, CheckConnectionRequest, CheckConnectionResponse, CreateRegionsRequest,
    CreateRegionsResponse, MergeRegionRequest, MergeRegionResponse, RegionRequest, RegionResponse, SplitRegionRequest,
    SplitRegionResponse, TransferLeaderRequest, TransferLeaderResponse, region_request, region_response,
};
use braid_proto::queue_limits::RESERVE_PER_REGION;
use braid_proto::service::BoxFuture;
use braid_store_client::stores::ConnectionPolicy::Warm;
use braid_store_client::stores::remote::{RemoteStore, complete_response};
use bytes::Bytes;
use futures::stream::BoxStream;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::Server;
use tonic::{Request, Response, Streaming};

use super::*;
use crate::service::tests::LockWait;
use crate::tests::until;

const VALUE_BYTES: usize = 1 << 20;
const LOCKED_REGION: u64 = 7;
const LIMIT: Duration = Duration::from_secs(180);

/// Answers with as many values of [`VALUE_BYTES`] as the region's id says.
struct Values(Bytes);

impl RegionService for Values {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        let kv = |number: u64| KeyValue {
            key: format!("k{number:04}").into(),
            value: self.0.clone(),
            ..KeyValue::default()
        };
        let kvs = (0..request.region_id).map(kv).collect();
        let range = RangeResponse { kvs, count: request.region_id as i64, ..RangeResponse::default() };
        ready(RegionResponse { result: Some(region_response::Result::Range(range)), phases: None })
    }
}

/// Never answers. Each request hands out a receiver that closes when the request has ended.
struct Blocked(mpsc::UnboundedSender<oneshot::Receiver<()>>);

impl RegionService for Blocked {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        // A question for a sign of life.
        if request == RegionRequest::default() {
            return ready(RegionResponse::default());
        }
        let (alive, ended) = oneshot::channel();
        self.0.send(ended).expect("the test listens");
        Box::pin(async move {
            let _alive = alive;
            std::future::pending().await
        })
    }
}

/// Reports this saturation. Requests for [`LOCKED_REGION`] wait for a lock forever; the others are answered.
#[derive(Default)]
struct Contended(parking_lot::Mutex<Saturation>);

impl RegionService for Contended {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        if request.region_id != LOCKED_REGION {
            return ready(RegionResponse::default());
        }
        trace::on_lock_wait().expect("the proxy asks for reports").wake();
        Box::pin(std::future::pending())
    }

    fn saturation(&self) -> Saturation {
        *self.0.lock()
    }
}

/// Serves requests. Without a service, it stops as the first one arrives.
struct Port(Option<Arc<dyn RegionService>>);

#[tonic::async_trait]
impl RegionStore for Port {
    type ServeStream = BoxStream<'static, Result<ResponseFrame, Status>>;

    async fn serve(&self, request: Request<Streaming<RequestFrame>>) -> Result<Response<Self::ServeStream>, Status> {
        let mut frames = request.into_inner();
        let first = frames.message().await?;
        let (answers, outgoing) = mpsc::channel(FRAMES_READY);
        match self.0.clone() {
            Some(service) => {
                tokio::spawn(super::serve(service, MemoryBudget::default(), first, frames, answers, never_stopped()))
            }
            None => tokio::spawn(async move {
                let (unread, stopped) = (frames.message().await.expect("a frame"), watch::channel(true).1);
                super::serve(Arc::new(Contended::default()), MemoryBudget::default(), unread, frames, answers, stopped)
                    .await;
            }),
        };
        Ok(Response::new(ReceiverStream::new(outgoing).boxed()))
    }

    async fn split_region(&self, _: Request<SplitRegionRequest>) -> Result<Response<SplitRegionResponse>, Status> {
        unreachable!("nobody asks here")
    }

    async fn transfer_leader(
        &self,
        _: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        unreachable!("nobody asks here")
    }

    async fn change_peers(&self, _: Request<ChangePeersRequest>) -> Result<Response<ChangePeersResponse>, Status> {
        unreachable!("nobody asks here")
    }

    async fn merge_region(&self, _: Request<MergeRegionRequest>) -> Result<Response<MergeRegionResponse>, Status> {
        unreachable!("nobody asks here")
    }

    async fn check_connection(
        &self,
        _: Request<CheckConnectionRequest>,
    ) -> Result<Response<CheckConnectionResponse>, Status> {
        unreachable!("nobody asks here")
    }

    async fn create_regions(
        &self,
        _: Request<CreateRegionsRequest>,
    ) -> Result<Response<CreateRegionsResponse>, Status> {
        unreachable!("nobody asks here")
    }
}

fn never_stopped() -> watch::Receiver<bool> {
    watch::channel(false).1
}

/// Sends a request at once.
fn call(remote: &RemoteStore, request: RegionRequest) -> BoxFuture<RegionResponse> {
    let response = remote.call(request);
    Box::pin(async move { complete_response(response.await).await })
}

/// Serves [`Values`] on a loopback port, and returns its address.
async fn port() -> String {
    port_of(Arc::new(Values(vec![7; VALUE_BYTES].into()))).await
}

async fn port_of(service: Arc<dyn RegionService>) -> String {
    listen(Port(Some(service))).await
}

async fn listen(port: Port) -> String {
    braid_test_clock::ignore_stalls();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let service = RegionStoreServer::new(port).max_encoding_message_size(usize::MAX);
    tokio::spawn(Server::builder().add_service(service).serve_with_incoming(TcpListenerStream::new(listener)));
    address
}

fn values(region_id: u64) -> RegionRequest {
    RegionRequest { region_id, ..RegionRequest::default() }
}

fn count(response: RegionResponse) -> usize {
    let Some(region_response::Result::Range(range)) = response.result else { panic!("{response:?}") };
    assert!(range.kvs.iter().all(|kv| kv.value.len() == VALUE_BYTES && kv.value.iter().all(|byte| *byte == 7)));
    assert_eq!(range.kvs.len() as i64, range.count);
    range.kvs.len()
}

#[tokio::test]
async fn a_large_answer_comes_and_small_ones_pass_it() {
    let remote = Arc::new(RemoteStore::new(
        ClusterId(1),
        StoreId(1),
        &port().await,
        &Arc::default(),
        Warm(1),
        &MemoryBudget::default(),
    ));
    assert_eq!(count(call(&remote, values(0)).await), 0, "there is a connection");
    let (large, small) = (call(&remote, values(200)), AtomicUsize::new(0));
    let passing = async {
        loop {
            assert_eq!(count(call(&remote, values(0)).await), 0);
            small.fetch_add(1, Ordering::Relaxed);
        }
    };
    tokio::select! {
        response = large => assert_eq!(count(response), 200),
        () = passing => unreachable!("it does not end"),
    }
    // If the large answer were one message, at most the first small one would come before it. Each small one waits for what is already
    // being sent, a few MiB.
    assert!(small.load(Ordering::Relaxed) > 3, "{small:?} small answers came before the large one");
}

#[tokio::test]
async fn an_answer_that_nobody_waits_for_holds_up_nothing() {
    let remote =
        RemoteStore::new(ClusterId(1), StoreId(1), &port().await, &Arc::default(), Warm(1), &MemoryBudget::default());
    for _ in 0..20 {
        // The small request follows the large one. Once it is answered, nobody waits for the large answer.
        let large = call(&remote, values(100));
        let small = call(&remote, values(0));
        tokio::select! {
            biased;
            response = small => assert_eq!(count(response), 0),
            _ = large => {}
        }
    }
    assert_eq!(count(call(&remote, values(3)).await), 3);
}

#[tokio::test]
async fn a_request_ends_at_the_store_when_its_caller_leaves() {
    let (sender, mut begun) = mpsc::unbounded_channel();
    let remote = RemoteStore::new(
        ClusterId(1),
        StoreId(1),
        &port_of(Arc::new(Blocked(sender))).await,
        &Arc::default(),
        Warm(1),
        &MemoryBudget::default(),
    );
    let request = || RegionRequest { timeout_ms: u32::MAX, ..values(1) };
    let (_stays, leaves) = (call(&remote, request()), call(&remote, request()));
    let (mut kept, left) = (begun.recv().await.expect("the first"), begun.recv().await.expect("the second"));
    drop(leaves);
    assert!(timeout(LIMIT, left).await.is_ok(), "the store still works on it");
    assert_eq!(kept.try_recv(), Err(oneshot::error::TryRecvError::Empty));
}

/// A request with more levels than the decoder accepts.
fn too_deep() -> RegionRequest {
    let txn = (0..60).fold(TxnRequest::default(), |inner, _| {
        let inner = RequestOp { request: Some(request_op::Request::RequestTxn(inner)) };
        TxnRequest { success: vec![inner], ..TxnRequest::default() }
    });
    RegionRequest { op: Some(region_request::Op::Txn(txn)), ..RegionRequest::default() }
}

#[tokio::test]
async fn a_frame_that_cannot_be_decoded_ends_the_connection_and_a_new_one_serves() {
    let remote =
        RemoteStore::new(ClusterId(1), StoreId(1), &port().await, &Arc::default(), Warm(1), &MemoryBudget::default());
    let response = timeout(LIMIT, call(&remote, too_deep())).await.expect("the connection ends");
    assert!(matches!(response.result, Some(region_response::Result::Refusal(_))), "{response:?}");
    let served = async {
        // Rejected until there is a new connection.
        while !matches!(call(&remote, values(0)).await.result, Some(region_response::Result::Range(_))) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(LIMIT, served).await.expect("a new connection");
}

#[tokio::test]
async fn placement_gets_whole_answers() {
    let channel = braid_common::pool::PoolPeer::at(&port().await).connect().await.expect("a connection");
    let mut client = RegionStoreClient::new(channel).max_decoding_message_size(usize::MAX);
    let request = |id| TaggedRequest { id, request: Some(values(id)) };
    let frames =
        [RequestFrame::default(), RequestFrame { requests: vec![request(70), request(1)], ..Default::default() }];
    let mut answers = client.serve(futures::stream::iter(frames)).await.expect("served").into_inner();
    let mut seen = Vec::new();
    while let Some(frame) = answers.message().await.expect("the connection stands") {
        for response in frame.responses {
            assert_eq!(count(response.response.expect("a whole answer")) as u64, response.id);
            seen.push(response.id);
        }
    }
    seen.sort_unstable();
    assert_eq!(seen, [1, 70]);
}

#[tokio::test]
async fn a_region_whose_requests_wait_does_not_take_the_whole_connection() {
    let (begun, requests) = mpsc::unbounded_channel();
    let taken = QueueClass::Normal.limit() + RESERVE_PER_REGION;
    let regions = std::iter::repeat_n(1, taken).chain([2, 1]);
    let tagged = (1..).zip(regions).map(|(id, region)| TaggedRequest { id, request: Some(values(region)) });
    let frame = RequestFrame { requests: tagged.collect(), ..RequestFrame::default() };
    let (answers, mut outgoing) = mpsc::channel(FRAMES_READY);
    tokio::spawn(serve(
        Arc::new(Blocked(begun)),
        MemoryBudget::default(),
        Some(frame),
        futures::stream::pending(),
        answers,
        never_stopped(),
    ));
    let rejected = timeout(LIMIT, outgoing.recv()).await.expect("in time").expect("open").expect("a frame");
    assert_eq!((requests.len(), rejected.responses[0].id), (taken + 1, taken as u64 + 2));
}

#[tokio::test]
async fn request_past_deadline_is_not_started() {
    let (begun, requests) = mpsc::unbounded_channel();
    let tagged = |id, timeout_ms| TaggedRequest { id, request: Some(RegionRequest { timeout_ms, ..values(1) }) };
    let sent_nanos = MonotonicTime::monotonic().minus(Duration::from_secs(2)).0.max(1);
    let frame =
        RequestFrame { requests: vec![tagged(1, u32::MAX), tagged(2, 1_000)], sent_nanos, ..Default::default() };
    let (answers, mut outgoing) = mpsc::channel(FRAMES_READY);
    tokio::spawn(serve(
        Arc::new(Blocked(begun)),
        MemoryBudget::default(),
        Some(frame),
        futures::stream::pending(),
        answers,
        never_stopped(),
    ));
    let rejected = timeout(LIMIT, outgoing.recv()).await.expect("in time").expect("open").expect("a frame");
    assert_eq!((requests.len(), rejected.responses[0].id), (1, 2));
}

#[tokio::test]
async fn the_store_of_a_route_is_connected_before_its_first_request() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let stores =
        braid_store_client::stores::StoreClients::new(ClusterId(1), Arc::default(), Warm(1), MemoryBudget::default());
    stores.learn(&[braid_proto::pb::Store { id: 1, peer_addr: address, ..Default::default() }]);
    stores.prepare([braid_proto::id::StoreId(1)].into_iter());
    timeout(LIMIT, listener.accept()).await.expect("it connects").expect("a connection");
}

#[tokio::test]
async fn saturation_and_its_end_reach_the_proxy_with_responses() {
    let store = Arc::new(Contended::default());
    let address = port_of(Arc::<Contended>::clone(&store)).await;
    let remote =
        RemoteStore::new(ClusterId(1), StoreId(1), &address, &Arc::default(), Warm(1), &MemoryBudget::default());
    let saturated = Saturation { writes: true, ..Saturation::default() };
    *store.0.lock() = saturated;
    // A report expires, so a stalled test needs another one.
    until("the saturation is known", async || {
        call(&remote, values(1)).await;
        remote.saturation() == saturated
    })
    .await;
    *store.0.lock() = Saturation::default();
    call(&remote, values(1)).await;
    assert_eq!(remote.saturation(), Saturation::default());
}

#[tokio::test]
async fn lock_wait_reaches_only_its_caller_and_needs_no_response() {
    let address = port_of(Arc::new(Contended::default())).await;
    let remote =
        RemoteStore::new(ClusterId(1), StoreId(1), &address, &Arc::default(), Warm(1), &MemoryBudget::default());
    let send = |region| LockWait::observe(|| call(&remote, RegionRequest { timeout_ms: u32::MAX, ..values(region) }));
    let [(locked, _unanswered), (free, response)] = [LOCKED_REGION, 1].map(send);
    response.await;
    until("the wait is reported", async || locked.is_reported()).await;
    assert!(!free.is_reported());
}

fn not_leader() -> RegionResponse {
    refusal(Refusal { reason: Some(Reason::NotLeader(NotLeader { leader: None })) })
}

#[tokio::test]
async fn a_request_that_crosses_a_shutdown_can_be_sent_elsewhere() {
    let address = listen(Port(None)).await;
    let remote =
        RemoteStore::new(ClusterId(1), StoreId(1), &address, &Arc::default(), Warm(1), &MemoryBudget::default());
    assert_eq!(timeout(LIMIT, call(&remote, values(1))).await.expect("in time"), not_leader());
}

#[tokio::test]
async fn a_draining_connection_begins_nothing_and_ends_after_its_last_answer() {
    let ((begun, mut requests), (stop, stopped)) = (mpsc::unbounded_channel(), watch::channel(false));
    let ((sender, frames), (answers, mut outgoing)) = (mpsc::channel(1), mpsc::channel(FRAMES_READY));
    let frame = |id| {
        let request = Some(RegionRequest { timeout_ms: u32::MAX, ..values(1) });
        RequestFrame { requests: vec![TaggedRequest { id, request }], ..RequestFrame::default() }
    };
    let frames = ReceiverStream::new(frames);
    tokio::spawn(serve(Arc::new(Blocked(begun)), MemoryBudget::default(), Some(frame(1)), frames, answers, stopped));
    let mut next = async || timeout(LIMIT, outgoing.recv()).await.expect("in time").expect("open");
    let _first = requests.recv().await.expect("it is begun");
    stop.send_replace(true);
    sender.send(Ok(frame(2))).await.expect("open");
    assert_eq!(next().await.expect("a frame").responses[0].response, Some(not_leader()));
    sender.send(Ok(RequestFrame { abandoned: vec![1], ..RequestFrame::default() })).await.expect("open");
    assert_eq!(next().await.expect("a frame").responses[0].id, 1);
    let end = next().await.expect_err("the stream ends");
    assert_eq!(end.metadata().clone().into_headers(), drained(1).metadata().clone().into_headers());
    assert!(requests.try_recv().is_err());
}

#[test]
fn an_admitted_write_does_not_pin_the_receive_buffer_while_memory_is_short() {
    #[derive(Default)]
    struct Retaining(parking_lot::Mutex<Vec<RegionRequest>>);
    impl RegionService for Retaining {
        fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
            self.0.lock().push(request);
            Box::pin(std::future::pending())
        }
    }
    let (store, budget) = (Retaining::default(), MemoryBudget::new(16 << 20));
    let _held = budget.take_anyway(13 << 20);
    let buffer = Bytes::from(vec![7; 2 << 20]);
    let put = |bytes: usize| {
        let (key, value) = (buffer.slice(..8), buffer.slice(..bytes));
        let put = braid_proto::etcd::etcdserverpb::PutRequest { key, value, ..Default::default() };
        RegionRequest { op: Some(region_request::Op::Put(put)), ..RegionRequest::default() }
    };
    let _calls = [200, 1 << 20, 30_000].map(|bytes| super::call(&store, &budget, put(bytes)));
    assert_eq!(*store.0.lock(), [put(200), put(30_000)]);
    assert!(buffer.is_unique());
}
