//! A connection to another process: direct, or through a placement member.

use std::future::poll_fn;
use std::task::{Context, Poll};

use braid_proto::relay;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{Channel, Error};

/// No process has this call, so every role and version answers it at once, without taking a lock.
const PROBE: &str = "/braid.Nothing/Probe";

/// What gRPC clients between processes are built on.
#[derive(Clone, Debug)]
pub struct Link {
    channel: Channel,
    /// The address to which the other end of `channel` passes calls on; `None`: they are for itself.
    target: Option<HeaderValue>,
}

impl Link {
    /// To the other end of `channel`.
    pub fn direct(channel: Channel) -> Self {
        Self { channel, target: None }
    }

    /// To `target`, through the member at the other end of `channel`. `None`: `target` is not an address.
    pub fn relayed(channel: Channel, target: &str) -> Option<Self> {
        Some(Self { channel, target: Some(target.parse().ok()?) })
    }

    /// Whether the process at the far end responds.
    pub(crate) async fn responds(mut self) -> bool {
        let request = Request::post(PROBE).header("content-type", "application/grpc").body(Body::empty());
        if poll_fn(|context| self.poll_ready(context)).await.is_err() {
            return false;
        }
        let response = self.call(request.expect("a fixed request is well-formed")).await;
        response.is_ok_and(|response| self.target.is_none() || response.headers().contains_key(relay::RELAYED))
    }
}

impl Service<Request<Body>> for Link {
    type Response = Response<Body>;
    type Error = Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        if let Some(target) = &self.target {
            relay::wrap(&mut request, target.clone());
        }
        self.channel.call(request)
    }
}
