//! Writes that find the disk full wait for room. Their callers could only end the process, and its next start would find the same disk.
//!
//! RocksDB rejects all writes after such an error. Once there is room, it flushes its memtables and begins a new log by itself. So a write
//! that succeeds later does not depend on the file that has failed.
//!
//! RocksDB never resumes if it could not create a log, or has exceeded a quota. Its errors do not tell these cases apart, so the database
//! counts as stuck if writes keep failing although it is idle and has room.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use braid_world::backoff::Backoff;
use braid_world::world;

use crate::backend::{DbBackend, RocksBackend, StuckHandler};
use crate::ingest::TEMP_SST_DIR;
use crate::wal::log_number;
use crate::{DB, SyncedLengths};

/// Free space that a restart needs, beyond that for flushing the write-ahead logs.
const RESTART_BYTES: u64 = 128 << 20;
/// Pauses between attempts.
const BACKOFF: Backoff = Backoff::from_millis(10, 500);

static WAITING: AtomicUsize = AtomicUsize::new(0);

/// Whether an error means that the disk is full. Neither RocksDB nor raft-engine has a type for that.
pub fn is_no_space(error: &impl Display) -> bool {
    let text = error.to_string();
    // The last one is raft-engine's whole message. Elsewhere in a text, it could be the name of a directory.
    ["No space left on device", "Disk quota exceeded", "Quota exceeded"].iter().any(|sign| text.contains(sign))
        || text.rsplit(": ").next() == Some("nospace")
}

/// Whether a write of this process waits in [`retry_while_disk_full`].
pub fn writes_wait_for_space() -> bool {
    WAITING.load(Relaxed) > 0
}

/// Repeats `write` for as long as it finds the disk full.
///
/// # Errors
/// Any other error of `write`.
pub fn retry_while_disk_full<T, E: Display>(write: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    retry(write, |_| {})
}

impl DB {
    /// A write that has found the database stuck for `timeout` calls `call` with its path. Only reopening it helps then.
    pub fn with_stuck_handler(mut self, timeout: Duration, call: fn(&Path) -> !) -> Self {
        if let DbBackend::Disk(files) = &mut self.backend {
            files.on_stuck = Some(StuckHandler { timeout, call });
        }
        self
    }
}

impl DbBackend {
    /// [`retry_while_disk_full`] for writes to this database.
    pub fn retry_while_disk_full<T, E: Display>(&self, write: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        let mut stuck_for = Duration::ZERO;
        retry(write, |pause| {
            let Self::Disk(RocksBackend { db, on_stuck: Some(handler), .. }) = self else { return };
            stuck_for = match space_for_restart(db.path()).filter(|_| is_idle(db)) {
                Some(_) if stuck_for < handler.timeout => stuck_for + pause,
                Some(bytes) if probe_quota(db.path(), bytes).is_ok() => (handler.call)(db.path()),
                _ => Duration::ZERO,
            };
        })
    }
}

/// To resume, RocksDB waits for its compactions and then flushes, which may take any time.
fn is_idle(db: &rocksdb::DB) -> bool {
    let jobs = ["rocksdb.num-running-flushes", "rocksdb.num-running-compactions"];
    jobs.into_iter().all(|count| db.property_int_value(count) == Ok(Some(0)))
}

/// The bytes that a restart needs, if they are free.
fn space_for_restart(dir: &Path) -> Option<u64> {
    let logs = SyncedLengths::measure(dir, |name| log_number(name).is_some()).ok()?;
    let needed = RESTART_BYTES + logs.0.values().sum::<u64>();
    (world::disk(dir).ok()?.available >= needed).then_some(needed)
}

/// Writes and removes a file, because the free space reflects neither quotas nor a lack of inodes.
fn probe_quota(dir: &Path, bytes: u64) -> io::Result<()> {
    fs::create_dir_all(dir.join(TEMP_SST_DIR))?;
    let path = dir.join(TEMP_SST_DIR).join("probe");
    let mut file = File::create(&path)?;
    fs::remove_file(path)?;
    io::copy(&mut io::repeat(1).take(bytes), &mut file).map(drop)
}

#[allow(clippy::disallowed_methods, reason = "simulated writes do not fail")]
fn retry<T, E: Display>(
    mut write: impl FnMut() -> Result<T, E>,
    mut before_pause: impl FnMut(Duration),
) -> Result<T, E> {
    let mut backoff = BACKOFF;
    loop {
        match write() {
            Err(error) if is_no_space(&error) => before_pause(backoff.pause()),
            ended => return ended,
        }
        WAITING.fetch_add(1, Relaxed);
        std::thread::sleep(backoff.advance());
        WAITING.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    #[should_panic(expected = "the database is stuck")]
    fn a_full_disk_at_a_wal_switch_calls_the_stuck_handler() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = crate::Options::default();
        let options = options.get_options_from_string("create_if_missing=true;track_and_verify_wals=true").unwrap();
        let family = crate::ColumnFamilyDescriptor::new("default", crate::Options::default());
        let db = DB::open_cf_descriptors(&options, dir.path(), [family]).unwrap();
        let db = db.with_stuck_handler(Duration::from_millis(50), |_| panic!("the database is stuck"));
        let family = db.cf_handle("default").unwrap();
        db.put_cf(family, "k", "v").unwrap();
        for log in (1..50).map(|number| dir.path().join(format!("{number:06}.log"))).filter(|log| !log.exists()) {
            std::os::unix::fs::symlink("/dev/full", log).unwrap();
        }
        assert!(is_no_space(&db.flush_cf(family).unwrap_err()));
        db.put_cf(family, "k", "v").unwrap();
    }

    #[test]
    fn only_a_full_disk_is_tried_again() {
        let mut results =
            [Err("IO error: No space left on device"), Err("nospace"), Err("I/O error"), Ok(())].into_iter();
        assert_eq!(retry_while_disk_full(|| results.next().unwrap()), Err("I/O error"));
        assert!(is_no_space(&"IO error: /a/1.log: Disk quota exceeded") && !is_no_space(&"/nospace/1.log: I/O error"));
    }
}
