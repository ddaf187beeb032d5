//! What the leader knows about the stores from their reports: which are alive, what they hold, and how much more fits.
//!
//! These are values in the leader's memory. They take their input as arguments, and know nothing of the rest of the member.

pub mod history_cursors;
pub mod inventory;
pub mod lease_memory;
pub mod liveness;
pub mod overview;
pub mod release_reports;
pub mod room;
