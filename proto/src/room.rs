//! How many requests a queue on the way to a region takes: that of the region itself, and a connection to its store.
//!
//! Requests that wait for a lock can fill such a queue. If it then refused the lock's owner, they would all wait until their time is up. So
//! owners have more room. They can wait for locks too, so requests that never do have the most.

use crate::pb::region_request::Op;
use crate::pb::{LockRequest, RegionRequest};

/// What a request means for others that wait for locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    /// Nothing.
    Usual,
    /// Its sender may have locks, and keeps them until it has the answer.
    Owner,
    /// It ends a lock, or says whether one still counts. It waits for none.
    Ending,
}

impl Room {
    /// If a queue has this many requests of any kind, it refuses this one as busy.
    pub const fn limit(self) -> usize {
        match self {
            Self::Usual => 16_384,
            Self::Owner => 24_576,
            Self::Ending => 32_768,
        }
    }
}

impl RegionRequest {
    /// See [`Room`].
    pub fn room(&self) -> Room {
        match &self.op {
            Some(Op::Lock(lock)) => lock.room(),
            Some(Op::Decide(_) | Op::Release(_) | Op::Commit(_) | Op::Hold(_) | Op::Outcome(_)) => Room::Ending,
            _ if self.holds_locks => Room::Owner,
            _ => Room::Usual,
        }
    }
}

impl LockRequest {
    /// See [`Room`]. A transaction has no other locks only if it asks for its primary alone.
    pub fn room(&self) -> Room {
        let is_primary = self.ranges.first().is_none_or(|first| first.start == self.primary);
        if is_primary && self.primary_term == 0 { Room::Usual } else { Room::Owner }
    }
}
