//! Passes calls on for processes that cannot reach another member or a store themselves (rule V3).
//!
//! Only addresses of this cluster's members and stores are dialled. Nothing is queued here: HTTP/2's flow control reaches through.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use braid_proto::elections::reach;
use braid_proto::relay;
use braid_proto::service::BoxFuture;
use braid_world::world;
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::server::NamedService;
use tonic::transport::{Channel, Endpoint};

/// Time limit for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a connection with calls is probed. It is closed if a probe is not answered for as long.
const PROBE: Duration = Duration::from_secs(2);
/// Bytes that a target may send ahead for one call.
const CALL_WINDOW_BYTES: u32 = 1 << 20;
/// The same for all calls. It is much larger, so that callers that do not read hold up no others.
const WINDOW_BYTES: u32 = 256 << 20;

/// See the module's documentation.
#[derive(Clone)]
pub struct RelayService {
    is_known: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    channels: Arc<Mutex<BTreeMap<String, Channel>>>,
}

impl RelayService {
    /// Passes calls on to the addresses that `is_known` accepts.
    pub fn new(is_known: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        Self { is_known: Arc::new(is_known), channels: Arc::default() }
    }

    fn channel(&self, target: &str) -> Result<Channel, Status> {
        if !(self.is_known)(target) {
            return Err(Status::unavailable(format!("{target:?} is neither a member nor a store of this cluster")));
        }
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(target) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{target}"))
            .map_err(|error| Status::unavailable(format!("{target:?} is not an address: {error}")))?
            .connect_timeout(reach(CONNECT_TIMEOUT))
            .tcp_nodelay(true)
            .http2_keep_alive_interval(PROBE)
            .keep_alive_timeout(reach(PROBE))
            .initial_stream_window_size(CALL_WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        channels.retain(|address, _| (self.is_known)(address));
        Ok(channels.entry(target.to_owned()).or_insert(world::connect_lazily(endpoint)).clone())
    }

    async fn pass_on(self, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let target = relay::unwrap(&mut request);
        let target =
            target.ok_or_else(|| Status::invalid_argument("a call that is to be passed on names no target"))?;
        let mut channel = self.channel(&target)?;
        let failed = |error| format!("a call could not be passed on to {target}: {error}");
        poll_fn(|context| channel.poll_ready(context)).await.map_err(|error| Status::unavailable(failed(error)))?;
        // Not "unavailable", which tells the caller that the call was certainly not executed.
        let mut response = channel.call(request).await.map_err(|error| Status::unknown(failed(error)))?;
        response.headers_mut().insert(relay::RELAYED, HeaderValue::from_static("1"));
        Ok(response)
    }
}

impl NamedService for RelayService {
    const NAME: &'static str = relay::SERVICE;
}

impl Service<Request<Body>> for RelayService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let passed = self.clone().pass_on(request);
        Box::pin(async move { Ok(passed.await.unwrap_or_else(Status::into_http)) })
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tonic::Code;

    use super::*;

    async fn code_of(is_known: bool, target: &str) -> Code {
        let mut request = Request::post("/braid.Placement/Compact").body(Body::empty()).unwrap();
        relay::wrap(&mut request, target.parse().unwrap());
        let Ok(response) = RelayService::new(move |_| is_known).call(request).await;
        assert!(!response.headers().contains_key(relay::RELAYED));
        Status::from_header_map(response.headers()).unwrap().code()
    }

    #[tokio::test]
    async fn strangers_are_not_dialled_and_a_call_that_broke_off_has_an_unknown_outcome() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = listener.local_addr().unwrap().to_string();
        assert_eq!(code_of(false, &target).await, Code::Unavailable);
        assert!(poll_fn(|context| Poll::Ready(listener.poll_accept(context).is_pending())).await);
        let hangs_up = async move { drop(listener.accept().await) };
        assert_eq!(tokio::join!(code_of(true, &target), hangs_up).0, Code::Unknown);
    }
}
