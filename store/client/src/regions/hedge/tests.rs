//! Tests with a region whose leader is frozen: its machine accepts what is sent, but nothing comes back. Another replica takes over.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use braid_placement_client::PlacementClient;
use braid_proto::error::{TIMEOUT, TIMEOUT_CONNECTION_LOST};
use braid_proto::etcd::etcdserverpb::{PutRequest, PutResponse, RangeRequest};
use braid_proto::id::ClusterId;
use braid_proto::pb::region_store_server::{RegionStore, RegionStoreServer};
use braid_proto::pb::{
    Busy, ChangePeersRequest, ChangePeersResponse, CheckConnectionRequest, CheckConnectionResponse,
    CreateRegionsRequest, CreateRegionsResponse, FrontierRequest, FrontierResponse, LockRequest, MergeRegionRequest,
    MergeRegionResponse, NotLeader, Peer, ReadRequest, Refusal, Region, RegionEpoch, RegionRequest, RegionResponse,
    RequestFrame, ResponseFrame, SplitRegionRequest, SplitRegionResponse, Store, TaggedRequest, TaggedResponse,
    TransferLeaderRequest, TransferLeaderResponse,
};
use braid_proto::service::{BoxFuture, RegionService};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::sleep;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use super::*;
use crate::RequestContext;
use crate::deadline::Timeouts;
use crate::lost_region;
use crate::regions::RegionCall;

/// Far longer than anything here takes.
const LONG: Duration = Duration::from_secs(30);
const FROZEN: StoreId = StoreId(1);
const HEIR: StoreId = StoreId(2);

/// Sends nothing until `goes_on` is notified. Then it answers only the first request.
#[derive(Clone, Default)]
struct PausedStore {
    asked: Arc<AtomicUsize>,
    goes_on: Arc<Notify>,
}

impl PausedStore {
    /// Starts to listen, and returns the address.
    async fn serve(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let serving = Server::builder().add_service(RegionStoreServer::new(self.clone()));
        tokio::spawn(serving.serve_with_incoming(TcpIncoming::from(listener)));
        address
    }
}

#[tonic::async_trait]
impl RegionStore for PausedStore {
    type ServeStream = BoxStream<'static, Result<ResponseFrame, Status>>;

    async fn serve(&self, request: Request<Streaming<RequestFrame>>) -> Result<Response<Self::ServeStream>, Status> {
        let (mut frames, frozen) = (request.into_inner(), self.clone());
        let (sender, receiver) = futures::channel::mpsc::unbounded();
        tokio::spawn(async move {
            while let Ok(Some(frame)) = frames.message().await {
                let asks =
                    |tagged: &TaggedRequest| tagged.request.as_ref().is_some_and(|request| request.region_id > 0);
                for TaggedRequest { id, .. } in frame.requests.into_iter().filter(asks) {
                    if frozen.asked.fetch_add(1, Ordering::SeqCst) > 0 {
                        continue;
                    }
                    let (goes_on, sender) = (Arc::clone(&frozen.goes_on), sender.clone());
                    tokio::spawn(async move {
                        goes_on.notified().await;
                        let result = Some(region_response::Result::Frontier(FrontierResponse::default()));
                        let response = Some(RegionResponse { result, phases: None });
                        let responses = vec![TaggedResponse { id, response, ..TaggedResponse::default() }];
                        _ = sender.unbounded_send(Ok(ResponseFrame { responses, ..ResponseFrame::default() }));
                    });
                }
            }
        });
        Ok(Response::new(receiver.boxed()))
    }

    async fn split_region(&self, _: Request<SplitRegionRequest>) -> Result<Response<SplitRegionResponse>, Status> {
        unreachable!("not used here")
    }

    async fn transfer_leader(
        &self,
        _: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        unreachable!("not used here")
    }

    async fn change_peers(&self, _: Request<ChangePeersRequest>) -> Result<Response<ChangePeersResponse>, Status> {
        unreachable!("not used here")
    }

    async fn merge_region(&self, _: Request<MergeRegionRequest>) -> Result<Response<MergeRegionResponse>, Status> {
        unreachable!("not used here")
    }

    async fn check_connection(
        &self,
        _: Request<CheckConnectionRequest>,
    ) -> Result<Response<CheckConnectionResponse>, Status> {
        unreachable!("not used here")
    }

    async fn create_regions(
        &self,
        _: Request<CreateRegionsRequest>,
    ) -> Result<Response<CreateRegionsResponse>, Status> {
        unreachable!("not used here")
    }
}

/// The other replica. Until it is elected, it names the frozen one as the leader.
#[derive(Default)]
struct SuccessorStore {
    leads: AtomicBool,
    asked: AtomicUsize,
    puts: AtomicUsize,
}

impl RegionService for SuccessorStore {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        self.asked.fetch_add(1, Ordering::SeqCst);
        let result = match request.op {
            _ if !self.leads.load(Ordering::SeqCst) => {
                let leader = Some(Peer::voter(11, FROZEN.0));
                refusal_for(refusal::Reason::NotLeader(NotLeader { leader }))
            }
            Some(region_request::Op::Put(_)) => {
                self.puts.fetch_add(1, Ordering::SeqCst);
                region_response::Result::Put(PutResponse::default())
            }
            _ => region_response::Result::Frontier(FrontierResponse::default()),
        };
        Box::pin(std::future::ready(RegionResponse { result: Some(result), phases: None }))
    }
}

impl SuccessorStore {
    async fn asked_more_than(&self, count: usize) {
        let asked = async {
            while self.asked.load(Ordering::SeqCst) <= count {
                sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(LONG, asked).await.expect("the other replica is asked");
    }
}

/// A region with two replicas, as a proxy knows it: `frozen` leads.
async fn led_by(frozen: &PausedStore) -> (Arc<RegionClient>, Arc<SuccessorStore>) {
    braid_test_clock::ignore_stalls();
    let successor = Arc::new(SuccessorStore::default());
    let regions = RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec!["127.0.0.1:1".to_owned()])));
    regions.learn_stores(&[Store { id: FROZEN.0, peer_addr: frozen.serve().await, ..Store::default() }]);
    regions.add_local(HEIR, Arc::clone(&successor) as Arc<dyn RegionService>);
    let peers = vec![Peer::voter(11, FROZEN.0), Peer::voter(12, HEIR.0)];
    let epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
    regions.router.learn(vec![Region { id: 7, epoch, peers, ..Region::default() }]);
    regions.router.find_cached(b"k").expect("just learned").set_leader(FROZEN);
    (regions, successor)
}

async fn ask(regions: &RegionClient, op: region_request::Op) -> Result<region_response::Result, CallError> {
    let region_call = RegionCall { anchor: b"k", within: |_: &_| true, op: &op };
    regions.call(region_call, RequestContext::internal(LONG)).await
}

#[tokio::test]
async fn requests_leave_a_frozen_leader_and_a_write_on_its_way_ends_with_its_connection() {
    let (regions, successor) = led_by(&PausedStore::default()).await;
    let put = || region_request::Op::Put(PutRequest::default());
    let frontier = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
    let asking = Arc::clone(&regions);
    let mut write = tokio::spawn(async move { ask(&asking, put()).await });
    let asking = Arc::clone(&regions);
    let read = tokio::spawn(async move { ask(&asking, frontier).await });
    successor.asked_more_than(4).await;
    assert!(!write.is_finished() && !read.is_finished(), "the frozen store may continue, and no other leads");

    successor.leads.store(true, Ordering::SeqCst);
    assert!(matches!(read.await.expect("no panic"), Ok(region_response::Result::Frontier(_))));
    assert!(!write.is_finished(), "only its store can tell what has become of it");
    regions.learn_stores(&[Store { id: FROZEN.0, peer_addr: "127.0.0.1:1".to_owned(), ..Store::default() }]);
    match (&mut write).await.expect("no panic") {
        Err(CallError::Failed(status)) => assert_eq!(status.message(), TIMEOUT_CONNECTION_LOST.message),
        other => panic!("{other:?}"),
    }
    assert_eq!(successor.puts.load(Ordering::SeqCst), 0, "a write that may have been done is not done again");
    assert!(matches!(ask(&regions, put()).await, Ok(region_response::Result::Put(_))));
}

#[tokio::test]
async fn a_write_to_a_silent_and_replaced_leader_fails_before_its_connection_does() {
    let (regions, successor) = led_by(&PausedStore::default()).await;
    successor.leads.store(true, Ordering::SeqCst);
    let put = region_request::Op::Put(PutRequest::default());
    // The stream lasts for ten seconds.
    let call = RequestContext::internal(Duration::from_secs(9));
    match regions.call(RegionCall { anchor: b"k", within: |_: &_| true, op: &put }, call).await {
        Err(CallError::Failed(status)) => assert_eq!(status.message(), TIMEOUT_CONNECTION_LOST.message),
        other => panic!("{other:?}"),
    }
    assert_eq!(successor.puts.load(Ordering::SeqCst), 0, "its outcome is unknown");
}

/// A store that was only busy has already done the read, so that is not repeated.
#[tokio::test]
async fn the_first_answer_of_a_store_that_was_busy_counts() {
    let busy = PausedStore::default();
    let (regions, others) = led_by(&busy).await;
    let read = async {
        let op = region_request::Op::Frontier(FrontierRequest { leader: true, ..FrontierRequest::default() });
        tokio::time::timeout(LONG / 3, ask(&regions, op)).await.expect("an answer in time")
    };
    let speaks = async {
        others.asked_more_than(1).await;
        busy.goes_on.notify_one();
    };
    let (answer, ()) = tokio::join!(read, speaks);
    assert!(matches!(answer, Ok(region_response::Result::Frontier(_))), "{answer:?}");
    assert_eq!(busy.asked.load(Ordering::SeqCst), 1, "it is asked once");
}

/// Otherwise the client's own timeout comes first, and hides the reason.
#[tokio::test(start_paused = true)]
async fn the_wait_for_a_silent_store_ends_at_the_deadline() {
    let (regions, _) = led_by(&PausedStore::default()).await;
    let route = regions.router.find_cached(b"k").expect("known");
    let op = region_request::Op::Frontier(FrontierRequest::default());
    let mut pending_call = Some(PendingCall { store: FROZEN, response: Box::pin(std::future::pending()) });
    let hedged_request = HedgedRequest { key: b"k", op: &op, kind: RetryClass::Read };
    let attempt = regions.attempt(
        &route,
        FROZEN,
        hedged_request,
        &mut pending_call,
        RequestContext::internal(POLL_INTERVAL / 10),
    );
    assert!(tokio::time::timeout(POLL_INTERVAL / 2, attempt).await.is_ok());
}

/// Its transaction would keep its other locks until there is another leader.
#[tokio::test]
async fn a_lock_on_its_way_to_a_frozen_leader_is_given_up_with_the_region() {
    let (regions, _) = led_by(&PausedStore::default()).await;
    let op = region_request::Op::Lock(LockRequest::default());
    let call = RequestContext::internal(LONG).giving_up_after(Duration::from_millis(200));
    match regions.call(RegionCall { anchor: b"k", within: |_: &_| true, op: &op }, call).await {
        Err(CallError::Failed(status)) => assert!(lost_region::is_lost_region(&status), "{status}"),
        other => panic!("{other:?}"),
    }
}

/// A leader whose disk hangs: it takes every request, and finishes none.
struct Hanging;

impl RegionService for Hanging {
    fn call(&self, _: RegionRequest) -> BoxFuture<RegionResponse> {
        Box::pin(std::future::pending())
    }
}

#[tokio::test(start_paused = true)]
async fn requests_fail_over_from_stalled_leader() {
    let put = region_request::Op::Put(PutRequest::default());
    // A client may also give up before its answer counts as overdue.
    for limit in [LONG, OVERDUE / 10] {
        let (regions, successor) = led_by(&PausedStore::default()).await;
        regions.add_local(FROZEN, Arc::new(Hanging));
        successor.leads.store(true, Ordering::SeqCst);
        let first = regions
            .call(RegionCall { anchor: b"k", within: |_: &_| true, op: &put }, RequestContext::internal(limit))
            .await;
        assert!(matches!(&first, Err(CallError::Failed(status)) if status.message() == TIMEOUT.message), "{first:?}");
        successor.asked_more_than(0).await;
        assert!(matches!(ask(&regions, put.clone()).await, Ok(region_response::Result::Put(_))));
        assert_eq!(successor.puts.load(Ordering::SeqCst), 1, "the first put is not repeated");
    }
}

/// No request of this proxy finds the new leader for the watch.
#[tokio::test(start_paused = true)]
async fn watch_leaves_a_former_leader_that_stays_busy() {
    let (regions, successor) = led_by(&PausedStore::default()).await;
    let route = regions.router.find_cached(b"k").expect("known");
    let store_after = async |attempt| {
        let busy = Refusal { reason: Some(refusal::Reason::Busy(Busy::default())) };
        regions.on_region_error(b"k", FROZEN, Some(busy), attempt, RequestContext::internal(LONG)).await;
        regions.likely_leader(&route, attempt + 1)
    };
    assert_eq!((store_after(0).await, successor.asked.load(Ordering::SeqCst)), (FROZEN, 0), "a short wait is usual");
    assert_eq!(store_after(10).await, FROZEN, "a leader that is only busy keeps the watch");
    // Until the next check is allowed.
    sleep(OVERDUE).await;
    successor.leads.store(true, Ordering::SeqCst);
    assert_eq!(store_after(11).await, HEIR);
}

#[tokio::test]
async fn watches_are_not_sent_to_a_store_that_requests_have_found_silent() {
    let (regions, _) = led_by(&PausedStore::default()).await;
    let route = regions.router.find_cached(b"k").expect("known");
    assert_eq!(regions.likely_leader(&route, 0), FROZEN);
    let (put, call) = (region_request::Op::Put(PutRequest::default()), RequestContext::internal(LONG));
    let _unanswered = regions.send(&route, FROZEN, &put, call).expect("an address").next_event(call.deadline()).await;
    assert_eq!([0, 1, 2].map(|attempt| regions.likely_leader(&route, attempt)), [HEIR; 3]);
}

/// A former leader that answers a revocation when its successor has completed it.
struct Revoking;

impl RegionService for Revoking {
    fn call(&self, _: RegionRequest) -> BoxFuture<RegionResponse> {
        Box::pin(async {
            sleep(OVERDUE * 5).await;
            RegionResponse { result: Some(region_response::Result::RevokeLease(Default::default())), phases: None }
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_revocation_outlasts_a_transfer() {
    let (regions, successor) = led_by(&PausedStore::default()).await;
    regions.add_local(FROZEN, Arc::new(Revoking));
    successor.leads.store(true, Ordering::SeqCst);
    let answer = ask(&regions, region_request::Op::RevokeLease(Default::default())).await;
    assert!(matches!(answer, Ok(region_response::Result::RevokeLease(_))), "{answer:?}");
}

#[tokio::test]
async fn writes_wait_for_a_former_leader_and_ask_nobody() {
    let busy = PausedStore::default();
    let (regions, successor) = led_by(&busy).await;
    let put = region_request::Op::Put(PutRequest::default());
    let mut writes = pin!(futures::future::select_all((0..500).map(|_| Box::pin(ask(&regions, put.clone())))));
    let moves = async {
        successor.asked_more_than(0).await;
        successor.leads.store(true, Ordering::SeqCst);
        while regions.router.find_cached(b"k").and_then(|route| route.leader()) != Some(HEIR) {
            sleep(POLL_INTERVAL).await;
        }
        // Nothing tells that a write has not given up. Each checks the route twice in this time.
        sleep(OVERDUE / 2).await;
        busy.goes_on.notify_one();
    };
    let ((first, ..), ()) = tokio::join!(&mut writes, moves);
    assert!(first.is_ok(), "{first:?}");
    assert!(successor.asked.load(Ordering::SeqCst) < 100, "{:?}", successor.asked);
}

/// A leader that takes long to read a page.
struct Reading;

impl RegionService for Reading {
    fn call(&self, _: RegionRequest) -> BoxFuture<RegionResponse> {
        Box::pin(async {
            sleep(LONG).await;
            RegionResponse { result: Some(region_response::Result::Range(Default::default())), phases: None }
        })
    }
}

#[tokio::test(start_paused = true)]
async fn page_keeps_its_deadline_after_its_store_was_given_up_for_a_moment() {
    let (regions, _) = led_by(&PausedStore::default()).await;
    regions.add_local(FROZEN, Arc::new(Reading));
    let range = RangeRequest { range_end: "z".into(), ..RangeRequest::default() };
    let op = region_request::Op::Read(ReadRequest { range: Some(range), ..ReadRequest::default() });
    let begun = Instant::now();
    let call = RequestContext::confirmed(Timeouts::within(LONG / 6).reading(&tonic::metadata::MetadataMap::new()));
    let misleads = async {
        sleep(LONG / 3).await;
        regions.router.find_cached(b"k").expect("known").set_leader(HEIR);
    };
    let page = regions.call(RegionCall { anchor: b"k", within: |_: &_| true, op: &op }, call);
    let (answer, ()) = tokio::join!(page, misleads);
    assert!(matches!(answer, Ok(region_response::Result::Range(_))), "{answer:?}");
    assert!(begun.elapsed() < LONG + OVERDUE, "it is read once");
}
