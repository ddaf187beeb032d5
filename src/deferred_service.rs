//! A gRPC service that is added after its port is already being served.
//!
//! A process must serve others before all its parts are ready: placement members have to communicate before a store can register. So the
//! cluster port serves [`DeferredService`] services from the start. Until one is set, callers are told that the process is starting, which
//! they treat like a process that is not there yet.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use axum::http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;

#[derive(Clone)]
pub struct DeferredService<S> {
    service: Arc<OnceLock<S>>,
}

impl<S> Default for DeferredService<S> {
    fn default() -> Self {
        Self { service: Arc::default() }
    }
}

impl<S> DeferredService<S> {
    /// Sets the service, which answers from now on.
    pub fn set(&self, service: S) {
        let first = self.service.set(service).is_ok();
        assert!(first, "a deferred service is set once");
    }
}

impl<S: NamedService> NamedService for DeferredService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for DeferredService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // The service itself is always ready: generated servers have no queue.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self.service.get() {
            Some(service) => Box::pin(service.clone().call(request)),
            None => Box::pin(async { Ok(Status::unavailable("braid: this process is still starting").into_http()) }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone)]
    struct Echo;

    impl Service<Request<Body>> for Echo {
        type Response = Response<Body>;
        type Error = Infallible;
        type Future = std::future::Ready<Result<Response<Body>, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: Request<Body>) -> Self::Future {
            std::future::ready(Ok(Response::new(request.into_body())))
        }
    }

    #[tokio::test]
    async fn callers_are_told_to_wait_until_the_service_is_set() {
        let deferred = DeferredService::default();
        let code = async |deferred: &DeferredService<Echo>| {
            let response = deferred.clone().call(Request::new(Body::empty())).await.unwrap();
            response.headers().get("grpc-status").map(|code| code.to_str().unwrap().to_owned())
        };
        assert_eq!(code(&deferred).await, Some((tonic::Code::Unavailable as i32).to_string()));
        deferred.set(Echo);
        assert_eq!(code(&deferred).await, None);
    }
}
