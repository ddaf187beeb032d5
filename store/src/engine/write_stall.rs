//! How far compaction is behind. When it is, RocksDB slows writes down, and finally stops them. Then everything that this store applies
//! waits, and so do the requests to its leaders. Puts are slowed down before it comes to that ([`crate::flow_control`]).

use rocksdb::DB;
use rocksdb::properties::{
    ACTUAL_DELAYED_WRITE_RATE, ESTIMATE_PENDING_COMPACTION_BYTES, IS_WRITE_STOPPED, num_files_at_level,
};

use super::key::{ATTACHED, EVENTS, HISTORY, LATEST};

/// Files in level 0 of a column family at which puts begin to be slowed down. A lower limit would make compaction more expensive, because
/// each compaction of these files includes the whole next level.
pub const LEVEL0_SLOW: u64 = 20;
/// Files in level 0 of a column family at which almost no puts are let through. RocksDB's own limits are higher (`options`).
pub const LEVEL0_FULL: u64 = 40;
/// The corresponding two limits for the bytes that wait for compaction, in all column families. RocksDB slows down at 64 GiB in one of them.
const PENDING_SLOW: u64 = 32 << 30;
const PENDING_FULL: u64 = 64 << 30;
/// The corresponding two limits for [`CompactionDebt::buffer_percent`].
const BUFFER_SLOW: u64 = 150;
const BUFFER_FULL: u64 = 200;

/// How far compaction is behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionDebt {
    /// Files in level 0 of the column family that has the most.
    pub level0_files: u64,
    /// Bytes that wait for compaction in all column families, by RocksDB's estimate.
    pub pending_bytes: u64,
    /// How full the write buffer is. Well above 100, its last spill has not ended in time. At 200, apply waits for it.
    pub buffer_percent: u64,
}

impl CompactionDebt {
    /// How close this is to the limits: 0 where puts begin to be slowed down, 1 and more where almost none are let through.
    pub fn share(&self) -> f64 {
        let share = |now: u64, slow: u64, full: u64| now.saturating_sub(slow) as f64 / (full - slow) as f64;
        share(self.level0_files, LEVEL0_SLOW, LEVEL0_FULL)
            .max(share(self.pending_bytes, PENDING_SLOW, PENDING_FULL))
            .max(share(self.buffer_percent, BUFFER_SLOW, BUFFER_FULL))
    }
}

/// What RocksDB does to writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum WriteStall {
    #[default]
    Off,
    /// RocksDB limits writes to some bytes per second.
    Delayed,
    /// RocksDB stops writes until something is compacted or flushed.
    Stopped,
}

/// Reads the compaction debt, and remembers RocksDB's last write stall.
#[derive(Debug, Default)]
pub struct WriteStallMonitor {
    stall: WriteStall,
}

impl WriteStallMonitor {
    /// Checks again, about once a second. Sets the gauges, and logs when RocksDB begins and stops holding up writes.
    pub fn check(&mut self, db: &braid_rows::DB) -> CompactionDebt {
        let buffer_percent = (db.buffer_fill() * 100.0) as u64;
        let Some(db) = db.disk() else { return CompactionDebt::default() };
        let number = |name| db.property_int_value(name).ok().flatten().unwrap_or(0);
        let (rate, stopped) = (number(ACTUAL_DELAYED_WRITE_RATE), number(IS_WRITE_STOPPED) > 0);
        let debt = CompactionDebt { buffer_percent, ..compaction_debt(db) };
        let CompactionDebt { level0_files, pending_bytes, .. } = debt;
        metrics::gauge!("braid_store_level0_files").set(level0_files as f64);
        metrics::gauge!("braid_store_pending_compaction_bytes").set(pending_bytes as f64);
        metrics::gauge!("braid_store_delayed_write_bytes_per_second").set(rate as f64);
        metrics::gauge!("braid_store_writes_stopped").set(if stopped { 1.0 } else { 0.0 });
        let brake = match (stopped, rate) {
            (true, _) => WriteStall::Stopped,
            (false, 0) => WriteStall::Off,
            (false, _) => WriteStall::Delayed,
        };
        if std::mem::replace(&mut self.stall, brake) == brake {
            return debt;
        }
        match brake {
            WriteStall::Off => tracing::info!(level0_files, pending_bytes, "RocksDB write stall ended"),
            WriteStall::Delayed => {
                tracing::warn!(rate, level0_files, pending_bytes, "compaction is behind: RocksDB is throttling writes");
            }
            WriteStall::Stopped => {
                tracing::warn!(level0_files, pending_bytes, "compaction is behind: RocksDB has stopped writes")
            }
        }
        debt
    }
}

fn level0_files(db: &DB, family: &str) -> u64 {
    let files = db.cf_handle(family).and_then(|family| db.property_value_cf(family, num_files_at_level(0)).ok()?);
    files.and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn compaction_debt(db: &DB) -> CompactionDebt {
    let families = [LATEST, HISTORY, EVENTS, ATTACHED];
    let pending = |family| db.property_int_value_cf(db.cf_handle(family)?, ESTIMATE_PENDING_COMPACTION_BYTES).ok()?;
    CompactionDebt {
        level0_files: families.into_iter().map(|family| level0_files(db, family)).max().unwrap_or(0),
        pending_bytes: families.into_iter().filter_map(pending).sum(),
        ..CompactionDebt::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::open;

    #[test]
    fn files_that_pile_up_and_writes_that_wait_for_them_are_seen() {
        let dir = tempfile::tempdir().expect("a folder");
        let db = open(&dir);
        let latest = db.cf_handle(LATEST).expect("a family");
        let mut pressure = WriteStallMonitor::default();
        for files in 1..=3 {
            db.put_cf(latest, b"key", b"value").expect("written");
            db.flush_cf(latest).expect("flushed");
            assert_eq!(compaction_debt(db.disk().expect("on a disk")).level0_files, files);
        }
        for (slows_at, stops_at, brake) in [
            ("20", "36", WriteStall::Off),
            ("2", "36", WriteStall::Delayed),
            ("2", "3", WriteStall::Stopped),
            ("20", "36", WriteStall::Off),
        ] {
            let limits = [("level0_slowdown_writes_trigger", slows_at), ("level0_stop_writes_trigger", stops_at)];
            db.set_options_cf(latest, &limits).expect("set");
            pressure.check(&db);
            assert_eq!(pressure.stall, brake, "3 files, {limits:?}");
        }
    }
}
