//! The locks of a transaction over several regions: taking them (step 3 of `docs/decisions/transactions.md`), sending the
//! decision (step 5), and releasing them. A proxy uses this module for clients' transactions, and a store for the revocation of a lease.
//!
//! A *part* is what a transaction locks in one region. [`LockAcquisition`] requests the locks of the parts, and [`TxnLocks`] owns them
//! afterwards. While the primary is locked, it gets regular heartbeats. [`LockHints`] remembers which keys are contended.
//!
//! The caller chooses the commit path, evaluates the transaction, and retries it.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::etcd::etcdserverpb::{Compare, TxnResponse, response_op::Response};
use braid_proto::id::RegionId;
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    DecideRequest, DecideResponse, HoldRequest, LastAgent, LockRange, LockRead, LockRequest, LockResponse, LockToken,
    LockedData, OutcomeRequest, RefusalCause, ReleaseRequest, TxnId, TxnShare, outcome_response, region_request,
    region_response,
};
use braid_world::world;
use bytes::Bytes;
use futures::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::RequestContext;
use crate::lost_region;
use crate::regions::{CallError, RegionCall, RegionClient};

mod acquire;
mod conflicts;
mod hints;
#[cfg(test)]
mod tests;
pub use acquire::{LockAcquisition, Primary, wait_until_free};
pub use conflicts::{ConflictTable, LastAgentChoice, WriteIntent};
pub use hints::{KnownLeader, LockHints};

/// The pause between a coordinator's heartbeats: a sixth of the time that the primary waits for one.
const HOLD_INTERVAL: Duration = Duration::from_millis(500);
/// How long a release is retried. After that, the primary aborts the transaction for lack of heartbeats.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// A part of a transaction: the keys that it locks in one region, and what it reads under that lock.
#[derive(Clone, Debug)]
pub struct RegionLockSpec {
    /// The region that has the keys, according to the cached route.
    pub region: RegionId,
    /// The ranges to lock, in key order; at least one.
    pub ranges: Vec<LockRange>,
    /// What to read under the lock; inside the ranges.
    pub reads: Vec<LockRead>,
    /// Whether the transaction may put keys here.
    pub puts: bool,
    /// Leases that the transaction may attach to keys here.
    pub attaches: Vec<i64>,
    /// Compares that must hold, or the transaction changes nothing anywhere; inside the ranges.
    pub compares: Vec<Compare>,
    /// Whether this region, if it is the primary, may respond before its lock is in the log. The data under the locks is then valid only
    /// once [`TxnLocks::decide`] or [`TxnLocks::are_held`] has succeeded.
    pub early: bool,
    /// Whether the lock, and the decision, may wait a moment for a commit group that they share with others.
    pub deferrable: bool,
}

/// A lock that was granted, with the data under it.
#[derive(Debug)]
pub struct GrantedLock {
    /// The first key that the lock covers.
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
    /// These leases must be attached to their regions first.
    Unattached(Vec<UnattachedLeases>),
    /// The transaction must start again. The text is the `reason` label of `braid_proxy_spread_retries_total`.
    Again(&'static str),
    /// The data under a lock exceeds the size of a response.
    TooLarge,
    /// A region has returned an error, or the wrong kind of answer.
    Answer(region_response::Result),
    /// A region could not be asked.
    Failed(Status),
}

/// Why a locked primary has not confirmed a decision.
#[derive(Debug)]
pub enum DecideError {
    /// The primary has aborted the transaction, which will never commit. The locks are released.
    Over,
    /// The transaction changes more than a region accepts, and will never commit. The locks are released.
    TooLarge,
    /// The primary has returned an error, or the wrong kind of answer.
    Answer(region_response::Result),
    /// The primary has not responded. The transaction may have committed.
    Unknown(Status),
}

/// What a last agent has done with a transaction.
#[derive(Debug)]
pub enum LastAgentOutcome {
    /// The transaction has committed. The last agent delivers the shares, which ends the locks.
    Committed(TxnResponse),
    /// The transaction changes nothing. The locks are released.
    Unchanged(TxnResponse),
    /// The last agent has aborted the transaction, which will never commit. The locks are released.
    Aborted,
    /// The transaction is too large for a last agent, and will never commit there. The locks are released.
    TooLarge,
    /// The last agent has returned an error, or the wrong kind of response. The transaction may have committed.
    Error(region_response::Result),
    /// The last agent has not responded. The transaction may have committed.
    Unknown(Status),
}

/// The locks of one attempt at a transaction. Dropping the value releases the locks, unless a decision was sent.
pub struct TxnLocks {
    regions: Arc<RegionClient>,
    txn: TxnId,
    primary: Bytes,
    /// Whether the primary is a last agent, and so is not locked (rule M10).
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
        /// Transactions that held the keys before and have been decided, but may still hold other locks.
        happened: Vec<TxnId>,
        /// See [`LockResponse::contended`].
        contended: Vec<u32>,
        /// See [`LockResponse::waited`].
        waited: bool,
    },
    /// Another request is in the way: see [`LockResponse::contended`].
    Conflict(Vec<u32>),
    /// A compare fails, so the transaction would change nothing. See [`LockRequest::returns_failed_txn`] for the response.
    Fails(Option<TxnResponse>),
    /// These leases are not attached to the region.
    Unattached(Vec<i64>),
}

/// How to request a lock.
#[derive(Clone, Copy)]
enum LockWaitPolicy<'a> {
    /// Wait for any lock that is in the way.
    Wait,
    /// Wait only for the locks of these transactions.
    Try {
        /// Transactions that have been decided.
        happened: &'a [TxnId],
        /// For the primary, if the other locks are requested at the same time: the newest known lock of the primary's leader. Only a leader
        /// of that lock's term may grant the request.
        required_leader: Option<LockToken>,
    },
}

impl TxnLocks {
    /// Locks all `parts`, which are in key order; at least one.
    pub async fn take(
        regions: &Arc<RegionClient>,
        hints: &LockHints,
        parts: &[RegionLockSpec],
        call: RequestContext,
    ) -> Result<(Self, Vec<GrantedLock>), AcquireLocksError> {
        LockAcquisition::new(regions, hints, parts, Primary::Lowest, call).lock_in_key_order().await
    }

    fn new(regions: &Arc<RegionClient>, primary: &RegionLockSpec) -> Self {
        Self {
            regions: Arc::clone(regions),
            txn: TxnId { high: world::random_u64(), low: world::random_u64() },
            primary: primary.key().clone(),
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

    /// Whether the primary has not aborted the transaction, so that nothing under the locks has changed since they were granted. The
    /// primary aborts if it gets no heartbeat for some seconds, for example because this process was frozen. No local clock can rule that out.
    ///
    /// # Errors
    /// The primary does not answer.
    pub async fn are_held(&self, call: RequestContext) -> Result<bool, Status> {
        let op = region_request::Op::Outcome(OutcomeRequest { txn: Some(self.txn), ..OutcomeRequest::default() });
        let region_call = RegionCall { anchor: &self.primary, within: |_: &_| true, op: &op };
        match self.regions.call(region_call, call).await {
            Ok(region_response::Result::Outcome(answer)) => Ok(answer.outcome() == outcome_response::Outcome::Later),
            Err(CallError::Failed(status)) => Err(status),
            Ok(_) | Err(CallError::Spread | CallError::TooLarge) => Ok(false),
        }
    }

    /// Sends the decision to the primary, and returns the transaction's revision. There is a share for each lock, in key order.
    ///
    /// If there is no response, or the future is dropped, the transaction may have committed, and its shares need their locks. So only the
    /// primary's lock is released, which has no effect after a decision. Otherwise the keys would stay locked until the primary has missed
    /// its heartbeats.
    pub async fn decide(mut self, mut shares: Vec<TxnShare>, call: RequestContext) -> Result<i64, DecideError> {
        if let Some(own) = shares.iter().position(|share| share.key == self.primary) {
            shares[..=own].rotate_right(1);
        }
        let asked = std::mem::take(&mut self.requested_keys);
        self.in_doubt = shares.first().and_then(|own| own.token);
        let op = region_request::Op::Decide(DecideRequest { txn: Some(self.txn), shares, last_agent: None });
        let region_call = RegionCall { anchor: &self.primary, within: |_: &_| true, op: &op };
        let why = match self.regions.call(region_call, call).await {
            Ok(region_response::Result::Decide(DecideResponse { over: false, revision })) => {
                self.in_doubt = None;
                return Ok(revision);
            }
            Ok(region_response::Result::Decide(_)) => DecideError::Over,
            Err(CallError::Spread | CallError::TooLarge) => DecideError::TooLarge,
            // The primary has not looked at the decision.
            Ok(region_response::Result::Error(error))
                if RefusalCause::of(&error.clone().into()) == RefusalCause::OutdatedAuth =>
            {
                DecideError::Answer(region_response::Result::Error(error))
            }
            Ok(other) => return Err(DecideError::Answer(other)),
            Err(CallError::Failed(status)) => return Err(DecideError::Unknown(status)),
        };
        (self.requested_keys, self.in_doubt) = (asked, None);
        self.start_release_all().await;
        Err(why)
    }

    /// Sends the transaction to its last agent, whose part is `own`. The last agent evaluates and decides it (rule M10).
    ///
    /// # Errors
    /// The last agent has certainly not received the transaction. The locks are released.
    pub async fn decide_at_last_agent(
        mut self,
        own: &RegionLockSpec,
        sent: LastAgent,
        call: RequestContext,
    ) -> Result<LastAgentOutcome, AcquireLocksError> {
        // From here on, shares may need the locks, so dropping this future must not release them.
        let asked = std::mem::take(&mut self.requested_keys);
        let shares = vec![TxnShare { key: own.key().clone(), ..TxnShare::default() }];
        let op =
            region_request::Op::Decide(DecideRequest { txn: Some(self.txn), shares, last_agent: Some(Box::new(sent)) });
        let region_call = RegionCall { anchor: own.key(), within: |range: &KeyRange| own.lies_in(range), op: &op };
        let outcome = match self.regions.call(region_call, call).await {
            Ok(region_response::Result::Txn(response)) if has_written(&response) => {
                return Ok(LastAgentOutcome::Committed(response));
            }
            Ok(region_response::Result::Txn(response)) => Ok(LastAgentOutcome::Unchanged(response)),
            Ok(region_response::Result::Decide(_)) => Ok(LastAgentOutcome::Aborted),
            // An error does not prove an abort: there may have been no memory for the response.
            Ok(answer) => {
                tokio::spawn(abort(Arc::clone(&self.regions), self.txn, own.key().clone(), asked));
                return Ok(LastAgentOutcome::Error(answer));
            }
            // A write gets this error only if all its attempts were rejected.
            Err(CallError::Failed(status)) if lost_region::is_lost_region(&status) => {
                Err(AcquireLocksError::Failed(status))
            }
            Err(CallError::Failed(status)) => {
                tokio::spawn(abort(Arc::clone(&self.regions), self.txn, own.key().clone(), asked));
                return Ok(LastAgentOutcome::Unknown(status));
            }
            Err(CallError::TooLarge) => Ok(LastAgentOutcome::TooLarge),
            Err(CallError::Spread) => Err(AcquireLocksError::Again("split")),
        };
        self.requested_keys = asked;
        self.start_release_all().await;
        outcome
    }

    /// Releases all locks, and waits for the regions' responses.
    pub async fn release(mut self, call: RequestContext) {
        release(Arc::clone(&self.regions), self.txn, std::mem::take(&mut self.requested_keys), call).await;
    }

    /// Releases all locks without waiting for the responses. On return the releases have been sent, so later requests arrive after them.
    pub async fn start_release_all(mut self) {
        let (txn, asked) = (self.txn, std::mem::take(&mut self.requested_keys));
        if asked.is_empty() {
            return;
        }
        send(release(
            Arc::clone(&self.regions),
            txn,
            asked,
            RequestContext::internal(plus_round_trips(RELEASE_TIMEOUT)),
        ))
        .await;
    }

    /// Releases only `locks`, without waiting for the responses. The releases are retried until the transaction's deadline, because a
    /// transaction that requests these keys again would wait for its own locks.
    async fn start_release(&self, locks: Vec<GrantedLock>, call: RequestContext) {
        let (regions, txn) = (Arc::clone(&self.regions), self.txn);
        send(async move {
            let messages = locks.iter().map(|lock| release_in_region(&regions, txn, Some(lock.token), &lock.key, call));
            join_all(messages).await;
        })
        .await;
    }

    async fn request_lock(
        &self,
        part: &RegionLockSpec,
        how: LockWaitPolicy<'_>,
        call: RequestContext,
    ) -> Result<LockAttempt, AcquireLocksError> {
        let (decided, leader) = match how {
            LockWaitPolicy::Wait => (Vec::new(), None),
            LockWaitPolicy::Try { happened, required_leader } => (happened.to_vec(), required_leader),
        };
        let (primary_region, primary_term, primary_seq) =
            leader.map_or((0, 0, 0), |leader| (part.region.0, leader.term, leader.seq));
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
            returns_failed_txn: self.returns_failed_txn && matches!(how, LockWaitPolicy::Wait),
            txn_timeout_ms: call.timeouts.step_ms,
            ..LockRequest::default()
        });
        let within = |range: &KeyRange| part.lies_in(range);
        let region_call = RegionCall { anchor: part.key(), within, op: &op };
        let response = self.regions.call(region_call, call).await;
        if matches!(&response, Ok(region_response::Result::Lock(lock)) if lock.conflict || lock.waited) {
            metrics::counter!("braid_proxy_lock_conflicts_total").increment(1);
        }
        match response {
            Ok(region_response::Result::Lock(LockResponse { conflict: true, contended, .. })) => {
                Ok(LockAttempt::Conflict(contended))
            }
            Ok(region_response::Result::Lock(LockResponse { fails: true, .. })) => Ok(LockAttempt::Fails(None)),
            Ok(region_response::Result::Txn(response)) if self.returns_failed_txn => {
                Ok(LockAttempt::Fails(Some(response)))
            }
            Ok(region_response::Result::Lock(LockResponse {
                token: Some(token),
                data,
                decided,
                contended,
                waited,
                ..
            })) => {
                let ranges = part.ranges.iter().map(key_range).collect();
                let lock = GrantedLock { key: part.key().clone(), ranges, token, data };
                Ok(LockAttempt::Taken { lock, happened: decided, contended, waited })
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

    /// Starts to send the primary regular heartbeats, unless they are running or the primary is a last agent, which has no lock to keep.
    fn start_heartbeat(&mut self) {
        if self.has_last_agent || self.heartbeat_task.is_some() {
            return;
        }
        let (regions, txn, primary) = (Arc::clone(&self.regions), self.txn, self.primary.clone());
        self.heartbeat_task = Some(tokio::spawn(async move {
            let op = region_request::Op::Hold(HoldRequest { txn: Some(txn) });
            let mut next = Instant::now() + HOLD_INTERVAL;
            loop {
                // The wait for a distant primary counts as part of the pause.
                sleep_until(next).await;
                next = Instant::now() + HOLD_INTERVAL;
                let region_call = RegionCall { anchor: &primary, within: |_: &_| true, op: &op };
                let answer = regions.call(region_call, RequestContext::internal(plus_round_trips(HOLD_INTERVAL))).await;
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
            let call = RequestContext::internal(plus_round_trips(RELEASE_TIMEOUT));
            tokio::spawn(async move { release_in_region(&regions, txn, Some(token), &primary, call).await });
        }
        if !self.requested_keys.is_empty() {
            let (regions, txn, asked) = (Arc::clone(&self.regions), self.txn, std::mem::take(&mut self.requested_keys));
            tokio::spawn(release(regions, txn, asked, RequestContext::internal(plus_round_trips(RELEASE_TIMEOUT))));
        }
    }
}

impl RegionLockSpec {
    /// The first key locked.
    pub fn key(&self) -> &Bytes {
        &self.ranges[0].start
    }

    /// Whether a region with this range holds all keys of the part.
    pub fn lies_in(&self, range: &KeyRange) -> bool {
        self.ranges.iter().all(|lock| range.contains_range(&key_range(lock)))
    }
}

/// Releases what `txn` has locked, or is about to lock, in the regions of `keys`.
async fn release(regions: Arc<RegionClient>, txn: TxnId, keys: Vec<Bytes>, call: RequestContext) {
    join_all(keys.iter().map(|key| release_in_region(&regions, txn, None, key, call))).await;
}

/// Releases what `txn` has locked in the region of `key`, or only one lock. If the region does not answer, the locks end by themselves.
async fn release_in_region(
    regions: &RegionClient,
    txn: TxnId,
    token: Option<LockToken>,
    key: &Bytes,
    call: RequestContext,
) {
    let op = region_request::Op::Release(ReleaseRequest { txn: Some(txn), token });
    let region_call = RegionCall { anchor: key, within: |_: &_| true, op: &op };
    if let Err(why) = regions.call(region_call, call).await {
        tracing::debug!(?why, "failed to release a transaction's locks in a region");
    }
}

/// Has the last agent abort `txn` unless it has committed, and then releases the locks at `keys`.
async fn abort(regions: Arc<RegionClient>, txn: TxnId, primary: Bytes, keys: Vec<Bytes>) {
    let op = region_request::Op::Outcome(OutcomeRequest { txn: Some(txn), ..OutcomeRequest::default() });
    let (region_call, call) = (
        RegionCall { anchor: &primary, within: |_: &_| true, op: &op },
        RequestContext::internal(plus_round_trips(RELEASE_TIMEOUT)),
    );
    let answer = regions.call(region_call, call).await;
    if matches!(answer, Ok(region_response::Result::Outcome(answer)) if answer.outcome() == outcome_response::Outcome::Over)
    {
        release(regions, txn, keys, call).await;
    }
}

fn has_written(response: &TxnResponse) -> bool {
    response.responses.iter().any(|op| match &op.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(Response::ResponseTxn(nested)) => has_written(nested),
        Some(Response::ResponseRange(_)) | None => false,
    })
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
