//! Decides which cluster a process belongs to, and under which ids, before it opens any data.
//!
//! 1. [`cluster`] reads the members from [`MemberSettings`], and has the pure rules for what others say about them.
//! 2. [`data_dir`] locks the data directory, and compares its identity with the process.
//! 3. [`join`] asks the other members, and saves the result in the directory.
//! 4. [`PlacementMember`] opens placement, and follows the others when they move.
//! 5. [`registration`] gets the id of a store.
//!
//! [`release_check`] keeps the process out of a cluster of another release.
//!
//! It reads no flags and opens no ports: the program does both.

pub mod cluster;
pub mod data_dir;
pub mod discovery;
pub mod force_new_cluster;
pub mod hash;
pub mod identify;
pub mod join;
mod member;
mod member_addresses;
pub mod raft_transport;
pub mod registration;
pub mod release_check;
mod run_marker;
mod settings;

pub use member::{InitialLayout, PlacementMember};
pub use run_marker::RunMarker;
pub use settings::MemberSettings;
