//! A DeleteRange over several regions, or of more keys than fit into one entry (rule M8).
//!
//! If there are few keys, it is a transaction like any other. Many keys are neither read nor listed: each region locks its part of the
//! range and counts it; the decision says "all of it", and at which sub-revision each part starts; and the regions write their parts in
//! chunks. A region's part becomes visible only when it is complete.

use std::sync::Arc;

use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, RangeRequest, ResponseHeader};
use braid_proto::key::KeyRange;
use braid_proto::pb::{Share, Wipe, region_response};
use braid_store_client::bound::{self, Bound};
use braid_store_client::deadline::Timeouts;
use braid_store_client::locks::GrantedLock;
use braid_store_core::eval::changes_at_once;
use braid_world::world;
use tonic::Status;

use super::Failed;
use super::attempt::{self, at_bound, decide, parts};
use super::locks;
use super::plan::{Plan, PlannedRead, ReadKind};
use crate::kv::range::{overtaken, snapshot};
use crate::shared::Shared;
use crate::user_range::user_range;

/// Up to this many keys, a delete lists the deleted ones, unless a region handles fewer at a time. Few, because their values may be
/// large: a region copies all of them to its history at once, and can wait for disk space only between chunks.
const LISTED_KEYS_MAX: usize = 16;

/// Runs a DeleteRange.
pub async fn delete(
    shared: &Arc<Shared>,
    request: &DeleteRangeRequest,
    again: bool,
    timeouts: Timeouts,
) -> Result<region_response::Result, Failed> {
    let span = KeyRange::user(&request.key, &request.range_end);
    let bound = bound::take(&shared.numbers, timeouts).await?;
    let listed = world::limit(LISTED_KEYS_MAX).min(changes_at_once()) as i64;
    let keys = count(shared, &span, bound, timeouts).await?;
    if keys == 0 {
        return Ok(answer(0, bound.revision, Vec::new()));
    }
    if keys <= listed {
        match Box::pin(attempt::delete(shared, request, again, timeouts)).await {
            // The keys are few, but very long.
            Err(Failed::TooLarge) => {}
            done => return done,
        }
    }
    wipe(shared, request, &span, timeouts).await
}

async fn wipe(
    shared: &Arc<Shared>,
    request: &DeleteRangeRequest,
    span: &KeyRange,
    timeouts: Timeouts,
) -> Result<region_response::Result, Failed> {
    let reads = vec![PlannedRead { span: span.clone(), kind: ReadKind::Count }];
    let plan = Plan { locks: vec![(span.clone(), true)], reads, ..Plan::default() };
    let parts = parts(shared, &plan, timeouts).await?;
    let (locks, taken) = locks::take(shared, &parts, false, timeouts).await?;
    let counts: Vec<i64> = taken.iter().map(|lock| lock.data.iter().map(|data| data.count).sum()).collect();
    let deleted: i64 = counts.iter().sum();
    if deleted == 0 || request.prev_kv {
        let bound = bound::take(&shared.numbers, timeouts).await?;
        if deleted == 0 {
            locks::end(shared, locks, timeouts).await?;
            return Ok(answer(0, bound.revision, Vec::new()));
        }
        // The range is locked, so the keys at the bound are those that will be deleted.
        let (key, range_end) = user_range(span);
        let all = RangeRequest { key, range_end, ..RangeRequest::default() };
        let prev_kvs = at_bound(shared, all, span, bound, timeouts.under_locks()).await?;
        let revision = decide(shared, locks, shares(&taken, &counts)?, timeouts).await?;
        return Ok(answer(deleted, revision, prev_kvs));
    }
    let revision = decide(shared, locks, shares(&taken, &counts)?, timeouts).await?;
    Ok(answer(deleted, revision, Vec::new()))
}

/// The shares of the regions. Deletes are numbered in key order.
fn shares(taken: &[GrantedLock], counts: &[i64]) -> Result<Vec<Share>, Failed> {
    let mut first = 0_u32;
    let mut shares = Vec::with_capacity(taken.len());
    for (lock, count) in taken.iter().zip(counts) {
        let mut share = Share { key: lock.key.clone(), token: Some(lock.token), ..Share::default() };
        if *count > 0 {
            let wipe = |range: &KeyRange| Wipe {
                start: range.start.clone(),
                end: range.end.clone(),
                first_sub: first,
                lease: 0,
            };
            share.wipes = lock.ranges.iter().map(wipe).collect();
        }
        shares.push(share);
        first = u32::try_from(*count)
            .ok()
            .and_then(|count| first.checked_add(count))
            .ok_or_else(|| Status::resource_exhausted("braid: one request can delete at most 2^32 keys"))?;
    }
    Ok(shares)
}

async fn count(shared: &Shared, span: &KeyRange, bound: Bound, timeouts: Timeouts) -> Result<i64, Failed> {
    let (key, range_end) = user_range(span);
    let count = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    match snapshot(shared, &count, span, bound, timeouts).await {
        Ok(answer) => Ok(answer.count),
        Err(status) if overtaken(&status, 0) => Err(Failed::Again("compacted")),
        Err(status) => Err(status.into()),
    }
}

fn answer(deleted: i64, revision: i64, prev_kvs: Vec<braid_proto::etcd::mvccpb::KeyValue>) -> region_response::Result {
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    region_response::Result::DeleteRange(DeleteRangeResponse { header, deleted, prev_kvs })
}
