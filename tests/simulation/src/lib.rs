//! Runs a whole cluster in one thread, from one seed: real servers, each with its placement member, store and proxy, on simulated clocks,
//! networks and disks.
//!
//! ```text
//!   seed ──► [`SimSetup`] ──► servers ([`server`]) on machines ([`machine`]) ◄── [`faults`]
//!                              ▲ gRPC over simulated connections
//!                          clients ([`client`]) ──► record ──► judges
//! ```
//!
//! The production code runs, including the gRPC calls. Only the machine beneath it is replaced (`braid_world::world`): one clock that
//! advances when no task has work, connections that are slow, cut or broken, names that change their address, rows and logs in memory
//! that lose what was not synced, and host threads whose steps run in any order.
//!
//! Every random choice follows from the seed, so a failure can be repeated at will, in a process that runs nothing else ([`subprocess`]).

mod addresses;
pub mod client;
mod clock;
mod cluster_state;
pub mod computers;
pub mod costs;
mod counters;
mod crash;
mod destroyed_replicas;
pub mod disaster;
mod disk_state;
mod failing_store;
pub mod fault_trigger;
pub mod faults;
mod files;
mod health;
mod identities;
pub mod kinds;
pub mod log_coverage;
pub mod machine;
mod memory;
pub mod net;
mod panics;
pub mod placement_recovery;
pub mod planted_bugs;
pub mod presets;
pub mod programs;
mod rejections;
mod revision_holes;
pub mod rules;
pub mod run;
mod seeded_random;
pub mod server;
pub mod setup;
mod shrink;
mod slow_disk;
mod store_capacity;
pub mod subprocess;
pub mod tally;
mod yield_budget;

pub use run::{SimReport, run};
pub use setup::SimSetup;
pub use shrink::shrink;
