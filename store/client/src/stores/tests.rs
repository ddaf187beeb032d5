//! Which stores a proxy dials, and for how long.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use braid_placement_client::PlacementClient;
use braid_proto::pb::placement_server::{Placement, PlacementServer};
use braid_proto::pb::{self, Peer, Region, RegionEpoch, RouteRequest, RouteResponse};
use braid_world::world::{self, ByteStream, SimulatedEnv};
use futures::stream::{self, StreamExt as _};
use tokio::io::duplex;
use tokio::time::sleep;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::*;
use crate::router::Router;

const PLACEMENT_PORT: u16 = 9;
const HOUR: Duration = Duration::from_secs(3_600);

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

/// Only placement accepts connections. Records the other ports that are dialled: store N has port N.
#[derive(Default)]
struct Net(RefCell<Vec<u16>>);

impl SimulatedEnv for Net {
    fn clock(&self) -> u64 {
        1
    }

    fn random_u64(&self) -> u64 {
        1
    }

    fn dial(&self, to: SocketAddr) -> BoxFuture<io::Result<Box<dyn ByteStream>>> {
        if to.port() != PLACEMENT_PORT {
            self.0.borrow_mut().push(to.port());
            return Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) });
        }
        let (ours, theirs) = duplex(1 << 16);
        let incoming = stream::iter([Ok::<_, io::Error>(theirs)]).chain(stream::pending());
        tokio::spawn(Server::builder().add_service(PlacementServer::new(TwoStores)).serve_with_incoming(incoming));
        Box::pin(async { Ok(Box::new(ours) as Box<dyn ByteStream>) })
    }
}

/// The stores of a proxy that has asked for its routes.
async fn routed() -> (Rc<Net>, Arc<StoreClients>) {
    let net = Rc::new(Net::default());
    world::simulate(Some(net.clone()));
    let placement = Arc::new(PlacementClient::new(vec![format!("127.0.0.1:{PLACEMENT_PORT}")]));
    let stores = Arc::new(StoreClients::new(ClusterId(1), Arc::default(), 1, MemoryBudget::default()));
    Router::new(placement, Arc::clone(&stores)).refresh(b"key", Instant::now() + HOUR).await.expect("routes");
    (net, stores)
}

#[tokio::test(start_paused = true)]
async fn only_the_stores_of_routes_are_dialled_without_a_request() {
    let (net, stores) = routed().await;
    sleep(HOUR).await;
    assert!(net.0.borrow().contains(&1) && !net.0.borrow().contains(&2));
    stores.call(StoreId(2), RegionRequest::default()).expect("it is known").wait_until(Instant::now() + HOUR).await;
    assert!(net.0.borrow().contains(&2));
}

#[tokio::test(start_paused = true)]
async fn a_store_that_stays_away_is_dialled_only_for_requests() {
    let (net, stores) = routed().await;
    sleep(HOUR).await;
    assert!((2..20).contains(&net.0.take().len()), "the pauses grow");
    sleep(24 * HOUR).await;
    assert!(net.0.borrow().is_empty(), "it may have been removed");
    stores.call(StoreId(1), RegionRequest::default()).expect("it is known").wait_until(Instant::now() + HOUR).await;
    assert_eq!(*net.0.borrow(), [1]);
}

#[tokio::test(start_paused = true)]
async fn reconnect_backoff_does_not_refuse_requests_after_a_restart() {
    let (net, stores) = routed().await;
    for request in 0..30 {
        sleep(Duration::from_millis(100)).await;
        net.0.borrow_mut().clear();
        stores.call(StoreId(2), RegionRequest::default()).expect("it is known").wait_until(Instant::now() + HOUR).await;
        assert!(net.0.borrow().contains(&2), "request {request} was refused without an attempt to connect");
    }
}
