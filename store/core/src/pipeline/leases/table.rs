//! The leases whose records belong to a region, as its leader knows them: their replicated records, and when they end, which only the
//! leader knows (`docs/decisions/leases.md`).
//!
//! The table contains the records as they will be when every item in flight is applied. If items are cancelled, the records are restored
//! from the list of changes in flight. Everything else about a lease exists only once. So a lease that is being removed stays in the table
//! until the removal is applied, and meanwhile its state remains up to date. A lease's TTL begins when its grant is applied.
//!
//! ```text
//!   granted ──deadline──► due ──┬─ all keys here: one entry ────────────────────────► gone
//!      ▲ │                      └─► revoking ── keys deleted in all regions ── remove ─► gone
//!      └─┴ keep-alive
//! ```
//!
//! If a lease's keys cannot be deleted, because one of their regions does not respond, the lease makes room for other leases that are
//! ending, and its revocation is repeated from time to time.
//!
//! Every lease that is not ending has a timer at its deadline or earlier. So a keep-alive only costs a lookup in the map, and a timer that
//! fires too early is set again. The timers of leases that are ending are dropped, and set again if the end is cancelled.

use std::collections::{HashMap, VecDeque};

use braid_proto::election_timing;
use braid_proto::pb::{LeaseRange, LeaseRow, StoredLease};
use braid_world::{sabotage, world};

use super::lease::{LeaseTransition, RenewOutcome, RevokeAttempt, TrackedLease, end};
use super::ranges::omit_stored_ranges;
pub use clock::{BEFORE_ANY_LOSS, CONFIRM_INTERVAL_MS, LeaseClock};
use timers::LeaseTimers;

mod clock;
mod retries;
#[cfg(test)]
mod tests;
mod timers;

/// The maximum number of expired leases that are being revoked at once. Further leases follow when these are gone, so that many expiries at
/// once do not block other writes.
pub const EXPIRING_MAX: usize = 128;
/// The shortest pause in milliseconds before a lease whose keys could not be read is due again.
const POSTPONE_MS_MIN: u64 = 1_000;
/// The longest pause in milliseconds before a lease whose keys could not be read is due again.
const POSTPONE_MS_MAX: u64 = 60_000;
/// The number of timers that are always kept, even if their leases are gone.
const TIMERS_MIN: usize = 1_024;
/// The maximum number of leases whose remaining times are stored at one tick.
const CHECKPOINTS_MAX: usize = 256;
/// The maximum number of leases that are checked before a planned change of leader. The check holds the region's lock for half a
/// millisecond.
const UNRENEWED_CHECKS_MAX: usize = 16_384;
/// The maximum number of leases whose remaining times are stored before a planned change of leader.
const UNRENEWED_MAX: usize = 1_024;

/// The memory of a lease with one range: its slot in a map that has just doubled, its timers, and its record while it is loaded.
pub const LEASE_BYTES: u64 = 512;

/// The memory of a lease with this record. The bounds of its ranges do not count, because leases share them.
fn memory_bytes(row: &StoredLease) -> u64 {
    LEASE_BYTES + (row.ranges.len().saturating_sub(1) * size_of::<LeaseRange>()) as u64
}

/// A new leader gives every lease this many milliseconds in addition to its TTL: one election timeout, as in etcd, because clients could
/// not renew the lease meanwhile. The former leader may have answered keep-alives that no other peer knows of, but for less than that time
/// (rule L4).
pub fn extension_ms() -> u64 {
    election_timing::current().timeout().as_millis() as u64
}

/// If a lease has not been renewed for this many milliseconds, its remaining time is stored: five minutes, as in etcd.
pub fn checkpoint_ms() -> u64 {
    // In quarters of a second, so that a small limit is shorter than the leases of a simulation.
    world::limit(5 * 60 * 4) as u64 * 250
}

#[derive(Debug)]
struct InFlightLeaseChange {
    seq: u64,
    id: i64,
    /// The lease's record before the change.
    before: Option<StoredLease>,
    transition: LeaseTransition,
}

#[derive(Debug, Default)]
pub struct LeaseTable {
    clock: LeaseClock,
    leases: HashMap<i64, TrackedLease>,
    /// The sum of [`memory_bytes`] over `leases`.
    bytes: u64,
    expiry_timers: LeaseTimers,
    in_flight: VecDeque<InFlightLeaseChange>,
    /// The number of leases that are due, but not gone.
    expiring: usize,
    /// When to check whether the remaining time of a lease should be stored. Only for long leases.
    checkpoint_timers: LeaseTimers,
    /// When to try again to delete the keys of leases.
    stalled: LeaseTimers,
    /// The number of repeated attempts in progress.
    retries: usize,
}

impl LeaseTable {
    /// Adds the applied records of leases that another leader has kept until `now`, as at the start of a term (rule L4). Returns the leases
    /// that are being revoked.
    pub fn absorb(&mut self, rows: Vec<(i64, StoredLease)>, now: u64) -> Vec<i64> {
        let mut revoking = Vec::new();
        // Loading must not need more memory than granting did. A map that grows exists twice for a moment.
        self.leases.reserve(rows.len());
        for (id, row) in rows {
            let left = if row.remaining > 0 { row.remaining } else { row.ttl };
            let deadline = end(now, left).saturating_add(extension_ms());
            sabotage!(L4, let deadline = now);
            revoking.extend(row.revoking.then_some(id));
            self.bytes += memory_bytes(&row);
            let before = self.leases.insert(id, TrackedLease::new(row, deadline));
            debug_assert!(before.is_none(), "lease {id} has two records");
            self.set_timers(id);
        }
        revoking
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// An estimate of the memory that a leader needs to load and hold these leases.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the region has no leases, in which case this table costs nothing.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// The lease `id`, even if it is still being granted, but not if it is being removed.
    pub fn get(&self, id: i64) -> Option<&TrackedLease> {
        self.leases.get(&id).filter(|lease| !lease.removed)
    }

    /// All leases that [`Self::get`] can return.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &TrackedLease)> {
        self.leases.iter().filter(|(_, lease)| !lease.removed).map(|(id, lease)| (*id, lease))
    }

    /// The newest item in flight that changes `id`. Responses about the lease depend on it.
    pub fn depends_on(&self, id: i64) -> Option<u64> {
        // Starts with the newest change, because a lease's last one counts.
        self.in_flight.iter().rev().find(|change| change.id == id).map(|change| change.seq)
    }

    /// Whether queries about the lease `id` have to wait until it is gone or certain to remain.
    pub fn is_ending(&self, id: i64) -> bool {
        self.leases.get(&id).is_some_and(TrackedLease::is_ending)
    }

    /// Records that the item `seq` makes `row` the record of the lease `id`, or removes the record if `row` is `None`. Returns the row for
    /// the log.
    pub fn set(&mut self, seq: u64, id: i64, row: Option<StoredLease>, transition: LeaseTransition) -> LeaseRow {
        self.bytes += row.as_ref().map_or(0, memory_bytes);
        let before = match (self.leases.get_mut(&id), row.clone()) {
            (Some(lease), Some(row)) => {
                self.bytes -= memory_bytes(&lease.row);
                lease.cleared |= lease.row.remaining != 0 && row.remaining == 0;
                Some(std::mem::replace(&mut lease.row, row))
            }
            (Some(lease), None) => {
                lease.removed = true;
                Some(lease.row.clone())
            }
            (None, Some(row)) => {
                let granted_at = Some(row.granted_at).filter(|at| *at == BEFORE_ANY_LOSS);
                self.leases.insert(id, TrackedLease { new: true, granted_at, ..TrackedLease::new(row, u64::MAX) });
                None
            }
            (None, None) => None,
        };
        let mut logged = LeaseRow { id, lease: row, keeps_ranges: false };
        // The clock has this revision once `Gate::Since0_8` is open. A replica of the previous release would drop the stored ranges.
        let is_gate_open = self.clock.ended_below.is_some();
        if let Some(before) = before.as_ref().filter(|_| is_gate_open && transition == LeaseTransition::Changed) {
            omit_stored_ranges(&mut logged, before);
        }
        self.in_flight.push_back(InFlightLeaseChange { seq, id, before, transition });
        logged
    }

    /// Notes that every item up to `seq` is applied, at `now`. Returns what has happened to each lease, in order.
    pub fn applied(&mut self, seq: u64, now: u64) -> Vec<(i64, LeaseTransition)> {
        let mut transition = Vec::new();
        while self.in_flight.front().is_some_and(|change| change.seq <= seq) {
            let Some(change) = self.in_flight.pop_front() else { break };
            match change.transition {
                LeaseTransition::Granted => {
                    if let Some(lease) = self.leases.get_mut(&change.id) {
                        lease.new = false;
                        lease.deadline = end(now, lease.row.ttl);
                    }
                    self.set_timers(change.id);
                }
                LeaseTransition::Gone(_) => _ = self.remove(change.id),
                LeaseTransition::Changed | LeaseTransition::Revoking => {}
            }
            transition.push((change.id, change.transition));
        }
        self.drop_stale_timers();
        transition
    }

    /// Drops the timers of leases that are gone, once they outnumber the other timers. Otherwise they would remain until those leases would
    /// have expired, which may take years.
    fn drop_stale_timers(&mut self) {
        if self.expiry_timers.len() > TIMERS_MIN + 2 * self.leases.len() {
            let leases = &self.leases;
            self.expiry_timers.retain(|at, id| leases.get(&id).is_some_and(|lease| lease.expiry_timer == Some(at)));
        }
    }

    /// Undoes the items from `first` on, which will certainly not be applied. Returns the leases that they would have changed. Such a lease
    /// may have been ending, and now remains.
    pub fn truncate(&mut self, first: u64) -> Vec<i64> {
        let mut live = Vec::new();
        while self.in_flight.back().is_some_and(|change| change.seq >= first) {
            let Some(InFlightLeaseChange { id, before, .. }) = self.in_flight.pop_back() else { break };
            let Some(before) = before else {
                self.remove(id);
                continue;
            };
            if let Some(lease) = self.leases.get_mut(&id) {
                self.bytes = self.bytes + memory_bytes(&before) - memory_bytes(&lease.row);
                (lease.row, lease.removed) = (before, false);
                self.expiring -= usize::from(std::mem::take(&mut lease.due));
            }
            live.push(id);
        }
        live.iter().for_each(|id| self.set_timers(*id));
        live
    }

    /// Renews the lease `id` at `now`. Until its grant is applied, no client knows of the lease, so it counts as missing.
    pub fn renew(&mut self, id: i64, now: u64) -> RenewOutcome {
        if self.leases.get(&id).is_some_and(|lease| self.predates_loss(lease)) {
            return RenewOutcome::Gone;
        }
        let confirmed = self.confirmed(now);
        let Some(lease) = self.leases.get_mut(&id).filter(|lease| !lease.new) else { return RenewOutcome::Gone };
        sabotage!(
            L3,
            if lease.is_ending() || lease.deadline <= now {
                return RenewOutcome::Alive(lease.row.ttl);
            }
        );
        if lease.is_ending() || lease.deadline <= confirmed {
            return RenewOutcome::Wait;
        }
        // Also if the answer has to wait for the log: the client has asked in time, so the lease must not end meanwhile.
        (lease.deadline, lease.was_refunded) = (end(now, lease.row.ttl), false);
        // If this leader fails before the item is applied, the next one finds the stored time.
        lease.cleared = lease.cleared && self.in_flight.iter().any(|change| change.id == id);
        if lease.cleared || lease.row.remaining != 0 {
            RenewOutcome::ClearCheckpoint
        } else {
            RenewOutcome::Alive(lease.row.ttl)
        }
    }

    /// Returns the leases that have expired at `now`, as many as may be revoked at once, and marks them as due.
    pub fn take_due(&mut self, now: u64) -> Vec<i64> {
        let (mut due, now) = (Vec::new(), self.confirmed(now));
        while self.expiring < EXPIRING_MAX {
            let Some((at, id)) = self.expiry_timers.take(now) else { break };
            let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.expiry_timer == Some(at)) else { continue };
            lease.expiry_timer = None;
            if lease.deadline <= now && !lease.is_ending() {
                lease.due = true;
                self.expiring += 1;
                due.push(id);
            }
            self.set_timers(id);
        }
        due
    }

    /// Postpones the lease `id`, which is due but cannot be revoked at `now`. The pause is as long as the lease has been overdue, so it
    /// doubles each time.
    pub fn postpone(&mut self, id: i64, now: u64) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        self.expiring -= usize::from(std::mem::take(&mut lease.due));
        let pause = now.saturating_sub(lease.deadline).clamp(POSTPONE_MS_MIN, POSTPONE_MS_MAX);
        self.expiry_timers.set(id, now.saturating_add(pause), &mut lease.expiry_timer);
        self.set_timers(id);
    }

    /// Whether [`Self::take_due`] has left expired leases behind, because enough revocations were in progress.
    pub fn has_due(&self, now: u64) -> bool {
        self.expiry_timers.is_due(self.confirmed(now))
    }

    /// The leases whose remaining time should be stored at `now`, because more than [`checkpoint_ms`] have passed since it was last stored,
    /// or since the lease was renewed.
    pub fn checkpoints(&mut self, now: u64) -> Vec<i64> {
        let mut rests = Vec::new();
        while rests.len() < CHECKPOINTS_MAX && !self.has_outage(now) {
            let Some((at, id)) = self.checkpoint_timers.take(now) else { break };
            let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.checkpoint_timer == Some(at)) else {
                continue;
            };
            lease.checkpoint_timer = None;
            if lease.ttl_to_checkpoint(now, checkpoint_ms()).is_some() {
                rests.push(id);
                self.checkpoint_timers.set(id, now + checkpoint_ms(), &mut lease.checkpoint_timer);
            }
            self.set_timers(id);
        }
        rests
    }

    /// The leases that have used a third of their TTL at `now`, each with its remaining seconds. Most clients would have renewed them by
    /// then. If there are very many leases, only some are checked.
    pub fn unrenewed(&self, now: u64) -> Vec<(i64, i64)> {
        let rest = |(id, lease): (i64, &TrackedLease)| {
            lease.ttl_to_checkpoint(now, end(0, lease.stored_ttl()) / 3).map(|rest| (id, rest))
        };
        let checks_max = if self.has_outage(now) { 0 } else { UNRENEWED_CHECKS_MAX };
        self.iter().take(checks_max).filter_map(rest).take(UNRENEWED_MAX).collect()
    }

    /// Removes the leases that are not `inside` a region that was split. Nothing is in flight then. Returns their ids.
    pub fn remove_outside(&mut self, inside: impl Fn(i64) -> bool) -> Vec<i64> {
        let mut gone: Vec<i64> = self.leases.keys().copied().filter(|id| !inside(*id)).collect();
        gone.sort_unstable();
        for id in &gone {
            let was_retrying = self.remove(*id).is_some_and(|lease| lease.tries == RevokeAttempt::Retrying);
            self.retries -= usize::from(was_retrying);
        }
        // The other half is loaded into a table of its own.
        self.leases.shrink_to_fit();
        gone
    }

    fn remove(&mut self, id: i64) -> Option<TrackedLease> {
        let lease = self.leases.remove(&id)?;
        self.expiring -= usize::from(lease.due);
        self.bytes -= memory_bytes(&lease.row);
        Some(lease)
    }

    /// Sets the missing timers of the lease `id`, unless it is ending.
    fn set_timers(&mut self, id: i64) {
        let Some(lease) = self.leases.get_mut(&id).filter(|lease| !lease.new && !lease.is_ending()) else { return };
        self.expiry_timers.set(id, lease.deadline, &mut lease.expiry_timer);
        if end(0, lease.row.ttl) > checkpoint_ms() {
            self.checkpoint_timers.set(id, lease.since().saturating_add(checkpoint_ms()), &mut lease.checkpoint_timer);
        }
    }
}
