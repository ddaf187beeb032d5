//! Times faults to the moment when one store has changed a region and the others have not yet. That lasts a few milliseconds, so a fault at
//! a random time almost never makes it last.

use std::cell::Cell;
use std::time::Duration;

use crate::computers;
use crate::net::ComputerId;

/// A change of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TriggerEvent {
    /// It absorbs its neighbour.
    Merge,
    Split,
    /// It gets other peers.
    Peers,
}

impl TriggerEvent {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Merge, Self::Split, Self::Peers];

    /// The counter that a store increments when it applies such a change.
    pub fn counter(self) -> &'static str {
        match self {
            Self::Merge => "braid_raft_merges_total",
            Self::Split => "braid_raft_splits_total",
            Self::Peers => "braid_raft_peer_changes_total",
        }
    }
}

/// After a fault, changes are ignored for this long. Most of them are the same change on the other stores.
const REST: Duration = Duration::from_secs(1);

thread_local! {
    static APPLIED: Cell<[Option<ComputerId>; TriggerEvent::ALL.len()]> = const { Cell::new([None; TriggerEvent::ALL.len()]) };
}

/// Notes that the current computer has incremented `counter`.
pub fn on_counter(counter: &str) {
    if let Some(change) = TriggerEvent::ALL.into_iter().find(|change| change.counter() == counter) {
        let mut applied = APPLIED.get();
        applied[change as usize] = computers::current();
        APPLIED.set(applied);
    }
}

/// Waits for changes of one kind.
pub struct FaultTrigger {
    change: TriggerEvent,
    rests_until: Duration,
}

impl FaultTrigger {
    /// Waits for `change`.
    pub fn new(change: TriggerEvent) -> Self {
        Self { change, rests_until: Duration::ZERO }
    }

    /// The server that has just applied such a change, if a fault is due.
    pub fn take_due_server(&mut self, now: Duration) -> Option<ComputerId> {
        let ahead = APPLIED.take()[self.change as usize].filter(|_| now >= self.rests_until)?;
        self.rests_until = now + REST;
        Some(ahead)
    }
}
