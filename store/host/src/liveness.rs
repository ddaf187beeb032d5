//! Which hosts are alive and able to lead, and how a leader confirms that it still leads.

pub(crate) mod leader_quorum;
pub mod rounds;
pub mod stall_detector;
pub mod store_liveness;
pub(crate) mod vote_guard;
