//! Transactions whose keys are in one region, except for ranges that are read separately. The region runs them like any other, without
//! locks. Their ranges are read after that, at the transaction's revision or the one before it.
//!
//! Two kinds need locks nevertheless. A range between two writes of its keys sees a state that exists at no revision, and only a
//! coordinator can compute it. And a range with an explicit revision has to be read first, while the transaction can still be stopped.

use std::collections::BTreeMap;

use braid_proto::etcd::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op::Request as Op,
    response_op::Response as Done,
};
use braid_proto::key::{KeyRange, strip_user};
use braid_proto::key_set::KeySet;
use braid_proto::pb::{region_request, region_response};
use braid_proto::span::txn_writes;
use braid_store_client::RequestContext;
use braid_store_client::read_revision::ReadBound;
use braid_store_client::regions::{CallError, RegionCall};
use braid_store_core::eval::is_separable;
use braid_world::sabotage;
use bytes::Bytes;
use futures::future::try_join_all;
use tonic::Status;

use super::TxnAttemptError;
use super::plan::TxnPlan;
use super::range_reads;
use super::two_phase::{committed_but_unread, wait_for_range_regions};
use crate::admit::memory_wait::MemoryWait;
use crate::context::ProxyContext;
use crate::kv::range::overtaken;
use crate::store_response::unexpected;

/// Runs `txn` without two-phase commit if one region can evaluate it. `None`: no region can.
pub async fn run(
    context: &ProxyContext,
    txn: &TxnRequest,
    plan: &TxnPlan,
    call: RequestContext,
) -> Result<Option<TxnResponse>, TxnAttemptError> {
    let Some((first, _)) = plan.locks.first().filter(|_| !plan.range_reads.is_empty()) else { return Ok(None) };
    if names_revision(txn) || reads_between(txn) {
        return Ok(None);
    }
    let writes = txn_writes(txn);
    if writes {
        wait_for_range_regions(context, plan, call).await?;
    }
    let own = without_ranges(txn.clone(), &strip_user(&first.start).unwrap_or_default());
    let within = |range: &KeyRange| plan.locks.iter().all(|(span, _)| range.contains_range(span));
    let op = region_request::Op::Txn(own);
    let region_call = RegionCall { anchor: &first.start, within, op: &op };
    let answer = match context.regions.call(region_call, call).await {
        Ok(region_response::Result::Txn(answer)) => answer,
        Ok(other) => return Err(unexpected(other).into()),
        Err(CallError::Spread | CallError::TooLarge) => return Ok(None),
        Err(CallError::Failed(status)) => return Err(status.into()),
    };
    read_ranges(context, txn, answer, call).await.map(Some)
}

/// Completes `answer`, the response to `txn` [without its ranges](without_ranges).
pub async fn read_ranges(
    context: &ProxyContext,
    txn: &TxnRequest,
    mut answer: TxnResponse,
    call: RequestContext,
) -> Result<TxnResponse, TxnAttemptError> {
    let revision = answer.header.as_ref().map_or(0, |header| header.revision);
    let (mut wait, call) = (MemoryWait::default(), call.after_auth_check());
    loop {
        let mut path = ExecutionPath::default();
        path.follow(txn, &mut answer);
        let changed = !path.written.is_empty();
        match path.read(context, revision, call).await {
            Ok(()) => return Ok(answer),
            Err(why) if changed => {
                wait.after(why, call.deadline()).await.map_err(|why| committed_but_unread(revision, &why))?
            }
            Err(why) if overtaken(&why, 0) => return Err(TxnAttemptError::Retry("compacted")),
            Err(why) => return Err(why.into()),
        }
    }
}

/// The operations of a transaction, in order.
#[derive(Default)]
struct ExecutionPath<'a> {
    /// The keys that the transaction has written so far, each with the number of range reads before that write.
    written: Vec<(KeyRange, usize)>,
    /// Ranges without a result yet.
    open: Vec<(&'a RangeRequest, &'a mut RangeResponse)>,
}

impl<'a> ExecutionPath<'a> {
    fn follow(&mut self, txn: &'a TxnRequest, answer: &'a mut TxnResponse) {
        let ops = if answer.succeeded { &txn.success } else { &txn.failure };
        for (op, done) in ops.iter().zip(&mut answer.responses) {
            match (op.request.as_ref(), done.response.as_mut()) {
                (Some(Op::RequestRange(range)), Some(Done::ResponseRange(answer))) => {
                    self.open.extend(is_separable(range).then_some((range, answer)));
                }
                (Some(Op::RequestPut(put)), _) => self.wrote(&put.key, b""),
                (Some(Op::RequestDeleteRange(delete)), Some(Done::ResponseDeleteRange(answer)))
                    if answer.deleted > 0 =>
                {
                    self.wrote(&delete.key, &delete.range_end);
                }
                (Some(Op::RequestTxn(nested)), Some(Done::ResponseTxn(answer))) => self.follow(nested, answer),
                _ => {}
            }
        }
    }

    fn wrote(&mut self, key: &[u8], range_end: &[u8]) {
        self.written.push((KeyRange::user(key, range_end), self.open.len()));
    }

    /// Reads the remaining ranges. `revision` is the transaction's own, or its bound if it has changed nothing.
    async fn read(self, context: &ProxyContext, revision: i64, call: RequestContext) -> Result<(), Status> {
        let Self { written, open } = self;
        let before = revision - i64::from(!written.is_empty());
        sabotage!(M9, let before = revision);
        let mut by_revision: BTreeMap<i64, Vec<_>> = BTreeMap::new();
        let (mut written, mut later) = (written.into_iter().rev().peekable(), KeySet::default());
        for (at, (request, answer)) in open.into_iter().enumerate().rev() {
            while let Some((span, _)) = written.next_if(|(_, ranges)| *ranges > at) {
                later.insert(span);
            }
            let written_later = later.overlaps(&KeyRange::user(&request.key, &request.range_end));
            // Its header shows whether there was a write before it.
            let seen = answer.header.as_ref().map_or(revision, |header| header.revision);
            by_revision.entry(if written_later { before } else { seen }).or_default().push((request, answer));
        }
        let mut reads = Vec::new();
        for (revision, ranges) in by_revision {
            reads.push(range_reads::read_all_at(context, ranges, ReadBound { revision, compacted: 0 }, call));
        }
        try_join_all(reads).await.map(drop)
    }
}

/// Replaces the ranges in `txn` by others that cost the region of `key` nothing and return the same headers.
pub fn without_ranges(mut txn: TxnRequest, key: &Bytes) -> TxnRequest {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestRange(range)) if is_separable(range) => {
                *range = RangeRequest {
                    key: key.clone(),
                    revision: range.revision,
                    count_only: true,
                    ..RangeRequest::default()
                };
            }
            Some(Op::RequestTxn(nested)) => *nested = without_ranges(std::mem::take(nested), key),
            _ => {}
        }
    }
    txn
}

fn names_revision(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestRange(range)) => range.revision > 0,
        Some(Op::RequestTxn(nested)) => names_revision(nested),
        _ => false,
    })
}

/// Whether `txn` may write keys of one of its ranges both before and after it. For nested transactions, both branches count, one after the
/// other.
pub fn reads_between(txn: &TxnRequest) -> bool {
    [&txn.success, &txn.failure].into_iter().any(|ops| {
        let mut steps = Vec::new();
        add_steps(ops, &mut steps);
        let mut written = KeySet::default();
        let after_writes: Vec<bool> = steps.iter().map(|step| step.meets(&mut written)).collect();
        let mut written = KeySet::default();
        let before_writes = steps.iter().rev().map(|step| step.meets(&mut written));
        before_writes.zip(after_writes.into_iter().rev()).any(|(before, after)| before && after)
    })
}

/// What an operation may do.
enum OpAccess {
    Writes(KeyRange),
    Reads(KeyRange),
}

impl OpAccess {
    /// Whether the operation reads keys in `written`. An operation that writes adds its keys to `written`.
    fn meets(&self, written: &mut KeySet) -> bool {
        match self {
            Self::Reads(span) => written.overlaps(span),
            Self::Writes(span) => {
                written.insert(span.clone());
                false
            }
        }
    }
}

fn add_steps(ops: &[RequestOp], steps: &mut Vec<OpAccess>) {
    for op in ops {
        match &op.request {
            Some(Op::RequestPut(put)) => steps.push(OpAccess::Writes(KeyRange::user(&put.key, b""))),
            Some(Op::RequestDeleteRange(delete)) => {
                steps.push(OpAccess::Writes(KeyRange::user(&delete.key, &delete.range_end)));
            }
            Some(Op::RequestRange(range)) if is_separable(range) => {
                steps.push(OpAccess::Reads(KeyRange::user(&range.key, &range.range_end)));
            }
            Some(Op::RequestTxn(nested)) => {
                add_steps(&nested.success, steps);
                add_steps(&nested.failure, steps);
            }
            Some(Op::RequestRange(_)) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::PutRequest;

    use super::*;

    fn put(key: &str) -> RequestOp {
        let put = PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
        RequestOp { request: Some(Op::RequestPut(put)) }
    }

    fn range(key: &str, range_end: &str) -> RequestOp {
        let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
        RequestOp { request: Some(Op::RequestRange(RangeRequest { key, range_end, ..RangeRequest::default() })) }
    }

    fn txn(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
        TxnRequest { success, failure, ..TxnRequest::default() }
    }

    #[test]
    fn a_range_between_two_writes_of_its_keys_is_told() {
        let between = |txn: TxnRequest| reads_between(&txn);
        let nested = |txn| RequestOp { request: Some(Op::RequestTxn(txn)) };
        assert!(between(txn(vec![put("b"), range("a", "c"), put("b")], vec![])));
        assert!(between(txn(vec![], vec![put("b"), nested(txn(vec![range("a", "c")], vec![])), put("a")])));
        assert!(between(txn(vec![nested(txn(vec![], vec![put("b")])), range("a", "c"), put("a")], vec![])));
        assert!(!between(txn(vec![put("b"), range("a", "c")], vec![range("a", "c"), put("b")])));
        assert!(!between(txn(vec![put("x"), range("a", "c"), put("b"), range("a", "y")], vec![])));
    }
}
