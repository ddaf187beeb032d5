//! The leases whose records belong to a region, as its leader knows them: their replicated records, and when they end, which only the
//! leader knows (`docs/decisions/0006-leases.md`).
//!
//! The table contains the records as they will be when everything in flight is applied. If items are cancelled, the records are restored
//! from the list of changes in flight. Everything else about a lease exists only once. So a lease that is being removed stays in the table
//! until that is applied, and meanwhile its state remains up to date. A lease's time begins when its grant is applied.
//!
//! ```text
//!   granted ──deadline──► due ──┬─ all keys here: one entry ────────────────────────► gone
//!      ▲ │                      └─► revoking ── keys deleted in all regions ── remove ─► gone
//!      └─┴ keep-alive
//! ```
//!
//! If the keys of a lease cannot be deleted, because a region that has some does not respond, the lease makes room for others that are
//! ending, and is tried again from time to time.
//!
//! Every lease that is not ending has an alarm at its deadline or earlier. So a keep-alive only costs a lookup in the map, and an alarm
//! that comes too early is set again. Alarms of leases that are ending are dropped, and set again if the end is cancelled.

use std::collections::{HashMap, VecDeque};

use braid_proto::election_timing;
use braid_proto::pb::{LeaseRange, LeaseRow, StoredLease};
use braid_world::{sabotage, world};

use super::lease::{Became, Keep, Lease, Tries, end};
use alarms::Alarms;

mod alarms;
mod retries;
#[cfg(test)]
mod tests;

/// The maximum number of expired leases that are being revoked at once. Others follow when these are gone, so that many expiries at once do
/// not block other writes.
pub const EXPIRING_MAX: usize = 128;
/// The minimum number of milliseconds until a lease whose keys could not be read is due again.
const PUT_OFF_MS_MIN: u64 = 1_000;
/// The maximum.
const PUT_OFF_MS_MAX: u64 = 60_000;
/// The number of alarms that are always kept, even if their leases are gone.
const ALARMS_MIN: usize = 1_024;
/// How many remaining times are stored at one tick.
const CHECKPOINTS_MAX: usize = 256;
/// How many leases are checked before a planned change of leader. That happens under the region's lock, and takes half a millisecond.
const UNRENEWED_CHECKS_MAX: usize = 16_384;
/// How many remaining times are stored then.
const UNRENEWED_MAX: usize = 1_024;

/// A new leader gives every lease this many milliseconds in addition to its own time: one election timeout, as in etcd, because clients
/// could not renew it meanwhile. The former leader may have answered keep-alives that nobody else knows of, for less than that (rule L4).
pub fn extension_ms() -> u64 {
    election_timing::current().timeout().as_millis() as u64
}

/// If a lease has not been renewed for this many milliseconds, its remaining time is stored: five minutes, as in etcd.
pub fn checkpoint_ms() -> u64 {
    // In quarters of a second, so that a small limit is shorter than the leases of a simulation.
    world::limit(5 * 60 * 4) as u64 * 250
}

#[derive(Debug)]
struct InFlight {
    seq: u64,
    id: i64,
    /// Its record before the change.
    before: Option<StoredLease>,
    became: Became,
}

#[derive(Debug, Default)]
pub struct LeaseTable {
    leases: HashMap<i64, Lease>,
    ends: Alarms,
    in_flight: VecDeque<InFlight>,
    /// The number of leases that are due, but not gone.
    expiring: usize,
    /// When to check whether the remaining time of a lease should be stored. Only for long leases.
    rest_checks: Alarms,
    /// When to try again to delete the keys of leases.
    stalled: Alarms,
    /// The number of repeated attempts in progress.
    retries: usize,
}

impl LeaseTable {
    /// Loads the records that are applied when a reign begins at `now`.
    pub fn load(rows: Vec<(i64, StoredLease)>, now: u64) -> Self {
        let mut table = Self::default();
        table.absorb(rows, now);
        table
    }

    /// Adds the applied records of leases that another leader has kept until `now`, as at the start of a term (rule L4). Returns those that
    /// are being revoked, with their ranges.
    pub fn absorb(&mut self, rows: Vec<(i64, StoredLease)>, now: u64) -> Vec<(i64, Vec<LeaseRange>)> {
        let mut revoking = Vec::new();
        for (id, row) in rows {
            let left = if row.remaining > 0 { row.remaining } else { row.ttl };
            let deadline = end(now, left).saturating_add(extension_ms());
            sabotage!(L4, let deadline = now);
            if row.revoking {
                revoking.push((id, row.ranges.clone()));
            }
            let before = self.leases.insert(id, Lease::new(row, deadline));
            debug_assert!(before.is_none(), "lease {id} has two records");
            self.set_alarms(id);
        }
        revoking
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Whether there are none. Then this table costs nothing.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// The lease `id`, even if it is still being granted, but not if it is being removed.
    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id).filter(|lease| !lease.removed)
    }

    /// All leases that [`Self::get`] can return.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.leases.iter().filter(|(_, lease)| !lease.removed).map(|(id, lease)| (*id, lease))
    }

    /// The newest item in flight that changes `id`. Responses about the lease depend on it.
    pub fn rests_on(&self, id: i64) -> Option<u64> {
        // Starts with the newest change, because a lease's last one counts.
        self.in_flight.iter().rev().find(|change| change.id == id).map(|change| change.seq)
    }

    /// Whether questions about `id` have to wait until it is gone or certain to remain.
    pub fn is_ending(&self, id: i64) -> bool {
        self.leases.get(&id).is_some_and(Lease::is_ending)
    }

    /// Item `seq` makes `row` the record of lease `id`; `None` removes it. Returns the row for the log.
    pub fn set(&mut self, seq: u64, id: i64, row: Option<StoredLease>, became: Became) -> LeaseRow {
        let before = match (self.leases.get_mut(&id), row.clone()) {
            (Some(lease), Some(row)) => {
                lease.cleared |= lease.row.remaining != 0 && row.remaining == 0;
                Some(std::mem::replace(&mut lease.row, row))
            }
            (Some(lease), None) => {
                lease.removed = true;
                Some(lease.row.clone())
            }
            (None, Some(row)) => {
                self.leases.insert(id, Lease { new: true, ..Lease::new(row, u64::MAX) });
                None
            }
            (None, None) => None,
        };
        self.in_flight.push_back(InFlight { seq, id, before, became });
        LeaseRow { id, lease: row }
    }

    /// Everything up to `seq` is applied, at `now`. Returns what has happened to which lease, in order.
    pub fn applied(&mut self, seq: u64, now: u64) -> Vec<(i64, Became)> {
        let mut became = Vec::new();
        while self.in_flight.front().is_some_and(|change| change.seq <= seq) {
            let Some(change) = self.in_flight.pop_front() else { break };
            match change.became {
                Became::Granted => {
                    if let Some(lease) = self.leases.get_mut(&change.id) {
                        lease.new = false;
                        lease.deadline = end(now, lease.row.ttl);
                    }
                    self.set_alarms(change.id);
                }
                Became::Gone(_) => {
                    let was_due = self.leases.remove(&change.id).is_some_and(|lease| lease.due);
                    self.expiring -= usize::from(was_due);
                }
                Became::Changed | Became::Revoking => {}
            }
            became.push((change.id, change.became));
        }
        self.drop_alarms();
        became
    }

    /// Drops the alarms of leases that are gone, once there are more of these than of others. Otherwise they would remain until the leases
    /// would have ended, which may take years.
    fn drop_alarms(&mut self) {
        if self.ends.len() > ALARMS_MIN + 2 * self.leases.len() {
            let leases = &self.leases;
            self.ends.retain(|at, id| leases.get(&id).is_some_and(|lease| lease.end_alarm == Some(at)));
        }
    }

    /// Items from `first` on will certainly not happen. Returns the leases that they would have changed. If one was ending, it may not end
    /// after all.
    pub fn truncate(&mut self, first: u64) -> Vec<i64> {
        let mut live = Vec::new();
        while self.in_flight.back().is_some_and(|change| change.seq >= first) {
            let Some(InFlight { id, before, .. }) = self.in_flight.pop_back() else { break };
            let Some(before) = before else {
                self.leases.remove(&id);
                continue;
            };
            if let Some(lease) = self.leases.get_mut(&id) {
                (lease.row, lease.removed) = (before, false);
                self.expiring -= usize::from(std::mem::take(&mut lease.due));
            }
            live.push(id);
        }
        live.iter().for_each(|id| self.set_alarms(*id));
        live
    }

    /// Renews `id` at `now`. While its grant is not applied, nobody has been told of the lease, so it counts as missing.
    pub fn keep(&mut self, id: i64, now: u64) -> Keep {
        let Some(lease) = self.leases.get_mut(&id).filter(|lease| !lease.new) else { return Keep::Gone };
        if lease.is_ending() || lease.deadline <= now {
            sabotage!(L3, return Keep::Alive(lease.row.ttl));
            return Keep::Wait;
        }
        // Also if the answer has to wait for the log: the client has asked in time, so the lease must not end meanwhile.
        lease.deadline = end(now, lease.row.ttl);
        // If this leader fails before the item is applied, the next one finds the stored time.
        lease.cleared = lease.cleared && self.in_flight.iter().any(|change| change.id == id);
        if lease.cleared || lease.row.remaining != 0 { Keep::Clear } else { Keep::Alive(lease.row.ttl) }
    }

    /// Leases whose time is over at `now`, as many as may be revoked at once. They are due from now on.
    pub fn take_due(&mut self, now: u64) -> Vec<i64> {
        let mut due = Vec::new();
        while self.expiring < EXPIRING_MAX {
            let Some((at, id)) = self.ends.take(now) else { break };
            let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.end_alarm == Some(at)) else { continue };
            lease.end_alarm = None;
            if lease.deadline <= now && !lease.is_ending() {
                lease.due = true;
                self.expiring += 1;
                due.push(id);
            }
            self.set_alarms(id);
        }
        due
    }

    /// Lease `id` is due, but cannot be revoked at `now`. It is due again after a pause, which is as long as its time has been over, so it
    /// doubles each time.
    pub fn put_off(&mut self, id: i64, now: u64) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        self.expiring -= usize::from(std::mem::take(&mut lease.due));
        let pause = now.saturating_sub(lease.deadline).clamp(PUT_OFF_MS_MIN, PUT_OFF_MS_MAX);
        self.ends.set(id, now.saturating_add(pause), &mut lease.end_alarm);
        self.set_alarms(id);
    }

    /// Whether [`Self::take_due`] has left some behind because enough were in progress.
    pub fn has_due(&self, now: u64) -> bool {
        self.ends.is_due(now)
    }

    /// Leases whose remaining time should be stored at `now`: they have lost more than [`checkpoint_ms`] since it was stored last, or since
    /// they were renewed.
    pub fn checkpoints(&mut self, now: u64) -> Vec<i64> {
        let mut rests = Vec::new();
        while rests.len() < CHECKPOINTS_MAX {
            let Some((at, id)) = self.rest_checks.take(now) else { break };
            let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.rest_alarm == Some(at)) else { continue };
            lease.rest_alarm = None;
            if lease.rest(now, checkpoint_ms()).is_some() {
                rests.push(id);
                self.rest_checks.set(id, now + checkpoint_ms(), &mut lease.rest_alarm);
            }
            self.set_alarms(id);
        }
        rests
    }

    /// Leases that have lost a third of their time at `now`, after which most clients renew them, and the seconds that are left. If there
    /// are very many, only some are checked.
    pub fn unrenewed(&self, now: u64) -> Vec<(i64, i64)> {
        let rest = |(id, lease): (i64, &Lease)| lease.rest(now, end(0, lease.known()) / 3).map(|rest| (id, rest));
        self.iter().take(UNRENEWED_CHECKS_MAX).filter_map(rest).take(UNRENEWED_MAX).collect()
    }

    /// Removes the leases that are not `inside` a region that was split. Nothing is in flight then. Returns their ids.
    pub fn cut(&mut self, inside: impl Fn(i64) -> bool) -> Vec<i64> {
        let mut gone: Vec<i64> = self.leases.keys().copied().filter(|id| !inside(*id)).collect();
        gone.sort_unstable();
        for id in &gone {
            if let Some(lease) = self.leases.remove(id) {
                self.expiring -= usize::from(lease.due);
                self.retries -= usize::from(lease.tries == Tries::Again);
            }
        }
        gone
    }

    /// Sets the alarms of `id` that are missing, unless it is ending.
    fn set_alarms(&mut self, id: i64) {
        let Some(lease) = self.leases.get_mut(&id).filter(|lease| !lease.new && !lease.is_ending()) else { return };
        self.ends.set(id, lease.deadline, &mut lease.end_alarm);
        if end(0, lease.row.ttl) > checkpoint_ms() {
            self.rest_checks.set(id, lease.since().saturating_add(checkpoint_ms()), &mut lease.rest_alarm);
        }
    }
}
