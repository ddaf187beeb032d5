//! Decides which cluster a process belongs to, and under which ids, before it opens any data.
//!
//! 1. [`cluster`] reads the members from [`Settings`], and has the pure rules for what others say about them.
//! 2. [`folder`] locks the data folder, and compares its identity with the process.
//! 3. [`meeting`] asks the other members, and saves the result in the folder.
//! 4. [`Member`] opens placement, and follows the others when they move.
//! 5. [`registration`] gets the id of a store.
//!
//! It reads no flags and opens no ports: the program does both.

pub mod cluster;
pub mod discovery;
pub mod fabric;
pub mod folder;
pub mod force;
pub mod hash;
pub mod identify;
pub mod meeting;
mod member;
mod member_addresses;
pub mod registration;
mod run;
mod settings;

pub use member::{Layout, Member};
pub use run::Run;
pub use settings::Settings;
