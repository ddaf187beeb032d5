//! Backup, restore, import and migration.

mod closed;
mod concurrent;
mod disaster_recovery;
mod etcd_snapshot;
mod export;
mod holds;
mod import;
mod migrate;
pub(crate) mod point_in_time;
mod resume;
mod standby;
mod versions;
