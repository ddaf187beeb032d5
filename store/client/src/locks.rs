//! Takes the locks of a transaction over several regions, and releases them.
//!
//! 1. Try all locks at once. This does not wait for other transactions, so it cannot be part of a deadlock. The lock with the lowest key,
//!    the primary's, is the transaction's record. It names the term of the leader that must grant it: a request that meets another lock
//!    first may ask that leader for the record, and the answer that there is none is final.
//! 2. If another transaction's lock is in the way, wait for it, in key order. A transaction that waits holds only locks on lower keys, so
//!    transactions cannot wait for each other in a circle. After each wait, try everything that is left at once. The response to the lock
//!    names transactions that held it before and have been decided. They need nothing more, so it is safe to wait for their locks
//!    everywhere at once.
//! 3. While waiting, release the locks that were granted beyond the one in the way. If the primary was not granted at once, release
//!    everything instead, and start again under another id, so that a late release finds nothing.
//! 4. If many transactions want the same keys, step 1 only gets in the way of the one that has the primary. So it is skipped for a while.
//! 5. If a region must learn of a lease first, or says that the transaction would change nothing, release everything and tell the caller,
//!    which deals with that and starts again.
//! 6. A region does not let a transaction with other locks wait for something that may last. Then release everything, wait for that
//!    region's keys alone, and tell the caller to start again.
//!
//! Meanwhile, the primary gets signs of life. The caller finds out what changes under the locks, and ends with [`TxnLocks::decide`].
//!
//! Small transactions try [`LastAgentCommit`] first, which leaves one region unlocked.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::etcd::etcdserverpb::Compare;
use braid_proto::frozen_text;
use braid_proto::id::RegionId;
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    DecideRequest, DecideResponse, HoldRequest, LockRange, LockRead, LockRequest, LockResponse, LockToken, LockedData,
    OutcomeRequest, ReleaseRequest, TxnId, TxnShare, outcome_response, region_request, region_response,
};
use braid_world::world;
use bytes::Bytes;
use futures::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::deadline::Timeouts;
use crate::regions::{CallError, RegionCall, RegionClient};

mod acquire;
mod conflicts;
mod hints;
mod last_agent;
#[cfg(test)]
mod tests;
use acquire::LockAcquisition;
pub use conflicts::{ConflictTable, WriteIntent};
pub use hints::LockHints;
pub use last_agent::{LastAgentCommit, LastAgentOutcome};

/// Pause between signs of life: a sixth of the time that a primary waits for one.
const HOLD_INTERVAL: Duration = Duration::from_millis(500);
/// How long releasing is tried. After that, the locks end by themselves.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// What is locked in one region.
#[derive(Clone, Debug)]
pub struct RegionLockSpec {
    /// The region, as far as is known.
    pub region: RegionId,
    /// The ranges to lock, in key order; at least one.
    pub ranges: Vec<LockRange>,
    /// What to read under the lock; inside the ranges.
    pub reads: Vec<LockRead>,
    /// Whether the transaction may put keys here.
    pub puts: bool,
    /// Leases that it may attach to keys here.
    pub attaches: Vec<i64>,
    /// Compares that must hold, or the transaction changes nothing anywhere; inside the ranges.
    pub compares: Vec<Compare>,
    /// If this is the primary, it may respond before its lock is in the log. What is read under the locks then counts only after
    /// [`TxnLocks::decide`] or [`TxnLocks::are_held`].
    pub early: bool,
    /// Whether the lock, and the decision, may wait a moment for a commit group that they share with others.
    pub deferrable: bool,
}

/// A lock that was granted, with the data under it.
#[derive(Debug)]
pub struct GrantedLock {
    /// Its first key.
    pub key: Bytes,
    pub ranges: Vec<KeyRange>,
    pub token: LockToken,
    pub data: Vec<LockedData>,
}

/// Leases that must be attached to a region before it can be locked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnattachedLeases {
    /// Index of the region among the parts.
    pub part: usize,
    /// The leases to attach to the region of this part.
    pub leases: Vec<i64>,
}

/// Why nothing is locked. Locks that were granted meanwhile are released.
#[derive(Debug)]
pub enum AcquireLocksError {
    /// These leases must be attached first. Everything is already released.
    Unattached(Vec<UnattachedLeases>),
    /// Something has changed meanwhile, and this is what. Start again.
    Again(&'static str),
    /// There is more to read than an answer can hold.
    TooLarge,
    /// A region has returned an error, or the wrong kind of answer.
    Answer(region_response::Result),
    /// A region could not be asked.
    Failed(Status),
}

#[derive(Debug)]
pub enum DecideError {
    /// The primary has aborted the transaction. It never happens, and its locks are released.
    Over,
    /// It changes more than a region accepts. Likewise.
    TooLarge,
    /// The primary has returned an error, or the wrong kind of answer.
    Answer(region_response::Result),
    /// The primary has not answered. The transaction may have happened.
    Unknown(Status),
}

/// The locks of one attempt. Dropping this releases them.
pub struct TxnLocks {
    regions: Arc<RegionClient>,
    txn: TxnId,
    primary: Bytes,
    /// Whether the primary is not locked (rule M10).
    has_last_agent: bool,
    /// See [`LockRequest::returns_failed_txn`].
    returns_failed_txn: bool,
    /// Overrides [`RegionLockSpec::deferrable`].
    is_urgent: bool,
    /// A key in each region where a lock may be held or waited for, and may be released from here.
    requested_keys: Vec<Bytes>,
    /// The primary's lock, while it is unknown whether the primary has got the decision.
    in_doubt: Option<LockToken>,
    heartbeat_task: Option<JoinHandle<()>>,
}

enum LockAttempt {
    Taken {
        lock: GrantedLock,
        /// These transactions have been decided, but may still hold other locks.
        happened: Vec<TxnId>,
        /// See [`LockResponse::contended`].
        contended: Vec<u32>,
    },
    /// Another request is in the way: see [`LockResponse::contended`].
    Conflict(Vec<u32>),
    /// The transaction would change nothing.
    Fails,
    /// These leases are not attached to it.
    Unattached(Vec<i64>),
}

/// How to request a lock.
#[derive(Clone, Copy)]
enum LockWaitPolicy<'a> {
    /// Wait for any lock that is in the way.
    Wait,
    /// Wait only for the locks of these transactions.
    Try {
        /// They have been decided.
        happened: &'a [TxnId],
        /// For the primary, if the other locks are requested at the same time: the term in which it must be granted, and the newest lock of
        /// that leader that was known before.
        parallel: Option<(u64, u64)>,
    },
}

impl TxnLocks {
    /// Locks all `parts`, which are in key order; at least one.
    pub async fn take(
        regions: &Arc<RegionClient>,
        hints: &LockHints,
        parts: &[RegionLockSpec],
        timeouts: Timeouts,
    ) -> Result<(Self, Vec<GrantedLock>), AcquireLocksError> {
        LockAcquisition::new(regions, hints, parts, timeouts).run().await
    }

    fn new(regions: &Arc<RegionClient>, parts: &[RegionLockSpec]) -> Self {
        Self {
            regions: Arc::clone(regions),
            txn: TxnId { high: world::random_u64(), low: world::random_u64() },
            primary: parts[0].key().clone(),
            has_last_agent: false,
            returns_failed_txn: false,
            is_urgent: false,
            requested_keys: Vec::new(),
            in_doubt: None,
            heartbeat_task: None,
        }
    }

    pub fn txn(&self) -> TxnId {
        self.txn
    }

    /// Whether the primary has not aborted the transaction, so that nothing under the locks has changed since they were granted. It does
    /// that if it gets no signs of life for some seconds, for example because this process was frozen. No clock here can rule that out.
    ///
    /// # Errors
    /// The primary does not answer.
    pub async fn are_held(&self, timeouts: Timeouts) -> Result<bool, Status> {
        let op = region_request::Op::Outcome(OutcomeRequest { txn: Some(self.txn), ..OutcomeRequest::default() });
        let region_call = RegionCall { anchor: &self.primary, within: |_: &_| true, op: &op };
        match self.regions.call(region_call, timeouts).await {
            Ok(region_response::Result::Outcome(answer)) => Ok(answer.outcome() == outcome_response::Outcome::Later),
            Err(CallError::Failed(status)) => Err(status),
            Ok(_) | Err(CallError::Spread | CallError::TooLarge) => Ok(false),
        }
    }

    /// Sends the decision to the primary, and returns the transaction's revision. There is a share for each lock, in key order.
    ///
    /// If there is no answer, or the future is dropped, the transaction may have happened, and its shares need their locks. So only the
    /// primary's lock is released, which has no effect after a decision. Otherwise the keys would stay locked until the primary has missed
    /// its signs of life.
    pub async fn decide(mut self, mut shares: Vec<TxnShare>, timeouts: Timeouts) -> Result<i64, DecideError> {
        if let Some(own) = shares.iter().position(|share| share.key == self.primary) {
            shares[..=own].rotate_right(1);
        }
        let asked = std::mem::take(&mut self.requested_keys);
        self.in_doubt = shares.first().and_then(|own| own.token);
        let op = region_request::Op::Decide(DecideRequest { txn: Some(self.txn), shares, last_agent: None });
        let region_call = RegionCall { anchor: &self.primary, within: |_: &_| true, op: &op };
        let why = match self.regions.call(region_call, timeouts).await {
            Ok(region_response::Result::Decide(DecideResponse { over: false, revision })) => {
                self.in_doubt = None;
                return Ok(revision);
            }
            Ok(region_response::Result::Decide(_)) => DecideError::Over,
            Err(CallError::Spread | CallError::TooLarge) => DecideError::TooLarge,
            // The primary has not looked at the decision.
            Ok(region_response::Result::Error(error)) if error.message == frozen_text::OUTDATED_AUTH => {
                DecideError::Answer(region_response::Result::Error(error))
            }
            Ok(other) => return Err(DecideError::Answer(other)),
            Err(CallError::Failed(status)) => return Err(DecideError::Unknown(status)),
        };
        (self.requested_keys, self.in_doubt) = (asked, None);
        self.start_release_all().await;
        Err(why)
    }

    /// Releases everything, and waits until that is done.
    pub async fn release(mut self, timeouts: Timeouts) {
        release(Arc::clone(&self.regions), self.txn, std::mem::take(&mut self.requested_keys), timeouts).await;
    }

    /// Releases everything. When this returns, the requests to all regions have been sent, so later ones arrive after them. It does not
    /// wait for the answers.
    pub async fn start_release_all(mut self) {
        let (txn, asked) = (self.txn, std::mem::take(&mut self.requested_keys));
        if asked.is_empty() {
            return;
        }
        send(release(Arc::clone(&self.regions), txn, asked, Timeouts::within(plus_round_trips(RELEASE_TIMEOUT)))).await;
    }

    /// Releases only these locks, in the same way. It tries for as long as the transaction may want them again, because it would then wait
    /// for itself.
    async fn start_release(&self, locks: Vec<GrantedLock>, timeouts: Timeouts) {
        let (regions, txn) = (Arc::clone(&self.regions), self.txn);
        send(async move {
            let messages =
                locks.iter().map(|lock| release_in_region(&regions, txn, Some(lock.token), &lock.key, timeouts));
            join_all(messages).await;
        })
        .await;
    }

    async fn request_lock(
        &self,
        part: &RegionLockSpec,
        how: LockWaitPolicy<'_>,
        timeouts: Timeouts,
    ) -> Result<LockAttempt, AcquireLocksError> {
        let (decided, parallel) = match how {
            LockWaitPolicy::Wait => (Vec::new(), None),
            LockWaitPolicy::Try { happened, parallel } => (happened.to_vec(), parallel),
        };
        let (primary_region, (primary_term, primary_seq)) =
            parallel.map_or((0, (0, 0)), |parallel| (part.region.0, parallel));
        let op = region_request::Op::Lock(LockRequest {
            txn: Some(self.txn),
            primary: self.primary.clone(),
            ranges: part.ranges.clone(),
            reads: part.reads.clone(),
            wait: matches!(how, LockWaitPolicy::Wait),
            puts: part.puts,
            primary_region,
            primary_term,
            primary_seq,
            attaches: part.attaches.clone(),
            compares: part.compares.clone(),
            decided,
            early: part.early,
            deferrable: part.deferrable && !self.is_urgent,
            last_agent: self.has_last_agent,
            returns_failed_txn: self.returns_failed_txn,
            ..LockRequest::default()
        });
        let within = |range: &KeyRange| part.lies_in(range);
        let region_call = RegionCall { anchor: part.key(), within, op: &op };
        match self.regions.call(region_call, timeouts).await {
            Ok(region_response::Result::Lock(LockResponse { conflict: true, contended, .. })) => {
                Ok(LockAttempt::Conflict(contended))
            }
            Ok(region_response::Result::Lock(LockResponse { fails: true, .. })) => Ok(LockAttempt::Fails),
            Ok(region_response::Result::Lock(LockResponse {
                token: Some(token), data, decided, contended, ..
            })) => {
                let ranges = part.ranges.iter().map(key_range).collect();
                let lock = GrantedLock { key: part.key().clone(), ranges, token, data };
                Ok(LockAttempt::Taken { lock, happened: decided, contended })
            }
            Ok(region_response::Result::Lock(LockResponse { unattached, .. })) if !unattached.is_empty() => {
                Ok(LockAttempt::Unattached(unattached))
            }
            Ok(other) => Err(AcquireLocksError::Answer(other)),
            // The region was split after its route was looked up.
            Err(CallError::Spread) => Err(AcquireLocksError::Again("split")),
            Err(CallError::TooLarge) => Err(AcquireLocksError::TooLarge),
            Err(CallError::Failed(status)) => Err(AcquireLocksError::Failed(status)),
        }
    }

    /// Sends the primary regular signs of life.
    fn start_heartbeat(&mut self) {
        let (regions, txn, primary) = (Arc::clone(&self.regions), self.txn, self.primary.clone());
        self.heartbeat_task = Some(tokio::spawn(async move {
            let op = region_request::Op::Hold(HoldRequest { txn: Some(txn) });
            let mut next = Instant::now() + HOLD_INTERVAL;
            loop {
                // The wait for a distant primary counts as part of the pause.
                sleep_until(next).await;
                next = Instant::now() + HOLD_INTERVAL;
                let region_call = RegionCall { anchor: &primary, within: |_: &_| true, op: &op };
                let answer = regions.call(region_call, Timeouts::within(plus_round_trips(HOLD_INTERVAL))).await;
                tracing::trace!(?answer, "held a transaction's locks");
            }
        }));
    }
}

impl Drop for TxnLocks {
    fn drop(&mut self) {
        if let Some(holding) = self.heartbeat_task.take() {
            holding.abort();
        }
        if let Some(token) = self.in_doubt {
            let (regions, txn, primary) = (Arc::clone(&self.regions), self.txn, self.primary.clone());
            let timeouts = Timeouts::within(plus_round_trips(RELEASE_TIMEOUT));
            tokio::spawn(async move { release_in_region(&regions, txn, Some(token), &primary, timeouts).await });
        }
        if !self.requested_keys.is_empty() {
            let (regions, txn, asked) = (Arc::clone(&self.regions), self.txn, std::mem::take(&mut self.requested_keys));
            tokio::spawn(release(regions, txn, asked, Timeouts::within(plus_round_trips(RELEASE_TIMEOUT))));
        }
    }
}

impl RegionLockSpec {
    /// The first key locked.
    pub fn key(&self) -> &Bytes {
        &self.ranges[0].start
    }

    /// Whether a region with this range holds all of it.
    fn lies_in(&self, range: &KeyRange) -> bool {
        self.ranges.iter().all(|lock| range.contains_range(&key_range(lock)))
    }
}

/// Releases what `txn` has locked, or is about to lock, in the regions of `keys`.
async fn release(regions: Arc<RegionClient>, txn: TxnId, keys: Vec<Bytes>, timeouts: Timeouts) {
    join_all(keys.iter().map(|key| release_in_region(&regions, txn, None, key, timeouts))).await;
}

/// Releases what `txn` has locked in the region of `key`, or only one lock. If the region does not answer, the locks end by themselves.
async fn release_in_region(
    regions: &RegionClient,
    txn: TxnId,
    token: Option<LockToken>,
    key: &Bytes,
    timeouts: Timeouts,
) {
    let op = region_request::Op::Release(ReleaseRequest { txn: Some(txn), token });
    let region_call = RegionCall { anchor: key, within: |_: &_| true, op: &op };
    if let Err(why) = regions.call(region_call, timeouts).await {
        tracing::debug!(?why, "failed to release a transaction's locks in a region");
    }
}

/// Returns when `requests` have been sent. A task waits for the answers.
async fn send(requests: impl Future<Output = ()> + Send + 'static) {
    let mut requests = Box::pin(requests);
    if futures::poll!(&mut requests).is_pending() {
        tokio::spawn(requests);
    }
}

fn key_range(range: &LockRange) -> KeyRange {
    KeyRange { start: range.start.clone(), end: range.end.clone() }
}
