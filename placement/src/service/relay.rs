//! Passes calls on for processes that cannot reach another member or a store themselves (rule V3).
//!
//! Only addresses of this cluster's members and stores are dialled. Nothing is queued here: HTTP/2's flow control reaches through.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use braid_common::pool::PoolPeer;
use braid_proto::relay;
use braid_proto::service::BoxFuture;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::server::NamedService;

#[derive(Clone)]
pub struct RelayService {
    is_known: Arc<dyn Fn(&str) -> bool + Send + Sync>,
}

impl RelayService {
    /// Passes calls on to the addresses that `is_known` accepts.
    pub fn new(is_known: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        Self { is_known: Arc::new(is_known) }
    }

    async fn pass_on(self, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let target = relay::unwrap(&mut request);
        let target = target.ok_or_else(|| Status::invalid_argument("the relayed request has no target"))?;
        if !(self.is_known)(&target) {
            return Err(Status::unavailable(format!("{target:?} is neither a member nor a store of this cluster")));
        }
        let mut channel = PoolPeer::at(&target).link();
        let failed = |error| format!("failed to relay a request to {target}: {error}");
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
    async fn relay_rejects_foreign_targets_and_reports_unknown_outcome() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = listener.local_addr().unwrap().to_string();
        assert_eq!(code_of(false, &target).await, Code::Unavailable);
        assert!(poll_fn(|context| Poll::Ready(listener.poll_accept(context).is_pending())).await);
        let hangs_up = async move { drop(listener.accept().await) };
        assert_eq!(tokio::join!(code_of(true, &target), hangs_up).0, Code::Unknown);
    }
}
