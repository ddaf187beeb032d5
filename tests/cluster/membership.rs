//! Members, stores and proxies join, leave and change their addresses.

pub(crate) mod addresses;
mod discovery;
mod growth;
mod join;
pub(crate) mod members;
mod readiness;
