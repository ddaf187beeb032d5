//! What the state of the cluster means for leases: an outage does not count against them (rule L6), and a loss of writes ends them (rule
//! L7).
//!
//! A leader cannot see that keep-alives fail on their way to it. So its store *confirms* at each tick that the cluster serves clients, and
//! a lease expires only after a confirmation that is later than its deadline. A gap between two confirmations is an outage.

use std::time::Duration;

use braid_proto::election_timing;
use braid_proto::pb::LeaseRow;
use braid_world::sabotage;

use super::LeaseTable;
use crate::pipeline::leases::lease::{TrackedLease, end};

/// The time between two confirmations while the cluster serves clients, in milliseconds.
pub const CONFIRM_INTERVAL_MS: u64 = 500;
/// The `granted_at` of a lease that a restore has created as ended. It is below every [`LeaseClock::ended_below`].
pub const BEFORE_ANY_LOSS: i64 = -1;

/// What a store knows about the cluster, as far as leases depend on it. The default stands for a cluster that always serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseClock {
    /// When the cluster was last confirmed to serve clients, in milliseconds of the leader's clock. Volatile, and never decreases.
    pub confirmed: u64,
    /// Leases that were granted below this revision have ended. Never decreases. `None`: the store has not heard it, or the cluster version
    /// does not allow revisions in lease records (`Gate::Since0_8`).
    pub ended_below: Option<i64>,
}

impl Default for LeaseClock {
    fn default() -> Self {
        Self { confirmed: u64::MAX, ended_below: None }
    }
}

/// A longer time without a confirmation, in milliseconds, is an outage.
fn gap_max_ms() -> u64 {
    election_timing::plus_round_trips(Duration::from_millis(2 * CONFIRM_INTERVAL_MS)).as_millis() as u64
}

impl LeaseTable {
    /// Takes the store's clock at `now`. After an outage or a loss, this makes one pass over the leases. Their timers then fire too early,
    /// and are set again.
    pub fn set_clock(&mut self, clock: LeaseClock, now: u64) {
        sabotage!(L6, let clock = LeaseClock { confirmed: u64::MAX, ..clock });
        let before = std::mem::replace(&mut self.clock, clock);
        if clock.confirmed > before.confirmed && clock.confirmed - before.confirmed > gap_max_ms() {
            let living = self.leases.values_mut().filter(|lease| lease.deadline > before.confirmed);
            living.for_each(|lease| refund(lease, clock.confirmed - before.confirmed, now));
        }
        // A new leader has given every lease its time already.
        if let Some((old, new)) = before.ended_below.zip(clock.ended_below).filter(|(old, new)| old < new) {
            for lease in
                self.leases.values_mut().filter(|lease| lease.granted_at.is_some_and(|at| (old..new).contains(&at)))
            {
                lease.deadline = lease.deadline.max(end(now, lease.row.ttl));
            }
        }
    }

    /// Whether `lease` is from before a loss of writes, so that it cannot be renewed.
    pub fn predates_loss(&self, lease: &TrackedLease) -> bool {
        sabotage!(L7, return false);
        lease.granted_at.is_some_and(|at| at < self.clock.ended_below.unwrap_or(0))
    }

    /// Writes the revision of the lease's grant into `row`, which is being proposed with the bound `bound`. The first row of a lease is its
    /// grant. The revision that the store has heard would not do, because it may be from before a loss.
    pub fn stamp(&mut self, row: &mut LeaseRow, bound: i64) {
        if let Some((lease, record)) = self.leases.get_mut(&row.id).zip(row.lease.as_mut()) {
            record.granted_at = *lease.granted_at.get_or_insert(self.clock.ended_below.map_or(0, |_| bound));
        }
    }

    /// The time up to which leases may expire at `now`.
    pub(super) fn confirmed(&self, now: u64) -> u64 {
        now.min(self.clock.confirmed)
    }

    /// Whether an outage lasts at `now`. The remaining times of leases are not known before its end.
    pub(super) fn has_outage(&self, now: u64) -> bool {
        now.saturating_sub(self.clock.confirmed) > gap_max_ms()
    }
}

/// Gives `lease` back an outage of `gap` milliseconds, up to its full TTL. The first outage after a renewal counts twice, because the
/// longer a client has failed, the longer it pauses before it reconnects. Each later one uses up an interval, so that the lease of a dead
/// client ends however frequent outages are.
fn refund(lease: &mut TrackedLease, gap: u64, now: u64) {
    let is_repeated = std::mem::replace(&mut lease.was_refunded, true);
    let refunded = lease.deadline.saturating_add(if is_repeated { gap - CONFIRM_INTERVAL_MS } else { 2 * gap });
    lease.deadline = lease.deadline.max(refunded.min(end(now, lease.row.ttl)));
}
