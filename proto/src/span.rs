//! Finds the internal keys that a request accesses, for routing, epoch checks and read barriers.

use std::ops::ControlFlow;

use crate::etcd::etcdserverpb::{RequestOp, TxnRequest, request_op::Request as Op};
use crate::key::KeyRange;

/// Calls `visit` with the range of every compare and operation of `txn`, including both branches and nested transactions, and with whether
/// it may be written. `visit` can stop the walk.
pub fn txn_accesses(txn: &TxnRequest, visit: &mut dyn FnMut(KeyRange, bool) -> ControlFlow<()>) -> ControlFlow<()> {
    for compare in &txn.compare {
        visit(KeyRange::user(&compare.key, &compare.range_end), false)?;
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestRange(range)) => visit(KeyRange::user(&range.key, &range.range_end), false)?,
            Some(Op::RequestPut(put)) => visit(KeyRange::user(&put.key, b""), true)?,
            Some(Op::RequestDeleteRange(delete)) => visit(KeyRange::user(&delete.key, &delete.range_end), true)?,
            Some(Op::RequestTxn(nested)) => txn_accesses(nested, visit)?,
            None => {}
        }
    }
    ControlFlow::Continue(())
}

/// The same as [`txn_accesses`], without whether a range is written.
pub fn txn_spans(txn: &TxnRequest, visit: &mut dyn FnMut(KeyRange) -> ControlFlow<()>) -> ControlFlow<()> {
    txn_accesses(txn, &mut |span, _| visit(span))
}

/// Whether `txn` may change something, in either branch.
pub fn txn_writes(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(op_writes)
}

/// Whether `op` may change something.
pub fn op_writes(op: &RequestOp) -> bool {
    match &op.request {
        Some(Op::RequestPut(_) | Op::RequestDeleteRange(_)) => true,
        Some(Op::RequestTxn(nested)) => txn_writes(nested),
        Some(Op::RequestRange(_)) | None => false,
    }
}

pub fn txn_within(txn: &TxnRequest, range: &KeyRange) -> bool {
    let outside = |span: KeyRange| match range.contains_range(&span) {
        true => ControlFlow::Continue(()),
        false => ControlFlow::Break(()),
    };
    txn_spans(txn, &mut { outside }).is_continue()
}
