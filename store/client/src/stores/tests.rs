//! Which stores a process dials, and for how long.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use braid_placement_client::PlacementClient;
use braid_proto::pb::placement_server::{Placement, PlacementServer};
use braid_proto::pb::region_store_server::{RegionStore, RegionStoreServer};
use braid_proto::pb::{
    self, Peer, Region, RegionEpoch, RequestFrame, ResponseFrame, RouteRequest, RouteResponse, TaggedRequest,
    TaggedResponse,
};
use braid_world::world::{self, ByteStream, SimulatedEnv};
use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::io::{copy_bidirectional, duplex};
use tokio::runtime::Handle;
use tokio::task::yield_now;
use tokio::time::{sleep, sleep_until};
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use super::ConnectionPolicy::{OnDemand, Warm, WarmUpTo};
use super::remote::{IDLE_CHECK, IDLE_MAX};
use super::*;
use crate::router::Router;

const PLACEMENT_PORT: u16 = 9;
const HOUR: Duration = Duration::from_secs(3_600);
/// By then, an unused connection is closed, and the pool has forgotten its peer.
const FORGOTTEN: Duration = Duration::from_secs(150);
/// How long it takes to connect to a store that is up. It is longer than requests wait after a failure.
const HANDSHAKE: Duration = Duration::from_millis(200);
/// Requests for this region are never answered.
const STUCK_REGION: u64 = 9;

/// Knows two stores. Only the first has a replica.
struct TwoStores;

macro_rules! placement {
    ($($name:ident($request:ident) -> $response:ident;)*) => {
        #[tonic::async_trait]
        impl Placement for TwoStores {
            async fn get_routes(&self, _: Request<RouteRequest>) -> Result<Response<RouteResponse>, Status> {
                let (epoch, peers) = (Some(RegionEpoch { conf_ver: 1, version: 1 }), vec![Peer::voter(11, 1)]);
                let region = Some(Region { id: 7, epoch, peers, ..Region::default() });
                let store = |id| Store { id, peer_addr: format!("127.0.0.1:{id}"), ..Store::default() };
                let (routes, stores) = (vec![pb::Route { region, leader_store: 1 }], vec![store(1), store(2)]);
                Ok(Response::new(RouteResponse { routes, stores, ..RouteResponse::default() }))
            }

            $(async fn $name(&self, _: Request<pb::$request>) -> Result<Response<pb::$response>, Status> {
                unreachable!("not used here")
            })*
        }
    };
}

placement! {
    register_store(RegisterStoreRequest) -> RegisterStoreResponse;
    store_heartbeat(StoreHeartbeatRequest) -> StoreHeartbeatResponse;
    proxy_heartbeat(ProxyHeartbeatRequest) -> ProxyHeartbeatResponse;
    compact(CompactRequest) -> CompactResponse;
    await_dropped(AwaitDroppedRequest) -> AwaitDroppedResponse;
    get_status(StatusRequest) -> StatusResponse;
}

/// Answers each request at once, with an empty response.
struct EchoStore;

macro_rules! echo_store {
    ($($name:ident($request:ident) -> $response:ident;)*) => {
        #[tonic::async_trait]
        impl RegionStore for EchoStore {
            type ServeStream = BoxStream<'static, Result<ResponseFrame, Status>>;

            async fn serve(&self, call: Request<Streaming<RequestFrame>>) -> Result<Response<Self::ServeStream>, Status> {
                Ok(Response::new(call.into_inner().map(|frame| frame.map(echo)).boxed()))
            }

            $(async fn $name(&self, _: Request<pb::$request>) -> Result<Response<pb::$response>, Status> {
                unreachable!("not used here")
            })*
        }
    };
}

echo_store! {
    split_region(SplitRegionRequest) -> SplitRegionResponse;
    transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
    change_peers(ChangePeersRequest) -> ChangePeersResponse;
    merge_region(MergeRegionRequest) -> MergeRegionResponse;
    create_regions(CreateRegionsRequest) -> CreateRegionsResponse;
    check_connection(CheckConnectionRequest) -> CheckConnectionResponse;
}

fn echo(frame: RequestFrame) -> ResponseFrame {
    let is_answered = |tagged: &&TaggedRequest| tagged.request.as_ref().is_some_and(|it| it.region_id != STUCK_REGION);
    let response = |tagged: &TaggedRequest| TaggedResponse { id: tagged.id, ..TaggedResponse::default() };
    ResponseFrame { responses: frame.requests.iter().filter(is_answered).map(response).collect(), ..Default::default() }
}

/// Store N has port N. At first, only placement accepts connections.
#[derive(Default)]
struct Net {
    /// The ports of the stores that were dialled.
    dialled: RefCell<Vec<u16>>,
    stores_are_up: Cell<bool>,
    /// Each connection to a store holds a clone.
    connections: Arc<()>,
}

impl Net {
    fn open_connections(&self) -> usize {
        Arc::strong_count(&self.connections) - 1
    }

    fn dial_store(&self) -> BoxFuture<io::Result<Box<dyn ByteStream>>> {
        if !self.stores_are_up.get() {
            return Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) });
        }
        let ((ours, mut near), (mut far, theirs)) = (duplex(1 << 16), duplex(1 << 16));
        let connection = Arc::clone(&self.connections);
        tokio::spawn(async move {
            _ = copy_bidirectional(&mut near, &mut far).await;
            drop(connection);
        });
        let incoming = stream::iter([Ok::<_, io::Error>(theirs)]).chain(stream::pending());
        tokio::spawn(Server::builder().add_service(RegionStoreServer::new(EchoStore)).serve_with_incoming(incoming));
        Box::pin(async {
            sleep(HANDSHAKE).await;
            Ok(Box::new(ours) as Box<dyn ByteStream>)
        })
    }
}

impl SimulatedEnv for Net {
    fn clock(&self) -> u64 {
        1
    }

    fn random_u64(&self) -> u64 {
        1
    }

    fn dial(&self, to: SocketAddr) -> BoxFuture<io::Result<Box<dyn ByteStream>>> {
        if to.port() != PLACEMENT_PORT {
            self.dialled.borrow_mut().push(to.port());
            return self.dial_store();
        }
        let (ours, theirs) = duplex(1 << 16);
        let incoming = stream::iter([Ok::<_, io::Error>(theirs)]).chain(stream::pending());
        tokio::spawn(Server::builder().add_service(PlacementServer::new(TwoStores)).serve_with_incoming(incoming));
        Box::pin(async { Ok(Box::new(ours) as Box<dyn ByteStream>) })
    }
}

/// The stores of a process that has asked for its routes.
async fn routed(policy: ConnectionPolicy) -> (Rc<Net>, Arc<StoreClients>) {
    let net = Rc::new(Net::default());
    world::simulate(Some(net.clone()));
    let placement = Arc::new(PlacementClient::new(vec![format!("127.0.0.1:{PLACEMENT_PORT}")]));
    let stores = Arc::new(StoreClients::new(ClusterId(1), Arc::default(), policy, MemoryBudget::default()));
    Router::new(placement, Arc::clone(&stores)).refresh(b"key", Instant::now() + HOUR).await.expect("routes");
    (net, stores)
}

/// Whether store 1 answers a request.
async fn is_served(stores: &StoreClients) -> bool {
    let pending = stores.call(StoreId(1), RegionRequest::default()).expect("it is known");
    pending.wait_until(Instant::now() + HOUR).await == Some(RegionResponse::default())
}

#[tokio::test(start_paused = true)]
async fn only_the_stores_of_routes_are_dialled_without_a_request() {
    let (net, stores) = routed(Warm(1)).await;
    sleep(HOUR).await;
    assert!(net.dialled.borrow().contains(&1) && !net.dialled.borrow().contains(&2));
    stores.call(StoreId(2), RegionRequest::default()).expect("it is known").wait_until(Instant::now() + HOUR).await;
    assert!(net.dialled.borrow().contains(&2));
}

#[tokio::test(start_paused = true)]
async fn a_store_that_stays_away_is_dialled_only_for_requests() {
    let (net, stores) = routed(Warm(1)).await;
    sleep(HOUR).await;
    assert!((2..20).contains(&net.dialled.take().len()), "the pauses grow");
    sleep(24 * HOUR).await;
    assert!(net.dialled.borrow().is_empty(), "it may have been removed");
    stores.call(StoreId(1), RegionRequest::default()).expect("it is known").wait_until(Instant::now() + HOUR).await;
    assert_eq!(*net.dialled.borrow(), [1]);
}

#[tokio::test(start_paused = true)]
async fn reconnect_backoff_does_not_refuse_requests_after_a_restart() {
    let (net, stores) = routed(Warm(1)).await;
    for request in 0..30 {
        sleep(Duration::from_millis(100)).await;
        net.dialled.borrow_mut().clear();
        stores.call(StoreId(2), RegionRequest::default()).expect("it is known").wait_until(Instant::now() + HOUR).await;
        assert!(net.dialled.borrow().contains(&2), "request {request} was refused without an attempt to connect");
    }
}

#[tokio::test(start_paused = true)]
async fn store_connects_on_demand_and_closes_idle_connections() {
    let (net, stores) = routed(OnDemand).await;
    net.stores_are_up.set(true);
    sleep(FORGOTTEN).await;
    assert!(net.dialled.borrow().is_empty());
    for _ in 0..2 {
        assert!(is_served(&stores).await);
        assert_eq!(net.open_connections(), 1);
        for _ in 0..3 {
            sleep(IDLE_MAX - IDLE_CHECK).await;
            assert!(is_served(&stores).await);
        }
        sleep(FORGOTTEN).await;
        assert_eq!(net.dialled.take(), [1, 1], "one stream, and the connection for probes");
        assert_eq!(net.open_connections(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn store_that_may_soon_be_unable_to_connect_keeps_its_connections() {
    let (net, stores) = routed(OnDemand).await;
    net.stores_are_up.set(true);
    for _ in 0..10 {
        stores.keep_connected();
        sleep(IDLE_MAX / 2).await;
    }
    assert!(net.dialled.take().contains(&1));
    assert!(is_served(&stores).await);
    assert!(!net.dialled.take().contains(&1), "the request found a connection");
}

#[tokio::test(start_paused = true)]
async fn store_keeps_idle_connections_only_in_a_small_cluster() {
    for (stores_max, connections) in [(1, 0), (2, 2)] {
        let (net, stores) = routed(WarmUpTo { stores: stores_max }).await;
        net.stores_are_up.set(true);
        sleep(2 * FORGOTTEN).await;
        assert!(is_served(&stores).await);
        sleep(2 * FORGOTTEN).await;
        assert_eq!(net.open_connections(), connections, "two stores, and a limit of {stores_max}");
    }
}

#[tokio::test(start_paused = true)]
async fn proxy_keeps_idle_connections() {
    let (net, stores) = routed(Warm(2)).await;
    net.stores_are_up.set(true);
    sleep(2 * FORGOTTEN).await;
    assert_eq!(net.open_connections(), 3, "two streams, and the connection for probes");
    net.dialled.take();
    sleep(2 * FORGOTTEN).await;
    assert!(is_served(&stores).await);
    assert!(net.dialled.borrow().is_empty());
}

#[tokio::test(start_paused = true)]
async fn request_that_races_with_idle_close_is_served() {
    let (net, stores) = routed(OnDemand).await;
    net.stores_are_up.set(true);
    let (closes_after, tick) = (IDLE_MAX + IDLE_CHECK, Duration::from_millis(1));
    let mut waits = Vec::new();
    for pause in [closes_after - tick, closes_after, closes_after + tick] {
        for yields in 0..3 {
            let begun = Instant::now();
            assert!(is_served(&stores).await);
            sleep_until(begun + pause).await;
            for _ in 0..yields {
                yield_now().await;
            }
            assert!(is_served(&stores).await, "after {pause:?} and {yields} yields");
            waits.push(begun.elapsed() - pause);
            sleep(2 * closes_after).await;
        }
    }
    assert!(waits[0] < HANDSHAKE && waits[8] >= HANDSHAKE, "the close was not between them: {waits:?}");
    assert!(waits.iter().all(|wait| *wait <= HANDSHAKE + tick), "{waits:?}");
}

#[tokio::test(start_paused = true)]
async fn connection_with_a_request_in_progress_is_not_idle() {
    let (net, stores) = routed(OnDemand).await;
    net.stores_are_up.set(true);
    let request = RegionRequest { region_id: STUCK_REGION, ..RegionRequest::default() };
    let pending = stores.call(StoreId(1), request).expect("it is known");
    assert_eq!(pending.wait_until(Instant::now() + FORGOTTEN).await, None);
    assert_eq!(net.open_connections(), 2);
}

#[tokio::test(start_paused = true)]
async fn dead_store_leaves_no_task() {
    for policy in [OnDemand, Warm(2)] {
        let (_net, stores) = routed(policy).await;
        let tasks = || Handle::current().metrics().num_alive_tasks();
        sleep(HOUR).await;
        let before = tasks();
        stores.call(StoreId(2), RegionRequest::default()).expect("it is known").wait_until(Instant::now() + HOUR).await;
        assert!(tasks() > before);
        sleep(HOUR).await;
        assert_eq!(tasks(), before, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn first_request_after_a_pause_is_not_rejected_for_an_old_failure() {
    let (net, stores) = routed(OnDemand).await;
    assert!(!is_served(&stores).await);
    sleep(FORGOTTEN).await;
    net.stores_are_up.set(true);
    assert!(is_served(&stores).await);
}
