//! Checks that a peer may answer a request: the only way from a request to its region's data.
//!
//! A request names keys, and the region's epoch as its sender knows it. Whenever it waits, this peer may lose the right to answer for them:
//! the region is split, merged or frozen, a raft snapshot replaces its data, the peer is removed. So a check before a wait proves nothing
//! after it (rule Q6), and every answer is made in this order:
//!
//! 1. [`RegionPeer::admit`] refuses requests that came to the wrong peer.
//! 2. The request waits for whatever it needs: a bound, writes in flight, a thread.
//! 3. [`RegionPeer::with_read_view`] reads the data, and [`RegionPeer::lead`] the leader's state in memory. Both check again: the first
//!    after reading, the second under the lock of what it reads. Neither can wait.
//! 4. A leader's answer goes through [`RegionPeer::judged`]. It checks term and lease last (rule Q2), and whether the region was split
//!    meanwhile.

use std::slice;

use braid_proto::error;
use braid_proto::id::Term;
use braid_proto::key::KeyRange;
use braid_proto::pb::{Refusal, RegionEpoch, RegionResponse};
use braid_store_core::epoch;
use braid_store_core::pipeline::{Pipeline, busy};
use braid_world::sabotage;

use crate::engine::{ReadView, Unread};
use crate::region::{Effects, RegionPeer, Requester, Waker, etcd_error, refusal};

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

pub enum Unanswered {
    /// The response to the request.
    Refused(Box<RegionResponse>),
    /// It needs history that may have been dropped.
    Compacted,
    /// It takes more work than allowed. On a thread of its own: the caller no longer waits.
    TooMuch,
}

impl Unanswered {
    pub fn response(self) -> RegionResponse {
        match self {
            Self::Refused(refused) => *refused,
            Self::Compacted => etcd_error(error::COMPACTED),
            Self::TooMuch => etcd_error(error::TIMEOUT),
        }
    }
}

impl From<Box<RegionResponse>> for Unanswered {
    fn from(refused: Box<RegionResponse>) -> Self {
        Self::Refused(refused)
    }
}

impl From<RegionResponse> for Unanswered {
    fn from(refused: RegionResponse) -> Self {
        Self::Refused(refused.into())
    }
}

impl RegionPeer {
    /// Checks that this peer may answer the request now.
    ///
    /// # Errors
    /// The refusal, which says where the request should go instead.
    pub fn admit(&self, asked: RequestScope<'_>) -> Result<(), Box<RegionResponse>> {
        if self.is_damaged() {
            return Err(self.refuse_damaged().into());
        }
        if let Some(refused) = self.unserved(asked.epoch) {
            return Err(refusal(refused).into());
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
        read: impl FnOnce(&ReadView<'_>) -> Result<T, Unread>,
    ) -> Result<T, Unanswered> {
        let replaced = || Unanswered::from(refusal(busy("this replica's data is being replaced")));
        let data = self.handle().replacements().ok_or_else(replaced)?;
        let is_same = || self.handle().replacements() == Some(data);
        let is_served = || {
            sabotage!(Q6, return true);
            is_same() && self.admit(asked).is_ok()
        };
        let found = read(&self.data().read_view(&is_served));
        if let Some(refused) = self.without_data() {
            return Err(refusal(refused).into());
        }
        if !is_same() {
            return Err(replaced());
        }
        found.map_err(|why| match why {
            Unread::Compacted => Unanswered::Compacted,
            Unread::TooMuch => Unanswered::TooMuch,
            // The region may be in order again by now. Then the request succeeds when it is repeated.
            Unread::Moved => match self.admit(asked) {
                Err(refused) => Unanswered::Refused(refused),
                Ok(()) => refusal(busy("the region has just changed")).into(),
            },
            Unread::Damaged(damage) => {
                self.poison(&damage.0);
                self.refuse_damaged().into()
            }
        })
    }

    /// The term in which this peer leads the requested region.
    ///
    /// # Errors
    /// It does not lead it.
    pub fn speaks_for(&self, asked: RequestScope<'_>) -> Result<Term, Refusal> {
        self.pipeline().speaks(asked.epoch, |range| asked.lie_in(range))
    }

    /// Calls `see` with what the region's leader has in memory, and returns the term too. The answer must then be [judged](Self::judged).
    ///
    /// # Errors
    /// This peer does not lead the region that the request describes.
    pub fn lead<T>(
        &self,
        asked: RequestScope<'_>,
        see: impl FnOnce(&mut Pipeline<Requester, Waker>, &mut Effects) -> T,
    ) -> Result<(Term, T), Box<RegionResponse>> {
        if self.is_damaged() {
            return Err(self.refuse_damaged().into());
        }
        let seen = self.with(|pipeline, effects| {
            let term = pipeline.speaks(asked.epoch, |range| asked.lie_in(range))?;
            Ok((term, see(pipeline, effects)))
        });
        seen.map_err(|refused| refusal(if self.is_gone() { self.ended() } else { refused }).into())
    }
}

#[cfg(test)]
mod tests;
