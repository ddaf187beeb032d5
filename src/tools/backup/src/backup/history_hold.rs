//! Has the cluster keep the history that a running backup reads, regardless of compactions and of a shortage of space. Between backups,
//! [`super::destination_hold`] keeps it.

use std::sync::Arc;

use anyhow::Result;
use braid_command::client::{CommandClient, EndpointSession};
use braid_control::pb::archival_client::ArchivalClient;
use braid_control::pb::{KeepHistoryRequest, KeepHistoryResponse};
use braid_world::backoff::Backoff;
use thiserror::Error;
use tokio::task::JoinHandle;
use tonic::{Status, Streaming};

use super::activity::RunActivity;
use super::full::FullBackupContext;

/// Pauses before asking another endpoint. A hold lasts for a minute after its last renewal.
const BACKOFF: Backoff = Backoff::from_millis(500, 4_000);

/// The history is kept until this is dropped, except while the run is stalled.
pub struct HistoryHoldGuard {
    /// The cluster's response.
    pub said: KeepHistoryResponse,
    asking: JoinHandle<()>,
}

/// Another cluster has replaced the original one at the same addresses.
#[derive(Debug, Error)]
#[error(
    "cluster {other:016x} now serves the endpoints of {cluster:016x}, so this backup stops. If the new cluster is to \
     be restored from it, do so first"
)]
pub struct OtherCluster {
    /// The one that was backed up.
    pub cluster: u64,
    /// The one that answers now.
    pub other: u64,
}

impl HistoryHoldGuard {
    /// Keeps the history from `revision` on; 0 means from the newest revision on.
    pub async fn keep(context: &FullBackupContext, revision: i64) -> Result<Self> {
        let request = KeepHistoryRequest { revision, all_cuts: true };
        let (said, responses) =
            context.client.call_with_retry(async |session| request_hold(&session, request).await).await?;
        let request = KeepHistoryRequest { revision: said.revision, ..KeepHistoryRequest::default() };
        context.activity.note_progress();
        let asking = keep_holding(Arc::clone(&context.client), context.activity.clone(), responses, request);
        Ok(Self { said, asking: tokio::spawn(asking) })
    }
}

impl Drop for HistoryHoldGuard {
    fn drop(&mut self) {
        self.asking.abort();
    }
}

/// The cluster's id and revisions.
pub async fn status(client: &CommandClient) -> Result<KeepHistoryResponse> {
    client.call_with_retry(async |session| Ok(request_hold(&session, KeepHistoryRequest::default()).await?.0)).await
}

pub async fn cluster_at(session: &EndpointSession) -> Result<u64, Status> {
    Ok(request_hold(session, KeepHistoryRequest::default()).await?.0.cluster_id)
}

/// Fails if another cluster than `cluster` answers at `session` by now. Requests are repeated for so long that a lost cluster can be
/// replaced in the meantime, and nothing of the new one belongs into the backup. Returns the newest revision.
pub async fn must_be(cluster: u64, session: &EndpointSession) -> Result<i64, Status> {
    let (said, _) = request_hold(session, KeepHistoryRequest::default()).await?;
    match said.cluster_id {
        same if same == cluster => Ok(said.newest),
        other => Err(Status::failed_precondition(OtherCluster { cluster, other }.to_string())),
    }
}

/// The revision at which the cluster at `session` is compacted; 0 if it never was.
pub async fn compacted_at(session: &EndpointSession) -> Result<i64, Status> {
    Ok(request_hold(session, KeepHistoryRequest::default()).await?.0.compacted)
}

type HoldResponses = Streaming<KeepHistoryResponse>;

async fn request_hold(
    session: &EndpointSession,
    request: KeepHistoryRequest,
) -> Result<(KeepHistoryResponse, HoldResponses), Status> {
    let mut client = ArchivalClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
    let mut responses = client.keep_history(session.request(request)).await?.into_inner();
    let said = responses.message().await?.ok_or_else(|| Status::unavailable("no response"))?;
    Ok((said, responses))
}

/// Whenever the call ends, because its endpoint has gone, starts it again at another one.
async fn keep_holding(
    client: Arc<CommandClient>,
    activity: RunActivity,
    mut responses: HoldResponses,
    request: KeepHistoryRequest,
) {
    loop {
        tokio::select! {
            () = async { while let Ok(Some(_)) = responses.message().await {} } => {}
            () = activity.until_stalled() => super::warn("the backup makes no progress: other runs may take it over"),
        }
        drop(responses);
        let mut backoff = BACKOFF;
        responses = loop {
            activity.until_active().await;
            client.skip_endpoint();
            if let Ok(session) = client.session().await
                && let Ok((_, responses)) = request_hold(&session, request).await
            {
                break responses;
            }
            tokio::time::sleep(backoff.advance()).await;
        };
    }
}
