//! Compares replicas when a proxy asks for it on behalf of an administrator.

use std::sync::Arc;
use std::time::Duration;

use braid_control::pb::comparison_server::Comparison;
use braid_control::pb::{CompareReplicasRequest, CompareReplicasResponse};
use braid_proto::id::RegionId;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::context::PlacementContext;
use crate::regions::replica_check::on_request;

/// The longest time that a request can ask for.
const TIMEOUT_MAX: Duration = Duration::from_secs(3_600);

pub struct ComparisonService {
    pub context: Arc<PlacementContext>,
}

#[tonic::async_trait]
impl Comparison for ComparisonService {
    async fn compare_replicas(
        &self,
        request: Request<CompareReplicasRequest>,
    ) -> Result<Response<CompareReplicasResponse>, Status> {
        let CompareReplicasRequest { region_id, patience_ms: timeout_ms } = request.into_inner();
        let deadline = Instant::now() + Duration::from_millis(timeout_ms).min(TIMEOUT_MAX);
        loop {
            let (header, term) = self.context.header();
            let check = match term {
                Some(term) => on_request::check(&self.context, term, RegionId(region_id), deadline).await,
                None => None,
            };
            if check.is_some() || term.is_none() {
                return Ok(Response::new(CompareReplicasResponse { header: Some(header), check }));
            }
        }
    }
}
