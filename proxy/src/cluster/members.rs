//! Has the placement group change its members, or alarms raised by clients.

use std::time::Duration;

use braid_placement_client::ClientError;
use braid_proto::error;
use braid_proto::pb::ChangeMembersRequest;
use braid_proto::pb::change_members_request::Change;
use braid_store_client::deadline::Timeouts;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::context::ProxyContext;

/// How long a client may wait for the removal of a member, because data that only its store has is moved first.
const REMOVAL_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// The timeout for the removal of a member: the client's, even if it exceeds that of other requests.
pub fn removal_timeout(metadata: &MetadataMap) -> Timeouts {
    Timeouts::of(metadata, REMOVAL_TIMEOUT_MAX)
}

/// Has the placement group make a change. Returns the id of an added member.
///
/// # Errors
/// The error for the client.
pub async fn change(context: &ProxyContext, change: Change, timeouts: Timeouts) -> Result<u64, Status> {
    let request = ChangeMembersRequest {
        cluster_id: context.config.cluster_id.0,
        patience_ms: timeouts.left_ms(),
        unchecked: !context.config.strict_reconfig_check,
        learners_max: context.config.max_learners,
        change: Some(change),
    };
    let response = context.placement.change_members(request, timeouts.deadline).await.map_err(|error| match error {
        ClientError::Refused(status) if status.code() == Code::FailedPrecondition => status,
        why => {
            tracing::debug!(%why, "cannot change members or alarms");
            error::TIMEOUT.into()
        }
    })?;
    match response.error {
        Some(error) => Err(error.into()),
        None => Ok(response.member_id),
    }
}
