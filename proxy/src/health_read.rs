//! Checks whether this proxy can serve clients, by reading keys like a client until one read succeeds. The read needs no permission, but
//! like a client's it needs current users and roles.
//!
//! The first is the key of health checks. If its region does not respond soon, keys of other regions are read as well, because a single
//! lost region is no reason to send clients away from every proxy.

use std::time::Duration;

use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::key::KeyRange;
use braid_store_client::RequestContext;
use braid_store_client::deadline::Timeouts;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tonic::Status;

use crate::auth::RightsAge;
use crate::context::ProxyContext;
use crate::context::retry::NoMemoryRetry;
use crate::kv::range::range;
use crate::user_range::user_range;

/// How long to wait before reading other keys.
const ALONE: Duration = Duration::from_millis(500);
/// Number of other regions to try.
const OTHERS_MAX: usize = 16;

/// Reads the key of `request` or, if that takes long, some others.
///
/// # Errors
/// This proxy lacks users and roles; or the error of the first read, if the others do not succeed either.
pub async fn read(context: &ProxyContext, request: RangeRequest, timeouts: Timeouts) -> Result<(), Status> {
    context.auth.must_be_loaded(timeouts).await?;
    let rights = if request.serializable { RightsAge::Known } else { RightsAge::Checked };
    let request = &request;
    let attempt = move |call: RequestContext| async move {
        context.auth.heard(rights, call.timeouts).await?;
        Box::pin(read_any(context, request.clone(), call)).await
    };
    context.retry(rights, timeouts, &mut NoMemoryRetry, attempt).await
}

async fn read_any(context: &ProxyContext, request: RangeRequest, call: RequestContext) -> Result<(), Status> {
    let mut first = std::pin::pin!(range(context, request.clone(), call));
    if let Ok(response) = tokio::time::timeout(ALONE, &mut first).await {
        return response.map(|_| ());
    }
    tokio::select! {
        biased;
        response = first => response.map(|_| ()),
        () = others(context, &request, call) => Ok(()),
    }
}

/// Returns when a key of some region has been read.
async fn others(context: &ProxyContext, request: &RangeRequest, call: RequestContext) {
    if let Ok(pieces) = context.regions.split_by_region(&KeyRange::user(b"", &[0]), call).await {
        // Healthy regions come first.
        let (well, troubled): (Vec<_>, Vec<_>) = pieces.iter().partition(|(route, _)| !route.health.has_outage());
        let firsts = well.into_iter().chain(troubled).map(|(_, piece)| user_range(piece).0).take(OTHERS_MAX);
        // etcd does not accept the empty key.
        let keys = firsts.map(|key| if key.is_empty() { Bytes::from_static(&[0]) } else { key });
        let reads = keys.map(|key| range(context, RangeRequest { key, ..request.clone() }, call));
        let mut reads: FuturesUnordered<_> = reads.collect();
        while let Some(response) = reads.next().await {
            if response.is_ok() {
                return;
            }
        }
    }
    std::future::pending().await
}
