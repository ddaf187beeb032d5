//! Range: a region handles ranges within it; a range over several regions is read as one snapshot (rule R4).
//!
//! Over several regions:
//!
//! 1. Take a bound R after the request has arrived (rule Q1). Validate an explicit revision against it.
//! 2. Ask every region for its part at that revision. Order, filters and limit are passed on, so no region sends more than the client may
//!    receive.
//! 3. For a limited request in key order, ask the first region for keys and the others for their counts, all in parallel. If there are not
//!    enough keys, a second round fetches the rest, and by then it is known where they are. Later pages reuse the counts.
//! 4. Combine the parts ([`braid_proto::range`]). The header has R.
//!
//! If a compaction overtakes a request without an explicit revision, it starts again with a new R (rule Q5). Serializable requests are
//! handled differently (`serializable`).

use std::sync::Arc;

use braid_proto::error::{self, EtcdStatus};
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{ReadRequest, RefusalCause, region_request, region_response};
use braid_proto::range::{ends_early, for_each_region, has_filters, merge};
use braid_proto::validate;
use braid_world::sabotage;
use futures::future::{BoxFuture, try_join};
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Status;

use super::serializable;
use crate::admit::memory_wait::refuse_if_too_large;
use crate::context::ProxyContext;
use crate::read_state::page_counts::CountedRanges;
use crate::store_response::unexpected;
use crate::user_range::user_range;
use braid_store_client::RequestContext;
use braid_store_client::read_revision::{self, ReadBound};
use braid_store_client::regions::{CallError, RegionCall};
use braid_store_client::retry;
use braid_store_client::route_table::Route;

/// Regions that one request asks in parallel.
const FANOUT: usize = 64;

/// A part of a range, with the region that has it.
type RoutedRange = (Arc<Route>, KeyRange);

/// Handles a Range.
///
/// # Errors
/// The same as etcd's.
pub async fn range(
    context: &ProxyContext,
    mut request: RangeRequest,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    validate::range(&request)?;
    if request.serializable {
        // Boxed, like the code below: each case needs its own space, and most requests need none of it.
        match Box::pin(serializable::range(context, &request, call)).await {
            // The replicas have not reached this revision. Whether it is in the future is for the leaders to decide. Or the replicas lag so
            // far that what they could return has been compacted.
            Err(status) if is_etcd_error(&status, error::FUTURE_REVISION) || overtaken(&status, request.revision) => {
                request.serializable = false;
            }
            response => return response,
        }
    }
    let span = KeyRange::user(&request.key, &request.range_end);
    if span.is_empty() {
        let bound = read_revision::take(&context.sequencer, call).await?;
        bound.read_at(request.revision)?;
        let header = Some(ResponseHeader { revision: bound.revision, ..Default::default() });
        return Ok(RangeResponse { header, ..Default::default() });
    }
    let is_busy = context.in_flight.count() >= context.config.follower_reads_from;
    // One request to the sequencer serves all gets of a busy proxy. Otherwise every store would send its own.
    if is_busy
        && request.range_end.is_empty()
        && request.revision <= 0
        && !context.regions.has_local()
        && let Some(bound) =
            context.get_bounds.take(|| read_revision::request(&context.sequencer), call.deadline()).await
    {
        context.check_auth_version(call)?;
        match read_region(context, &span, request, ReadPoint { read_at: bound.revision, floor: 0 }, call).await {
            Ok(response) => return Ok(response),
            Err((CallError::Failed(status), _)) if !overtaken(&status, 0) => return Err(status),
            Err((_, unanswered)) => request = unanswered,
        }
    }
    if is_busy
        && let Some(response) = context.regions.try_follower_read(&span, &request, call)
        && let Ok(response) = timeout_at(call.deadline(), response).await
    {
        match response.result {
            Some(region_response::Result::Range(response)) => return Ok(response),
            Some(region_response::Result::Error(error)) if RefusalCause::of(&error.clone().into()).is_memory() => {
                return Err(error.into());
            }
            _ => {}
        }
    }
    match read_region(context, &span, request, ReadPoint::default(), call).await {
        Ok(response) => Ok(response),
        Err((CallError::Failed(status), _)) => Err(status),
        Err((CallError::Spread | CallError::TooLarge, request)) => {
            Box::pin(at_a_bound(context, &request, &span, call)).await
        }
    }
}

/// Whether `status` is this error of etcd's.
pub(crate) fn is_etcd_error(status: &Status, error: EtcdStatus) -> bool {
    status.code() == error.code && status.message() == error.message
}

/// Reads one snapshot of a range over several regions.
async fn at_a_bound(
    context: &ProxyContext,
    request: &RangeRequest,
    span: &KeyRange,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    let mut attempt = 0;
    loop {
        let bound = read_revision::take(&context.sequencer, call.renewed()).await?;
        match snapshot(context, request, span, bound, call.after_auth_check()).await {
            Err(status) if overtaken(&status, request.revision) => back_off(&mut attempt, call.renewed()).await?,
            response => return response,
        }
    }
}

/// Whether a compaction has overtaken a read at a bound, when the client has not named a revision.
pub(crate) fn overtaken(status: &Status, asked: i64) -> bool {
    sabotage!(Q5, return false);
    asked <= 0 && is_etcd_error(status, error::COMPACTED)
}

/// Pauses before a read that was [`overtaken`] starts again, and counts the attempt.
///
/// # Errors
/// A timeout if the request's time is over: "compacted" would be about a revision that the client never named.
pub(crate) async fn back_off(attempt: &mut u32, call: RequestContext) -> Result<(), Status> {
    let end = Instant::now() + retry::pause(*attempt);
    *attempt += 1;
    sleep_until(end.min(call.deadline())).await;
    if call.timeouts.is_over() { Err(error::TIMEOUT.into()) } else { Ok(()) }
}

/// Reads a range at the revision in `request`, or otherwise at the bound.
///
/// # Errors
/// The revision is in the future or compacted, or a region did not respond in time.
pub(crate) async fn snapshot(
    context: &ProxyContext,
    request: &RangeRequest,
    span: &KeyRange,
    bound: ReadBound,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    let read_at = bound.read_at(request.revision)?;
    let part = RangeRequest { revision: read_at, serializable: false, ..for_each_region(request) };
    let response = spread_out(context, part, span.clone(), is_continued(request), call).await?;
    let mut response = merge(request, [response]);
    response.header = Some(ResponseHeader { revision: bound.revision, ..Default::default() });
    Ok(response)
}

/// Reads the first keys of `span`, limited as in `request` and at the revision in it, and moves the start of `span` past them. Returns no
/// keys if there are none left.
///
/// # Errors
/// The revision is compacted, or a region did not respond in time.
pub(crate) async fn next_keys(
    context: &ProxyContext,
    request: RangeRequest,
    span: &mut KeyRange,
    call: RequestContext,
) -> Result<Vec<KeyValue>, Status> {
    while !span.is_empty() {
        let route = context.regions.find(&span.start, call).await?;
        let piece = span.intersect(&route.range);
        let response = read_piece(context, piece.clone(), request.clone(), call.reporting_lost_regions()).await?;
        span.start = match response.kvs.last() {
            Some(last) if response.more => KeyRange::single(user_key(&last.key)).end,
            _ => piece.end,
        };
        if !response.kvs.is_empty() {
            return Ok(response.kvs);
        }
    }
    Ok(Vec::new())
}

/// Whether a client's `request` looks like a later page of a list: it names a revision, or leaves out what is newer than one.
pub(super) fn is_continued(request: &RangeRequest) -> bool {
    request.revision > 0 || request.max_mod_revision > 0
}

/// Asks every region of `span` for its part of `request`, which has an explicit revision, and combines the parts. If it
/// [`is_continued`], counts at that revision are reused.
pub(super) fn spread_out(
    context: &ProxyContext,
    request: RangeRequest,
    span: KeyRange,
    is_continued: bool,
    call: RequestContext,
) -> BoxFuture<'_, Result<RangeResponse, Status>> {
    let call = call.reporting_lost_regions();
    Box::pin(async move {
        let pieces = context.regions.split_by_region(&span, call).await?;
        if let [first, rest @ ..] = &pieces[..]
            && !rest.is_empty()
            && !request.count_only
            && ends_early(&request)
        {
            return page(context, &request, &first.1, rest, is_continued, call).await;
        }
        let asked: Vec<_> = pieces.into_iter().map(|(_, piece)| (piece, request.clone())).collect();
        if request.limit <= 0 && asked.len() > 1 {
            let parts: Result<Vec<_>, _> = read_parallel(context, asked.clone(), call).try_collect().await;
            return match parts {
                Ok(parts) => Ok(merge(&request, parts)),
                Err(status) => {
                    Err(refuse_if_too_large(context, status, read_sequential(context, asked, call), call).await)
                }
            };
        }
        let mut responses = read_parallel(context, asked, call);
        let mut parts = Vec::new();
        while let Some(response) = responses.try_next().await? {
            parts.push(response);
            if parts.len() > 1 {
                parts = vec![merge(&request, parts)];
            }
        }
        Ok(merge(&request, parts))
    })
}

/// A limited read in key order. `count` comes from the counts; keys are only read where they are needed.
async fn page(
    context: &ProxyContext,
    request: &RangeRequest,
    first: &KeyRange,
    rest: &[RoutedRange],
    is_continued: bool,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    // The first region is always asked, and notices if the revision has been compacted.
    let keys = Box::pin(read_piece(context, first.clone(), request.clone(), call));
    let (mut whole, (counted, from)) = try_join(keys, counts(context, request, rest, is_continued, call)).await?;
    whole.count += counted[from..].iter().map(|(_, count)| count).sum::<i64>();
    let behind: Vec<_> = counted[from..].iter().filter(|(_, count)| *count > 0).collect();
    if has_filters(request) {
        return continue_filtered(context, request, whole, &behind, call).await;
    }
    let (mut wanted, mut missing) = (request.limit - whole.kvs.len() as i64, Vec::new());
    for (piece, count) in behind {
        let limit = wanted.min(*count);
        if limit <= 0 {
            break;
        }
        wanted -= limit;
        missing.push((piece.clone(), RangeRequest { limit, ..request.clone() }));
    }
    let parts: Result<Vec<RangeResponse>, _> = read_parallel(context, missing.clone(), call).try_collect().await;
    match parts {
        Ok(parts) => whole.kvs.extend(parts.into_iter().flat_map(|part| part.kvs)),
        Err(status) => {
            drop(whole);
            missing.push((first.clone(), request.clone()));
            return Err(refuse_if_too_large(context, status, read_sequential(context, missing, call), call).await);
        }
    }
    whole.more = whole.count > request.limit;
    Ok(whole)
}

/// Continues a page with filters until a key beyond its limit passes. Counts do not say where that is, so each step asks twice as many
/// pieces as the one before.
async fn continue_filtered(
    context: &ProxyContext,
    request: &RangeRequest,
    mut whole: RangeResponse,
    mut behind: &[&(KeyRange, i64)],
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    let mut at_once = 1;
    while !whole.more && !behind.is_empty() {
        let (next, rest) = behind.split_at(behind.len().min(at_once));
        let part = RangeRequest { limit: (request.limit - whole.kvs.len() as i64).max(1), ..request.clone() };
        let mut responses =
            read_parallel(context, next.iter().map(|(piece, _)| (piece.clone(), part.clone())).collect(), call);
        while !whole.more
            && let Some(response) = responses.try_next().await?
        {
            whole = merge(request, [whole, RangeResponse { count: 0, ..response }]);
        }
        (behind, at_once) = (rest, 2 * at_once);
    }
    Ok(whole)
}

/// The counts of `pieces` at the revision of `request`, and the position of the first one.
async fn counts(
    context: &ProxyContext,
    request: &RangeRequest,
    pieces: &[RoutedRange],
    is_continued: bool,
    call: RequestContext,
) -> Result<(CountedRanges, usize), Status> {
    let all = KeyRange { start: pieces[0].1.start.clone(), end: pieces[pieces.len() - 1].1.end.clone() };
    if is_continued && let Some(known) = context.page_counts.find(request.revision, &all) {
        return Ok(known);
    }
    // Only a restore adds keys to a revision that can be read already.
    let is_final = context.heartbeater.status().closure.is_none();
    let count = RangeRequest { count_only: true, ..request.clone() };
    let responses =
        read_parallel(context, pieces.iter().map(|(_, piece)| (piece.clone(), count.clone())).collect(), call);
    let responses: Vec<RangeResponse> = responses.try_collect().await?;
    let counted: CountedRanges =
        pieces.iter().zip(responses).map(|((_, piece), response)| (piece.clone(), response.count)).collect();
    if is_final {
        context.page_counts.keep(request.revision, Arc::clone(&counted));
    }
    Ok((counted, 0))
}

/// Asks for several pieces in parallel. The responses are in the order of the pieces.
fn read_parallel(
    context: &ProxyContext,
    asked: Vec<(KeyRange, RangeRequest)>,
    call: RequestContext,
) -> BoxStream<'_, Result<RangeResponse, Status>> {
    let ask = move |(piece, request)| read_piece(context, piece, request, call);
    futures::stream::iter(asked).map(ask).buffered(FANOUT).boxed()
}

/// The same, one piece at a time.
fn read_sequential(
    context: &ProxyContext,
    asked: Vec<(KeyRange, RangeRequest)>,
    call: RequestContext,
) -> BoxStream<'_, Result<RangeResponse, Status>> {
    let ask = move |(piece, request)| read_piece(context, piece, request, call);
    futures::stream::iter(asked).then(ask).boxed()
}

/// Reads a [`snapshot`] of each span, one at a time.
pub(crate) fn snapshots_in_turn(
    context: &ProxyContext,
    asked: Vec<(KeyRange, RangeRequest)>,
    bound: ReadBound,
    call: RequestContext,
) -> BoxStream<'_, Result<RangeResponse, Status>> {
    let read = move |(span, request): (KeyRange, RangeRequest)| async move {
        snapshot(context, &request, &span, bound, call).await
    };
    futures::stream::iter(asked).then(read).boxed()
}

/// Asks for one piece, which may have been split into several regions in the meantime.
async fn read_piece(
    context: &ProxyContext,
    span: KeyRange,
    request: RangeRequest,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    let (key, range_end) = user_range(&span);
    let at = ReadPoint { read_at: request.revision, floor: request.revision };
    let request = RangeRequest { key, range_end, ..request };
    match read_region(context, &span, request, at, call).await {
        Ok(response) => Ok(response),
        Err((CallError::Failed(status), _)) => Err(status),
        Err((CallError::Spread | CallError::TooLarge, request)) => {
            spread_out(context, request, span, false, call).await
        }
    }
}

/// The state that a region is asked for.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadPoint {
    /// Revision of the snapshot; 0 means the newest.
    pub read_at: i64,
    /// For a serializable read: the revision that the replica's response must cover.
    pub floor: i64,
}

/// Asks one region. Returns the request if its range, `span`, is spread over several.
pub(super) async fn read_region(
    context: &ProxyContext,
    span: &KeyRange,
    request: RangeRequest,
    ReadPoint { read_at, floor }: ReadPoint,
    call: RequestContext,
) -> Result<RangeResponse, (CallError, RangeRequest)> {
    let op = region_request::Op::Read(ReadRequest { range: Some(request), read_at, floor, ..ReadRequest::default() });
    let within = |range: &KeyRange| range.contains_range(span);
    let region_call = RegionCall { anchor: &span.start, within, op: &op };
    let failed = match context.regions.call(region_call, call).await {
        Ok(region_response::Result::Range(response)) => return Ok(response),
        Ok(other) => CallError::Failed(unexpected(other)),
        Err(failed) => failed,
    };
    let region_request::Op::Read(ReadRequest { range: Some(request), .. }) = op else { unreachable!("built above") };
    Err((failed, request))
}
