//! Reads what a restore has loaded, while clients cannot. The sequencer must be beyond all of it.

use std::collections::HashMap;

use braid_control::pb::ListRestoredResponse;
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use braid_proto::key::{KeyRange, strip_user, user_key};
use braid_proto::pb::{LeaseRange, UsedLeasesRequest, region_request, region_response};
use braid_store_client::regions::{CallError, RegionCall};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use tonic::Status;

use crate::backup::step;
use crate::context::ProxyContext;
use crate::kv::range::range;
use crate::store_response::unexpected;

const PAGE_KEYS: i64 = 4_096;
/// Regions that are asked in parallel.
const FANOUT: usize = 16;
/// In etcd's notation, the first key, and the end behind all keys.
const UNBOUNDED: Bytes = Bytes::from_static(&[0]);

/// The ranges with keys of each lease.
pub type LeaseRanges = HashMap<i64, Vec<LeaseRange>>;

/// The number of live keys. Regions keep their counts, so it takes no time for each key.
pub async fn count(context: &ProxyContext) -> Result<u64, Status> {
    let all = RangeRequest { key: UNBOUNDED, range_end: UNBOUNDED, count_only: true, ..RangeRequest::default() };
    Ok(range(context, all, step()).await?.count.unsigned_abs())
}

/// The next live keys from `start` on. A page ends with its region, so that it does not have all later regions count their keys.
pub async fn page(context: &ProxyContext, start: Bytes) -> Result<ListRestoredResponse, Status> {
    let key = if start.is_empty() { UNBOUNDED } else { start };
    let end = strip_user(&context.regions.find(&user_key(&key), step()).await?.range.end).unwrap_or_default();
    let range_end = if end.is_empty() { UNBOUNDED } else { end.clone() };
    let request = RangeRequest { key, range_end, limit: PAGE_KEYS, keys_only: true, ..RangeRequest::default() };
    let response = range(context, request, step()).await?;
    let next = response.kvs.last().filter(|_| response.more).map_or(end, |last| [&last.key[..], &[0]].concat().into());
    Ok(ListRestoredResponse { kvs: response.kvs, next })
}

/// The responses to `ranges`, in order.
pub async fn ranges(context: &ProxyContext, ranges: Vec<RangeRequest>) -> Result<Vec<RangeResponse>, Status> {
    let asked: Vec<_> = ranges.into_iter().map(|request| range(context, request, step())).collect();
    stream::iter(asked).buffered(FANOUT).try_collect().await
}

/// The leases of the live keys. Nothing may have been read at `revision` before the last key was loaded.
pub async fn leases(context: &ProxyContext, revision: i64) -> Result<LeaseRanges, Status> {
    leases_in(context, KeyRange::user(b"", &[0]), revision).await
}

fn leases_in(context: &ProxyContext, span: KeyRange, revision: i64) -> BoxFuture<'_, Result<LeaseRanges, Status>> {
    Box::pin(async move {
        let pieces = context.regions.split_by_region(&span, step()).await?;
        let asked: Vec<_> = pieces.into_iter().map(|(_, piece)| leases_of_piece(context, piece, revision)).collect();
        let (mut found, mut all) = (stream::iter(asked).buffered(FANOUT), LeaseRanges::new());
        while let Some(next) = found.try_next().await? {
            next.into_iter().for_each(|(lease, ranges)| all.entry(lease).or_default().extend(ranges));
        }
        Ok(all)
    })
}

/// The same for `piece`, which belonged to a single region when it was looked up.
async fn leases_of_piece(context: &ProxyContext, piece: KeyRange, revision: i64) -> Result<LeaseRanges, Status> {
    let (mut found, mut from) = (LeaseRanges::new(), 0);
    loop {
        let (start, end) = (piece.start.clone(), piece.end.clone());
        let ranges = vec![LeaseRange { start: start.clone(), end: end.clone() }];
        let op = region_request::Op::UsedLeases(UsedLeasesRequest { revision, start, end, from });
        let within = |range: &KeyRange| range.contains_range(&piece);
        match context.regions.call(RegionCall { anchor: &piece.start, within, op: &op }, step()).await {
            Ok(region_response::Result::UsedLeases(page)) => {
                found.extend(page.leases.into_iter().map(|lease| (lease, ranges.clone())));
                from = page.next;
            }
            Ok(other) => return Err(unexpected(other)),
            Err(CallError::Failed(status)) => return Err(status),
            Err(CallError::Spread | CallError::TooLarge) => return leases_in(context, piece, revision).await,
        }
        if from == 0 {
            return Ok(found);
        }
    }
}
