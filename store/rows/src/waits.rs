//! Lets a thread read without waiting for the disk, or for a walk over many deleted rows.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::Error;

/// Whether this platform has the module `nowait`. Elsewhere a brief read uses no files.
const HAS_NOWAIT: bool = cfg!(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"));
/// Deleted or overwritten rows that one step of a [brief](briefly) read may pass over.
pub(crate) const SKIPPED_MAX: u64 = 2_048;

/// Why a read is not brief.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hindrance {
    /// It might have to wait for the disk.
    Files,
    /// It would have to pass over many deleted rows.
    Deletes,
}

#[derive(Clone, Copy)]
struct Brief {
    caches_only: bool,
    met: Option<Hindrance>,
}

thread_local! {
    /// Set within [`briefly`].
    static BRIEF: Cell<Option<Brief>> = const { Cell::new(None) };
    pub(crate) static LACKS_NOWAIT: Cell<bool> = const { Cell::new(false) };
}

/// Makes this thread read as on a file system without `RWF_NOWAIT`, where nothing seems to be in the page cache. For tests.
pub fn disable_nowait_reads() {
    LACKS_NOWAIT.set(true);
}

/// Runs `read`, whose iterators fail among many deleted rows. They and its gets also fail at a block that is not in the page cache, which
/// the kernel then starts to read. With `caches_only`, they read no file at all.
///
/// # Errors
/// One of them has failed in this way.
pub fn briefly<T>(caches_only: bool, read: impl FnOnce() -> T) -> Result<T, Hindrance> {
    /// Ends the restriction, also after a panic.
    struct Restore(Option<Brief>);
    impl Drop for Restore {
        fn drop(&mut self) {
            BRIEF.set(self.0);
        }
    }
    let _restore = Restore(BRIEF.replace(Some(Brief { caches_only, met: None })));
    let found = read();
    BRIEF.get().and_then(|brief| brief.met).map_or(Ok(found), Err)
}

/// [`briefly`], from the caches only.
pub fn from_caches<T>(read: impl FnOnce() -> T) -> Option<T> {
    briefly(true, read).ok()
}

/// Whether this thread is within [`briefly`].
pub(crate) fn is_brief() -> bool {
    BRIEF.get().is_some()
}

/// Whether this thread must not read files.
pub(crate) fn is_kept_to_caches() -> bool {
    BRIEF.get().is_some_and(|brief| brief.caches_only || !HAS_NOWAIT)
}

/// Whether this thread is within a call of [`briefly`] that is going to fail.
pub(crate) fn is_hindered() -> bool {
    BRIEF.get().is_some_and(|brief| brief.met.is_some())
}

/// Makes the current call of [`briefly`] fail, if there is one.
pub(crate) fn hinder(met: Hindrance) {
    BRIEF.set(BRIEF.get().map(|brief| Brief { met: Some(met), ..brief }));
}

/// Tells [`briefly`] if `error` only means that a read has given up.
pub(crate) fn note_miss(error: &Error) {
    if error.kind() == rocksdb::ErrorKind::Incomplete {
        hinder(if error.as_ref().contains("keys skipped") { Hindrance::Deletes } else { Hindrance::Files });
    }
}

/// Whether the entries that were applied last needed rows from the disk. Only then is it worth reading ahead for the next ones.
#[derive(Default)]
pub struct DiskWaits(AtomicBool);

impl DiskWaits {
    pub fn are_expected(&self) -> bool {
        self.0.load(Relaxed)
    }

    pub fn set_expected(&self, are_expected: bool) {
        self.0.store(are_expected, Relaxed);
    }
}
