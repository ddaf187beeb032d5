//! etcd's Watch service: a [`WatchSession`](super::session::WatchSession) for each stream, run by [`stream`].
//!
//! The gRPC side is hand-written instead of generated, because its responses contain events that are already encoded.

mod body;
mod require_leader;
pub mod stream;
mod stream_metrics;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll};
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_control::admin::HELD_HISTORY;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{ResponseHeader, WatchRequest};
use braid_store_client::read_revision::ReadBound;
use braid_tls::CommonName;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::Empty;
use http::{HeaderMap, Request, Response};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::{Body as HttpBody, StdError};
use tonic::metadata::MetadataMap;
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Status, Streaming};
use tower::Service;

use super::EventSource;
use super::session::{SessionLimits, SessionResources};
use super::wire::WatchCodec;
use crate::auth::watch_authorizer::WatchAuthorizer;
use crate::auth::{RightsAge, UserCredentials};
use crate::capabilities::GZIP;
use crate::config::ProxyConfig;
use crate::context::ProxyContext;
use crate::heartbeat::closure::Closure;
use crate::in_flight::ClientInFlight;
use body::WatchBody;
use stream::{WatchStream, WatchStreamGauges};

/// The path of the Watch service's only method.
const PATH: &str = "/etcdserverpb.Watch/Watch";
/// Maximum number of responses with events waiting for a client, as in etcd.
const RESPONSES_MAX: usize = 128;
/// Maximum bytes of events waiting for a client. Beyond it, nothing more is accepted.
const BYTES_MAX: usize = 4 << 20;

/// What streams need to know about the cluster.
pub trait WatchCluster: Send + Sync + 'static {
    /// A bound, requested when this is called. Without a sequencer, it is the newest known revision. If `begins`, a watch starts after it,
    /// and writes that arrive at this process from now on get a higher revision.
    fn bound(&self, begins: bool) -> BoxFuture<'static, ReadBound>;

    /// The newest revision that this process has heard of.
    fn max_seen_revision(&self) -> i64;

    fn header(&self, revision: i64) -> Option<ResponseHeader>;

    /// Whether the cluster has a leader, as far as known.
    fn has_leader(&self) -> bool;

    /// Whether the cluster has a leader. Queries placement if no leader is known.
    fn find_leader(&self) -> BoxFuture<'static, bool>;

    /// What a client with these headers, and with this name in its certificate, may see. `None` means everything.
    fn authorizer(
        &self,
        _: &HeaderMap,
        _: Option<&CommonName>,
    ) -> BoxFuture<'static, Result<Option<WatchAuthorizer>, Status>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Fails while the cluster serves no watches. Those of a backup end only while it is being filled.
    fn may_watch(&self, _is_backup: bool) -> BoxFuture<'static, Result<(), Status>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Resolves when the cluster stops serving watches, with the error for the client.
    fn closed(&self, _is_backup: bool) -> BoxFuture<'static, Status> {
        Box::pin(std::future::pending())
    }

    /// Fails unless the caller has the role root.
    fn require_root(&self, _: tonic::Request<()>) -> BoxFuture<'static, Result<(), Status>> {
        Box::pin(std::future::ready(Err(error::PERMISSION_DENIED.into())))
    }
}

/// The configuration of streams.
#[derive(Clone, Copy, Debug)]
pub struct WatchStreamConfig {
    /// Limits for what waits for a client.
    pub limits: SessionLimits,
    /// Maximum size of a client's message.
    pub receive_bytes_max: usize,
    /// Interval of progress notifications for idle watches. Up to a tenth is added at random.
    pub progress_interval: Duration,
}

impl WatchStreamConfig {
    pub fn of(config: &ProxyConfig) -> Self {
        let fragment_bytes = config.receive_bytes_max();
        Self {
            limits: SessionLimits { responses_max: RESPONSES_MAX, bytes_max: BYTES_MAX, fragment_bytes },
            receive_bytes_max: config.receive_bytes_max(),
            progress_interval: config.watch_progress_interval,
        }
    }
}

/// The Watch service. Cheap to clone.
#[derive(Clone)]
pub struct WatchService(Arc<WatchServiceContext>);

/// Shared by all streams of a service.
struct WatchServiceContext {
    source: Arc<dyn EventSource>,
    cluster: Arc<dyn WatchCluster>,
    settings: WatchStreamConfig,
    stopped: watch::Receiver<bool>,
    names: Arc<AtomicU64>,
    gauges: WatchStreamGauges,
    memory: SessionResources,
}

impl WatchService {
    /// A service with events from `source`. Its streams end when `stopped` becomes true.
    pub fn new(
        source: Arc<dyn EventSource>,
        outside: Arc<dyn WatchCluster>,
        settings: WatchStreamConfig,
        budget: MemoryBudget,
        stopped: watch::Receiver<bool>,
    ) -> Self {
        let names = Arc::new(AtomicU64::new(1));
        let gauges = WatchStreamGauges::default();
        stream_metrics::register();
        let memory = SessionResources { budget, client: None };
        Self(Arc::new(WatchServiceContext { source, cluster: outside, settings, stopped, names, gauges, memory }))
    }

    /// The service of the proxy with this `context`. Must be called inside a tokio runtime.
    pub fn of(context: &Arc<ProxyContext>, source: Arc<dyn EventSource>, stopped: watch::Receiver<bool>) -> Self {
        let outside = Arc::new(ProxyWatchCluster(Arc::clone(context)));
        let (starts, stop) = (Arc::clone(&context.watch_starts), stopped.clone());
        tokio::spawn(async move { starts.run(stop).await });
        Self::new(source, outside, WatchStreamConfig::of(&context.config), context.budget().clone(), stopped)
    }

    async fn open(self, request: tonic::Request<Streaming<WatchRequest>>) -> Result<WatchStream, Status> {
        let parts = &self.0;
        let require_leader = wants_leader(request.metadata().as_ref());
        if require_leader && !parts.cluster.find_leader().await {
            return Err(error::NO_LEADER.into());
        }
        let reads_held_history = request.metadata().contains_key(HELD_HISTORY);
        parts.cluster.may_watch(reads_held_history).await?;
        let viewer = parts.cluster.authorizer(request.metadata().as_ref(), request.extensions().get()).await?;
        let (metadata, extensions, requests) = request.into_parts();
        let client = extensions.get::<Arc<ClientInFlight>>().cloned();
        if reads_held_history {
            parts.cluster.require_root(tonic::Request::from_parts(metadata, extensions, ())).await?;
        }
        Ok(WatchStream::new(parts, requests.boxed(), viewer, require_leader, reads_held_history, client))
    }
}

fn wants_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

impl NamedService for WatchService {
    const NAME: &'static str = "etcdserverpb.Watch";
}

impl<B> Service<Request<B>> for WatchService
where
    B: HttpBody + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            if request.uri().path() != PATH {
                return Ok(Status::unimplemented("").into_http());
            }
            let receive_bytes_max = service.0.settings.receive_bytes_max;
            let grpc = Grpc::new(WatchCodec).accept_compressed(GZIP);
            let mut grpc = grpc.apply_max_message_size_config(Some(receive_bytes_max), None);
            let mut response = grpc.streaming(WatchMethod(service), request).await;
            if let Some(responses) = response.extensions_mut().remove::<WatchBody>() {
                response.extensions_mut().insert(responses.queue());
                *response.body_mut() = Body::new(responses);
            }
            Ok(response)
        })
    }
}

/// The method in the form that tonic calls. It returns no messages, and the real ones as an extension.
struct WatchMethod(WatchService);

impl StreamingService<WatchRequest> for WatchMethod {
    type Response = Infallible;
    type ResponseStream = Empty<Result<Infallible, Status>>;
    type Future = BoxFuture<'static, Result<tonic::Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: tonic::Request<Streaming<WatchRequest>>) -> Self::Future {
        let service = self.0.clone();
        Box::pin(async move {
            let (budget, mut response) =
                (service.0.memory.budget.clone(), tonic::Response::new(futures::stream::empty()));
            response.extensions_mut().insert(WatchBody::new(service.open(request).await?, budget));
            Ok(response)
        })
    }
}

/// The cluster as known to a proxy.
struct ProxyWatchCluster(Arc<ProxyContext>);

impl WatchCluster for ProxyWatchCluster {
    fn bound(&self, begins: bool) -> BoxFuture<'static, ReadBound> {
        let context = Arc::clone(&self.0);
        // The bound also tells whether the permissions are current that the new watches will be checked against (rule A1).
        let bound = match context.auth.is_off() {
            true => context.watch_starts.bound(begins),
            false => context.watch_starts.confirmed_bound(begins),
        };
        Box::pin(async move {
            let bound = bound.await;
            context.auth.wait_for_version(context.sequencer.auth_version()).await;
            bound
        })
    }

    fn max_seen_revision(&self) -> i64 {
        self.0.watch_starts.max_seen_revision().revision
    }

    fn header(&self, revision: i64) -> Option<ResponseHeader> {
        self.0.header(revision)
    }

    fn has_leader(&self) -> bool {
        self.0.heartbeater.status().leader() != 0
    }

    fn authorizer(
        &self,
        headers: &HeaderMap,
        common_name: Option<&CommonName>,
    ) -> BoxFuture<'static, Result<Option<WatchAuthorizer>, Status>> {
        let context = Arc::clone(&self.0);
        let metadata = MetadataMap::from_headers(headers.clone());
        let credentials = UserCredentials::new(&metadata, common_name);
        Box::pin(async move {
            context.auth.heard(RightsAge::Known, context.timeouts(&metadata)).await?;
            Ok(Some(WatchAuthorizer::new(Arc::clone(&context.auth), credentials)))
        })
    }

    fn may_watch(&self, is_backup: bool) -> BoxFuture<'static, Result<(), Status>> {
        let context = Arc::clone(&self.0);
        Box::pin(async move {
            match is_backup && !context.heartbeater.is_open() {
                true => context.must_be_filled().await,
                false => context.may_read(None).await,
            }
        })
    }

    fn closed(&self, is_backup: bool) -> BoxFuture<'static, Status> {
        let counts: fn(Closure) -> bool = if is_backup { Closure::is_filling } else { |_| true };
        Box::pin(self.0.heartbeater.closed(counts))
    }

    fn require_root(&self, request: tonic::Request<()>) -> BoxFuture<'static, Result<(), Status>> {
        let context = Arc::clone(&self.0);
        Box::pin(async move { context.require_root(&request).await.map(drop) })
    }

    fn find_leader(&self) -> BoxFuture<'static, bool> {
        let context = Arc::clone(&self.0);
        Box::pin(async move { context.heartbeater.has_leader().await })
    }
}
