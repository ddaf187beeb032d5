//! Gives a cluster that is being filled exactly the users and roles of its source.
//!
//! Placement replaces all users and roles with one entry of its log, so it does not matter which ones the cluster had. A command sends them
//! in one message, which bounds the size of that entry.

use braid_auth::AuthStore;
use braid_control::loss;
use braid_control::pb::user_change::Change;
use braid_control::pb::{ChangeUsersRequest, CheckpointRestoreRequest, UserChange, UserChanges};
use braid_placement_client::MESSAGE_BYTES_MAX;
use braid_proto::cluster_version::Gate;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::AuthRoleGrantPermissionRequest;
use braid_proto::key::KeyRange;
use braid_store_client::read_revision::placement_unavailable;
use braid_world::world;
use tonic::Status;

use super::{PART_BYTES_MAX, resumable, until_accepted, until_known};
use crate::backup::timeouts;
use crate::context::ProxyContext;
use crate::control_calls::ControlCalls as _;

mod replay;

const _: () = assert!(PART_BYTES_MAX < MESSAGE_BYTES_MAX);

/// `Gate::Since0_8`: for [`replay`], errors which say that a change was made before.
const REPEATED: [error::EtcdStatus; 4] =
    [error::USER_EXISTS, error::ROLE_EXISTS, error::USER_NOT_FOUND, error::ROLE_NOT_FOUND];

/// `source` has the changes that create them in an empty cluster.
pub async fn restore(context: &ProxyContext, source: &[UserChange]) -> Result<(), Status> {
    let (mut changes, mut wanted) = (Vec::new(), AuthStore::default());
    for change in source.iter().filter_map(|change| change.change.as_ref()) {
        if let Some(grant) = grants_nothing(change) {
            tracing::warn!(role = grant.name, "skipped a permission for an empty key range, which grants nothing");
            continue;
        }
        wanted.apply(change.clone())?;
        changes.push(change.clone());
    }
    if !context.placement.cluster_version().allows(Gate::Since0_8) {
        return replay::run(context, changes, &wanted).await;
    }
    let changes = changes.into_iter().map(|change| UserChange { change: Some(change) }).collect();
    let request = CheckpointRestoreRequest { users: Some(UserChanges { changes }), ..Default::default() };
    resumable::send(context, request).await.map(drop)
}

/// Makes all earlier tokens void, and continues above `source_revision`, the source's auth revision. Otherwise a JWT that the source has
/// revoked would be valid here, and a new password would not revoke it.
pub async fn void_tokens(context: &ProxyContext, source_revision: u64) -> Result<(), Status> {
    let revision = loss::next_auth_revision(source_revision, world::unix_ms());
    until_known(true, |_| apply(context, Change::VoidTokens(revision))).await
}

async fn apply(context: &ProxyContext, change: Change) -> Result<(), Status> {
    let timeouts = timeouts();
    let request = ChangeUsersRequest { change: Some(UserChange { change: Some(change) }) };
    let response = until_accepted(|| context.placement.change_users(request.clone(), timeouts.deadline)).await;
    match response.map_err(|error| placement_unavailable(error, timeouts))?.error {
        Some(error) if !REPEATED.iter().any(|repeated| repeated.message == error.message) => Err(error.into()),
        _ => Ok(()),
    }
}

/// The grant of a permission whose range of keys is empty. Old versions of etcd have accepted such grants and keep them; neither braid nor
/// newer versions do.
fn grants_nothing(change: &Change) -> Option<&AuthRoleGrantPermissionRequest> {
    let Change::GrantPermission(grant) = change else { return None };
    let range = grant.perm.as_ref().map(|permission| KeyRange::user(&permission.key, &permission.range_end));
    range.is_some_and(|range| range.is_empty()).then_some(grant)
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::authpb::Permission;

    use super::*;

    fn grant(key: &'static str, range_end: &'static str) -> Change {
        let perm = Some(Permission { key: key.into(), range_end: range_end.into(), ..Permission::default() });
        Change::GrantPermission(AuthRoleGrantPermissionRequest { name: "app".to_owned(), perm })
    }

    #[test]
    fn only_permissions_for_no_key_are_left_out() {
        let is_left_out = |(key, range_end)| grants_nothing(&grant(key, range_end)).is_some();
        assert!([("b", "a"), ("b", "b")].into_iter().all(is_left_out));
        assert!(![("b", ""), ("b", "\0"), ("b", "c"), ("\0", "\0")].into_iter().any(is_left_out));
    }
}
