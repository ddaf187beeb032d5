//! Mechanisms that proxy, store and placement share, such as the connection pool and the memory budget.
//!
//! They are separate from `braid-proto`, so that changing them does not recompile the generated messages and the crates that need only
//! those.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

pub mod audit;
pub mod backup_versions;
pub mod backups;
pub mod budget;
pub mod free_space;
pub mod generation;
pub mod guards;
pub mod pieces;
pub mod pool;
pub mod readiness;
