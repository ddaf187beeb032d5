//! The keys of a lease, from every region that may have some. Regions list them in pages.

use braid_proto::id::RegionId;
use braid_proto::key::{KeyRange, strip_user};
use braid_proto::pb::{
    AttachedKeysRequest, AttachedKeysResponse, LeaseRange, ListedKeys, region_request, region_response,
};
use braid_store_client::RequestContext;
use braid_store_client::regions::{CallError, RegionCall};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{StreamExt, TryStreamExt};
use tonic::Status;

use super::list_charge::ListCharge;
use crate::context::ProxyContext;
use crate::store_response::unexpected;

/// The number of regions that are asked in parallel.
const FANOUT: usize = 64;
/// The memory that a key takes besides its name, in bytes. The name is in memory twice while the response is encoded.
const KEY_BYTES: usize = 128;

/// The etcd keys that are attached to the lease `id`, in order. All of them are in `ranges`. Keys in the sorted ranges `skipped` may be
/// left out.
///
/// # Errors
/// A region does not respond in time, or there is no memory for the keys.
pub async fn of_lease(
    context: &ProxyContext,
    id: i64,
    ranges: Vec<LeaseRange>,
    skipped: &[KeyRange],
    call: RequestContext,
) -> Result<Vec<Bytes>, Status> {
    let spans = ranges.into_iter().map(|range| KeyRange { start: range.start, end: range.end }).collect();
    let paid = ListCharge::default();
    let mut keys = keys_in(context, &paid, id, spans, skipped, call).await?;
    keys.sort_unstable();
    Ok(keys)
}

/// The keys in all regions that overlap `spans`, which are in order. Each region is asked once, because it lists all its keys.
fn keys_in<'a>(
    context: &'a ProxyContext,
    paid: &'a ListCharge,
    id: i64,
    spans: Vec<KeyRange>,
    skipped: &'a [KeyRange],
    call: RequestContext,
) -> BoxFuture<'a, Result<Vec<Bytes>, Status>> {
    Box::pin(async move {
        let lookups: Vec<_> = spans.iter().map(|span| context.regions.split_by_region(span, call)).collect();
        let routed: Vec<_> = futures::stream::iter(lookups).buffered(FANOUT).try_collect().await?;
        let mut pieces: Vec<(RegionId, KeyRange)> = Vec::new();
        for (route, piece) in routed.into_iter().flatten() {
            if skipped.iter().any(|range| range.contains_range(&piece)) {
                continue;
            }
            match pieces.last_mut().filter(|(region, _)| *region == route.region) {
                Some((_, joined)) => joined.end = piece.end,
                None => pieces.push((route.region, piece)),
            }
        }
        let asked: Vec<_> =
            pieces.into_iter().map(|(_, piece)| keys_of_piece(context, paid, id, piece, skipped, call)).collect();
        let found: Vec<Vec<Bytes>> = futures::stream::iter(asked).buffered(FANOUT).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    })
}

/// The keys of `piece`, which was a single region when it was looked up.
async fn keys_of_piece(
    context: &ProxyContext,
    paid: &ListCharge,
    id: i64,
    piece: KeyRange,
    skipped: &[KeyRange],
    call: RequestContext,
) -> Result<Vec<Bytes>, Status> {
    match list(context, paid, id, &piece, skipped, call).await {
        Ok(region_response::Result::AttachedKeys(response)) => {
            // After a merge, the region also lists the keys of other pieces.
            Ok(response.keys.iter().filter(|key| piece.contains(key)).filter_map(strip_user).collect())
        }
        Ok(other) => Err(unexpected(other)),
        Err(CallError::Failed(status)) => Err(status),
        Err(CallError::Spread | CallError::TooLarge) => keys_in(context, paid, id, vec![piece], skipped, call).await,
    }
}

/// The response of the region of `piece`, with the keys of all its pages.
async fn list(
    context: &ProxyContext,
    paid: &ListCharge,
    id: i64,
    piece: &KeyRange,
    skipped: &[KeyRange],
    call: RequestContext,
) -> Result<region_response::Result, CallError> {
    let skipped = skipped.iter().filter(|range| range.overlaps(piece)).cloned();
    let skipped: Vec<_> = skipped.map(|KeyRange { start, end }| LeaseRange { start, end }).collect();
    let (mut keys, mut after) = (Vec::new(), ListedKeys { skipped: skipped.clone(), ..ListedKeys::default() });
    loop {
        let op = region_request::Op::AttachedKeys(AttachedKeysRequest { lease: id, close: false, after: Some(after) });
        let within = |range: &KeyRange| range.contains_range(piece);
        let mut page = match context.regions.call(RegionCall { anchor: &piece.start, within, op: &op }, call).await? {
            region_response::Result::AttachedKeys(page) => page,
            other => return Ok(other),
        };
        paid.add(context, page.keys.iter().map(|key| 2 * key.len() + KEY_BYTES).sum()).map_err(CallError::Failed)?;
        keys.append(&mut page.keys);
        if !page.more {
            return Ok(region_response::Result::AttachedKeys(AttachedKeysResponse { keys, ..page }));
        }
        after = ListedKeys { count: page.count, first: page.first, last: page.last, skipped: skipped.clone() };
    }
}
