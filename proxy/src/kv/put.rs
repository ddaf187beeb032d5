//! Put: one key in one region.

use braid_proto::etcd::etcdserverpb::{PutRequest, PutResponse};
use braid_proto::key::user_key;
use braid_proto::pb::{region_request, region_response};
use braid_proto::{error, validate};
use tonic::Status;

use crate::context::ProxyContext;
use crate::store_response::unexpected;
use braid_store_client::deadline::Timeouts;
use braid_store_client::regions::{CallError, RegionCall};

/// Handles a Put.
///
/// # Errors
/// The same as etcd's.
pub async fn put(shared: &ProxyContext, request: PutRequest, timeouts: Timeouts) -> Result<PutResponse, Status> {
    validate::put(&request)?;
    validate::size(&request, shared.config.max_request_bytes)?;
    let anchor = user_key(&request.key);
    let op = region_request::Op::Put(request);
    let ask = RegionCall { anchor: &anchor, within: |_: &_| true, op: &op };
    match shared.regions.call(ask, timeouts).await {
        Ok(region_response::Result::Put(response)) => Ok(response),
        Ok(other) => Err(unexpected(other)),
        Err(CallError::Failed(status)) => Err(status),
        Err(CallError::TooLarge) => Err(error::REQUEST_TOO_LARGE.into()),
        Err(CallError::Spread) => Err(Status::internal("braid: a key cannot belong to two regions")),
    }
}
