//! Crashes, restarts, partitions and region changes under load.

pub(crate) mod kill;
mod lost_region;
mod partial_failures;
mod paused_server;
mod restart;
mod serializability;
mod split_move_merge;
mod watch_churn;
