//! A client's connection, which knows its server: what a request may wait for depends on where it is sent.

use std::task::{Context, Poll};
use std::time::Duration;

use braid_world::world;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{self, Endpoint};
use tower::Service;

use crate::net::Address;
use crate::server::{CLIENT_PORT, number};

/// A connection to the client port of a server.
#[derive(Clone)]
pub struct Channel {
    /// That server.
    pub server: Address,
    inner: transport::Channel,
}

/// Connects to the server of this name when the connection is first used.
pub fn connect_to(server: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{server}:{CLIENT_PORT}")).expect("an address");
    let inner = world::connect_lazily(endpoint.connect_timeout(Duration::from_secs(1)));
    Channel { server: number(server).expect("the name of a server"), inner }
}

impl Service<Request<Body>> for Channel {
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
