//! Loads, measures, breaks and checks any etcd v3 endpoint from outside, with plain gRPC and no knowledge of the server. `braid-judges`
//! judges the results.
//!
//! | To | Module |
//! |---|---|
//! | talk to endpoints | `client` (connections, and what an error means), `session` (retries idempotent calls), `keep_alive` |
//! | fill a cluster, read it back | `dataset` (Kubernetes-like objects), `keys` (numbered keys), `loader`, `verify`; `backup` for `braid restore` |
//! | measure | `measure` has the names of all measurements; `workload` and `runner` for operations, `watch`; `report`; `sync_probe` for stalls of the disk |
//! | measure two systems side by side | `compare` |
//! | run clusters | `process` (start, kill, pause), `cluster` (every local cluster, with its logs and memory limits) |
//! | record what clients see, for a judge | `serializability`, `writer`, `differential`, `faults::watch_churn` (watches) |
//! | break a cluster meanwhile | `faults`, with `relay` (blocks traffic), `disk` (fills disks), `wait_times` (how long clients waited) |
//! | run measurements that need their own cluster | `scale` (more stores, moves; `admin` requests them), `lifecycle`, `overload`, `overwrite`, `control_plane` (Kubernetes), `juicefs` |
//!
//! The scenarios share the launcher, the histograms and the result files. Their loads stay separate, because they measure different things:
//! `lifecycle` never retries and checks every event; `overwrite` retries until a request succeeds; `scale::foreground` records every
//! operation, to measure any time span afterwards; and `runner::flood` cancels a request at its deadline.
//!
//! `command` has one file for each subcommand of the `loadtest` program. Tests can use everything else too.

pub use braid_judges as judges;

pub mod admin;
pub mod backup;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod command;
pub mod compare;
pub mod control_plane;
pub mod dataset;
pub mod differential;
pub mod disk;
pub mod faults;
pub mod final_state;
pub mod histogram;
pub mod juicefs;
pub mod keep_alive;
pub mod keys;
pub mod lifecycle;
pub mod loader;
mod markdown;
pub mod measure;
pub mod metrics;
pub mod overload;
pub mod overwrite;
mod plot;
pub mod process;
pub mod progress;
pub mod relay;
pub mod report;
pub mod resources;
pub mod runner;
pub mod scale;
pub mod serializability;
pub mod session;
mod sync_probe;
pub mod verify;
pub mod wait_times;
pub mod watch;
pub mod workload;
pub mod writer;
