//! Reads the ranges of a transaction over several regions, except for those that read the current value of a single key.
//!
//! Nothing in a transaction depends on its ranges, and what they see is determined by its revision: everything before it (rule R4), with
//! the transaction's own earlier writes on top. So they need no lock (rule M9), and cost no more than separate reads: the regions do the
//! sorting, filtering, limiting and counting.
//!
//! A range with an explicit revision is read before the decision, so that an error stops the transaction. The others are read afterwards.

use std::collections::BTreeMap;

use braid_proto::etcd::etcdserverpb::{
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, request_op::Request as Op, response_op::Response as Done,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::{KeyRange, strip_user};
use braid_proto::key_set::within;
use braid_proto::pb::{Change, RangeDelete, TxnShare, region_response};
use braid_proto::range::{Fetch, fetch, finish, for_each_region, merge};
use braid_store_client::RequestContext;
use braid_store_client::read_revision::ReadBound;
use braid_store_core::eval::{self, EvalRequest, is_separable};
use bytes::Bytes;
use futures::stream::{StreamExt, TryStreamExt};
use tonic::Status;

use crate::context::ProxyContext;
use crate::kv::batch_get;
use crate::kv::range::snapshot;

/// Ranges of a transaction that are read in parallel.
const FANOUT: usize = 16;

/// The transaction's own changes, in order, and their revision.
#[derive(Clone, Debug, Default)]
pub struct OwnWrites {
    changes: Vec<Change>,
    subs: Vec<u32>,
    /// In key order. They contain no key of `changes`.
    range_deletes: Vec<RangeDelete>,
    /// Indexes of each key's changes.
    places: BTreeMap<Bytes, Vec<usize>>,
    revision: i64,
}

impl OwnWrites {
    /// `writes` were made at `revision`.
    pub fn new(writes: TxnShare, revision: i64) -> Self {
        let TxnShare { mut changes, subs, mut wipes, .. } = writes;
        wipes.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        let nothing = |seq| unreachable!("nothing was in flight, and yet a change names {seq}");
        eval::fill_changes(&mut changes, &nothing, revision);
        let mut places: BTreeMap<Bytes, Vec<usize>> = BTreeMap::new();
        for (place, change) in changes.iter().enumerate() {
            places.entry(change.key.clone()).or_default().push(place);
        }
        Self { changes, subs, range_deletes: wipes, places, revision }
    }

    /// The parts of `span` that the first `count` changes have not wiped, in key order.
    fn not_range_deleted(&self, span: &KeyRange, count: usize) -> Vec<KeyRange> {
        let (mut parts, mut start) = (Vec::new(), span.start.clone());
        let from = self.range_deletes.partition_point(|wipe| wipe.end <= span.start);
        let inside = self.range_deletes[from..].iter().take_while(|wipe| wipe.start < span.end);
        for wipe in inside.filter(|wipe| (wipe.first_sub as usize) < count) {
            parts.push(KeyRange { start: std::mem::replace(&mut start, wipe.end.clone()), end: wipe.start.clone() });
        }
        parts.push(KeyRange { start, end: span.end.clone() });
        parts.retain(|part| !part.is_empty());
        parts
    }

    /// The one read that `request` needs after the first `count` changes; `None` if they have wiped a part of its range.
    fn whole_read(&self, request: &RangeRequest, count: usize) -> Option<RangeRequest> {
        let span = KeyRange::user(&request.key, &request.range_end);
        let touched = self.of(&span, count);
        let read = if touched.0.is_empty() { request.clone() } else { touched.widen(request) };
        (self.not_range_deleted(&span, count) == [span]).then_some(read)
    }

    /// The state of the keys in `span` after the first `count` changes.
    fn of(&self, span: &KeyRange, count: usize) -> TouchedKeys {
        let mut touched = TouchedKeys::default();
        for (key, places) in within(&self.places, span) {
            let made = &places[..places.partition_point(|place| (self.subs[*place] as usize) < count)];
            let (Some(first), Some(last)) = (made.first(), made.last()) else { continue };
            let (was_live, change) = (self.changes[*first].supersedes != 0, &self.changes[*last]);
            let key = strip_user(key).unwrap_or_default();
            let record = (!change.delete).then(|| KeyValue {
                key: key.clone(),
                create_revision: change.create_revision,
                mod_revision: self.revision,
                version: change.version,
                value: change.value.clone(),
                lease: change.lease,
            });
            touched.0.insert(key, (was_live, record));
        }
        touched
    }
}

/// Keys changed by the transaction: whether each existed before, and its new value.
#[derive(Debug, Default)]
struct TouchedKeys(BTreeMap<Bytes, (bool, Option<KeyValue>)>);

impl TouchedKeys {
    /// Extends the request so that [`Self::laid_over`] has enough keys, since any changed key may be missing from the result.
    fn widen(&self, request: &RangeRequest) -> RangeRequest {
        let mut wide = for_each_region(request);
        if wide.limit > 0 {
            wide.limit = wide.limit.saturating_add(self.0.len() as i64);
        }
        wide
    }

    /// Combines the changes with `before`, the response to `request` without them.
    fn laid_over(self, request: &RangeRequest, before: RangeResponse) -> RangeResponse {
        let RangeResponse { mut kvs, mut count, more, .. } = before;
        kvs.retain(|kv| !self.0.contains_key(&kv.key));
        for (was_live, now) in self.0.into_values() {
            count += i64::from(now.is_some()) - i64::from(was_live);
            kvs.extend(now);
        }
        kvs.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        if let Fetch::First(first) = fetch(request) {
            kvs.truncate(first);
        }
        let whole = finish(request, kvs, count);
        RangeResponse { more: !request.count_only && (whole.more || more), ..whole }
    }
}

/// A range without a result yet.
struct PendingRangeRead<'a> {
    request: &'a RangeRequest,
    response: &'a mut RangeResponse,
    /// The number of changes that the transaction made before this read.
    after: usize,
}

/// The ranges without a result, on the path that the transaction took according to `answer`.
fn open<'a>(request: &'a EvalRequest, answer: &'a mut region_response::Result) -> Vec<PendingRangeRead<'a>> {
    let (mut found, mut made) = (Vec::new(), 0);
    if let (EvalRequest::Txn(txn), region_response::Result::Txn(answer)) = (request, answer) {
        find(txn, answer, &mut made, &mut found);
    }
    found
}

fn find<'a>(txn: &'a TxnRequest, answer: &'a mut TxnResponse, made: &mut usize, found: &mut Vec<PendingRangeRead<'a>>) {
    let ops = if answer.succeeded { &txn.success } else { &txn.failure };
    for (op, done) in ops.iter().zip(&mut answer.responses) {
        match (op.request.as_ref(), done.response.as_mut()) {
            (Some(Op::RequestRange(request)), Some(Done::ResponseRange(answer))) => {
                found.extend(is_separable(request).then_some(PendingRangeRead {
                    request,
                    response: answer,
                    after: *made,
                }));
            }
            (Some(Op::RequestTxn(nested)), Some(Done::ResponseTxn(answer))) => find(nested, answer, made, found),
            (_, Some(Done::ResponsePut(_))) => *made += 1,
            (_, Some(Done::ResponseDeleteRange(answer))) => *made += answer.deleted as usize,
            _ => {}
        }
    }
}

/// Reads the ranges with an explicit revision, which was validated against `bound`.
///
/// # Errors
/// A revision is compacted, or a region did not respond in time.
pub async fn read_historical(
    context: &ProxyContext,
    request: &EvalRequest,
    answer: &mut region_response::Result,
    bound: ReadBound,
    call: RequestContext,
) -> Result<(), Status> {
    let named = open(request, answer).into_iter().filter(|open| open.request.revision > 0);
    read_all(context, named.collect(), &OwnWrites::default(), bound, call).await
}

/// Reads the other ranges, from the state at the bound and the transaction's own changes.
///
/// # Errors
/// The bound is compacted, or a region did not respond in time.
pub async fn read_current(
    context: &ProxyContext,
    request: &EvalRequest,
    answer: &mut region_response::Result,
    own: &OwnWrites,
    bound: ReadBound,
    call: RequestContext,
) -> Result<(), Status> {
    let unnamed = open(request, answer).into_iter().filter(|open| open.request.revision <= 0);
    read_all(context, unnamed.collect(), own, bound, call).await
}

/// Reads each range into its response, at the bound, which has all changes that the ranges should see.
///
/// # Errors
/// The bound is compacted, or a region did not respond in time.
pub async fn read_all_at(
    context: &ProxyContext,
    ranges: Vec<(&RangeRequest, &mut RangeResponse)>,
    bound: ReadBound,
    call: RequestContext,
) -> Result<(), Status> {
    let open = ranges.into_iter().map(|(request, response)| PendingRangeRead { request, response, after: 0 }).collect();
    read_all(context, open, &OwnWrites::default(), bound, call).await
}

async fn read_all(
    context: &ProxyContext,
    open: Vec<PendingRangeRead<'_>>,
    own: &OwnWrites,
    bound: ReadBound,
    call: RequestContext,
) -> Result<(), Status> {
    let (asked, answers): (Vec<_>, Vec<_>) =
        open.into_iter().map(|open| ((open.request, open.after), open.response)).unzip();
    let whole: Vec<_> = asked.iter().map(|(request, after)| own.whole_read(request, *after)).collect();
    let batch: Vec<&RangeRequest> = whole.iter().flatten().collect();
    let mut batched = Box::pin(batch_get::get_all(context, &batch, bound.revision, call)).await?.into_iter();
    let reads = asked.into_iter().zip(&whole).map(|((request, after), whole)| {
        let before = whole.as_ref().and_then(|_| batched.next()).flatten();
        read(context, request, (own, after), before, bound, call)
    });
    fill(answers, reads.collect()).await
}

/// Reads `request` as it is `after` so many of the `own` changes. `batched` is the response to its [`OwnWrites::whole_read`], if there is one.
async fn read(
    context: &ProxyContext,
    request: &RangeRequest,
    (own, after): (&OwnWrites, usize),
    batched: Option<RangeResponse>,
    bound: ReadBound,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    let span = KeyRange::user(&request.key, &request.range_end);
    let (touched, parts) = (own.of(&span, after), own.not_range_deleted(&span, after));
    if let Some(before) = batched {
        return Ok(if touched.0.is_empty() { before } else { touched.laid_over(request, before) });
    }
    if touched.0.is_empty() && parts == [span] {
        return read_at(context, request, bound, call).await;
    }
    let wide = touched.widen(request);
    let reads: Vec<_> = parts.iter().map(|part| snapshot(context, &wide, part, bound, call)).collect();
    let before: Vec<_> = futures::stream::iter(reads).buffered(FANOUT).try_collect().await?;
    Ok(touched.laid_over(request, merge(&wide, before)))
}

/// Reads `request` at the revision in it, or otherwise at the bound.
///
/// # Errors
/// The revision is compacted, or a region did not respond in time.
async fn read_at(
    context: &ProxyContext,
    request: &RangeRequest,
    bound: ReadBound,
    call: RequestContext,
) -> Result<RangeResponse, Status> {
    let span = KeyRange::user(&request.key, &request.range_end);
    if span.is_empty() { Ok(RangeResponse::default()) } else { snapshot(context, request, &span, bound, call).await }
}

/// Puts the results of `reads` into `answers`, which keep their headers.
///
/// # Errors
/// The first error of a read.
async fn fill(
    answers: Vec<&mut RangeResponse>,
    reads: Vec<impl Future<Output = Result<RangeResponse, Status>>>,
) -> Result<(), Status> {
    let found: Vec<RangeResponse> = futures::stream::iter(reads).buffered(FANOUT).try_collect().await?;
    for (answer, found) in answers.into_iter().zip(found) {
        *answer = RangeResponse { header: answer.header.take(), ..found };
    }
    Ok(())
}

#[cfg(test)]
mod tests;
