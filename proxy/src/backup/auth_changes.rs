//! Converts users and roles to the changes that create them in a restored cluster.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_auth::AuthStore;
use braid_control::pb::UserChange;
use braid_control::pb::user_change::Change;
use braid_proto::etcd::authpb::UserAddOptions;
use braid_proto::etcd::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
};

/// The changes that create `auth_store`.
pub fn changes(auth_store: &AuthStore) -> Vec<UserChange> {
    let mut changes = Vec::new();
    for name in auth_store.role_names() {
        changes.push(Change::AddRole(AuthRoleAddRequest { name: name.clone() }));
        // The root role has all rights because of its name.
        let permissions =
            if name == braid_auth::ROOT { Vec::new() } else { auth_store.permissions(&name).unwrap_or_default() };
        let grant = |permission| AuthRoleGrantPermissionRequest { name: name.clone(), perm: Some(permission) };
        changes.extend(permissions.into_iter().map(grant).map(Change::GrantPermission));
    }
    for name in auth_store.user_names() {
        let Some(user) = auth_store.user(&name) else { continue };
        changes.push(Change::AddUser(AuthUserAddRequest {
            name: name.clone(),
            hashed_password: STANDARD.encode(&user.password),
            options: Some(UserAddOptions { no_password: user.no_password }),
            ..AuthUserAddRequest::default()
        }));
        let grant = |role: &String| AuthUserGrantRoleRequest { user: name.clone(), role: role.clone() };
        changes.extend(user.roles.iter().map(grant).map(Change::GrantRole));
    }
    if auth_store.is_enabled() {
        changes.push(Change::Enable(AuthEnableRequest {}));
    }
    changes.into_iter().map(|change| UserChange { change: Some(change) }).collect()
}
