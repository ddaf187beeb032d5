//! What a process takes from its machine: clocks, syncs, threads, connections and randomness. A simulation replaces them.
//!
//! Also how long to wait: before a retry ([`backoff`]), and under a limit of bytes a second ([`rate_limiter`]).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

pub mod backoff;
pub mod batch;
pub mod clocks;
pub mod cpu_saturation;
pub mod crashes;
pub mod durable;
pub mod invariant;
pub mod low_priority;
pub mod rate_limiter;
pub mod resource_limits;
pub mod rules;
pub mod usage;
pub mod world;
