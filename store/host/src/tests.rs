//! Tests of whole hosts in one process, with real logs, real databases, and a network that can be cut.

mod applied;
mod basics;
mod changes;
mod chaos;
mod cluster;
mod crashes;
mod damage;
mod destroyed;
mod folders;
mod force;
mod kept_log;
pub(crate) mod kv;
mod leases;
mod lost_files;
mod merges;
mod net;
mod shortage;
mod sleep;
mod snapshots;
mod splits;
mod syncs;
mod threads;
mod wakeup;
