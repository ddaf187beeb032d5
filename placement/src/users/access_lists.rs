//! Asks another process for its access lists, of allowed names and of revoked certificates.

use std::time::Duration;

use braid_common::pool::PeerChannel;
use braid_control::pb::DescribeRequest;
use braid_control::pb::bundle_client::BundleClient;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::pb::Guards;
use tonic::{Code, Request, Status};

/// Time limit for an answer without revocation lists.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The same with them, which may have megabytes.
const TIMEOUT_WITH_REVOKED: Duration = Duration::from_secs(60);
/// There are two files with revocation lists, of at most 16 MiB each.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// The question for [`fetch`].
pub fn guards_request(with_revoked: bool) -> Request<DescribeRequest> {
    Request::new(DescribeRequest { only_guards: true, with_revoked, ..DescribeRequest::default() })
}

/// The access lists of the process at a peer port; `None`: the process does not describe itself to this caller.
///
/// # Errors
/// If it does not answer.
pub async fn fetch(link: PeerChannel, request: Request<DescribeRequest>) -> Result<Option<Guards>, Status> {
    let limit = if request.get_ref().with_revoked { TIMEOUT_WITH_REVOKED } else { plus_round_trips(TIMEOUT) };
    let mut client = BundleClient::new(link).max_decoding_message_size(ANSWER_BYTES_MAX);
    let response = tokio::time::timeout(limit, Box::pin(client.describe(request))).await;
    match response.map_err(|_| Status::deadline_exceeded("no response"))? {
        Ok(response) => Ok(response.into_inner().guards),
        Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => Ok(None),
        Err(status) => Err(status),
    }
}
