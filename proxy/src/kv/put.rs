//! Put: one key in one region.

use braid_proto::etcd::etcdserverpb::{PutRequest, PutResponse};
use braid_proto::key::user_key;
use braid_proto::pb::{region_request, region_response};
use braid_proto::{error, validate};
use bytes::Bytes;
use tonic::Status;

use crate::context::ProxyContext;
use crate::store_response::unexpected;
use braid_store_client::deadline::Timeouts;
use braid_store_client::regions::{CallError, RegionCall};

/// A valid put. All attempts share it.
pub struct PreparedPut {
    anchor: Bytes,
    op: region_request::Op,
}

impl PreparedPut {
    /// Validates `request`, whose encoded length is `size`.
    ///
    /// # Errors
    /// The same as etcd's.
    pub fn new(context: &ProxyContext, request: PutRequest, size: usize) -> Result<Self, Status> {
        validate::put(&request)?;
        if size > context.config.max_request_bytes {
            return Err(error::REQUEST_TOO_LARGE.into());
        }
        Ok(Self { anchor: user_key(&request.key), op: region_request::Op::Put(request) })
    }

    /// Makes one attempt.
    ///
    /// # Errors
    /// The same as etcd's.
    pub async fn send(&self, context: &ProxyContext, timeouts: Timeouts) -> Result<PutResponse, Status> {
        let region_call = RegionCall { anchor: &self.anchor, within: |_: &_| true, op: &self.op };
        match context.regions.call(region_call, timeouts).await {
            Ok(region_response::Result::Put(response)) => Ok(response),
            Ok(other) => Err(unexpected(other)),
            Err(CallError::Failed(status)) => Err(status),
            Err(CallError::TooLarge) => Err(error::REQUEST_TOO_LARGE.into()),
            Err(CallError::Spread) => Err(Status::internal("braid: a key cannot belong to two regions")),
        }
    }
}
