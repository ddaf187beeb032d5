//! How many requests a queue on the way to a region takes: that of the region itself, and a connection to its store.
//!
//! Requests that wait for a lock can fill such a queue. If it then rejected the lock's owner, they would all wait until their time is up. So
//! owners have more room. They can wait for locks too, so requests that never do have the most.
//!
//! Requests for other keys must pass too. So a region lets only [`PARKED_MAX`] requests wait for locks, and a full connection still has
//! a few places for each region ([`QueueReserve`]).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use crate::pb::region_request::Op;
use crate::pb::{LockRequest, RegionRequest};

/// If so many requests wait for locks in a region, it rejects further [usual](QueueClass::Normal) ones that would have to wait.
pub const PARKED_MAX: usize = QueueClass::Normal.limit() / 4 * 3;
/// The places in a connection's [`QueueReserve`].
pub const RESERVE: usize = 8_192;
/// How many of them one region can take.
pub const RESERVE_PER_REGION: usize = 128;

/// What a request means for others that wait for locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueClass {
    /// Nothing.
    Normal,
    /// Its sender may have locks, and keeps them until it has the answer. Or it renews or ends a lease, and may have to wait.
    LockOwner,
    /// It ends a lock, says whether one still counts, or renews leases. It waits for no lock.
    NonBlocking,
}

impl QueueClass {
    /// If a queue has this many requests of any kind, it rejects this one as busy.
    pub const fn limit(self) -> usize {
        match self {
            Self::Normal => 16_384,
            Self::LockOwner => 24_576,
            Self::NonBlocking => 32_768,
        }
    }
}

/// Places of a connection beyond the limits of [`QueueClass`], so that regions whose requests wait do not shut out the others.
#[derive(Debug, Default)]
pub struct QueueReserve {
    /// Each place that is taken holds a reference to this, and one to its region's counter.
    all: Arc<()>,
    regions: BTreeMap<u64, Weak<()>>,
}

/// A place in a [`QueueReserve`]. It is free again when this is dropped.
#[derive(Debug)]
pub struct ReservePermit {
    _counters: [Arc<()>; 2],
}

/// A connection has no room for a request.
#[derive(Debug)]
pub struct ConnectionFull;

impl QueueReserve {
    /// Admits `request` to a connection that has `in_progress` requests in all. Returns its place, if it needs one of the reserve.
    ///
    /// # Errors
    /// It has to be rejected as busy.
    pub fn admit(
        &mut self,
        request: &RegionRequest,
        in_progress: usize,
    ) -> Result<Option<ReservePermit>, ConnectionFull> {
        let taken = Arc::strong_count(&self.all) - 1;
        if in_progress < request.queue_class().limit() + taken {
            return Ok(None);
        }
        let counter = self.regions.get(&request.region_id);
        if taken >= RESERVE || counter.map_or(0, Weak::strong_count) >= RESERVE_PER_REGION {
            return Err(ConnectionFull);
        }
        let counter = counter.and_then(Weak::upgrade).unwrap_or_else(|| {
            let counter = Arc::new(());
            self.regions.retain(|_, other| other.strong_count() > 0);
            self.regions.insert(request.region_id, Arc::downgrade(&counter));
            counter
        });
        Ok(Some(ReservePermit { _counters: [Arc::clone(&self.all), counter] }))
    }
}

impl RegionRequest {
    /// See [`QueueClass`].
    pub fn queue_class(&self) -> QueueClass {
        match &self.op {
            Some(Op::Lock(lock)) => lock.queue_class(),
            Some(Op::Decide(decide)) if decide.last_agent.is_some() => QueueClass::LockOwner,
            Some(Op::Decide(_) | Op::Release(_) | Op::Commit(_) | Op::Hold(_) | Op::Outcome(_)) => {
                QueueClass::NonBlocking
            }
            Some(Op::KeepLease(keep)) if !keep.ids.is_empty() => QueueClass::NonBlocking,
            // A lease that is asked for alone may be ending, and then the answer waits.
            Some(Op::KeepLease(_)) => QueueClass::LockOwner,
            Some(Op::AttachedKeys(keys)) if keys.close => QueueClass::LockOwner,
            _ if self.holds_locks => QueueClass::LockOwner,
            _ => QueueClass::Normal,
        }
    }
}

impl LockRequest {
    /// See [`QueueClass`]. A transaction has no other locks only if it asks for its primary alone.
    pub fn queue_class(&self) -> QueueClass {
        let is_primary = self.ranges.first().is_none_or(|first| first.start == self.primary);
        if is_primary && self.primary_term == 0 { QueueClass::Normal } else { QueueClass::LockOwner }
    }
}
