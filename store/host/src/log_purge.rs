//! Deletes raft log that is no longer needed, but only after its applied entries are durable in the database, with one sync for many
//! regions. Also deletes old log files, and saves how far the log was synced (`log::sync_marks`).
//!
//! Such a sync writes a lot of data at once, to the disk that every log write waits for. So it is only done when files of the log can be
//! deleted, and at different times on the hosts of a cluster, although all of them truncate at the same entry.
//!
//! Files are deleted in order, so a few old entries pin all later files. Regions with such entries truncate everything that all peers have.
//! What they keep for followers that are away, raft-engine writes to new files, each entry once.
//!
//! One unreadable entry among those makes every purge fail. The host's replicas are then rebuilt from other replicas, as after any damage.
//! If too few of those respond, the regions that are led here truncate all entries that they can do without.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use braid_common::task_monitor::TaskMonitor;
use braid_proto::id::StoreId;
use crossbeam_channel::{Receiver, RecvTimeoutError};

use crate::context::HostContext;
use crate::disk_space::DiskAllowance;
use crate::error::fatal;
use crate::liveness::store_liveness::MonotonicTime;
use crate::log::LogError;
use crate::mailbox::TaskResult;
use crate::recovery::corruption::is_corruption_of;
use crate::recovery::data_loss::has_quorum_among;
use crate::tasks::{ApplyTask, LogPurgeTask};

/// How often the marks of the log's syncs are saved. After a power failure they may be this old.
const MARKS_SYNC_INTERVAL: Duration = Duration::from_secs(5);

/// Purges after which truncated log is deleted even if the log is small.
const PURGES_MAX: u32 = 6;
/// How far the log may grow after a purge, in multiples of its usual size, before truncated log is deleted early.
const GROWTH_MAX: u64 = 2;
/// Longest log, in entries, that is skipped when all logs are truncated: a few entries always remain.
const SHORT_LOG: u64 = 8;
/// Number of purges in which raft-engine reports a region that pins files; in the next one it writes the region's entries to new files.
const ENGINE_COMPACT_REQUESTS: usize = 9;
/// Bytes of log for each region below which no files are purged. A purge copies the entries that are left in the older 70 % of the files,
/// and reads a whole round of all regions for each. So the other 30 % should hold what regions write between two truncations.
const REGION_BYTES: u64 = 256 << 10;
/// The limit for that, in multiples of the log's usual size. A start reads all of the log.
const DEFERRED_MAX: u64 = 8;

pub(crate) struct LogPurger {
    core: Arc<HostContext>,
    tasks: Receiver<LogPurgeTask>,
    /// By region: the peer, and the index up to which its log is truncated but not deleted yet.
    truncated: BTreeMap<u64, (u64, u64)>,
    /// When their log is deleted at the latest.
    due: MonotonicTime,
    /// Regions whose entries pinned files at the last purge.
    pinned: Vec<u64>,
    /// Bytes of the log after the last purge.
    left: u64,
    next_sync: MonotonicTime,
    next_purge: MonotonicTime,
    next_marks: MonotonicTime,
    monitor: TaskMonitor,
}

impl LogPurger {
    pub fn new(core: Arc<HostContext>, tasks: Receiver<LogPurgeTask>) -> Self {
        let now = MonotonicTime::monotonic();
        let purge = core.env.timing.purge;
        // Hosts of a cluster usually have consecutive ids, and most often there are three.
        let next_sync = now.plus(purge * (3 + (core.env.host_id % 3) as u32) / 5);
        let (next_purge, next_marks) = (next_sync.plus(purge / 10), now.plus(MARKS_SYNC_INTERVAL));
        let (truncated, pinned) = (BTreeMap::new(), Vec::new());
        let log_dir = core.db.path().with_file_name("log");
        let monitor = TaskMonitor::new(format!("purge the raft log in {}", log_dir.display()));
        Self { core, tasks, truncated, due: now, pinned, left: 0, next_sync, next_purge, next_marks, monitor }
    }

    pub fn run(mut self) {
        let mut rest = self.idle_timeout();
        loop {
            let first = match self.tasks.recv_timeout(rest) {
                Ok(task) => Some(task),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            match self.run_once(first) {
                Some(next) => rest = next,
                None => return,
            }
        }
    }

    /// Handles `first` and all waiting tasks, and does whatever is due. Returns how long the thread may wait until its next turn; `None`:
    /// it has to stop.
    pub fn run_once(&mut self, first: Option<LogPurgeTask>) -> Option<Duration> {
        let core = &self.core;
        let (now, purge) = (MonotonicTime::monotonic(), core.env.timing.purge);
        for task in first.into_iter().chain(self.tasks.try_iter()) {
            match task {
                LogPurgeTask::Region { region, peer, index } => {
                    if self.truncated.is_empty() {
                        self.due = now.plus(purge * PURGES_MAX);
                    }
                    self.truncated.insert(region, (peer, index));
                }
                LogPurgeTask::Stop => return None,
            }
        }
        let before_purge = now >= self.next_sync;
        if before_purge {
            self.next_sync = now.plus(purge);
        }
        let size = LogDiskUsage { used: core.log.used_bytes(), usual: core.log.purge_bytes(), left: self.left };
        if !self.truncated.is_empty() && should_delete(size, before_purge, now >= self.due) {
            if let Err(error) = core.db.flush_wal(true) {
                let kv = core.db.path();
                crate::recovery::corruption::fatal_for_data(
                    kv,
                    format_args!("{} cannot be synced", kv.display()),
                    error.as_ref(),
                );
            }
            for (region, (peer, index)) in std::mem::take(&mut self.truncated) {
                core.notify_worker(region, TaskResult::Compact { region, peer, index });
            }
        }
        if now >= self.next_marks {
            self.next_marks = now.plus(MARKS_SYNC_INTERVAL);
            if let Err(error) = core.log.sync_marks() {
                fatal(format_args!("{error}"));
            }
        }
        if now >= self.next_purge {
            self.next_purge = now.plus(purge);
            match self.purge() {
                Ok(()) => self.monitor.clear(),
                Err(error) => self.on_failed_purge(&error),
            }
        }
        Some(self.idle_timeout())
    }

    /// Reports the failure, and starts the repair if the log is damaged.
    fn on_failed_purge(&self, error: &LogError) {
        let (core, why) = (&self.core, error.to_string());
        // A single failed read may be an accident.
        let attempts = self.monitor.fail(&why);
        if attempts == 1 || !is_corruption_of(core.db.path(), &why) {
            return;
        }
        // The damage harms no client yet, so its repair must not cost a quorum.
        let now = MonotonicTime::monotonic();
        let is_available = |host: StoreId| host.0 != core.env.host_id && core.env.support.holds(host.0, now);
        let regions: Vec<_> = core.table.lock().handles().map(|handle| handle.region()).collect();
        if regions.iter().all(|region| has_quorum_among(&region.peers, is_available)) {
            // The repair replaces all replicas of the host, whichever of them reports the damage.
            if let Some(region) = regions.first() {
                core.schedule_apply(ApplyTask::Damaged { region: region.id, why });
            }
            return;
        }
        // Ever more rarely, because a truncation costs every region an entry.
        if attempts.is_power_of_two() {
            for region in regions.iter().map(|region| region.id) {
                core.notify_worker(region, TaskResult::ForceCompact { region, is_log_damaged: true });
            }
        }
    }

    /// Deletes old files, and has regions truncate their logs if old entries pin more files.
    fn purge(&mut self) -> Result<(), LogError> {
        let core = &self.core;
        let (used, regions) = (core.log.used_bytes(), core.table.lock().handles().count() as u64);
        if defers_purge(used, core.log.purge_bytes(), regions, core.disk_space.allowance()) {
            self.left = used;
            self.pinned.clear();
            return Ok(());
        }
        let mut pinned = core.log.purge()?;
        if pinned.iter().any(|region| self.pinned.contains(region)) {
            // They were asked to truncate at the last purge. What they still have is kept for followers.
            for _ in 0..ENGINE_COMPACT_REQUESTS {
                pinned = core.log.purge()?;
            }
        }
        self.left = core.log.used_bytes();
        if !core.disk_space.allowance().keeps_log && self.left >= core.log.purge_bytes() {
            // What is kept for followers is in new files by now, which no region pins.
            let is_long = |region: &u64| core.log.span(*region).is_some_and(|(first, last)| last - first > SHORT_LOG);
            pinned = core.log.regions().into_iter().filter(is_long).collect();
        }
        for &region in &pinned {
            core.notify_worker(region, TaskResult::ForceCompact { region, is_log_damaged: false });
        }
        self.pinned = pinned;
        Ok(())
    }

    fn idle_timeout(&self) -> Duration {
        self.next_sync.min(self.next_purge).min(self.next_marks).since(MonotonicTime::monotonic())
    }
}

/// Bytes of the log on disk.
#[derive(Clone, Copy)]
struct LogDiskUsage {
    used: u64,
    /// From this size on, a purge deletes files.
    usual: u64,
    /// After the last purge.
    left: u64,
}

/// Whether truncated log is deleted now.
fn should_delete(LogDiskUsage { used, usual, left }: LogDiskUsage, before_purge: bool, is_due: bool) -> bool {
    used >= left.max(usual) + usual * GROWTH_MAX || before_purge && (used >= usual || is_due)
}

/// Whether a log of `used` bytes is left to grow beyond its `usual` size, because it has many regions and the disk has room.
fn defers_purge(used: u64, usual: u64, regions: u64, room: DiskAllowance) -> bool {
    let until = (regions * REGION_BYTES).min(usual * DEFERRED_MAX).min(room.log_bytes / 2);
    room.keeps_log && (usual..until).contains(&used)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_of_many_regions_is_purged_later_if_the_disk_has_room() {
        let purged_at_mib =
            |regions, room| (64..2_000).find(|mib: &u64| !defers_purge(mib << 20, 64 << 20, regions, room));
        let roomy = DiskAllowance { log_bytes: 5 << 30, ..DiskAllowance::default() };
        assert_eq!([1, 256, 1_000, 50_000].map(|regions| purged_at_mib(regions, roomy)), [64, 64, 250, 512].map(Some));
        assert_eq!(purged_at_mib(1_000, DiskAllowance { log_bytes: 200 << 20, ..roomy }), Some(100));
        assert_eq!(purged_at_mib(1_000, DiskAllowance { keeps_log: false, ..roomy }), Some(64));
    }

    #[test]
    fn a_log_goes_when_that_gives_files_back_or_at_last() {
        let of = |used| LogDiskUsage { used, usual: 64, left: 10 };
        assert!(!should_delete(of(63), true, false), "no file would be deleted");
        assert!(!should_delete(of(64), false, false) && should_delete(of(64), true, false), "right before a purge");
        assert!(!should_delete(of(63), false, true) && should_delete(of(63), true, true), "a small log now and then");
        assert!(should_delete(of(3 * 64), false, false), "it grows faster than purges come");
        let kept = LogDiskUsage { left: 200, ..of(3 * 64) };
        assert!(!should_delete(kept, false, false), "this much is kept for a follower that is away");
        assert!(should_delete(LogDiskUsage { used: 200 + 2 * 64, ..kept }, false, false));
    }
}
