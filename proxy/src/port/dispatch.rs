//! Every request on the client port passes through here: limits on requests in progress, routing to its service, metrics.
//!
//! KV and Lease calls, which are nearly all, go directly to their service; all others go through one router. If a message is too large to
//! be received, the error has gRPC's usual code and text, which differ from tonic's.
//!
//! Before that, the [`request_filter`] rejects calls that a web page could make. Requests other than gRPC go through
//! [`crate::config::origin_policy`]; calls in JSON come back here as gRPC ([`gateway`]).

use std::borrow::Cow;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use braid_common::budget::{self, MemoryBudget};
use braid_control::audit::{AuditRecord, RemoteCaller, has_file};
use braid_proto::etcd::etcdserverpb::lease_server::LeaseServer;
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use braid_proto::pb::ClientBound;
use braid_proto::{error, limits_reached};
use braid_store_client::deadline::timeout_of;
use braid_tls::CommonName;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Version};
use hyper::body::{Frame, Incoming, SizeHint};
use metrics::Counter;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::BoxError;

use crate::admission::{BACKLOG_SHARE, BURST, CallClass, PERIOD};
use crate::admit::CallOrigin;
use crate::admit::user_limits::SendingSlot;
use crate::audit;
use crate::config::origin_policy::allow;
use crate::console;
use crate::context::ProxyContext;
use crate::gateway;
use crate::in_flight::connections::ConnectionLimit;
use crate::in_flight::{ClientInFlight, ClientPermit};
use crate::kv::{self, KvService, large_response, unary_fast_path};
use crate::lease::LeaseService;
use crate::metrics::call_metrics::{self, CallMetrics};
use crate::metrics::message_counter::MessageCounter;
use crate::paths::{self, BrowserAccess, PortKind};
use crate::port::poll_budget::PollBudget;
use crate::port::request_filter::{self, is_from_browser, is_grpc};
use crate::port::serve::keepalive::Keepalive;
use crate::port::{load_shed, memory_charge};
use crate::request_recorder::{CallRecording, ClientLoadRecorder};

/// Metadata of requests that must fail if there is no leader.
static WANTS_LEADER: HeaderName = HeaderName::from_static("hasleader");
/// Path prefix of the KV service, which is called directly.
const KV: &str = "/etcdserverpb.KV/";
/// Path prefix of the Lease service, which is also called directly.
const LEASE: &str = "/etcdserverpb.Lease/";

/// The client port's service. Cheap to clone.
#[derive(Clone)]
pub struct ClientService {
    services: Arc<Services>,
    call_metrics: Arc<CallMetrics>,
    /// See [`super::connection_executor`].
    turns: Arc<Semaphore>,
    /// The client's requests in progress. This and all further fields are about one connection.
    client: Arc<ClientInFlight>,
    /// The client's address and the name in its certificate, for audit records.
    remote: RemoteCaller,
    /// `None` if calls are not recorded.
    meter: Option<Arc<ClientLoadRecorder>>,
    /// The user named in the client's certificate, if that is used for authentication.
    caller: Option<CommonName>,
    /// Whether the connection has TLS.
    is_secure: bool,
    /// Whether the connection is closed if it opens a stream or waits for a lock.
    is_only_for_short_calls: bool,
    budget: PollBudget,
    /// What follows HTTP on the connection.
    next: UpgradeSlot,
}

/// What all connections share, including the services that calls go to.
struct Services {
    kv: Arc<KvService>,
    lease: LeaseServer<LeaseService>,
    rest: Router,
    context: Arc<ProxyContext>,
    connections: Arc<ConnectionLimit>,
    keepalive: Arc<Keepalive>,
}

/// What to do with a connection after HTTP has ended on it: serve a websocket.
#[derive(Clone, Default)]
pub struct UpgradeSlot(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl UpgradeSlot {
    /// Runs the work in the slot, if there is any.
    pub async fn run(self) {
        let work = self.0.lock().take();
        if let Some(work) = work {
            work.await;
        }
    }
}

type PendingResponse = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl ClientService {
    /// Sends KV calls to `kv`, Lease calls to `lease`, and everything else to `rest`, within the limits.
    pub fn new(kv: Arc<KvService>, lease: LeaseServer<LeaseService>, rest: Router, context: Arc<ProxyContext>) -> Self {
        let client = ClientInFlight::new(&context.config, &context.in_flight, String::new());
        let call_metrics = Arc::new(CallMetrics::new().with_series(context.config.record_requests));
        let turns = Arc::new(Semaphore::new(Handle::current().metrics().num_workers()));
        let (connections, keepalive) =
            (ConnectionLimit::new(context.budget().clone()), Keepalive::new(context.config.connections));
        let services = Arc::new(Services { kv, lease, rest, context, connections, keepalive });
        let (budget, next) = Default::default();
        Self {
            services,
            call_metrics,
            turns,
            client,
            remote: RemoteCaller::default(),
            meter: None,
            caller: None,
            is_secure: false,
            is_only_for_short_calls: false,
            budget,
            next,
        }
    }

    /// The turns of busy connections.
    pub fn turns(&self) -> Arc<Semaphore> {
        Arc::clone(&self.turns)
    }

    /// The client of this connection.
    pub(crate) fn client(&self) -> Arc<ClientInFlight> {
        Arc::clone(&self.client)
    }

    /// The metrics of the calls of all connections.
    pub fn call_metrics(&self) -> Arc<CallMetrics> {
        Arc::clone(&self.call_metrics)
    }

    /// The limit of the proxy's connections.
    pub(super) fn connections(&self) -> &Arc<ConnectionLimit> {
        &self.services.connections
    }

    /// The TCP keepalive of the proxy's connections.
    pub(super) fn keepalive(&self) -> &Arc<Keepalive> {
        &self.services.keepalive
    }

    /// The memory budget of the process.
    pub(super) fn memory(&self) -> &MemoryBudget {
        self.services.context.budget()
    }

    /// A copy for a new connection from `from`.
    pub fn for_client(&self, from: String) -> Self {
        let meter = self.services.context.requests.meter(&from);
        Self {
            remote: RemoteCaller { address: from.as_str().into(), ..RemoteCaller::default() },
            client: ClientInFlight::new(&self.services.context.config, &self.services.context.in_flight, from),
            meter,
            ..self.clone()
        }
    }

    /// A copy for a connection with TLS. `caller` is the name in the client's certificate, which is only audited unless certificates
    /// identify users.
    pub fn with_tls_caller(mut self, caller: Option<CommonName>) -> Self {
        self.remote.user = caller.as_ref().map(|name| Arc::clone(&name.0));
        let caller = caller.filter(|_| self.services.context.config.auth.by_certificate);
        Self { caller, is_secure: true, ..self }
    }

    /// A copy for a connection that, if `is_only_for_short_calls`, is closed when it opens a stream or waits for a lock.
    pub(super) fn only_for_short_calls(self, is_only_for_short_calls: bool) -> Self {
        Self { is_only_for_short_calls, ..self }
    }

    /// A copy for a connection that reads within `budget`, and continues with `next`.
    pub(super) fn for_connection(self, budget: &PollBudget, next: UpgradeSlot) -> Self {
        Self { budget: budget.clone(), next, ..self }
    }

    /// Runs `work` after HTTP has ended on the connection.
    pub fn continue_after_http<W: Future<Output = ()> + Send + 'static>(mut self, work: impl FnOnce(Self) -> W) {
        // Avoids a reference cycle.
        let next = std::mem::take(&mut self.next);
        *next.0.lock() = Some(Box::pin(work(self)));
    }

    /// A copy for a request that must not have the rights of the user in the certificate.
    pub fn without_caller(self) -> Self {
        Self { caller: None, ..self }
    }

    pub fn grpc<B>(&self, mut request: Request<B>) -> ClientServiceFuture
    where
        B: hyper::body::Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<BoxError> + Send + 'static,
    {
        let (context, counted) =
            (&self.services.context, self.call_metrics.start(request.uri().path(), request.headers()));
        let permit = match counted.is_mostly_idle() {
            true if self.is_only_for_short_calls => {
                let from = &self.client.unsent.from;
                tracing::warn!(from, "closed a connection beyond the connection limit, because it opened a stream");
                self.client.unsent.close();
                Err(limits_reached::too_many(ClientBound::Connections))
            }
            true => self.client.begin_stream(),
            false => self.client.begin_call(|| context.lacks_leader()),
        };
        let permit = match permit {
            Ok(permit) => permit,
            Err(status) => {
                self.note_rejected(&counted, status.message());
                return ClientServiceFuture::rejecting(counted, request, status.into_http());
            }
        };
        if let Some(caller) = &self.caller {
            request.extensions_mut().insert(caller.clone());
        }
        if counted.is_mostly_idle() {
            request.extensions_mut().insert(self.client());
        }
        let origin = counted.is_queued().then(|| CallOrigin {
            client: Arc::clone(&self.client),
            backlog: self.budget.backlog(),
            response: None,
            user_slot: None,
        });
        let is_console = request.headers().contains_key(&console::MARKER);
        let record = (has_file() || !counted.is_queued())
            .then(|| self.begin_audit(&counted, request.uri().path(), request.headers()));
        let answer = self.services.call(request, counted.received(), !counted.streams());
        let recording = CallRecording::begin(self.meter.as_ref(), &counted, is_console);
        let call = Some(DispatchedCall { counted, permit: Some(permit), slow: context.config.slow_call });
        ClientServiceFuture { call, recording, record, origin, response: answer }
    }

    fn begin_audit(&self, call: &call_metrics::MeasuredCall, path: &str, headers: &HeaderMap) -> Box<AuditRecord> {
        // Metrics do not name every method.
        let method = match call.name().1 {
            name if path.ends_with(name) => Cow::Borrowed(name),
            _ => Cow::Owned(path.rsplit('/').next().unwrap_or_default().to_owned()),
        };
        // Long-lived streams identify their user only after the response has begun.
        let user = (has_file() && call.is_mostly_idle())
            .then(|| self.services.context.auth.known_user(headers, self.caller.as_ref()));
        let user = user.flatten().or_else(|| self.remote.user.clone());
        Box::new(AuditRecord::new("client", method, RemoteCaller { user, ..self.remote.clone() }))
    }

    fn note_rejected(&self, call: &call_metrics::MeasuredCall, message: &str) {
        if let Some(meter) = &self.meter {
            meter.add_rejected(call, message);
        }
    }

    /// Handles requests over HTTP/1, and those that are not gRPC calls.
    async fn http(self, mut request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        let config = &self.services.context.config;
        if !self.is_secure
            && let Some(refusal) = config.origin_policy.rejection(&request)
        {
            return Ok(refusal);
        }
        gateway::renew_path(request.uri_mut());
        // Without a row, only OPTIONS gets this far.
        let pages = paths::find(PortKind::Clients, request.uri().path()).map_or(BrowserAccess::Read, |row| row.pages);
        if let Some(why) = config.origin_policy.rejects_page(pages, &request) {
            return Ok(gateway::failed(&Status::permission_denied(why)));
        }
        let reader = config.origin_policy.allowed_origin(pages, request.headers());
        let is_json = config.origin_policy.gateway && matches!(pages, BrowserAccess::Own | BrowserAccess::Allowed);
        let (receive_bytes_max, budget) = (config.receive_bytes_max(), self.services.context.budget().clone());
        // Browsers present the client's certificate for any page that sends a request. So such requests need a token.
        let client_service = if is_from_browser(request.headers()) { self.without_caller() } else { self };
        let mut answer = if request.method() == Method::OPTIONS {
            Response::new(Body::empty())
        } else if is_grpc(request.headers()) {
            client_service.grpc(request).await?
        } else if is_json {
            gateway::handle(client_service, request, receive_bytes_max, budget).await
        } else {
            client_service.services.dispatch(request).await?
        };
        allow(reader, answer.headers_mut());
        Ok(answer)
    }
}

impl Services {
    /// Begins a gRPC call. If the client's messages are a stream, `received` counts them.
    fn call<B>(&self, request: Request<B>, received: Option<Counter>, is_unary: bool) -> PendingResponse
    where
        B: hyper::body::Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<BoxError> + Send + 'static,
    {
        let wants_leader = is_unary && request.headers().get(&WANTS_LEADER).is_some_and(|it| it == "true");
        let answer = match received {
            Some(counter) => {
                let counted = |body| axum::body::Body::new(MessageCounter::new(body, counter));
                self.dispatch(request.map(counted))
            }
            None => self.dispatch(request),
        };
        if !wants_leader || self.context.heartbeater.status().leader() != 0 {
            return answer;
        }
        // Without a leader of placement there are no revision numbers.
        let context = Arc::clone(&self.context);
        Box::pin(async move {
            match context.heartbeater.has_leader().await {
                true => answer.await,
                false => Ok(Status::from(error::NO_LEADER).into_http()),
            }
        })
    }

    /// Passes a request on. Except for the most frequent calls, its body is boxed, because services are compiled for each type of body.
    fn dispatch<B>(&self, request: Request<B>) -> PendingResponse
    where
        B: hyper::body::Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<BoxError> + Send + 'static,
    {
        if let Some(method) = request.uri().path().strip_prefix(KV) {
            let (kv, bytes_max) = (Arc::clone(&self.kv), self.context.config.receive_bytes_max());
            return match method {
                "Range" => in_place(|| unary_fast_path::handle::<RangeRequest, B>(kv, request, bytes_max)),
                "Put" => in_place(|| unary_fast_path::handle::<PutRequest, B>(kv, request, bytes_max)),
                "Txn" => in_place(|| unary_fast_path::handle::<TxnRequest, B>(kv, request, bytes_max)),
                "DeleteRange" => in_place(|| unary_fast_path::handle::<DeleteRangeRequest, B>(kv, request, bytes_max)),
                _ => memory_charge::call(kv::server(kv, bytes_max), request, &self.context),
            };
        }
        if request.uri().path().starts_with(LEASE) {
            return memory_charge::call(self.lease.clone(), request, &self.context);
        }
        memory_charge::call(self.rest.clone(), request, &self.context)
    }
}

/// Like `Box::pin`, but allocates first, so that the future's kilobytes are not copied from the stack.
fn in_place<F: Future>(future: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), future()))
}

impl load_shed::ShedPolicy for ClientService {
    fn is_under_pressure(&self) -> bool {
        let is_flood = self.client.score().is_flood(Instant::now());
        is_flood && self.services.context.is_overloaded()
    }

    fn rejects(&self, path: &str, headers: &HeaderMap) -> bool {
        if !self.call_metrics.is_queued(path) {
            return false;
        }
        let (context, now, is_range) = (&self.services.context, Instant::now(), path.strip_prefix(KV) == Some("Range"));
        let (flow, mut score) = (context.flow(&self.client, headers, self.caller.as_ref()), self.client.score());
        let allowed = timeout_of(headers).unwrap_or(Duration::MAX).min(context.config.request_timeout);
        let is_old = self.budget.behind_since().is_some_and(|since| now - since > allowed / BACKLOG_SHARE);
        let room = || {
            context.admission.room(flow, score.stretch(now), if is_range { CallClass::Get } else { CallClass::Write })
        };
        if !is_old && self.budget.count_call((flow, is_range), room) {
            return false;
        }
        score.note_shed(now);
        limits_reached::record_rejection(ClientBound::Time);
        let counted = self.call_metrics.start(path, headers);
        self.note_rejected(&counted, error::TOO_MANY_REQUESTS.message);
        counted.end(Code::ResourceExhausted);
        true
    }

    fn may_rest(&self) -> bool {
        let is_queueing = || self.client.requests() > BURST && self.services.context.admission.waiting() > BURST;
        self.budget.behind_since().is_none() && (self.is_under_pressure() || is_queueing())
    }

    fn note_dropped(&self, bytes: usize) {
        self.budget.note_dropped(bytes);
    }
}

impl hyper::service::Service<Request<Incoming>> for ClientService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ClientServiceFuture;

    fn call(&self, request: Request<Incoming>) -> ClientServiceFuture {
        if request.uri().path() == load_shed::STAND_IN {
            let answer = Status::from(error::TOO_MANY_REQUESTS).into_http();
            return ClientServiceFuture::plain(None, Box::pin(std::future::ready(Ok(answer))));
        }
        if let Some(refusal) = request_filter::rejection(PortKind::Clients, &request) {
            let to_console =
                console::redirect_from_root(&request).filter(|_| self.services.context.config.origin_policy.gateway);
            let answer = to_console.map_or(refusal, |redirect| redirect.map(Body::new));
            return ClientServiceFuture::plain(None, Box::pin(std::future::ready(Ok(answer))));
        }
        // Without TLS, the host of every request over HTTP/1 is checked.
        match is_grpc(request.headers()) && request.version() == Version::HTTP_2 {
            true => self.grpc(request),
            false => ClientServiceFuture::plain(None, Box::pin(self.clone().http(request))),
        }
    }
}

/// A response of the client port.
pub struct ClientServiceFuture {
    /// `None` for plain HTTP.
    call: Option<DispatchedCall>,
    recording: CallRecording,
    /// For the audit log.
    record: Option<Box<AuditRecord>>,
    origin: Option<CallOrigin>,
    response: PendingResponse,
}

struct DispatchedCall {
    counted: call_metrics::MeasuredCall,
    /// Kept until the response begins or, for a stream, until that ends. `None` if the call was rejected.
    permit: Option<ClientPermit>,
    /// Calls that take longer are logged. The time of streaming the responses does not count.
    slow: Option<Duration>,
}

impl ClientServiceFuture {
    /// A response that is not recorded.
    fn plain(call: Option<DispatchedCall>, answer: PendingResponse) -> Self {
        Self { call, recording: CallRecording::default(), record: None, origin: None, response: answer }
    }

    /// Rejects `request` with `response`.
    fn rejecting<B>(counted: call_metrics::MeasuredCall, request: Request<B>, response: Response<Body>) -> Self
    where
        B: hyper::body::Body + Unpin + Send + 'static,
    {
        let message = counted.received().is_none().then(|| request.into_body());
        let answer = async move {
            if let Some(message) = message {
                discard(message).await;
            }
            Ok(response)
        };
        Self::plain(Some(DispatchedCall { counted, permit: None, slow: None }), Box::pin(answer))
    }
}

/// Drops the message of a call that is rejected. If it arrived after the call has ended, it would be an error of the client, and the
/// connection is closed after [many of those](super::serve::STRAY_FRAMES_MAX).
async fn discard(mut body: impl hyper::body::Body + Unpin) {
    let mut end = std::future::poll_fn(|context| {
        while let Some(Ok(_)) = ready!(Pin::new(&mut body).poll_frame(context)) {}
        Poll::Ready(())
    });
    if futures::poll!(&mut end).is_pending() {
        _ = tokio::time::timeout(PERIOD, end).await;
    }
}

impl Future for ClientServiceFuture {
    type Output = Result<Response<Body>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { recording, record, origin, response: answer, .. } = &mut *self;
        let poll = || audit::enter(record, || answer.as_mut().poll(context));
        let mut answer = large_response::written(ready!(recording.enter(|| CallOrigin::enter(origin, poll)))?);
        let Some(DispatchedCall { counted, permit, slow }) = self.call.take() else {
            return Poll::Ready(Ok(answer));
        };
        let unsent = self.origin.as_mut().and_then(|origin| origin.response.take());
        let unsent = unsent.or_else(|| Some(permit.as_ref()?.client().unsent.add(0, false)));
        let slot = self.origin.as_mut().and_then(|origin| origin.user_slot.take()).map(|slot| SendingSlot::new(*slot));
        if let Some(slot) = &slot {
            // For the gateway, which sends a response of its own.
            answer.extensions_mut().insert(slot.clone());
        }
        make_retryable(&counted, answer.headers_mut());
        if let Some(limit) = slow.filter(|_| !counted.streams()) {
            log_if_slow(counted.name(), counted.took(), limit);
        }
        let code = end(answer.headers_mut());
        let status = code.and_then(|_| Status::from_header_map(answer.headers()));
        self.recording.end(&counted, code.unwrap_or(Code::Ok), status.as_ref().map_or("", Status::message));
        if let Some(record) = self.record.take() {
            answer = audit::end(record, answer, counted.streams());
        }
        match code {
            Some(code) => counted.end(code),
            None if counted.streams() => {
                let sent = counted.sent();
                answer = answer.map(|body| {
                    let body = MessageCounter::new(body, sent);
                    Body::new(CountedStreamBody {
                        body,
                        counted: Some(counted),
                        origin: self.origin.take(),
                        _permit: permit,
                    })
                });
            }
            // A unary call that has begun its response has succeeded.
            None => counted.end(Code::Ok),
        }
        if let Some(unsent) = unsent {
            let queue = answer.extensions_mut().remove();
            answer = answer.map(|body| unsent.holding(slot).attach(body, queue));
        }
        Poll::Ready(Ok(answer))
    }
}

impl Drop for ClientServiceFuture {
    /// Records a call that its client has given up. These are often the slowest.
    fn drop(&mut self) {
        let Self { call: Some(call), recording, response: answer, .. } = self else { return };
        // Dropping the work ends its waits.
        recording.enter(|| *answer = Box::pin(std::future::pending()));
        recording.end(&call.counted, Code::Cancelled, "");
    }
}

/// A stream of responses, counted when it ends. If it is dropped before, the client has cancelled it.
struct CountedStreamBody {
    body: MessageCounter<Body>,
    counted: Option<call_metrics::MeasuredCall>,
    /// `None` for watches and keep-alives, which limit their own backlog.
    origin: Option<CallOrigin>,
    _permit: Option<ClientPermit>,
}

impl hyper::body::Body for CountedStreamBody {
    type Data = <Body as hyper::body::Body>::Data;
    type Error = <Body as hyper::body::Body>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let mut frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let (Some(Ok(frame)), Some(call)) = (&mut frame, &self.counted)
            && let Some(trailers) = frame.trailers_mut()
        {
            make_retryable(call, trailers);
            end(trailers);
        }
        let code = match &frame {
            Some(Ok(frame)) => frame.trailers_ref().map(|trailers| code_of(trailers).unwrap_or(Code::Unknown)),
            Some(Err(_)) | None => Some(Code::Unknown),
        };
        if let Some((code, counted)) = code.and_then(|code| Some((code, self.counted.take()?))) {
            counted.end(code);
        }
        let Some(origin) = &self.origin else { return Poll::Ready(frame) };
        Poll::Ready(frame).map_ok(|frame| frame.map_data(|chunk| origin.client.unsent.count(chunk)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Changes the code of a long-lived stream that ends because of load to UNAVAILABLE. Clients take RESOURCE_EXHAUSTED as final.
fn make_retryable(call: &call_metrics::MeasuredCall, headers: &mut HeaderMap) {
    let is_load =
        |status: Status| status.message() == error::TOO_MANY_REQUESTS.message || budget::is_rejection(&status);
    if call.is_mostly_idle() && call.streams() && Status::from_header_map(headers).is_some_and(is_load) {
        headers.insert(Status::GRPC_STATUS, (Code::Unavailable as i32).into());
    }
}

fn log_if_slow((service, method): (&str, &str), took: Duration, limit: Duration) {
    if took > limit {
        tracing::warn!(service, method, ?took, ?limit, "slow request");
    }
}

fn code_of(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

/// The code of a call that ends without a response; `None` if a response begins. If a message was too large, changes the error to gRPC's
/// usual text.
fn end(headers: &mut HeaderMap) -> Option<Code> {
    let code = code_of(headers)?;
    if code != Code::OutOfRange {
        return Some(code);
    }
    let Some(status) = Status::from_header_map(headers) else { return Some(code) };
    let Some((found, limit)) = too_large(status.message()) else { return Some(code) };
    let status = Status::resource_exhausted(format!("grpc: received message larger than max ({found} vs. {limit})"));
    headers.remove(Status::GRPC_MESSAGE);
    let written = status.add_header(headers);
    debug_assert!(written.is_ok(), "a text of plain characters");
    headers.insert(Status::GRPC_STATUS, HeaderValue::from_static("8"));
    Some(Code::ResourceExhausted)
}

/// Extracts size and limit from tonic's message about a message that is too large.
fn too_large(message: &str) -> Option<(&str, &str)> {
    let numbers = message.strip_prefix("Error, decoded message length too large: found ")?.strip_suffix(" bytes")?;
    numbers.split_once(" bytes, the limit is: ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_too_large_is_told_in_grpcs_words() {
        let text = "Error, decoded message length too large: found 300 bytes, the limit is: 200 bytes";
        let mut response = Status::out_of_range(text).into_http::<Body>();
        assert_eq!(end(response.headers_mut()), Some(Code::ResourceExhausted));
        let status = Status::from_header_map(response.headers()).expect("a status");
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert_eq!(status.message(), "grpc: received message larger than max (300 vs. 200)");
    }

    #[test]
    fn other_errors_stay_as_they_are() {
        let mut response = Status::from(error::COMPACTED).into_http::<Body>();
        assert_eq!(end(response.headers_mut()), Some(Code::OutOfRange));
        let status = Status::from_header_map(response.headers()).expect("a status");
        assert_eq!(status.message(), error::COMPACTED.message);
        assert_eq!(end(&mut HeaderMap::new()), None);
    }
}
