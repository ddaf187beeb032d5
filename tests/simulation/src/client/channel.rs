//! A client's connection, which knows its server: what a request may wait for depends on where it is sent.

use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{self, Endpoint, Uri};
use tower::{Service, service_fn};

use crate::computers::CLIENTS;
use crate::net::{ComputerId, SimConnection, SocketBehaviour};
use crate::server::{CLIENT_PORT, number};

/// A connection to the client port of a server.
#[derive(Clone)]
pub struct SimChannel {
    /// That server.
    pub server: ComputerId,
    inner: transport::Channel,
}

/// Connects to the server of this name when the connection is first used. Clients need no DNS, and find a server at any address.
pub fn connect_to(server: &str) -> SimChannel {
    let endpoint = Endpoint::from_shared(format!("http://{server}:{CLIENT_PORT}")).expect("an address");
    let server = number(server).expect("the name of a server");
    let dial = move |_: Uri| async move {
        SimConnection::to(CLIENTS, server, CLIENT_PORT, SocketBehaviour::PLAIN).await.map(TokioIo::new)
    };
    SimChannel {
        server,
        inner: endpoint.connect_timeout(Duration::from_secs(1)).connect_with_connector_lazy(service_fn(dial)),
    }
}

impl Service<Request<Body>> for SimChannel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        self.inner.call(request)
    }
}
