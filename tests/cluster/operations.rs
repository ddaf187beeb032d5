//! Tools for administrators: `braid admin`, the console, health, metrics and alerts.

mod admin;
pub(crate) mod alerts;
mod concurrent_admin;
pub(crate) mod consistency;
pub(crate) mod console;
mod health;
mod http_endpoints;
mod last_hour;
mod load_sources;
mod top;
