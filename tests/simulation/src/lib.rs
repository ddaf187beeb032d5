//! Runs a whole cluster in one thread, from one seed: real servers, each with its placement member, store and proxy, on simulated clocks,
//! networks and disks.
//!
//! ```text
//!   seed ──► [`Setup`] ──► servers ([`server`]) on machines ([`machine`]) ◄── [`faults`]
//!                              ▲ gRPC over simulated connections
//!                          clients ([`client`]) ──► record ──► judges
//! ```
//!
//! The production code runs, including the gRPC calls. Only the machine beneath it is replaced (`braid_world::world`): one clock that
//! advances when no task has work, connections that are slow, cut or broken, names that change their address, rows and logs in memory
//! that lose what was not synced, and host threads whose steps run in any order.
//!
//! Every random choice follows from the seed, so a failure can be repeated at will, in a process that runs nothing else ([`apart`]).

mod addresses;
pub mod ambush;
pub mod apart;
mod chance;
pub mod client;
mod clock;
pub mod computers;
pub mod costs;
mod counters;
mod crash;
mod destructions;
mod failing;
pub mod faults;
mod files;
mod health;
mod holes;
mod identities;
mod leases;
pub mod machine;
mod memory;
pub mod net;
mod panics;
pub mod planted;
pub mod programs;
pub mod recoveries;
mod rejections;
pub mod rules;
pub mod run;
mod scene;
pub mod seen;
pub mod server;
pub mod setup;
mod shrink;
pub mod situations;
mod slow_disk;
mod speed;
mod truth;
mod work;

pub use run::{Report, run};
pub use setup::Setup;
pub use shrink::shrink;
