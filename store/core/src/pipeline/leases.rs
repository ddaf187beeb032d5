//! A region's part in leases. `docs/decisions/leases.md` describes how leases work over several regions.
//!
//! | Requested by | What | Effect here |
//! |---|---|---|
//! | proxy | grant | writes the record (`records`) |
//! | proxy | keep, state | only uses memory: [`Pipeline::renew_lease`], [`Pipeline::lease_state`] |
//! | proxy, itself | revoke, expire | one entry if all keys are here, otherwise a mark in the record |
//! | another region | register | adds its range to the record |
//! | itself | remove, rest, clear rest | deletes the record, or stores how much time is left |
//! | coordinator | attach | asks the lease's region, for a lock that names the lease (`attached`) |
//! | the lease's region | attached keys | lists the keys here that have the lease (`keys`) |

use std::sync::LazyLock;

use braid_proto::error;
use braid_proto::id::Term;
use braid_proto::key::{KeyRange, lease_key};
use braid_proto::pb::{LeaseRange, ListedKeys, ListedLease, Refusal, RegionEpoch, StoredLease, region_response};

use super::evaluate::Evaluator;
use super::queue::QueuedCommand;
use super::responses::{busy, reject};
use super::{Command, Effect, Pipeline, WakeReason};
use crate::view::Damaged;

mod attached;
mod expiry;
mod keys;
mod lease;
mod ranges;
mod records;
mod revoke_waiters;
mod scan_budget;
mod table;

pub use attached::{AttachedLeases, RegisterOutcome};
pub use keys::lease_keys_per_entry;
pub use lease::RenewOutcome;
use lease::TrackedLease;
pub use ranges::with_stored_ranges;
pub use revoke_waiters::{RevokeWaiters, revocation_continues};
pub use scan_budget::LeaseScanBudget;
#[cfg(test)]
pub use scan_budget::TURN_KEYS;
pub use table::{CONFIRM_INTERVAL_MS, EXPIRING_MAX, LEASE_BYTES, LeaseClock, LeaseTable, checkpoint_ms, extension_ms};

#[derive(Clone, Debug, PartialEq)]
pub enum LeaseCommand {
    Grant {
        id: i64,
        /// The lease's TTL in seconds.
        ttl: i64,
    },
    /// Create a lease that has existed before, and may have keys already.
    Restore {
        id: i64,
        /// The lease's TTL in seconds.
        ttl: i64,
        /// The ranges that may have the lease's keys.
        ranges: Vec<LeaseRange>,
        /// The lease is from before a loss of writes, so it cannot be renewed.
        has_ended: bool,
    },
    /// Add a range to the lease's record, because keys in that range are about to be attached.
    Register { id: i64, range: KeyRange },
    /// Revoke the lease and delete its keys. The response is sent when both are done.
    Revoke(i64),
    /// The region's own work: revoke the lease, because it has expired.
    Expire(i64),
    /// The region's own work: delete the lease's record. Its keys are gone in all regions, the last one at the given revision.
    Remove(i64, i64),
    /// The region's own work: store the lease's remaining time for the next leader.
    Checkpoint(i64),
    /// Clear the lease's stored remaining time, so that the lease can be renewed.
    ClearCheckpoint(i64),
    /// Make sure that keys of this region can be put with the lease.
    Attach(i64),
    /// List the keys of this region that are attached to the lease.
    Keys {
        id: i64,
        /// Also close the lease in this region, so that no more keys can be attached.
        close: bool,
        /// List the page that follows these keys.
        after: ListedKeys,
    },
}

/// The state of a lease, for clients that ask for it.
#[derive(Clone, Debug, PartialEq)]
pub struct LeaseState {
    pub row: StoredLease,
    /// The lease's remaining time in milliseconds. Negative if the lease has expired.
    pub left_ms: i64,
}

/// Calls from outside the pipeline.
impl<R, W> Pipeline<R, W> {
    /// The leases whose records belong to this region. Empty if this peer does not lead.
    pub fn leases(&self) -> &LeaseTable {
        static NONE: LazyLock<LeaseTable> = LazyLock::new(LeaseTable::default);
        self.state.leader_state().map_or(&NONE, |leader_state| &leader_state.leases)
    }

    /// The term in which this peer may answer a query about the leases `ids` that was routed by `epoch`. The caller confirms the leadership
    /// last. This uses the region as the pipeline knows it, because a split or merge changes that region together with the table of leases.
    /// Otherwise a lease that is not in the table yet would be reported as missing.
    ///
    /// # Errors
    /// The refusal of the question.
    pub fn serving_term_for_leases(&self, ids: &[i64], epoch: RegionEpoch) -> Result<Term, Refusal> {
        self.serving_term(epoch, |range| ids.iter().all(|id| range.contains(&lease_key(*id))))
    }

    /// Sets what the store knows about the cluster. Call this before every event, after [`Self::set_time`].
    pub fn set_lease_clock(&mut self, clock: LeaseClock) {
        if let Some(leader_state) = self.state.leader_state_mut() {
            leader_state.leases.set_clock(clock, self.cross_term.now);
        }
    }

    /// Renews a lease. [`RenewOutcome::Alive`] is only valid while this peer leads, so check that last (rule L4).
    pub fn renew_lease(&mut self, id: i64) -> RenewOutcome {
        let (Some(leader_state), now) = (self.state.leader_state_mut(), self.cross_term.now) else {
            return RenewOutcome::Gone;
        };
        let kept = leader_state.leases.renew(id, now);
        if kept == RenewOutcome::Wait {
            leader_state.expire_due(now);
        }
        kept
    }

    /// The state of a lease. `None`: the lease does not exist, or is still being granted. Valid only while this peer leads.
    pub fn lease_state(&self, id: i64) -> Option<LeaseState> {
        let lease = self.leases().get(id).filter(|lease| !lease.new)?;
        Some(LeaseState { row: lease.row.clone(), left_ms: lease.left_ms(self.cross_term.now) })
    }

    /// Whether queries about a lease have to wait until it is gone or certain to remain.
    pub fn lease_is_ending(&self, id: i64) -> bool {
        self.leases().is_ending(id)
    }

    pub fn list_leases(&self) -> Vec<ListedLease> {
        let granted = self.leases().iter().filter(|(_, lease)| !lease.new);
        let listed = |(id, lease): (i64, &TrackedLease)| ListedLease {
            id,
            left_ms: lease.left_ms(self.cross_term.now),
            ttl: lease.row.ttl,
            has_ended: self.leases().predates_loss(lease),
        };
        granted.map(listed).collect()
    }

    /// The leases that puts may name without a registration at the lease's region. Empty if this peer does not lead.
    pub fn attached_leases(&self) -> Vec<i64> {
        let mut known = self
            .state
            .leader_state()
            .map_or_else(Vec::new, |leader_state| Vec::from_iter(leader_state.attached.known().clone()));
        known.sort_unstable();
        known
    }

    /// Wakes `waiter` when the lease is gone, or remains after all.
    pub fn wait_lease(&mut self, id: i64, waiter: W, effects: &mut Vec<Effect<R, W>>) {
        let now = self.cross_term.now;
        let may_go =
            |table: &LeaseTable| table.is_ending(id) || table.get(id).is_some_and(|lease| lease.deadline <= now);
        match self.state.leader_state_mut().filter(|leader_state| may_go(&leader_state.leases)) {
            Some(leader_state) => leader_state.revoke_waiters.wait(id, waiter),
            None => effects.push(Effect::Wake { reader: waiter, woken: WakeReason::Retry }),
        }
    }

    /// Takes the response of the lease's region to an [`Effect::RegisterLease`].
    pub fn on_lease_registered(
        &mut self,
        id: i64,
        name: u64,
        registered: RegisterOutcome,
        effects: &mut Vec<Effect<R, W>>,
    ) {
        let Some(leader_state) = self.state.leader_state_mut() else { return };
        let command = leader_state.attached.on_response(id, name, registered);
        if registered != RegisterOutcome::NoResponse {
            return leader_state.queue.put_first(command);
        }
        let why = "the lease's region is not responding";
        effects.extend(command.into_iter().filter_map(|queued| queued.to).map(|to| reject(to, busy(why))));
    }

    /// Takes the result of an [`Effect::RevokeLease`] that has succeeded: no region has a key of the lease any more, and the last key was
    /// deleted at `revision`.
    pub fn on_lease_keys_deleted(&mut self, id: i64, revision: i64, effects: &mut Vec<Effect<R, W>>) {
        let Some(leader_state) = self.state.leader_state_mut() else { return };
        if leader_state.leases.unstall(id) {
            leader_state.retry_revocations(self.cross_term.now, effects);
        }
        leader_state.queue.push_internal(LeaseCommand::Remove(id, revision));
    }

    /// Takes the result of an [`Effect::RevokeLease`] that has failed: some keys still have the lease, because a region does not respond.
    /// The revocation will be repeated.
    pub fn on_revocation_failed(&mut self, id: i64) {
        let Some(leader_state) = self.state.leader_state_mut() else { return };
        leader_state.leases.stall(id, self.cross_term.now);
        // Another lease can expire in its place.
        leader_state.expire_due(self.cross_term.now);
    }
}

/// Evaluation of the queue.
impl<R, W> Evaluator<'_, R, W> {
    pub fn evaluate_lease(&mut self, head: QueuedCommand<R>) -> Result<(), Damaged> {
        let Command::Lease(command) = &head.command else { unreachable!("evaluated by others") };
        let leases = &self.leader_state.leases;
        match command.clone() {
            LeaseCommand::Grant { id, .. }
            | LeaseCommand::Restore { id, .. }
            | LeaseCommand::Register { id, .. }
            | LeaseCommand::Revoke(id)
                if leases.is_ending(id) =>
            {
                self.leader_state.revoke_waiters.park(id, head);
            }
            LeaseCommand::Grant { id, ttl } => self.grant(head.to, id, ttl, &[], false),
            LeaseCommand::Restore { id, ttl, ranges, has_ended } => self.grant(head.to, id, ttl, &ranges, has_ended),
            LeaseCommand::Register { id, range } => self.register(head.to, id, &range),
            LeaseCommand::Revoke(id) if leases.get(id).is_none() => {
                self.reply_if_leader(head.to, region_response::Result::Error(error::LEASE_NOT_FOUND.into()));
            }
            LeaseCommand::Revoke(_) | LeaseCommand::Expire(_) | LeaseCommand::Keys { .. }
                if self.leader_state.lease_scan_budget.is_over() && !head.was_parked =>
            {
                self.await_turn(head);
            }
            LeaseCommand::Revoke(id) => self.revoke(head, id)?,
            LeaseCommand::Expire(id) => {
                if leases.get(id).is_some_and(|lease| lease.due && !lease.row.revoking) {
                    self.expire(head, id)?;
                }
            }
            LeaseCommand::Remove(id, revision) => self.remove(id, revision),
            LeaseCommand::Checkpoint(id) => self.checkpoint(id),
            LeaseCommand::ClearCheckpoint(id) => self.clear_checkpoint(head.to, id),
            LeaseCommand::Attach(id) => self.attach(head, id),
            LeaseCommand::Keys { id, close, after } => self.keys(head, id, close, after)?,
        }
        Ok(())
    }
}
