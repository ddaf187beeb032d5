//! Txn: a region handles transactions within it.
//!
//! Over several regions, the simplest kind of transaction, without compares and with only ranges in the branch that runs, is a set of reads
//! from one snapshot. `transact` handles all others. A transaction without any key only asks for the current revision, which any region can
//! answer.

use std::ops::ControlFlow;
use std::sync::Arc;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse, request_op, response_op,
};
use braid_proto::key::{KeyRange, TAG_USER};
use braid_proto::pb::{region_request, region_response};
use braid_proto::span::{txn_spans, txn_within};
use braid_proto::validate::{self, TXN_LEVELS_MAX};
use braid_store_core::eval::{EvalRequest, is_compacted_in_txn};
use bytes::Bytes;
use futures::stream::{StreamExt, TryStreamExt};
use tonic::Status;

use super::batch_get;
use super::range::{back_off, overtaken, snapshot, snapshots_in_turn};
use crate::admit::memory_wait::refuse_if_too_large;
use crate::context::ProxyContext;
use crate::store_response::unexpected;
use crate::transact;
use braid_store_client::RequestContext;
use braid_store_client::read_revision::{self, ReadBound};
use braid_store_client::regions::{CallError, RegionCall};

/// Ranges of a transaction that are read in parallel.
const FANOUT: usize = 16;

/// Handles a Txn.
///
/// # Errors
/// The same as etcd's. It is also rejected if transactions are nested too deeply.
pub async fn txn(
    context: &Arc<ProxyContext>,
    request: TxnRequest,
    call: RequestContext,
) -> Result<TxnResponse, Status> {
    validate::txn(&request, context.config.max_txn_ops)?;
    validate::size(&request, context.config.max_request_bytes)?;
    if !validate::has_levels_at_most(TXN_LEVELS_MAX, &request) {
        return Err(nested_too_deeply());
    }
    let anchor = first_key(&request).unwrap_or(Bytes::from_static(&[TAG_USER]));
    let op = region_request::Op::Txn(request);
    let region_request::Op::Txn(request) = &op else { unreachable!("built above") };
    let within = |range: &KeyRange| txn_within(request, range);
    match context.regions.call(RegionCall { anchor: &anchor, within, op: &op }, call).await {
        Ok(region_response::Result::Txn(answer)) => Ok(answer),
        Ok(other) => Err(unexpected(other)),
        Err(CallError::Failed(status)) => Err(status),
        Err(CallError::Spread | CallError::TooLarge) => match reads(request) {
            Some(reads) => at_a_bound(context, &reads, call).await,
            None => {
                let region_request::Op::Txn(request) = op else { unreachable!("built above") };
                match transact::run(context, EvalRequest::Txn(request), call).await? {
                    region_response::Result::Txn(answer) => Ok(answer),
                    other => Err(unexpected(other)),
                }
            }
        },
    }
}

/// The error for a transaction with too many levels.
pub(super) fn nested_too_deeply() -> Status {
    let why = format!("braid: the request is nested too deeply: transactions can have up to {TXN_LEVELS_MAX} levels");
    Status::invalid_argument(why)
}

/// Some internal key of the transaction.
fn first_key(txn: &TxnRequest) -> Option<Bytes> {
    let mut first = None;
    let found = txn_spans(txn, &mut |span| match span.is_empty() {
        true => ControlFlow::Continue(()),
        false => {
            first = Some(span.start);
            ControlFlow::Break(())
        }
    });
    found.is_break().then_some(first).flatten()
}

/// The ranges, if the transaction always runs only ranges.
fn reads(txn: &TxnRequest) -> Option<Vec<&RangeRequest>> {
    let range = |op: &request_op::Request| matches!(op, request_op::Request::RequestRange(_));
    let only_ranges = txn.success.iter().all(|op| op.request.as_ref().is_some_and(range));
    let ranges = txn.success.iter().filter_map(|op| match &op.request {
        Some(request_op::Request::RequestRange(range)) => Some(range),
        _ => None,
    });
    (txn.compare.is_empty() && only_ranges).then(|| ranges.collect())
}

/// Reads all ranges at one bound.
async fn at_a_bound(
    context: &ProxyContext,
    ranges: &[&RangeRequest],
    call: RequestContext,
) -> Result<TxnResponse, Status> {
    let mut attempt = 0;
    loop {
        let bound = read_revision::take(&context.sequencer, call).await?;
        match read_all(context, ranges, bound, call.after_auth_check()).await {
            Err((status, asked)) if overtaken(&status, asked) => back_off(&mut attempt, call).await?,
            Err((status, _)) => {
                let asked =
                    ranges.iter().map(|&range| (KeyRange::user(&range.key, &range.range_end), range.clone())).collect();
                let parts = snapshots_in_turn(context, asked, bound, call);
                return Err(refuse_if_too_large(context, status, parts, call).await);
            }
            Ok(responses) => {
                let header = header(bound);
                return Ok(TxnResponse { header, succeeded: true, responses });
            }
        }
    }
}

/// Reads all ranges. An error comes with the revision that its range has named.
async fn read_all(
    context: &ProxyContext,
    ranges: &[&RangeRequest],
    bound: ReadBound,
    call: RequestContext,
) -> Result<Vec<ResponseOp>, (Status, i64)> {
    // All revisions are validated before anything is read.
    for range in ranges {
        bound.read_at(range.revision).map_err(|status| (status.into(), 1))?;
        if is_compacted_in_txn(range.revision, bound.compacted) {
            return Err((error::COMPACTED.into(), 1));
        }
    }
    let mut answers = batch_get::get_all(context, ranges, bound.revision, call).await.map_err(|status| (status, 0))?;
    let open = ranges.iter().zip(&answers).filter(|(_, answer)| answer.is_none());
    let reads: Vec<_> = open.map(|(range, _)| read(context, range, bound, call)).collect();
    let read: Vec<_> = futures::stream::iter(reads).buffered(FANOUT).try_collect().await?;
    answers.iter_mut().filter(|answer| answer.is_none()).zip(read).for_each(|(open, answer)| *open = Some(answer));
    let op = |answer| response_op::Response::ResponseRange(RangeResponse { header: header(bound), ..answer });
    Ok(answers.into_iter().map(|answer| ResponseOp { response: answer.map(op) }).collect())
}

async fn read(
    context: &ProxyContext,
    range: &RangeRequest,
    bound: ReadBound,
    call: RequestContext,
) -> Result<RangeResponse, (Status, i64)> {
    let span = KeyRange::user(&range.key, &range.range_end);
    snapshot(context, range, &span, bound, call).await.map_err(|status| (status, range.revision))
}

fn header(bound: ReadBound) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: bound.revision, ..Default::default() })
}
