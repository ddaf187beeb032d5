//! Revocations that have failed, because a region with keys of the lease does not respond. They wait for another attempt, and make room for
//! other revocations. The second attempt follows at the next tick, and later ones after growing pauses.

use braid_proto::pb::LeaseRange;

use super::LeaseTable;
use crate::pipeline::leases::lease::RevokeAttempt;

/// The maximum number of failed revocations that are repeated at once. Further ones follow when these succeed, or at the next tick.
pub const RETRIES_MAX: usize = 16;
/// The pause before the third attempt, in milliseconds. The pause doubles with each further attempt.
const PAUSE_MS_MIN: u64 = 1_000;
/// The longest pause: as long as an attempt takes if a region does not respond.
const PAUSE_MS_MAX: u64 = 5_000;

impl LeaseTable {
    /// Notes that an attempt to delete the keys of the lease `id` has failed at `now`. The revocation waits for another attempt, and delays
    /// no other.
    pub fn stall(&mut self, id: i64, now: u64) {
        let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.row.revoking && !lease.removed) else {
            return;
        };
        self.expiring -= usize::from(std::mem::take(&mut lease.due));
        match std::mem::replace(&mut lease.tries, RevokeAttempt::BackingOff) {
            RevokeAttempt::BackingOff => return,
            RevokeAttempt::Retrying => self.retries -= 1,
            RevokeAttempt::First => {}
        }
        self.stalled.set(id, now.saturating_add(lease.pause), &mut lease.retry_timer);
        lease.pause = (2 * lease.pause).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
    }

    /// Notes that the keys of the lease `id` are gone. Returns whether that took more than one attempt, in which case other failed
    /// revocations can be repeated too.
    pub fn unstall(&mut self, id: i64) -> bool {
        let tries = self.leases.get_mut(&id).map(|lease| std::mem::take(&mut lease.tries));
        self.retries -= usize::from(tries == Some(RevokeAttempt::Retrying));
        tries == Some(RevokeAttempt::Retrying)
    }

    /// The next lease whose keys should be deleted in another attempt, and its ranges, if an attempt can be made at `now`.
    pub fn retry(&mut self, now: u64) -> Option<(i64, Vec<LeaseRange>)> {
        while self.retries < RETRIES_MAX {
            let (at, id) = self.stalled.take(now)?;
            let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.retry_timer == Some(at)) else { continue };
            lease.retry_timer = None;
            if lease.tries == RevokeAttempt::BackingOff {
                lease.tries = RevokeAttempt::Retrying;
                self.retries += 1;
                return Some((id, lease.row.ranges.clone()));
            }
        }
        None
    }
}
