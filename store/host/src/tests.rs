//! Tests of whole hosts in one process, with real logs, real databases, and a network that can be cut.

mod applied;
mod basics;
mod chaos;
mod cluster;
mod conf_change;
mod confirmation;
mod corruption;
mod crashes;
mod data_dirs;
mod destroyed;
mod disk_full;
mod hibernate;
pub(crate) mod kv;
mod log_retention;
mod lost_files;
mod merges;
mod net;
mod snapshots;
mod splits;
mod syncs;
mod threads;
mod unsafe_recovery;
mod wakeup;
