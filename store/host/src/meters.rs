//! The raft metrics that etcd's dashboards and alert rules use, with etcd's names. Here they cover all raft groups of the process together.
//!
//! A rate does not show the first step of a metric that appears with it. So all of them exist from the start, with the value 0.

use std::sync::LazyLock;
use std::time::Duration;

use braid_proto::pb::Domain;
use metrics::{Counter, Gauge, counter, gauge, histogram};

use crate::{Done, Outcome};

const PENDING: &str = "etcd_server_proposals_pending";
const FAILED: &str = "etcd_server_proposals_failed_total";
const COMMITTED: &str = "etcd_server_proposals_committed_total";
const APPLIED: &str = "etcd_server_proposals_applied_total";

/// Called when a host starts.
pub fn begin() {
    gauge!(PENDING).increment(0.0);
    [FAILED, COMMITTED, APPLIED].into_iter().for_each(|name| counter!(name).increment(0));
}

/// Called for each proposal. It counts as pending until the returned callback is called.
pub fn proposed(done: Done) -> Done {
    // To look a metric up costs a good part of what raft does with an entry.
    static METERS: LazyLock<(Counter, Gauge)> =
        LazyLock::new(|| (counter!("braid_raft_proposals_total"), gauge!(PENDING)));
    let (proposals, pending) = &*METERS;
    proposals.increment(1);
    pending.increment(1.0);
    Box::new(move |outcome| {
        pending.decrement(1.0);
        if outcome != Outcome::Applied {
            counter!(FAILED).increment(1);
        }
        done(outcome);
    })
}

/// Called when `entries` more entries have been committed.
pub fn committed(entries: usize) {
    counter!(COMMITTED).increment(entries as u64);
}

/// Called when `entries` more entries have been applied.
pub fn applied(entries: u64, took: Duration) {
    counter!(APPLIED).increment(entries);
    counter!("braid_raft_applied_entries_total").increment(entries);
    histogram!("etcd_disk_backend_commit_duration_seconds").record(took.as_secs_f64());
}

/// Called when the write buffer has been spilled.
pub fn spilled(took: Duration) {
    histogram!("braid_store_spill_seconds").record(took.as_secs_f64());
}

/// Called when a write of the raft log has been synced.
pub fn synced(took: Duration) {
    histogram!("etcd_disk_wal_fsync_duration_seconds").record(took.as_secs_f64());
}

/// Called when another host has responded.
pub fn answered(domain: Domain, host: u64, took: Duration) {
    histogram!("etcd_network_peer_round_trip_time_seconds", "To" => peer(domain, host)).record(took.as_secs_f64());
}

/// Metrics of what is sent to one host.
pub struct SendMeters {
    pub bytes: Counter,
    /// Frames that were dropped because the host cannot be reached or is too slow.
    pub failures: Counter,
}

impl SendMeters {
    /// The metrics for `host`.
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

/// Bytes received from `host`.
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
