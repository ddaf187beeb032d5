//! Mechanisms that proxy, store and placement share, such as the connection pool and the memory budget.
//!
//! They are separate from `braid-proto`, so that changing them does not recompile the generated messages and the crates that need only
//! those.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

pub mod backup_blocks;
pub mod backup_versions;
pub mod budget;
pub mod chunked_response;
pub mod file_checksum;
pub mod free_space;
pub mod generation;
pub mod peer_credential;
pub mod pool;
pub mod range_hash;
pub mod readiness;
pub mod record_head;
pub mod task_monitor;
pub mod version_tracker;
