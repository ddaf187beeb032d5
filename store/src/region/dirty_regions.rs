//! The regions that were marked dirty. Regions add themselves, and flushes take them.
//!
//! Flushes do not look at quiescent regions (`watch`). A region is marked before anything can hold its frontier back, and the next flush
//! looks at it. If a mark were lost, events would be lost, too. This is why none is lost:
//!
//! - A region is on the list if and only if its mark is set. Both change together, under the list's lock.
//! - [`DirtyRegions::mark_dirty`] takes that lock. If a flush takes the list afterwards, it finds the region there, and sees the change
//!   when it looks. If it took the list before, the next flush finds the region.
//! - [`DirtyRegions::mark_dirty_locked`] does not need the lock if the mark is set, because its caller holds the lock under which flushes
//!   look at the region. If a flush has just cleared the mark, it either looks at the region after the caller's change, or the caller sees
//!   that the mark is cleared.
//!
//! `tests/interleavings` runs through the interleavings.

use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Arc, Mutex};

/// Whether a region is on the list.
pub struct DirtyFlag(AtomicBool);

/// The list. `N` identifies a region.
pub struct DirtyRegions<N> {
    listed: Mutex<Vec<(N, Arc<DirtyFlag>)>>,
}

impl DirtyFlag {
    /// The mark of a region that is not on the list.
    pub fn new() -> Arc<Self> {
        Arc::new(Self(AtomicBool::new(false)))
    }
}

impl<N> DirtyRegions<N> {
    /// No region is marked yet.
    pub fn new() -> Self {
        Self { listed: Mutex::new(Vec::new()) }
    }

    /// Something may hold the region's frontier back from now on. Must be called after that change.
    pub fn mark_dirty(&self, name: N, mark: &Arc<DirtyFlag>) {
        let mut listed = self.listed.lock();
        if !mark.0.load(Ordering::Relaxed) {
            mark.0.store(true, Ordering::Relaxed);
            listed.push((name, Arc::clone(mark)));
        }
    }

    /// Like [`Self::mark_dirty`], but cheaper while the region is already on the list. The caller holds the lock under which flushes look
    /// at the region, and has made the change under it.
    pub fn mark_dirty_locked(&self, name: impl FnOnce() -> N, mark: &Arc<DirtyFlag>) {
        if !mark.0.load(Ordering::Relaxed) {
            self.mark_dirty(name(), mark);
        }
    }

    /// Takes the marked regions. The caller must look at them afterwards.
    pub fn take(&self) -> Vec<N> {
        let mut listed = self.listed.lock();
        for (_, mark) in &*listed {
            mark.0.store(false, Ordering::Relaxed);
        }
        std::mem::take(&mut *listed).into_iter().map(|(name, _)| name).collect()
    }
}
