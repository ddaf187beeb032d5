//! Work on the lease records of this region.

use braid_proto::error;
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    AttachLeaseResponse, Change, GrantLeaseResponse, KeepLeaseResponse, LeaseRange, RegisterLeaseResponse,
    RevokeLeaseResponse, StoredLease, region_response,
};
use braid_world::sabotage;

use super::keys::Deletes;
use super::lease::Became;
use super::ranges::{add_range, covers, key_ranges, outside};
use super::table::checkpoint_ms;
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::queue::Queued;
use crate::pipeline::reign::Reign;
use crate::pipeline::unproposed::{Item, Numbering};
use crate::pipeline::{Effect, Lasting};
use crate::placeholder::{BEFORE, OWN};
use crate::view::Damaged;

impl<R, W> Evaluator<'_, R, W> {
    /// Grants a lease, which may already have keys in `ranges`.
    pub fn grant(&mut self, to: Option<R>, id: i64, ttl: i64, ranges: &[LeaseRange]) {
        if self.reign.leases.get(id).is_some() {
            let exists = region_response::Result::Error(error::LEASE_EXISTS.into());
            return self.reign.answer(to, exists, self.reign.leases.rests_on(id), self.effects);
        }
        let mut row = StoredLease { ttl, ..StoredLease::default() };
        key_ranges(ranges).for_each(|range| add_range(&mut row.ranges, &range));
        add_range(&mut row.ranges, &self.lasting.region.range());
        let response = region_response::Result::GrantLease(GrantLeaseResponse { revision: BEFORE });
        let item = self.lease_item(to, id, Some(row), Became::Granted, response);
        self.reign.push(Item { numbering: Numbering::ResponseBound, ..item });
    }

    /// Adds a range to the record of a lease.
    pub fn register(&mut self, to: Option<R>, id: i64, range: &KeyRange) {
        let answer = |found| region_response::Result::RegisterLease(RegisterLeaseResponse { found });
        let Some(lease) = self.reign.leases.get(id) else { return self.judge(to, answer(false)) };
        if covers(&lease.row, range) {
            return self.reign.answer(to, answer(true), self.reign.leases.rests_on(id), self.effects);
        }
        let mut row = lease.row.clone();
        add_range(&mut row.ranges, range);
        sabotage!(L1, row = lease.row.clone());
        self.write_lease(to, id, Some(row), Became::Changed, answer(true));
    }

    /// Revokes a lease that exists and is not ending yet.
    pub fn revoke(&mut self, mut head: Queued<R>, id: i64) -> Result<(), Damaged> {
        let Some(mut row) = self.reign.leases.get(id).map(|lease| lease.row.clone()) else { return Ok(()) };
        let elsewhere = outside(&row.ranges, &self.lasting.region.range());
        let found = if row.ranges == elsewhere { Ok(Deletes::default()) } else { self.find_attached(id) };
        let found = self.readable(&mut head.to, found)?;
        // It never waits for a lock without the mark: meanwhile, new transactions could use the lease without end.
        if elsewhere.is_empty() && !found.too_large && self.blocked_accesses(id, &found).is_none() {
            self.reign.attached.close(id);
            self.delete_lease(head.to, id, found.changes);
            return Ok(());
        }
        // The mark can be written at once, but deleting the keys may have to wait. All later leaders will find the mark and continue.
        row.revoking = true;
        // A transaction over several regions may still attach the lease here.
        if found.changes.is_empty() && !found.too_large && !self.reign.locks.attaches(id) {
            row.ranges = elsewhere;
        }
        self.reign.attached.close(id);
        self.reign.until_gone.revoke(id, head.to);
        self.write_lease(None, id, Some(row), Became::Revoking, written());
        Ok(())
    }

    /// Revokes a lease whose time is over. If its keys cannot be read, that is tried again later.
    pub fn expire(&mut self, head: Queued<R>, id: i64) -> Result<(), Damaged> {
        let revoked = self.revoke(head, id);
        if revoked.is_err() {
            self.reign.put_off_end(id, self.lasting.now, self.effects);
        }
        revoked
    }

    /// Deletes a lease and all of its keys in one entry.
    fn delete_lease(&mut self, to: Option<R>, id: i64, changes: Vec<Change>) {
        let (numbering, revision) =
            if changes.is_empty() { (Numbering::ResponseBound, BEFORE) } else { (Numbering::Own, OWN) };
        let response = region_response::Result::RevokeLease(RevokeLeaseResponse { revision });
        let item = self.lease_item(to, id, None, Became::Gone(None), response);
        if !changes.is_empty() {
            self.reign.overlay.push(item.seq, self.heard, &changes);
        }
        self.reign.push(Item { numbering, changes, ..item });
    }

    /// Deletes the record of a lease whose keys are gone in all regions. The last one was deleted at `revision`.
    pub fn remove(&mut self, id: i64, revision: i64) {
        if self.reign.leases.get(id).is_some_and(|lease| lease.row.revoking) {
            self.write_lease(None, id, None, Became::Gone(Some(revision)), written());
        }
    }

    /// Stores the remaining time of a lease, unless it has been renewed since this was queued.
    pub fn rest(&mut self, id: i64) {
        let rest = self.reign.leases.get(id).and_then(|lease| lease.rest(self.lasting.now, checkpoint_ms()));
        if let Some(remaining) = rest {
            self.reign.write_rest(id, remaining, None, self.lasting);
        }
    }

    /// Clears the stored remaining time of a lease. Answered when that is applied, even if an earlier request has done it.
    pub fn clear_rest(&mut self, to: Option<R>, id: i64) {
        let lease = self.reign.leases.get(id).filter(|lease| !lease.new && !lease.is_ending());
        match lease.is_some_and(|lease| lease.row.remaining != 0) {
            true => self.reign.write_rest(id, 0, to, self.lasting),
            false => self.reign.answer(to, written(), self.reign.leases.rests_on(id), self.effects),
        }
    }

    /// Answers whether keys of this region can be put with the lease.
    pub fn attach(&mut self, head: Queued<R>, id: i64) {
        let found = self.reign.attached.known().contains(&id);
        match found || head.missing.contains(&id) {
            true => self.judge(head.to, region_response::Result::AttachLease(AttachLeaseResponse { found })),
            false => self.ask_for_lease(head, id),
        }
    }

    /// `head` has to know whether the lease `id` exists, and has this region's range in its record.
    pub fn ask_for_lease(&mut self, head: Queued<R>, id: i64) {
        let question = self.lasting.next_id();
        if self.reign.attached.ask(id, head, question) {
            self.effects.push(Effect::Register { question, lease: id, range: self.lasting.region.range() });
        }
    }

    /// Writes or deletes a record, without taking a number.
    fn write_lease(
        &mut self,
        to: Option<R>,
        id: i64,
        row: Option<StoredLease>,
        became: Became,
        response: region_response::Result,
    ) {
        let item = self.lease_item(to, id, row, became, response);
        self.reign.push(item);
    }

    /// The item that makes `row` the record of `id`, or deletes the record. It must then be pushed.
    fn lease_item(
        &mut self,
        to: Option<R>,
        id: i64,
        row: Option<StoredLease>,
        became: Became,
        response: region_response::Result,
    ) -> Item<R> {
        let seq = self.lasting.next_seq();
        let leases = vec![self.reign.leases.set(seq, id, row, became)];
        Item { leases, ..Item::new(to, response, seq) }
    }
}

impl<R, W> Reign<R, W> {
    /// Stores the remaining time of leases that nobody renews, before a planned change of leader. Otherwise they would start again with
    /// each leader, and never end if leaders change often.
    pub fn write_rests(&mut self, lasting: &mut Lasting<R>) {
        for (id, remaining) in self.leases.unrenewed(lasting.now) {
            self.write_rest(id, remaining, None, lasting);
        }
    }

    /// Stores that the lease `id` has `remaining` seconds left for the next leader. 0: all of its time.
    fn write_rest(&mut self, id: i64, remaining: i64, to: Option<R>, lasting: &mut Lasting<R>) {
        let Some(lease) = self.leases.get(id) else { return };
        let row = StoredLease { remaining, ..lease.row.clone() };
        let seq = lasting.next_seq();
        let leases = vec![self.leases.set(seq, id, Some(row), Became::Changed)];
        self.push(Item { leases, ..Item::new(to, written(), seq) });
    }
}

/// The response to requests that only wait until a record is written.
fn written() -> region_response::Result {
    region_response::Result::KeepLease(KeepLeaseResponse::default())
}
