//! Checks that a peer may answer a request: the only way from a request to its region's data.
//!
//! A request names keys, and the region's epoch as its sender knows it. Whenever it waits, this peer may lose the right to answer for them:
//! the region is split, merged or frozen, a raft snapshot replaces its data, the peer is removed. So a check before a wait proves nothing
//! after it (rule Q6), and every answer is made in this order:
//!
//! 1. [`RegionPeer::admit`] rejects requests that came to the wrong peer.
//! 2. The request waits for whatever it needs: a bound, writes in flight, a thread.
//! 3. [`RegionPeer::with_read_view`] reads the data, and [`RegionPeer::with_leader_state`] the leader's state in memory. Both check again:
//!    the first after reading, the second under the lock of what it reads. Neither can wait.
//! 4. A leader's answer goes through [`RegionPeer::response_if_leader`]. It confirms the term last (rule Q2), and checks whether the region
//!    was split meanwhile.

use std::slice;

use braid_proto::error;
use braid_proto::id::{ClusterId, StoreId, Term};
use braid_proto::key::KeyRange;
use braid_proto::pb::{Refusal, RegionEpoch, RegionResponse};
use braid_store_core::epoch;
use braid_store_core::pipeline::{Pipeline, busy};
use braid_world::sabotage;
use tonic::Status;

use crate::engine::{EngineReadError, ReadView};
use crate::region::{Effects, RegionPeer, Requester, WakeSender, etcd_error, refusal};

#[derive(Clone, Copy)]
pub struct RequestScope<'a> {
    /// The region's epoch, as the sender knows it.
    pub epoch: RegionEpoch,
    /// Internal keys. Empty: the request is about the region, whatever keys it has.
    pub keys: &'a [KeyRange],
}

impl RequestScope<'_> {
    /// Whether `range` contains all of the keys.
    fn lie_in(&self, range: &KeyRange) -> bool {
        self.keys.iter().all(|keys| range.contains_range(keys))
    }
}

pub enum ScopedReadError {
    /// The response to the request.
    Rejected(Box<RegionResponse>),
    /// It needs history that may have been dropped.
    Compacted,
    /// It takes more work than allowed. On a thread of its own: the caller no longer waits.
    LimitExceeded,
}

impl ScopedReadError {
    pub fn response(self) -> RegionResponse {
        match self {
            Self::Rejected(rejected) => *rejected,
            Self::Compacted => etcd_error(error::COMPACTED),
            Self::LimitExceeded => etcd_error(error::TIMEOUT),
        }
    }
}

impl From<Box<RegionResponse>> for ScopedReadError {
    fn from(rejected: Box<RegionResponse>) -> Self {
        Self::Rejected(rejected)
    }
}

impl From<RegionResponse> for ScopedReadError {
    fn from(rejected: RegionResponse) -> Self {
        Self::Rejected(rejected.into())
    }
}

impl RegionPeer {
    /// Checks that this peer may answer the request now.
    ///
    /// # Errors
    /// The refusal, which says where the request should go instead.
    pub fn admit(&self, asked: RequestScope<'_>) -> Result<(), Box<RegionResponse>> {
        if self.is_damaged() {
            return Err(self.reject_damaged().into());
        }
        if let Some(rejected) = self.unserved(asked.epoch) {
            return Err(refusal(rejected).into());
        }
        let current = self.handle().region();
        let range = current.range();
        let keys = if asked.keys.is_empty() { slice::from_ref(&range) } else { asked.keys };
        if !epoch::serves(&current, asked.epoch) || !keys.iter().all(|keys| range.contains_range(keys)) {
            return Err(refusal(self.epoch_mismatch()).into());
        }
        // In a merge, the region gets its new range before the data.
        if !keys.iter().all(|keys| self.data().covers(keys)) {
            return Err(refusal(busy("the region is being merged")).into());
        }
        Ok(())
    }

    /// Calls `read` with the region's data.
    ///
    /// # Errors
    /// This peer may no longer answer the request, or `read` has failed.
    pub fn with_read_view<T>(
        &self,
        asked: RequestScope<'_>,
        read: impl FnOnce(&ReadView<'_>) -> Result<T, EngineReadError>,
    ) -> Result<T, ScopedReadError> {
        let replaced = || ScopedReadError::from(refusal(busy("this replica's data is being replaced")));
        let data = self.handle().replacements().ok_or_else(replaced)?;
        let is_same = || self.handle().replacements() == Some(data);
        let is_served = || {
            sabotage!(Q6, return true);
            is_same() && self.admit(asked).is_ok()
        };
        let found = read(&self.data().read_view(&is_served));
        if let Some(rejected) = self.without_data() {
            return Err(refusal(rejected).into());
        }
        if !is_same() {
            return Err(replaced());
        }
        found.map_err(|why| match why {
            EngineReadError::Compacted => ScopedReadError::Compacted,
            EngineReadError::LimitExceeded => ScopedReadError::LimitExceeded,
            // The region may be in order again by now. Then the request succeeds when it is repeated.
            EngineReadError::RegionChanged => match self.admit(asked) {
                Err(rejected) => ScopedReadError::Rejected(rejected),
                Ok(()) => refusal(busy("the region has just changed")).into(),
            },
            EngineReadError::Damaged(damage) => {
                self.poison(&damage.0);
                self.reject_damaged().into()
            }
        })
    }

    /// The term in which this peer leads the requested region.
    ///
    /// # Errors
    /// It does not lead it.
    pub fn serving_term(&self, asked: RequestScope<'_>) -> Result<Term, Refusal> {
        self.pipeline().serving_term(asked.epoch, |range| asked.lie_in(range))
    }

    /// Calls `see` with what the region's leader has in memory, and returns the term too. The answer must then be
    /// [judged](Self::response_if_leader).
    ///
    /// # Errors
    /// This peer does not lead the region that the request describes.
    pub fn with_leader_state<T>(
        &self,
        asked: RequestScope<'_>,
        see: impl FnOnce(&mut Pipeline<Requester, WakeSender>, &mut Effects) -> T,
    ) -> Result<(Term, T), Box<RegionResponse>> {
        if self.is_damaged() {
            return Err(self.reject_damaged().into());
        }
        let seen = self.with_pipeline(|pipeline, effects| {
            let term = pipeline.serving_term(asked.epoch, |range| asked.lie_in(range))?;
            Ok((term, see(pipeline, effects)))
        });
        seen.map_err(|rejected| refusal(if self.is_destroyed() { self.destroyed_refusal() } else { rejected }).into())
    }
}

/// Rejects a stream whose first message is `meant` for another store than the `own` one.
pub fn check_addressee(own: (ClusterId, StoreId), meant: (u64, u64)) -> Result<(), Status> {
    let meant = (ClusterId(meant.0), StoreId(meant.1));
    if own != meant {
        let why = format!("this is store {} of cluster {}, not store {} of cluster {}", own.1, own.0, meant.1, meant.0);
        return Err(Status::failed_precondition(why));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
