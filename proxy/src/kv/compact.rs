//! Compact: placement decides for the whole cluster.
//!
//! After the response, every read below the revision is rejected. With `physical`, the call waits until all stores that are up have dropped
//! the history below it. As in etcd, only the client limits the time for that.

use std::time::Duration;

use braid_placement_client::ClientError;
use braid_proto::etcd::etcdserverpb::{CompactionRequest, CompactionResponse};
use braid_proto::pb::{AwaitDroppedRequest, CompactRequest};
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::context::ProxyContext;

/// Maximum wait if the client sets no timeout: practically for ever.
const PHYSICAL_MAX: Duration = Duration::from_secs(30 * 24 * 3_600);

/// Handles a Compact.
///
/// # Errors
/// The same as etcd's.
pub async fn compact(
    context: &ProxyContext,
    request: CompactionRequest,
    metadata: &MetadataMap,
) -> Result<CompactionResponse, Status> {
    let timeouts = context.timeouts(metadata);
    let CompactionRequest { revision, physical } = request;
    let response = context.placement.compact(CompactRequest { revision }, timeouts.deadline).await;
    let response = response.map_err(|error| failed(error, timeouts))?;
    if let Some(error) = response.error {
        return Err(error.into());
    }
    context.seen.note_compacted(revision);
    if physical {
        let deadline = Timeouts::of(metadata, PHYSICAL_MAX).deadline;
        if let Err(why) = context.placement.await_dropped(AwaitDroppedRequest { revision }, deadline).await {
            tracing::debug!(%why, "cannot wait for a physical compaction");
            // The compaction has happened. "No leader" would tell the client that it has not.
            return Err(braid_proto::error::TIMEOUT.into());
        }
    }
    Ok(CompactionResponse { header: context.header(response.revision) })
}

fn failed(error: ClientError, timeouts: Timeouts) -> Status {
    tracing::debug!(%error, "compaction request to placement failed");
    match error {
        ClientError::Refused(status) if status.code() == Code::ResourceExhausted => status,
        error => read_revision::unconfirmed(&error, timeouts).into(),
    }
}
