//! The regions of each apply thread, and how one thread reaches those of another.
//!
//! A thread keeps its share locked during a step, and reports all results before it lets go. Whatever adds, removes or reshapes regions
//! also needs the host's one [`AdminLockGuard`]. Only the thread that has the turn locks a second share, and those that wait for it hold
//! none. So these changes happen one after the other, as on a single thread, while data is applied to other regions.

use std::collections::HashSet;

use parking_lot::{Mutex, MutexGuard};

use super::results::ApplyResults;
use crate::context::HostContext;
use crate::region_map::RegionMap;
use crate::tasks::ApplyDelegate;

/// The regions of one thread.
#[derive(Default)]
pub(super) struct ThreadDelegates {
    pub live: RegionMap<ApplyDelegate>,
    /// Regions whose peer was destroyed and did not come back. Grows only with the number of regions that have left this host.
    pub tombstoned: HashSet<u64>,
}

impl ThreadDelegates {
    pub fn add(&mut self, delegate: ApplyDelegate) {
        self.tombstoned.remove(&delegate.handle.id());
        self.live.insert(delegate.handle.id(), delegate);
    }
}

/// The regions of all threads.
pub(super) struct DelegateTable {
    by_thread: Vec<Mutex<ThreadDelegates>>,
    admin_lock: Mutex<()>,
}

pub(super) type AdminLockGuard<'a> = MutexGuard<'a, ()>;

impl DelegateTable {
    pub fn new(threads: usize) -> Self {
        Self { by_thread: (0..threads).map(|_| Mutex::default()).collect(), admin_lock: Mutex::default() }
    }

    /// Begins a step of `thread`.
    pub fn enter<'a>(&'a self, thread: usize, results: &'a mut ApplyResults) -> ApplyContext<'a> {
        ApplyContext { own: self.by_thread[thread].lock(), results, thread, delegate_table: self }
    }
}

/// The regions of the host, as one thread has them during a step.
pub(super) struct ApplyContext<'a> {
    pub own: MutexGuard<'a, ThreadDelegates>,
    pub results: &'a mut ApplyResults,
    pub thread: usize,
    delegate_table: &'a DelegateTable,
}

impl<'a> ApplyContext<'a> {
    /// Waits for the turn. Meanwhile, another thread may add a region to this one's share, or absorb one.
    pub fn lock_admin(&mut self, core: &HostContext) -> AdminLockGuard<'a> {
        self.results.report(core);
        let turn: &'a Mutex<()> = &self.delegate_table.admin_lock;
        MutexGuard::unlocked(&mut self.own, move || turn.lock())
    }

    /// Changes the share that `region` belongs to. The caller has the turn.
    pub fn with_delegates_of<T>(
        &mut self,
        core: &HostContext,
        region: u64,
        change: impl FnOnce(&mut ThreadDelegates) -> T,
    ) -> T {
        debug_assert!(self.delegate_table.admin_lock.is_locked(), "r{region} is added or removed out of turn");
        match core.apply.thread_of(region) {
            thread if thread == self.thread => change(&mut self.own),
            other => change(&mut self.delegate_table.by_thread[other].lock()),
        }
    }
}
