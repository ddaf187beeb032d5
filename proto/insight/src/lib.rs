//! The last hour of a cluster, in bounded memory. Proxies and stores record their own hour in steps, and report it to
//! placement's leader, which merges the reports. This crate has no clock, thread or socket.

pub mod calls;
pub mod events;
pub mod hash_mismatch;
pub mod journal;
pub mod load;
pub mod slow_causes;
pub mod slow_requests;
pub mod view;
pub mod vitals;

pub const STEP_MS: u64 = 10_000;
/// How many steps are kept: an hour.
pub const STEPS: u64 = 360;
