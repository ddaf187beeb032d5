//! One lease, as known to the leader of the region that has its record.

use braid_proto::pb::StoredLease;

#[derive(Clone, Debug)]
pub struct TrackedLease {
    /// The lease's record, as it will be when every item in flight is applied. Only its `granted_at` may be missing.
    pub row: StoredLease,
    /// The record's `granted_at`. `None` until the grant has its bound.
    pub granted_at: Option<i64>,
    /// When the lease expires, in milliseconds of the leader's clock. Meaningless before the grant is applied.
    pub deadline: u64,
    /// The lease's grant is not applied yet.
    pub new: bool,
    /// The lease has expired and is being revoked, so it cannot be renewed any more.
    pub due: bool,
    /// An item in flight removes the lease.
    pub removed: bool,
    /// The lease's stored remaining time was cleared, by an item that may still be in flight.
    pub cleared: bool,
    /// The lease has got an outage back since its last renewal.
    pub was_refunded: bool,
    /// The progress of deleting the lease's keys in other regions.
    pub tries: RevokeAttempt,
    /// The pause in milliseconds before the next attempt to revoke the lease, if the current one fails.
    pub pause: u64,
    /// When the lease's timer for the next attempt to revoke it fires, if that timer is set.
    pub retry_timer: Option<u64>,
    /// When the lease's timer for its deadline fires, if that timer is set.
    pub expiry_timer: Option<u64>,
    /// When the lease's timer for storing its remaining time fires, if that timer is set.
    pub checkpoint_timer: Option<u64>,
}

/// The state of a revocation that has to delete keys in other regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RevokeAttempt {
    /// No attempt has failed.
    #[default]
    First,
    /// An attempt has failed, and the revocation waits for the next one.
    BackingOff,
    /// A repeated attempt is in progress.
    Retrying,
}

impl TrackedLease {
    /// A lease that has been granted and ends at `deadline`.
    pub fn new(row: StoredLease, deadline: u64) -> Self {
        Self {
            granted_at: Some(row.granted_at),
            row,
            deadline,
            new: false,
            due: false,
            removed: false,
            cleared: false,
            was_refunded: false,
            tries: RevokeAttempt::First,
            pause: 0,
            retry_timer: None,
            expiry_timer: None,
            checkpoint_timer: None,
        }
    }

    /// Whether requests about the lease have to wait until it is gone.
    pub fn is_ending(&self) -> bool {
        self.due || self.removed || self.row.revoking
    }

    /// The TTL in seconds that the next leader would give the lease, by its record.
    pub fn stored_ttl(&self) -> i64 {
        if self.row.remaining > 0 { self.row.remaining } else { self.row.ttl }
    }

    /// When the lease's [stored TTL](Self::stored_ttl) began to run.
    pub fn since(&self) -> u64 {
        self.deadline.saturating_sub(end(0, self.stored_ttl()))
    }

    /// The seconds that the lease has left at `now`, if at least `lost_ms` of its stored TTL have passed. An expired lease gets one second,
    /// because this leader may step down before it revokes the lease.
    pub fn ttl_to_checkpoint(&self, now: u64, lost_ms: u64) -> Option<i64> {
        let is_live = !self.new && !self.removed && !self.row.revoking;
        let rest = || (self.deadline.saturating_sub(now) / 1_000).max(1) as i64;
        (is_live && self.since().saturating_add(lost_ms) <= now).then(rest)
    }

    /// The lease's remaining milliseconds at `now`. Negative if it has expired.
    pub fn left_ms(&self, now: u64) -> i64 {
        self.deadline as i64 - now as i64
    }
}

/// The time in milliseconds that is `seconds` after `now`.
pub fn end(now: u64, seconds: i64) -> u64 {
    now.saturating_add((seconds.max(0) as u64).saturating_mul(1_000))
}

/// What has happened to a lease when an item is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseTransition {
    Granted,
    /// The lease's ranges have grown, or its stored remaining time has changed.
    Changed,
    /// The lease is being revoked, and its keys must be deleted.
    Revoking,
    /// The lease is gone. Contains the revision at which its last key was deleted, if that is known.
    Gone(Option<i64>),
}

/// The answer to a keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewOutcome {
    /// The lease was renewed for this many seconds. Valid only while this peer leads, so confirm the leadership last (rule L4).
    Alive(i64),
    /// There is no such lease, or it is from before a loss of writes.
    Gone,
    /// The lease has a stored remaining time, which must first be cleared through the log.
    ClearCheckpoint,
    /// The lease is ending. Repeat the keep-alive when the lease is gone.
    Wait,
}
