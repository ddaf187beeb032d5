//! gRPC's health service, by which clients and load balancers choose an endpoint.
//!
//! A proxy is `NOT_SERVING` while it rejects every client: its cluster is closed, or it lacks users and roles. As in etcd, a lost quorum does
//! not count, because serializable reads still work.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_store_client::deadline::Timeouts;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::context::ProxyContext;

/// How long a check waits for a proxy that has just started.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// The time between two checks for a `Watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

pub struct HealthService {
    pub context: Arc<ProxyContext>,
    /// Ends the watches, so that their clients choose another endpoint, and do not delay a shutdown.
    pub stopped: watch::Receiver<bool>,
}

/// Only the whole server, whose service name is empty, has a status.
async fn status_of(context: &ProxyContext, service: &str) -> ServingStatus {
    if !service.is_empty() {
        return ServingStatus::ServiceUnknown;
    }
    let timeouts = Timeouts::within(plus_round_trips(CHECK_TIMEOUT));
    let has_users = context.auth.must_be_loaded(timeouts).await.is_ok();
    // A closed cluster is not asked again, because each client may have a watch.
    let status = context.heartbeater.wait_for_status(timeouts.deadline).await;
    match has_users && status.is_ok_and(|status| status.closure.is_none()) {
        true => ServingStatus::Serving,
        false => ServingStatus::NotServing,
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        match status_of(&self.context, &request.into_inner().service).await {
            ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let state = (Arc::clone(&self.context), request.into_inner().service, None);
        let changes = stream::unfold(state, |(context, service, sent)| async move {
            loop {
                let status = Box::pin(status_of(&context, &service)).await;
                if sent != Some(status) {
                    let response = HealthCheckResponse { status: status.into() };
                    return Some((Ok(response), (context, service, Some(status))));
                }
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        });
        let mut stopped = self.stopped.clone();
        let stop = async move { _ = stopped.wait_for(|stopped| *stopped).await };
        Ok(Response::new(changes.take_until(stop).boxed()))
    }
}
