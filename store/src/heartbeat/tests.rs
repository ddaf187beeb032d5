//! Heartbeats to a placement that answers as the test wants.

use std::sync::atomic::{AtomicU32, Ordering};

use braid_proto::pb::placement_server::{Placement, PlacementServer};
use braid_proto::pb::{
    AwaitDroppedRequest, AwaitDroppedResponse, CompactRequest, CompactResponse, ProxyHeartbeatRequest,
    ProxyHeartbeatResponse, RegisterStoreRequest, RegisterStoreResponse, RouteRequest, RouteResponse, StatusRequest,
    StatusResponse,
};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::*;
use crate::tests::TestStore;

/// Wants a full heartbeat in answer to the first one only.
#[derive(Default)]
struct WantsFullOnce(AtomicU32);

fn not_asked<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("heartbeats do not ask for this"))
}

#[tonic::async_trait]
impl Placement for WantsFullOnce {
    async fn store_heartbeat(
        &self,
        _: Request<StoreHeartbeatRequest>,
    ) -> Result<Response<StoreHeartbeatResponse>, Status> {
        let want_full = self.0.fetch_add(1, Ordering::Relaxed) == 0;
        Ok(Response::new(StoreHeartbeatResponse { want_full, ..StoreHeartbeatResponse::default() }))
    }

    async fn register_store(
        &self,
        _: Request<RegisterStoreRequest>,
    ) -> Result<Response<RegisterStoreResponse>, Status> {
        not_asked()
    }

    async fn proxy_heartbeat(
        &self,
        _: Request<ProxyHeartbeatRequest>,
    ) -> Result<Response<ProxyHeartbeatResponse>, Status> {
        not_asked()
    }

    async fn get_routes(&self, _: Request<RouteRequest>) -> Result<Response<RouteResponse>, Status> {
        not_asked()
    }

    async fn compact(&self, _: Request<CompactRequest>) -> Result<Response<CompactResponse>, Status> {
        not_asked()
    }

    async fn await_dropped(&self, _: Request<AwaitDroppedRequest>) -> Result<Response<AwaitDroppedResponse>, Status> {
        not_asked()
    }

    async fn get_status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        not_asked()
    }
}

async fn heartbeat(test_store: &TestStore) -> HeartbeatWorker {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let service = PlacementServer::new(WantsFullOnce::default());
    tokio::spawn(Server::builder().add_service(service).serve_with_incoming(TcpListenerStream::new(listener)));
    let boundary = Arc::clone(&test_store.context.boundary);
    let compaction = CompactionWorker::start(test_store.host.db(), boundary, Duration::ZERO, Duration::ZERO, || {});
    HeartbeatWorker {
        cpu: CpuMeter::default(),
        cluster_id: ClusterId(80),
        store_id: StoreId(1),
        host: Arc::clone(&test_store.host),
        regions: Arc::clone(&test_store.regions),
        context: Arc::clone(&test_store.context),
        compaction: Arc::new(compaction.expect("a thread")),
        trigger: Arc::default(),
        rejected: watch::Sender::new(String::new()),
        placement: Arc::new(PlacementClient::new(vec![address])),
        addresses: AddressBook::default(),
        reports: RegionReporter::default(),
        quotas: QuotaMeter::default(),
        beats: 0,
        leaderless: LeaderlessState::default(),
        downtimes: StoreDowntimes::default(),
        stores_version: 0,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_placement_wants_is_heard_in_the_answer_to_any_part() {
    let test_store = TestStore::open(1);
    let mut heartbeat = heartbeat(&test_store).await;
    let parts = || vec![StoreHeartbeatRequest::default(); 3];
    assert!(
        heartbeat.send(parts()).await,
        "the first answer wants a full one, and the later ones do not take that back"
    );
    assert!(!heartbeat.send(parts()).await);
    drop(heartbeat);
    test_store.close().await;
}

#[test]
fn a_heartbeat_names_few_regions_with_very_long_boundaries() {
    let replica = |id| {
        let region = Region { id, start: vec![b'k'; 600 << 10].into(), ..Region::default() };
        LeaderlessReplica { region: Some(region), ..LeaderlessReplica::default() }
    };
    let mut leaderless: Vec<LeaderlessReplica> = (1..=5).map(replica).collect();
    assert!(shorten(&mut leaderless));
    assert_eq!(leaderless.len(), 2);
    assert!(!shorten(&mut leaderless));
}

#[test]
fn a_request_for_all_regions_is_answered_at_once_but_not_repeatedly() {
    let delays = |needs_full: [bool; 4]| {
        let mut kind = HeartbeatKind::Full;
        needs_full.map(|needs_full| kind.advance(needs_full))
    };
    assert_eq!(delays([false, true, false, false]), [None, Some(Duration::ZERO), Some(FOLLOW_UP), None]);
    assert_eq!(delays([false, true, true, true]), [None, Some(Duration::ZERO), None, None]);
    assert_eq!(delays([true, true, false, false]), [None; 4]);
}
