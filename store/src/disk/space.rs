//! What a store has room for. Its quota and the disk's free space are checked once a second (`monitor`), and while entries are applied
//! (`apply_throttle`).
//! The result is one value, [`SpaceAdmission`], which says what the store accepts.
//!
//! A region rejects puts with etcd's no-space error unless its leader and a majority of its voters have room. Reads and deletes continue.
//! Before a store is full, others lead its regions. [`crate::disk::reclaim`] reclaims what deletes have freed.
//!
//! The quota applies to files. Data in memory takes less space once it is in files, because overwritten values are left out. So when both
//! together reach the quota, memory is written to files first.
//!
//! When free space runs short, the store gives up one thing after the other: see [`Thresholds`]. What is in memory and still has to be
//! written does not count as free.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use braid_common::free_space::{self, Thresholds};
use braid_common::task_monitor::TaskMonitor;
use braid_host::liveness::store_liveness::{MonotonicTime, SupportTable};
use braid_host::{DiskAllowance, Host, PeerHandle};
use braid_proto::etcd::EMPTY_BYTES;
use braid_proto::pb::Shortage;
use braid_proto::pb::store_stats::Full;
use braid_rows::DB;
use braid_world::world::{self, DiskBytes};
use parking_lot::Mutex;
use rocksdb::properties::LIVE_SST_FILES_SIZE;

use crate::disk::reclaim::rewriting_bytes;
use crate::engine::{ATTACHED, EVENTS, HISTORY, LATEST, LEASES, LOCKS, MemtableSizes};

mod apply_throttle;
mod headroom;
mod long_keys;
mod monitor;
use long_keys::LongKeyLimit;
pub use long_keys::TOO_MANY_LONG_KEYS;
pub use monitor::run_monitor;

/// The column families of regions' data.
const FAMILIES: [&str; 6] = [LATEST, HISTORY, EVENTS, LOCKS, LEASES, ATTACHED];

/// The raft log for followers that are down may take one part in this many of the data and the free space. Its index is in memory, and
/// a start reads it, so there is a maximum.
const LOG_SHARE: u64 = 20;
const LOG_BYTES_MAX: u64 = 16 << 30;

/// When a store rejects puts.
#[derive(Clone, Copy, Debug)]
pub struct SpaceLimits {
    /// Bytes of data after which puts are rejected; 0: no such limit.
    pub quota_bytes: u64,
    /// Puts are rejected if the disk has fewer free bytes than this, in addition to what compactions need at once. Raft logs, deletes and
    /// recovery need room too.
    pub free_bytes_min: u64,
}

impl Default for SpaceLimits {
    fn default() -> Self {
        Self { quota_bytes: 0, free_bytes_min: free_space::STORE.puts }
    }
}

/// What a store's data takes, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataSize {
    pub files: u64,
    /// In memory, to be written to files.
    pub memory: u64,
    /// What compactions may write at once before they remove their input.
    pub headroom: u64,
    /// What a rewrite of files in progress may write.
    pub rewriting: u64,
}

impl DataSize {
    pub fn total(self) -> u64 {
        self.files + self.memory
    }
}

/// How much room a store has, as last measured.
pub struct SpaceMonitor {
    dir: PathBuf,
    limits: SpaceLimits,
    admission: Mutex<SpaceAdmission>,
    /// The part of it that every put checks.
    takes_puts: AtomicBool,
    /// Tells other stores about this one, and knows about them.
    support: OnceLock<Arc<SupportTable>>,
    memtables: MemtableSizes,
    /// The data as last measured.
    size: Mutex<DataSize>,
    applying: apply_throttle::ApplyThrottle,
    /// [`DataSize::headroom`] when the files were last listed.
    headroom: AtomicU64,
    pub long_keys: LongKeyLimit,
    used: AtomicU64,
    available: AtomicU64,
    capacity: AtomicU64,
    refreshes: TaskMonitor,
}

impl SpaceMonitor {
    /// Starts without a measurement, and accepts everything.
    pub fn new(dir: PathBuf, limits: SpaceLimits) -> Self {
        Self {
            refreshes: TaskMonitor::new(format!("read the free space of the disk of {}", dir.display())),
            dir,
            limits,
            admission: Mutex::default(),
            takes_puts: AtomicBool::new(true),
            support: OnceLock::new(),
            memtables: MemtableSizes::default(),
            size: Mutex::default(),
            applying: apply_throttle::ApplyThrottle::default(),
            headroom: AtomicU64::new(0),
            long_keys: LongKeyLimit::default(),
            used: AtomicU64::new(0),
            available: AtomicU64::new(u64::MAX),
            capacity: AtomicU64::new(0),
        }
    }

    /// Whether the disk may have too little room for compactions. This is asked before the data is open, when nobody knows how much they
    /// need.
    pub fn may_be_short(&self) -> bool {
        self.has_less_than(free_space::ANY_COMPACTION)
    }

    /// Whether the disk has fewer than `bytes` free right now.
    pub fn has_less_than(&self, bytes: u64) -> bool {
        free_bytes(&self.dir).is_some_and(|free| free < bytes)
    }

    /// What there is room for.
    pub fn admission(&self) -> SpaceAdmission {
        *self.admission.lock()
    }

    pub fn takes_puts(&self) -> bool {
        self.takes_puts.load(Ordering::Relaxed)
    }

    /// Passes all later measurements on to `host`.
    pub fn attach(&self, host: &Host) {
        _ = self.support.set(Arc::clone(host.support()));
        self.list_files(&host.db());
    }

    /// Finds the headroom and the long keys, and returns the number of files. With thousands of them, this takes too long for a thread that serves requests.
    fn list_files(&self, db: &DB) -> usize {
        let files = db.live_files().unwrap_or_default();
        self.headroom.store(headroom::headroom(&files), Ordering::Relaxed);
        self.long_keys.update(&files);
        files.len()
    }

    /// What the region of `peer` has no room for while it is led here. Takes no lock while all stores have room.
    pub fn shortage(&self, peer: &PeerHandle) -> Shortage {
        let own = if self.takes_puts() { Shortage::None } else { self.admission().host.shortage };
        let support = self.support.get().filter(|support| support.any_other_shortage());
        let majority =
            support.and_then(|support| support.majority_shortage(&peer.region().peers, MonotonicTime::monotonic()));
        own.max(majority.unwrap_or_default())
    }

    pub fn full(&self) -> Full {
        self.admission().full
    }

    /// Whether files and memory together have reached the quota.
    pub fn is_short(&self) -> bool {
        self.limits.quota_bytes != 0 && self.used.load(Ordering::Relaxed) >= self.limits.quota_bytes
    }

    /// The size of the data of `host`. The raft log has limits of its own.
    pub fn measure(&self, host: &Host) -> DataSize {
        let db = host.db();
        let bytes = |family| db.property_int_value_cf(db.cf_handle(family)?, LIVE_SST_FILES_SIZE.as_str()).ok()?;
        DataSize {
            files: FAMILIES.into_iter().filter_map(bytes).sum(),
            memory: self.memtables.bytes(&db),
            headroom: self.headroom.load(Ordering::Relaxed),
            rewriting: rewriting_bytes(),
        }
    }

    /// `(capacity, available, used)` in bytes, as placement counts them: a quota limits the first two. Available is what puts may still
    /// add.
    pub fn sizes(&self) -> (u64, u64, u64) {
        (
            self.capacity.load(Ordering::Relaxed),
            self.available.load(Ordering::Relaxed),
            self.used.load(Ordering::Relaxed),
        )
    }

    /// Checks the disk again. `size` is the size of this store's data.
    pub fn refresh(&self, size: DataSize) {
        let used = size.total();
        let Some(disk) = self.refreshes.record(DiskCapacity::at(&self.dir)) else { return };
        let reserved = self.limits.free_bytes_min + size.headroom + size.memory;
        let for_puts = DiskCapacity { available: disk.available.saturating_sub(reserved), ..disk };
        let DiskCapacity { capacity, available } = for_puts.within(self.limits.quota_bytes, used);
        self.used.store(used, Ordering::Relaxed);
        self.capacity.store(capacity, Ordering::Relaxed);
        self.available.store(available, Ordering::Relaxed);
        // Locked to the end, so that the host gets measurements in the same order.
        let mut current = self.admission.lock();
        let admission = self.limits.admission(size, disk.available, *current);
        *self.size.lock() = size;
        self.applying.set_free(disk.available.saturating_sub(size.memory));
        let before = std::mem::replace(&mut *current, admission);
        if let Some(support) = self.support.get() {
            support.disk_space().set(admission.host);
        }
        if admission.host.shortage == Shortage::Deletes && before.host.shortage != Shortage::Deletes {
            tracing::warn!(
                free = disk.available,
                "deletes are waiting for disk space: compact to the latest revision, or free some space"
            );
        }
        let takes_puts = admission.full == Full::NotFull;
        if self.takes_puts.swap(takes_puts, Ordering::Relaxed) != takes_puts {
            match takes_puts {
                true => tracing::info!(used, available, "space is available again; accepting puts"),
                false => tracing::error!(
                    used,
                    available,
                    quota = self.limits.quota_bytes,
                    free_min = self.limits.free_bytes_min + size.headroom,
                    "out of space: rejecting puts until keys are deleted, the quota is raised or disk space is freed"
                ),
            }
        }
        let gauge = |is: bool| if is { 1.0 } else { 0.0 };
        metrics::gauge!("braid_store_writable").set(gauge(takes_puts));
        metrics::gauge!("braid_store_compactions_wait_for_space").set(gauge(!admission.compactions));
        metrics::gauge!("braid_store_free_bytes").set(disk.available as f64);
        metrics::gauge!("braid_store_free_bytes_min").set((self.limits.free_bytes_min + size.headroom) as f64);
        let shown = used.max(EMPTY_BYTES) as f64;
        metrics::gauge!("etcd_mvcc_db_total_size_in_bytes").set(shown);
        // Free space inside files is reclaimed in the background, so there is nothing to defragment.
        metrics::gauge!("etcd_mvcc_db_total_size_in_use_in_bytes").set(shown);
        // Alerting rules divide by this, and compare it with the expected size of the data. It is the size at which puts are
        // rejected, whether by the quota or by the disk.
        let quota = (used.max(EMPTY_BYTES) + available).min(capacity);
        metrics::gauge!("etcd_server_quota_backend_bytes").set(quota as f64);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceAdmission {
    /// Why it accepts nothing that clients add: puts, restored keys, leases, locks of transactions that may put.
    pub full: Full,
    /// Leadership, and replicas of more regions.
    pub leaders: bool,
    /// Compactions that RocksDB starts by itself.
    pub compactions: bool,
    /// Entries, raft snapshots and raft log.
    pub host: DiskAllowance,
}

impl Default for SpaceAdmission {
    fn default() -> Self {
        Self { full: Full::NotFull, leaders: true, compactions: true, host: DiskAllowance::default() }
    }
}

impl SpaceLimits {
    /// What there is room for, with data of `size` on a disk with `available` free bytes. `before` is the previous result.
    fn admission(self, size: DataSize, available: u64, before: SpaceAdmission) -> SpaceAdmission {
        let free = available.saturating_sub(size.memory);
        let needs = Thresholds::new(self.free_bytes_min);
        // What is in memory would fill it again, just after it has said that there is room.
        let counted = if before.full == Full::Quota { size.total() } else { size.files };
        let full = if self.quota_bytes != 0 && counted >= self.quota_bytes {
            Full::Quota
        } else if free < needs.puts + size.headroom {
            Full::Disk
        } else {
            Full::NotFull
        };
        // Once compactions wait, they wait until there is room for puts again. Otherwise they would start and stop by turns.
        let enough = if before.compactions { needs.compactions } else { needs.puts };
        let shortage = match full {
            Full::NotFull => Shortage::None,
            _ if free < needs.deletes + size.rewriting => Shortage::Deletes,
            _ if free < needs.replicated_puts => Shortage::ReplicatedPuts,
            _ => Shortage::Puts,
        };
        SpaceAdmission {
            full,
            leaders: full == Full::NotFull && self.has_space_to_lead(size, free, before.leaders),
            compactions: free >= enough + size.headroom,
            host: DiskAllowance {
                shortage,
                snapshot_bytes: free.saturating_sub(needs.deletes),
                // What is in memory can stay there. Without entries, a region could not even elect a leader to serve reads.
                takes_entries: available >= needs.entries,
                keeps_log: free >= needs.log + size.headroom,
                log_bytes: (size.files.saturating_add(available) / LOG_SHARE).min(LOG_BYTES_MAX),
            },
        }
    }

    /// Whether it is some way to the point where puts are rejected. Leaders that have left come back only if it is twice as far.
    fn has_space_to_lead(self, size: DataSize, free: u64, leads: bool) -> bool {
        let needs = Thresholds::new(self.free_bytes_min);
        let (disk, parts) = if leads { (needs.leaders, 1) } else { (needs.leaders_return, 2) };
        let quota = self.quota_bytes / 32 * parts;
        free >= disk + size.headroom && (self.quota_bytes == 0 || size.files + quota < self.quota_bytes)
    }
}

/// Free bytes of the disk that holds `dir`, if they can be read.
pub fn free_bytes(dir: &Path) -> Option<u64> {
    DiskCapacity::at(dir).ok().map(|disk| disk.available)
}

/// What this process can use of a disk, in bytes.
#[derive(Clone, Copy, Debug, PartialEq)]
struct DiskCapacity {
    capacity: u64,
    available: u64,
}

impl DiskCapacity {
    fn at(dir: &Path) -> std::io::Result<Self> {
        world::disk(dir).map(Self::of)
    }

    /// What the file system holds back (`free` less `available`) does not count as capacity, because the disk would then look fuller than
    /// it is.
    fn of(DiskBytes { total, free, available }: DiskBytes) -> Self {
        Self { capacity: total.saturating_sub(free.saturating_sub(available)), available }
    }

    /// The part of it for a store that has `used` bytes of data and a quota (0: none).
    fn within(self, quota: u64, used: u64) -> Self {
        if quota == 0 {
            return self;
        }
        Self { capacity: self.capacity.min(quota), available: self.available.min(quota.saturating_sub(used)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_held_back_and_what_a_quota_forbids_is_no_room() {
        let disk = DiskCapacity::of(DiskBytes { total: 400, free: 240, available: 80 });
        assert_eq!(disk, DiskCapacity { capacity: 240, available: 80 });
        assert_eq!(disk.within(0, 500), disk);
        assert_eq!(disk.within(100, 30), DiskCapacity { capacity: 100, available: 70 });
        assert_eq!(disk.within(100, 130), DiskCapacity { capacity: 100, available: 0 });
        assert_eq!(disk.within(1 << 40, 30), disk);
    }

    #[test]
    fn quota_and_free_space_both_count() {
        let size = |files| DataSize { files, ..DataSize::default() };
        let full =
            |limits: SpaceLimits, files, free| limits.admission(size(files), free, SpaceAdmission::default()).full;
        let limits = SpaceLimits { quota_bytes: 100, free_bytes_min: 10 };
        assert_eq!(full(limits, 99, 10), Full::NotFull);
        assert_eq!(full(limits, 100, 10), Full::Quota);
        assert_eq!(full(limits, 0, 9), Full::Disk);
        assert_eq!(full(SpaceLimits { quota_bytes: 0, free_bytes_min: 10 }, u64::MAX, 10), Full::NotFull);
    }

    #[test]
    fn a_disk_is_given_up_by_kept_log_then_leaders_then_puts_then_compactions_then_deletes() {
        let limits = SpaceLimits { quota_bytes: 0, free_bytes_min: 256 };
        let size = DataSize { files: 500, memory: 30, headroom: 400, rewriting: 0 };
        let mut now = SpaceAdmission::default();
        let mut at = |available| {
            now = limits.admission(size, available, now);
            [
                now.host.keeps_log,
                now.leaders,
                now.full == Full::NotFull,
                now.compactions,
                now.host.shortage < Shortage::Deletes,
            ]
        };
        assert_eq!(at(30 + 400 + 384), [true, true, true, true, true]);
        assert_eq!(at(30 + 400 + 383), [false, true, true, true, true]);
        assert_eq!(at(30 + 400 + 319), [false, false, true, true, true]);
        assert_eq!(at(30 + 400 + 255), [false, false, false, true, true]);
        assert_eq!(at(30 + 400 + 127), [false, false, false, false, true]);
        assert_eq!(at(30 + 400 + 255), [false, false, false, false, true], "they wait for as long as puts are refused");
        assert_eq!(at(30 + 47), [false, false, false, false, false]);
        assert_eq!(at(30 + 400 + 383), [false, false, true, true, true], "leaders do not come and go by turns");
        assert_eq!(at(30 + 400 + 384), [true, true, true, true, true]);
        assert_eq!(now.host.snapshot_bytes, 400 + 384 - 48);
    }

    #[test]
    fn leaders_go_before_the_quota_is_used_up() {
        let limits = SpaceLimits { quota_bytes: 3_200, free_bytes_min: 0 };
        let mut now = SpaceAdmission::default();
        let mut at = |files| {
            now = limits.admission(DataSize { files, ..DataSize::default() }, 1 << 40, now);
            (now.leaders, now.full)
        };
        assert_eq!([at(3_099), at(3_100)], [(true, Full::NotFull), (false, Full::NotFull)]);
        assert_eq!([at(3_200), at(3_000)], [(false, Full::Quota), (false, Full::NotFull)]);
        assert_eq!(at(2_999), (true, Full::NotFull));
    }

    #[test]
    fn a_full_store_refuses_and_recovers() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let space = SpaceMonitor::new(dir.path().to_owned(), SpaceLimits { quota_bytes: 100, free_bytes_min: 0 });
        let size = |files, memory| DataSize { files, memory, ..DataSize::default() };
        for (size, full, short) in [
            (size(0, 99), Full::NotFull, false),
            (size(99, 1), Full::NotFull, true),
            (size(100, 0), Full::Quota, true),
            (size(50, 50), Full::Quota, true),
            (size(50, 0), Full::NotFull, false),
        ] {
            space.refresh(size);
            assert_eq!((space.full(), space.is_short()), (full, short), "{size:?}");
            assert_eq!(space.takes_puts(), full == Full::NotFull);
        }
    }

    #[test]
    fn the_log_for_absent_stores_grows_with_the_disk() {
        let size = DataSize { files: 30 << 30, ..DataSize::default() };
        let gib = |free: u64| {
            SpaceLimits::default().admission(size, free << 30, SpaceAdmission::default()).host.log_bytes >> 30
        };
        assert_eq!([10, 70, 4_000].map(gib), [2, 5, 16]);
    }
}
