//! Locks everyone but the migration out of an etcd without users, from the cut-over until an undo.
//!
//! Behind a [`super::fence`] alone, etcd would serve outdated reads and renew leases, so its clients would keep locks that others have
//! taken on the new side. And the fence has to be removed while the old side is kept in sync.
//!
//! The lock is the user root, whose password is only in the state directory, and enabled authentication. Neither takes a revision. Whether
//! the lock stops renewals depends on etcd's release, so [`super::old_members`] tests that.
//!
//! The lock cannot keep out etcd's own users, or a client whose certificate has the common name root. Such an etcd is stopped instead.

use anyhow::{Context as _, Result};
use braid_command::client::{CommandClient, EndpointSession};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthUserAddRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::clusters::{OLD, Sides};
use super::state_dir::{MigrationDir, MoveState};
use super::users::{self, ROOT};

/// Why a lock cannot keep all clients out of the old side; `None` if no reason is known before the lock is tested.
pub async fn leak(sides: &Sides, state: &MoveState) -> Result<Option<String>> {
    if !state.is_locked && users::exist(&sides.old).await.context(OLD)? {
        return Ok(Some(format!(
            "{OLD} has users, so it cannot be kept in sync after the cut-over, and the cut-over will ask you to stop \
             it. Once clients have written to the new cluster, their writes can only return to etcd through a snapshot"
        )));
    }
    Ok(sides.may_have_root_certificate().then(|| {
        format!(
            "a client whose certificate has the common name {ROOT} would pass the lock on {OLD}, so etcd has to be \
             stopped for the cut-over, and cannot be kept in sync. If there is no such client, confirm that with \
             --no-root-certificate"
        )
    }))
}

/// Applies the lock. `old` logs in as root with `password`, which also works while authentication is disabled. Idempotent.
pub async fn close(old: &CommandClient, password: &str) -> Result<()> {
    let user = AuthUserAddRequest { name: ROOT.to_owned(), password: password.to_owned(), ..Default::default() };
    change(old, async |mut auth, session| auth.user_add(session.request(user.clone())).await).await?;
    let grant = AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
    change(old, async |mut auth, session| auth.user_grant_role(session.request(grant.clone())).await).await?;
    change(old, async |mut auth, session| auth.auth_enable(session.request(AuthEnableRequest {})).await).await
}

/// Reverts the lock, if there is one. Idempotent.
pub async fn open(old: &CommandClient, state_dir: &mut MigrationDir) -> Result<()> {
    if !state_dir.state()?.is_locked {
        return Ok(());
    }
    change(old, async |mut auth, session| auth.auth_disable(session.request(AuthDisableRequest {})).await).await?;
    let user = AuthUserDeleteRequest { name: ROOT.to_owned() };
    change(old, async |mut auth, session| auth.user_delete(session.request(user.clone())).await).await?;
    state_dir.set_state(MoveState { is_locked: false, ..state_dir.state()?.clone() })
}

/// Makes a change of users that an earlier command may have made already.
async fn change<T>(
    old: &CommandClient,
    send: impl AsyncFn(AuthClient<Channel>, EndpointSession) -> Result<Response<T>, Status>,
) -> Result<()> {
    let repeated = [error::USER_EXISTS.message, error::USER_NOT_FOUND.message];
    let sent =
        old.call_with_retry(async |session| match send(AuthClient::new(session.channel.clone()), session).await {
            Err(status) if !repeated.contains(&status.message()) => Err(status),
            _ => Ok(()),
        });
    sent.await.context(OLD)
}
