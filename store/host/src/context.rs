//! The state that all threads of a host work on. It knows their queues, but none of the threads.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use braid_proto::id::{ClusterId, RegionId};
use braid_proto::pb::{Domain, Peer, RaftFrame, Region};
use braid_rows::DB;
use braid_world::rate_limiter::ByteRateLimiter;
use parking_lot::{Condvar, Mutex};

use crate::buffer_spill::AfterSync;
use crate::disk_space::DiskSpace;
use crate::liveness::rounds::Rounds;
use crate::liveness::store_liveness::MonotonicTime;
use crate::log::LogStore;
use crate::mailbox::TaskResult;
use crate::peer::PeerContext;
use crate::peer_handle::{PeerHandle, WorkerSenders};
use crate::queue_delay::QueueDelays;
use crate::region_table::RegionTable;
use crate::tasks::{ApplyQueues, ApplyTask, HelperTask, LogPurgeTask};
use crate::wakeup::WakingSender;
use crate::{StateMachine, Transport};

/// What the threads of a host share.
pub(crate) struct HostContext {
    pub cluster_id: ClusterId,
    pub domain: Domain,
    pub incarnation: u64,
    pub env: PeerContext,
    pub db: Arc<DB>,
    pub log: Arc<dyn LogStore>,
    pub machine: Arc<dyn StateMachine>,
    pub transport: Arc<dyn Transport>,
    pub rounds: Arc<Rounds>,
    pub table: Mutex<RegionTable>,
    /// Peers without region state, by region. They are not in `table`.
    pub uninitialised_peers: Mutex<BTreeMap<u64, PeerHandle>>,
    /// Notified when a reservation in `table` ends.
    pub table_changed: Condvar,
    /// Peers that this host has given up ([`crate::recovery::data_loss`]), by region, until their regions continue without them.
    pub lost_peers: Mutex<BTreeMap<u64, (Region, Peer)>>,
    pub worker_senders: Vec<WorkerSenders>,
    pub snap_dir: PathBuf,
    /// Limits incoming raft snapshots.
    pub snapshot_pace: Arc<ByteRateLimiter>,
    /// See [`crate::config::HostConfig::snapshot_bytes_per_second`].
    pub snapshot_rate_max: u64,
    pub apply: ApplyQueues,
    /// A bit for each worker that has ticked since support was last considered.
    pub ticked: AtomicU64,
    /// Disk space for data that other hosts replicate to this one.
    pub disk_space: Arc<DiskSpace>,
    /// Hosts that share a region with this one.
    pub neighbours: ArcSwap<Vec<u64>>,
    pub helpers: WakingSender<HelperTask>,
    pub gc: WakingSender<LogPurgeTask>,
    pub after_sync: WakingSender<AfterSync>,
    pub queue_delays: QueueDelays,
    /// Locks the directory while it is in use.
    pub _lock: std::fs::File,
}

impl HostContext {
    pub fn worker_of(&self, region: u64) -> usize {
        RegionId(region).spread_over(self.worker_senders.len())
    }

    pub fn senders_of(&self, region: u64) -> &WorkerSenders {
        &self.worker_senders[self.worker_of(region)]
    }

    /// Sends a note to the worker of `region`. It is lost only if the worker has ended, and then the region has ended too.
    pub fn notify_worker(&self, region: u64, note: TaskResult) {
        self.senders_of(region).task_results.send(note);
    }

    /// The same, once all that the database has now is durable. These notes keep their order.
    pub fn notify_worker_after_sync(&self, region: u64, note: TaskResult) {
        let task_results = self.senders_of(region).task_results.clone();
        self.after_sync.send(Box::new(move || task_results.send(note)));
    }

    pub fn schedule_apply(&self, task: ApplyTask) {
        self.apply.send(task);
    }

    /// Counts a tick of `worker`. Returns true whenever all workers have ticked.
    pub fn count_tick(&self, worker: usize) -> bool {
        let bit = 1_u64 << worker;
        let is_last =
            (self.ticked.fetch_or(bit, Ordering::AcqRel) | bit).count_ones() as usize == self.worker_senders.len();
        is_last && self.ticked.swap(0, Ordering::AcqRel) != 0
    }

    pub fn schedule_helper(&self, task: HelperTask) {
        self.helpers.send(task);
    }

    pub fn truncated(&self, region: u64, peer: u64, index: u64) {
        self.gc.send(LogPurgeTask::Region { region, peer, index });
    }

    /// Whether there is enough disk space for the log that all regions keep for followers that are away.
    pub fn keeps_log(&self) -> bool {
        let room = self.disk_space.allowance();
        room.keeps_log && self.log.used_bytes() <= self.env.log_retention.bytes_of_all().max(room.log_bytes)
    }

    pub fn frame(&self, host: u64) -> RaftFrame {
        RaftFrame {
            cluster_id: self.cluster_id.0,
            domain: self.domain as i32,
            from_host: self.env.host_id,
            to_host: host,
            from_incarnation: self.incarnation,
            ..RaftFrame::default()
        }
    }

    /// Requests support from the neighbouring hosts that are due.
    pub fn request_support(&self, now: MonotonicTime) {
        let neighbours = self.neighbours.load();
        for (host, request) in self.env.support.tick(neighbours.iter().copied(), now) {
            self.transport.send(RaftFrame { support: Some(request), round: self.rounds.begin().0, ..self.frame(host) });
        }
    }

    /// Must be called after `table` has changed.
    pub fn refresh_neighbours(&self) {
        // Locked to the end, so that an older list does not replace a newer one.
        let table = self.table.lock();
        let mut hosts: Vec<u64> = table.neighbours(self.env.host_id).into_iter().collect();
        hosts.sort_unstable();
        if **self.neighbours.load() != hosts {
            self.neighbours.store(Arc::new(hosts));
        }
    }
}
