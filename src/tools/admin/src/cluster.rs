//! Commands about the cluster as a whole.

pub mod can_stop;
pub mod health;
pub mod planned_copies;
pub mod rebalance;
pub mod status;
pub mod why;
