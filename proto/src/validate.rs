//! Checks requests as etcd does, before anything is read or written: their size, keys, options and number of operations. Pure. The checks
//! are in etcd's order, so that a request with several faults gets the same error as from etcd. What only braid rejects is checked in the
//! proxy, and its errors start with `braid: `.
//!
//! A transaction is checked in this order: number of operations, empty keys of compares, each operation of both branches (nested
//! transactions get what is left of the limit), then for each branch that no key is changed twice.
//!
//! What counts as "changed twice" is etcd's rule, for each branch: two puts of one key, or a put inside the range of a delete. Deletes may
//! overlap, and the two branches of a transaction may put the same key. The rule has two gaps, which are kept because clients of etcd rely
//! on them. In these cases the operations run in the order in which they are listed, and watches get an event for each:
//!
//! - a put in a nested transaction, and a delete of that key in a *later* nested transaction;
//! - a put inside the range of a delete that is open to the right (`range_end` is one zero byte): "replace everything
//!   from here on by this".

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;

use prost::Message;

use crate::error::{self, EtcdStatus};
use crate::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::etcd::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request as Op,
};

/// The highest `--max-request-bytes`. A write is one raft entry, and a raft message has at most 64 MiB.
pub const REQUEST_BYTES_MAX: usize = 50 << 20;
/// Maximum number of levels of a transaction that contains others. With more, a store could not decode the frame that has it, nor a proxy
/// the response.
pub const TXN_LEVELS_MAX: usize = 48;

/// Checks a Range.
///
/// # Errors
/// If the key is empty, or etcd has no such sort order or target.
pub fn range(request: &RangeRequest) -> Result<(), EtcdStatus> {
    key(&request.key)?;
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err() {
        return Err(error::INVALID_SORT_OPTION);
    }
    Ok(())
}

/// Checks a Put.
///
/// # Errors
/// If the key is empty, or there is a value or lease although the request says to keep the current one.
pub fn put(request: &PutRequest) -> Result<(), EtcdStatus> {
    key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(error::VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(error::LEASE_PROVIDED);
    }
    Ok(())
}

/// Checks a DeleteRange.
///
/// # Errors
/// If the key is empty.
pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), EtcdStatus> {
    key(&request.key)
}

/// Checks a Txn. It may have `ops_max` compares, and as many operations in each branch. A nested transaction may have what the levels above
/// it have left over.
///
/// # Errors
/// Returns the first fault in etcd's order.
pub fn txn(request: &TxnRequest, ops_max: usize) -> Result<(), EtcdStatus> {
    operations(request, ops_max)?;
    changed_once(&request.success)?;
    changed_once(&request.failure)
}

/// Checks the size of a write. `bytes_max` is `--max-request-bytes`.
///
/// # Errors
/// If the encoded request is larger.
pub fn size(request: &impl Message, bytes_max: usize) -> Result<(), EtcdStatus> {
    if request.encoded_len() > bytes_max { Err(error::REQUEST_TOO_LARGE) } else { Ok(()) }
}

/// Whether `txn` has at most this many levels. Without others inside, it has one.
pub fn has_levels_at_most(levels: usize, txn: &TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure);
    levels > 0
        && ops.all(|op| match &op.request {
            Some(Op::RequestTxn(nested)) => has_levels_at_most(levels - 1, nested),
            _ => true,
        })
}

fn key(key: &[u8]) -> Result<(), EtcdStatus> {
    if key.is_empty() { Err(error::EMPTY_KEY) } else { Ok(()) }
}

/// `budget` is what this level may have.
fn operations(txn: &TxnRequest, budget: usize) -> Result<(), EtcdStatus> {
    let (compares, success, failure) = (txn.compare.len(), txn.success.len(), txn.failure.len());
    let left = budget.checked_sub(compares.max(success).max(failure)).ok_or(error::TOO_MANY_OPS)?;
    txn.compare.iter().try_for_each(|compare| key(&compare.key))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|op| operation(op, left))
}

fn operation(op: &RequestOp, budget: usize) -> Result<(), EtcdStatus> {
    match &op.request {
        Some(Op::RequestRange(request)) => range(request),
        Some(Op::RequestPut(request)) => put(request),
        Some(Op::RequestDeleteRange(request)) => delete_range(request),
        Some(Op::RequestTxn(request)) => operations(request, budget),
        None => Err(error::KEY_NOT_FOUND),
    }
}

fn changed_once(branch: &[RequestOp]) -> Result<(), EtcdStatus> {
    // A single operation cannot collide, unless it is a transaction. Nearly all transactions are like this.
    match branch {
        [] => Ok(()),
        [RequestOp { request }] if !matches!(request, Some(Op::RequestTxn(_))) => Ok(()),
        _ => BranchWrites::of(branch).map(|_| ()),
    }
}

/// The keys that the operations of a branch may change, including nested ones.
#[derive(Default)]
struct BranchWrites<'a> {
    puts: HashSet<&'a [u8]>,
    deletes: KeysAndRanges<'a>,
}

impl<'a> BranchWrites<'a> {
    fn of(branch: &'a [RequestOp]) -> Result<Self, EtcdStatus> {
        let mut changes = Self::default();
        for op in branch {
            if let Some(Op::RequestDeleteRange(delete)) = &op.request {
                changes.deletes.insert(&delete.key, &delete.range_end);
            }
        }
        for op in branch {
            if let Some(Op::RequestTxn(nested)) = &op.request {
                changes.nest(Self::of(&nested.success)?, Self::of(&nested.failure)?)?;
            }
        }
        for op in branch {
            if let Some(Op::RequestPut(put)) = &op.request {
                changes.put(&put.key)?;
            }
        }
        Ok(changes)
    }

    /// Adds the branches of a nested transaction. Only one of them runs, so they may put the same keys. Their deletes are not compared with
    /// puts of earlier nested transactions: this is one of the gaps that are kept.
    fn nest(&mut self, success: Self, failure: Self) -> Result<(), EtcdStatus> {
        let (mut more, fewer) = by_size(success.puts, failure.puts);
        more.extend(fewer);
        more.iter().try_for_each(|key| self.deletes.avoid(key))?;
        let (mut more, fewer) = by_size(std::mem::take(&mut self.puts), more);
        if !fewer.into_iter().all(|key| more.insert(key)) {
            return Err(error::DUPLICATE_KEY);
        }
        self.puts = more;
        self.deletes.union(success.deletes);
        self.deletes.union(failure.deletes);
        Ok(())
    }

    fn put(&mut self, key: &'a [u8]) -> Result<(), EtcdStatus> {
        self.deletes.avoid(key)?;
        if self.puts.insert(key) { Ok(()) } else { Err(error::DUPLICATE_KEY) }
    }
}

/// Returns the larger set first. The smaller one is then added to it, so that keys from deep levels are not copied at each level.
fn by_size<'a>(a: HashSet<&'a [u8]>, b: HashSet<&'a [u8]>) -> (HashSet<&'a [u8]>, HashSet<&'a [u8]>) {
    if a.len() < b.len() { (b, a) } else { (a, b) }
}

/// A set of single keys, and of disjoint ranges by their start. A lookup costs at most the logarithm of their number, so that the cost of a
/// request with many deletes and puts is not the product of both.
#[derive(Default)]
struct KeysAndRanges<'a> {
    keys: HashSet<&'a [u8]>,
    ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> KeysAndRanges<'a> {
    /// To etcd, a delete that is open to the right contains no keys here: its end is one zero byte, which is below every key.
    fn insert(&mut self, key: &'a [u8], range_end: &'a [u8]) {
        match range_end {
            [] => _ = self.keys.insert(key),
            end if end > key => self.insert_range(key, end),
            _ => {}
        }
    }

    /// Adds a range, and merges it with all ranges that it touches.
    fn insert_range(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        let touching = |(&from, &to): (&&'a [u8], &&'a [u8])| (to >= start).then_some((from, to));
        if let Some((from, to)) = self.ranges.range(..=start).next_back().and_then(touching) {
            start = from;
            end = end.max(to);
        }
        while let Some((&from, &to)) = self.ranges.range(start..).next().filter(|(from, _)| **from <= end) {
            self.ranges.remove(from);
            end = end.max(to);
        }
        self.ranges.insert(start, end);
    }

    fn union(&mut self, other: Self) {
        self.keys.extend(other.keys);
        other.ranges.into_iter().for_each(|(start, end)| self.insert_range(start, end));
    }

    /// Fails if `key` is in the set.
    fn avoid(&self, key: &[u8]) -> Result<(), EtcdStatus> {
        if self.keys.is_empty() && self.ranges.is_empty() {
            return Ok(());
        }
        let before = (Bound::Unbounded, Bound::Included(key));
        let covering = self.ranges.range::<[u8], _>(before).next_back();
        match covering.is_some_and(|(_, &end)| end > key) || self.keys.contains(key) {
            true => Err(error::DUPLICATE_KEY),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
