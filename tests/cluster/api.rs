//! etcd's API on real clusters: reads, transactions, watches, leases and compaction.

mod compaction;
mod differential;
pub(crate) mod etcdctl;
pub(crate) mod gateway;
mod history_cursors;
mod hot_keys;
mod large_txns;
pub(crate) mod leases;
mod raised_limits;
mod reads;
pub(crate) mod watch;
