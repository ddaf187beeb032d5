//! What is rejected before anything is read, in etcd's order: the first problem in a request decides which error it gets.
//!
//! A transaction is checked in this order: the number of operations, the keys of the compares, every operation of both branches (nested
//! ones with the rest of the budget), and then for each branch that no key is changed twice.

use std::collections::BTreeSet;

use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use super::ModelError;
use super::etcd_error::{
    DUPLICATE_KEY, EMPTY_KEY, INVALID_SORT, KEY_NOT_FOUND, LEASE_PROVIDED, TOO_MANY_OPS, VALUE_PROVIDED,
};
use crate::ranges::covers;

/// etcd's default of `--max-txn-ops`.
pub const MAX_TXN_OPS: usize = 128;

/// Whether a range has no end.
pub fn is_open_ended(range_end: &[u8]) -> bool {
    range_end == [0]
}

pub(super) fn range(request: &RangeRequest) -> Result<(), ModelError> {
    key(&request.key)?;
    let known = (0..=2).contains(&request.sort_order) && (0..=4).contains(&request.sort_target);
    if known { Ok(()) } else { Err(INVALID_SORT) }
}

pub(super) fn put(request: &PutRequest) -> Result<(), ModelError> {
    key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(LEASE_PROVIDED);
    }
    Ok(())
}

pub(super) fn delete_range(request: &DeleteRangeRequest) -> Result<(), ModelError> {
    key(&request.key)
}

pub(super) fn txn(request: &TxnRequest) -> Result<(), ModelError> {
    operations(request, MAX_TXN_OPS)?;
    changes(&request.success)?;
    changes(&request.failure)?;
    Ok(())
}

fn key(key: &[u8]) -> Result<(), ModelError> {
    if key.is_empty() { Err(EMPTY_KEY) } else { Ok(()) }
}

fn operations(request: &TxnRequest, budget: usize) -> Result<(), ModelError> {
    let used = request.compare.len().max(request.success.len()).max(request.failure.len());
    if used > budget {
        return Err(TOO_MANY_OPS);
    }
    for compare in &request.compare {
        key(&compare.key)?;
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Op::RequestRange(request)) => range(request)?,
            Some(Op::RequestPut(request)) => put(request)?,
            Some(Op::RequestDeleteRange(request)) => delete_range(request)?,
            Some(Op::RequestTxn(request)) => operations(request, budget - used)?,
            None => return Err(KEY_NOT_FOUND),
        }
    }
    Ok(())
}

/// Keys that a branch may put, and ranges that it may delete, including those of nested transactions.
#[derive(Default)]
struct BranchWriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<(&'a [u8], &'a [u8])>,
}

/// Collects the changes, or finds a key that would be put twice, or put and deleted. Deletes of this level conflict with every put, but
/// deletes of a nested transaction only with later ones. So, like etcd, this misses a put in a nested transaction if a later nested one
/// deletes its key.
fn changes(branch: &[RequestOp]) -> Result<BranchWriteSet<'_>, ModelError> {
    let mut all = BranchWriteSet::default();
    for op in branch {
        if let Some(Op::RequestDeleteRange(delete)) = &op.request {
            all.deletes.push((&delete.key, &delete.range_end));
        }
    }
    for op in branch {
        if let Some(Op::RequestTxn(nested)) = &op.request {
            let success = changes(&nested.success)?;
            let failure = changes(&nested.failure)?;
            // Only one of the two branches runs, so both may put the same keys.
            for key in success.puts.union(&failure.puts) {
                all.put(key)?;
            }
            all.deletes.extend(success.deletes);
            all.deletes.extend(failure.deletes);
        }
    }
    for op in branch {
        if let Some(Op::RequestPut(put)) = &op.request {
            all.put(&put.key)?;
        }
    }
    Ok(all)
}

impl<'a> BranchWriteSet<'a> {
    /// etcd does not notice if a delete without an end covers the key: such a transaction changes it twice in one revision.
    fn put(&mut self, key: &'a [u8]) -> Result<(), ModelError> {
        let deleted = self.deletes.iter().any(|(start, end)| !is_open_ended(end) && covers(start, end, key));
        match deleted || !self.puts.insert(key) {
            true => Err(DUPLICATE_KEY),
            false => Ok(()),
        }
    }
}
