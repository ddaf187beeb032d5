//! A whole cluster in one thread, by one seed: real servers, each with its placement member, its store and its proxy,
//! on simulated clocks, networks and disks.
//!
//! ```text
//!   seed ──► [`Setup`] ──► servers ([`server`]) on machines ([`machine`]) ◄── [`faults`]
//!                              ▲ gRPC over simulated connections
//!                          clients ([`client`]) ──► record ──► judges
//! ```
//!
//! What runs is what ships, down to the gRPC calls. Only the machine beneath it is another one (`braid_proto::world`):
//! one clock that moves when nobody has anything to do, connections that are slow, cut or broken, rows and logs in
//! memory that forget what was not synced, and host threads whose steps come in any order.
//!
//! Everything that chance decides follows from the seed, so that a failure can be looked at as often as one likes.

mod chance;
pub mod client;
mod clock;
pub mod computers;
mod crash;
pub mod faults;
mod holes;
mod leases;
pub mod machine;
mod memory;
pub mod net;
mod panics;
pub mod planted;
pub mod programs;
pub mod rules;
pub mod run;
mod scene;
pub mod seen;
pub mod server;
pub mod setup;
mod shrink;
pub mod situations;
mod slow_disk;
mod truth;
mod work;

pub use run::{Report, run, run_all};
pub use setup::Setup;
pub use shrink::shrink;
