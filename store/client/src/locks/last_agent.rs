//! The coordinator's side of last-agent commit (rule M10): locks all regions but one, and has that one evaluate and decide.
//!
//! The last agent is the region whose keys have last met another transaction's lock, or else the first one. If keys in two regions are
//! contended, transactions have to take turns, and the caller locks all regions in key order.
//!
//! A contended compare-and-swap has one winner, so there is nothing to batch. It locks the contended region first, where the losers get
//! their responses without writing anything.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::compare::{CompareResult, TargetUnion};
use braid_proto::etcd::etcdserverpb::{Compare, TxnRequest, TxnResponse, response_op::Response};
use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{
    DecideRequest, HoldRequest, LastAgent, LockRange, LockToken, OutcomeRequest, Participant, Share, TxnId,
    outcome_response, region_request, region_response,
};
use braid_world::batch;
use bytes::Bytes;
use dashmap::DashMap;
use futures::future::{join_all, try_join};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

use super::acquire::FAILS;
use super::{
    AcquireLocksError, GrantedLock, LockAttempt, LockHints, LockWaitPolicy, RELEASE_TIMEOUT, RegionLockSpec, TxnLocks,
    release,
};
use crate::deadline::Timeouts;
use crate::lost_region;
use crate::regions::{CallError, RegionCall, RegionClient};

/// Enough to find the contended region, and then its new leader.
const ATTEMPTS_MAX: usize = 3;
/// The maximum size of the data under the locks, which is sent on to the last agent.
const LOCKED_BYTES_MAX: usize = 1 << 20;
/// A key counts as contended for this long after a conflict.
const CONTENDED_FOR: Duration = Duration::from_secs(2);
/// If more keys have had conflicts, all are forgotten. Those that matter soon have another one.
const CONFLICTS_MAX: usize = 4_096;
/// Conflicts of longer keys are remembered by a prefix.
const KEY_BYTES_MAX: usize = 1_024;
/// A store that has not responded for this long must do so before it gets a decision.
const RESPONSIVE_FOR: Duration = Duration::from_millis(100);
/// How long until a region whose leader is older than 0.5.0 is asked again.
const UNSUPPORTED_FOR: Duration = Duration::from_secs(10);

/// What a process remembers to choose last agents. A wrong guess costs an attempt.
#[derive(Debug, Default)]
pub struct LastAgents {
    leaders: DashMap<RegionId, KnownLeader>,
    /// The keys of the last agent that was chosen last.
    previous: Mutex<Vec<LockRange>>,
    /// When each store last responded as a last agent.
    responses: DashMap<StoreId, Instant>,
    /// When a lock request with this key last met another lock.
    conflicts: DashMap<Box<[u8]>, Instant>,
}

#[derive(Clone, Copy, Debug)]
struct KnownLeader {
    /// `None`: it cannot be a last agent.
    token: Option<LockToken>,
    heard_at: Instant,
}

impl KnownLeader {
    fn is_newer_than(&self, age: Duration) -> bool {
        batch::now() < self.heard_at + age
    }
}

pub enum LastAgentOutcome {
    /// It has won a contended compare-and-swap, and locked all regions. The caller evaluates and decides it.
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

impl LastAgents {
    /// Runs `txn`, which names only single keys, all of them in `parts`.
    pub async fn commit(
        &self,
        regions: &Arc<RegionClient>,
        terms: &LockHints,
        (txn, parts): (&TxnRequest, &[RegionLockSpec]),
        timeouts: Timeouts,
    ) -> Result<LastAgentOutcome, AcquireLocksError> {
        let mut rejected_by = None;
        for _ in 0..ATTEMPTS_MAX {
            let Some(index) = self.choose(parts) else { break };
            let own = &parts[index];
            // A last agent compares one commit later than a lock does, so it would lose every race against writes within its region.
            if self.is_contended_swap(&own.ranges, &own.compares) {
                return Box::pin(self.lock_contended_first(regions, terms, (txn, parts), index, timeouts)).await;
            }
            let known = self.leaders.get(&own.region).map(|known| *known);
            let known = match known.filter(|known| known.token.is_some() || known.is_newer_than(UNSUPPORTED_FOR)) {
                Some(known) => known,
                None => self.query_leader(regions, own, timeouts).await?,
            };
            let Some(leader) = known.token else { return Ok(LastAgentOutcome::Declined("old_leader")) };
            if rejected_by == Some((leader.region_id, leader.term)) {
                return Ok(LastAgentOutcome::Declined("aborted"));
            }
            let mut locks = TxnLocks::new(regions, &parts[index..]);
            locks.has_last_agent = true;
            // The hot region batches these anyway, so waiting for others would only add latency.
            locks.is_urgent = own.deferrable && self.repeats_a_write(own);
            let others = without(parts, index);
            // A decision that goes to a lost region leaves the locks in doubt until that region returns.
            let responds = async {
                if known.is_newer_than(RESPONSIVE_FOR) || self.is_responsive(regions, own) {
                    Ok(known)
                } else {
                    self.query_leader(regions, own, timeouts).await
                }
            };
            let happened = terms.recently_decided();
            let locked = try_join(self.lock_all(&mut locks, &others, &happened, timeouts), responds).await;
            let participants = match locked.map(|(granted, _)| participants(&others, granted)) {
                Ok(Some(participants)) => participants,
                Ok(None) => {
                    locks.start_release_all().await;
                    return Ok(LastAgentOutcome::Declined("large"));
                }
                Err(why) => {
                    locks.start_release_all().await;
                    match why {
                        AcquireLocksError::Again(CONFLICT) => continue,
                        why => return Err(why),
                    }
                }
            };
            let sent = LastAgent {
                txn: Some(txn.clone()),
                leader: Some(leader),
                ranges: own.ranges.clone(),
                attaches: own.attaches.clone(),
                participants,
                deferrable: own.deferrable && !locks.is_urgent,
            };
            if let Some(outcome) = decide(locks, terms, own, sent, timeouts).await? {
                if matches!(outcome, LastAgentOutcome::Committed(_) | LastAgentOutcome::Unchanged(_)) {
                    self.note_response(regions, own);
                }
                if matches!(outcome, LastAgentOutcome::Unchanged(_)) && swaps(&own.ranges, &own.compares) {
                    self.note_conflict(own);
                }
                return Ok(outcome);
            }
            self.leaders.remove(&own.region);
            rejected_by = Some((leader.region_id, leader.term));
        }
        Ok(LastAgentOutcome::Declined("contended"))
    }

    /// Whether a transaction with these keys and compares in one region races others for the next version of a key.
    pub fn is_contended_swap(&self, ranges: &[LockRange], compares: &[Compare]) -> bool {
        self.last_conflict(ranges).is_some_and(|at| batch::now() < at + CONTENDED_FOR) && swaps(ranges, compares)
    }

    /// Waits for the lock of one part, which becomes the primary. The others are only tried, because they may have lower keys.
    async fn lock_contended_first(
        &self,
        regions: &Arc<RegionClient>,
        terms: &LockHints,
        (txn, parts): (&TxnRequest, &[RegionLockSpec]),
        index: usize,
        timeouts: Timeouts,
    ) -> Result<LastAgentOutcome, AcquireLocksError> {
        let (own, mut locks) = (&parts[index], TxnLocks::new(regions, &parts[index..]));
        locks.requested_keys.push(own.key().clone());
        (locks.is_urgent, locks.returns_failed_txn) = (true, txn.failure.is_empty());
        let lost = match locks.request_lock(own, LockWaitPolicy::Wait, timeouts).await {
            Ok(LockAttempt::Taken { lock, mut happened }) => {
                locks.returns_failed_txn = false;
                locks.start_heartbeat();
                happened.extend(terms.recently_decided());
                return match self.lock_all(&mut locks, &without(parts, index), &happened, timeouts).await {
                    Ok(mut granted) => {
                        granted.insert(index, lock);
                        Ok(LastAgentOutcome::Locked(Box::new((locks, granted))))
                    }
                    Err(why) => {
                        locks.start_release_all().await;
                        if matches!(why, AcquireLocksError::Again(CONFLICT)) {
                            Ok(LastAgentOutcome::Declined("contended"))
                        } else {
                            Err(why)
                        }
                    }
                };
            }
            Err(AcquireLocksError::Answer(region_response::Result::Txn(response))) => {
                Ok(LastAgentOutcome::Unchanged(response))
            }
            Ok(LockAttempt::Fails) => Err(AcquireLocksError::Again(FAILS)),
            Ok(LockAttempt::Conflict) => return Err(AcquireLocksError::Again(CONFLICT)),
            Ok(LockAttempt::Unattached(_)) => return Err(AcquireLocksError::Again("unattached")),
            Err(why) => return Err(why),
        };
        locks.requested_keys.clear();
        self.note_conflict(own);
        lost
    }

    /// Whether `part` writes a key of the previous transaction's last agent.
    fn repeats_a_write(&self, part: &RegionLockSpec) -> bool {
        let previous = std::mem::replace(&mut *self.previous.lock(), part.ranges.clone());
        part.ranges
            .iter()
            .any(|range| range.exclusive && previous.binary_search_by(|other| other.start.cmp(&range.start)).is_ok())
    }

    fn is_responsive(&self, regions: &RegionClient, part: &RegionLockSpec) -> bool {
        let responded = leader_store(regions, part).and_then(|store| self.responses.get(&store).map(|at| *at));
        responded.is_some_and(|at| batch::now() < at + RESPONSIVE_FOR)
    }

    fn note_response(&self, regions: &RegionClient, part: &RegionLockSpec) {
        if let Some(store) = leader_store(regions, part) {
            self.responses.insert(store, batch::now());
        }
    }

    fn last_conflict(&self, ranges: &[LockRange]) -> Option<Instant> {
        keys_of(ranges).filter_map(|key| self.conflicts.get(key).map(|at| *at)).max()
    }

    /// The index of the last agent. `None`: several parts are contended.
    fn choose(&self, parts: &[RegionLockSpec]) -> Option<usize> {
        let conflicts: Vec<_> = parts
            .iter()
            .enumerate()
            .filter_map(|(index, part)| Some((self.last_conflict(&part.ranges)?, index)))
            .collect();
        let contended = conflicts.iter().filter(|(at, _)| batch::now() < *at + CONTENDED_FOR).count();
        (contended <= 1).then(|| conflicts.iter().max().map_or(0, |(_, index)| *index))
    }

    fn note_conflict(&self, part: &RegionLockSpec) {
        if self.conflicts.len() >= CONFLICTS_MAX {
            self.conflicts.clear();
        }
        for key in keys_of(&part.ranges) {
            self.conflicts.insert(key.into(), batch::now());
        }
    }

    async fn query_leader(
        &self,
        regions: &RegionClient,
        part: &RegionLockSpec,
        timeouts: Timeouts,
    ) -> Result<KnownLeader, AcquireLocksError> {
        let op = region_request::Op::Hold(HoldRequest::default());
        let region_call = RegionCall { anchor: part.key(), within: |range: &KeyRange| part.lies_in(range), op: &op };
        let leader = match Box::pin(regions.call(region_call, timeouts)).await {
            Ok(region_response::Result::Hold(answer)) => answer.leader,
            Ok(other) => return Err(AcquireLocksError::Answer(other)),
            Err(CallError::Spread | CallError::TooLarge) => return Err(AcquireLocksError::Again("split")),
            Err(CallError::Failed(status)) => return Err(AcquireLocksError::Failed(status)),
        };
        let known = KnownLeader { token: leader, heard_at: batch::now() };
        self.leaders.insert(leader.map_or(part.region, |leader| RegionId(leader.region_id)), known);
        Ok(known)
    }

    /// Tries all `parts` at once, and waits only for transactions that have committed. After an error, the caller releases `locks`.
    async fn lock_all(
        &self,
        locks: &mut TxnLocks,
        parts: &[&RegionLockSpec],
        happened: &[TxnId],
        timeouts: Timeouts,
    ) -> Result<Vec<GrantedLock>, AcquireLocksError> {
        let held = locks.requested_keys.len();
        locks.requested_keys.extend(parts.iter().map(|part| part.key().clone()));
        let asked = parts
            .iter()
            .map(|part| locks.request_lock(part, LockWaitPolicy::Try { happened, parallel: None }, timeouts));
        let answers: Vec<LockAttempt> = join_all(asked).await.into_iter().collect::<Result<_, _>>()?;
        locks.requested_keys.truncate(held);
        let (mut granted, mut failure) = (Vec::with_capacity(parts.len()), None);
        for (part, answer) in parts.iter().zip(answers) {
            match answer {
                LockAttempt::Taken { lock, .. } => {
                    locks.requested_keys.push(part.key().clone());
                    granted.push(lock);
                }
                LockAttempt::Conflict => {
                    metrics::counter!("braid_proxy_lock_conflicts_total").increment(1);
                    self.note_conflict(part);
                    failure = failure.or(Some(CONFLICT));
                }
                LockAttempt::Fails => {
                    if swaps(&part.ranges, &part.compares) {
                        self.note_conflict(part);
                    }
                    failure = Some(FAILS);
                }
                LockAttempt::Unattached(_) => failure = Some("unattached"),
            }
        }
        if let Some(reason) = failure { Err(AcquireLocksError::Again(reason)) } else { Ok(granted) }
    }
}

const CONFLICT: &str = "conflict";

fn leader_store(regions: &RegionClient, part: &RegionLockSpec) -> Option<StoreId> {
    regions.router.find_cached(part.key())?.leader()
}

fn without(parts: &[RegionLockSpec], index: usize) -> Vec<&RegionLockSpec> {
    parts[..index].iter().chain(&parts[index + 1..]).collect()
}

/// What the last agent has to know of the locks of `parts`. `None`: that is too much.
fn participants(parts: &[&RegionLockSpec], granted: Vec<GrantedLock>) -> Option<Vec<Participant>> {
    let is_complete = granted.iter().flat_map(|lock| &lock.data).all(|data| !data.left);
    let participants = parts.iter().zip(granted).map(|(part, lock)| Participant {
        token: Some(lock.token),
        ranges: part.ranges.clone(),
        attaches: part.attaches.clone(),
        kvs: lock.data.into_iter().flat_map(|data| data.kvs).collect(),
    });
    let participants: Vec<Participant> = participants.collect();
    let fits = is_complete && participants.iter().map(Participant::encoded_len).sum::<usize>() <= LOCKED_BYTES_MAX;
    fits.then_some(participants)
}

/// Whether a key that is written must equal a version that exists.
fn swaps(ranges: &[LockRange], compares: &[Compare]) -> bool {
    compares.iter().filter(|compare| compare.result() == CompareResult::Equal).any(|compare| {
        let key = user_key(&compare.key);
        matches!(
            compare.target_union,
            Some(TargetUnion::ModRevision(1..) | TargetUnion::Version(1..) | TargetUnion::Value(_))
        ) && ranges.iter().any(|range| range.exclusive && range.start == key)
    })
}

fn keys_of(ranges: &[LockRange]) -> impl Iterator<Item = &[u8]> {
    ranges.iter().map(|range| &range.start[..range.start.len().min(KEY_BYTES_MAX)])
}

/// Sends the decision. `None`: the last agent has aborted the transaction.
async fn decide(
    mut locks: TxnLocks,
    terms: &LockHints,
    own: &RegionLockSpec,
    sent: LastAgent,
    timeouts: Timeouts,
) -> Result<Option<LastAgentOutcome>, AcquireLocksError> {
    // From here on, shares may need the locks, so dropping this future must not release them.
    let asked = std::mem::take(&mut locks.requested_keys);
    let shares = vec![Share { key: own.key().clone(), ..Share::default() }];
    let op =
        region_request::Op::Decide(DecideRequest { txn: Some(locks.txn), shares, last_agent: Some(Box::new(sent)) });
    let region_call = RegionCall { anchor: own.key(), within: |range: &KeyRange| own.lies_in(range), op: &op };
    let outcome = match locks.regions.call(region_call, timeouts).await {
        Ok(region_response::Result::Txn(response)) if has_written(&response) => {
            terms.decided(locks.txn);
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
    let (region_call, timeouts) =
        (RegionCall { anchor: &primary, within: |_: &_| true, op: &op }, Timeouts::within(RELEASE_TIMEOUT));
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
