//! The old side's users and roles. etcd never returns password hashes, but they are in its snapshots.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use braid_command::client::CommandClient;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::{
    AuthRoleListRequest, AuthStatusRequest, AuthStatusResponse, AuthUserListRequest,
};
use braid_proto::pb::UserChange;
use tokio::time::sleep;
use tonic::Code;

use super::clusters::{OLD, Sides};
use super::state_dir::MigrationDir;
use super::{base_snapshot, follow};

/// Name of the file for the snapshot.
const SNAPSHOT: &str = "users";
/// Time between two checks whether a server knows the users.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct UsersSnapshot {
    /// The changes that create them in an empty cluster.
    pub changes: Vec<UserChange>,
    /// The number of changes on the old side. Releases before 3.5 do not report it.
    pub revision: Option<u64>,
}

impl UsersSnapshot {
    /// Reads them from the old side. Takes a snapshot if there are any.
    pub async fn take(sides: &Sides, state_dir: &mut MigrationDir) -> Result<Self> {
        let revision = revision(&sides.old).await.context(OLD)?;
        let any = sides.old.call_with_retry(async |session| {
            let mut client = AuthClient::new(session.channel.clone());
            let users = client.user_list(session.request(AuthUserListRequest {})).await?.into_inner().users;
            let roles = client.role_list(session.request(AuthRoleListRequest {})).await?.into_inner().roles;
            Ok(!users.is_empty() || !roles.is_empty())
        });
        if !any.await.context(OLD)? {
            return Ok(Self { changes: Vec::new(), revision });
        }
        let place = state_dir.path(SNAPSHOT);
        let saved = follow::during(sides, state_dir, base_snapshot::take(&sides.old, &place)).await?;
        let changes = tokio::task::spawn_blocking(move || saved.users()).await?;
        _ = fs::remove_file(place);
        Ok(Self { changes: changes.with_context(|| format!("users of {OLD}"))?, revision })
    }

    /// Whether the old side still has the same users and roles.
    pub async fn are_those_of(&self, client: &CommandClient) -> Result<bool> {
        Ok(revision(client).await? == self.revision)
    }

    /// If authentication is on, waits until the server behind `client` enforces it.
    pub async fn wait_until_applied(&self, client: &CommandClient) -> Result<()> {
        use braid_proto::pb::user_change::Change;
        if self.changes.iter().any(|change| matches!(change.change, Some(Change::Enable(_)))) {
            while !status(client).await?.is_some_and(|status| status.enabled) {
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

/// The number of changes of users and roles in a cluster. `None` if it does not report it.
pub async fn revision(client: &CommandClient) -> Result<Option<u64>> {
    Ok(status(client).await?.map(|status| status.auth_revision))
}

async fn status(client: &CommandClient) -> Result<Option<AuthStatusResponse>> {
    let asked = client.call_with_retry(async |session| {
        match AuthClient::new(session.channel.clone()).auth_status(session.request(AuthStatusRequest {})).await {
            Ok(response) => Ok(Some(response.into_inner())),
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            Err(status) => Err(status),
        }
    });
    asked.await
}
