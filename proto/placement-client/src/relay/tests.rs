//! Tests with a store whose port accepts connections but serves none, and a member that gets through to it.

use braid_proto::relay;
use tokio::net::TcpListener;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use super::*;

const LONG: Duration = Duration::from_secs(30);

/// Answers every call as if it had passed it on.
#[derive(Clone)]
struct Member;

impl Service<Request<Body>> for Member {
    type Response = Response<Body>;
    type Error = std::convert::Infallible;
    type Future = std::future::Ready<Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Self::Error>> {
        std::task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<Body>) -> Self::Future {
        let mut response = Status::unimplemented("").into_http();
        response.headers_mut().insert(relay::RELAYED, 1.into());
        std::future::ready(Ok(response))
    }
}

async fn port() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

async fn detours() -> (Arc<RelayRoutes>, String) {
    braid_test_clock::ignore_stalls();
    let ((listener, member), relay_routes) = (port().await, Arc::<RelayRoutes>::default());
    tokio::spawn(Server::builder().serve_with_incoming(Member, TcpIncoming::from(listener)));
    relay_routes.set_members(std::slice::from_ref(&member));
    (relay_routes, member)
}

#[tokio::test]
async fn a_busy_process_gets_no_detour() {
    let ((relay_routes, _), (_unserved, store)) = (detours().await, port().await);
    let peer = PoolPeer::at(&store);
    let answers_late = async {
        sleep(DIRECT_TIMEOUT + DIRECT_TIMEOUT / 2).await;
        peer.record_response();
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = answers_late => {}
        via = relay_routes.search(&peer) => assert_eq!(via, None),
    }
}

#[tokio::test]
async fn a_late_answer_ends_a_detour() {
    let ((relay_routes, member), (_unserved, store)) = (detours().await, port().await);
    let doubts = async {
        while relay_routes.via(&store).is_none() {
            relay_routes.report_unreachable(&store);
            sleep(pool::POLL_INTERVAL).await;
        }
    };
    timeout(LONG, doubts).await.expect("a detour");
    assert_eq!(relay_routes.via(&store).as_ref(), Some(&member));
    PoolPeer::at(&store).record_response();
    timeout(LONG, relay_routes.changed(&store, Some(&member))).await.expect("no detour");
}
