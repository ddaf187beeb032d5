//! The control plane's messages and rules: administration, backups and restores, users, audit records, and placement's state.
//!
//! Placement, the proxy and the commands use this crate. No crate of the store does, so a change here does not recompile the stores.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

pub mod admin;
pub mod alarm;
pub mod audit;
pub mod backup_status;
pub mod command_version;
pub mod loss;

/// The messages and services of the files in `proto/proto/braid` that `CONTROL_FILES` lists (`proto/generate.rs`).
#[allow(clippy::all, reason = "generated from the .proto files, where the docs are")]
pub mod pb {
    tonic::include_proto!("braid");
}
