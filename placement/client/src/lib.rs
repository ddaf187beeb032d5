//! How stores, proxies and the admin command reach placement.
//!
//! - [`PlacementClient`]: one method per call. It finds the leader, follows hints to a new one, and retries until the caller's deadline.
//! - [`Numbers`]: gets revisions for this process. It batches, repeats and orders numbering requests (rules N2, N5, N6, Q1).
//!
//! This crate does not depend on the placement service, only on its messages.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

mod client;
mod faces;
pub mod holes;
mod members;
mod numbers;
mod numbers_core;

pub use client::{CLUSTER_KEY, ClientError, PlacementClient};
pub use numbers::{Numbers, NumbersConfig};
pub use numbers_core::{Block, NumberError};
