//! `Gate::Since0_8`: restores users and roles with one entry for each change, because members of 0.7.0 cannot replace them all at once.
//!
//! The cluster may have the source's root already, and an earlier attempt may have left more. If all of that is the source's, the rest is
//! added. Otherwise it is deleted first: it comes from another moment of the source, or from a client of a server that had not heard yet
//! that the cluster is closed. Root is corrected in place, so that authentication stays enabled.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_auth::{AuthStore, ROOT};
use braid_control::pb::UserChange;
use braid_control::pb::user_change::Change;
use braid_proto::etcd::etcdserverpb::{
    AuthDisableRequest, AuthRoleDeleteRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
};
use prost::Message as _;
use tonic::Status;

use super::apply;
use crate::backup::{auth_changes, users};
use crate::context::ProxyContext;
use crate::restore::until_known;

/// `changes` create `wanted` in an empty cluster.
pub async fn run(context: &ProxyContext, changes: Vec<Change>, wanted: &AuthStore) -> Result<(), Status> {
    let deletes = deletes(&users(context).await?, wanted);
    if !deletes.is_empty() {
        if context.must_be_open().await.is_ok() {
            return Err(Status::failed_precondition("braid: this cluster is in use: it has other users or roles"));
        }
        tracing::warn!("replacing users and roles that the source does not have");
    }
    for change in deletes.into_iter().chain(changes) {
        until_known(true, |_| apply(context, change.clone())).await?;
    }
    if facts(&users(context).await?) != facts(wanted) {
        return Err(Status::unavailable("braid: users or roles were changed while they were restored"));
    }
    Ok(())
}

/// Its users with their passwords, its roles, its grants, and whether authentication is on.
fn facts(auth_store: &AuthStore) -> BTreeSet<Vec<u8>> {
    auth_changes::changes(auth_store).iter().map(UserChange::encode_to_vec).collect()
}

/// The changes that remove everything from `found`, unless `wanted` has all of it.
fn deletes(found: &AuthStore, wanted: &AuthStore) -> Vec<Change> {
    if facts(found).is_subset(&facts(wanted)) {
        return Vec::new();
    }
    // While authentication is enabled, root's option `no_password` cannot change, and the role root cannot be deleted.
    let has_root_role = |auth_store: &AuthStore| auth_store.role_names().iter().any(|role| role == ROOT);
    let stays_enabled = found.is_enabled() && wanted.is_enabled() && (has_root_role(wanted) || !has_root_role(found));
    let no_password = found.user(ROOT).map(|root| root.no_password);
    let kept_root = wanted.user(ROOT).filter(|root| stays_enabled && Some(root.no_password) == no_password);
    let first = match kept_root {
        Some(root) => Some(Change::ChangePassword(AuthUserChangePasswordRequest {
            name: ROOT.to_owned(),
            hashed_password: STANDARD.encode(&root.password),
            ..AuthUserChangePasswordRequest::default()
        })),
        None => found.is_enabled().then_some(Change::Disable(AuthDisableRequest {})),
    };
    let is_deleted = |name: &String| kept_root.is_none() || name != ROOT;
    let users = found.user_names().into_iter().filter(is_deleted);
    let roles = found.role_names().into_iter().filter(is_deleted);
    let users = users.map(|name| Change::DeleteUser(AuthUserDeleteRequest { name }));
    let roles = roles.map(|role| Change::DeleteRole(AuthRoleDeleteRequest { role }));
    first.into_iter().chain(users).chain(roles).collect()
}

#[cfg(test)]
mod tests {
    use braid_proto::error;
    use braid_proto::etcd::authpb::Permission;
    use braid_proto::etcd::etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
        AuthUserGrantRoleRequest,
    };

    use super::*;

    fn grant(key: &'static str, range_end: &'static str) -> Change {
        let perm = Some(Permission { key: key.into(), range_end: range_end.into(), ..Permission::default() });
        Change::GrantPermission(AuthRoleGrantPermissionRequest { name: "app".to_owned(), perm })
    }

    /// `hash` is in base64.
    fn source(hash: &str, key: &'static str) -> Vec<Change> {
        let (name, hashed_password) = ("root".to_owned(), hash.to_owned());
        vec![
            Change::AddRole(AuthRoleAddRequest { name: "app".to_owned() }),
            grant(key, ""),
            Change::AddUser(AuthUserAddRequest { name, hashed_password, ..AuthUserAddRequest::default() }),
            Change::GrantRole(AuthUserGrantRoleRequest { user: "root".to_owned(), role: "root".to_owned() }),
            Change::Enable(AuthEnableRequest {}),
        ]
    }

    fn store_of(changes: &[Change]) -> AuthStore {
        let mut auth_store = AuthStore::default();
        for change in changes {
            let error = auth_store.apply(change.clone()).err();
            assert!(error.is_none_or(|error| error.message == error::USER_EXISTS.message), "{change:?}");
        }
        auth_store
    }

    #[test]
    fn an_interrupted_attempt_is_continued_and_other_users_are_replaced() {
        let changes = source("AAAA", "a");
        let wanted = store_of(&changes);
        assert!((0..=changes.len()).all(|made| deletes(&store_of(&changes[..made]), &wanted).is_empty()));
        for other in [source("BBBB", "a"), source("AAAA", "b")] {
            let all = [other.clone(), deletes(&store_of(&other), &wanted), changes.clone()].concat();
            assert_eq!(facts(&store_of(&all)), facts(&wanted));
            assert!(!all.iter().any(|change| matches!(change, Change::Disable(_))), "no port opens");
        }
    }
}
