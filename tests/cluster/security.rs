//! TLS, authentication, access to ports and the audit log.

mod access;
mod audit;
mod auth;
mod client_certificates;
mod inherited_guards;
mod monitor;
mod peer_credential;
mod peer_tls_rollout;
pub(crate) mod tls;
