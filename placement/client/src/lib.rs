//! How stores, proxies and the admin command reach placement.
//!
//! - [`PlacementClient`]: one method per call. It finds the leader, follows hints to a new one, and retries until the caller's deadline.
//! - [`Numbers`]: gets revisions for this process. It batches, repeats and orders numbering requests (rules N2, N5, N6, Q1).
//! - [`Detours`]: reaches members and stores through another member while the link to them is broken.
//! - [`report_steps`]: reports the last hour of a proxy, a store or a separate member, with the vitals of its process.
//!
//! This crate does not depend on the placement service, only on its messages.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

mod client;
mod detours;
mod faces;
mod generations;
pub mod holes;
mod members;
mod numbers;
mod numbers_core;
mod reporter;
mod vitals;

pub use braid_common::pool::precheck::CLUSTER_KEY;
pub use client::{ClientError, PlacementClient};
pub use detours::Detours;
pub use numbers::{Done, Numbers, NumbersConfig};
pub use numbers_core::{Block, NumberError};
pub use reporter::report_steps;
pub use vitals::{ProcessMeter, take_vitals};
