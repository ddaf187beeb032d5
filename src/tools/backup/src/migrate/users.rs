//! Users and roles of either side. etcd never returns password hashes, so those of the old side are read from its snapshots.

use anyhow::Result;
use braid_command::client::{CommandClient, EndpointSession};
use braid_control::pb::{RestorePart, UserChange};
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::{AuthRoleListRequest, AuthStatusRequest, AuthUserListRequest};
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

/// The user with all rights, and its role. etcd requires this name for both.
pub const ROOT: &str = "root";
/// The file in the state directory with the old side's users and roles.
pub const SAVED: &str = "users";

/// Differs after every change of users or roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsersVersion {
    /// The auth revision, which enabling authentication does not raise.
    pub revision: u64,
    pub is_enabled: bool,
}

/// The contents of [`SAVED`]. With the auth revision, tokens that etcd has revoked stay invalid.
pub fn part(users: Vec<UserChange>, version: Option<UsersVersion>) -> RestorePart {
    RestorePart { users, auth_revision: version.map_or(0, |version| version.revision), ..RestorePart::default() }
}

/// `None` for etcd before 3.5, which does not report it.
pub async fn version(client: &CommandClient) -> Result<Option<UsersVersion>> {
    client.call_with_retry(async |session| version_by(&session).await).await
}

/// Like [`version`], from one endpoint.
pub async fn version_by(session: &EndpointSession) -> Result<Option<UsersVersion>, Status> {
    match AuthClient::new(session.channel.clone()).auth_status(session.request(AuthStatusRequest {})).await {
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        response => {
            let status = response?.into_inner();
            Ok(Some(UsersVersion { revision: status.auth_revision, is_enabled: status.enabled }))
        }
    }
}

/// See [`UsersVersion::revision`].
pub async fn revision(client: &CommandClient) -> Result<Option<u64>> {
    Ok(version(client).await?.map(|version| version.revision))
}

pub async fn exist(client: &CommandClient) -> Result<bool> {
    let listed = client.call_with_retry(async |session| {
        AuthClient::new(session.channel.clone()).user_list(session.request(AuthUserListRequest {})).await
    });
    Ok(!listed.await?.into_inner().users.is_empty())
}

pub async fn roles_exist(client: &CommandClient) -> Result<bool> {
    let listed = client.call_with_retry(async |session| {
        AuthClient::new(session.channel.clone()).role_list(session.request(AuthRoleListRequest {})).await
    });
    Ok(!listed.await?.into_inner().roles.is_empty())
}
