//! The book as rows: one per user, one per role, and one for everything else.
//!
//! | key         | value        | holds                                                  |
//! |-------------|--------------|--------------------------------------------------------|
//! | `a`         | `StoredAuth` | whether authentication is on, revisions, keys of tokens |
//! | `o`, a name | `StoredRole` | a role                                                 |
//! | `u`, a name | `StoredUser` | a user                                                 |

use std::sync::OnceLock;

use braid_proto::pb::{StoredAuth, StoredRole, StoredUser, UserRow};
use prost::Message;
use thiserror::Error;

use crate::book::{AuthStore, User};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Name {
    /// `a`
    Settings,
    /// `o`
    Role(String),
    /// `u`
    User(String),
}

#[derive(Debug, Error, PartialEq, Eq)]
#[error("an auth record is corrupt, or was written by a newer version")]
pub struct RowError;

impl Name {
    pub fn key(&self) -> Vec<u8> {
        let named = |tag: u8, name: &str| [&[tag], name.as_bytes()].concat();
        match self {
            Name::Settings => vec![b'a'],
            Name::Role(name) => named(b'o', name),
            Name::User(name) => named(b'u', name),
        }
    }

    /// The row with this key; `None` if it does not belong to the book.
    pub fn from_key(key: &[u8]) -> Option<Self> {
        let name = |name: &[u8]| String::from_utf8(name.to_vec()).ok();
        match key.split_first()? {
            (b'a', []) => Some(Name::Settings),
            (b'o', role) => name(role).map(Name::Role),
            (b'u', user) => name(user).map(Name::User),
            _ => None,
        }
    }
}

impl AuthStore {
    /// The value of a row; `None` if it does not exist.
    pub fn row(&self, name: &Name) -> Option<Vec<u8>> {
        match name {
            Name::Settings => {
                let Self { enabled, changes, version, tokens_since, .. } = *self;
                Some(StoredAuth { enabled, changes, version, tokens_since, keys: self.keys.clone() }.encode_to_vec())
            }
            Name::Role(role) => {
                let permissions = self.roles.get(role)?.clone();
                Some(StoredRole { permissions }.encode_to_vec())
            }
            Name::User(user) => {
                let User { password, no_password, roles, since, .. } = self.users.get(user)?.clone();
                Some(StoredUser { password, no_password, roles, since }.encode_to_vec())
            }
        }
    }

    pub fn rows(&self) -> Vec<UserRow> {
        let roles = self.roles.keys().cloned().map(Name::Role);
        let users = self.user_names().into_iter().map(Name::User);
        std::iter::once(Name::Settings).chain(roles).chain(users).map(|name| self.sent(&name)).collect()
    }

    /// A row as it is sent to proxies.
    pub fn sent(&self, name: &Name) -> UserRow {
        UserRow { name: name.key().into(), value: self.row(name).map(Into::into) }
    }

    /// Takes over a row from another book, or from before a restart. `None` deletes it.
    ///
    /// # Errors
    /// The value does not belong to this kind of row.
    pub fn take(&mut self, name: &Name, value: Option<&[u8]>) -> Result<(), RowError> {
        match name {
            Name::Settings => {
                let stored: StoredAuth = decode(value.unwrap_or_default())?;
                let StoredAuth { enabled, changes, version, tokens_since, keys } = stored;
                (self.enabled, self.changes, self.version) = (enabled, changes, version);
                (self.tokens_since, self.keys) = (tokens_since, keys);
            }
            Name::Role(role) => {
                let stored = value.map(decode::<StoredRole>).transpose()?;
                self.set_role(role, stored.map(|stored| stored.permissions));
            }
            Name::User(user) => {
                let stored = value.map(decode::<StoredUser>).transpose()?;
                self.set_user(user, stored.map(as_user));
            }
        }
        Ok(())
    }
}

fn as_user(stored: StoredUser) -> User {
    let StoredUser { password, no_password, roles, since } = stored;
    User { password, no_password, roles, since, rights: OnceLock::new() }
}

fn decode<M: Message + Default>(value: &[u8]) -> Result<M, RowError> {
    M::decode(value).map_err(|_| RowError)
}
