//! Members, stores and proxies join, leave and change their addresses.

pub(crate) mod addresses;
mod discovery;
mod join;
pub(crate) mod members;
mod readiness;
