//! How far compaction is behind. When it is, RocksDB slows writes down, and finally stops them. Then everything that this store applies
//! waits, and so do the requests to its leaders. Puts are slowed down before it comes to that ([`crate::flow_control`]).

use rocksdb::DB;
use rocksdb::properties::{
    ACTUAL_DELAYED_WRITE_RATE, BLOCK_CACHE_CAPACITY, ESTIMATE_PENDING_COMPACTION_BYTES, IS_WRITE_STOPPED,
    LIVE_SST_FILES_SIZE, PropName, num_files_at_level,
};

use super::key::{ATTACHED, EVENTS, HISTORY, LATEST};
use super::tuning::level0_trigger;

/// Files in level 0 of a column family at which puts begin to be slowed down. A lower limit would make compaction more expensive, because
/// each compaction of these files includes the whole next level.
pub const LEVEL0_SLOW: u64 = 20;
/// Files in level 0 of a column family at which almost no puts are let through. RocksDB's own limits are higher (`options`).
pub const LEVEL0_FULL: u64 = 40;
/// The same limits for the bytes that wait for compaction, in all column families. RocksDB slows down at 64 GiB in one of them.
const PENDING_SLOW: u64 = 32 << 30;
const PENDING_FULL: u64 = 64 << 30;
/// The same limits for [`CompactionDebt::buffer_percent`].
const BUFFER_SLOW: u64 = 150;
const BUFFER_FULL: u64 = 200;
/// The same limits for [`CompactionDebt::scan_percent`] and [`CompactionDebt::level0_excess`]. Both must be exceeded.
const SCAN_SLOW: u64 = 50;
const SCAN_FULL: u64 = 100;
const EXCESS_SLOW: u64 = 2;
const EXCESS_FULL: u64 = 8;
/// After a long scan, further ones are expected for this many checks.
const SCAN_EXPECTED_CHECKS: u32 = 600;

/// How far compaction is behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionDebt {
    /// Files in level 0 of the column family that has the most.
    pub level0_files: u64,
    /// Files of live records in level 0 beyond the number at which they are compacted.
    pub level0_excess: u64,
    /// The blocks that a scan may hold, in percent of the block cache; 0 if no long scan is expected. It holds one block of every file in
    /// level 0, also outside its range, and a block is as large as its largest value. Nothing else limits that memory.
    pub scan_percent: u64,
    /// Bytes that wait for compaction in all column families, by RocksDB's estimate.
    pub pending_bytes: u64,
    /// How full the write buffer is. Well above 100, its last spill has not ended in time. At 200, apply waits for it.
    pub buffer_percent: u64,
}

impl CompactionDebt {
    /// How close this is to the limits: 0 where puts begin to be slowed down, 1 and more where almost none are let through.
    pub fn share(&self) -> f64 {
        let share = |now: u64, slow: u64, full: u64| now.saturating_sub(slow) as f64 / (full - slow) as f64;
        // Throttling helps scans only if a compaction of level 0 is due.
        let scans = share(self.scan_percent, SCAN_SLOW, SCAN_FULL);
        share(self.level0_files, LEVEL0_SLOW, LEVEL0_FULL)
            .max(scans.min(share(self.level0_excess, EXCESS_SLOW, EXCESS_FULL)))
            .max(share(self.pending_bytes, PENDING_SLOW, PENDING_FULL))
            .max(share(self.buffer_percent, BUFFER_SLOW, BUFFER_FULL))
    }
}

/// What RocksDB does to writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum WriteStall {
    #[default]
    Off,
    /// It limits them to some bytes per second.
    Delayed,
    /// It stops them until something is compacted or flushed.
    Stopped,
}

/// What was last seen.
#[derive(Debug, Default)]
pub struct WriteStallMonitor {
    stall: WriteStall,
    /// The remaining checks for which long scans are expected.
    scan_checks: u32,
}

impl WriteStallMonitor {
    /// A long scan has started since the last check.
    pub fn on_long_scan(&mut self) {
        self.scan_checks = SCAN_EXPECTED_CHECKS;
    }

    /// Checks again, about once a second. Sets the gauges, and logs when RocksDB begins and stops holding up writes.
    pub fn check(&mut self, db: &braid_rows::DB) -> CompactionDebt {
        let buffer_percent = (db.buffer_fill() * 100.0) as u64;
        let block_bytes = if self.scan_checks > 0 { db.largest_value_bytes() as u64 } else { 0 };
        self.scan_checks = self.scan_checks.saturating_sub(1);
        let Some(db) = db.disk() else { return CompactionDebt::default() };
        let cache_bytes = live_property(db, BLOCK_CACHE_CAPACITY).unwrap_or(0);
        let scan_percent = (100 * level0_files(db, LATEST) * block_bytes).checked_div(cache_bytes).unwrap_or(0);
        let number = |name| db.property_int_value(name).ok().flatten().unwrap_or(0);
        let (rate, stopped) = (number(ACTUAL_DELAYED_WRITE_RATE), number(IS_WRITE_STOPPED) > 0);
        let debt = CompactionDebt { scan_percent, buffer_percent, ..compaction_debt(db) };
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

fn live_property(db: &DB, name: &PropName) -> Option<u64> {
    db.property_int_value_cf(db.cf_handle(LATEST)?, name).ok()?
}

fn level0_files(db: &DB, family: &str) -> u64 {
    let files = db.cf_handle(family).and_then(|family| db.property_value_cf(family, num_files_at_level(0)).ok()?);
    files.and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn compaction_debt(db: &DB) -> CompactionDebt {
    let families = [LATEST, HISTORY, EVENTS, ATTACHED];
    let pending = |family| db.property_int_value_cf(db.cf_handle(family)?, ESTIMATE_PENDING_COMPACTION_BYTES).ok()?;
    let trigger = level0_trigger(live_property(db, LIVE_SST_FILES_SIZE).unwrap_or(0));
    CompactionDebt {
        level0_excess: level0_files(db, LATEST).saturating_sub(trigger),
        level0_files: families.into_iter().map(|family| level0_files(db, family)).max().unwrap_or(0),
        pending_bytes: families.into_iter().filter_map(pending).sum(),
        ..CompactionDebt::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::open;

    /// A database whose level 0 has one file for each of these values.
    fn with_level0(dir: &tempfile::TempDir, value_bytes: &[usize]) -> std::sync::Arc<braid_rows::DB> {
        let db = open(dir);
        let latest = db.cf_handle(LATEST).expect("a family");
        db.set_options_cf(latest, &[("disable_auto_compactions", "true")]).expect("set");
        for &bytes in value_bytes {
            db.put_cf(latest, b"key", vec![7; bytes]).expect("written");
            db.flush_cf(latest).expect("flushed");
        }
        db
    }

    #[test]
    fn large_values_throttle_puts_only_while_long_scans_are_expected() {
        let dir = tempfile::tempdir().expect("a directory");
        let (db, mut monitor) = (with_level0(&dir, &[1 << 20; 12]), WriteStallMonitor::default());
        assert_eq!(monitor.check(&db).share(), 0.0);
        monitor.on_long_scan();
        assert!((0..SCAN_EXPECTED_CHECKS).all(|_| monitor.check(&db).share() == 1.0));
        assert_eq!(monitor.check(&db).share(), 0.0);
    }

    #[test]
    fn scans_throttle_nothing_if_values_are_small_or_compaction_keeps_up() {
        let one_large = [&[1 << 20][..], &[100; 11]].concat();
        for value_bytes in [&[30_000; 12][..], &one_large, &[1 << 20; 6]] {
            let (dir, mut monitor) = (tempfile::tempdir().expect("a directory"), WriteStallMonitor::default());
            monitor.on_long_scan();
            assert_eq!(monitor.check(&with_level0(&dir, value_bytes)).share(), 0.0, "{value_bytes:?}");
        }
    }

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
