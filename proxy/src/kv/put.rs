//! Put: one key in one region.

use braid_proto::etcd::etcdserverpb::{PutRequest, PutResponse};
use braid_proto::key::user_key;
use braid_proto::pb::{region_request, region_response};
use braid_proto::{error, validate};
use bytes::Bytes;
use tonic::Status;

use crate::context::ProxyContext;
use crate::store_response::unexpected;
use braid_store_client::RequestContext;
use braid_store_client::regions::{CallError, RegionCall};

/// A put. All attempts share it.
pub struct PreparedPut {
    anchor: Bytes,
    op: region_request::Op,
    /// The encoded length of the request.
    size: usize,
}

impl PreparedPut {
    /// `size` is the encoded length of `request`.
    pub fn new(request: PutRequest, size: usize) -> Self {
        Self { anchor: user_key(&request.key), op: region_request::Op::Put(request), size }
    }

    pub fn request(&self) -> &PutRequest {
        let region_request::Op::Put(request) = &self.op else { unreachable!("built as a put") };
        request
    }

    /// Makes one attempt.
    ///
    /// # Errors
    /// The same as etcd's.
    pub async fn send(&self, context: &ProxyContext, call: RequestContext) -> Result<PutResponse, Status> {
        validate::put(self.request())?;
        if self.size > context.config.max_request_bytes {
            return Err(error::REQUEST_TOO_LARGE.into());
        }
        let region_call = RegionCall { anchor: &self.anchor, within: |_: &_| true, op: &self.op };
        match context.regions.call(region_call, call).await {
            Ok(region_response::Result::Put(response)) => Ok(response),
            Ok(other) => Err(unexpected(other)),
            Err(CallError::Failed(status)) => Err(status),
            Err(CallError::TooLarge) => Err(error::REQUEST_TOO_LARGE.into()),
            Err(CallError::Spread) => Err(Status::internal("braid: a key cannot belong to two regions")),
        }
    }
}
