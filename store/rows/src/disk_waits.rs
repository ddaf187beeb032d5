//! Finds out whether reads wait for the disk, and lets a thread read without doing so.
//!
//! A block that is not in the block cache takes microseconds if the kernel has it, which is less than a change of threads. From the disk it
//! takes up to milliseconds. RocksDB cannot tell the two apart beforehand, so [`DiskWaits`] goes by the latest lookups:
//!
//! 1. Lookups are timed. A slow one proves nothing, because its thread may have lost its core.
//! 2. After a slow one, the kernel is asked around each of the next ones whether the thread has slept.
//! 3. If it has, waits are expected. Threads that serve many requests then read [`from_caches`], and leave misses to other threads.
//! 4. That ends when many misses in a row were served without sleeping, or nobody has slept for a second.

use std::cell::Cell;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::Error;

/// A lookup that takes less is not worth another thread, wherever its data comes from.
const SLOW: Duration = Duration::from_micros(100);
/// How many lookups after a slow one are watched for sleep. Each costs a system call.
const WATCHED: u32 = 256;
/// After so many misses without sleep, waits are no longer expected.
const QUICK_MISSES: u32 = 64;
/// They are also no longer expected this long after the last one.
const EXPECTED_FOR: Duration = Duration::from_secs(1);

/// Deleted or overwritten rows that one step of a [brief](try_nonblocking) read may pass over.
pub(crate) const SKIPPED_MAX: u64 = 2_048;

/// Why a read is not brief.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WouldBlockReason {
    /// It would have to read a file.
    Files,
    /// It would have to pass over many deleted rows.
    Deletes,
}

#[derive(Clone, Copy)]
struct NonblockingRead {
    caches_only: bool,
    met: Option<WouldBlockReason>,
}

thread_local! {
    /// Set within [`try_nonblocking`].
    static NONBLOCKING: Cell<Option<NonblockingRead>> = const { Cell::new(None) };
}

/// Runs `read`, whose iterators fail among many deleted rows. With `caches_only`, they and its gets also fail instead of reading a file.
///
/// # Errors
/// One of them has failed in this way.
pub fn try_nonblocking<T>(caches_only: bool, read: impl FnOnce() -> T) -> Result<T, WouldBlockReason> {
    /// Ends the restriction, also after a panic.
    struct NonblockingGuard(Option<NonblockingRead>);
    impl Drop for NonblockingGuard {
        fn drop(&mut self) {
            NONBLOCKING.set(self.0);
        }
    }
    let _restore = NonblockingGuard(NONBLOCKING.replace(Some(NonblockingRead { caches_only, met: None })));
    let found = read();
    NONBLOCKING.get().and_then(|brief| brief.met).map_or(Ok(found), Err)
}

/// [`try_nonblocking`], from the caches only.
pub fn from_caches<T>(read: impl FnOnce() -> T) -> Option<T> {
    try_nonblocking(true, read).ok()
}

/// Whether this thread is within [`try_nonblocking`].
pub(crate) fn is_nonblocking() -> bool {
    NONBLOCKING.get().is_some()
}

/// Whether this thread must not read files.
pub(crate) fn is_cache_only() -> bool {
    NONBLOCKING.get().is_some_and(|brief| brief.caches_only)
}

/// Tells [`try_nonblocking`] if `error` only means that a read has given up.
pub(crate) fn note_miss(error: &Error) {
    if let Some(brief) = NONBLOCKING.get().filter(|_| error.kind() == rocksdb::ErrorKind::Incomplete) {
        let met =
            if error.as_ref().contains("keys skipped") { WouldBlockReason::Deletes } else { WouldBlockReason::Files };
        NONBLOCKING.set(Some(NonblockingRead { met: Some(met), ..brief }));
    }
}

/// Whether the reads of one database wait for its disk. See the module's documentation.
pub struct DiskWaits {
    /// `None` for a database in memory, where nothing may depend on a real clock.
    opened: Option<Instant>,
    /// How many more lookups are watched for sleep.
    watched: AtomicU32,
    /// For how many more misses waits are expected.
    misses: AtomicU32,
    /// Until when they are, in milliseconds since `opened`.
    until_ms: AtomicU64,
}

#[allow(clippy::disallowed_methods, reason = "the clock is read only for files, which a simulation does not have")]
impl DiskWaits {
    pub(crate) fn new(has_files: bool) -> Self {
        Self { opened: has_files.then(Instant::now), watched: 0.into(), misses: 0.into(), until_ms: 0.into() }
    }

    /// Whether a read that misses the block cache is likely to wait for the disk.
    pub fn are_expected(&self) -> bool {
        let lasts = |opened: Instant| opened.elapsed() < Duration::from_millis(self.until_ms.load(Relaxed));
        self.misses.load(Relaxed) > 0 && self.opened.is_some_and(lasts)
    }

    /// Expects waits for `time`, or until enough misses were quick.
    pub fn expect_for(&self, time: Duration) {
        let Some(opened) = self.opened else { return };
        self.until_ms.fetch_max((opened.elapsed() + time).as_millis() as u64, Relaxed);
        self.misses.store(QUICK_MISSES, Relaxed);
    }

    /// Runs `lookup`, a get or a seek, and notes whether it has waited.
    pub fn observe<T>(&self, lookup: impl FnOnce() -> T) -> T {
        if self.opened.is_none() || is_cache_only() {
            return lookup();
        }
        let slept_before = count_down(&self.watched).then(sleeps);
        let begun = Instant::now();
        let found = lookup();
        if begun.elapsed() >= SLOW {
            self.watched.store(WATCHED, Relaxed);
            if slept_before.is_some_and(|before| before.is_none() || before != sleeps()) {
                self.expect_for(EXPECTED_FOR);
            }
        }
        found
    }

    /// Runs `read`, which has missed the caches, on a thread that may wait.
    pub fn serve_miss<T>(&self, read: impl FnOnce() -> T) -> T {
        self.watched.store(WATCHED, Relaxed);
        let found = read();
        count_down(&self.misses);
        found
    }
}

/// Returns false if `count` was 0 already.
fn count_down(count: &AtomicU32) -> bool {
    count.fetch_update(Relaxed, Relaxed, |count| count.checked_sub(1)).is_ok()
}

/// How often this thread has given up its core to wait for something. `None`: unknown, so every slow lookup counts as a wait.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "the standard library does not have the call")]
fn sleeps() -> Option<libc::c_long> {
    // SAFETY: the struct consists of integers, and the call writes only to it.
    unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        (libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) == 0).then_some(usage.ru_nvcsw)
    }
}

#[cfg(not(target_os = "linux"))]
fn sleeps() -> Option<libc::c_long> {
    None
}

#[cfg(all(test, target_os = "linux"))]
#[allow(clippy::disallowed_methods, reason = "these lookups stand in for those on a real disk")]
mod tests {
    use super::*;

    #[test]
    fn lookups_that_sleep_count_as_waits_and_those_that_are_only_slow_do_not() {
        let waits = DiskWaits::new(true);
        let spin = || {
            let begun = Instant::now();
            while begun.elapsed() < SLOW {}
        };
        let before = sleeps();
        (0..3).for_each(|_| waits.observe(spin));
        // A page fault may put any thread to sleep.
        assert!(!waits.are_expected() || before != sleeps());
        (0..10).for_each(|_| waits.observe(|| std::thread::sleep(10 * SLOW)));
        assert_eq!(waits.misses.load(Relaxed), QUICK_MISSES);
    }

    #[test]
    fn waits_are_expected_until_misses_are_quick_or_the_time_is_over() {
        let waits = DiskWaits::new(true);
        waits.expect_for(Duration::ZERO);
        assert!(!waits.are_expected());
        waits.expect_for(Duration::from_secs(3_600));
        for _ in 0..QUICK_MISSES {
            assert!(waits.serve_miss(|| waits.are_expected()));
        }
        assert!(!waits.are_expected());
    }
}
