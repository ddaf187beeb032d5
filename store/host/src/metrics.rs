//! The raft metrics that etcd's dashboards and alert rules use, with etcd's names. Here they cover all raft groups of the process together.
//!
//! A rate does not show the first step of a metric that appears with it. So all of them exist from the start, with the value 0.

use std::sync::LazyLock;
use std::time::Duration;

use braid_proto::pb::Domain;
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

use crate::{ProposalCallback, ProposalOutcome};

const PENDING: &str = "etcd_server_proposals_pending";
const FAILED: &str = "etcd_server_proposals_failed_total";
const COMMITTED: &str = "etcd_server_proposals_committed_total";
const APPLIED: &str = "etcd_server_proposals_applied_total";

/// Looks a metric up once: a lookup costs a good part of what raft does with an entry.
macro_rules! cached {
    ($kind:ty, $metric:expr) => {{
        static METRIC: LazyLock<$kind> = LazyLock::new(|| $metric);
        &*METRIC
    }};
}

pub fn begin() {
    gauge!(PENDING).increment(0.0);
    [FAILED, COMMITTED, APPLIED].into_iter().for_each(|name| counter!(name).increment(0));
}

/// Called for each proposal. It counts as pending until the returned callback is called.
pub fn proposed(done: ProposalCallback) -> ProposalCallback {
    cached!(Counter, counter!("braid_raft_proposals_total")).increment(1);
    let pending = cached!(Gauge, gauge!(PENDING));
    pending.increment(1.0);
    Box::new(move |outcome| {
        pending.decrement(1.0);
        if outcome != ProposalOutcome::Applied {
            counter!(FAILED).increment(1);
        }
        done(outcome);
    })
}

pub fn committed(entries: usize) {
    cached!(Counter, counter!(COMMITTED)).increment(entries as u64);
}

pub fn applied(entries: u64, took: Duration) {
    cached!(Counter, counter!(APPLIED)).increment(entries);
    cached!(Counter, counter!("braid_raft_applied_entries_total")).increment(entries);
    cached!(Histogram, histogram!("etcd_disk_backend_commit_duration_seconds")).record(took.as_secs_f64());
}

pub fn spilled(took: Duration) {
    histogram!("braid_store_spill_seconds").record(took.as_secs_f64());
}

pub fn logged(entries: u64, is_synced: bool, took: Duration) {
    cached!(Histogram, histogram!("braid_raft_log_batch_entries")).record(entries as f64);
    cached!(Histogram, histogram!("braid_raft_log_write_seconds")).record(took.as_secs_f64());
    if is_synced {
        cached!(Histogram, histogram!("etcd_disk_wal_fsync_duration_seconds")).record(took.as_secs_f64());
    }
}

/// Called when raft messages are passed to the transport.
pub fn sent(messages: usize) {
    cached!(Counter, counter!("braid_raft_messages_sent_total")).increment(messages as u64);
}

pub fn record_round_trip(domain: Domain, host: u64, took: Duration) {
    histogram!("etcd_network_peer_round_trip_time_seconds", "To" => peer(domain, host)).record(took.as_secs_f64());
}

/// Metrics of what is sent to one host.
pub struct SendMetrics {
    pub bytes: Counter,
    /// Frames that were dropped because the host cannot be reached or is too slow.
    pub failures: Counter,
}

impl SendMetrics {
    pub fn to(domain: Domain, host: u64) -> Self {
        let sent = Self {
            bytes: counter!("etcd_network_peer_sent_bytes_total", "To" => peer(domain, host)),
            failures: counter!("etcd_network_peer_sent_failures_total", "To" => peer(domain, host)),
        };
        sent.bytes.increment(0);
        sent.failures.increment(0);
        sent
    }
}

pub fn received_from(domain: Domain, host: u64) -> Counter {
    counter!("etcd_network_peer_received_bytes_total", "From" => peer(domain, host))
}

/// A host as a label: placement members with their ids as in `etcdctl member list`, stores with their own.
fn peer(domain: Domain, host: u64) -> String {
    match domain {
        Domain::Placement => format!("{host:x}"),
        Domain::Store => format!("s{host}"),
    }
}
