//! The settings of RocksDB that follow the size of the data. What makes large data cheaper would only take memory, or slow ranges down,
//! while there is little of it.
//!
//! - A compaction of level 0 rewrites the whole next level, so more files at once are cheaper. But a range steps over every version of its
//!   keys in these files. Among many keys few are written twice.
//! - Larger memtables and a larger base level save most of a level of compactions. They need memory, and room on the disk.
//! - New files of live records go into the block cache, so that reads do not start cold after a compaction or at a new leader. That
//!   begins with the first file, which may never be rewritten. It ends once they do not all fit, and would displace blocks that are in use.

use std::ffi::{CStr, CString};
use std::sync::Arc;
use std::time::Duration;

use braid_rows::DB;
use braid_world::world;
use rocksdb::AsRawPtr as _;
use tokio::sync::watch;

use super::key::{EVENTS, HISTORY, LATEST};
use super::options::{caches_new_files, write_buffer_size};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// RocksDB's default, with which a database is opened.
const LEVEL0_FILES_MIN: u64 = 4;
/// Well below the number at which puts are slowed down.
const LEVEL0_FILES_MAX: u64 = 12;
/// Live records that allow one file: four times a file of the default size.
const BYTES_PER_FILE: u64 = 128 << 20;
/// RocksDB's default for the level that level 0 is compacted into.
const BASE_LEVEL_BYTES: u64 = 256 << 20;
/// Memtables and the base level are n times their first size from n times this much data on.
const BYTES_PER_SCALE: u64 = 2 << 30;
/// The same for the free space. It is enough for their flushes and compactions, which the space that is kept free does not foresee.
const FREE_BYTES_PER_SCALE: u64 = 4 << 30;

/// The memory of a store, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct EngineMemory {
    pub block_cache: u64,
    /// The size of memtables when the database is opened.
    pub memtable: u64,
    /// The size up to which they grow.
    pub memtable_max: u64,
}

/// Bytes on the disk.
#[derive(Clone, Copy, Debug)]
struct DiskSizes {
    latest: u64,
    history: u64,
    free: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shape {
    /// Files of live records in level 0 at which they are compacted.
    level0_files: u64,
    /// Memtables and base levels have this many times their first size. A power of two.
    scale: u64,
    /// Whether new files of live records go into the block cache.
    is_warm: bool,
}

/// Keeps the settings of `db` suitable until `stop` is set. `free` returns the bytes that puts may still add.
pub async fn run_tuner(db: Arc<DB>, memory: EngineMemory, free: impl Fn() -> u64, mut stop: watch::Receiver<bool>) {
    let mut shape = Shape::opened(memory);
    while db.disk().is_some() {
        tokio::select! {
            biased;
            _ = stop.changed() => return,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
        let (db, free) = (Arc::clone(&db), free());
        // An error: the runtime ends.
        let Ok(next) = world::off_thread(move || shape.adapt(&db, memory, free)).await else { return };
        shape = next;
    }
}

/// Files of live records in level 0 at which they are compacted, if all such files have `latest_bytes`.
fn level0_trigger(latest_bytes: u64) -> u64 {
    (latest_bytes / BYTES_PER_FILE).clamp(LEVEL0_FILES_MIN, LEVEL0_FILES_MAX)
}

impl Shape {
    fn opened(memory: EngineMemory) -> Self {
        Self { level0_files: LEVEL0_FILES_MIN, scale: 1, is_warm: caches_new_files(memory.block_cache, 0) }
    }

    /// Gives `db`, which has this shape, the one that suits it. Blocks on the disk.
    fn adapt(self, db: &DB, memory: EngineMemory, free: u64) -> Self {
        let bytes = |name| db.property_int_value_cf(db.cf_handle(name)?, "rocksdb.live-sst-files-size").ok()?;
        let (Some(latest), Some(history)) = (bytes(LATEST), bytes(HISTORY)) else { return self };
        let next = self.next(memory, DiskSizes { latest, history, free });
        // Settings take effect even if they cannot be stored.
        for error in next.set(self, db, memory) {
            tracing::warn!(error, ?next, "failed to persist size-dependent RocksDB options");
        }
        next
    }

    fn next(self, memory: EngineMemory, sizes: DiskSizes) -> Self {
        let DiskSizes { latest, history, free } = sizes;
        let steps = ((latest + history) / BYTES_PER_SCALE).min(free / FREE_BYTES_PER_SCALE);
        let scale = |steps: u64| 1 << steps.min(memory.memtable_max / memory.memtable).max(1).ilog2();
        Self {
            level0_files: level0_trigger(latest),
            // A change costs compactions, so it shrinks one step later than it grows.
            scale: self.scale.clamp(scale(steps), scale(steps + 1)),
            is_warm: caches_new_files(memory.block_cache, latest),
        }
    }

    /// Tells RocksDB what differs from `before`, and returns the errors.
    fn set(self, before: Self, db: &DB, memory: EngineMemory) -> Vec<String> {
        let set = |name, settings: &[(&str, &str)]| {
            let family = db.cf_handle(name).expect("a family of the engine");
            db.set_options_cf(family, settings).err().map(braid_rows::Error::into_string)
        };
        let mut errors = Vec::new();
        if self.level0_files != before.level0_files {
            errors.extend(set(LATEST, &[("level0_file_num_compaction_trigger", &self.level0_files.to_string())]));
        }
        if self.is_warm != before.is_warm {
            let when = if self.is_warm { "kFlushAndCompaction" } else { "kDisable" };
            errors
                .extend(set(LATEST, &[("block_based_table_factory", &format!("{{prepopulate_block_cache={when}}}"))]));
        }
        if self.scale != before.scale {
            let (memtable, base) = (self.scale * memory.memtable, (self.scale * BASE_LEVEL_BYTES).to_string());
            for name in [LATEST, HISTORY, EVENTS] {
                let own = write_buffer_size(name, memtable as usize).to_string();
                errors.extend(set(name, &[("write_buffer_size", &own), ("max_bytes_for_level_base", &base)]));
            }
            // As the host has set it. Memtables are flushed when their logs reach this.
            errors.extend(db.disk().and_then(|db| limit_logs(db, 2 * memtable).err()));
        }
        errors
    }
}

#[allow(unsafe_code, reason = "RocksDB's crate changes only the settings of column families")]
fn limit_logs(db: &rocksdb::DB, bytes: u64) -> Result<(), String> {
    let value = CString::new(bytes.to_string()).expect("digits");
    let (names, values, mut error) = ([c"max_total_wal_size".as_ptr()], [value.as_ptr()], std::ptr::null_mut());
    // SAFETY: the database is open, and both lists have one string that outlives the call. An error is a string that the caller frees.
    unsafe {
        librocksdb_sys::rocksdb_set_db_options(db.as_raw_ptr(), 1, names.as_ptr(), values.as_ptr(), &raw mut error);
        if error.is_null() {
            return Ok(());
        }
        let text = CStr::from_ptr(error).to_string_lossy().into_owned();
        librocksdb_sys::rocksdb_free(error.cast());
        Err(text)
    }
}

const _: () = assert!(LEVEL0_FILES_MAX < super::write_stall::LEVEL0_SLOW, "files that gather slow no puts down");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::options::column_families;
    use crate::engine::tests::open;
    use crate::engine::{CompactionBoundary, EngineOptions};

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;
    const LARGE: EngineMemory = EngineMemory { block_cache: 4 * GIB, memtable: 32 * MIB, memtable_max: 128 * MIB };
    /// That of the tests' databases.
    const TINY: EngineMemory = EngineMemory { block_cache: 4 * MIB, memtable: MIB, memtable_max: 4 * MIB };

    #[test]
    fn the_shape_follows_the_live_records() {
        let of = |mib| Shape::opened(LARGE).next(LARGE, DiskSizes { latest: mib * MIB, history: 0, free: u64::MAX });
        assert_eq!([0, 100].map(of), [Shape::opened(LARGE); 2]);
        let shapes = [300, 800, 3_000, 5_000, 1 << 20].map(of);
        assert_eq!(shapes.map(|shape| shape.level0_files), [4, 6, 12, 12, 12]);
        assert_eq!(shapes.map(|shape| shape.scale), [1, 1, 1, 2, 4]);
        assert_eq!(shapes.map(|shape| shape.is_warm), [true, true, false, false, false]);
    }

    #[test]
    fn memtables_grow_only_with_memory_and_free_space_and_do_not_swing() {
        let sizes = |free| DiskSizes { latest: GIB, history: 100 * GIB, free: free * GIB };
        let mut shape = Shape::opened(LARGE);
        let scales = [7, 8, 15, 16, 15, 11, 15, 3].map(|free| {
            shape = shape.next(LARGE, sizes(free));
            shape.scale
        });
        assert_eq!(scales, [1, 2, 2, 4, 4, 2, 2, 1]);
        assert_eq!(shape.next(EngineMemory { memtable_max: 32 * MIB, ..LARGE }, sizes(100)).scale, 1);
    }

    #[test]
    fn more_files_gather_in_level_0() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(&dir);
        let latest = db.cf_handle(LATEST).unwrap();
        let shape = Shape { level0_files: 8, ..Shape::opened(TINY) };
        assert_eq!(shape.set(Shape::opened(TINY), &db, TINY), [""; 0]);
        for _ in 1..8 {
            db.put_cf(latest, b"key", b"value").unwrap();
            db.flush_cf(latest).unwrap();
        }
        db.disk().unwrap().wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
        assert_eq!(db.live_files().unwrap().len(), 7);
        assert_eq!(shape.adapt(&db, TINY, 0).level0_files, LEVEL0_FILES_MIN);
    }

    #[test]
    fn larger_memtables_are_flushed_later_although_the_logs_were_limited() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(&dir);
        let (latest, disk) = (db.cf_handle(LATEST).unwrap(), db.disk().unwrap());
        limit_logs(disk, 2 * TINY.memtable).unwrap();
        assert_eq!(Shape { scale: 4, ..Shape::opened(TINY) }.set(Shape::opened(TINY), &db, TINY), [""; 0]);
        // The next memtable has the new size.
        db.put_cf(latest, b"key", b"value").unwrap();
        db.flush_cf(latest).unwrap();
        (0..3_000_u32).for_each(|key| db.put_cf(latest, key.to_be_bytes(), [7; 1_000]).unwrap());
        db.spill().unwrap();
        let rows = db.property_int_value_cf(latest, "rocksdb.num-entries-active-mem-table");
        assert_eq!(rows, Ok(Some(3_000)));
    }

    #[test]
    fn new_files_go_into_the_cache_from_the_first_one_on_while_they_fit() {
        let (dir, mut options) = (tempfile::tempdir().unwrap(), braid_rows::Options::default());
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let engine = EngineOptions { block_cache_bytes: 64 << 20, memtable_bytes: 1 << 20 };
        let db =
            DB::open_cf_descriptors(&options, dir.path(), column_families(&engine, &CompactionBoundary::default()))
                .unwrap();
        let (latest, memory) = (db.cf_handle(LATEST).unwrap(), EngineMemory { block_cache: 64 * MIB, ..TINY });
        let mut shape = Shape::opened(memory);
        for (key, mib, is_cached) in [("a", 0, true), ("b", 32, false), ("c", 31, true)] {
            let next = shape.next(memory, DiskSizes { latest: mib * MIB, history: 0, free: 0 });
            assert_eq!(next.set(shape, &db, memory), [""; 0]);
            shape = next;
            db.put_cf(latest, key, "value").unwrap();
            db.flush_cf(latest).unwrap();
            assert_eq!(braid_rows::from_caches(|| db.snapshot().get_cf(latest, key)).is_some(), is_cached, "{key}");
        }
    }
}
