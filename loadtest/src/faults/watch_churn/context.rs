//! The state that all clients of a run share, and the phases of the run.
//!
//! Some bugs in watches only show when little happens, others when much does: a server without a watch forgets what it knew, and a region
//! without writes still has to report its progress. So every few seconds a new phase decides
//! - which servers are *homes*, where watches stay open and crowds come and go; at the others there is at most one visitor at a time, and
//!   often none;
//! - which areas of keys are busy and which are calm;
//! - whether writes span several areas, and whether some values are large.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use braid_judges::watches::{WatchRunChecker, draw};
use braid_judges::{HistoryTime, Random};
use braid_proto::etcd::etcdserverpb::WatchCreateRequest;
use bytes::Bytes;
use tokio::sync::watch;

use super::writer_keys::{KEYS, name};
use crate::client::EndpointAddress;
use crate::faults::tracker::FaultTracker;

/// One way to load a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChurnPhase {
    /// For each server, whether it is a home. At least one always is.
    pub homes: Vec<bool>,
    /// For each area, whether it is busy.
    pub busy: Vec<bool>,
    /// Writes span several areas.
    pub wide: bool,
    /// Some values are large.
    pub large: bool,
}

impl ChurnPhase {
    /// The next phase. The server `home` is one of the homes.
    pub fn draw(random: &mut Random, servers: usize, home: usize, areas: usize) -> Self {
        let mut coin = |of: u64| random.below(of) == 0;
        let homes = (0..servers).map(|server| server == home || coin(3)).collect();
        let busy = (0..areas).map(|_| coin(2)).collect();
        Self { homes, busy, wide: coin(2), large: coin(4) }
    }
}

/// The stage of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChurnStage {
    /// All clients work.
    Running,
    /// No writes and no new watches; the open ones receive what is missing.
    Settling,
    /// All clients leave.
    Over,
}

/// What all clients share.
#[derive(Debug)]
pub struct ChurnContext {
    pub endpoints: Vec<EndpointAddress>,
    /// Prefixes of all keys.
    pub areas: Vec<Bytes>,
    /// Writers, each with its own keys.
    pub writers: u32,
    /// Whether the servers answer progress requests correctly, and keep deletes at a compaction. Old versions do not.
    pub modern: bool,
    /// Seed of all random choices.
    pub seed: u64,
    /// The faults of the servers.
    pub fault_tracker: FaultTracker,
    pub phase: watch::Receiver<ChurnPhase>,
    /// The stage of the run.
    pub stage: watch::Receiver<ChurnStage>,
    /// See `checker`.
    pub(super) checker: Mutex<WatchRunChecker>,
    /// See `now`.
    pub(super) begin: Instant,
}

impl ChurnContext {
    /// The judge. Hold this only briefly.
    pub fn checker(&self) -> MutexGuard<'_, WatchRunChecker> {
        // If a task panicked while it held the lock, the panic ends the run.
        self.checker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current time.
    pub fn now(&self) -> HistoryTime {
        HistoryTime::from(self.begin.elapsed())
    }

    /// The request for the next watch.
    pub fn next_watch_request(&self, random: &mut Random) -> WatchCreateRequest {
        let (newest, compacted) = {
            let checker = self.checker();
            (checker.truth().newest(), checker.compacted())
        };
        // One of these keys belongs to no writer: it never changes.
        let key = |random: &mut Random| {
            let area = &self.areas[random.below(self.areas.len() as u64) as usize];
            name(area, random.below(self.writers.into()) as u32, random.below(KEYS + 1))
        };
        draw(random, &self.areas, key, newest, compacted)
    }

    /// Whether the run continues.
    pub fn runs(&self) -> bool {
        *self.stage.borrow() == ChurnStage::Running
    }
}
