//! Requests the locks of one attempt at a transaction (step 3).
//!
//! A lock request either *waits* for the locks in its way, or *tries*: it then gets a conflict at once, unless those locks belong to decided
//! transactions, which end without needing anything else. Every commit path is built from one [round](LockAcquisition::round): wait for at
//! most one lock, and then try all missing ones in parallel.
//!
//! - With a last agent, or in a race of compare-and-swaps, the caller runs one round, and releases everything after a conflict. The
//!   transaction waits only while it holds no lock.
//! - [`LockAcquisition::lock_in_key_order`] repeats rounds. After a conflict it keeps the locks on lower keys, releases those on higher
//!   keys, and waits for the lock in the way. So transactions cannot wait for each other in a cycle.

use std::sync::Arc;

use braid_proto::etcd::etcdserverpb::Compare;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::key::strip_user;
use braid_proto::pb::{LockToken, TxnId, region_response};
use futures::future::join_all;

use super::{
    AcquireLocksError, GrantedLock, LockAttempt, LockHints, LockWaitPolicy, RegionLockSpec, TxnLocks, UnattachedLeases,
};
use crate::RequestContext;
use crate::regions::RegionClient;

/// Which part of a transaction is its primary, and whether that part is locked.
#[derive(Clone, Copy, Debug)]
pub enum Primary {
    /// The part with the lowest keys, which is locked.
    Lowest,
    /// The part at `index`, for whose keys compare-and-swaps race. It is locked, and no request waits to be batched.
    Racing {
        index: usize,
        /// If a compare fails there, the round ends with [`AcquireLocksError::Answer`] and the transaction's response.
        returns_failed_txn: bool,
    },
    /// The part at `index`, which is not locked (rule M10).
    LastAgent {
        index: usize,
        /// The transaction writes a hot key there. That region batches decisions anyway, so no request waits to be batched.
        is_hot: bool,
    },
}

/// The locks of a transaction while they are being taken. Dropping the value releases them.
pub struct LockAcquisition<'a> {
    regions: &'a Arc<RegionClient>,
    hints: &'a LockHints,
    parts: &'a [RegionLockSpec],
    call: RequestContext,
    locks: TxnLocks,
    /// The index of the part that is not locked.
    last_agent: Option<usize>,
    /// The lock of each part, once it is granted.
    granted: Vec<Option<GrantedLock>>,
    /// Transactions that have been decided, but may still hold locks.
    decided_txns: Vec<TxnId>,
}

impl<'a> LockAcquisition<'a> {
    /// Prepares to lock `parts`, which are in key order; at least one. Nothing is sent yet.
    pub fn new(
        regions: &'a Arc<RegionClient>,
        hints: &'a LockHints,
        parts: &'a [RegionLockSpec],
        primary: Primary,
        call: RequestContext,
    ) -> Self {
        let (index, last_agent, is_urgent, returns_failed_txn) = match primary {
            Primary::Lowest => (0, None, false, false),
            Primary::Racing { index, returns_failed_txn } => (index, None, true, returns_failed_txn),
            Primary::LastAgent { index, is_hot } => (index, Some(index), is_hot, false),
        };
        let mut locks = TxnLocks::new(regions, &parts[index]);
        locks.has_last_agent = last_agent.is_some();
        locks.is_urgent = is_urgent;
        locks.returns_failed_txn = returns_failed_txn;
        let granted = parts.iter().map(|_| None).collect();
        Self { regions, hints, parts, call, locks, last_agent, granted, decided_txns: hints.recently_decided() }
    }

    /// Waits for the lock of the part at `wait_for`, and then tries all missing locks in parallel. Returns the index of the first part with
    /// a conflict; `None`: all locks are granted. The awaited part has a conflict only if its region forbids waiting.
    ///
    /// # Errors
    /// Nothing is locked any more.
    pub async fn round(&mut self, wait_for: Option<usize>) -> Result<Option<usize>, AcquireLocksError> {
        if let Some(index) = wait_for
            && self.request(&[index], LockWait::Wait).await?.is_some()
        {
            return Ok(Some(index));
        }
        self.try_missing(None).await
    }

    /// The owner of the locks, and the granted locks in key order.
    pub fn into_locks(self) -> (TxnLocks, Vec<GrantedLock>) {
        (self.locks, self.granted.into_iter().flatten().collect())
    }

    /// Releases all locks without waiting for the responses.
    pub async fn release(self) {
        self.locks.start_release_all().await;
    }

    /// Locks all parts, and waits only in key order.
    ///
    /// Unless the primary is contended, the first round tries its lock together with the others. That request names the term of the leader
    /// that must grant it, because a participant may already have asked that leader for the record, and "no record" is final (rule M3).
    pub(super) async fn lock_in_key_order(mut self) -> Result<(TxnLocks, Vec<GrantedLock>), AcquireLocksError> {
        let (hints, parts) = (self.hints, self.parts);
        let required_leader = hints.leader_for_parallel_locks(&parts[0]).filter(|_| parts.len() > 1);
        let mut conflict = if required_leader.is_some() { self.try_missing(required_leader).await? } else { Some(0) };
        while let Some(index) = conflict {
            self.release_beyond(index).await;
            let known_decided = self.decided_txns.len();
            if self.request(&[index], LockWait::Wait).await?.is_some() {
                // The lock in the way may last, so the transaction must not hold others while it waits.
                self.restart().await;
                if index > 0 {
                    let part = RegionLockSpec { attaches: Vec::new(), ..parts[index].clone() };
                    Box::pin(wait_until_free(self.regions, &part, self.call)).await?;
                }
                return Err(AcquireLocksError::Again("conflict"));
            }
            if let Some(primary) = self.granted[0].as_ref().filter(|_| index == 0) {
                // If the leader's term has changed, that was why the first request was rejected.
                let was_refused = required_leader.is_some_and(|leader| leader.term == primary.token.term);
                if was_refused || self.decided_txns.len() > known_decided {
                    hints.conflicts.record_lock_conflict(&parts[0].ranges, &[]);
                }
                hints.learn(primary.token);
            }
            conflict = self.round(None).await?;
        }
        Ok(self.into_locks())
    }

    /// Tries all missing locks in parallel. See [`LockWaitPolicy::Try`] for `required_leader`.
    async fn try_missing(&mut self, required_leader: Option<LockToken>) -> Result<Option<usize>, AcquireLocksError> {
        // A request may wait for a decided transaction, and the primary needs heartbeats meanwhile.
        self.locks.start_heartbeat();
        let is_missing = |index: &usize| self.granted[*index].is_none() && self.last_agent != Some(*index);
        let missing: Vec<usize> = (0..self.parts.len()).filter(is_missing).collect();
        self.request(&missing, LockWait::Try { required_leader }).await
    }

    /// Requests the locks of the parts at `indexes` in parallel, and returns the first index with a conflict. After an error, all locks are
    /// released, so that the caller's next step cannot wait for them.
    async fn request(&mut self, indexes: &[usize], wait: LockWait) -> Result<Option<usize>, AcquireLocksError> {
        let (parts, held) = (self.parts, self.locks.requested_keys.len());
        self.locks.requested_keys.extend(indexes.iter().map(|index| parts[*index].key().clone()));
        let requests = indexes.iter().map(|&index| {
            let policy = match wait {
                LockWait::Wait => LockWaitPolicy::Wait,
                LockWait::Try { required_leader } => LockWaitPolicy::Try {
                    happened: &self.decided_txns,
                    required_leader: required_leader.filter(|_| index == 0),
                },
            };
            self.locks.request_lock(&parts[index], policy, self.call)
        });
        let responses: Result<Vec<LockAttempt>, _> = join_all(requests).await.into_iter().collect();
        let outcome = match responses {
            Ok(responses) => {
                self.locks.requested_keys.truncate(held);
                self.record(indexes.iter().copied().zip(responses), wait)
            }
            Err(why) => Err(why),
        };
        if outcome.is_err() {
            self.restart().await;
        }
        outcome
    }

    /// Keeps the locks that `responses` grant, and tells the conflict table what the requests have met.
    #[expect(clippy::result_large_err, reason = "the asynchronous caller returns the same error")]
    fn record(
        &mut self,
        responses: impl Iterator<Item = (usize, LockAttempt)>,
        wait: LockWait,
    ) -> Result<Option<usize>, AcquireLocksError> {
        let (parts, conflicts) = (self.parts, &self.hints.conflicts);
        let (mut conflict, mut failure, mut unattached) = (None, None, Vec::new());
        for (index, response) in responses {
            let part = &parts[index];
            match response {
                LockAttempt::Taken { lock, happened, contended, waited } => {
                    conflicts.record_writers(&part.ranges, &contended);
                    if waited && wait == LockWait::Wait {
                        conflicts.record_wait(&part.ranges);
                    }
                    self.decided_txns.extend(happened);
                    self.locks.requested_keys.push(part.key().clone());
                    self.granted[index] = Some(lock);
                }
                LockAttempt::Conflict(contended) => {
                    match wait {
                        // An earlier copy of the request may have arrived after all, and its lock may be the one in the way.
                        LockWait::Wait => self.locks.requested_keys.push(part.key().clone()),
                        // The primary also rejects an outdated term, which is no contention.
                        LockWait::Try { required_leader: Some(_) } if index == 0 => {}
                        LockWait::Try { .. } => conflicts.record_lock_conflict(&part.ranges, &contended),
                    }
                    conflict = conflict.or(Some(index));
                }
                LockAttempt::Fails(response) => {
                    conflicts.record_compares(part, false);
                    failure = Some(response.map_or(AcquireLocksError::Again("compare"), |response| {
                        AcquireLocksError::Answer(region_response::Result::Txn(response))
                    }));
                }
                LockAttempt::Unattached(leases) => unattached.push(UnattachedLeases { part: index, leases }),
            }
        }
        // Without its leases, a region grants nothing, however often it is asked.
        if !unattached.is_empty() {
            return Err(AcquireLocksError::Unattached(unattached));
        }
        failure.map_or(Ok(conflict), Err)
    }

    /// Releases the locks on higher keys than those of the part at `index`, for which the transaction is about to wait.
    async fn release_beyond(&mut self, index: usize) {
        if index == 0 {
            // Requests that have met the other locks may have been told by the primary that this id has no record.
            return self.restart().await;
        }
        let beyond: Vec<GrantedLock> = self.granted[index..].iter_mut().filter_map(Option::take).collect();
        // All lower parts are locked, and were requested in key order.
        self.locks.requested_keys.truncate(index);
        if !beyond.is_empty() {
            self.locks.start_release(beyond, self.call).await;
        }
    }

    /// Releases all locks, and takes a new transaction id, so that a late release cannot end a later lock. The lowest part becomes the
    /// primary.
    async fn restart(&mut self) {
        self.granted.fill_with(|| None);
        std::mem::replace(&mut self.locks, TxnLocks::new(self.regions, &self.parts[0])).start_release_all().await;
    }
}

/// A [`LockWaitPolicy`] without the list of decided transactions, which belongs to the [`LockAcquisition`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum LockWait {
    Wait,
    Try { required_leader: Option<LockToken> },
}

/// Waits for the locks and barriers that are in the way of `part`, without taking a lock. The request queues like any other, and has a
/// compare that always fails.
///
/// # Errors
/// The region does not respond, or the leases of `part` are not attached to it.
pub async fn wait_until_free(
    regions: &Arc<RegionClient>,
    part: &RegionLockSpec,
    call: RequestContext,
) -> Result<(), AcquireLocksError> {
    let never = Compare {
        key: strip_user(part.key()).unwrap_or_default(),
        target: CompareTarget::Version.into(),
        result: CompareResult::Less.into(),
        target_union: Some(TargetUnion::Version(0)),
        ..Compare::default()
    };
    let probe = RegionLockSpec { reads: Vec::new(), compares: vec![never], ..part.clone() };
    let mut locks = TxnLocks::new(regions, &probe);
    locks.requested_keys.push(probe.key().clone());
    let response = locks.request_lock(&probe, LockWaitPolicy::Wait, call).await?;
    if !matches!(response, LockAttempt::Taken { .. }) {
        locks.requested_keys.clear();
    }
    locks.start_release_all().await;
    if matches!(response, LockAttempt::Unattached(_)) { Err(AcquireLocksError::Again("unattached")) } else { Ok(()) }
}
