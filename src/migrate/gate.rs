//! Locks everyone but the move out of the old side while that is kept in sync with the new one.
//!
//! A [`super::fence`] would lock out the move too. So etcd gets a user whose password is only in the notes. From then on, etcd serves no
//! other client, and changes of users take no revision. An etcd that already has users cannot be locked this way, because clients know
//! their passwords.

use anyhow::{Context as _, Result};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthUserAddRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
};
use tonic::Status;

use super::sides::{self, OLD};
use crate::reach::{Door, Reach};

/// The user with all rights, and its role. etcd requires this name for both.
pub const ROOT: &str = "root";

/// The old side wants a user, and none was given. Without a login, the user of another move looks like one of etcd's own.
#[derive(Debug, thiserror::Error)]
#[error(
    "if etcd has no users of its own, another braid migrate has cut over and locked it: then give this move up, and \
     never cut over with that move's password"
)]
pub struct Locked;

/// Whether a cluster refuses a read because it has no user.
pub async fn wants_user(reach: &Reach) -> bool {
    let asked = reach.ask(async |door| match sides::now_by(&door).await {
        Err(status) if status.message() == error::USER_EMPTY.message => Ok(true),
        read => read.map(|_| false),
    });
    asked.await.unwrap_or(false)
}

/// Whether a cluster has any users.
pub async fn has_users(reach: &Reach) -> Result<bool> {
    let users = reach
        .ask(async |door| Ok(client(&door).user_list(door.request(AuthUserListRequest {})).await?.into_inner().users));
    Ok(!users.await?.is_empty())
}

/// Locks out everyone without `password`. Idempotent.
pub async fn close(reach: &Reach, password: &str) -> Result<()> {
    let closed = reach.ask(async |door| {
        let mut client = client(&door);
        let role = AuthRoleAddRequest { name: ROOT.to_owned() };
        unless(client.role_add(door.request(role)).await, &[error::ROLE_EXISTS.message])?;
        let (name, password) = (ROOT.to_owned(), password.to_owned());
        let user = AuthUserAddRequest { name, password, ..AuthUserAddRequest::default() };
        unless(client.user_add(door.request(user)).await, &[error::USER_EXISTS.message])?;
        let grant = AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
        client.user_grant_role(door.request(grant)).await?;
        client.auth_enable(door.request(AuthEnableRequest {})).await.map(drop)
    });
    closed.await.context(OLD)
}

/// Serves everyone again. Idempotent.
pub async fn open(reach: &Reach) -> Result<()> {
    let opened = reach.ask(async |door| {
        let mut client = client(&door);
        client.auth_disable(door.request(AuthDisableRequest {})).await?;
        let user = AuthUserDeleteRequest { name: ROOT.to_owned() };
        unless(client.user_delete(door.request(user)).await, &[error::USER_NOT_FOUND.message])?;
        let role = AuthRoleDeleteRequest { role: ROOT.to_owned() };
        unless(client.role_delete(door.request(role)).await, &[error::ROLE_NOT_FOUND.message])
    });
    opened.await.context(OLD)
}

fn client(door: &Door) -> AuthClient<tonic::transport::Channel> {
    AuthClient::new(door.channel.clone())
}

/// Ignores errors which say that the change was already made.
fn unless<T>(answer: Result<T, Status>, texts: &[&str]) -> Result<(), Status> {
    match answer {
        Err(status) if !texts.contains(&status.message()) => Err(status),
        _ => Ok(()),
    }
}
