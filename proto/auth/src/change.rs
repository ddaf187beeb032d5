//! Changes to the book. The checks are in etcd's order, so a request with two errors gets the same one.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_control::pb::user_change::Change;
use braid_control::pb::{TokenKey, UserChanges};
use braid_proto::error::{self, EtcdStatus};
use braid_proto::etcd::authpb::Permission;
use braid_proto::etcd::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use bytes::Bytes;

use crate::role::RoleEntry;
use crate::rows::AuthRowKey;
use crate::store::{AuthStore, MONITOR, ROOT, UserEntry};

/// Keys for signing tokens: the newest, and the previous one until its tokens have expired.
const KEYS_MAX: usize = 2;
/// The highest auth revision that a change can ask for. A JWT carries the revision as a double, and later changes need room.
const REVISION_MAX: u64 = 1 << 52;

/// The rows touched by a change; none if nothing had to be changed.
type ChangedRows = Result<Vec<AuthRowKey>, EtcdStatus>;

impl AuthStore {
    /// Applies one change. The result is the same on every member.
    ///
    /// # Errors
    /// etcd's errors. Nothing has changed then.
    pub fn apply(&mut self, change: Change) -> ChangedRows {
        let counts = !matches!(change, Change::Enable(_) | Change::TokenKey(_));
        let harmless = if self.is_harmless(&change) { self.recent.harmless + 1 } else { 0 };
        let mut changed = match change {
            Change::Enable(_) => self.enable(),
            Change::Disable(_) => Ok(self.disable()),
            Change::AddUser(add) => self.add_user(&add),
            Change::DeleteUser(delete) => self.delete_user(&delete.name),
            Change::ChangePassword(change) => self.change_password(&change),
            Change::GrantRole(grant) => self.grant_role(grant),
            Change::RevokeRole(revoke) => self.revoke_role(&revoke),
            Change::AddRole(add) => self.add_role(&add.name),
            Change::DeleteRole(delete) => self.delete_role(&delete.role),
            Change::GrantPermission(grant) => self.grant_permission(grant),
            Change::RevokePermission(revoke) => self.revoke_permission(&revoke),
            Change::TokenKey(key) => Ok(self.add_key(key)),
            Change::VoidTokens(revision) => Ok(self.void_tokens(revision)),
            Change::Replace(users) => self.replace(users),
        }?;
        if !changed.is_empty() {
            self.changes += u64::from(counts);
            if changed[0] != AuthRowKey::Settings {
                changed.insert(0, AuthRowKey::Settings);
            }
            self.remember(changed.clone());
            self.recent.harmless = harmless;
        }
        Ok(changed)
    }

    /// Whether every request that is allowed now is also allowed after `change`.
    fn is_harmless(&self, change: &Change) -> bool {
        match change {
            Change::Enable(_) | Change::Replace(_) => false,
            _ if !self.enabled => true,
            Change::AddUser(_) | Change::AddRole(_) | Change::GrantRole(_) => true,
            // A permission replaces the one for the same keys, which may allow more. Any permission ends the rights of `MONITOR`.
            Change::GrantPermission(AuthRoleGrantPermissionRequest { name, perm: Some(new) }) => {
                name != MONITOR && self.roles.get(name).is_some_and(|role| !role.has(&new.key, &new.range_end))
            }
            _ => false,
        }
    }

    fn next_revision(&self) -> u64 {
        self.revision() + 1
    }

    fn enable(&mut self) -> ChangedRows {
        if self.enabled {
            return Ok(Vec::new());
        }
        let root = self.users.get(ROOT).ok_or(error::ROOT_USER_NOT_EXIST)?;
        if !root.is_root() {
            return Err(error::ROOT_ROLE_NOT_EXIST);
        }
        self.enabled = true;
        Ok(vec![AuthRowKey::Settings])
    }

    /// This makes all tokens void, as in etcd.
    fn disable(&mut self) -> Vec<AuthRowKey> {
        if !self.enabled {
            return Vec::new();
        }
        self.enabled = false;
        self.tokens_since = self.next_revision();
        vec![AuthRowKey::Settings]
    }

    /// The change itself counts too, so the auth revision is at least `revision` afterwards.
    fn void_tokens(&mut self, revision: u64) -> Vec<AuthRowKey> {
        self.changes = self.changes.max(revision.min(REVISION_MAX).saturating_sub(2));
        self.tokens_since = self.next_revision();
        vec![AuthRowKey::Settings]
    }

    /// Touches only the rows that differ, so a user whose password stays also keeps its tokens.
    fn replace(&mut self, users: UserChanges) -> ChangedRows {
        let mut wanted = Self::default();
        for change in users.changes.into_iter().filter_map(|change| change.change) {
            wanted.apply(change)?;
        }
        let mut changed = match wanted.enabled {
            true => Vec::from_iter((!std::mem::replace(&mut self.enabled, true)).then_some(AuthRowKey::Settings)),
            false => self.disable(),
        };
        for name in BTreeSet::from_iter([self.role_names(), wanted.role_names()].concat()) {
            let role = wanted.roles.remove(&name);
            if role.as_ref() != self.roles.get(&name) {
                self.set_role(&name, role);
                changed.push(AuthRowKey::Role(name));
            }
        }
        for name in BTreeSet::from_iter([self.user_names(), wanted.user_names()].concat()) {
            let user = wanted.users.remove(&name).map(|user| {
                let kept = self.users.get(&name).filter(|found| found.password == user.password);
                UserEntry { since: kept.map_or(self.next_revision(), |found| found.since), ..user }
            });
            if user.as_ref() != self.users.get(&name) {
                self.set_user(&name, user);
                changed.push(AuthRowKey::User(name));
            }
        }
        Ok(changed)
    }

    fn add_key(&mut self, key: TokenKey) -> Vec<AuthRowKey> {
        let id = self.keys.last().map_or(1, |last| last.id + 1);
        self.keys.push(TokenKey { id, ..key });
        if self.keys.len() > KEYS_MAX {
            self.keys.remove(0);
        }
        vec![AuthRowKey::Settings]
    }

    fn add_user(&mut self, add: &AuthUserAddRequest) -> ChangedRows {
        if add.name.is_empty() {
            return Err(error::USER_EMPTY);
        }
        if self.users.contains_key(&add.name) {
            return Err(error::USER_EXISTS);
        }
        let no_password = add.options.is_some_and(|options| options.no_password);
        let password = if no_password { Bytes::new() } else { hash(&add.hashed_password)? };
        let since = self.next_revision();
        let user = UserEntry { password, no_password, roles: Vec::new(), since, rights: OnceLock::new() };
        self.set_user(&add.name, Some(user));
        Ok(vec![AuthRowKey::User(add.name.clone())])
    }

    fn delete_user(&mut self, name: &str) -> ChangedRows {
        if self.enabled && name == ROOT {
            return Err(error::INVALID_AUTH_MGMT);
        }
        if !self.users.contains_key(name) {
            return Err(error::USER_NOT_FOUND);
        }
        self.set_user(name, None);
        Ok(vec![AuthRowKey::User(name.to_owned())])
    }

    fn change_password(&mut self, change: &AuthUserChangePasswordRequest) -> ChangedRows {
        let since = self.next_revision();
        let user = self.users.get_mut(&change.name).ok_or(error::USER_NOT_FOUND)?;
        user.password = if user.no_password { Bytes::new() } else { hash(&change.hashed_password)? };
        user.since = since;
        Ok(vec![AuthRowKey::User(change.name.clone())])
    }

    fn grant_role(&mut self, grant: AuthUserGrantRoleRequest) -> ChangedRows {
        let AuthUserGrantRoleRequest { user: name, role } = grant;
        let mut user = self.users.get(&name).ok_or(error::USER_NOT_FOUND)?.clone();
        // The role with all rights needs no row.
        if role != ROOT && !self.roles.contains_key(&role) {
            return Err(error::ROLE_NOT_FOUND);
        }
        let Err(at) = user.roles.binary_search(&role) else { return Ok(Vec::new()) };
        user.roles.insert(at, role);
        user.rights = OnceLock::new();
        self.set_user(&name, Some(user));
        Ok(vec![AuthRowKey::User(name)])
    }

    fn revoke_role(&mut self, revoke: &AuthUserRevokeRoleRequest) -> ChangedRows {
        let AuthUserRevokeRoleRequest { name, role } = revoke;
        if self.enabled && name == ROOT && role == ROOT {
            return Err(error::INVALID_AUTH_MGMT);
        }
        if !self.users.contains_key(name) {
            return Err(error::USER_NOT_FOUND);
        }
        match self.take_role(name, role) {
            true => Ok(vec![AuthRowKey::User(name.clone())]),
            false => Err(error::ROLE_NOT_GRANTED),
        }
    }

    /// Removes a role from a user; returns false if the user did not have it.
    fn take_role(&mut self, name: &str, role: &str) -> bool {
        let Some(mut user) = self.users.get(name).cloned() else { return false };
        let Ok(at) = user.roles.binary_search_by(|known| known.as_str().cmp(role)) else { return false };
        user.roles.remove(at);
        user.rights = OnceLock::new();
        self.set_user(name, Some(user));
        true
    }

    fn add_role(&mut self, name: &str) -> ChangedRows {
        if name.is_empty() {
            return Err(error::ROLE_EMPTY);
        }
        if self.roles.contains_key(name) {
            return Err(error::ROLE_EXISTS);
        }
        self.set_role(name, Some(RoleEntry::default()));
        Ok(vec![AuthRowKey::Role(name.to_owned())])
    }

    fn delete_role(&mut self, name: &str) -> ChangedRows {
        if self.enabled && name == ROOT {
            return Err(error::INVALID_AUTH_MGMT);
        }
        if !self.roles.contains_key(name) {
            return Err(error::ROLE_NOT_FOUND);
        }
        self.set_role(name, None);
        let holders: Vec<String> = self.holders.get(name).into_iter().flatten().cloned().collect();
        holders.iter().for_each(|holder| _ = self.take_role(holder, name));
        let role = AuthRowKey::Role(name.to_owned());
        Ok(std::iter::once(role).chain(holders.into_iter().map(AuthRowKey::User)).collect())
    }

    fn grant_permission(&mut self, grant: AuthRoleGrantPermissionRequest) -> ChangedRows {
        let new = grant.perm.ok_or(error::PERMISSION_NOT_GIVEN)?;
        if !names_keys(&new) {
            return Err(error::INVALID_AUTH_MGMT);
        }
        self.roles.get_mut(&grant.name).ok_or(error::ROLE_NOT_FOUND)?.grant(new);
        self.reset_rights(&grant.name);
        Ok(vec![AuthRowKey::Role(grant.name)])
    }

    fn revoke_permission(&mut self, revoke: &AuthRoleRevokePermissionRequest) -> ChangedRows {
        let role = self.roles.get_mut(&revoke.role).ok_or(error::ROLE_NOT_FOUND)?;
        if !role.revoke(&revoke.key, &revoke.range_end) {
            return Err(error::PERMISSION_NOT_GRANTED);
        }
        self.reset_rights(&revoke.role);
        Ok(vec![AuthRowKey::Role(revoke.role.clone())])
    }
}

fn hash(text: &str) -> Result<Bytes, EtcdStatus> {
    STANDARD.decode(text).map(Into::into).map_err(|_| error::NO_PASSWORD_USER)
}

/// Whether a permission covers any key: a single one, all from one on, or those up to a greater one.
fn names_keys(permission: &Permission) -> bool {
    let Permission { key, range_end, .. } = permission;
    !key.is_empty() && (range_end.is_empty() || key < range_end || range_end[..] == [0])
}
