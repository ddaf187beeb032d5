//! DeleteRange: a region handles ranges within it; a range over several regions becomes a transaction. An empty range deletes nothing, at
//! the current revision, and asks no region.

use std::sync::Arc;

use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, ResponseHeader};
use braid_proto::key::KeyRange;
use braid_proto::pb::{region_request, region_response};
use braid_proto::validate;
use braid_store_core::eval::EvalRequest;
use tonic::Status;

use crate::context::ProxyContext;
use crate::store_response::unexpected;
use crate::transact;
use braid_store_client::RequestContext;
use braid_store_client::read_revision;
use braid_store_client::regions::{CallError, RegionCall};

/// Handles a DeleteRange.
///
/// # Errors
/// The same as etcd's.
pub async fn delete_range(
    context: &Arc<ProxyContext>,
    request: DeleteRangeRequest,
    call: RequestContext,
) -> Result<DeleteRangeResponse, Status> {
    validate::delete_range(&request)?;
    validate::size(&request, context.config.max_request_bytes)?;
    let span = KeyRange::user(&request.key, &request.range_end);
    if span.is_empty() {
        let revision = read_revision::take(&context.sequencer, call).await?.revision;
        let header = Some(ResponseHeader { revision, ..Default::default() });
        return Ok(DeleteRangeResponse { header, ..Default::default() });
    }
    let op = region_request::Op::DeleteRange(request);
    let within = |range: &KeyRange| range.contains_range(&span);
    let region_call = RegionCall { anchor: &span.start, within, op: &op };
    match context.regions.call(region_call, call).await {
        Ok(region_response::Result::DeleteRange(response)) => Ok(response),
        Ok(other) => Err(unexpected(other)),
        Err(CallError::Failed(status)) => Err(status),
        Err(CallError::Spread | CallError::TooLarge) => {
            let region_request::Op::DeleteRange(request) = op else { unreachable!("built above") };
            transact::delete(context, EvalRequest::DeleteRange(request), call).await
        }
    }
}
