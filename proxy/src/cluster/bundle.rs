//! braid's Bundle service on the client port: describes this process to root, or asks another one of the cluster for its description.
//!
//! It is needed most when placement has no leader. So it goes by the rights and the processes that this proxy last heard of.

use std::sync::Arc;
use std::time::Duration;

use braid_common::pool::PoolPeer;
use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::bundle_client::BundleClient;
use braid_control::pb::bundle_server::Bundle;
use braid_control::pb::{
    DescribeRequest, DescribeResponse, HealthRequest, HealthResponse, KnownProcess, StoreListRequest, StoreState,
};
use braid_placement_client::CLUSTER_KEY;
use braid_proto::address::host_port;
use braid_proto::frozen_text::USERS_UNKNOWN;
use braid_store_client::deadline::Timeouts;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use crate::auth::RightsAge;
use crate::context::ProxyContext;
use crate::control_calls::ControlCalls as _;

/// The longest wait for another process. The caller's timeout is usually shorter.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

pub struct BundleService {
    context: Arc<ProxyContext>,
}

impl BundleService {
    pub fn new(context: Arc<ProxyContext>) -> Self {
        Self { context }
    }

    async fn require_root(&self, request: &Request<DescribeRequest>, timeouts: Timeouts) -> Result<(), Status> {
        let auth = &self.context.auth;
        auth.wait_until_loaded().await?;
        // Without a leader, a login yields only a limited token. That age also admits everyone while the users are unknown.
        let caller = self.context.caller(request, RightsAge::Any, timeouts).await?;
        if caller.is_anybody() && !auth.is_off() {
            return Err(Status::unavailable(USERS_UNKNOWN));
        }
        caller.require_root()
    }

    /// All processes, some of them several times. `listed`: the stores, if placement's leader has answered.
    fn known(&self, listed: Option<Vec<StoreState>>) -> Vec<KnownProcess> {
        let at = |name: String, peer_addr: String| KnownProcess { name, peer_addr, ..KnownProcess::default() };
        let mut known = Vec::new();
        for member in self.context.heartbeater.status().members.clone() {
            let peer = member.peer_urls.first().and_then(|url| host_port(url).ok());
            known.push(KnownProcess {
                name: member.name,
                peer_addr: peer.map(|(_, address)| address).unwrap_or_default(),
                member_id: member.member_id,
                client_urls: member.client_urls,
            });
        }
        let regions = &self.context.regions;
        match listed {
            Some(listed) => {
                let there = listed.into_iter().filter(|state| state.state != "removed");
                for (name, store) in there.filter_map(|state| Some((state.name, state.store?))) {
                    regions.learn_stores(std::slice::from_ref(&store));
                    known.push(at(name, store.peer_addr));
                }
            }
            None => known.extend(regions.addresses().into_iter().map(|(id, addr)| at(id.to_string(), addr))),
        }
        known.extend(self.context.placement.endpoints().into_iter().map(|address| at(String::new(), address)));
        known
    }

    async fn describe_own(&self, request: &DescribeRequest, timeouts: Timeouts) -> DescribeResponse {
        let ProxyContext { config, placement, .. } = &*self.context;
        let mut own = DescribeResponse { member_id: config.member_id, ..(config.describe)(request.log_bytes_max) };
        if request.with_cluster {
            // Without a leader this time runs out, and the response must still arrive.
            let deadline = Instant::now() + timeouts.deadline.saturating_duration_since(Instant::now()) * 4 / 5;
            let stores = Box::pin(placement.store_list(StoreListRequest {}, deadline));
            let health = Box::pin(placement.health(HealthRequest {}, deadline));
            let (stores, health, by_any) = tokio::join!(stores, health, self.health_by_any_member(deadline));
            own.known = self.known(stores.ok().map(|response| response.stores));
            own.health = health.ok().or(by_any);
        }
        own
    }

    /// Asks all members at once. Without a leader, placement's client can spend all its time on one that hangs.
    async fn health_by_any_member(&self, deadline: Instant) -> Option<HealthResponse> {
        let mut asked = JoinSet::new();
        for address in self.context.placement.endpoints() {
            let request = self.with_cluster_id(HealthRequest {});
            asked.spawn(async move {
                let mut client = AdminClient::new(PoolPeer::at(&address).link());
                let response = Box::pin(client.health(request)).await.ok()?.into_inner();
                // A member that knows a leader only names it.
                (!response.members.is_empty()).then_some(response)
            });
        }
        loop {
            if let Ok(Some(health)) = timeout_at(deadline, asked.join_next()).await.ok()?? {
                return Some(health);
            }
        }
    }

    /// A request that processes of other clusters reject.
    fn with_cluster_id<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let cluster = self.context.config.cluster_id.to_string().parse().expect("an id is ASCII");
        request.metadata_mut().insert(CLUSTER_KEY, cluster);
        request
    }

    async fn describe_other(&self, request: &DescribeRequest, timeouts: Timeouts) -> Result<DescribeResponse, Status> {
        let address = &request.peer_addr;
        // Callers must not make this process dial whatever they like.
        if self.known(None).iter().all(|known| known.peer_addr != *address) {
            return Err(Status::not_found("braid: no known process has that address"));
        }
        let ask = self.with_cluster_id(DescribeRequest { log_bytes_max: request.log_bytes_max, ..Default::default() });
        let mut client = BundleClient::new(PoolPeer::at(address).link());
        let response = timeout_at(timeouts.deadline, Box::pin(client.describe(ask))).await;
        response
            .map_err(|_| Status::deadline_exceeded("braid: the process does not respond"))?
            .map(Response::into_inner)
    }
}

#[tonic::async_trait]
impl Bundle for BundleService {
    async fn describe(&self, request: Request<DescribeRequest>) -> Result<Response<DescribeResponse>, Status> {
        self.require_root(&request, self.context.timeouts(request.metadata())).await?;
        let (timeouts, request) = (Timeouts::of(request.metadata(), TIMEOUT_MAX), request.get_ref());
        match request.peer_addr.is_empty() {
            true => Ok(Response::new(self.describe_own(request, timeouts).await)),
            false => self.describe_other(request, timeouts).await.map(Response::new),
        }
    }
}
