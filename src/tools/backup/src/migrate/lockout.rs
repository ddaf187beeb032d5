//! Locks everyone but the move out of the old side while that is kept in sync with the new one.
//!
//! A [`super::fence`] would lock out the move too. So etcd gets a user whose password is only in the notes. From then on, etcd serves no
//! other client, and changes of users take no revision. An etcd that already has users cannot be locked this way, because clients know
//! their passwords. Nor can a client be locked out whose certificate has the name of that user, which etcd does not let anybody choose.

use anyhow::{Context as _, Result};
use braid_command::client::{CommandClient, EndpointSession};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthUserAddRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
};
use tonic::Status;

use super::clusters::{OLD, Sides};

/// The user with all rights, and its role. etcd requires this name for both.
pub const ROOT: &str = "root";

/// Why clients could write to the old side in spite of the lock; `None` if they could not.
pub async fn leak(sides: &Sides) -> Result<Option<String>> {
    if has_users(&sides.old).await.context(OLD)? {
        return Ok(Some(format!(
            "{OLD} has users, so it cannot be kept in sync after the cut-over. Once clients have written to the new \
             cluster, their writes can only return to etcd through a snapshot"
        )));
    }
    Ok(sides.may_have_root_certificate().then(|| {
        format!(
            "a client whose certificate has the common name {ROOT} could write to {OLD} while it is kept in sync \
             after the cut-over. If there is no such client, confirm it at that point: braid migrate follow \
             --no-root-certificate"
        )
    }))
}

pub async fn has_users(client: &CommandClient) -> Result<bool> {
    let users = client.call_with_retry(async |session| {
        Ok(auth(&session).user_list(session.request(AuthUserListRequest {})).await?.into_inner().users)
    });
    Ok(!users.await?.is_empty())
}

/// Locks out everyone without `password`. Idempotent.
pub async fn close(client: &CommandClient, password: &str) -> Result<()> {
    let closed = client.call_with_retry(async |session| {
        let mut auth = auth(&session);
        let role = AuthRoleAddRequest { name: ROOT.to_owned() };
        unless(auth.role_add(session.request(role)).await, &[error::ROLE_EXISTS.message])?;
        let (name, password) = (ROOT.to_owned(), password.to_owned());
        let user = AuthUserAddRequest { name, password, ..AuthUserAddRequest::default() };
        unless(auth.user_add(session.request(user)).await, &[error::USER_EXISTS.message])?;
        let grant = AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
        auth.user_grant_role(session.request(grant)).await?;
        auth.auth_enable(session.request(AuthEnableRequest {})).await.map(drop)
    });
    closed.await.context(OLD)
}

/// Serves everyone again. Idempotent.
pub async fn open(client: &CommandClient) -> Result<()> {
    let opened = client.call_with_retry(async |session| {
        let mut auth = auth(&session);
        auth.auth_disable(session.request(AuthDisableRequest {})).await?;
        let user = AuthUserDeleteRequest { name: ROOT.to_owned() };
        unless(auth.user_delete(session.request(user)).await, &[error::USER_NOT_FOUND.message])?;
        let role = AuthRoleDeleteRequest { role: ROOT.to_owned() };
        unless(auth.role_delete(session.request(role)).await, &[error::ROLE_NOT_FOUND.message])
    });
    opened.await.context(OLD)
}

fn auth(session: &EndpointSession) -> AuthClient<tonic::transport::Channel> {
    AuthClient::new(session.channel.clone())
}

/// Ignores errors which say that the change was already made.
fn unless<T>(response: Result<T, Status>, texts: &[&str]) -> Result<(), Status> {
    match response {
        Err(status) if !texts.contains(&status.message()) => Err(status),
        _ => Ok(()),
    }
}
