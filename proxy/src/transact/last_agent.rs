//! Last-agent commit (rule M10): the coordinator locks all regions of a small transaction but one. That region, the *last agent*, evaluates
//! and decides the transaction, so any number of transactions on a hot key there share one raft entry.
//!
//! The [conflict table](braid_store_client::locks::ConflictTable) chooses the last agent. An attempt tries the other locks in parallel (step
//! 3), and sends the last agent the transaction with the data under the locks (steps 4 and 5). That data includes all keys of compared and
//! deleted ranges. Ranges that are only read need no lock, and are read afterwards (step 6, rule M9).
//!
//! | An attempt ends because | The coordinator releases its locks, and then |
//! |---|---|
//! | a lock has a conflict | waits for that lock first. It holds no lock meanwhile, so it cannot be part of a deadlock |
//! | the last agent aborts | waits until the last agent's keys are free. Locking them instead would park and abort the next decisions |
//!
//! Compare-and-swaps that race for one key have one winner, so there is nothing to batch. They lock that key's region first, where the
//! losers get their responses without writing anything.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{TxnRequest, TxnResponse};
use braid_proto::id::StoreId;
use braid_proto::key::{KeyRange, strip_user};
use braid_proto::pb::{HoldRequest, LastAgent, Participant, region_request, region_response};
use braid_store_client::RequestContext;
use braid_store_client::locks::{
    AcquireLocksError, GrantedLock, KnownLeader, LastAgentChoice, LastAgentOutcome, LockAcquisition, LockHints,
    Primary, RegionLockSpec, wait_until_free,
};
use braid_store_client::regions::{CallError, RegionCall, RegionClient};
use braid_store_core::eval::EvalRequest;
use braid_world::{batch, world};
use futures::future::try_join;
use prost::Message as _;
use tokio::time::Instant;

use super::lease_attach::KnownLeases;
use super::locks::HeldTxnLocks;
use super::plan::{ParticipantPlan, TxnPlan, surely_writes};
use super::single_region::{read_ranges, reads_between, without_ranges};
use super::{TxnAttemptError, locks};
use crate::context::ProxyContext;
use crate::store_response::unexpected;

#[cfg(test)]
mod tests;

/// The most keys and ranges in a transaction with a last agent. The region's other writes wait while it evaluates the transaction.
const KEYS_MAX: usize = 256;
/// The largest encoded transaction that a last agent evaluates.
const BYTES_MAX: usize = 256 << 10;
/// The most regions of a last-agent transaction that locks a range. Each region lists its keys before their total size is known.
const RANGE_REGIONS_MAX: usize = 8;
/// The maximum size of the data under the locks, which is sent on to the last agent.
const LOCKED_BYTES_MAX: usize = 1 << 20;
/// After this many attempts, the transaction locks all regions in key order, where it cannot starve.
const ATTEMPTS_MAX: usize = 6;
/// A store that has not responded for this long must do so before it gets a decision.
const RESPONSIVE_FOR: Duration = Duration::from_millis(100);

/// Commits `request`, whose `leases` are attached, with a last agent, and breaks with the response. Continues if the coordinator has to
/// evaluate the request under locks in all regions. The winner of a race of compare-and-swaps already holds those locks.
pub async fn run(
    context: &ProxyContext,
    request: &EvalRequest,
    plan: &TxnPlan,
    parts: &[ParticipantPlan],
    leases: &KnownLeases,
    call: RequestContext,
) -> Result<ControlFlow<region_response::Result, Option<HeldTxnLocks>>, TxnAttemptError> {
    let (EvalRequest::Txn(txn), [first, _, ..]) = (request, parts) else { return Ok(ControlFlow::Continue(None)) };
    if let Some(reason) = obstacle(txn, plan, parts.len(), leases) {
        return Ok(fall_back(reason, None));
    }
    let (mut specs, brief) =
        locks::prepare(context, parts, request.has_puts(), context.txn_hints.concurrency.is_high(), call).await?;
    let has_ranges = plan.locks_ranges();
    if has_ranges {
        specs.iter_mut().zip(parts).for_each(|(spec, part)| spec.reads = part.listing_reads(plan));
    }
    let reads_ranges = !plan.range_reads.is_empty();
    let stripped = reads_ranges.then(|| without_ranges(txn.clone(), &strip_user(first.key()).unwrap_or_default()));
    let commit = LastAgentCommit {
        regions: &context.regions,
        hints: &context.txn_hints.locks,
        txn: stripped.as_ref().unwrap_or(txn),
        parts: &specs,
        has_ranges,
        call: brief,
    };
    let (mut response, has_committed) = match commit.run().await? {
        CommitEnd::Committed(response) => (response, true),
        CommitEnd::Unchanged(response) => (response, false),
        CommitEnd::WonRace(held) => return Ok(fall_back("swap", Some(*held))),
        CommitEnd::Declined(reason) => return Ok(fall_back(reason, None)),
    };
    if has_committed && has_ranges {
        tracing::debug!("committed a transaction with ranges at its last agent");
    }
    if !surely_writes(request) {
        context.txn_hints.write_streak.note(has_committed);
    }
    if reads_ranges {
        response = Box::pin(read_ranges(context, txn, response, call)).await?;
    }
    Ok(ControlFlow::Break(region_response::Result::Txn(response)))
}

/// Why no last agent can evaluate the transaction, if that is known in advance.
fn obstacle(txn: &TxnRequest, plan: &TxnPlan, regions: usize, leases: &KnownLeases) -> Option<&'static str> {
    let is_wide = regions > RANGE_REGIONS_MAX && plan.locks_ranges();
    if is_wide || plan.reads.len() > world::limit(KEYS_MAX) || txn.encoded_len() > BYTES_MAX {
        Some("large")
    } else if plan.names_revisions || (!plan.range_reads.is_empty() && reads_between(txn)) {
        Some("range")
    } else if !leases.leases().missing.is_empty() {
        Some("lease")
    } else {
        None
    }
}

/// Counts a transaction that locks all its regions.
fn fall_back(
    reason: &'static str,
    held: Option<HeldTxnLocks>,
) -> ControlFlow<region_response::Result, Option<HeldTxnLocks>> {
    metrics::counter!("braid_proxy_last_agent_fallbacks_total", "reason" => reason).increment(1);
    ControlFlow::Continue(held)
}

/// A transaction that reads no history, and whose keys are all in `parts`.
struct LastAgentCommit<'a> {
    regions: &'a Arc<RegionClient>,
    hints: &'a LockHints,
    txn: &'a TxnRequest,
    parts: &'a [RegionLockSpec],
    /// Whether the transaction compares or deletes a range. Then the reads of the parts list all keys of their ranges.
    has_ranges: bool,
    call: RequestContext,
}

/// How the attempts with a last agent end.
enum CommitEnd {
    Committed(TxnResponse),
    Unchanged(TxnResponse),
    /// The transaction has won a race of compare-and-swaps, and holds the locks of all regions.
    WonRace(Box<HeldTxnLocks>),
    /// The transaction has changed nothing, and has to lock all regions for this reason.
    Declined(&'static str),
}

/// How one attempt ends. Unless it is done, it has released its locks.
enum AttemptEnd {
    Done(CommitEnd),
    /// Another request was in the way in the part with this index.
    Conflict(usize),
    /// The last agent has aborted the attempt.
    Aborted,
}

impl LastAgentCommit<'_> {
    async fn run(&self) -> Result<CommitEnd, TxnAttemptError> {
        let (mut conflict, mut has_aborted, mut reason) = (None, false, "contended");
        let conflicts = &self.hints.conflicts;
        for _ in 0..ATTEMPTS_MAX {
            let Some(choice) = conflicts.choose(self.parts) else { return Ok(CommitEnd::Declined("contended")) };
            // A last agent compares one commit later than a lock does, so it would lose every race against writes within its region.
            if choice.is_racing {
                return Box::pin(self.lock_race_first(choice.agent)).await;
            }
            let contended = conflict.take().filter(|index| *index != choice.agent).or(choice.contended);
            match self.attempt(LastAgentChoice { contended, ..choice }).await? {
                AttemptEnd::Done(end) => return Ok(end),
                // The region is frozen for a merge. The caller pauses.
                AttemptEnd::Conflict(index) if contended == Some(index) => {
                    Box::pin(wait_until_free(self.regions, &self.parts[index], self.call)).await?;
                    return Err(TxnAttemptError::Retry("conflict"));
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
                    if std::mem::replace(&mut has_aborted, true) {
                        conflicts.record_repeated_abort(self.parts, choice.agent);
                    }
                    // A transaction that continues in key order queues there, and must not queue twice.
                    if conflicts.choose(self.parts).is_some_and(|next| next.agent == choice.agent) {
                        Box::pin(self.wait_for_last_agent(&self.parts[choice.agent])).await?;
                    }
                }
            }
        }
        Ok(CommitEnd::Declined(reason))
    }

    /// Locks all parts but the last agent's, and sends the last agent the transaction (steps 3 to 5).
    async fn attempt(&self, choice: LastAgentChoice) -> Result<AttemptEnd, TxnAttemptError> {
        let own = &self.parts[choice.agent];
        let mut known = self.hints.leader(own.region);
        if known.asked_at.is_none() {
            known = self.query_leader(own).await?;
        }
        let KnownLeader { token: Some(leader), asked_at: Some(asked_at) } = known else {
            // Only a leader that has named its term may decide (rule M10).
            return Ok(AttemptEnd::Done(CommitEnd::Declined("aborted")));
        };
        let primary = Primary::LastAgent { index: choice.agent, is_hot: choice.is_hot };
        let mut acquisition = LockAcquisition::new(self.regions, self.hints, self.parts, primary, self.call);
        // A decision that goes to a lost region leaves the locks in doubt until that region returns.
        let responds = async {
            if !is_recent(asked_at) && !self.is_responsive(own) {
                self.query_leader(own).await?;
            }
            Ok::<_, AcquireLocksError>(())
        };
        let locked = try_join(acquisition.round(choice.contended), responds).await;
        if let Some(failed) = locked.map(|(conflict, ())| conflict).transpose() {
            acquisition.release().await;
            return Ok(AttemptEnd::Conflict(failed?));
        }
        let (locks, granted) = acquisition.into_locks();
        let Some(participants) = self.participants(choice.agent, granted) else {
            locks.start_release_all().await;
            return Ok(AttemptEnd::Done(CommitEnd::Declined("large")));
        };
        let sent = LastAgent {
            txn: Some(self.txn.clone()),
            leader: Some(leader),
            ranges: own.ranges.clone(),
            attaches: own.attaches.clone(),
            participants,
            deferrable: own.deferrable && !choice.is_hot,
        };
        let txn = locks.txn();
        Ok(match locks.decide_at_last_agent(own, sent, self.call).await? {
            LastAgentOutcome::Committed(response) => {
                self.hints.decided(txn);
                self.record_response(choice.agent, &response);
                AttemptEnd::Done(CommitEnd::Committed(response))
            }
            LastAgentOutcome::Unchanged(response) => {
                self.record_response(choice.agent, &response);
                AttemptEnd::Done(CommitEnd::Unchanged(response))
            }
            LastAgentOutcome::Aborted => AttemptEnd::Aborted,
            LastAgentOutcome::TooLarge => AttemptEnd::Done(CommitEnd::Declined("large")),
            LastAgentOutcome::Error(other) => return Err(unexpected(other).into()),
            LastAgentOutcome::Unknown(status) => return Err(status.into()),
        })
    }

    /// Waits until the keys of the last agent's part `own` are free after an abort, and learns the term of its current leader.
    async fn wait_for_last_agent(&self, own: &RegionLockSpec) -> Result<(), TxnAttemptError> {
        wait_until_free(self.regions, own, self.call).await?;
        if self.query_leader(own).await?.token.is_some_and(|leader| leader.region_id != own.region.0) {
            // A merge or a split has given the keys to another region, so the parts are outdated.
            return Err(TxnAttemptError::Retry("split"));
        }
        Ok(())
    }

    /// What the last agent has to know of the other parts' locks. `None`: the data under them is too large.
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

    /// Records that the last agent at index `agent` has responded, and which compares have held.
    fn record_response(&self, agent: usize, response: &TxnResponse) {
        if let Some(store) = self.leader_store(&self.parts[agent]) {
            self.hints.record_response(store);
        }
        // The compares of the other parts have held under their locks.
        for (index, part) in self.parts.iter().enumerate() {
            self.hints.conflicts.record_compares(part, index != agent || response.succeeded);
        }
    }

    /// Waits for the lock of the part at `index`, which becomes the primary. The others are only tried, because they may have lower keys.
    async fn lock_race_first(&self, index: usize) -> Result<CommitEnd, TxnAttemptError> {
        if self.has_ranges {
            // The coordinator evaluates ranges on counts, not on lists of their keys.
            return Ok(CommitEnd::Declined("swap"));
        }
        let primary = Primary::Racing { index, returns_failed_txn: self.txn.failure.is_empty() };
        let mut acquisition = LockAcquisition::new(self.regions, self.hints, self.parts, primary, self.call);
        let conflict = match acquisition.round(Some(index)).await {
            Err(AcquireLocksError::Answer(region_response::Result::Txn(lost))) => {
                return Ok(CommitEnd::Unchanged(lost));
            }
            other => other?,
        };
        if conflict != Some(index) {
            self.hints.conflicts.record_compares(&self.parts[index], true);
        }
        let Some(conflict) = conflict else { return Ok(CommitEnd::WonRace(Box::new(acquisition.into_locks()))) };
        acquisition.release().await;
        if conflict == index { Err(TxnAttemptError::Retry("conflict")) } else { Ok(CommitEnd::Declined("contended")) }
    }

    fn is_responsive(&self, part: &RegionLockSpec) -> bool {
        self.leader_store(part).and_then(|store| self.hints.last_response(store)).is_some_and(is_recent)
    }

    fn leader_store(&self, part: &RegionLockSpec) -> Option<StoreId> {
        self.regions.router.find_cached(part.key())?.leader()
    }

    /// Asks the leader of the region of `part` for its term, and remembers the response.
    async fn query_leader(&self, part: &RegionLockSpec) -> Result<KnownLeader, AcquireLocksError> {
        let op = region_request::Op::Hold(HoldRequest::default());
        let region_call = RegionCall { anchor: part.key(), within: |range: &KeyRange| part.lies_in(range), op: &op };
        match Box::pin(self.regions.call(region_call, self.call)).await {
            Ok(region_response::Result::Hold(response)) => {
                Ok(response.leader.map(|token| self.hints.learn_leader(token)).unwrap_or_default())
            }
            Ok(other) => Err(AcquireLocksError::Answer(other)),
            Err(CallError::Spread | CallError::TooLarge) => Err(AcquireLocksError::Again("split")),
            Err(CallError::Failed(status)) => Err(AcquireLocksError::Failed(status)),
        }
    }
}

fn is_recent(response_at: Instant) -> bool {
    batch::now() < response_at + RESPONSIVE_FOR
}
