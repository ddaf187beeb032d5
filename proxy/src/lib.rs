//! The proxy: speaks etcd's v3 API to unmodified clients, and braid's own protocol to stores and placement.
//!
//! It is the source of no data. It only has caches, which are corrected when a request is refused, and requests in progress. It can fail at
//! any time without losing anything except its connections.
//!
//! ```text
//! serve ─► front ─► kv ─► regions (braid_store_client) ─► a region's leader
//!            ├─► lease ─► the same
//!            ├─► watch ─► stores, by region
//!            ├─► recipe ─► kv, lease, watch
//!            └─► cluster, maintenance, admin, http
//! ```
//!
//! | Module | Purpose |
//! |---|---|
//! | [`proxy`] | puts everything together |
//! | [`serve`], `front`, `in_flight` | the client port: connections, limits, metrics |
//! | `connection_executor`, `write_buffer` | run the requests of a connection in one task, and send many responses in one write |
//! | [`paths`], [`guard`] | the table of all paths and who may use them; refuses everything else, on every port |
//! | [`gateway`] | converts JSON over HTTP to gRPC calls |
//! | `authority` | accepts clients that send an invalid `:authority` |
//! | [`kv`] | Range, RangeStream, Put, DeleteRange, Txn, Compact |
//! | [`lease`] | leases: requests to their regions, keep-alive streams |
//! | `transact` | writes over several regions |
//! | [`watch`] | combines events of many regions into one ordered stream per client |
//! | [`recipe`] | locks and elections, run by the server |
//! | [`auth`] | authentication and authorisation |
//! | `presence`, `shared` | the heartbeat, and what all services share |
//! | `seen_revision` | what clients may have seen; serializable reads are never older |
//! | [`backup`], [`restore`] | writes and reads etcd's snapshots |
//! | `hash_kv`, `inspect`, `region_check` | check whether replicas have the same data |
//! | `auth_service`, `cluster`, `members`, `maintenance`, `admin`, `http` | the other services |
//! | `requests` | records slow calls, and the sources of load |
//! | `byte_counter`, `call_metrics`, `message_counter`, `meters`, `operations` | metrics with etcd's names |

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]
// Every request in progress has one such future, so rare parts, such as a call to placement, should be boxed.
#![warn(clippy::large_futures)]

pub mod auth;
pub mod backup;
pub mod config;
pub mod kv;
pub mod lease;
pub mod maintenance;
pub mod proxy;
pub mod serve;

pub mod front;
pub mod gateway;
pub mod guard;
pub mod in_flight;
pub mod paths;
pub mod presence;
pub mod recipe;
pub mod restore;
pub mod seen_revision;
pub mod shared;
mod transact;
pub mod watch;

mod admin;
mod auth_service;
mod authority;
mod bundle;
mod byte_counter;
mod call_metrics;
mod cluster;
mod connection_executor;
mod console;
mod crowd;
mod hash_kv;
mod health_read;
mod http;
mod inspect;
mod members;
mod message_counter;
mod meters;
mod operations;
mod poll_budget;
mod ready;
mod region_check;
mod requests;
mod settings;
mod user_range;
mod write_buffer;
mod write_streak;

pub use config::ProxyConfig;
pub use maintenance::ETCD_VERSION;
pub use proxy::Proxy;
