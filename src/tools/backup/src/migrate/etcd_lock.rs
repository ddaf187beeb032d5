//! The changes of users that lock clients out of an etcd, and those that revert them. Pure.
//!
//! The migration gets a user with the role root, whose password is only in the state directory. All other users lose their roles, and
//! authentication is enabled. The user root has to keep its role, so it loses its password instead. None of this takes a revision.

use braid_control::pb::UserChange;
use braid_control::pb::user_change::Change;
use braid_proto::etcd::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use serde::{Deserialize, Serialize};

/// The user with all rights, and its role. etcd requires this name for both.
pub const ROOT: &str = "root";

/// What a lock changes, with the previous values.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EtcdLock {
    /// The migration's user: [`ROOT`], unless etcd has a user of that name.
    pub user: String,
    /// Commands log in as that user. Otherwise the operator's login works, and only [`Self::add_user`] may be in effect.
    pub has_login: bool,
    /// Whether etcd had users of its own.
    pub had_users: bool,
    was_enabled: bool,
    /// Of etcd's own user root, in base64, if it has a password.
    root_hash: Option<String>,
    /// Whether etcd's own user root lacks the role root, without which authentication cannot be enabled.
    root_lacks_role: bool,
    /// Users other than root, with each of their roles.
    grants: Vec<(String, String)>,
    /// `Gate::Since0_8`: always false. A command of 0.7.0 cannot read a lock without this field.
    has_added_role: bool,
}

impl EtcdLock {
    /// The lock of the migration `id` on an etcd that has `users`.
    pub fn new(id: u64, users: &[UserChange]) -> Self {
        let mut lock = Self { user: ROOT.to_owned(), ..Self::default() };
        for change in users.iter().filter_map(|change| change.change.as_ref()) {
            lock.had_users |= matches!(change, Change::AddUser(_));
            match change {
                Change::AddUser(user) if user.name == ROOT => {
                    lock.user = format!("braid-migrate-{id:x}");
                    lock.root_hash = Some(user.hashed_password.clone()).filter(|hash| !hash.is_empty());
                    lock.root_lacks_role = true;
                }
                Change::GrantRole(grant) if grant.user == ROOT => lock.root_lacks_role &= grant.role != ROOT,
                Change::GrantRole(grant) => lock.grants.push((grant.user.clone(), grant.role.clone())),
                Change::Enable(_) => lock.was_enabled = true,
                _ => {}
            }
        }
        // Until authentication is enabled, any login works.
        lock.has_login = !lock.was_enabled;
        lock
    }

    /// Leaves the password of root alone, for an etcd that cannot set it from a hash.
    pub fn keep_root_password(&mut self) {
        self.root_hash = None;
    }

    /// The first step of locking.
    pub fn add_user(&self, password: &str) -> Vec<Change> {
        let (name, password) = (self.user.clone(), password.to_owned());
        vec![Change::AddUser(AuthUserAddRequest { name, password, ..Default::default() }), grant(&self.user, ROOT)]
    }

    /// The second step of locking.
    pub fn withdraw_rights(&self, password: &str) -> Vec<Change> {
        let mut changes: Vec<Change> = self.grants.iter().map(|(user, role)| revoke(user, role)).collect();
        changes.extend(self.root_hash.as_ref().map(|_| set_root_password(password, "")));
        changes.extend(self.root_lacks_role.then(|| grant(ROOT, ROOT)));
        changes.extend((!self.was_enabled).then_some(Change::Enable(AuthEnableRequest {})));
        changes
    }

    /// Reverts [`Self::withdraw_rights`].
    pub fn restore_rights(&self) -> Vec<Change> {
        let mut changes = Vec::from_iter((!self.was_enabled).then_some(Change::Disable(AuthDisableRequest {})));
        changes.extend(self.root_lacks_role.then(|| revoke(ROOT, ROOT)));
        changes.extend(self.root_hash.as_ref().map(|hash| set_root_password("", hash)));
        changes.extend(self.grants.iter().map(|(user, role)| grant(user, role)));
        changes
    }

    /// Reverts [`Self::add_user`].
    pub fn delete_user(&self) -> Vec<Change> {
        vec![Change::DeleteUser(AuthUserDeleteRequest { name: self.user.clone() })]
    }
}

fn grant(user: &str, role: &str) -> Change {
    Change::GrantRole(AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() })
}

fn revoke(user: &str, role: &str) -> Change {
    Change::RevokeRole(AuthUserRevokeRoleRequest { name: user.to_owned(), role: role.to_owned() })
}

fn set_root_password(password: &str, hash: &str) -> Change {
    let (name, password, hashed_password) = (ROOT.to_owned(), password.to_owned(), hash.to_owned());
    Change::ChangePassword(AuthUserChangePasswordRequest { name, password, hashed_password })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(changes: Vec<Change>) -> EtcdLock {
        EtcdLock::new(0xab, &changes.into_iter().map(|change| UserChange { change: Some(change) }).collect::<Vec<_>>())
    }

    fn user(name: &str, hash: &str) -> Change {
        let (name, hashed_password) = (name.to_owned(), hash.to_owned());
        Change::AddUser(AuthUserAddRequest { name, hashed_password, ..Default::default() })
    }

    #[test]
    fn etcd_with_authentication_loses_its_roles_and_the_password_of_root() {
        let enable = Change::Enable(AuthEnableRequest {});
        let lock = lock(vec![user("ann", "a"), grant("ann", ROOT), user(ROOT, "r"), grant(ROOT, ROOT), enable]);
        assert_eq!(lock.user, "braid-migrate-ab");
        assert_eq!(lock.withdraw_rights("p"), [revoke("ann", ROOT), set_root_password("p", "")]);
        assert_eq!(lock.restore_rights(), [set_root_password("", "r"), grant("ann", ROOT)]);
    }

    #[test]
    fn authentication_is_enabled_last_and_disabled_first() {
        let (enable, disable) = (Change::Enable(AuthEnableRequest {}), Change::Disable(AuthDisableRequest {}));
        let without_role = lock(vec![user(ROOT, "")]);
        assert_eq!(without_role.withdraw_rights("p"), [grant(ROOT, ROOT), enable.clone()]);
        assert_eq!(without_role.restore_rights(), [disable.clone(), revoke(ROOT, ROOT)]);
        let empty = lock(Vec::new());
        assert!(empty.user == ROOT && !empty.had_users);
        assert_eq!((empty.withdraw_rights("p"), empty.restore_rights()), (vec![enable], vec![disable]));
    }
}
