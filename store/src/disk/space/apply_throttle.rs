//! Measures the disk while entries are applied. A delete of a few bytes copies whole values to the history, so one measurement a second
//! would come too late.
//!
//! Leaders stop deleting as soon as a measurement says so. But a replica cannot reject what is committed. If that uses up the reserve,
//! the apply thread waits until [`crate::disk::reclaim`] or a person has made room.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use braid_common::free_space::{self, Thresholds};
use braid_rows::DB;
use braid_world::world;

use super::{DataSize, SpaceMonitor};
use crate::disk::reclaim::rewriting_bytes;

/// Bytes that are applied between two measurements.
const MEASURE_BYTES: u64 = 4 << 20;
/// Time between two measurements while the apply thread waits.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct ApplyThrottle {
    /// Bytes applied since the apply thread has last measured.
    applied: AtomicU64,
    /// Free bytes, less what is still in memory.
    free: AtomicU64,
    is_stopping: AtomicBool,
}

impl ApplyThrottle {
    pub fn set_free(&self, bytes: u64) {
        self.free.store(bytes, Relaxed);
    }
}

impl SpaceMonitor {
    /// Whether entries that delete have to be applied one by one.
    pub fn is_tight(&self) -> bool {
        self.applying.free.load(Relaxed) < free_space::ANY_BATCH
    }

    /// Counts what the apply thread has written.
    pub fn count_applied(&self, bytes: u64) {
        self.applying.applied.fetch_add(bytes, Relaxed);
    }

    /// Blocks until there is room for the next batch. The caller holds no lock, so that reads go on.
    #[allow(clippy::disallowed_methods, reason = "a simulation does not wait here")]
    pub fn wait_for_space(&self, db: &DB) {
        while !self.may_apply(db) && !self.applying.is_stopping.load(Relaxed) && !world::is_simulated() {
            std::thread::sleep(PAUSE);
        }
    }

    /// Ends all waits, because the store stops.
    pub fn stop_waiting(&self) {
        self.applying.is_stopping.store(true, Relaxed);
    }

    fn may_apply(&self, db: &DB) -> bool {
        // Otherwise apply would wait for the spill, with its region locked.
        if braid_rows::writes_wait_for_space() && db.buffer_fill() >= 1.0 {
            return false;
        }
        if self.applying.applied.load(Relaxed) < MEASURE_BYTES {
            return true;
        }
        let known = *self.size.lock();
        self.refresh(DataSize { memory: self.memtables.bytes(db), rewriting: rewriting_bytes(), ..known });
        let has_room = self.applying.free.load(Relaxed) >= Thresholds::new(self.limits.free_bytes_min).apply;
        if has_room {
            self.applying.applied.store(0, Relaxed);
        }
        has_room
    }
}

#[cfg(test)]
mod tests {
    use braid_rows::memory;

    use super::*;
    use crate::disk::space::SpaceLimits;

    #[test]
    fn apply_finds_out_by_itself_that_the_disk_is_full() {
        let db = DB::open_memory(&memory::MemoryRowDisk::default(), "rows");
        let space = SpaceMonitor::new(std::env::temp_dir(), SpaceLimits { quota_bytes: 0, free_bytes_min: 1 << 60 });
        assert!(space.may_apply(&db) && space.takes_puts());
        space.count_applied(MEASURE_BYTES);
        assert!(!space.may_apply(&db) && !space.takes_puts());
        space.stop_waiting();
        space.wait_for_space(&db);
    }
}
