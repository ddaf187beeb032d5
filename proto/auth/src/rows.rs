//! The book as rows: one per user, one per role, and one for everything else.
//!
//! | key         | value        | holds                                                  |
//! |-------------|--------------|--------------------------------------------------------|
//! | `a`         | `StoredAuth` | whether authentication is on, revisions, keys of tokens |
//! | `o`, a name | `StoredRole` | a role                                                 |
//! | `u`, a name | `StoredUser` | a user                                                 |

use std::sync::OnceLock;

use braid_control::pb::{StoredAuth, StoredUser, UserRow};
use prost::Message;
use thiserror::Error;

use crate::role::RoleEntry;
use crate::store::{AuthStore, UserEntry};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AuthRowKey {
    /// `a`
    Settings,
    /// `o`
    Role(String),
    /// `u`
    User(String),
}

#[derive(Debug, Error, PartialEq, Eq)]
#[error("an auth record is corrupt, or was written by a newer version")]
pub struct AuthRowError;

impl AuthRowKey {
    pub fn key(&self) -> Vec<u8> {
        let named = |tag: u8, name: &str| [&[tag], name.as_bytes()].concat();
        match self {
            AuthRowKey::Settings => vec![b'a'],
            AuthRowKey::Role(name) => named(b'o', name),
            AuthRowKey::User(name) => named(b'u', name),
        }
    }

    /// The row with this key; `None` if it does not belong to the book.
    pub fn from_key(key: &[u8]) -> Option<Self> {
        let name = |name: &[u8]| String::from_utf8(name.to_vec()).ok();
        match key.split_first()? {
            (b'a', []) => Some(AuthRowKey::Settings),
            (b'o', role) => name(role).map(AuthRowKey::Role),
            (b'u', user) => name(user).map(AuthRowKey::User),
            _ => None,
        }
    }
}

impl AuthStore {
    /// The value of a row; `None` if it does not exist.
    pub fn row(&self, name: &AuthRowKey) -> Option<Vec<u8>> {
        match name {
            AuthRowKey::Settings => {
                let Self { enabled, changes, version, tokens_since, .. } = *self;
                Some(StoredAuth { enabled, changes, version, tokens_since, keys: self.keys.clone() }.encode_to_vec())
            }
            AuthRowKey::Role(role) => Some(self.roles.get(role)?.row().to_vec()),
            AuthRowKey::User(user) => {
                let UserEntry { password, no_password, roles, since, .. } = self.users.get(user)?.clone();
                Some(StoredUser { password, no_password, roles, since }.encode_to_vec())
            }
        }
    }

    pub fn rows(&self) -> Vec<UserRow> {
        let roles = self.roles.keys().cloned().map(AuthRowKey::Role);
        let users = self.user_names().into_iter().map(AuthRowKey::User);
        std::iter::once(AuthRowKey::Settings).chain(roles).chain(users).map(|name| self.wire_row(&name)).collect()
    }

    /// A row as it is sent to proxies.
    pub fn wire_row(&self, name: &AuthRowKey) -> UserRow {
        UserRow { name: name.key().into(), value: self.row(name).map(Into::into) }
    }

    /// Takes over a row from another book, or from before a restart. `None` deletes it.
    ///
    /// # Errors
    /// The value does not belong to this kind of row.
    pub fn apply_row(&mut self, name: &AuthRowKey, value: Option<&[u8]>) -> Result<(), AuthRowError> {
        match name {
            AuthRowKey::Settings => {
                let stored: StoredAuth = decode(value.unwrap_or_default())?;
                let StoredAuth { enabled, changes, version, tokens_since, keys } = stored;
                (self.enabled, self.changes, self.version) = (enabled, changes, version);
                (self.tokens_since, self.keys, self.recent.harmless) = (tokens_since, keys, 0);
            }
            AuthRowKey::Role(role) => {
                let stored = value.map(RoleEntry::decode).transpose().map_err(|_| AuthRowError)?;
                self.set_role(role, stored);
            }
            AuthRowKey::User(user) => {
                let stored = value.map(decode::<StoredUser>).transpose()?;
                self.set_user(user, stored.map(as_user));
            }
        }
        Ok(())
    }
}

fn as_user(stored: StoredUser) -> UserEntry {
    let StoredUser { password, no_password, roles, since } = stored;
    UserEntry { password, no_password, roles, since, rights: OnceLock::new() }
}

fn decode<M: Message + Default>(value: &[u8]) -> Result<M, AuthRowError> {
    M::decode(value).map_err(|_| AuthRowError)
}
