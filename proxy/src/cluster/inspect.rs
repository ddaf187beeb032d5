//! braid's Inspect service on the client port, with which `braid admin` queries the proxy itself.

use std::sync::Arc;

use braid_proto::frozen_text::NO_SUCH_REGION;
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::checked_region::Verdict;
use braid_proto::pb::inspect_server::Inspect;
use braid_proto::pb::{
    CancelRemovalRequest, CancelRemovalResponse, CheckedRegion, CheckedReplica, Peer, Region, RegionCheckRequest,
    RegionCheckResponse, RegionListRequest, RegionState,
};
use braid_store_client::deadline::Timeouts;
use tonic::{Code, Request, Response, Status};

use crate::cluster::admin::admin_error;
use crate::cluster::hash_kv::HASHING_MAX;
use crate::cluster::members;
use crate::context::ProxyContext;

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
        match self.context.placement.compare_replicas(region_id, timeouts.deadline).await.map_err(admin_error) {
            Ok(response) => Ok(Response::new(response.check.unwrap_or_default())),
            Err(status) if status.code() == Code::Unimplemented => {
                let request = RegionListRequest { region_id, ..RegionListRequest::default() };
                let listed =
                    self.context.placement.region_list(request, timeouts.deadline).await.map_err(admin_error)?;
                Ok(Response::new(not_compared(listed.regions)))
            }
            Err(status) => Err(status),
        }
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

/// The result for `regions` if placement's leader has a version before 0.3.0, which compares no replicas on request.
fn not_compared(regions: Vec<RegionState>) -> RegionCheckResponse {
    let replica = |peer: &Peer| CheckedReplica {
        flaw: String::new(),
        store_id: peer.store_id,
        hash: None,
        failed: "placement's leader runs an older version: upgrade it first".to_owned(),
    };
    let incomplete = |region: Region| CheckedRegion {
        replicas: region.peers.iter().map(replica).collect(),
        region: Some(region),
        verdict: Verdict::Incomplete.into(),
        ..CheckedRegion::default()
    };
    let regions: Vec<_> = regions.into_iter().filter_map(|state| state.report?.region).map(incomplete).collect();
    let failed = if regions.is_empty() { NO_SUCH_REGION } else { "" };
    RegionCheckResponse { regions, failed: failed.to_owned() }
}
