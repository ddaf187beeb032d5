//! The regions of each apply thread, and how one thread reaches those of another.
//!
//! A thread keeps its share locked during a step, and reports all results before it lets go. Whatever adds, removes or reshapes regions
//! also needs the host's one [`Turn`]. Only the thread that has the turn locks a second share, and those that wait for it hold none. So
//! these changes happen one after the other, as on a single thread, while data is applied to other regions.

use std::collections::HashSet;

use parking_lot::{Mutex, MutexGuard};

use super::results::Results;
use crate::by_region::RegionMap;
use crate::shared::Core;
use crate::tasks::Delegate;

/// The regions of one thread.
#[derive(Default)]
pub(super) struct Share {
    pub live: RegionMap<Delegate>,
    /// Regions whose peer was destroyed and did not come back. Grows only with the number of regions that have left this host.
    pub buried: HashSet<u64>,
}

impl Share {
    pub fn add(&mut self, delegate: Delegate) {
        self.buried.remove(&delegate.handle.id());
        self.live.insert(delegate.handle.id(), delegate);
    }
}

/// The regions of all threads.
pub(super) struct Shares {
    by_thread: Vec<Mutex<Share>>,
    turn: Mutex<()>,
}

pub(super) type Turn<'a> = MutexGuard<'a, ()>;

impl Shares {
    pub fn new(threads: usize) -> Self {
        Self { by_thread: (0..threads).map(|_| Mutex::default()).collect(), turn: Mutex::default() }
    }

    /// Begins a step of `thread`.
    pub fn enter<'a>(&'a self, thread: usize, results: &'a mut Results) -> Host<'a> {
        Host { own: self.by_thread[thread].lock(), results, thread, shares: self }
    }
}

/// The regions of the host, as one thread has them during a step.
pub(super) struct Host<'a> {
    pub own: MutexGuard<'a, Share>,
    pub results: &'a mut Results,
    pub thread: usize,
    shares: &'a Shares,
}

impl<'a> Host<'a> {
    /// Waits for the turn. Meanwhile, another thread may add a region to this one's share, or absorb one.
    pub fn take_turn(&mut self, core: &Core) -> Turn<'a> {
        self.results.report(core);
        let turn: &'a Mutex<()> = &self.shares.turn;
        MutexGuard::unlocked(&mut self.own, move || turn.lock())
    }

    /// Changes the share that `region` belongs to. The caller has the turn.
    pub fn change_share_of<T>(&mut self, core: &Core, region: u64, change: impl FnOnce(&mut Share) -> T) -> T {
        debug_assert!(self.shares.turn.is_locked(), "r{region} is added or removed out of turn");
        match core.apply.thread_of(region) {
            thread if thread == self.thread => change(&mut self.own),
            other => change(&mut self.shares.by_thread[other].lock()),
        }
    }
}
