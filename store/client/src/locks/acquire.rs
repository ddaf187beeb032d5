//! Follows the steps in the documentation of the parent module, for one transaction.

use std::slice;
use std::sync::Arc;

use braid_proto::etcd::etcdserverpb::Compare;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::key::strip_user;
use braid_proto::pb::TxnId;
use futures::future::join_all;

use super::{
    AcquireLocksError, GrantedLock, LockAttempt, LockHints, LockWaitPolicy, RegionLockSpec, TxnLocks, UnattachedLeases,
};
use crate::deadline::Timeouts;
use crate::regions::RegionClient;

/// Locks that are being taken.
pub struct LockAcquisition<'a> {
    regions: &'a Arc<RegionClient>,
    hints: &'a LockHints,
    parts: &'a [RegionLockSpec],
    timeouts: Timeouts,
    locks: TxnLocks,
    /// The locks of the first parts, without a gap.
    taken: Vec<GrantedLock>,
    /// Transactions that have been decided, but may still hold locks.
    decided_txns: Vec<TxnId>,
}

/// The result of trying all locks that are left.
enum TryLocksOutcome {
    /// Everything is locked.
    All,
    /// A lock is in the way. Nothing beyond it is locked, unless it is the primary's: then everything has to be released.
    Blocked,
}

impl<'a> LockAcquisition<'a> {
    pub fn new(
        regions: &'a Arc<RegionClient>,
        hints: &'a LockHints,
        parts: &'a [RegionLockSpec],
        timeouts: Timeouts,
    ) -> Self {
        let locks = TxnLocks::new(regions, parts);
        Self { regions, hints, parts, timeouts, locks, taken: Vec::new(), decided_txns: hints.recently_decided() }
    }

    pub async fn run(mut self) -> Result<(TxnLocks, Vec<GrantedLock>), AcquireLocksError> {
        let primary = &self.parts[0];
        let parallel = self.hints.parallel_term(primary).filter(|_| self.parts.len() > 1);
        if parallel.is_some() {
            match self.try_rest(parallel).await? {
                TryLocksOutcome::All => return Ok((self.locks, self.taken)),
                TryLocksOutcome::Blocked if !self.taken.is_empty() => {}
                TryLocksOutcome::Blocked => self.restart().await,
            }
        }
        loop {
            self.wait_for_next(parallel).await?;
            if self.taken.len() == self.parts.len() || matches!(self.try_rest(None).await?, TryLocksOutcome::All) {
                return Ok((self.locks, self.taken));
            }
        }
    }

    /// Tries all locks that are left at once. `parallel`: the primary's is one of them, and must be granted in this term.
    async fn try_rest(&mut self, parallel: Option<(u64, u64)>) -> Result<TryLocksOutcome, AcquireLocksError> {
        // One of them may have to wait, and the primary needs signs of life meanwhile.
        self.start_heartbeat();
        let first = self.taken.len();
        let left = &self.parts[first..];
        self.locks.requested_keys.extend(left.iter().map(|part| part.key().clone()));
        let asked = left.iter().enumerate().map(|(at, part)| {
            let how = LockWaitPolicy::Try { happened: &self.decided_txns, parallel: parallel.filter(|_| at == 0) };
            self.locks.request_lock(part, how, self.timeouts)
        });
        let answers: Vec<LockAttempt> = join_all(asked).await.into_iter().collect::<Result<_, _>>()?;
        self.locks.requested_keys.truncate(self.locks.requested_keys.len() - left.len());
        let (mut missing, mut fails, mut conflicts) = (Vec::new(), false, false);
        let mut behind = Vec::new();
        for ((at, part), answer) in (first..).zip(left).zip(answers) {
            match answer {
                LockAttempt::Taken { lock, .. } => {
                    self.locks.requested_keys.push(part.key().clone());
                    match conflicts {
                        true => behind.push(lock),
                        false => self.taken.push(lock),
                    }
                }
                LockAttempt::Conflict(_) => conflicts = true,
                LockAttempt::Fails => fails = true,
                LockAttempt::Unattached(leases) => missing.push(UnattachedLeases { part: at, leases }),
            }
        }
        // Without its leases, a region grants nothing, however often it is asked.
        if !missing.is_empty() {
            return Err(self.release_and_fail(AcquireLocksError::Unattached(missing)).await);
        }
        if fails {
            return Err(self.release_and_fail(AcquireLocksError::Again(FAILS)).await);
        }
        if !conflicts {
            return Ok(TryLocksOutcome::All);
        }
        if self.taken.is_empty() {
            return Ok(TryLocksOutcome::Blocked);
        }
        self.locks.requested_keys.truncate(self.taken.len());
        if !behind.is_empty() {
            self.locks.start_release(behind, self.timeouts).await;
        }
        Ok(TryLocksOutcome::Blocked)
    }

    /// Takes the next lock, and waits for whatever is in the way. `parallel`: the term in which the primary was tried.
    async fn wait_for_next(&mut self, parallel: Option<(u64, u64)>) -> Result<(), AcquireLocksError> {
        let at = self.taken.len();
        let part = &self.parts[at];
        self.locks.requested_keys.push(part.key().clone());
        let answer = self.locks.request_lock(part, LockWaitPolicy::Wait, self.timeouts).await?;
        if let LockAttempt::Taken { lock, happened, .. } = answer {
            if at == 0 {
                // If the leader's term has changed, that was why the first attempt was rejected.
                let refused = parallel.is_some_and(|(term, _)| term == lock.token.term);
                if refused || !happened.is_empty() {
                    self.hints.conflicts.record_lock_conflict(&part.ranges, &[]);
                }
                self.hints.learn(lock.token);
            }
            self.decided_txns.extend(happened);
            self.taken.push(lock);
            self.start_heartbeat();
            return Ok(());
        }
        let why = match answer {
            LockAttempt::Unattached(leases) => {
                AcquireLocksError::Unattached(vec![UnattachedLeases { part: at, leases }])
            }
            LockAttempt::Fails => {
                self.hints.conflicts.record_compares(part, false);
                AcquireLocksError::Again(FAILS)
            }
            // An earlier copy of the request may have arrived after all, and its lock may be in the way.
            LockAttempt::Conflict(_) | LockAttempt::Taken { .. } => {
                let why = self.release_and_fail(AcquireLocksError::Again("conflict")).await;
                if at > 0 {
                    let part = RegionLockSpec { attaches: Vec::new(), ..part.clone() };
                    Box::pin(wait_until_free(self.regions, &part, self.timeouts)).await?;
                }
                return Err(why);
            }
        };
        self.locks.requested_keys.pop();
        Err(self.release_and_fail(why).await)
    }

    /// Releases everything, and starts again under another id.
    async fn restart(&mut self) {
        metrics::counter!("braid_proxy_lock_conflicts_total").increment(1);
        self.taken.clear();
        std::mem::replace(&mut self.locks, TxnLocks::new(self.regions, self.parts)).start_release_all().await;
    }

    /// Releases everything. So whatever the caller does next cannot have to wait for these locks.
    async fn release_and_fail(&mut self, why: AcquireLocksError) -> AcquireLocksError {
        self.taken.clear();
        std::mem::replace(&mut self.locks, TxnLocks::new(self.regions, self.parts)).start_release_all().await;
        why
    }

    /// From now on, the primary gets signs of life.
    fn start_heartbeat(&mut self) {
        if self.locks.heartbeat_task.is_none() {
            self.locks.start_heartbeat();
        }
    }
}

/// Waits for the locks and barriers that are in the way of `part`, without taking a lock. Its request queues like any other, and has a
/// compare that always fails.
pub async fn wait_until_free(
    regions: &Arc<RegionClient>,
    part: &RegionLockSpec,
    timeouts: Timeouts,
) -> Result<(), AcquireLocksError> {
    let never = Compare {
        key: strip_user(part.key()).unwrap_or_default(),
        target: CompareTarget::Version.into(),
        result: CompareResult::Less.into(),
        target_union: Some(TargetUnion::Version(0)),
        ..Compare::default()
    };
    let probe = RegionLockSpec { reads: Vec::new(), compares: vec![never], ..part.clone() };
    let mut locks = TxnLocks::new(regions, slice::from_ref(&probe));
    locks.requested_keys.push(probe.key().clone());
    let response = locks.request_lock(&probe, LockWaitPolicy::Wait, timeouts).await?;
    if !matches!(response, LockAttempt::Taken { .. }) {
        locks.requested_keys.clear();
    }
    locks.start_release_all().await;
    if matches!(response, LockAttempt::Unattached(_)) { Err(AcquireLocksError::Again(UNATTACHED)) } else { Ok(()) }
}

/// Why a transaction must attach its leases again.
pub const UNATTACHED: &str = "unattached";
/// Why a transaction must be evaluated again before it locks anything.
pub const FAILS: &str = "compare";
