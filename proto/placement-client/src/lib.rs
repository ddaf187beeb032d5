//! How stores, proxies and the admin command reach placement.
//!
//! - [`PlacementClient`]: one method per call that stores need; the proxy adds those of the control plane.
//!   It finds the leader, follows hints to a new one, and retries until the caller's deadline.
//! - [`RevisionClient`]: gets revisions for this process. It batches, repeats and orders revision requests (rules N2, N5, N6, Q1).
//! - [`RelayRoutes`]: reaches members and stores through another member while the link to them is broken.
//! - [`report_steps`]: reports the last hour of a proxy, a store or a separate member, with the vitals of its process.
//!
//! This crate does not depend on the placement service, only on its messages.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

mod client;
mod generations;
mod member_ids;
mod member_selector;
mod relay;
mod reporter;
mod revision_batcher;
pub mod revision_holes;
mod sequencer_client;
mod vitals;

pub use braid_common::pool::precheck::CLUSTER_KEY;
pub use client::{CallRetryPolicy, ClientError, MESSAGE_BYTES_MAX, PlacementClient};
pub use relay::RelayRoutes;
pub use reporter::report_steps;
pub use revision_batcher::{RevisionBlock, RevisionRequestError};
pub use sequencer_client::{RevisionCallback, RevisionClient, RevisionClientConfig};
pub use vitals::{ProcessSampler, take_vitals};
