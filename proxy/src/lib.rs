//! The proxy: speaks etcd's v3 API to unmodified clients, and braid's own protocol to stores and placement.
//!
//! It is the source of no data. It only has caches, which are corrected when a request is rejected, and requests in progress. It can fail
//! at any time without losing anything except its connections.
//!
//! ```text
//! serve ─► dispatch ─► kv ─► regions (braid_store_client) ─► a region's leader
//!            ├─► lease ─► the same
//!            ├─► watch ─► stores, by region
//!            ├─► recipe ─► kv, lease, watch
//!            └─► cluster, maintenance, admin, http
//! ```
//!
//! | Module | Purpose |
//! |---|---|
//! | [`proxy`] | puts everything together |
//! | [`port`], `in_flight` | the client port: connections, limits, metrics |
//! | `admit`, `admission` | what a call waits for before it begins; the fair queues and their limits |
//! | [`read_state`], [`watch_starts`] | what reads remember; the revision at which a new watch begins |
//! | [`paths`], [`port::request_filter`] | the table of all paths and who may use them; rejects everything else, on every port |
//! | [`gateway`] | converts JSON over HTTP to gRPC calls |
//! | [`kv`] | Range, RangeStream, Put, DeleteRange, Txn, Compact |
//! | [`lease`] | leases: requests to their regions, keep-alive streams |
//! | `transact`, `txn_hints` | the coordinator of writes over several regions, and what it remembers |
//! | [`watch`] | combines events of many regions into one ordered stream per client |
//! | [`recipe`] | locks and elections, run by the server |
//! | [`auth`] | authentication and authorisation |
//! | `heartbeat`, `context` | the heartbeat, and what all services share |
//! | [`backup`], [`restore`] | writes and reads etcd's snapshots |
//! | `cluster` | members, maintenance, admin calls, comparing replicas |
//! | `auth_service`, `http`, `console` | the other services |
//! | `request_recorder` | records slow calls, and the sources of load |
//! | `audit` | the audit record of each call |
//! | `metrics` | metrics with etcd's names |

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]
// Every request in progress has one such future, so rare parts, such as a call to placement, should be boxed.
#![warn(clippy::large_futures)]

pub mod auth;
pub mod backup;
pub mod config;
pub mod context;
pub mod control_calls;
pub mod gateway;
pub mod heartbeat;
pub mod in_flight;
pub mod kv;
pub mod lease;
pub mod paths;
pub mod port;
pub mod proxy;
pub mod read_state;
pub mod recipe;
pub mod restore;
mod transact;
mod txn_hints;
pub mod watch;
pub mod watch_starts;

mod admission;
mod admit;
mod audit;
mod auth_service;
mod capabilities;
mod change;
mod cluster;
mod console;
mod grpc_health;
mod health_read;
mod http;
mod metrics;
mod ready;
mod request_recorder;
mod restore_secret;
mod store_response;
mod user_range;

pub use self::metrics::member_metrics::uncounted;
pub use capabilities::ETCD_VERSION;
pub use config::ProxyConfig;
pub use proxy::Proxy;
