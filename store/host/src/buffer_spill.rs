//! When the database's write buffer is spilled: once it is full, when writes pause, and after some seconds in any case. What a killed
//! process had in its buffer is applied again from the raft log.
//!
//! The same thread syncs the database for those that must wait until a write is durable ([`AfterSync`]). They share one sync, and apply
//! threads and raft workers go on meanwhile. It also syncs after RocksDB has flushed or compacted, which records the lengths of its files.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use braid_rows::DB;
use crossbeam_channel::Receiver;

use crate::liveness::store_liveness::MonotonicTime;
use crate::low_priority::reduce_cpu_share;
use crate::metrics;
use crate::recovery::corruption::fatal_for_data;
use crate::wakeup::Wakeup;

/// Time between two checks of a buffer that is not full.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After so many checks, it is spilled although writes continue.
const CHECKS_MAX: u32 = 10;

/// Called once all that was written before it was queued is durable, in the order of the queue. If the host stops first, it is dropped.
pub(crate) type AfterSync = Box<dyn FnOnce() + Send>;

pub(crate) struct Spiller {
    db: Arc<DB>,
    waiting: Receiver<AfterSync>,
    next_check: MonotonicTime,
    /// Checks since the last spill.
    checks: u32,
    /// The database's count of writes at the last check.
    writes: u64,
}

impl Spiller {
    /// `wakeup` is notified when the buffer is full.
    pub fn new(db: &Arc<DB>, waiting: Receiver<AfterSync>, wakeup: &Arc<Wakeup>) -> Self {
        let wakeup = Arc::clone(wakeup);
        db.when_buffer_fills(move || wakeup.notify());
        Self { db: Arc::clone(db), waiting, next_check: MonotonicTime::default(), checks: 0, writes: 0 }
    }

    pub fn run(mut self, wakeup: &Wakeup, stopped: &AtomicBool) {
        reduce_cpu_share();
        while !stopped.load(Ordering::Acquire) {
            wakeup.wait(Some(self.run_once(MonotonicTime::monotonic())));
        }
    }

    /// Spills and syncs if that is due. Returns how long there is nothing to do unless the wakeup is notified.
    pub fn run_once(&mut self, now: MonotonicTime) -> Duration {
        let fill = self.db.buffer_fill();
        let waiting: Vec<AfterSync> = self.waiting.try_iter().collect();
        let syncs = !waiting.is_empty() || now >= self.next_check && self.db.has_unrecorded_files();
        let mut is_due = fill >= 1.0 || syncs;
        if now >= self.next_check {
            let writes = self.db.latest_sequence_number();
            self.checks += u32::from(fill > 0.0);
            is_due |= fill > 0.0 && (writes == self.writes || self.checks >= CHECKS_MAX);
            (self.next_check, self.writes) = (now.plus(CHECK_INTERVAL), writes);
        }
        if is_due {
            self.checks = 0;
            let written = if syncs { self.db.flush_wal(true) } else { self.db.spill() };
            if let Err(error) = written {
                let kv = self.db.path();
                fatal_for_data(kv, format_args!("{} cannot be written", kv.display()), error.as_ref());
            }
            metrics::spilled(MonotonicTime::monotonic().since(now));
        }
        waiting.into_iter().for_each(|go_on| go_on());
        self.next_check.since(now)
    }
}

#[cfg(test)]
mod tests {
    use braid_rows::{BufferOptions, memory};

    use super::*;

    #[test]
    fn a_buffer_is_spilled_when_it_is_old_quiet_or_full() {
        let disk = memory::MemoryRowDisk::default();
        let db = Arc::new(DB::open_memory(&disk, "rows").with_buffer(BufferOptions { bytes: 1_000, row_cache: None }));
        let put = |bytes| db.put_cf(db.cf_handle("one").unwrap(), "key", vec![0; bytes]).unwrap();
        let mut spiller = Spiller::new(&db, crossbeam_channel::never(), &Arc::default());
        let mut spills_at = |check| {
            spiller.run_once(MonotonicTime(0).plus(CHECK_INTERVAL * check));
            disk.unsynced()
        };
        for check in 1..=CHECKS_MAX + 1 {
            put(1);
            assert_eq!(spills_at(check), usize::from(check >= CHECKS_MAX));
        }
        assert_eq!([spills_at(20), spills_at(21)], [2, 2]);
        put(1_000);
        assert_eq!(spills_at(21), 3);
    }
}
