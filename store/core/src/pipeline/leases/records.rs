//! Work on the lease records of this region.

use braid_proto::error;
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    AttachLeaseResponse, Change, GrantLeaseResponse, KeepLeaseResponse, LeaseRange, RegisterLeaseResponse,
    RevokeLeaseResponse, StoredLease, region_response,
};
use braid_world::sabotage;

use super::keys::LeaseKeyDeletes;
use super::lease::LeaseTransition;
use super::ranges::{add_range, covers, key_ranges, outside};
use super::table::{BEFORE_ANY_LOSS, checkpoint_ms};
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::leader_state::LeaderState;
use crate::pipeline::queue::QueuedCommand;
use crate::pipeline::unproposed::{EvaluatedItem, RevisionSource};
use crate::pipeline::{CrossTermState, Effect};
use crate::placeholder::{BEFORE, OWN};
use crate::view::Damaged;

impl<R, W> Evaluator<'_, R, W> {
    /// Grants a lease, which may already have keys in `ranges`. If it `has_ended`, it cannot be renewed.
    pub fn grant(&mut self, to: Option<R>, id: i64, ttl: i64, ranges: &[LeaseRange], has_ended: bool) {
        if self.leader_state.leases.get(id).is_some() {
            let exists = region_response::Result::Error(error::LEASE_EXISTS.into());
            return self.leader_state.respond(to, exists, self.leader_state.leases.depends_on(id), self.effects);
        }
        let granted_at = if has_ended { BEFORE_ANY_LOSS } else { 0 };
        let mut row = StoredLease { ttl, granted_at, ..StoredLease::default() };
        key_ranges(ranges).for_each(|range| add_range(&mut row.ranges, &range));
        add_range(&mut row.ranges, &self.cross_term.region.range());
        let response = region_response::Result::GrantLease(GrantLeaseResponse { revision: BEFORE });
        let item = self.lease_item(to, id, Some(row), LeaseTransition::Granted, response);
        self.leader_state.push(EvaluatedItem { revision_source: RevisionSource::ResponseBound, ..item });
    }

    /// Adds a range to the record of a lease.
    pub fn register(&mut self, to: Option<R>, id: i64, range: &KeyRange) {
        let response = |found| region_response::Result::RegisterLease(RegisterLeaseResponse { found });
        let Some(lease) = self.leader_state.leases.get(id) else { return self.reply_if_leader(to, response(false)) };
        if covers(&lease.row, range) {
            return self.leader_state.respond(
                to,
                response(true),
                self.leader_state.leases.depends_on(id),
                self.effects,
            );
        }
        let mut row = lease.row.clone();
        add_range(&mut row.ranges, range);
        sabotage!(L1, row = lease.row.clone());
        self.write_lease(to, id, Some(row), LeaseTransition::Changed, response(true));
    }

    /// Revokes a lease that exists and is not ending yet.
    pub fn revoke(&mut self, mut head: QueuedCommand<R>, id: i64) -> Result<(), Damaged> {
        let Some(mut row) = self.leader_state.leases.get(id).map(|lease| lease.row.clone()) else { return Ok(()) };
        let elsewhere = outside(&row.ranges, &self.cross_term.region.range());
        let found = if row.ranges == elsewhere { Ok(LeaseKeyDeletes::default()) } else { self.find_attached(id) };
        let found = self.readable(&mut head.to, found)?;
        // It never waits for a lock without the mark: meanwhile, new transactions could use the lease without end.
        if elsewhere.is_empty() && !found.too_large && !self.is_blocked(id, &found) {
            self.leader_state.attached.close(id);
            self.delete_lease(head.to, id, found.changes);
            return Ok(());
        }
        // The mark can be written at once, but deleting the keys may have to wait. All later leaders will find the mark and continue.
        row.revoking = true;
        // A transaction over several regions may still attach the lease here.
        if found.changes.is_empty() && !found.too_large && !self.leader_state.locks.attaches(id) {
            row.ranges = elsewhere;
        }
        self.leader_state.attached.close(id);
        self.leader_state.revoke_waiters.revoke(id, head.to);
        self.write_lease(None, id, Some(row), LeaseTransition::Revoking, written());
        Ok(())
    }

    /// Revokes a lease that has expired. If its keys cannot be read, the revocation is tried again later.
    pub fn expire(&mut self, head: QueuedCommand<R>, id: i64) -> Result<(), Damaged> {
        let revoked = self.revoke(head, id);
        if revoked.is_err() {
            self.leader_state.postpone_expiry(id, self.cross_term.now, self.effects);
        }
        revoked
    }

    /// Deletes a lease and all of its keys in one entry.
    fn delete_lease(&mut self, to: Option<R>, id: i64, changes: Vec<Change>) {
        let (revision_source, revision) =
            if changes.is_empty() { (RevisionSource::ResponseBound, BEFORE) } else { (RevisionSource::Own, OWN) };
        let response = region_response::Result::RevokeLease(RevokeLeaseResponse { revision });
        let item = self.lease_item(to, id, None, LeaseTransition::Gone(None), response);
        if !changes.is_empty() {
            self.leader_state.overlay.push(item.seq, self.max_seen_revision, &changes);
        }
        self.leader_state.push(EvaluatedItem { revision_source, changes, ..item });
    }

    /// Deletes the record of a lease whose keys are gone in all regions. The last key was deleted at `revision`.
    pub fn remove(&mut self, id: i64, revision: i64) {
        if self.leader_state.leases.get(id).is_some_and(|lease| lease.row.revoking) {
            self.write_lease(None, id, None, LeaseTransition::Gone(Some(revision)), written());
        }
    }

    /// Stores the remaining time of a lease, unless the lease was renewed since this command was queued.
    pub fn checkpoint(&mut self, id: i64) {
        let rest = self
            .leader_state
            .leases
            .get(id)
            .and_then(|lease| lease.ttl_to_checkpoint(self.cross_term.now, checkpoint_ms()));
        if let Some(remaining) = rest {
            self.leader_state.write_checkpoint(id, remaining, None, self.cross_term);
        }
    }

    /// Clears the stored remaining time of a lease. The response is sent when that change is applied, even if an earlier request has made
    /// it.
    pub fn clear_checkpoint(&mut self, to: Option<R>, id: i64) {
        let lease = self.leader_state.leases.get(id).filter(|lease| !lease.new && !lease.is_ending());
        match lease.is_some_and(|lease| lease.row.remaining != 0) {
            true => self.leader_state.write_checkpoint(id, 0, to, self.cross_term),
            false => self.leader_state.respond(to, written(), self.leader_state.leases.depends_on(id), self.effects),
        }
    }

    /// Answers whether keys of this region can be put with the lease.
    pub fn attach(&mut self, head: QueuedCommand<R>, id: i64) {
        let found = self.leader_state.attached.known().contains(&id);
        match found || head.missing.contains(&id) {
            true => self.reply_if_leader(head.to, region_response::Result::AttachLease(AttachLeaseResponse { found })),
            false => self.request_registration(head, id),
        }
    }

    /// Parks `head` until it is known whether the lease `id` exists, and has this region's range in its record.
    pub fn request_registration(&mut self, head: QueuedCommand<R>, id: i64) {
        let question = self.cross_term.next_id();
        if self.leader_state.attached.await_registration(id, head, question) {
            self.effects.push(Effect::RegisterLease { question, lease: id, range: self.cross_term.region.range() });
        }
    }

    /// Writes or deletes a lease's record. That takes no revision.
    fn write_lease(
        &mut self,
        to: Option<R>,
        id: i64,
        row: Option<StoredLease>,
        transition: LeaseTransition,
        response: region_response::Result,
    ) {
        let item = self.lease_item(to, id, row, transition, response);
        self.leader_state.push(item);
    }

    /// The item that makes `row` the record of the lease `id`, or deletes the record. The caller must push the item.
    fn lease_item(
        &mut self,
        to: Option<R>,
        id: i64,
        row: Option<StoredLease>,
        transition: LeaseTransition,
        response: region_response::Result,
    ) -> EvaluatedItem<R> {
        let seq = self.cross_term.next_seq();
        let leases = vec![self.leader_state.leases.set(seq, id, row, transition)];
        EvaluatedItem { leases, ..EvaluatedItem::new(to, response, seq) }
    }
}

impl<R, W> LeaderState<R, W> {
    /// Stores the remaining time of leases that nobody renews, before a planned change of leader. Otherwise their TTLs would start again
    /// with each leader, and never end if leaders change often.
    pub fn write_checkpoints(&mut self, cross_term: &mut CrossTermState<R>) {
        for (id, remaining) in self.leases.unrenewed(cross_term.now) {
            self.write_checkpoint(id, remaining, None, cross_term);
        }
    }

    /// Stores that the lease `id` has `remaining` seconds left for the next leader. 0 stands for its whole TTL.
    fn write_checkpoint(&mut self, id: i64, remaining: i64, to: Option<R>, cross_term: &mut CrossTermState<R>) {
        let Some(lease) = self.leases.get(id) else { return };
        let row = StoredLease { remaining, ..lease.row.clone() };
        let seq = cross_term.next_seq();
        let leases = vec![self.leases.set(seq, id, Some(row), LeaseTransition::Changed)];
        self.push(EvaluatedItem { leases, ..EvaluatedItem::new(to, written(), seq) });
    }
}

/// The response to requests that only wait until a record is written.
fn written() -> region_response::Result {
    region_response::Result::KeepLease(KeepLeaseResponse::default())
}
