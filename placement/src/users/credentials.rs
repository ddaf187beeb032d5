//! Tells any caller whether peer ports require a credential, and gives it to members and stores that lack it (docs/decisions/tls-and-credential.md).
//!
//! Every member answers, because the group may be unable to elect a leader until the caller has the credential.

use std::sync::Arc;
use std::time::Duration;

use braid_common::peer_credential::{CallerProof, is_same_secret};
use braid_common::pool::{PoolPeer, explain};
use braid_proto::election_timing::plus_round_trips;
use braid_proto::pb::address_proof_client::AddressProofClient;
use braid_proto::pb::credentials_server::Credentials;
use braid_proto::pb::{ConfirmNonceRequest, FetchCredentialRequest, FetchCredentialResponse};
use bytes::Bytes;
use tonic::{Request, Response, Status};

use crate::context::PlacementContext;
use crate::stores::overview::address;

/// Time limit for the call back.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

pub struct CredentialService {
    pub context: Arc<PlacementContext>,
}

#[tonic::async_trait]
impl Credentials for CredentialService {
    async fn fetch_credential(
        &self,
        request: Request<FetchCredentialRequest>,
    ) -> Result<Response<FetchCredentialResponse>, Status> {
        let is_proven = matches!(request.extensions().get(), Some(CallerProof::Certificate | CallerProof::Credential));
        let FetchCredentialRequest { cluster_id, credential, peer_addr, nonce } = request.into_inner();
        let (ours, mut access) = self.context.replica.read(|state| (state.cluster_id(), state.peer_access()));
        if !ours.is_valid() || ![0, ours.0].contains(&cluster_id) {
            return Err(Status::unavailable("this member does not have the state of the caller's cluster"));
        }
        // One that is not required yet goes only to heartbeats at the leader. This member may not have heard that it is required by now.
        let is_given = access.is_required
            && (is_proven
                || is_same_secret(credential.as_bytes(), access.credential.as_bytes())
                || is_recorded(&self.context, &peer_addr) && confirms(&peer_addr, nonce).await);
        if !is_given {
            access.credential.clear();
        }
        Ok(Response::new(FetchCredentialResponse { access: Some(access) }))
    }
}

/// Whether the cluster sends data to `peer_addr` anyway, or root has added a member there.
fn is_recorded(context: &PlacementContext, peer_addr: &str) -> bool {
    let is_listed = context.replica.read(|state| {
        let mut urls = state.member_list().members.iter().flat_map(|member| &member.peer_urls);
        urls.any(|url| address(url) == peer_addr)
    });
    !peer_addr.is_empty() && (is_listed || context.has_process_at(peer_addr))
}

async fn confirms(peer_addr: &str, nonce: Bytes) -> bool {
    let is_own = call_back(peer_addr, nonce).await.is_ok();
    if is_own {
        tracing::info!(peer_addr, "gave the credential of the peer ports to a process at a recorded address");
    }
    is_own
}

/// Checks that the process at `peer_addr` has sent `nonce`. The connection is new, because a name may lead to another process by now.
pub async fn call_back(peer_addr: &str, nonce: Bytes) -> Result<(), String> {
    let asked = async {
        let mut client =
            AddressProofClient::new(PoolPeer::at(peer_addr).connect().await.map_err(|error| explain(&error))?);
        let answer = client.confirm_nonce(ConfirmNonceRequest { nonce }).await.map_err(|status| explain(&status))?;
        answer.into_inner().is_own.then_some(()).ok_or_else(|| "another process responds there".to_owned())
    };
    let answer = tokio::time::timeout(plus_round_trips(CONFIRM_TIMEOUT), Box::pin(asked)).await;
    answer.map_err(|_| "no response".to_owned())?
}
