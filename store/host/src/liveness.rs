//! Which stores are alive and able to lead, and the leader leases that depend on that.

pub(crate) mod leader_lease;
pub mod stall_detector;
pub mod store_liveness;
pub(crate) mod vote_guard;
