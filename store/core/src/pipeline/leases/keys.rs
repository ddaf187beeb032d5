//! The keys of a region that have a lease. A request that lists or deletes them waits for transactions over several regions that have
//! locked them, or may still attach the lease here.
//!
//! A lease may have very many keys, and others wait while they are read. So a list is made in steps, and others get their turn in between.
//! The list then contains the keys that had the lease when their step was made. If the lease is being revoked, it was closed before the
//! first step, so no key can be missing. A step also sees writes in flight. If some of them are cancelled, the list starts again.

use std::ops::ControlFlow;

use braid_proto::key::KeyRange;
use braid_proto::pb::{AttachedKeysResponse, Change, DetachLeaseResponse, region_response};
use bytes::Bytes;

use crate::eval::{LOOKS_MAX, looks_at_once};
use crate::pipeline::answers::too_large;
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::multi::{Lock, is_wipe_full, wiped_at_once};
use crate::pipeline::queue::Queued;
use crate::pipeline::unproposed::{Item, Numbering};
use crate::placeholder::{BEFORE, OWN};
use crate::view::Damaged;

/// The maximum number of a lease's keys that are deleted in one entry. If there are more, the protocol for several regions is used: its
/// locks hide them while they are deleted a few at a time. Applying all at once would delay other writes.
pub fn lease_keys_at_once() -> usize {
    wiped_at_once()
}

/// The maximum size of the keys in one response, in bytes.
const KEYS_BYTES_MAX: usize = 8 << 20;

/// A list of a lease's keys that is being made.
#[derive(Debug, Default)]
pub struct Listing {
    /// What was found so far.
    found: AttachedKeysResponse,
    /// The size of all keys found so far, in bytes.
    bytes: usize,
}

impl Listing {
    fn add(&mut self, key: &Bytes) {
        if self.found.count == 0 {
            self.found.first = key.clone();
        }
        self.found.last = key.clone();
        self.found.count += 1;
        self.bytes += key.len() + 8;
        match self.bytes > KEYS_BYTES_MAX {
            true => self.found.keys = Vec::new(),
            false => self.found.keys.push(key.clone()),
        }
    }
}

/// The deletes of a lease's keys in this region.
#[derive(Default)]
pub struct Deletes {
    /// The deletes.
    pub changes: Vec<Change>,
    /// There are more keys than one entry may delete.
    pub too_large: bool,
}

impl<R, W> Evaluator<'_, R, W> {
    /// Lists the keys that have the lease.
    pub fn keys(&mut self, mut head: Queued<R>, id: i64, close: bool) -> Result<(), Damaged> {
        // If it is parked, it starts again.
        let mut listing = head.listing.take().unwrap_or_default();
        if close {
            self.reign.attached.close(id);
            let Some(free) = self.park_if_locked(head, id, &Deletes::default()) else { return Ok(()) };
            head = free;
        }
        let listed = self.list_more(id, &mut listing);
        let is_whole = self.readable(&mut head.to, listed)?;
        if !is_whole {
            self.interrupt(Queued { listing: Some(listing), ..head });
            return Ok(());
        }
        let found = AttachedKeysResponse { revision: BEFORE, ..listing.found };
        if close {
            // The revocation then goes on without this region, as if it were lost, instead of waiting with all the others.
            if let Some(accesses) = self.stalled(&found) {
                self.reign.queue.park(head, accesses);
                return Ok(());
            }
        } else {
            // A transaction that is decided elsewhere may have changed them.
            let spans = found.keys.iter().map(|key| KeyRange::single(key.clone())).collect();
            let Some(free) = self.park_if(head, id, spans, false) else { return Ok(()) };
            head = free;
        }
        let rests_on = self.reign.overlay.newest_write();
        self.push_bound(head.to, region_response::Result::AttachedKeys(found), rests_on);
        Ok(())
    }

    /// What a revocation would lock to delete the `found` keys, if an overdue lock is in the way there.
    fn stalled(&self, found: &AttachedKeysResponse) -> Option<Vec<(KeyRange, bool)>> {
        let locks = &self.reign.locks;
        if !locks.any(Lock::is_overdue) {
            return None;
        }
        let accesses: Vec<_> = match found.keys.len() as i64 == found.count && found.keys.len() <= LOOKS_MAX {
            true => found.keys.iter().map(|key| (KeyRange::single(key.clone()), true)).collect(),
            false => {
                vec![(KeyRange { start: found.first.clone(), end: KeyRange::single(found.last.clone()).end }, true)]
            }
        };
        locks.stall(&accesses).then_some(accesses)
    }

    /// Deletes the keys that have the lease.
    pub fn detach(&mut self, mut head: Queued<R>, id: i64) -> Result<(), Damaged> {
        self.reign.attached.close(id);
        let found = self.find_attached(id);
        let found = self.readable(&mut head.to, found)?;
        if found.too_large {
            self.refuse(head.to, too_large());
            return Ok(());
        }
        let Some(head) = self.park_if_locked(head, id, &found) else { return Ok(()) };
        let response = |revision| region_response::Result::DetachLease(DetachLeaseResponse { revision });
        if found.changes.is_empty() {
            let rests_on = self.reign.overlay.newest_write();
            self.push_bound(head.to, response(BEFORE), rests_on);
            return Ok(());
        }
        let seq = self.lasting.next_seq();
        self.reign.overlay.push(seq, self.heard, &found.changes);
        let item = Item::new(head.to, response(OWN), seq);
        self.reign.push(Item { numbering: Numbering::Own, changes: found.changes, ..item });
        Ok(())
    }

    /// The deletes of all keys that have the lease.
    pub fn find_attached(&mut self, id: i64) -> Result<Deletes, Damaged> {
        let (mut found, mut bytes) = (Deletes::default(), 0);
        self.view().attached(id, &self.lasting.region.range(), &mut |key, record| {
            found.too_large = is_wipe_full(found.changes.len(), bytes);
            if found.too_large {
                return ControlFlow::Break(());
            }
            bytes += key.len();
            let supersedes = record.mod_revision;
            found.changes.push(Change { key: key.clone(), supersedes, delete: true, ..Change::default() });
            ControlFlow::Continue(())
        })?;
        self.reign.turns.count(found.changes.len());
        Ok(found)
    }

    /// Adds the next keys to the list, as many as one request may read while others wait. Returns whether there are no more.
    fn list_more(&mut self, id: i64, listing: &mut Listing) -> Result<bool, Damaged> {
        let mut range = self.lasting.region.range();
        if listing.found.count > 0 {
            range.start = KeyRange::single(listing.found.last.clone()).end;
        }
        let (mut left, mut is_whole) = (looks_at_once(), true);
        self.view().attached(id, &range, &mut |key, _| {
            is_whole = left > 0;
            if !is_whole {
                return ControlFlow::Break(());
            }
            left -= 1;
            listing.add(key);
            ControlFlow::Continue(())
        })?;
        self.reign.turns.count(looks_at_once() - left);
        Ok(is_whole)
    }

    /// Returns `head`, unless a transaction over several regions has locked what it would delete, or may still attach the lease here. In
    /// that case it is parked.
    pub fn park_if_locked(&mut self, head: Queued<R>, id: i64, found: &Deletes) -> Option<Queued<R>> {
        let keys = if self.reign.locks.is_empty() { &[][..] } else { &found.changes };
        let spans = keys.iter().map(|change| KeyRange::single(change.key.clone())).collect();
        self.park_if(head, id, spans, true)
    }

    fn park_if(&mut self, head: Queued<R>, id: i64, spans: Vec<KeyRange>, attaching: bool) -> Option<Queued<R>> {
        let locks = &self.reign.locks;
        if locks.is_empty() {
            return Some(head);
        }
        let accesses: Vec<_> = spans.into_iter().map(|span| (span, attaching)).collect();
        let is_hindered = (attaching && locks.attaches(id)) || locks.hinder(&accesses);
        if !is_hindered {
            return Some(head);
        }
        // It may wait for long, so it does not keep others from its keys. The end of such a lock wakes all parked work.
        let is_stalled = attaching && locks.any(|lock| lock.is_overdue() && lock.row.attaches.contains(&id));
        self.reign.queue.park(head, if is_stalled { Vec::new() } else { accesses });
        None
    }
}
