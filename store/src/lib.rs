//! A store: regions of the key space, each a raft group, with etcd's multi-version data under them.
//!
//! ```text
//! proxy ── RegionRequest ──► service ─► region ─► pipeline (pure, store/core) ─► revisions ─► sequencer
//!                                         │  ▲          │ Propose
//!                                   read ─┤  │ outcome  ▼
//!                                         ▼  │        host (raft, log, apply; store/host)
//!                                       engine (RocksDB) ◄── apply
//! ```
//!
//! Dependencies between the modules, from the top:
//!
//! - `store` puts everything together, and starts the `tasks`; `state_machine` is called by the host, `service` by everybody else.
//! - Modules that work with regions: `read`, `frontier`, `leases`, `two_phase`, `merge`, `admin`, `watch`, `hash`, `backup`, `restore`,
//!   `reports`.
//! - `request_scope`: whether a peer may answer for some keys now. The only way from a request to a region's data.
//! - `region` depends on none of these. It calls them through `hooks`.
//! - What regions are built on: `engine`, `load`, `flow_control`, `disk::space`.
//!
//! The behaviour of a store depends only on its input and the clock, so that a simulation can repeat it step by step in one thread:
//!
//! - Time comes from tokio. Only threads that sleep on their own use the system's clock (`disk::compaction`).
//! - Blocking work goes to other threads through `braid_world::world`.
//! - Where the iteration order of a map has an effect, the map has a defined order.
//! - `select!` is `biased`. Otherwise it picks at random among the branches that are ready, and no seed controls that. The order is: a stop
//!   or an end first, and branches that may always be ready last, so that none starves.
//!
//! Deliberately absent: routing (the proxy's), the choice of stores (placement's), client headers (the proxy's).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

mod active_requests;
mod admin;
mod backup;
mod busy_time;
mod connection_check;
mod console_stats;
mod disk;
pub mod engine;
mod flow_control;
mod frontier;
mod hash;
mod health_check;
mod heartbeat;
mod hooks;
mod key_counts;
mod leases;
mod load;
mod merge;
mod quota_meter;
mod read;
mod read_barrier;
mod read_pool;
pub mod readiness;
mod recovery;
mod region;
mod regions;
mod replica_scan;
mod reports;
mod request_scope;
mod restore;
mod runtime_latency;
mod service;
mod state_machine;
mod store;
mod sync;
mod tasks;
#[cfg(test)]
mod tests;
mod two_phase;
mod watch;

pub use disk::space::SpaceLimits;
pub use recovery::set_aside::export;
pub use service::RegionStoreService;
pub use store::{OpenError, Store, StoreCondition, StoreConfig};
pub use watch::{BadFeedRequest, FeedHandle, RegionWatchService};
