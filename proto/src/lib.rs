//! What braid's crates share: wire messages, ids, keys and ranges, wire errors, and the traits through which services call each other.
//! Every other crate may depend on this one; it depends only on `braid-world`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

mod access_list;
pub mod address;
pub mod byte_size;
pub mod cert_expiry;
pub mod cluster_version;
pub mod election_timing;
pub mod error;
pub mod etcd;
pub mod frozen_text;
pub mod id;
pub mod key;
pub mod key_set;
pub mod length_limits;
pub mod limits_reached;
pub mod queue_limits;
pub mod quota;
pub mod range;
mod refusal_cause;
pub mod region;
pub mod relay;
pub mod service;
pub mod slow_thresholds;
pub mod span;
pub mod text;
pub mod url;
pub mod user_input;
pub mod validate;

#[allow(clippy::all, reason = "generated from proto/braid/*.proto, where the docs are")]
mod generated {
    tonic::include_proto!("braid");
}

/// braid's own messages and services, except those of the control plane, which are in `braid-control`.
pub mod pb {
    pub use super::generated::*;
}
