//! Simpler forms of a request: one part removed, or one operation of a transaction alone.

use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use bytes::Bytes;

use super::program::{ORIGIN, offset};
use crate::KvOpRequest;

/// Every variant of the request with one part removed.
pub fn simpler(request: &KvOpRequest) -> Vec<KvOpRequest> {
    match request {
        KvOpRequest::Range(request) => ranges(request).into_iter().map(KvOpRequest::Range).collect(),
        KvOpRequest::Put(request) => puts(request).into_iter().map(KvOpRequest::Put).collect(),
        KvOpRequest::DeleteRange(request) => deletes(request).into_iter().map(KvOpRequest::DeleteRange).collect(),
        KvOpRequest::Txn(request) => {
            let ops = request.success.iter().chain(&request.failure).filter_map(alone);
            ops.chain(txns(request).into_iter().map(KvOpRequest::Txn)).collect()
        }
        KvOpRequest::Compact(request) => {
            let mut all = vec![CompactionRequest { physical: false, ..*request }];
            all.extend(earlier(request.revision).map(|revision| CompactionRequest { revision, ..*request }));
            changed(request, all).into_iter().map(KvOpRequest::Compact).collect()
        }
    }
}

/// Revisions closer to the program's start, so that the requests that created the later ones can be removed.
fn earlier(revision: i64) -> impl Iterator<Item = i64> {
    let offset = offset(revision).filter(|&offset| offset > 0).unwrap_or(0);
    [offset / 2, offset - 1].into_iter().filter(move |_| offset > 0).map(|offset| ORIGIN + offset)
}

/// The candidates that differ from the original.
fn changed<T: PartialEq>(from: &T, candidates: Vec<T>) -> Vec<T> {
    candidates.into_iter().filter(|candidate| candidate != from).collect()
}

fn ranges(request: &RangeRequest) -> Vec<RangeRequest> {
    let from = || request.clone();
    let none = Bytes::new();
    let mut all: Vec<_> = earlier(request.revision).map(|revision| RangeRequest { revision, ..from() }).collect();
    all.extend(changed(
        request,
        vec![
            RangeRequest { range_end: none, ..from() },
            RangeRequest { limit: 0, ..from() },
            RangeRequest { limit: request.limit.min(1), ..from() },
            RangeRequest { revision: 0, ..from() },
            RangeRequest { sort_order: 0, ..from() },
            RangeRequest { sort_target: 0, ..from() },
            RangeRequest { serializable: false, ..from() },
            RangeRequest { keys_only: false, ..from() },
            RangeRequest { count_only: false, ..from() },
            RangeRequest { min_mod_revision: 0, ..from() },
            RangeRequest { max_mod_revision: 0, ..from() },
            RangeRequest { min_create_revision: 0, ..from() },
            RangeRequest { max_create_revision: 0, ..from() },
        ],
    ));
    all
}

fn puts(request: &PutRequest) -> Vec<PutRequest> {
    let from = || request.clone();
    let shorter = request.value.slice(..request.value.len().min(1));
    changed(
        request,
        vec![
            PutRequest { lease: 0, ..from() },
            PutRequest { prev_kv: false, ..from() },
            PutRequest { ignore_value: false, ..from() },
            PutRequest { ignore_lease: false, ..from() },
            PutRequest { value: shorter, ..from() },
        ],
    )
}

fn deletes(request: &DeleteRangeRequest) -> Vec<DeleteRangeRequest> {
    let from = || request.clone();
    let none = Bytes::new();
    changed(
        request,
        vec![DeleteRangeRequest { range_end: none, ..from() }, DeleteRangeRequest { prev_kv: false, ..from() }],
    )
}

/// An operation as a standalone request.
fn alone(op: &RequestOp) -> Option<KvOpRequest> {
    Some(match op.request.clone()? {
        Op::RequestRange(request) => KvOpRequest::Range(request),
        Op::RequestPut(request) => KvOpRequest::Put(request),
        Op::RequestDeleteRange(request) => KvOpRequest::DeleteRange(request),
        Op::RequestTxn(request) => KvOpRequest::Txn(request),
    })
}

fn txns(request: &TxnRequest) -> Vec<TxnRequest> {
    let TxnRequest { compare, success, failure } = request;
    let from = || request.clone();
    let mut all = changed(
        request,
        vec![
            TxnRequest { failure: Vec::new(), ..from() },
            TxnRequest { success: Vec::new(), ..from() },
            TxnRequest { compare: Vec::new(), ..from() },
            TxnRequest { compare: Vec::new(), success: failure.clone(), failure: Vec::new() },
        ],
    );
    for compare in shorter(compare, compares) {
        all.push(TxnRequest { compare, ..from() });
    }
    for success in shorter(success, ops) {
        all.push(TxnRequest { success, ..from() });
    }
    for failure in shorter(failure, ops) {
        all.push(TxnRequest { failure, ..from() });
    }
    all
}

/// The list without each half, without each item, and with each item replaced by something simpler.
fn shorter<T: Clone>(list: &[T], instead: fn(&T) -> Vec<Vec<T>>) -> Vec<Vec<T>> {
    let mut all = Vec::new();
    if list.len() > 3 {
        let (left, right) = list.split_at(list.len() / 2);
        all.extend([left.to_vec(), right.to_vec()]);
    }
    for (at, item) in list.iter().enumerate() {
        for middle in std::iter::once(Vec::new()).chain(instead(item)) {
            all.push([&list[..at], &middle, &list[at + 1..]].concat());
        }
    }
    all
}

fn compares(compare: &Compare) -> Vec<Vec<Compare>> {
    match compare.range_end.is_empty() {
        true => Vec::new(),
        false => vec![vec![Compare { range_end: Bytes::new(), ..compare.clone() }]],
    }
}

/// Replacements for an operation: a simpler one, or the operations of a nested transaction's branch.
fn ops(op: &RequestOp) -> Vec<Vec<RequestOp>> {
    let single = |op: Op| vec![RequestOp { request: Some(op) }];
    match &op.request {
        Some(Op::RequestRange(request)) => ranges(request).into_iter().map(Op::RequestRange).map(single).collect(),
        Some(Op::RequestPut(request)) => puts(request).into_iter().map(Op::RequestPut).map(single).collect(),
        Some(Op::RequestDeleteRange(request)) => {
            deletes(request).into_iter().map(Op::RequestDeleteRange).map(single).collect()
        }
        Some(Op::RequestTxn(request)) => {
            let mut all = vec![request.success.clone(), request.failure.clone()];
            all.extend(txns(request).into_iter().map(Op::RequestTxn).map(single));
            all
        }
        None => Vec::new(),
    }
}
