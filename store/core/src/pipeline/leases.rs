//! A region's part in leases. `docs/decisions/0006-leases.md` describes how leases work over several regions.
//!
//! | Requested by | What | Effect here |
//! |---|---|---|
//! | proxy | grant | writes the record (`records`) |
//! | proxy | keep, state | only uses memory: [`Pipeline::keep_lease`], [`Pipeline::lease_state`] |
//! | proxy, itself | revoke, expire | one entry if all keys are here, otherwise a mark in the record |
//! | another region | register | adds its range to the record |
//! | itself | remove, rest, clear rest | deletes the record, or stores how much time is left |
//! | coordinator | attach | asks the lease's region, for a lock that names the lease (`attached`) |
//! | the lease's region | attached keys, detach | lists or deletes the keys here that have the lease (`keys`) |

use std::sync::LazyLock;

use braid_proto::error;
use braid_proto::id::Term;
use braid_proto::key::{KeyRange, lease_key};
use braid_proto::pb::{LeaseRange, ListedKeys, ListedLease, Refusal, RegionEpoch, StoredLease, region_response};

use super::answers::{busy, refuse};
use super::evaluate::Evaluator;
use super::queue::Queued;
use super::{Effect, Pipeline, Woken, Work};
use crate::view::Damaged;

mod attached;
mod ending;
mod keys;
mod lease;
mod ranges;
mod records;
mod table;
mod turns;
mod until_gone;

pub use attached::{Attached, Registered};
pub use keys::{Listing, lease_keys_at_once};
pub use lease::Keep;
use lease::Lease;
pub use table::{EXPIRING_MAX, LeaseTable, checkpoint_ms, extension_ms};
#[cfg(test)]
pub use turns::TURN_KEYS;
pub use turns::Turns;
pub use until_gone::{UntilGone, revocation_continues};

#[derive(Clone, Debug, PartialEq)]
pub enum LeaseWork {
    Grant {
        id: i64,
        /// Its TTL in seconds.
        ttl: i64,
    },
    /// Create a lease that has keys already.
    Restore {
        id: i64,
        /// Its TTL in seconds.
        ttl: i64,
        /// The ranges that may have its keys.
        ranges: Vec<LeaseRange>,
    },
    /// Add a range to its record, where keys are going to have it.
    Register { id: i64, range: KeyRange },
    /// Revoke it and delete its keys. Answered when that is done.
    Revoke(i64),
    /// The region's own work: revoke it, because its time is over.
    Expire(i64),
    /// The region's own work: delete its record. Its keys are gone in all regions, the last one at this revision.
    Remove(i64, i64),
    /// The region's own work: store its remaining time for the next leader.
    Rest(i64),
    /// Clear the stored remaining time, so that it can be renewed.
    ClearRest(i64),
    /// Make sure that keys of this region can be put with it.
    Attach(i64),
    /// List the keys of this region that have it.
    Keys {
        id: i64,
        /// Also close it here, so that no more keys can be attached.
        close: bool,
        /// List only the page after these keys. `None`: all keys, for version 0.1.0.
        after: Option<ListedKeys>,
    },
    /// Close it here, and delete the keys of this region that have it. Only version 0.2.0 and older ask for this (rule L5).
    Detach(i64),
}

/// The state of a lease, for clients that ask for it.
#[derive(Clone, Debug, PartialEq)]
pub struct LeaseState {
    pub row: StoredLease,
    /// The remaining time in milliseconds. Negative if it is over.
    pub left_ms: i64,
}

/// Calls from outside the pipeline.
impl<R, W> Pipeline<R, W> {
    /// The leases whose records belong to this region. Empty if this peer does not lead.
    pub fn leases(&self) -> &LeaseTable {
        static NONE: LazyLock<LeaseTable> = LazyLock::new(LeaseTable::default);
        self.state.reign().map_or(&NONE, |reign| &reign.leases)
    }

    /// The term in which this peer may answer a question about the leases `ids` that was routed by `epoch`. The leader's own lease is
    /// checked last. This uses the region as known to the pipeline, because a split or merge changes it together with the table of leases.
    /// Otherwise a lease that is not in the table yet would be reported as missing.
    ///
    /// # Errors
    /// The refusal of the question.
    pub fn speaks_of_leases(&self, ids: &[i64], epoch: RegionEpoch) -> Result<Term, Refusal> {
        self.speaks(epoch, |range| ids.iter().all(|id| range.contains(&lease_key(*id))))
    }

    /// Renews a lease. [`Keep::Alive`] is only valid while this peer leads, so check that last (rule L4).
    pub fn keep_lease(&mut self, id: i64) -> Keep {
        let (Some(reign), now) = (self.state.reign_mut(), self.lasting.now) else { return Keep::Gone };
        let kept = reign.leases.keep(id, now);
        if kept == Keep::Wait {
            reign.expire_due(now);
        }
        kept
    }

    /// The state of a lease. `None`: it does not exist, or is still being granted. Only valid while this peer leads.
    pub fn lease_state(&self, id: i64) -> Option<LeaseState> {
        let lease = self.leases().get(id).filter(|lease| !lease.new)?;
        Some(LeaseState { row: lease.row.clone(), left_ms: lease.left_ms(self.lasting.now) })
    }

    /// Whether questions about a lease have to wait until it is gone or certain to remain.
    pub fn lease_is_ending(&self, id: i64) -> bool {
        self.leases().is_ending(id)
    }

    pub fn list_leases(&self) -> Vec<ListedLease> {
        let granted = self.leases().iter().filter(|(_, lease)| !lease.new);
        let listed = |(id, lease): (i64, &Lease)| ListedLease {
            id,
            left_ms: lease.left_ms(self.lasting.now),
            ttl: lease.row.ttl,
        };
        granted.map(listed).collect()
    }

    /// The leases that puts may name without asking. Empty if this peer does not lead.
    pub fn attached_leases(&self) -> Vec<i64> {
        let mut known =
            self.state.reign().map_or_else(Vec::new, |reign| Vec::from_iter(reign.attached.known().clone()));
        known.sort_unstable();
        known
    }

    /// Wakes `waiter` when the lease is gone, or remains after all.
    pub fn wait_lease(&mut self, id: i64, waiter: W, effects: &mut Vec<Effect<R, W>>) {
        let now = self.lasting.now;
        let may_go =
            |table: &LeaseTable| table.is_ending(id) || table.get(id).is_some_and(|lease| lease.deadline <= now);
        match self.state.reign_mut().filter(|reign| may_go(&reign.leases)) {
            Some(reign) => reign.until_gone.wait(id, waiter),
            None => effects.push(Effect::Wake { reader: waiter, woken: Woken::Again }),
        }
    }

    /// The leader of the lease's region has answered the [`Effect::Register`] with this name.
    pub fn registered(&mut self, id: i64, name: u64, registered: Registered, effects: &mut Vec<Effect<R, W>>) {
        let Some(reign) = self.state.reign_mut() else { return };
        let work = reign.attached.answered(id, name, registered);
        if registered != Registered::Unanswered {
            return reign.queue.put_first(work);
        }
        let why = "the lease's region is not responding";
        effects.extend(work.into_iter().filter_map(|queued| queued.to).map(|to| refuse(to, busy(why))));
    }

    /// No key has the lease any more, in any region. The last one was deleted at `revision`. This is an answer to [`Effect::Revoke`].
    pub fn lease_keys_gone(&mut self, id: i64, revision: i64, effects: &mut Vec<Effect<R, W>>) {
        let Some(reign) = self.state.reign_mut() else { return };
        if reign.leases.unstall(id) {
            reign.retry_revocations(self.lasting.now, effects);
        }
        reign.queue.push_own(LeaseWork::Remove(id, revision));
    }

    /// Some keys still have the lease, because a region does not respond. This is an answer to [`Effect::Revoke`], which will be repeated.
    pub fn lease_keys_stay(&mut self, id: i64) {
        let Some(reign) = self.state.reign_mut() else { return };
        reign.leases.stall(id, self.lasting.now);
        // Another lease can expire in its place.
        reign.expire_due(self.lasting.now);
    }
}

/// Evaluation of the queue.
impl<R, W> Evaluator<'_, R, W> {
    pub fn evaluate_lease(&mut self, head: Queued<R>) -> Result<(), Damaged> {
        let Work::Lease(work) = &head.work else { unreachable!("evaluated by others") };
        let leases = &self.reign.leases;
        match work.clone() {
            LeaseWork::Grant { id, .. }
            | LeaseWork::Restore { id, .. }
            | LeaseWork::Register { id, .. }
            | LeaseWork::Revoke(id)
                if leases.is_ending(id) =>
            {
                self.reign.until_gone.park(id, head);
            }
            LeaseWork::Grant { id, ttl } => self.grant(head.to, id, ttl, &[]),
            LeaseWork::Restore { id, ttl, ranges } => self.grant(head.to, id, ttl, &ranges),
            LeaseWork::Register { id, range } => self.register(head.to, id, &range),
            LeaseWork::Revoke(id) if leases.get(id).is_none() => {
                self.judge(head.to, region_response::Result::Error(error::LEASE_NOT_FOUND.into()));
            }
            LeaseWork::Revoke(_) | LeaseWork::Expire(_) | LeaseWork::Keys { .. } | LeaseWork::Detach(_)
                if self.reign.turns.is_over() && !head.was_parked =>
            {
                self.await_turn(head);
            }
            LeaseWork::Revoke(id) => self.revoke(head, id)?,
            LeaseWork::Expire(id) => {
                if leases.get(id).is_some_and(|lease| lease.due && !lease.row.revoking) {
                    self.expire(head, id)?;
                }
            }
            LeaseWork::Remove(id, revision) => self.remove(id, revision),
            LeaseWork::Rest(id) => self.rest(id),
            LeaseWork::ClearRest(id) => self.clear_rest(head.to, id),
            LeaseWork::Attach(id) => self.attach(head, id),
            LeaseWork::Keys { id, close, after } => self.keys(head, id, close, after)?,
            LeaseWork::Detach(id) => self.detach(head, id)?,
        }
        Ok(())
    }
}
