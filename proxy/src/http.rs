//! The HTTP pages of the client port: /version, /health, /livez, /readyz, /metrics, /debug/vars.
//!
//! - `/health` reads a key like a client, linearizable unless `?serializable=true`. As in etcd, it fails while an alarm is raised, unless
//!   `?exclude=NOSPACE`.
//! - `/livez` only shows that this process responds. Restarting a proxy does not repair a store, so problems of a store must not make an
//!   orchestrator restart proxies.
//! - `/readyz` shows that this proxy can serve clients: all of its checks succeed.
//! - Both list their checks with `?verbose` and skip one with `?exclude=CHECK`. `/livez/CHECK` and `/readyz/CHECK` run only that check:
//!   `/livez/serializable_read` is what etcd's `/livez` does.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, RawQuery, Request, State};
use axum::http::header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use braid_common::budget::Overhead;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use bytes::Bytes;
use serde_json::json;
use tokio::time::Instant;
use tonic::Status;

use crate::capabilities::{CLUSTER_VERSION, ETCD_VERSION, STORAGE_VERSION};
use crate::context::{ProxyContext, alarms};
use crate::health_read;
use crate::metrics::member_metrics;
use crate::port::request_filter::is_grpc;
use crate::ready::HEALTH_KEY;
use checks::{LIVE, READY};

mod checks;

/// A server that has no room for any request for this long is not ready.
const ADMISSION_WAIT: Duration = Duration::from_secs(1);

/// Adds the HTTP pages to `router`, and handles all unknown paths.
pub fn add_to(router: Router, context: Arc<ProxyContext>) -> Router {
    let http = Router::new()
        .route("/version", any(version))
        .route("/health", any(health))
        .route("/livez", any(livez))
        .route("/livez/{check}", any(livez_check))
        .route("/readyz", any(readyz))
        .route("/readyz/{check}", any(readyz_check))
        .route_layer(from_fn(as_etcd))
        .route("/metrics", get(metrics))
        .route("/debug/vars", get(vars))
        .with_state(context);
    router.merge(http).fallback(not_found)
}

/// Like etcd, rejects methods that do not read, and sets the content type of plain text. Unlike etcd, also answers HEAD requests, for load
/// balancers.
async fn as_etcd(request: Request, next: Next) -> Response {
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    let is_check = ["/livez", "/readyz"].iter().any(|path| request.uri().path().starts_with(path));
    let mut answer = match reads {
        true => next.run(request).await,
        false => (StatusCode::METHOD_NOT_ALLOWED, [(ALLOW, "GET")], "Method Not Allowed\n").into_response(),
    };
    if is_check || !answer.status().is_success() {
        answer.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    }
    answer
}

async fn version() -> Response {
    // Formatted by hand to keep the order of the fields.
    let versions = format!(
        r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{CLUSTER_VERSION}.0","storage":"{STORAGE_VERSION}"}}"#
    );
    ([(CONTENT_TYPE, "application/json")], versions).into_response()
}

async fn health(State(context): State<Arc<ProxyContext>>, RawQuery(query): RawQuery) -> Response {
    let serializable = query_values(query.as_deref(), "serializable").any(|value| value == "true");
    let status = context.heartbeater.status();
    let is_excluded = |alarm: &str| query_values(query.as_deref(), "exclude").any(|name| name == alarm);
    let raised = alarms::raised(&status, context.config.member_id);
    let alarm = raised.iter().map(|alarm| alarm.alarm().as_str_name()).find(|alarm| !is_excluded(alarm));
    let reason = if let Some(alarm) = alarm {
        Some(format!("ALARM {alarm}"))
    } else if !serializable && status.leader() == 0 {
        Some("RAFT NO LEADER".to_owned())
    } else if !serializable && status.restoring {
        Some("RESTORING A BACKUP".to_owned())
    } else {
        read(&context, serializable).await.err().map(|status| format!("RANGE ERROR:{}", status.message()))
    };
    member_metrics::was_healthy(reason.is_none());
    // JSON with the content type of plain text, like etcd.
    match reason {
        None => json!({"health": "true", "reason": ""}).to_string().into_response(),
        Some(reason) => {
            let answer = json!({"health": "false", "reason": reason});
            (StatusCode::SERVICE_UNAVAILABLE, format!("{answer}\n")).into_response()
        }
    }
}

async fn livez(State(context): State<Arc<ProxyContext>>, RawQuery(query): RawQuery) -> Response {
    LIVE.all_but_well(&context, query.as_deref()).await
}

async fn livez_check(
    State(context): State<Arc<ProxyContext>>,
    Path(check): Path<String>,
    RawQuery(query): RawQuery,
) -> Response {
    LIVE.one(&context, &check, query.as_deref()).await
}

async fn readyz(State(context): State<Arc<ProxyContext>>, RawQuery(query): RawQuery) -> Response {
    READY.all(&context, query.as_deref()).await
}

async fn readyz_check(
    State(context): State<Arc<ProxyContext>>,
    Path(check): Path<String>,
    RawQuery(query): RawQuery,
) -> Response {
    READY.one(&context, &check, query.as_deref()).await
}

/// The variables that Go programs publish at this path, as far as braid has them.
async fn vars(State(context): State<Arc<ProxyContext>>) -> Response {
    let (status, myself) = (context.heartbeater.status(), context.config.member_id);
    let leader = status.leader();
    let vars = json!({
        "cmdline": context.config.command_line,
        "raft.status": {
            "id": format!("{myself:x}"),
            "lead": format!("{leader:x}"),
            "raftState": if leader == myself { "StateLeader" } else { "StateFollower" },
            "term": status.raft_term,
            "commit": status.raft_index,
            "applied": status.raft_index,
        },
    });
    ([(CONTENT_TYPE, "application/json; charset=utf-8")], vars.to_string()).into_response()
}

async fn metrics(State(context): State<Arc<ProxyContext>>) -> Response {
    metrics::gauge!("braid_proxy_queued").set(context.admission.waiting() as f64);
    metrics::gauge!("braid_proxy_queued_bytes").set(context.budget().overhead(Overhead::Message) as f64);
    let resting = context.in_flight.resting();
    metrics::gauge!("braid_proxy_in_flight").set((context.in_flight.count() + resting) as f64);
    metrics::gauge!("braid_proxy_resting").set(resting as f64);
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], (context.config.metrics)()).into_response()
}

/// Unknown services get a gRPC response, all other unknown paths an HTTP one.
async fn not_found(headers: HeaderMap) -> Response {
    match is_grpc(&headers) {
        true => Status::unimplemented("braid: no such service").into_http(),
        false => no_page(),
    }
}

fn no_page() -> Response {
    (StatusCode::NOT_FOUND, [(X_CONTENT_TYPE_OPTIONS, "nosniff")], "404 page not found\n").into_response()
}

/// Reads a key like a client.
async fn read(context: &ProxyContext, serializable: bool) -> Result<(), Status> {
    // Only readiness fails, because a restart would not help.
    if !serializable && !context.in_flight.admits_calls(Instant::now() + ADMISSION_WAIT).await {
        return Err(Status::resource_exhausted(
            "braid: the server has no memory for any request; see `braid admin health`",
        ));
    }
    let request = RangeRequest {
        key: Bytes::from_static(HEALTH_KEY),
        limit: 1,
        keys_only: true,
        serializable,
        ..Default::default()
    };
    Box::pin(health_read::read(context, request, context.own_timeouts())).await
}

/// The values of a parameter. They are simple words here, so percent-encoding is not supported.
fn query_values<'a>(query: Option<&'a str>, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = query.unwrap_or_default().split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.filter(move |(key, _)| *key == name).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_parameters() {
        let values = |query, name| query_values(query, name).collect::<Vec<_>>();
        assert_eq!(values(Some("exclude=a&verbose&exclude=b"), "exclude"), ["a", "b"]);
        assert_eq!(values(Some("exclude=a&verbose"), "verbose"), [""]);
        assert_eq!(values(None, "verbose"), [""; 0]);
    }
}
