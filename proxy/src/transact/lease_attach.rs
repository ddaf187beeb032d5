//! The leases of a transaction. Before the first lock, each lease is attached to every region where it may be put, so that a lock can
//! protect it there (`docs/decisions/leases.md`).
//!
//! A missing lease is only recorded, because whether the transaction needs it is decided under the locks. If the transaction does, the
//! lease's region is asked again while everything is locked, and only if the lease still does not exist is that an error.

use std::collections::{BTreeSet, HashSet};

use braid_proto::etcd::etcdserverpb::{RequestOp, TxnRequest, request_op};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{AttachLeaseRequest, region_request, region_response};
use braid_store_client::RequestContext;
use braid_store_client::regions::{CallError, RegionCall};
use braid_store_core::eval::{EvalLeases, EvalRequest};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{StreamExt, TryStreamExt};

use super::TxnAttemptError;
use super::plan::{ParticipantPlan, part_of};
use crate::context::ProxyContext;
use crate::lease;
use crate::store_response::unexpected;

/// The number of requests of one transaction that run in parallel.
const FANOUT: usize = 64;

/// The known leases among those that a transaction may put.
#[derive(Clone, Debug, Default)]
pub struct KnownLeases {
    /// The leases that are attached to every region where the transaction may put them.
    attached: HashSet<i64>,
    /// The leases that did not exist when they were attached to at least one region.
    missing: Vec<i64>,
}

impl KnownLeases {
    pub fn leases(&self) -> EvalLeases<'_> {
        EvalLeases { attached: Some(&self.attached), missing: &self.missing }
    }

    /// Whether a missing lease exists by now.
    ///
    /// # Errors
    /// The lease's region does not respond in time.
    pub async fn has_changed(&self, context: &ProxyContext, call: RequestContext) -> Result<bool, TxnAttemptError> {
        let asked = self.missing.iter().map(|id| lease::state(context, *id, true, call));
        let states = try_join_all(asked).await?;
        Ok(states.iter().any(|state| state.granted_ttl != 0))
    }
}

/// Attaches every lease to the regions of `parts` where `request` may put it, and records there which ones a lock has to protect.
///
/// # Errors
/// A region does not respond in time, or the regions have changed.
pub async fn attach_leases(
    context: &ProxyContext,
    request: &EvalRequest,
    parts: &mut [ParticipantPlan],
    call: RequestContext,
) -> Result<KnownLeases, TxnAttemptError> {
    let place = |(key, lease): (Bytes, i64)| Some((part_of(parts, &key)?, lease));
    let questions: BTreeSet<(usize, i64)> = named(request).into_iter().filter_map(place).collect();
    let asked: Vec<_> = questions.iter().map(|(at, lease)| attach_one(context, &parts[*at], *lease, call)).collect();
    let found: Vec<bool> = futures::stream::iter(asked).buffered(FANOUT).try_collect().await?;
    let mut known = KnownLeases::default();
    for ((at, lease), found) in questions.into_iter().zip(found) {
        match found {
            true => {
                parts[at].attaches.push(lease);
                known.attached.insert(lease);
            }
            false if known.missing.contains(&lease) => {}
            false => known.missing.push(lease),
        }
    }
    known.attached.retain(|lease| !known.missing.contains(lease));
    Ok(known)
}

async fn attach_one(
    context: &ProxyContext,
    part: &ParticipantPlan,
    id: i64,
    call: RequestContext,
) -> Result<bool, TxnAttemptError> {
    let op = region_request::Op::AttachLease(AttachLeaseRequest { id });
    let within = |range: &KeyRange| part.lies_in(range);
    let region_call = RegionCall { anchor: part.key(), within, op: &op };
    match context.regions.call(region_call, call).await {
        Ok(region_response::Result::AttachLease(response)) => Ok(response.found),
        Ok(other) => Err(unexpected(other).into()),
        Err(CallError::Spread | CallError::TooLarge) => Err(TxnAttemptError::Retry("split")),
        Err(CallError::Failed(status)) => Err(status.into()),
    }
}

/// The keys that `request` may put with a lease, in any branch, with that lease.
fn named(request: &EvalRequest) -> Vec<(Bytes, i64)> {
    let mut named = Vec::new();
    match request {
        EvalRequest::Put(put) if put.lease != 0 => named.push((user_key(&put.key), put.lease)),
        EvalRequest::Put(_) | EvalRequest::DeleteRange(_) => {}
        EvalRequest::Txn(txn) => named_by(txn, &mut named),
    }
    named
}

fn named_by(txn: &TxnRequest, named: &mut Vec<(Bytes, i64)>) {
    for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
        match request {
            Some(request_op::Request::RequestPut(put)) if put.lease != 0 => {
                named.push((user_key(&put.key), put.lease));
            }
            Some(request_op::Request::RequestTxn(nested)) => named_by(nested, named),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::PutRequest;

    use super::*;

    #[test]
    fn both_branches_and_nested_ones_name_leases() {
        let op = |request| RequestOp { request: Some(request) };
        let put = |key: &'static str, lease| {
            op(request_op::Request::RequestPut(PutRequest { key: key.into(), lease, ..Default::default() }))
        };
        let nested = TxnRequest { failure: vec![put("n", 3)], ..Default::default() };
        let txn = TxnRequest {
            success: vec![put("a", 1), put("b", 0), op(request_op::Request::RequestTxn(nested))],
            failure: vec![put("c", -2)],
            ..Default::default()
        };
        let expected = [("a", 1), ("n", 3), ("c", -2)].map(|(key, lease)| (user_key(key.as_bytes()), lease));
        assert_eq!(named(&EvalRequest::Txn(txn)), expected);
    }
}
