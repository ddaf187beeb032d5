//! The coordinator's side of last-agent commit (rule M10): locks all regions but one, and has that one evaluate and decide.
//!
//! 1. Choose the last agent by the [conflicts](super::conflicts) of the keys, and learn its leader's term.
//! 2. Try the locks of the other regions at once. After a conflict, release them, and start again by waiting for the one that was in the
//!    way. The transaction holds no lock while it waits, so it delays no other key and cannot be part of a deadlock.
//! 3. Send the last agent the transaction, with the data under the locks.
//! 4. If that aborts it, release the locks, wait until its keys are free, and start again. So a merge or a slow transaction delays the
//!    others only while it lasts. If they locked the hot key instead, their queue would keep itself alive.
//!
//! Compare-and-swaps that race for one key have one winner, so there is nothing to batch. They lock that key's region first, where the
//! losers get their responses without writing anything.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::etcd::etcdserverpb::{TxnRequest, TxnResponse, response_op::Response};
use braid_proto::id::StoreId;
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    DecideRequest, HoldRequest, LastAgent, OutcomeRequest, Participant, TxnId, TxnShare, outcome_response,
    region_request, region_response,
};
use braid_world::batch;
use bytes::Bytes;
use futures::future::{join_all, try_join};
use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

use super::acquire::{FAILS, UNATTACHED, wait_until_free};
use super::conflicts::LastAgentChoice;
use super::hints::KnownLeader;
use super::{
    AcquireLocksError, GrantedLock, LockAttempt, LockHints, LockWaitPolicy, RELEASE_TIMEOUT, RegionLockSpec, TxnLocks,
    release,
};
use crate::deadline::Timeouts;
use crate::lost_region;
use crate::regions::{CallError, RegionCall, RegionClient};

/// After this many attempts, the transaction locks all regions in key order, where it cannot starve. Each attempt but the first begins
/// with a wait.
const ATTEMPTS_MAX: usize = 6;
/// The maximum size of the data under the locks, which is sent on to the last agent.
const LOCKED_BYTES_MAX: usize = 1 << 20;
/// A store that has not responded for this long must do so before it gets a decision.
const RESPONSIVE_FOR: Duration = Duration::from_millis(100);

/// A transaction that reads no history, and whose keys are all in `parts`.
pub struct LastAgentCommit<'a> {
    pub regions: &'a Arc<RegionClient>,
    pub hints: &'a LockHints,
    pub txn: &'a TxnRequest,
    pub parts: &'a [RegionLockSpec],
    /// Whether it compares or deletes a range. Then the reads of the parts list all keys of their ranges.
    pub has_ranges: bool,
    pub timeouts: Timeouts,
}

pub enum LastAgentOutcome {
    /// It has won a race of compare-and-swaps, and locked all regions. The caller evaluates and decides it.
    Locked(Box<(TxnLocks, Vec<GrantedLock>)>),
    Committed(TxnResponse),
    Unchanged(TxnResponse),
    /// An error, or the wrong kind of response.
    Error(region_response::Result),
    /// Nothing has happened, for this reason. The transaction has to lock all regions.
    Declined(&'static str),
    /// The last agent has not responded. The transaction may have committed.
    Unknown(Status),
}

/// How an attempt ends. Unless it is done, it has released its locks.
enum AttemptEnd {
    Done(LastAgentOutcome),
    /// Another request was in the way in the part with this index.
    Conflict(usize),
    /// The last agent has aborted it.
    Aborted,
}

/// The locks of all parts but one in key order, or the index of the first part with a conflict.
type ParticipantLocks = Result<Vec<GrantedLock>, usize>;

impl LastAgentCommit<'_> {
    pub async fn run(&self) -> Result<LastAgentOutcome, AcquireLocksError> {
        let (mut conflict, mut reason) = (None, "contended");
        for _ in 0..ATTEMPTS_MAX {
            let Some(choice) = self.hints.conflicts.choose(self.parts) else {
                return Ok(LastAgentOutcome::Declined("contended"));
            };
            // A last agent compares one commit later than a lock does, so it would lose every race against writes within its region.
            if choice.is_racing {
                return Box::pin(self.lock_race_first(choice.agent)).await;
            }
            let contended = conflict.take().filter(|index| *index != choice.agent).or(choice.contended);
            match self.attempt(LastAgentChoice { contended, ..choice }).await? {
                AttemptEnd::Done(outcome) => return Ok(outcome),
                // The region is frozen for a merge. The caller pauses.
                AttemptEnd::Conflict(index) if contended == Some(index) => {
                    Box::pin(wait_until_free(self.regions, &self.parts[index], self.timeouts)).await?;
                    return Err(AcquireLocksError::Again("conflict"));
                }
                AttemptEnd::Conflict(index) => {
                    tracing::debug!("retrying a transaction whose lock had a conflict");
                    conflict = Some(index);
                    reason = "contended";
                }
                AttemptEnd::Aborted => {
                    reason = "aborted";
                    metrics::counter!("braid_proxy_spread_retries_total", "reason" => reason).increment(1);
                    tracing::debug!("retrying a transaction that its last agent has aborted");
                    let own = &self.parts[choice.agent];
                    Box::pin(wait_until_free(self.regions, own, self.timeouts)).await?;
                    if self.query_leader(own).await?.token.is_some_and(|leader| leader.region_id != own.region.0) {
                        // A merge or a split has given the keys to another region, so the parts are outdated.
                        return Err(AcquireLocksError::Again("split"));
                    }
                }
            }
        }
        Ok(LastAgentOutcome::Declined(reason))
    }

    /// Steps 1 to 3.
    async fn attempt(&self, choice: LastAgentChoice) -> Result<AttemptEnd, AcquireLocksError> {
        let own = &self.parts[choice.agent];
        let mut known = self.hints.leader(own.region);
        if known.asked_at.is_none() {
            known = self.query_leader(own).await?;
        }
        let KnownLeader { token: Some(leader), asked_at: Some(asked_at) } = known else {
            // Only a leader that has named its term may decide (rule M10).
            return Ok(AttemptEnd::Done(LastAgentOutcome::Declined("aborted")));
        };
        let mut locks = TxnLocks::new(self.regions, slice::from_ref(own));
        locks.has_last_agent = true;
        // The hot region batches these anyway, so waiting for others would only add latency.
        locks.is_urgent = choice.is_hot;
        // A decision that goes to a lost region leaves the locks in doubt until that region returns.
        let responds = async {
            if !is_within(RESPONSIVE_FOR, asked_at) && !self.is_responsive(own) {
                self.query_leader(own).await?;
            }
            Ok::<_, AcquireLocksError>(())
        };
        let locked = try_join(self.lock_participants(&mut locks, choice), responds).await;
        let end = match locked {
            Ok((Ok(granted), ())) => match self.participants(choice.agent, granted) {
                Some(participants) => {
                    let sent = LastAgent {
                        txn: Some(self.txn.clone()),
                        leader: Some(leader),
                        ranges: own.ranges.clone(),
                        attaches: own.attaches.clone(),
                        participants,
                        deferrable: own.deferrable && !choice.is_hot,
                    };
                    let outcome = decide(locks, self.hints, own, sent, self.timeouts).await?;
                    outcome.iter().for_each(|outcome| self.record_outcome(choice.agent, outcome));
                    return Ok(outcome.map_or(AttemptEnd::Aborted, AttemptEnd::Done));
                }
                None => Ok(AttemptEnd::Done(LastAgentOutcome::Declined("large"))),
            },
            Ok((Err(index), ())) => Ok(AttemptEnd::Conflict(index)),
            Err(why) => Err(why),
        };
        locks.start_release_all().await;
        end
    }

    /// Step 2: waits for the lock of the contended part, if there is one, and then tries the others.
    async fn lock_participants(
        &self,
        locks: &mut TxnLocks,
        choice: LastAgentChoice,
    ) -> Result<ParticipantLocks, AcquireLocksError> {
        let mut rest: Vec<usize> = (0..self.parts.len()).filter(|index| *index != choice.agent).collect();
        let happened = self.hints.recently_decided();
        let try_once = LockWaitPolicy::Try { happened: &happened, parallel: None };
        let Some(first) = choice.contended else { return self.lock(locks, &rest, try_once).await };
        let position = rest.partition_point(|index| *index < first);
        rest.remove(position);
        let waited = match self.lock(locks, &[first], LockWaitPolicy::Wait).await? {
            Ok(waited) => waited,
            Err(index) => return Ok(Err(index)),
        };
        Ok(self.lock(locks, &rest, try_once).await?.map(|mut granted| {
            granted.splice(position..position, waited);
            granted
        }))
    }

    /// Requests the locks of the parts at `indexes` at once. The caller releases `locks` if this does not return all of them.
    async fn lock(
        &self,
        locks: &mut TxnLocks,
        indexes: &[usize],
        policy: LockWaitPolicy<'_>,
    ) -> Result<ParticipantLocks, AcquireLocksError> {
        let held = locks.requested_keys.len();
        locks.requested_keys.extend(indexes.iter().map(|index| self.parts[*index].key().clone()));
        let requests = indexes.iter().map(|index| locks.request_lock(&self.parts[*index], policy, self.timeouts));
        let responses: Vec<LockAttempt> = join_all(requests).await.into_iter().collect::<Result<_, _>>()?;
        locks.requested_keys.truncate(held);
        let (mut granted, mut conflict, mut failure) = (Vec::with_capacity(indexes.len()), None, None);
        for (&index, response) in indexes.iter().zip(responses) {
            let part = &self.parts[index];
            match response {
                LockAttempt::Taken { lock, contended, .. } => {
                    self.hints.conflicts.record_writers(&part.ranges, &contended);
                    locks.requested_keys.push(part.key().clone());
                    granted.push(lock);
                }
                LockAttempt::Conflict(contended) => {
                    metrics::counter!("braid_proxy_lock_conflicts_total").increment(1);
                    self.hints.conflicts.record_lock_conflict(&part.ranges, &contended);
                    conflict = conflict.or(Some(index));
                }
                LockAttempt::Fails => {
                    self.hints.conflicts.record_compares(part, false);
                    failure = Some(FAILS);
                }
                LockAttempt::Unattached(_) => failure = Some(UNATTACHED),
            }
        }
        match failure {
            Some(reason) => Err(AcquireLocksError::Again(reason)),
            None => Ok(conflict.map_or(Ok(granted), Err)),
        }
    }

    /// What the last agent has to know of the locks of the other parts. `None`: that is too much.
    fn participants(&self, agent: usize, granted: Vec<GrantedLock>) -> Option<Vec<Participant>> {
        let is_complete = granted.iter().flat_map(|lock| &lock.data).all(|data| !data.left);
        let others = self.parts[..agent].iter().chain(&self.parts[agent + 1..]);
        let participants = others.zip(granted).map(|(part, lock)| Participant {
            token: Some(lock.token),
            ranges: part.ranges.clone(),
            attaches: part.attaches.clone(),
            kvs: lock.data.into_iter().flat_map(|data| data.kvs).collect(),
        });
        let participants: Vec<Participant> = participants.collect();
        let fits = is_complete && participants.iter().map(Participant::encoded_len).sum::<usize>() <= LOCKED_BYTES_MAX;
        fits.then_some(participants)
    }

    fn record_outcome(&self, agent: usize, outcome: &LastAgentOutcome) {
        let (LastAgentOutcome::Committed(response) | LastAgentOutcome::Unchanged(response)) = outcome else { return };
        if let Some(store) = leader_store(self.regions, &self.parts[agent]) {
            self.hints.record_response(store);
        }
        // The compares of the other parts have held under their locks.
        for (index, part) in self.parts.iter().enumerate() {
            self.hints.conflicts.record_compares(part, index != agent || response.succeeded);
        }
    }

    /// Waits for the lock of the part at `index`, which becomes the primary. The others are only tried, because they may have lower keys.
    async fn lock_race_first(&self, index: usize) -> Result<LastAgentOutcome, AcquireLocksError> {
        if self.has_ranges {
            // The caller evaluates ranges on counts, not on lists of their keys.
            return Ok(LastAgentOutcome::Declined("swap"));
        }
        let own = &self.parts[index];
        let mut locks = TxnLocks::new(self.regions, slice::from_ref(own));
        locks.requested_keys.push(own.key().clone());
        locks.is_urgent = true;
        locks.returns_failed_txn = self.txn.failure.is_empty();
        let lost = match locks.request_lock(own, LockWaitPolicy::Wait, self.timeouts).await {
            Ok(LockAttempt::Taken { lock, mut happened, .. }) => {
                self.hints.conflicts.record_compares(own, true);
                locks.returns_failed_txn = false;
                locks.start_heartbeat();
                happened.extend(self.hints.recently_decided());
                let try_once = LockWaitPolicy::Try { happened: &happened, parallel: None };
                let others: Vec<usize> = (0..self.parts.len()).filter(|other| *other != index).collect();
                return match self.lock(&mut locks, &others, try_once).await {
                    Ok(Ok(mut granted)) => {
                        granted.insert(index, lock);
                        Ok(LastAgentOutcome::Locked(Box::new((locks, granted))))
                    }
                    failed => {
                        locks.start_release_all().await;
                        failed.map(|_| LastAgentOutcome::Declined("contended"))
                    }
                };
            }
            Err(AcquireLocksError::Answer(region_response::Result::Txn(response))) => {
                Ok(LastAgentOutcome::Unchanged(response))
            }
            Ok(LockAttempt::Fails) => Err(AcquireLocksError::Again(FAILS)),
            Ok(LockAttempt::Conflict(_)) => return Err(AcquireLocksError::Again("conflict")),
            Ok(LockAttempt::Unattached(_)) => return Err(AcquireLocksError::Again(UNATTACHED)),
            Err(why) => return Err(why),
        };
        locks.requested_keys.clear();
        self.hints.conflicts.record_compares(own, false);
        lost
    }

    fn is_responsive(&self, part: &RegionLockSpec) -> bool {
        let responded = leader_store(self.regions, part).and_then(|store| self.hints.last_response(store));
        responded.is_some_and(|at| is_within(RESPONSIVE_FOR, at))
    }

    async fn query_leader(&self, part: &RegionLockSpec) -> Result<KnownLeader, AcquireLocksError> {
        let op = region_request::Op::Hold(HoldRequest::default());
        let region_call = RegionCall { anchor: part.key(), within: |range: &KeyRange| part.lies_in(range), op: &op };
        match Box::pin(self.regions.call(region_call, self.timeouts)).await {
            Ok(region_response::Result::Hold(response)) => {
                Ok(response.leader.map(|token| self.hints.learn_leader(token)).unwrap_or_default())
            }
            Ok(other) => Err(AcquireLocksError::Answer(other)),
            Err(CallError::Spread | CallError::TooLarge) => Err(AcquireLocksError::Again("split")),
            Err(CallError::Failed(status)) => Err(AcquireLocksError::Failed(status)),
        }
    }
}

fn is_within(age: Duration, at: Instant) -> bool {
    batch::now() < at + age
}

fn leader_store(regions: &RegionClient, part: &RegionLockSpec) -> Option<StoreId> {
    regions.router.find_cached(part.key())?.leader()
}

/// Sends the decision. `None`: the last agent has aborted the transaction.
async fn decide(
    mut locks: TxnLocks,
    hints: &LockHints,
    own: &RegionLockSpec,
    sent: LastAgent,
    timeouts: Timeouts,
) -> Result<Option<LastAgentOutcome>, AcquireLocksError> {
    // From here on, shares may need the locks, so dropping this future must not release them.
    let asked = std::mem::take(&mut locks.requested_keys);
    let shares = vec![TxnShare { key: own.key().clone(), ..TxnShare::default() }];
    let op =
        region_request::Op::Decide(DecideRequest { txn: Some(locks.txn), shares, last_agent: Some(Box::new(sent)) });
    let region_call = RegionCall { anchor: own.key(), within: |range: &KeyRange| own.lies_in(range), op: &op };
    let outcome = match locks.regions.call(region_call, timeouts).await {
        Ok(region_response::Result::Txn(response)) if has_written(&response) => {
            hints.decided(locks.txn);
            return Ok(Some(LastAgentOutcome::Committed(response)));
        }
        Ok(region_response::Result::Txn(response)) => Ok(Some(LastAgentOutcome::Unchanged(response))),
        Ok(region_response::Result::Decide(_)) => Ok(None),
        // An error does not prove an abort: there may have been no memory for the response.
        Ok(answer) => {
            tokio::spawn(abort(Arc::clone(&locks.regions), locks.txn, own.key().clone(), asked));
            return Ok(Some(LastAgentOutcome::Error(answer)));
        }
        // A write gets this error only if all its attempts were rejected.
        Err(CallError::Failed(status)) if lost_region::is_lost_region(&status) => {
            Err(AcquireLocksError::Failed(status))
        }
        Err(CallError::Failed(status)) => {
            tokio::spawn(abort(Arc::clone(&locks.regions), locks.txn, own.key().clone(), asked));
            return Ok(Some(LastAgentOutcome::Unknown(status)));
        }
        Err(CallError::TooLarge) => Ok(Some(LastAgentOutcome::Declined("large"))),
        Err(CallError::Spread) => Err(AcquireLocksError::Again("split")),
    };
    locks.requested_keys = asked;
    locks.start_release_all().await;
    outcome
}

/// Has the last agent abort `txn` unless it has committed, and then releases the locks at `keys`.
async fn abort(regions: Arc<RegionClient>, txn: TxnId, primary: Bytes, keys: Vec<Bytes>) {
    let op = region_request::Op::Outcome(OutcomeRequest { txn: Some(txn), ..OutcomeRequest::default() });
    let (region_call, timeouts) = (
        RegionCall { anchor: &primary, within: |_: &_| true, op: &op },
        Timeouts::within(plus_round_trips(RELEASE_TIMEOUT)),
    );
    let answer = regions.call(region_call, timeouts).await;
    if matches!(answer, Ok(region_response::Result::Outcome(answer)) if answer.outcome() == outcome_response::Outcome::Over)
    {
        release(regions, txn, keys, timeouts).await;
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
