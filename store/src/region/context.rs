//! What the region peers of a store share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};

use braid_placement_client::RevisionClient;
use braid_proto::id::RegionId;
use braid_store_client::RegionClient;
use braid_store_core::pipeline::LEASE_BYTES;
use dashmap::DashMap;
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::{DirtyRegions, MergeRedirects, RegionHooks, RegionPeer, SharedLeaseClock, StoreCommitGroups};
use crate::busy_time::{BusyPeak, ReadTime};
use crate::disk::space::SpaceMonitor;
use crate::engine::CompactionBoundary;
use crate::flow_control::FlowController;
use crate::read_pool::ReadPool;

/// What all region peers of a store share.
pub struct StoreContext {
    /// This process's client of the sequencer.
    pub sequencer: Arc<RevisionClient>,
    /// Runs work that must not run on the thread that found it.
    pub runtime: Handle,
    /// Whether there is disk space to write.
    pub space: Arc<SpaceMonitor>,
    pub boundary: Arc<CompactionBoundary>,
    /// When its regions begin their entries.
    pub commit_groups: StoreCommitGroups,
    /// This process's client for the regions of the cluster.
    pub cluster: Arc<RegionClient>,
    /// When the process was started. The time of leases is counted from there.
    pub started: Instant,
    /// Up to when leases may expire, and which of them have ended.
    pub lease_clock: SharedLeaseClock,
    /// The store's memory for leases.
    pub lease_bytes_max: u64,
    /// Whether the leases of some store have reached its limit, by placement's last response.
    pub are_leases_full: AtomicBool,
    /// Whether placement has yet to make up for an `ACCEPT-LOSS` here (`crate::recovery::lost_writes`).
    pub has_lost_writes: AtomicBool,
    /// The regions that need ticks or have something to report. All others cost nothing.
    pub active: ActiveRegions,
    /// The regions whose frontiers may be held back from now on.
    pub dirty_regions: Arc<DirtyRegions<RegionId>>,
    /// Where the keys of regions that have ended are now.
    pub merged_regions: MergeRedirects,
    /// Slows puts down when compaction is behind.
    pub flow: Arc<FlowController>,
    /// How busy the busiest region or connection is.
    pub busy_peak: BusyPeak,
    /// How long reads have taken on other threads.
    pub read_time: ReadTime,
    /// Whether a raft worker hangs, so that what peers know about their leaders may be old.
    pub log_hangs: AtomicBool,
    /// Set by each request, and cleared by `wait`.
    pub has_requests: AtomicBool,
    /// Set by a read that meets many deleted keys.
    pub reads_hit_tombstones: AtomicBool,
    /// The threads for short reads from the disk.
    pub read_pool: ReadPool,
    /// How many reads in a row have gone there.
    pub cache_misses: AtomicU32,
    /// What the modules behind [`RegionHooks`] share.
    pub hooks: <RegionPeer as RegionHooks>::PerStore,
}

impl StoreContext {
    pub fn note_request(&self) {
        // If each request wrote it, threads would take its line of the processor's cache from each other.
        if !self.has_requests.load(Ordering::Relaxed) {
            self.has_requests.store(true, Ordering::Relaxed);
        }
    }

    /// Whether clients get no more leases. Placement's figure covers followers too, but is up to two seconds old. A closed cluster takes
    /// all leases, so that every backup can be restored.
    pub fn rejects_grants(&self) -> bool {
        let is_full_here = self.active.leases() as u64 * LEASE_BYTES >= self.lease_bytes_max;
        (is_full_here || self.are_leases_full.load(Ordering::Relaxed)) && self.lease_clock.is_open()
    }

    /// Milliseconds since the process began.
    pub fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

pub type RegionPeerMap = DashMap<RegionId, Arc<RegionPeer>, FxBuildHasher>;

/// The regions of a store that are not idle. Each is on a list at most once.
#[derive(Default)]
pub struct ActiveRegions {
    /// Regions that may have something to report.
    due_reports: Mutex<Vec<RegionId>>,
    /// Regions that need ticks.
    ticking: Mutex<Vec<RegionId>>,
    /// Leases whose records are in regions that are led here.
    leases: AtomicUsize,
}

impl ActiveRegions {
    /// Takes the regions that may have something to report since the last time. The caller calls [`RegionPeer::clear_report_due`] on each
    /// before it looks at it.
    pub fn due_reports(&self) -> Vec<RegionId> {
        std::mem::take(&mut self.due_reports.lock())
    }

    /// Takes the regions that need ticks. A tick puts back those that still need them.
    pub fn ticking(&self) -> Vec<RegionId> {
        std::mem::take(&mut self.ticking.lock())
    }

    pub fn leases(&self) -> usize {
        self.leases.load(Ordering::Relaxed)
    }

    /// Adds a region that may have something to report, and is not on that list.
    pub(super) fn mark_report_due(&self, region: RegionId) {
        self.due_reports.lock().push(region);
    }

    /// Adds a region that needs ticks, and is not on that list.
    pub(super) fn schedule_tick(&self, region: RegionId) {
        self.ticking.lock().push(region);
    }

    /// A region has `now` leases, and had `before`.
    pub(super) fn count_leases(&self, before: usize, now: usize) {
        self.leases.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }
}
