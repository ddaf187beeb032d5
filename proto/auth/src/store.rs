//! The book itself, and queries about it.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasherDefault;
use std::sync::OnceLock;

use braid_control::pb::TokenKey;
use braid_proto::error::{self, EtcdStatus};
use braid_proto::etcd::authpb::Permission;
use braid_proto::etcd::authpb::permission::Type;
use braid_proto::key::KeyRange;
use bytes::Bytes;
use rustc_hash::FxHasher;

use crate::range_permissions::RangePermissions;
use crate::required_permissions::Access;
use crate::role::RoleEntry;
use crate::rows::AuthRowKey;

/// The user that authentication requires, and the role with all rights.
pub const ROOT: &str = "root";
/// The role for `braid admin`. It gives no rights to keys.
pub const ADMIN: &str = "braid-admin";
/// The role for monitoring and billing. It shows health, load and sizes, with the names of users and keys, but no values.
pub const MONITOR: &str = "braid-monitor";
/// The rows touched by this many recent changes are remembered, for proxies that follow. Those that lag further behind receive everything.
const RECENT_MAX: usize = 1_024;

#[derive(Clone, Debug, Default)]
pub struct UserEntry {
    /// bcrypt's hash; if empty, no password is accepted.
    pub password: Bytes,
    /// The user can only be identified by a certificate.
    pub no_password: bool,
    /// Sorted.
    pub roles: Vec<String>,
    /// The auth revision at which the user was added or last got a new password. Tokens of older revisions are void.
    pub since: u64,
    /// The combined rights of all roles, computed on first use. Reset when one of the roles changes.
    pub(crate) rights: OnceLock<RangePermissions>,
}

impl PartialEq for UserEntry {
    fn eq(&self, other: &Self) -> bool {
        (&self.password, self.no_password, &self.roles, self.since)
            == (&other.password, other.no_password, &other.roles, other.since)
    }
}

impl UserEntry {
    /// Whether the user has all rights.
    pub fn is_root(&self) -> bool {
        self.has_role(ROOT)
    }

    fn has_role(&self, name: &str) -> bool {
        self.roles.binary_search_by(|role| role.as_str().cmp(name)).is_ok()
    }
}

/// What is remembered of recent changes, in memory only. Two books are equal regardless of this.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentAuthChanges {
    /// The rows that each change has touched.
    rows: VecDeque<Vec<AuthRowKey>>,
    /// How many of the last changes have taken no right away. It may be too low, but never too high.
    pub(crate) harmless: u64,
}

impl PartialEq for RecentAuthChanges {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// See the crate documentation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AuthStore {
    pub(crate) enabled: bool,
    /// Changes that count for the auth revision.
    pub(crate) changes: u64,
    pub(crate) version: u64,
    pub(crate) tokens_since: u64,
    pub(crate) keys: Vec<TokenKey>,
    /// Unsorted, because every request looks up a user twice.
    pub(crate) users: HashMap<String, UserEntry, BuildHasherDefault<FxHasher>>,
    pub(crate) roles: BTreeMap<String, RoleEntry>,
    /// The users with each role. Derived from `users`.
    pub(crate) holders: BTreeMap<String, BTreeSet<String>>,
    pub(crate) recent: RecentAuthChanges,
}

impl AuthStore {
    /// Whether requests need a user.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// etcd's auth revision.
    pub fn revision(&self) -> u64 {
        self.changes + 1
    }

    /// Increases with every change, including those that etcd does not count.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The version of the last change that may have taken a right away. What this version or a later one has allowed is still allowed.
    pub fn restricting_version(&self) -> u64 {
        self.version - self.recent.harmless
    }

    /// The keys that sign tokens, the newest last.
    pub fn token_keys(&self) -> &[TokenKey] {
        &self.keys
    }

    pub fn user(&self, name: &str) -> Option<&UserEntry> {
        self.users.get(name)
    }

    /// Whether a token created at `revision` is still valid for `name`. It is not if the user has since been deleted or got a new password,
    /// or if authentication was off in between.
    pub fn is_token_valid(&self, name: &str, revision: u64) -> bool {
        revision >= self.tokens_since && self.user(name).is_some_and(|user| revision >= user.since)
    }

    /// Whether `name` has this access to all keys of etcd's `(key, range_end)`.
    pub fn is_permitted(&self, name: &str, access: Access, key: &[u8], range_end: &[u8]) -> bool {
        let Some(user) = self.user(name) else { return false };
        user.is_root() || user.rights.get_or_init(|| self.rights(user)).cover(access, key, range_end)
    }

    /// The sorted, disjoint ranges to which the permissions of `name` give this access.
    pub fn permitted(&self, name: &str, access: Access) -> Vec<KeyRange> {
        self.user(name).map_or_else(Vec::new, |user| user.rights.get_or_init(|| self.rights(user)).ranges(access))
    }

    /// Fails unless `name` has all rights.
    ///
    /// # Errors
    /// There is no such user, or it does not have them.
    pub fn require_root(&self, name: &str) -> Result<(), EtcdStatus> {
        match self.user(name) {
            Some(user) if user.is_root() => Ok(()),
            Some(_) => Err(error::PERMISSION_DENIED),
            None => Err(error::USER_NOT_FOUND),
        }
    }

    /// Fails unless `name` may run `braid admin`.
    ///
    /// # Errors
    /// There is no such user, or it may not.
    pub fn require_admin(&self, name: &str) -> Result<(), EtcdStatus> {
        match self.user(name) {
            Some(user) if user.has_role(ADMIN) => Ok(()),
            _ => self.require_root(name),
        }
    }

    /// Whether `name` is root or has the role [`MONITOR`]. That role counts only while it has no permissions: a role with permissions was
    /// created for something else, in etcd or in a release that gave the name no meaning, and its users must not gain rights.
    pub fn is_monitor(&self, name: &str) -> bool {
        let counts = self.roles.get(MONITOR).is_some_and(|role| role.permissions().is_empty());
        self.user(name).is_some_and(|user| user.is_root() || counts && user.has_role(MONITOR))
    }

    fn rights(&self, user: &UserEntry) -> RangePermissions {
        RangePermissions::of(user.roles.iter().filter_map(|role| self.roles.get(role)))
    }

    /// The names of all users, in order.
    pub fn user_names(&self) -> Vec<String> {
        let mut names: Vec<String> = self.users.keys().cloned().collect();
        names.sort_unstable();
        names
    }

    /// The names of all roles, in order.
    pub fn role_names(&self) -> Vec<String> {
        self.roles.keys().cloned().collect()
    }

    /// The roles of a user.
    ///
    /// # Errors
    /// There is no such user.
    pub fn roles_of(&self, name: &str) -> Result<Vec<String>, EtcdStatus> {
        self.user(name).map(|user| user.roles.clone()).ok_or(error::USER_NOT_FOUND)
    }

    /// The permissions of a role.
    ///
    /// # Errors
    /// There is no such role.
    pub fn permissions(&self, role: &str) -> Result<Vec<Permission>, EtcdStatus> {
        let permissions = self.roles.get(role).ok_or(error::ROLE_NOT_FOUND)?.permissions();
        let everything =
            || Permission { perm_type: Type::Readwrite.into(), key: Bytes::new(), range_end: Bytes::from_static(&[0]) };
        Ok(if role == ROOT { vec![everything()] } else { permissions.to_vec() })
    }

    /// The rows that have changed since `version`; `None` if that is too long ago, or never existed.
    pub fn changed_since(&self, version: u64) -> Option<BTreeSet<&AuthRowKey>> {
        let behind = usize::try_from(self.version.checked_sub(version)?).ok()?;
        let begin = self.recent.rows.len().checked_sub(behind)?;
        Some(self.recent.rows.range(begin..).flatten().collect())
    }

    /// Records a change that touched `rows`, and that may have taken a right away.
    pub(crate) fn remember(&mut self, rows: Vec<AuthRowKey>) {
        (self.version, self.recent.harmless) = (self.version + 1, 0);
        if self.recent.rows.len() >= RECENT_MAX {
            self.recent.rows.pop_front();
        }
        self.recent.rows.push_back(rows);
    }

    /// Replaces a user; `None` deletes it.
    pub(crate) fn set_user(&mut self, name: &str, user: Option<UserEntry>) {
        let before = match user {
            Some(user) => {
                for role in &user.roles {
                    self.holders.entry(role.clone()).or_default().insert(name.to_owned());
                }
                self.users.insert(name.to_owned(), user)
            }
            None => self.users.remove(name),
        };
        let has = |role: &String| self.users.get(name).is_some_and(|user| user.roles.binary_search(role).is_ok());
        let lost: Vec<String> = before.into_iter().flat_map(|user| user.roles).filter(|role| !has(role)).collect();
        for role in lost {
            if let Some(holders) = self.holders.get_mut(&role) {
                holders.remove(name);
                if holders.is_empty() {
                    self.holders.remove(&role);
                }
            }
        }
    }

    /// Replaces a role; `None` deletes it. Resets the rights of its users.
    pub(crate) fn set_role(&mut self, name: &str, role: Option<RoleEntry>) {
        match role {
            Some(role) => _ = self.roles.insert(name.to_owned(), role),
            None => _ = self.roles.remove(name),
        }
        self.reset_rights(name);
    }

    /// Resets the rights of the users of a role that has changed.
    pub(crate) fn reset_rights(&mut self, role: &str) {
        for holder in self.holders.get(role).into_iter().flatten() {
            if let Some(user) = self.users.get_mut(holder) {
                user.rights = OnceLock::new();
            }
        }
    }
}
