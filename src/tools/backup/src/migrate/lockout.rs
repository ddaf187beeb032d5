//! Locks everyone but the migration out of the old side, from the cut-over until an undo. [`EtcdLock`] has the changes that do it.
//!
//! Behind a [`super::fence`] alone, etcd would serve outdated reads and renew leases, so its clients would keep locks that others have
//! taken on the new side. And the fence has to be removed while the old side is kept in sync.
//!
//! A client whose certificate has the common name root cannot be locked out: etcd does not let anybody choose that name.

use anyhow::{Context as _, Result};
use braid_command::client::{CommandClient, EndpointSession};
use braid_control::pb::user_change::Change;
use braid_proto::error::{self, EtcdStatus};
use braid_proto::etcd::etcdserverpb::LeaseKeepAliveRequest;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use futures::stream;
use tonic::{Code, Request, Status};

use super::claim;
use super::clusters::{OLD, Sides};
use super::etcd_lock::{EtcdLock, ROOT};
use super::state_dir::{MigrationDir, MoveState};
use super::users;
use crate::backup::warn;

/// Errors which say that a change was made before, or that there is nothing left to change.
const REPEATED: [EtcdStatus; 4] =
    [error::USER_EXISTS, error::USER_NOT_FOUND, error::ROLE_NOT_FOUND, error::ROLE_NOT_GRANTED];

/// Why the old side cannot be kept in sync; `None` if it can.
pub async fn leak(sides: &Sides, state: &MoveState) -> Result<Option<String>> {
    let has_users = match &state.lock {
        Some(lock) => lock.had_users,
        None => users::exist(&sides.old).await.context(OLD)?,
    };
    if has_users {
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

/// Applies the lock that is recorded in the state directory. Returns connections that pass it. Idempotent.
pub async fn close(sides: &Sides, state_dir: &mut MigrationDir) -> Result<Sides> {
    let state = state_dir.state()?.clone();
    let mut lock = state.lock.clone().context("the state directory has no lock for the old side")?;
    apply(&sides.old, lock.add_user(&state.password)).await?;
    lock.has_login = true;
    let sides = record(sides, state_dir, Some(lock.clone()))?;
    apply(&sides.old, lock.withdraw_rights(&state.password)).await?;
    Ok(sides)
}

/// Reverts the lock, if there is one. Returns connections with the operator's login. Idempotent.
pub async fn open(sides: &Sides, state_dir: &mut MigrationDir) -> Result<Sides> {
    if let Some(mut lock) = state_dir.state()?.lock.clone() {
        if std::mem::take(&mut lock.has_login) {
            apply(&sides.old, lock.restore_rights()).await?;
        }
        let sides = record(sides, state_dir, Some(lock.clone()))?;
        apply(&sides.old, lock.delete_user()).await?;
    }
    record(sides, state_dir, None)
}

/// Warns if the locked old side still renews leases. Older releases of etcd do that for anybody, and nothing can stop them.
pub async fn report_gaps(sides: &Sides) -> Result<()> {
    let renewed = sides.old.call_with_retry(async |session| {
        // Without a token. The claim belongs to no client, and does not expire.
        let request = Request::new(stream::iter([LeaseKeepAliveRequest { id: claim::LEASE }]));
        let mut lessor = LeaseClient::new(session.channel.clone());
        match async { lessor.lease_keep_alive(request).await?.into_inner().message().await }.await {
            Err(status) if matches!(status.code(), Code::InvalidArgument | Code::PermissionDenied) => Ok(false),
            response => response.map(|_| true),
        }
    });
    // A client certificate counts as a login, and a lease without keys needs no rights.
    if !sides.has_old_certificate() && renewed.await.context(OLD)? {
        warn(
            "this release of etcd renews leases without a login, so its clients will not notice that they lose their \
             locks: move all of them now, or stop etcd",
        );
    }
    Ok(())
}

/// Saves `lock`. Returns connections with the login that works from now on.
fn record(sides: &Sides, state_dir: &mut MigrationDir, lock: Option<EtcdLock>) -> Result<Sides> {
    state_dir.set_state(MoveState { lock, ..state_dir.state()?.clone() })?;
    sides.reconnect(state_dir.state()?)
}

async fn apply(old: &CommandClient, changes: Vec<Change>) -> Result<()> {
    for change in changes {
        let applied = old.call_with_retry(async |session| match send(&session, change.clone()).await {
            Err(status) if REPEATED.iter().any(|repeated| repeated.message == status.message()) => Ok(()),
            sent => sent,
        });
        applied.await.context(OLD)?;
    }
    Ok(())
}

async fn send(session: &EndpointSession, change: Change) -> Result<(), Status> {
    let mut auth = AuthClient::new(session.channel.clone());
    match change {
        Change::Enable(request) => auth.auth_enable(session.request(request)).await.map(drop),
        Change::Disable(request) => auth.auth_disable(session.request(request)).await.map(drop),
        Change::AddUser(request) => auth.user_add(session.request(request)).await.map(drop),
        Change::DeleteUser(request) => auth.user_delete(session.request(request)).await.map(drop),
        Change::ChangePassword(request) => auth.user_change_password(session.request(request)).await.map(drop),
        Change::GrantRole(request) => auth.user_grant_role(session.request(request)).await.map(drop),
        Change::RevokeRole(request) => auth.user_revoke_role(session.request(request)).await.map(drop),
        Change::DeleteRole(request) => auth.role_delete(session.request(request)).await.map(drop),
        _ => Err(Status::invalid_argument("a lock makes no such change of users")),
    }
}
