//! Txn: decide every comparison, check every operation, then run them.
//!
//! 1. All comparisons, including those of nested transactions, are decided on the state before the transaction.
//! 2. The operations of the branches that will run are checked on that state, in their order. An old etcd checks all puts first, then all
//!    ranges.
//! 3. The operations run in the order in which they are listed, and see each other's effects.

use std::cmp::Ordering;

use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{Compare, RangeRequest, TxnRequest};
use braid_proto::etcd::mvccpb::KeyValue;

use super::etcd_error::{COMPACTED, FUTURE, KEY_NOT_FOUND};
use super::{Dialect, EtcdModel, ModelError, ModelReply, ModelWrite, TxnReply};
use crate::ranges::covers;

/// A transaction whose comparisons are decided.
struct DecidedTxn<'a> {
    succeeded: bool,
    /// The operations of the branch that runs.
    ops: Vec<DecidedOp<'a>>,
}

enum DecidedOp<'a> {
    Plain(&'a Op),
    Nested(DecidedTxn<'a>),
}

impl EtcdModel {
    pub(super) fn txn(&mut self, request: &TxnRequest) -> Result<TxnReply, ModelError> {
        let decided = self.decide(request);
        if self.dialect == Dialect::OldEtcd {
            self.check(&decided, |op| matches!(op, Op::RequestPut(_)))?;
        }
        self.check(&decided, |_| true)?;
        check_kept_after_delete(&decided, &mut Vec::new())?;
        let mut write = ModelWrite::new(self);
        let replies = write.run(&decided);
        Ok(TxnReply { revision: write.end(), succeeded: decided.succeeded, replies })
    }

    fn decide<'a>(&self, request: &'a TxnRequest) -> DecidedTxn<'a> {
        let succeeded = request.compare.iter().all(|compare| self.holds(compare));
        let branch = if succeeded { &request.success } else { &request.failure };
        let step = |op: &'a Op| match op {
            Op::RequestTxn(nested) => DecidedOp::Nested(self.decide(nested)),
            plain => DecidedOp::Plain(plain),
        };
        DecidedTxn { succeeded, ops: branch.iter().filter_map(|op| op.request.as_ref()).map(step).collect() }
    }

    /// Whether a comparison holds for every key it names. A missing key compares like a key whose numbers are all zero, and no comparison
    /// of its value holds.
    fn holds(&self, compare: &Compare) -> bool {
        let found = self.all_at(&compare.key, &compare.range_end, self.revision);
        if found.is_empty() {
            let value = compare.target == CompareTarget::Value as i32;
            return !value && holds_for(compare, &KeyValue::default());
        }
        found.iter().all(|key_value| holds_for(compare, key_value))
    }

    /// Checks the operations selected by `which`.
    fn check(&self, decided: &DecidedTxn<'_>, which: fn(&Op) -> bool) -> Result<(), ModelError> {
        for step in &decided.ops {
            match step {
                DecidedOp::Nested(nested) => self.check(nested, which)?,
                DecidedOp::Plain(op) if !which(op) => {}
                DecidedOp::Plain(Op::RequestPut(put)) if self.dialect == Dialect::OldEtcd => {
                    self.check_kept(put)?;
                    self.check_lease(put)?;
                }
                DecidedOp::Plain(Op::RequestPut(put)) => {
                    self.check_lease(put)?;
                    self.check_kept(put)?;
                }
                DecidedOp::Plain(Op::RequestRange(range)) => self.check_revision(range)?,
                DecidedOp::Plain(_) => {}
            }
        }
        Ok(())
    }

    /// Unlike a standalone range, one inside a transaction may not ask for a negative revision below the compacted one.
    fn check_revision(&self, range: &RangeRequest) -> Result<(), ModelError> {
        match range.revision {
            0 => Ok(()),
            revision if revision > self.revision => Err(FUTURE),
            revision if revision < self.compacted => Err(COMPACTED),
            _ => Ok(()),
        }
    }
}

impl ModelWrite<'_> {
    fn run(&mut self, decided: &DecidedTxn<'_>) -> Vec<ModelReply> {
        let mut replies = Vec::new();
        for step in &decided.ops {
            replies.push(match step {
                DecidedOp::Plain(Op::RequestRange(range)) => ModelReply::Range(self.range(range)),
                DecidedOp::Plain(Op::RequestPut(put)) => self.put(put),
                DecidedOp::Plain(Op::RequestDeleteRange(delete)) => self.delete_range(delete),
                DecidedOp::Plain(Op::RequestTxn(_)) => unreachable!("decided as a nested transaction"),
                // etcd never fills in the header of a nested transaction.
                DecidedOp::Nested(nested) => {
                    let replies = self.run(nested);
                    ModelReply::Txn(TxnReply { revision: 0, succeeded: nested.succeeded, replies })
                }
            });
        }
        replies
    }
}

/// A put cannot keep the value or lease of a key that an `earlier` operation of its transaction has deleted.
fn check_kept_after_delete<'a>(decided: &DecidedTxn<'a>, earlier: &mut Vec<&'a Op>) -> Result<(), ModelError> {
    for step in &decided.ops {
        match *step {
            DecidedOp::Nested(ref nested) => check_kept_after_delete(nested, earlier)?,
            DecidedOp::Plain(Op::RequestPut(put))
                if (put.ignore_value || put.ignore_lease) && deletes(earlier, &put.key) =>
            {
                return Err(KEY_NOT_FOUND);
            }
            DecidedOp::Plain(op) => earlier.push(op),
        }
    }
    Ok(())
}

/// Whether the last of `ops` that changes `key` is a delete.
fn deletes(ops: &[&Op], key: &[u8]) -> bool {
    let last = ops.iter().rev().find_map(|op| match op {
        Op::RequestPut(put) if put.key[..] == *key => Some(false),
        Op::RequestDeleteRange(delete) if covers(&delete.key, &delete.range_end, key) => Some(true),
        _ => None,
    });
    last.unwrap_or(false)
}

fn holds_for(compare: &Compare, key_value: &KeyValue) -> bool {
    let ordering = match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(CompareTarget::Version), union) => {
            let given = if let Some(TargetUnion::Version(given)) = union { *given } else { 0 };
            key_value.version.cmp(&given)
        }
        (Ok(CompareTarget::Create), union) => {
            let given = if let Some(TargetUnion::CreateRevision(given)) = union { *given } else { 0 };
            key_value.create_revision.cmp(&given)
        }
        (Ok(CompareTarget::Mod), union) => {
            let given = if let Some(TargetUnion::ModRevision(given)) = union { *given } else { 0 };
            key_value.mod_revision.cmp(&given)
        }
        (Ok(CompareTarget::Value), union) => {
            let given = if let Some(TargetUnion::Value(given)) = union { &given[..] } else { b"" };
            key_value.value[..].cmp(given)
        }
        (Ok(CompareTarget::Lease), union) => {
            let given = if let Some(TargetUnion::Lease(given)) = union { *given } else { 0 };
            key_value.lease.cmp(&given)
        }
        (Err(_), _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Err(_) => true,
    }
}
