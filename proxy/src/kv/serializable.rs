//! Serializable ranges: any replica answers without a quorum (rule Q4), but never with data older than what clients of this proxy may have
//! seen.
//!
//! 1. Take the newest revision that they may have seen ([`crate::read_state::seen_revision`]), the floor. Replicas catch up to it by
//!    themselves, and usually have it already.
//! 2. Within one region, a replica answers at its own frontier.
//! 3. Over several regions, all replicas read at the floor, which gives one snapshot. If a replica cannot catch up to it because its region
//!    has no leader, the replicas are asked for their frontiers, and all of them read at the lowest. That is still one snapshot, but
//!    possibly an old one.

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use braid_proto::key::KeyRange;
use braid_proto::pb::{FrontierRequest, FrontierResponse, region_request, region_response};
use braid_proto::range::{RevisionFilter, for_each_region, merge};
use braid_store_client::RequestContext;
use braid_store_client::read_revision::{ReadBound, is_compacted};
use braid_store_client::regions::{CallError, RegionCall};
use braid_world::sabotage;
use futures::stream::{StreamExt, TryStreamExt};
use tonic::Status;

use super::range::{ReadPoint, is_continued, is_etcd_error, read_region, spread_out};
use crate::context::ProxyContext;
use crate::store_response::unexpected;

/// Replicas that are asked for their frontiers in parallel.
const FANOUT: usize = 64;

/// Handles a serializable Range.
///
/// # Errors
/// The same as etcd's; also "future" for a revision that the replicas have not reached yet.
pub async fn range(
    context: &ProxyContext,
    request: &RangeRequest,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    // A `revision` above the floor is left to the leaders. A filter would silently get older data.
    let filter = RevisionFilter::of(request).map(RevisionFilter::seen_revision).fold(0, i64::max);
    let floor = context.seen.floor_naming(&context.sequencer, filter, call.deadline()).await;
    sabotage!(N7, let floor = floor.max(request.revision));
    if is_compacted(request.revision, context.seen.compacted()) {
        return Err(error::COMPACTED.into());
    }
    let span = KeyRange::user(&request.key, &request.range_end);
    if span.is_empty() {
        let revision = floor.max(1);
        read_at(request, revision)?;
        return Ok(RangeResponse { header: header(revision), ..RangeResponse::default() });
    }
    covering(context, request, &span, floor, call).await
}

/// The response of the nearest replicas to `request`, whose keys are `span`, however old their data is. Used for guesses.
///
/// # Errors
/// None of them responds in time.
pub async fn nearest(
    context: &ProxyContext,
    request: RangeRequest,
    span: &KeyRange,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    covering(context, &RangeRequest { serializable: true, ..request }, span, 0, call).await
}

async fn covering(
    context: &ProxyContext,
    request: &RangeRequest,
    span: &KeyRange,
    floor: i64,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    match read_region(context, span, request.clone(), ReadPoint { read_at: 0, floor }, call).await {
        Ok(response) => Ok(response),
        Err((CallError::Failed(status), _)) => Err(status),
        Err((CallError::Spread | CallError::TooLarge, _)) => spread(context, request, span, floor, call).await,
    }
}

async fn spread(
    context: &ProxyContext,
    request: &RangeRequest,
    span: &KeyRange,
    floor: i64,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    if floor > 0 && request.revision <= floor {
        match snapshot(context, request, span, floor, call).await {
            Err(status) if is_etcd_error(&status, error::FUTURE_REVISION) => {}
            response => return response,
        }
    }
    let frontier = min_frontier(context, span, call).await?;
    snapshot(context, request, span, frontier, call).await
}

/// The revision at which `request` reads from replicas that have reached `newest`. Stores check for compaction themselves.
fn read_at(request: &RangeRequest, newest: i64) -> Result<i64, Status> {
    Ok(ReadBound { revision: newest, compacted: 0 }.read_at(request.revision)?)
}

/// Reads from replicas at the revision in `request`, or otherwise at `newest`. Fails if that is lower.
async fn snapshot(
    context: &ProxyContext,
    request: &RangeRequest,
    span: &KeyRange,
    newest: i64,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    let revision = read_at(request, newest)?;
    let part = RangeRequest { revision, ..for_each_region(request) };
    let response = spread_out(context, part, span.clone(), is_continued(request), call).await?;
    Ok(RangeResponse { header: header(newest), ..merge(request, [response]) })
}

/// The lowest frontier of the regions in `span`.
async fn min_frontier(context: &ProxyContext, span: &KeyRange, call: RequestContext) -> Result<i64, Status> {
    let pieces = context.regions.split_by_region(span, call).await?;
    let asked: Vec<_> = pieces.iter().map(|(_, piece)| frontier(context, piece, call)).collect();
    let frontiers: Vec<i64> = futures::stream::iter(asked).buffered(FANOUT).try_collect().await?;
    frontiers.into_iter().min().ok_or_else(|| Status::internal("braid: no region contains the range"))
}

/// The lowest frontier of replicas of the regions in `piece`, which was a single region when it was looked up.
async fn frontier(context: &ProxyContext, piece: &KeyRange, call: RequestContext) -> Result<i64, Status> {
    let op = region_request::Op::Frontier(FrontierRequest::default());
    let within = |range: &KeyRange| range.contains_range(piece);
    let region_call = RegionCall { anchor: &piece.start, within, op: &op };
    match context.regions.call(region_call, call).await {
        Ok(region_response::Result::Frontier(FrontierResponse { revision, .. })) => Ok(revision),
        Ok(other) => Err(unexpected(other)),
        Err(CallError::Failed(status)) => Err(status),
        Err(CallError::Spread | CallError::TooLarge) => Box::pin(min_frontier(context, piece, call)).await,
    }
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}
