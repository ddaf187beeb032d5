//! How leases end: reactions to time, and to items that are applied or cancelled.

use braid_proto::key::{KeyRange, lease_key};
use braid_proto::pb::StoredLease;

use super::LeaseCommand;
use super::lease::LeaseTransition;
use super::table::EXPIRING_MAX;
use crate::pipeline::Effect;
use crate::pipeline::barrier::Barrier;
use crate::pipeline::leader_state::LeaderState;
use crate::pipeline::responses::{reject, timed_out};

impl<R, W> LeaderState<R, W> {
    /// Starts to revoke the leases that have expired.
    pub fn expire_due(&mut self, now: u64) {
        if !self.barrier.as_ref().is_some_and(Barrier::stops_evaluation) {
            self.leases.take_due(now).into_iter().for_each(|id| self.queue.push_internal(LeaseCommand::Expire(id)));
        }
    }

    /// Postpones the expiry of a lease whose keys cannot be read at the moment, so that other leases can expire in its place.
    pub fn postpone_expiry(&mut self, id: i64, now: u64, effects: &mut Vec<Effect<R, W>>) {
        self.leases.postpone(id, now);
        self.wake_lease_waiters(id, effects);
    }

    /// Repeats revocations that have failed and whose pause is over, as many as may be in progress at once.
    pub fn retry_revocations(&mut self, now: u64, effects: &mut Vec<Effect<R, W>>) {
        let retried = std::iter::from_fn(|| self.leases.retry(now));
        effects.extend(retried.map(|(lease, ranges)| Effect::RevokeLease { lease, ranges }));
    }

    pub fn tick_leases(&mut self, now: u64, effects: &mut Vec<Effect<R, W>>) {
        self.expire_due(now);
        self.retry_revocations(now, effects);
        self.leases.checkpoints(now).into_iter().for_each(|id| self.queue.push_internal(LeaseCommand::Checkpoint(id)));
    }

    /// Takes over the leases that another leader has kept until `now`, and continues its revocations. As many start as leases may expire at
    /// once, and the others are treated as if they had failed.
    pub fn adopt_leases(&mut self, rows: Vec<(i64, StoredLease)>, now: u64, effects: &mut Vec<Effect<R, W>>) {
        let mut going = self.leases.absorb(rows, now);
        going.sort_unstable();
        going.drain(going.len().min(EXPIRING_MAX)..).for_each(|id| self.leases.stall(id, now));
        going.into_iter().for_each(|id| self.revoke_across_regions(id, effects));
    }

    /// Updates the leases after every item up to `seq` was applied, at `now`.
    pub fn leases_applied(&mut self, seq: u64, now: u64, effects: &mut Vec<Effect<R, W>>) {
        for (id, transition) in self.leases.applied(seq, now) {
            match transition {
                // The record contains the lease's own region from the start. A revocation may have closed the lease meanwhile.
                LeaseTransition::Granted if !self.leases.is_ending(id) => self.attached.insert(id),
                LeaseTransition::Granted | LeaseTransition::Changed => {}
                LeaseTransition::Revoking => {
                    self.revoke_waiters.mark(id);
                    self.revoke_across_regions(id, effects);
                }
                LeaseTransition::Gone(revision) => {
                    self.revoke_waiters.respond_to_revokers(id, revision.unwrap_or_default(), effects);
                    self.wake_lease_waiters(id, effects);
                }
            }
        }
        if self.leases.has_due(now) {
            self.expire_due(now);
        }
    }

    /// Undoes the changes of leases by the items from `first` on, which will certainly not be applied.
    pub fn truncate_leases(&mut self, first: u64, effects: &mut Vec<Effect<R, W>>) {
        for id in self.leases.truncate(first) {
            if self.leases.get(id).is_some_and(|lease| lease.row.revoking) {
                // Only the deletion of its record was cancelled. The clients that have revoked it continue to wait.
                self.revoke_across_regions(id, effects);
                continue;
            }
            let why = "no revision was assigned to the lease revocation";
            effects.extend(self.revoke_waiters.revokers(id).into_iter().map(|to| reject(to, timed_out(why))));
            self.wake_lease_waiters(id, effects);
        }
    }

    /// Forgets the leases whose records are outside the region's new `range`.
    pub fn retain_leases_in_range(&mut self, range: &KeyRange, effects: &mut Vec<Effect<R, W>>) {
        self.attached.close_all();
        for id in self.leases.remove_outside(|id| range.contains(&lease_key(id))) {
            self.revoke_waiters.hand_over(id, effects);
            self.wake_lease_waiters(id, effects);
        }
    }

    /// Starts to delete the keys of a lease that is marked as revoking, in all of its regions.
    fn revoke_across_regions(&self, id: i64, effects: &mut Vec<Effect<R, W>>) {
        let ranges = self.leases.get(id).map(|lease| lease.row.ranges.clone()).unwrap_or_default();
        effects.push(Effect::RevokeLease { lease: id, ranges });
    }

    /// Queues the commands again that have waited until the lease `id` is gone, or certain to remain.
    fn wake_lease_waiters(&mut self, id: i64, effects: &mut Vec<Effect<R, W>>) {
        let command = self.revoke_waiters.wake(id, effects);
        self.queue.put_first(command);
    }
}
