//! Users, roles and their rights to keys, as a pure value.
//!
//! ```text
//!   UserChange ──► AuthStore::apply ──► names of rows that changed ──► placement's data, proxies ──► AuthStore::take
//!   a request  ──► RequiredPermissions ──► AuthStore::is_permitted: a binary search in the user's merged ranges
//! ```
//!
//! The placement group applies changes. Proxies receive the changed rows and make the decisions. Both have the whole `AuthStore` in memory.
//! The cost of a change depends only on the size of its rows, and the cost of a check does not depend on other users and their roles.
//!
//! Errors and results are the same as etcd's. Tokens and passwords are handled by the proxies.

mod change;
mod pages;
mod range_permissions;
mod required_permissions;
mod role;
mod rows;
mod store;

#[cfg(test)]
mod tests;

pub use pages::{PAGE_BYTES, PageReader};
pub use required_permissions::{Access, RequestedKeys, RequiredPermissions};
pub use rows::{AuthRowError, AuthRowKey};
pub use store::{AuthStore, ROOT, UserEntry};
