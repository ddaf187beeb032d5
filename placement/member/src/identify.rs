//! Identifies the processes of members: the request for it, and the service that answers.

use std::sync::Arc;
use std::time::Duration;

use braid_common::peer_credential::CallerProof;
use braid_common::pool::{PeerChannel, PoolPeer};
use braid_proto::election_timing::plus_round_trips;
use braid_proto::pb::meeting_client::MeetingClient;
use braid_proto::pb::meeting_server::{Meeting, MeetingServer};
use braid_proto::pb::{MeetRequest, MeetResponse};
use braid_tls::error_text;
use tonic::{Code, Request, Response, Status};

use crate::cluster::admission::IdentifyResult;

/// Computes a process's response.
type IdentityResponder = Arc<dyn Fn(&MeetRequest) -> MeetResponse + Send + Sync>;

pub struct IdentityService(IdentityResponder);

impl IdentityService {
    pub fn serving(answer: impl Fn(&MeetRequest) -> MeetResponse + Send + Sync + 'static) -> MeetingServer<Self> {
        MeetingServer::new(Self(Arc::new(answer)))
    }
}

#[tonic::async_trait]
impl Meeting for IdentityService {
    async fn meet(&self, request: Request<MeetRequest>) -> Result<Response<MeetResponse>, Status> {
        let is_stranger = matches!(request.extensions().get(), Some(CallerProof::Missing));
        let mut request = request.into_inner();
        if is_stranger {
            // Members would look for the caller there, and then send it their data and the credential.
            request.peer_addr.clear();
        }
        Ok(Response::new((self.0)(&request)))
    }
}

/// Asks which member runs at `addr`, for at most `timeout`, or longer if a longer heartbeat interval says that servers are far apart.
///
/// The connection is a new one, because a name may lead to another process by now.
pub async fn request_identity(addr: &str, request: MeetRequest, timeout: Duration) -> IdentifyResult {
    let asked = async {
        match PoolPeer::at(addr).connect().await {
            Ok(link) => request_identity_on(link, request).await,
            Err(error) => unreachable(&error),
        }
    };
    within(timeout, asked).await
}

pub async fn within(timeout: Duration, asked: impl Future<Output = IdentifyResult>) -> IdentifyResult {
    let asked = tokio::time::timeout(plus_round_trips(timeout), asked);
    asked.await.unwrap_or_else(|_| IdentifyResult::Unreachable("no response".to_owned()))
}

fn unreachable(error: &dyn std::error::Error) -> IdentifyResult {
    IdentifyResult::Unreachable(error_text::of_call(error).unwrap_or_else(|| "no response".to_owned()))
}

/// Like [`request_identity`], on an existing connection and without a time limit.
pub async fn request_identity_on(channel: PeerChannel, request: MeetRequest) -> IdentifyResult {
    match MeetingClient::new(channel).meet(request).await {
        Ok(answer) => IdentifyResult::Member(answer.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => {
            IdentifyResult::Unreachable("the response is not from a cluster member".to_owned())
        }
        Err(status) => unreachable(&status),
    }
}
