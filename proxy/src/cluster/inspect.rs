//! braid's Inspect service on the client port, with which `braid admin` queries the proxy itself.

use std::sync::Arc;

use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::inspect_server::Inspect;
use braid_proto::pb::{CancelRemovalRequest, CancelRemovalResponse, RegionCheckRequest, RegionCheckResponse};
use braid_store_client::deadline::Patience;
use tonic::{Code, Request, Response, Status};

use crate::cluster::admin::refusal;
use crate::cluster::hash_kv::HASHING_MAX;
use crate::cluster::members;
use crate::shared::Shared;

/// The Inspect service of one proxy.
pub struct InspectService {
    shared: Arc<Shared>,
}

impl InspectService {
    /// Creates the service.
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }
}

#[tonic::async_trait]
impl Inspect for InspectService {
    async fn region_check(
        &self,
        request: Request<RegionCheckRequest>,
    ) -> Result<Response<RegionCheckResponse>, Status> {
        self.shared.administrator(&request).await?;
        let patience = Patience::of(request.metadata(), HASHING_MAX);
        let answer = self.shared.placement.compare_replicas(request.into_inner().region_id, patience.deadline).await;
        match answer.map_err(refusal) {
            Ok(answer) => Ok(Response::new(answer.check.unwrap_or_default())),
            Err(status) if status.code() == Code::Unimplemented => Err(Status::failed_precondition(
                "braid: placement's leader runs an older version, so nothing was compared: upgrade all members first",
            )),
            Err(status) => Err(status),
        }
    }

    async fn cancel_removal(
        &self,
        request: Request<CancelRemovalRequest>,
    ) -> Result<Response<CancelRemovalResponse>, Status> {
        let patience = self.shared.administrator(&request).await?;
        members::change(&self.shared, Change::Keep(request.into_inner().member_id), patience).await?;
        Ok(Response::new(CancelRemovalResponse {}))
    }
}
