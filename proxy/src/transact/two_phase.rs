//! One attempt at a transaction over several regions: steps 1 to 6 of the [parent module](super), in [`run`]. A *part* is what one region
//! locks and reads.
//!
//! Most transactions are small, and leave steps 3 to 5 to [`last_agent`]. The others lock all parts, and are evaluated here. If they write,
//! their changes are divided into one share for each part, and sent to the primary. If they do not, they take a bound and release the locks.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use braid_common::budget::{self, MemoryBudget, RunningCharge};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::response_op::Response as Done;
use braid_proto::etcd::etcdserverpb::{
    Compare, RangeRequest, RangeResponse, RequestOp, TxnRequest, request_op::Request as Op,
};
use braid_proto::key::KeyRange;
use braid_proto::pb::{Change, RefusalCause, TxnShare, region_request, region_response};
use braid_store_client::RequestContext;
use braid_store_client::locks::{DecideError, GrantedLock, TxnLocks};
use braid_store_client::read_revision::{self, ReadBound};
use braid_store_client::regions::{CallError, RegionCall};
use braid_store_core::eval::{self, EFFECT_BYTES_MAX, EvalContext, EvalLeases, EvalOutcome, EvalRequest, WaitFor};
use braid_store_core::overlay::Overlay;
use braid_store_core::view::{OverlayView, RangeCompare};
use braid_world::invariant::{Invariant, broken};
use braid_world::{sabotage, world};
use futures::future::try_join_all;
use futures::stream::{StreamExt, TryStreamExt};
use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

use super::delete_range::DeleteSegments;
use super::last_agent;
use super::lease_attach::{KnownLeases, attach_leases};
use super::locks;
use super::plan::{self, ParticipantPlan, PlannedRead, ReadKind, TxnPlan, by_region, surely_writes};
use super::range_compare;
use super::range_reads::{self, OwnWrites};
use super::read_set::TxnReadSet;
use super::{TxnAttemptError, too_large};
use crate::admit::memory_wait::MemoryWait;
use crate::context::ProxyContext;
use crate::kv::range::{is_etcd_error, overtaken, snapshot};
use crate::kv::serializable;
use crate::store_response::unexpected;
use crate::user_range::user_range;

/// How long a guess waits for replicas. Without a response, the transaction is treated as if it did not write.
const GUESS_TIMEOUT: Duration = Duration::from_millis(50);
/// How long after the losers the winner of a contended compare-and-swap gets its response. Otherwise the winner would be first in the next
/// round too.
const WINNER_DELAY: Duration = Duration::from_millis(1);
/// Maximum number of keys that a guess reads from one range.
const UNLOCKED_KEYS_MAX: usize = 1_000;
/// Reads without locks that run in parallel. A transaction with more makes no guess.
const UNLOCKED_READS_MAX: usize = 512;
/// The most records that one evaluation may visit, so that it does not outlast its request. Only overlapping deletes reach the limit,
/// because each visits the segments of the others.
const RECORDS_READ_MAX: usize = 1 << 27;
/// Maximum number of keys that are evaluated on the thread that serves requests.
const EVALUATED_HERE_MAX: usize = 1_024;
/// Reads that regions have left to the coordinator and that run in parallel.
const FANOUT: usize = 16;
/// The encoded size of a locked range besides its bounds.
const LOCK_RANGE_BYTES: usize = 8;

/// The result of an evaluation without placeholders.
enum Evaluation {
    /// The transaction changes nothing. The headers of its response get the bound.
    Read(region_response::Result),
    /// The transaction makes these changes. A change may stand for a whole segment of a deleted range.
    Write(Vec<Change>, DeleteSegments, region_response::Result),
    /// The transaction puts a key with an unknown lease, so it either writes or fails.
    Unattached,
}

/// A transaction that was evaluated under its locks, and still holds them.
struct LockedTxn {
    locks: TxnLocks,
    /// The lock of each part, in key order.
    granted: Vec<GrantedLock>,
    bound: ReadBound,
}

/// Runs a transaction. If `is_retry`, an earlier attempt has failed, and guessing is skipped.
pub async fn run(
    context: &Arc<ProxyContext>,
    request: &EvalRequest,
    plan: &TxnPlan,
    is_retry: bool,
    call: RequestContext,
) -> Result<region_response::Result, TxnAttemptError> {
    let begun = Instant::now();

    // Step 1: divide the keys by region.
    let mut parts = divide_by_region(context, plan, call).await?;
    plan::assign_compares(request, &mut parts);

    // Step 2: evaluate without locks.
    let earlier_bound = match evaluate_without_locks(context, request, plan, &parts, is_retry, call).await? {
        ControlFlow::Break(response) => return Ok(response),
        ControlFlow::Continue(bound) => bound,
    };

    // Step 3 begins with what may take long, and so must not happen under locks.
    wait_for_range_regions(context, plan, call).await?;
    let looked = begun.elapsed();
    let leases = attach_leases(context, request, &mut parts, call).await?;

    // Steps 3 to 6 with a last agent. The winner of a race of compare-and-swaps returns with all its locks instead.
    let _intent = context.txn_hints.locks.conflicts.begin(parts.iter().flat_map(|part| &part.ranges));
    let race_locks = match last_agent::run(context, request, plan, &parts, &leases, call).await? {
        ControlFlow::Break(response) => return Ok(response),
        ControlFlow::Continue(locks) => locks,
    };
    let has_won_race = race_locks.is_some();

    // Steps 3 and 4: lock all parts, and evaluate.
    let (locked, read_set) =
        Box::pin(lock_and_read(context, request, plan, (&parts, race_locks), earlier_bound, call)).await?;
    let evaluation = evaluate_all(context.budget(), request, plan, read_set, locked.bound, &leases).await;
    if matches!(request, EvalRequest::Txn(_)) && !surely_writes(request) {
        context.txn_hints.write_streak.note(matches!(evaluation, Ok(Evaluation::Write(..))));
    }

    // Steps 5 and 6: decide or release, and complete the response.
    match evaluation {
        Ok(Evaluation::Write(changes, segments, mut response)) => {
            let (regions, locked_after) = (parts.len(), begun.elapsed());
            let (revision, writes) =
                commit(context, request, plan, locked, (changes, segments), &mut response, call).await?;
            tracing::debug!(regions, ?looked, locked = ?locked_after, decided = ?begun.elapsed(), revision, "cross-region transaction");
            if has_won_race {
                tokio::time::sleep(WINNER_DELAY).await;
            }
            complete_committed(context, request, response, writes, revision, call).await
        }
        // While everything is locked, nothing that it saw can change, so any current revision is correct (rule M1).
        Ok(Evaluation::Read(response)) => {
            let current = read_revision::take(&context.sequencer, call).await?;
            sabotage!(M1, let current = locked.bound);
            locks::end(locked.locks, call).await?;
            complete_unchanged(context, request, response, current, call).await
        }
        Ok(Evaluation::Unattached) => {
            locked.locks.start_release_all().await;
            Err(Status::internal("braid: a transaction uses a lease that it has not requested").into())
        }
        // A missing lease may have been granted before the locks were taken.
        Err(TxnAttemptError::Final(status)) if is_etcd_error(&status, error::LEASE_NOT_FOUND) => {
            let has_changed = leases.has_changed(context, call.under_locks()).await;
            locks::end(locked.locks, call).await?;
            if has_changed? { Err(TxnAttemptError::Retry("lease")) } else { Err(status.into()) }
        }
        Err(error) => {
            locks::end(locked.locks, call).await?;
            Err(error)
        }
    }
}

/// Step 5: reads what `response` needs from under the locks, and sends the decision. Returns the revision, and the writes that the
/// transaction's ranges may see.
async fn commit(
    context: &Arc<ProxyContext>,
    request: &EvalRequest,
    plan: &TxnPlan,
    locked: LockedTxn,
    (changes, segments): (Vec<Change>, DeleteSegments),
    response: &mut region_response::Result,
    call: RequestContext,
) -> Result<(i64, TxnShare), TxnAttemptError> {
    let LockedTxn { locks, granted, bound } = locked;
    let prepared = async {
        let writes = segments.expand(changes, response)?;
        range_reads::read_historical(context, request, response, bound, call.under_locks()).await?;
        segments.read_previous(context, response, call.under_locks()).await.map_err(retry_if_compacted)?;
        let visible = if plan.range_reads.is_empty() { TxnShare::default() } else { writes.clone() };
        Ok::<_, TxnAttemptError>((visible, divide_into_shares(&granted, writes)?))
    };
    let (visible, shares) = match prepared.await {
        Ok(prepared) => prepared,
        Err(error) => return locks::end(locks, call).await.and(Err(error)),
    };
    Ok((decide(context, locks, shares, call).await?, visible))
}

/// Step 2: responds to a transaction that changes nothing, unless it is expected to write. Otherwise returns the bound, if it has taken one.
async fn evaluate_without_locks(
    context: &Arc<ProxyContext>,
    request: &EvalRequest,
    plan: &TxnPlan,
    parts: &[ParticipantPlan],
    is_retry: bool,
    call: RequestContext,
) -> Result<ControlFlow<region_response::Result, Option<ReadBound>>, TxnAttemptError> {
    let writes = match surely_writes(request) {
        // Replicas still have the keys that are being wiped, so a repeated DeleteRange would guess wrong and wait for the lock.
        _ if !plan.writes() || matches!(request, EvalRequest::DeleteRange(_)) => false,
        sure if sure || is_retry => sure,
        _ => {
            context.txn_hints.write_streak.holds()
                || is_compared_at_primary(context, parts)
                || guess_writes(context, request, plan).await
        }
    };
    if writes {
        return Ok(ControlFlow::Continue(None));
    }
    let bound = read_revision::take(&context.sequencer, call).await?;
    let read_set = read_unlocked(context, plan, bound, call).await?;
    if let Evaluation::Read(response) =
        evaluate_all(context.budget(), request, plan, read_set, bound, &KnownLeases::default()).await?
    {
        if matches!(request, EvalRequest::Txn(_)) && plan.writes() {
            context.txn_hints.write_streak.note(false);
        }
        return complete_unchanged(context, request, response, bound, call).await.map(ControlFlow::Break);
    }
    Ok(ControlFlow::Continue(Some(bound)))
}

/// Step 3: takes the locks unless they are `held`, and reads the data under them.
async fn lock_and_read(
    context: &Arc<ProxyContext>,
    request: &EvalRequest,
    plan: &TxnPlan,
    (parts, held): (&[ParticipantPlan], Option<locks::HeldTxnLocks>),
    earlier_bound: Option<ReadBound>,
    call: RequestContext,
) -> Result<(LockedTxn, TxnReadSet), TxnAttemptError> {
    // Needed only for the decision.
    let bound = async {
        match earlier_bound {
            Some(bound) => Ok(bound),
            None if plan.names_revisions => read_revision::take(&context.sequencer, call).await,
            None => Ok(ReadBound { revision: context.sequencer.max_seen_revision().1, compacted: 0 }),
        }
    };
    let locked = async {
        match held {
            Some(held) => Ok(held),
            None => locks::take(context, parts, request.has_puts(), call).await,
        }
    };
    let (locked, bound) = tokio::join!(locked, bound);
    let (locks, mut granted) = locked?;
    let call = call.under_locks();
    let read =
        async { Ok::<_, TxnAttemptError>((bound?, fetch_under_locks(context, parts, &mut granted, call).await?)) };
    match read.await {
        Ok((bound, read_set)) => Ok((LockedTxn { locks, granted, bound }, read_set)),
        Err(error) => {
            locks.start_release_all().await;
            Err(error)
        }
    }
}

/// Step 6 for a transaction that has committed at `revision`.
async fn complete_committed(
    context: &Arc<ProxyContext>,
    request: &EvalRequest,
    response: region_response::Result,
    own: TxnShare,
    revision: i64,
    call: RequestContext,
) -> Result<region_response::Result, TxnAttemptError> {
    let mut response = with_revisions(response, Some(revision), revision - 1);
    let (own, before) = (OwnWrites::new(own, revision), ReadBound { revision: revision - 1, compacted: 0 });
    sabotage!(M9, let before = ReadBound { revision, ..before });
    let (mut wait, call) = (MemoryWait::default(), call.after_auth_check());
    while let Err(why) = range_reads::read_current(context, request, &mut response, &own, before, call).await {
        wait.after(why, call.deadline()).await.map_err(|why| committed_but_unread(revision, &why))?;
    }
    Ok(response)
}

/// Whether many transactions are waiting for the primary's keys. Then its region decides, when the lock's turn has come, whether the
/// transaction changes anything; an earlier guess would be unreliable.
fn is_compared_at_primary(context: &ProxyContext, parts: &[ParticipantPlan]) -> bool {
    let conflicts = &context.txn_hints.locks.conflicts;
    let primary = parts.first().filter(|primary| !primary.compares.is_empty());
    primary.is_some_and(|primary| conflicts.is_contended(&primary.ranges))
        || parts.iter().any(|part| conflicts.is_racing(&part.ranges, &part.compares))
}

/// Guesses whether the transaction will change anything, from the data of the nearest replicas, without a bound or a common revision. A
/// wrong guess only costs time: if it predicts a write, the transaction is evaluated under its locks, otherwise at a bound.
async fn guess_writes(context: &ProxyContext, request: &EvalRequest, plan: &TxnPlan) -> bool {
    if plan.reads.len() > UNLOCKED_READS_MAX {
        return true;
    }
    let call = RequestContext::internal(GUESS_TIMEOUT).reporting_shortage();
    let reads = plan.reads.iter().map(|planned| async move {
        let request = RangeRequest { limit: world::limit(UNLOCKED_KEYS_MAX) as i64, ..planned.request() };
        serializable::nearest(context, request, &planned.span, call).await
    });
    let Ok(responses) = try_join_all(reads).await else { return false };
    let mut read_set = TxnReadSet::default();
    let max_seen = context.sequencer.max_seen_revision().1;
    for (planned, response) in plan.reads.iter().zip(responses) {
        if response.more && !range_compare::is_failed_by(planned, &response.kvs) {
            // Reading all of it would cost more than the locks, whose regions read their own keys.
            return true;
        }
        read_set.add(planned, response.kvs, response.count);
    }
    let bound = ReadBound { revision: max_seen, compacted: 0 };
    matches!(
        evaluate_all(context.budget(), request, plan, read_set, bound, &KnownLeases::default()).await,
        Ok(Evaluation::Write(..) | Evaluation::Unattached)
    )
}

/// Reads at the bound what decides the outcome of the transaction.
async fn read_unlocked(
    context: &ProxyContext,
    plan: &TxnPlan,
    bound: ReadBound,
    call: RequestContext,
) -> Result<TxnReadSet, TxnAttemptError> {
    let reads = plan.reads.iter().map(|planned| async move {
        if let ReadKind::Compare(compare) = &planned.kind {
            return range_compare::deciding_key(context, (planned, compare), bound.revision, call)
                .await
                .map_err(retry_if_compacted);
        }
        read_at_bound(context, planned, bound, call).await
    });
    let reads: Vec<_> = reads.collect();
    let responses: Vec<_> = futures::stream::iter(reads).buffered(UNLOCKED_READS_MAX).try_collect().await?;
    let mut read_set = TxnReadSet::default();
    for (planned, response) in plan.reads.iter().zip(responses) {
        read_set.add(planned, response.kvs, response.count);
    }
    Ok(read_set)
}

/// Collects the data under the locks in `granted`, in the order of the parts. A region leaves a read to the coordinator if the read would
/// delay its other work, unless it is a count. Those reads are done here, now that the data cannot change.
async fn fetch_under_locks(
    context: &ProxyContext,
    parts: &[ParticipantPlan],
    granted: &mut [GrantedLock],
    call: RequestContext,
) -> Result<TxnReadSet, TxnAttemptError> {
    let (mut read_set, mut left) = (TxnReadSet::default(), Vec::new());
    for (part, lock) in parts.iter().zip(granted) {
        let mut found = std::mem::take(&mut lock.data).into_iter();
        for planned in &part.reads {
            match found.next().filter(|data| !data.left) {
                Some(data) => read_set.add(planned, data.kvs, data.count),
                None => left.push(planned),
            }
        }
    }
    if left.is_empty() {
        return Ok(read_set);
    }
    let bound = read_revision::take(&context.sequencer, call).await?;
    let late: Vec<_> = left.into_iter().map(|planned| read_deferred(context, planned, bound, call)).collect();
    let mut late = futures::stream::iter(late).buffered(FANOUT);
    while let Some((planned, found)) = late.try_next().await? {
        match found {
            DeferredReadResult::Compared(compare, result) => {
                read_set.add_compare_result(compare, &planned.span, result)
            }
            DeferredReadResult::Read(response) => read_set.add(planned, response.kvs, response.count),
        }
    }
    Ok(read_set)
}

/// The result of a read that a region has left to the coordinator.
enum DeferredReadResult<'a> {
    Read(RangeResponse),
    Compared(&'a Compare, RangeCompare),
}

/// Carries out `planned`, whose keys are locked, at a bound taken after the lock.
async fn read_deferred<'a>(
    context: &ProxyContext,
    planned: &'a PlannedRead,
    bound: ReadBound,
    call: RequestContext,
) -> Result<(&'a PlannedRead, DeferredReadResult<'a>), TxnAttemptError> {
    if let ReadKind::Compare(compare) = &planned.kind {
        return Ok((
            planned,
            DeferredReadResult::Compared(compare, compare_in_region(context, compare, &planned.span, call).await?),
        ));
    }
    Ok((planned, DeferredReadResult::Read(read_at_bound(context, planned, bound, call).await?)))
}

/// Has the region of `span`, which is locked, evaluate a compare there, outside its pipeline.
async fn compare_in_region(
    context: &ProxyContext,
    compare: &Compare,
    span: &KeyRange,
    call: RequestContext,
) -> Result<RangeCompare, TxnAttemptError> {
    let (key, range_end) = user_range(span);
    let compare = Compare { key: key.clone(), range_end: range_end.clone(), ..compare.clone() };
    let any = RangeRequest { key, range_end, limit: 1, keys_only: true, ..RangeRequest::default() };
    let any = vec![RequestOp { request: Some(Op::RequestRange(any)) }];
    let op = region_request::Op::Txn(TxnRequest { compare: vec![compare], success: any.clone(), failure: any });
    let within = |range: &KeyRange| range.contains_range(span);
    let region_call = RegionCall { anchor: &span.start, within, op: &op };
    let response = match context.regions.call(region_call, call).await {
        Ok(region_response::Result::Txn(response)) => response,
        Ok(other) => return Err(unexpected(other).into()),
        Err(CallError::Failed(status)) => return Err(status.into()),
        Err(CallError::Spread | CallError::TooLarge) => return Err(TxnAttemptError::Retry("split")),
    };
    Ok(match response.responses.first().and_then(|first| first.response.as_ref()) {
        Some(Done::ResponseRange(range)) if range.kvs.is_empty() => RangeCompare::NoKeys,
        _ if response.succeeded => RangeCompare::Holds,
        _ => RangeCompare::Fails,
    })
}

/// Before the locks of step 3: returns when all regions respond whose keys are read after the transaction. Without them, the client could not get a response.
pub async fn wait_for_range_regions(
    context: &ProxyContext,
    plan: &TxnPlan,
    call: RequestContext,
) -> Result<(), TxnAttemptError> {
    for span in &plan.range_reads {
        for (route, _) in context.regions.split_by_region(span, call).await? {
            context.regions.ready(&route, call).await?;
        }
    }
    Ok(())
}

/// Step 6 for a transaction that changes nothing, evaluated at `bound`.
async fn complete_unchanged(
    context: &ProxyContext,
    request: &EvalRequest,
    mut response: region_response::Result,
    bound: ReadBound,
    call: RequestContext,
) -> Result<region_response::Result, TxnAttemptError> {
    range_reads::read_historical(context, request, &mut response, bound, call).await?;
    match range_reads::read_current(context, request, &mut response, &OwnWrites::default(), bound, call).await {
        Ok(()) => Ok(with_revisions(response, None, bound.revision)),
        Err(status) if overtaken(&status, 0) => Err(TxnAttemptError::Retry("compacted")),
        Err(status) => Err(status.into()),
    }
}

/// The error for a transaction that was committed, but whose ranges could not be read. Its code leaves the outcome open.
pub fn committed_but_unread(revision: i64, why: &Status) -> Status {
    if RefusalCause::of(why).is_memory() {
        return Status::unknown(format!(
            "braid: the transaction committed at revision {revision}, but there is not enough memory for its ranges. \
             Read them with a limit, in pages or with RangeStream"
        ));
    }
    tracing::debug!(revision, %why, "cannot read the ranges of a committed transaction");
    error::TIMEOUT.into()
}

/// Step 1: what to lock in each region, in key order.
async fn divide_by_region(
    context: &ProxyContext,
    plan: &TxnPlan,
    call: RequestContext,
) -> Result<Vec<ParticipantPlan>, TxnAttemptError> {
    let mut pieces = Vec::new();
    for (span, exclusive) in &plan.locks {
        let found = context.regions.split_by_region(span, call).await?;
        pieces.extend(found.into_iter().map(|(route, piece)| (route, piece, *exclusive)));
    }
    by_region(pieces, &plan.reads).ok_or(TxnAttemptError::Retry("split"))
}

/// Sends the decision to the primary. From then on the transaction belongs to the primary, whatever the response is.
async fn decide(
    context: &ProxyContext,
    locks: TxnLocks,
    shares: Vec<TxnShare>,
    call: RequestContext,
) -> Result<i64, TxnAttemptError> {
    let txn = locks.txn();
    let revision = locks.decide(shares, call).await.map_err(|why| match why {
        DecideError::Over => TxnAttemptError::Retry("over"),
        DecideError::TooLarge => too_large().into(),
        DecideError::Answer(other) => unexpected(other).into(),
        DecideError::Unknown(status) => status.into(),
    })?;
    context.txn_hints.locks.decided(txn);
    Ok(revision)
}

/// Divides `writes` into the shares of the locks. Wipes stay in the order of their sub-revisions, which have to rise within an entry.
fn divide_into_shares(granted: &[GrantedLock], writes: TxnShare) -> Result<Vec<TxnShare>, Status> {
    let empty = |lock: &GrantedLock| TxnShare { key: lock.key.clone(), token: Some(lock.token), ..TxnShare::default() };
    let mut shares: Vec<TxnShare> = granted.iter().map(empty).collect();
    // In key order, like the locks.
    let ranges: Vec<(&KeyRange, usize)> =
        granted.iter().enumerate().flat_map(|(at, lock)| lock.ranges.iter().map(move |range| (range, at))).collect();
    let lock_of = |key: &[u8]| {
        let behind = ranges.partition_point(|(range, _)| range.start <= key);
        let holding = ranges[..behind].last().filter(|(range, _)| range.contains(key));
        holding
            .map(|(_, at)| *at)
            .ok_or_else(|| Status::internal("braid: a transaction changes a key that it has not locked"))
    };
    for (sub, change) in writes.subs.into_iter().zip(writes.changes) {
        let share = &mut shares[lock_of(&change.key)?];
        share.changes.push(change);
        share.subs.push(sub);
    }
    for wipe in writes.wipes {
        shares[lock_of(&wipe.start)?].wipes.push(wipe);
    }
    // A lock that stays for its wipes is written in the same entry as its share.
    let staying = ranges.iter().filter(|(_, at)| !shares[*at].wipes.is_empty());
    let bytes: usize = staying.map(|(range, _)| range.start.len() + range.end.len() + LOCK_RANGE_BYTES).sum();
    let fits = bytes == 0 || bytes + shares.iter().map(TxnShare::encoded_len).sum::<usize>() <= EFFECT_BYTES_MAX;
    if fits { Ok(shares) } else { Err(too_large()) }
}

/// Evaluates `request` on `read_set`. If that may take long, it runs on another thread, because this one serves other
/// requests.
async fn evaluate_all(
    budget: &MemoryBudget,
    request: &EvalRequest,
    plan: &TxnPlan,
    read_set: TxnReadSet,
    bound: ReadBound,
    leases: &KnownLeases,
) -> Result<Evaluation, TxnAttemptError> {
    if plan.reads.len() + read_set.keys() * plan.range_deletes.max(1) <= EVALUATED_HERE_MAX {
        return evaluate(budget, request, read_set, bound, leases.leases());
    }
    let (budget, request, leases) = (budget.clone(), request.clone(), leases.clone());
    let evaluated = world::off_thread(move || evaluate(&budget, &request, read_set, bound, leases.leases())).await;
    evaluated
        .unwrap_or_else(|why| Err(Status::internal(format!("braid: a transaction was not evaluated: {why}")).into()))
}

fn evaluate(
    budget: &MemoryBudget,
    request: &EvalRequest,
    read_set: TxnReadSet,
    bound: ReadBound,
    leases: EvalLeases<'_>,
) -> Result<Evaluation, TxnAttemptError> {
    // The fetched values are charged already. If they counted against the evaluation, it would wait for its own memory.
    let charge =
        RunningCharge::for_write(budget, request.encoded_len() + read_set.value_bytes() / budget::WRITE_COPIES);
    let context = EvalContext {
        max_seen_revision: bound.revision,
        max_seen_is_fresh: true,
        compacted: bound.compacted,
        effect_bytes_max: EFFECT_BYTES_MAX,
        effect_changes_max: usize::MAX,
        records_read_max: RECORDS_READ_MAX,
        leases,
        defers_ranges: true,
        running_charge: Some(&charge),
    };
    let overlay = Overlay::default();
    let mut evaluated = eval::evaluate(request, &OverlayView { overlay: &overlay, base: &read_set }, &context);
    if let Ok(EvalOutcome::Read { response, .. } | EvalOutcome::Write { response, .. }) = &mut evaluated {
        charge.settle().attach_to_result(response);
    }
    match evaluated {
        Ok(EvalOutcome::TooLarge) if charge.lacked().is_some_and(|bytes| budget.may_fit(bytes)) => {
            Err(budget.shortage().into())
        }
        Ok(EvalOutcome::TooLarge) if charge.lacked().is_some() => Err(budget.rejection().into()),
        Ok(EvalOutcome::Read { response, .. }) => Ok(Evaluation::Read(response)),
        Ok(EvalOutcome::Write { changes, response, .. }) => Ok(Evaluation::Write(changes, read_set.segments, response)),
        Ok(EvalOutcome::Fail { error, .. }) => Err(error.into()),
        Ok(EvalOutcome::TooLarge) => Err(too_large().into()),
        Ok(EvalOutcome::Wait(WaitFor::Lease(_))) => Ok(Evaluation::Unattached),
        Ok(EvalOutcome::Wait(wait)) => {
            Err(Status::internal(format!("braid: unexpected wait with no write in flight: {wait:?}")).into())
        }
        Err(damaged) => {
            broken(Invariant::PlanRead, format_args!("{damaged}"));
            Err(Status::internal(format!("braid: {damaged}")).into())
        }
    }
}

/// Inserts the revisions into a response.
fn with_revisions(mut response: region_response::Result, own: Option<i64>, before: i64) -> region_response::Result {
    let nothing = |seq| unreachable!("nothing was in flight, and yet the response names {seq}");
    eval::fill(&mut response, &nothing, own, before);
    response
}

async fn read_at_bound(
    context: &ProxyContext,
    planned: &PlannedRead,
    bound: ReadBound,
    call: RequestContext,
) -> Result<RangeResponse, TxnAttemptError> {
    snapshot(context, &planned.request(), &planned.span, bound, call).await.map_err(retry_if_compacted)
}

/// Converts the error of a read at a bound.
fn retry_if_compacted(status: Status) -> TxnAttemptError {
    if overtaken(&status, 0) { TxnAttemptError::Retry("compacted") } else { status.into() }
}
