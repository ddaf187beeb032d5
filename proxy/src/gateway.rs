//! etcd's API as JSON over HTTP, `POST /v3/kv/range` and so on, and the admin API for the console.
//!
//! 1. [`crate::config::origin_policy`] has decided which hosts and web pages are served.
//! 2. The body is converted to the body of a gRPC call, which goes to the same service, with the same metrics and limits (`requests`).
//! 3. The responses are converted back to JSON: a single one as it is, those of a stream with one line each (`responses`).
//! 4. If the client requests it, both directions use the messages of a websocket (`websocket`).
//!
//! `braid_gateway` defines the JSON format of messages, and maps paths to methods.

use std::convert::Infallible;
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_gateway::{GatewayRoute, admin_route, error_text, http_status, route};
use braid_store_client::deadline::Timeouts;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, TE, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::Incoming;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::console;
use crate::port::dispatch::ClientService;
use requests::JsonRequestBody;
use responses::{GrpcResponses, JsonChunks, JsonLines};

mod requests;
mod responses;
pub mod websocket;

/// Prefix of all paths.
const PREFIX: &str = "/v3/";
/// Headers with this prefix are passed on as metadata of the call.
const METADATA: &str = "grpc-metadata-";
/// The header with the client's timeout, in gRPC's format: `5S`.
const TIMEOUT: &str = "grpc-timeout";
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
/// Extra time before the gateway gives up, so that a service that knows why it cannot answer in time can say so.
const SERVICE_FIRST: Duration = Duration::from_millis(100);
/// Maximum bytes of JSON for each byte that a gRPC message may have: base64 turns three bytes into four, and there are field names.
const TEXT_FACTOR: usize = 2;
/// The prefix of a gRPC message: a flag for compression, and its length.
const HEAD_BYTES: usize = 5;
/// Approximate size of the parts in which a response is written.
const PART_BYTES: usize = 64 << 10;

/// Updates a path of etcd 3.3 (`/v3beta/kv/range`) to its current name.
pub fn renew_path(uri: &mut Uri) {
    let Some(path) = uri.path().strip_prefix("/v3beta/").map(|path| format!("{PREFIX}{path}")) else { return };
    let path = uri.query().map_or(path.clone(), |query| format!("{path}?{query}"));
    if let Ok(renewed) = path.try_into() {
        *uri = renewed;
    }
}

/// Handles `request` by calling `client_service`. Messages of more than `receive_bytes_max` are rejected.
pub async fn handle(
    client_service: ClientService,
    request: Request<Incoming>,
    receive_bytes_max: usize,
    budget: MemoryBudget,
) -> Response<Body> {
    let path = request.uri().path();
    let admin = path.strip_prefix(console::API);
    let found = admin.map_or_else(|| path.strip_prefix(PREFIX).and_then(route), admin_route);
    let Some(route) = found else {
        return failed(&Status::not_found("Not Found"));
    };
    let text_max = receive_bytes_max.saturating_mul(TEXT_FACTOR);
    if admin.is_none() && websocket::is_wanted(request.headers()) {
        return websocket::open(client_service, route, request, text_max, budget);
    }
    if request.method() != Method::POST {
        return failed(&Status::unimplemented("Method Not Allowed"));
    }
    let (head, body) = request.into_parts();
    let requests = JsonRequestBody::new(body, route, text_max, budget.clone());
    let call = call(route, &head.headers, axum::body::Body::new(requests));
    let deadline = deadline(call.headers());
    let mut responses = GrpcResponses::new(client_service.grpc(call), deadline, budget.clone());
    let first = std::future::poll_fn(|context| responses.poll_next(context)).await;
    // A stream keeps no message for long.
    let kept_bytes = first.iter().flatten().filter(|_| !route.is_server_streaming).map(|message| message.len()).sum();
    let slot = responses.slot.take();
    let response = if route.is_server_streaming {
        stream_response(route, first, responses)
    } else {
        unary_response(route, first, budget)
    };
    response.map(|body| client_service.client().unsent.add(kept_bytes, false).holding(slot).attach(body, None))
}

/// The gRPC call for a request with these messages.
fn call(route: &'static GatewayRoute, headers: &HeaderMap, requests: axum::body::Body) -> Request<axum::body::Body> {
    let mut call = Request::new(requests);
    *call.method_mut() = Method::POST;
    *call.uri_mut() = Uri::from_static(route.method);
    *call.version_mut() = Version::HTTP_2;
    let to = call.headers_mut();
    for (name, value) in headers {
        let metadata = name.as_str().strip_prefix(METADATA).and_then(|name| HeaderName::try_from(name).ok());
        let same = (*name == AUTHORIZATION || name.as_str() == TIMEOUT).then(|| name.clone());
        if let Some(name) = metadata.or(same) {
            to.append(name, value.clone());
        }
    }
    to.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    to.insert(TE, HeaderValue::from_static("trailers"));
    call
}

/// When to give up a call. gRPC clients do that themselves.
fn deadline(headers: &HeaderMap) -> Option<Instant> {
    headers.contains_key(TIMEOUT).then(|| {
        let metadata = MetadataMap::from_headers(headers.clone());
        Timeouts::of(&metadata, TIMEOUT_MAX).deadline + SERVICE_FIRST
    })
}

/// The response of a unary call.
fn unary_response(
    route: &'static GatewayRoute,
    answer: Option<Result<Bytes, Status>>,
    budget: MemoryBudget,
) -> Response<Body> {
    let message = match answer {
        Some(Ok(message)) => message,
        Some(Err(status)) => return failed(&status),
        None => return failed(&Status::internal("braid: the call ended without a response")),
    };
    let mut text = JsonChunks::new(route, Ok(message), budget);
    let first = text.next().unwrap_or_default();
    if text.is_over() {
        return json(StatusCode::OK, text_body(first));
    }
    let parts = futures::stream::iter([first].into_iter().chain(text).map(Ok::<_, Infallible>));
    json(StatusCode::OK, Body::new(axum::body::Body::from_stream(parts)))
}

/// The responses of a stream, of which the first is known. If a stream fails immediately, the HTTP status shows it.
fn stream_response(
    route: &'static GatewayRoute,
    first: Option<Result<Bytes, Status>>,
    responses: GrpcResponses,
) -> Response<Body> {
    let status = match &first {
        Some(Err(status)) => status_of(status),
        _ => StatusCode::OK,
    };
    json(status, Body::new(JsonLines::new(route, first, responses)))
}

/// An error as JSON.
pub fn failed(status: &Status) -> Response<Body> {
    let mut response = json(status_of(status), text_body(error_text(status.code() as i32, status.message())));
    if status.code() == Code::Unauthenticated
        && let Ok(why) = HeaderValue::try_from(status.message())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, why);
    }
    response
}

fn status_of(status: &Status) -> StatusCode {
    StatusCode::from_u16(http_status(status.code() as i32)).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

fn json(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn text_body(text: impl Into<Bytes>) -> Body {
    Body::new(axum::body::Body::from(text.into()))
}
