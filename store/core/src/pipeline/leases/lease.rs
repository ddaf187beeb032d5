//! One lease, as known to the leader of the region that has its record.

use braid_proto::pb::StoredLease;

#[derive(Clone, Debug)]
pub struct TrackedLease {
    /// Its record, as it will be when everything in flight is applied.
    pub row: StoredLease,
    /// When it ends, in milliseconds of the leader's clock. Meaningless before the grant is applied.
    pub deadline: u64,
    /// Its grant is not applied yet.
    pub new: bool,
    /// Its time is over, and it is being revoked. It cannot be renewed any more.
    pub due: bool,
    /// An item in flight removes it.
    pub removed: bool,
    /// Its stored remaining time was cleared, by an item that may still be in flight.
    pub cleared: bool,
    /// The progress of deleting its keys in other regions.
    pub tries: RevokeAttempt,
    /// The number of milliseconds until the next attempt, if the current one fails.
    pub pause: u64,
    /// The time of its alarm for the next attempt, if that is set.
    pub retry_timer: Option<u64>,
    /// The time of its alarm for the deadline, if that is set.
    pub expiry_timer: Option<u64>,
    /// The time of its alarm for storing the remaining time, if that is set.
    pub checkpoint_timer: Option<u64>,
}

/// The state of a revocation that has to delete keys in other regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RevokeAttempt {
    /// No attempt has failed.
    #[default]
    First,
    /// An attempt has failed, and it waits for the next one.
    BackingOff,
    /// A repeated attempt is in progress.
    Retrying,
}

impl TrackedLease {
    /// A lease that has been granted and ends at `deadline`.
    pub fn new(row: StoredLease, deadline: u64) -> Self {
        Self {
            row,
            deadline,
            new: false,
            due: false,
            removed: false,
            cleared: false,
            tries: RevokeAttempt::First,
            pause: 0,
            retry_timer: None,
            expiry_timer: None,
            checkpoint_timer: None,
        }
    }

    /// Whether requests about it have to wait until it is gone.
    pub fn is_ending(&self) -> bool {
        self.due || self.removed || self.row.revoking
    }

    /// How many seconds the next leader would give it.
    pub fn stored_ttl(&self) -> i64 {
        if self.row.remaining > 0 { self.row.remaining } else { self.row.ttl }
    }

    /// When it had all of the time that is [known](Self::stored_ttl) to others.
    pub fn since(&self) -> u64 {
        self.deadline.saturating_sub(end(0, self.stored_ttl()))
    }

    /// The seconds that are left at `now`, if at least `lost_ms` of the known time have passed. A lease that is due has one, because
    /// its end may wait for a turn that this leader no longer gives.
    pub fn ttl_to_checkpoint(&self, now: u64, lost_ms: u64) -> Option<i64> {
        let is_live = !self.new && !self.removed && !self.row.revoking;
        let rest = || (self.deadline.saturating_sub(now) / 1_000).max(1) as i64;
        (is_live && self.since().saturating_add(lost_ms) <= now).then(rest)
    }

    /// The remaining milliseconds at `now`. Negative if its time is over.
    pub fn left_ms(&self, now: u64) -> i64 {
        self.deadline as i64 - now as i64
    }
}

/// `seconds` after `now`.
pub fn end(now: u64, seconds: i64) -> u64 {
    now.saturating_add((seconds.max(0) as u64).saturating_mul(1_000))
}

/// What has happened to a lease when an item is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseTransition {
    Granted,
    /// Its ranges or its stored remaining time have changed.
    Changed,
    /// It is being revoked, and its keys must be deleted.
    Revoking,
    /// It is gone. Contains the revision at which its last key was deleted, if that is known.
    Gone(Option<i64>),
}

/// The answer to a keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewOutcome {
    /// It starts again, with this many seconds. Only valid while this peer leads, so check that last (rule L4).
    Alive(i64),
    /// There is no such lease.
    Gone,
    /// A remaining time is stored, which must first be cleared through the log.
    ClearCheckpoint,
    /// It is ending. Ask again when it is gone.
    Wait,
}
