//! braid's Inspect service on the client port, with which `braid admin` queries the proxy itself.

use std::sync::Arc;

use braid_control::pb::inspect_server::Inspect;
use braid_control::pb::{CancelRemovalRequest, CancelRemovalResponse, RegionCheckRequest, RegionCheckResponse};
use braid_proto::pb::change_members_request::Change;
use braid_store_client::deadline::Timeouts;
use tonic::{Request, Response, Status};

use crate::cluster::admin::admin_error;
use crate::cluster::hash_kv::HASHING_MAX;
use crate::cluster::members;
use crate::context::ProxyContext;
use crate::control_calls::ControlCalls as _;

pub struct InspectService {
    context: Arc<ProxyContext>,
}

impl InspectService {
    pub fn new(context: Arc<ProxyContext>) -> Self {
        Self { context }
    }
}

#[tonic::async_trait]
impl Inspect for InspectService {
    async fn region_check(
        &self,
        request: Request<RegionCheckRequest>,
    ) -> Result<Response<RegionCheckResponse>, Status> {
        self.context.require_admin(&request).await?;
        let timeouts = Timeouts::of(request.metadata(), HASHING_MAX);
        let region_id = request.into_inner().region_id;
        let compared = self.context.placement.compare_replicas(region_id, timeouts.deadline).await;
        Ok(Response::new(compared.map_err(admin_error)?.check.unwrap_or_default()))
    }

    async fn cancel_removal(
        &self,
        request: Request<CancelRemovalRequest>,
    ) -> Result<Response<CancelRemovalResponse>, Status> {
        let timeouts = self.context.require_admin(&request).await?;
        members::change(&self.context, Change::Keep(request.into_inner().member_id), timeouts).await?;
        Ok(Response::new(CancelRemovalResponse {}))
    }
}
