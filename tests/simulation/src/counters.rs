//! The metrics of simulated servers that the judges need, added up over all servers.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_judges::HistoryTime;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use crate::{computers, crash, destroyed_replicas, fault_trigger, rejections};

thread_local! {
    /// Bytes of raft snapshots that were sent.
    pub static SNAPSHOT_BYTES: Arc<AtomicU64> = Arc::default();
}

/// Records them.
#[derive(Default)]
pub struct CounterRecorder {
    holes: Arc<AtomicU64>,
    entries: Arc<AtomicU64>,
    lost_regions: RefCell<Vec<HistoryTime>>,
}

impl CounterRecorder {
    /// Revisions that were left unused, for any reason.
    pub fn holes(&self) -> u64 {
        self.holes.load(Ordering::Relaxed)
    }

    /// Raft entries that were applied.
    pub fn entries(&self) -> u64 {
        self.entries.load(Ordering::Relaxed)
    }

    /// When revocations of leases have skipped a region that did not respond (rule L2).
    pub fn lost_regions(&self) -> Vec<HistoryTime> {
        self.lost_regions.take()
    }
}

impl Recorder for CounterRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        // The servers look a counter up each time they increment it.
        crash::on_counter(key.name());
        fault_trigger::on_counter(key.name());
        destroyed_replicas::on_counter(key.name());
        rejections::on_counted(key);
        match key.name() {
            "braid_revision_holes_total" => Counter::from_arc(Arc::clone(&self.holes)),
            "braid_raft_applied_entries_total" => Counter::from_arc(Arc::clone(&self.entries)),
            "braid_snapshot_sent_bytes_total" => Counter::from_arc(SNAPSHOT_BYTES.with(Arc::clone)),
            "braid_store_lease_partial_revocations_total" => {
                self.lost_regions.borrow_mut().push(computers::elapsed().into());
                Counter::noop()
            }
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
