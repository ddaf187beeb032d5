//! The keys of a region that have a lease. A request that lists or deletes them waits for transactions over several regions that have
//! locked them, or may still attach the lease here.
//!
//! A lease may have very many keys, and other requests wait while those are read. So the keys are listed in pages, each a request of its
//! own. Other requests run in between, and the caller sees progress and needs no time limit for the whole list. The list then contains the
//! keys that had the lease when their page was read. If the lease is being revoked, it was closed before the first page, so no key can be
//! missing. A page also sees writes in flight, and is sent only once they are applied.

use std::ops::ControlFlow;

use braid_proto::key::KeyRange;
use braid_proto::key_set::KeySet;
use braid_proto::pb::{AttachedKeysResponse, Change, ListedKeys, region_response};
use bytes::Bytes;

use super::ranges::key_ranges;
use crate::eval::{RECORDS_READ_MAX, eval_records_max};
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::queue::QueuedCommand;
use crate::pipeline::two_phase::{TxnLock, delete_chunk_keys, delete_cost_bytes, is_delete_chunk_full};
use crate::placeholder::BEFORE;
use crate::view::Damaged;

/// The maximum number of a lease's keys that one entry deletes. With more keys, the protocol for several regions is used, whose locks hide
/// the keys while they are deleted a few at a time. Applying all deletes at once would delay other writes.
pub fn lease_keys_per_entry() -> usize {
    delete_chunk_keys()
}

/// The maximum size of the keys in one response, in bytes. A page ends with the key that exceeds it.
const KEYS_BYTES_MAX: usize = 8 << 20;

/// A page of a lease's keys that is being read.
struct LeaseKeyListing {
    found: AttachedKeysResponse,
    /// The size of the page's keys, in bytes.
    bytes: usize,
    /// Keys that the caller does not need.
    skipped: KeySet,
}

impl LeaseKeyListing {
    /// An empty page that follows these keys.
    fn after(ListedKeys { count, first, last, skipped }: ListedKeys) -> Self {
        Self {
            found: AttachedKeysResponse { count, first, last, ..Default::default() },
            bytes: 0,
            skipped: key_ranges(&skipped).collect(),
        }
    }

    fn is_full_page(&self) -> bool {
        self.bytes > KEYS_BYTES_MAX
    }

    fn add(&mut self, key: &Bytes) {
        if self.found.count == 0 {
            self.found.first = key.clone();
        }
        self.found.count += 1;
        self.bytes += key.len() + 8;
        self.found.keys.push(key.clone());
    }
}

/// The deletes of a lease's keys in this region.
#[derive(Default)]
pub struct LeaseKeyDeletes {
    pub changes: Vec<Change>,
    /// There are more keys than one entry may delete.
    pub too_large: bool,
}

impl<R, W> Evaluator<'_, R, W> {
    pub fn keys(&mut self, mut head: QueuedCommand<R>, id: i64, close: bool, after: ListedKeys) -> Result<(), Damaged> {
        let mut listing = LeaseKeyListing::after(after);
        // Only these transactions can have been acknowledged before the request. Waiting for later ones too might never end.
        let arrived = *head.arrived.get_or_insert(self.cross_term.seq);
        let may_be_earlier = |lock: &TxnLock| lock.created_seq <= arrived && !(lock.is_record() && lock.is_undecided());
        if close {
            self.leader_state.attached.close(id);
        }
        if self.leader_state.locks.any(|lock| lock.attaches(id) && (close || may_be_earlier(lock))) {
            // The end of such a lock wakes all parked work.
            self.park(head, Vec::new());
            return Ok(());
        }
        let budget = &self.leader_state.lease_scan_budget;
        // A client gets the keys of one moment, unless there are very many. Its later pages are as large while no other listing waits,
        // because each costs a bound.
        let is_shared = close || listing.found.count > 0 && budget.is_contended();
        let most = if is_shared { budget.share() } else { eval_records_max() };
        let listed = self.list_more(id, &mut listing, most);
        let more = !self.readable(&mut head.to, listed)?;
        let found = AttachedKeysResponse { revision: BEFORE, more, ..listing.found };
        let awaited = match close {
            // The revocation then goes on without this region, as if it were lost, instead of waiting with all the others.
            true => self.stalled(&found),
            false => self.locked_by(&found.keys, may_be_earlier),
        };
        if let Some(accesses) = awaited {
            self.park(head, accesses);
            return Ok(());
        }
        let depends_on = self.leader_state.overlay.newest_write();
        self.push_bound(head.to, region_response::Result::AttachedKeys(found), depends_on);
        Ok(())
    }

    /// The reads of `keys`, if a lock for which `counts` is true covers one of them. That lock's transaction may be decided elsewhere, and
    /// may have changed the keys.
    fn locked_by(&self, keys: &[Bytes], counts: impl Fn(&TxnLock) -> bool) -> Option<Vec<(KeyRange, bool)>> {
        let locks = &self.leader_state.locks;
        if !locks.any(&counts) {
            return None;
        }
        let accesses: Vec<_> = keys.iter().map(|key| (KeyRange::single(key.clone()), false)).collect();
        (!locks.all_conflicting(&accesses, |lock| !counts(lock))).then_some(accesses)
    }

    /// The ranges that a revocation would lock to delete the `found` keys, if an overdue lock blocks them.
    fn stalled(&self, found: &AttachedKeysResponse) -> Option<Vec<(KeyRange, bool)>> {
        let locks = &self.leader_state.locks;
        if !locks.any(TxnLock::is_overdue) {
            return None;
        }
        let accesses: Vec<_> = match found.count <= RECORDS_READ_MAX as i64 {
            true => found.keys.iter().map(|key| (KeyRange::single(key.clone()), true)).collect(),
            false => {
                vec![(KeyRange { start: found.first.clone(), end: KeyRange::single(found.last.clone()).end }, true)]
            }
        };
        locks.are_overdue_at(&accesses).then_some(accesses)
    }

    /// The deletes of all keys that have the lease.
    pub fn find_attached(&mut self, id: i64) -> Result<LeaseKeyDeletes, Damaged> {
        let (mut found, mut bytes) = (LeaseKeyDeletes::default(), 0);
        self.view().attached(id, &self.cross_term.region.range(), &mut |key, record| {
            found.too_large = is_delete_chunk_full(found.changes.len(), bytes);
            if found.too_large {
                return ControlFlow::Break(());
            }
            bytes += delete_cost_bytes(key, &record.value);
            let supersedes = record.mod_revision;
            found.changes.push(Change { key: key.clone(), supersedes, delete: true, ..Change::default() });
            ControlFlow::Continue(())
        })?;
        self.leader_state.lease_scan_budget.count(found.changes.len());
        Ok(found)
    }

    /// Adds up to `most` further keys of the lease to `listing`. Returns whether the list is complete.
    fn list_more(&mut self, id: i64, listing: &mut LeaseKeyListing, most: usize) -> Result<bool, Damaged> {
        let mut range = self.cross_term.region.range();
        if listing.found.count > 0 {
            range.start = range.start.max(KeyRange::single(listing.found.last.clone()).end);
        }
        // A deleted key has left its lease, even if it is not wiped yet.
        let deleted: Vec<&KeySet> = self.leader_state.locks.iter().filter_map(TxnLock::deleted_ranges).collect();
        let (mut left, mut is_whole) = (most, true);
        while !range.is_empty() {
            let mut next: Option<Bytes> = None;
            self.view().attached_keys(id, &range, &mut |key, _| {
                next = listing.skipped.end_at(key).or_else(|| deleted.iter().find_map(|keys| keys.end_at(key)));
                is_whole = next.is_some() || left > 0 && !listing.is_full_page();
                if next.is_some() || !is_whole {
                    return ControlFlow::Break(());
                }
                left -= 1;
                listing.add(key);
                ControlFlow::Continue(())
            })?;
            let Some(next) = next.filter(|next| !next.is_empty()) else { break };
            self.leader_state.lease_scan_budget.count(1);
            range.start = next;
        }
        if let Some(last) = listing.found.keys.last() {
            listing.found.last = last.clone();
        }
        self.leader_state.lease_scan_budget.count(most - left);
        Ok(is_whole)
    }

    /// Whether a transaction over several regions has locked keys of the `found` deletes, or may still attach the lease here.
    pub fn is_blocked(&self, id: i64, found: &LeaseKeyDeletes) -> bool {
        let locks = &self.leader_state.locks;
        if locks.is_empty() {
            return false;
        }
        let accesses: Vec<_> =
            found.changes.iter().map(|change| (KeyRange::single(change.key.clone()), true)).collect();
        locks.attaches(id) || locks.conflict_with(&accesses)
    }
}
