//! Transactions: chooses the branches, checks their operations, runs them.

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{
    RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse, request_op::Request as Op,
    response_op::Response as Done,
};
use bytes::Bytes;

use super::run::{EvalState, EvalStop};
use super::{compare, delete, fail, lease_check, put, range};

/// The branch that a transaction takes, and those of the transactions nested in this branch, in order.
struct BranchPath {
    succeeded: bool,
    nested: Vec<BranchPath>,
}

pub fn txn(run: &mut EvalState<'_>, request: &TxnRequest) -> Result<TxnResponse, EvalStop> {
    let path = choose(run, request)?;
    check(run, request, &path)?;
    let mut response = execute(run, request, &path)?;
    response.header = Some(run.header());
    Ok(response)
}

fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

fn choose(run: &EvalState<'_>, request: &TxnRequest) -> Result<BranchPath, EvalStop> {
    let succeeded = compare::all_hold(run, request)?;
    let mut nested = Vec::new();
    for op in branch(request, succeeded) {
        if let Some(Op::RequestTxn(inner)) = &op.request {
            nested.push(choose(run, inner)?);
        }
    }
    Ok(BranchPath { succeeded, nested })
}

/// Checks the operations that will run, in order, against the state before the transaction. Clients get the first error.
fn check(run: &EvalState<'_>, request: &TxnRequest, path: &BranchPath) -> Result<(), EvalStop> {
    let mut nested = path.nested.iter();
    for op in branch(request, path.succeeded) {
        match &op.request {
            Some(Op::RequestTxn(inner)) => {
                check(run, inner, nested.next().expect("one path for each nested transaction"))?;
            }
            Some(Op::RequestPut(request)) => {
                lease_check::check(run, request)?;
                put::check_kept(run, request)?;
            }
            Some(Op::RequestRange(request)) => range::check(run, request)?,
            Some(Op::RequestDeleteRange(_)) => {}
            None => return Err(fail(error::KEY_NOT_FOUND)),
        }
    }
    Ok(())
}

/// The key that `op` changes, unless it names a range.
fn changed_key(op: &RequestOp) -> Option<&Bytes> {
    match &op.request {
        Some(Op::RequestPut(put)) => Some(&put.key),
        Some(Op::RequestDeleteRange(delete)) if delete.range_end.is_empty() => Some(&delete.key),
        _ => None,
    }
}

/// Runs the operations. The header of a nested transaction is present but empty, as in etcd.
fn execute(run: &mut EvalState<'_>, request: &TxnRequest, path: &BranchPath) -> Result<TxnResponse, EvalStop> {
    let mut nested = path.nested.iter();
    let ops = branch(request, path.succeeded);
    let mut responses = Vec::with_capacity(ops.len());
    let mut looked_up = run.find_applied(ops.iter().filter_map(changed_key))?.into_iter();
    for op in ops {
        let applied = changed_key(op).and_then(|_| looked_up.next());
        let done = match &op.request {
            Some(Op::RequestRange(request)) => Done::ResponseRange(range::range(run, request)?),
            Some(Op::RequestPut(request)) => Done::ResponsePut(put::put(run, request, applied)?),
            Some(Op::RequestDeleteRange(request)) => Done::ResponseDeleteRange(delete::delete(run, request, applied)?),
            Some(Op::RequestTxn(inner)) => {
                Done::ResponseTxn(execute(run, inner, nested.next().expect("one path for each nested transaction"))?)
            }
            None => return Err(fail(error::KEY_NOT_FOUND)),
        };
        responses.push(ResponseOp { response: Some(done) });
    }
    Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded: path.succeeded, responses })
}
