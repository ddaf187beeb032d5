//! The individual schedulers, and the checks of stores that they act on.

mod balance_replicas;
mod drain;
mod evict_leaders;
mod labels;
pub mod leader_zones;
pub(crate) mod load;
pub mod low_space;
mod merge;
mod propose;
pub(crate) mod repair;
pub mod scatter;
pub mod slow_stores;
mod split;
