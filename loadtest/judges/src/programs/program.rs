//! Programs: requests to send one after the other, written so that they can run anywhere and any number of times.
//!
//! A program is written for a store without keys at revision [`ORIGIN`]. To run it, its revisions are moved to the store's current
//! revision, and its keys get the run's prefix.

use braid_proto::etcd::etcdserverpb::compare::TargetUnion;
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use bytes::Bytes;

use crate::KvOpRequest;
use crate::model::is_open_ended;
use crate::ranges::prefix_end;

/// The revision at which programs start when they are written. It is far from small numbers with a meaning of their own (0, -1, a version),
/// so that revisions can be recognized by their size.
pub const ORIGIN: i64 = 1 << 40;
/// Numbers from here on are revisions relative to [`ORIGIN`]. Comparisons name some that are a little below it.
const REVISIONS: i64 = ORIGIN - 1000;

/// Requests in order.
#[derive(Debug, Clone, PartialEq)]
pub struct RequestProgram {
    /// The requests, written for a store at [`ORIGIN`].
    pub requests: Vec<KvOpRequest>,
}

/// How far a number in a program is from [`ORIGIN`]; none if it is not a revision.
pub fn offset(number: i64) -> Option<i64> {
    (number >= REVISIONS).then_some(number - ORIGIN)
}

/// Where a program runs.
#[derive(Debug, Clone)]
pub struct ProgramBase {
    /// Revision of the store when it starts.
    pub base: i64,
    /// Prefix of every key. Without it, the program uses the whole store.
    pub prefix: Bytes,
}

impl ProgramBase {
    /// The request to send.
    pub fn put(&self, request: &KvOpRequest) -> KvOpRequest {
        match request {
            KvOpRequest::Range(request) => KvOpRequest::Range(self.range(request)),
            KvOpRequest::Put(request) => KvOpRequest::Put(self.put_request(request)),
            KvOpRequest::DeleteRange(request) => KvOpRequest::DeleteRange(self.delete_range(request)),
            KvOpRequest::Txn(request) => KvOpRequest::Txn(self.txn(request)),
            KvOpRequest::Compact(request) => {
                let mut request = *request;
                request.revision = self.revision(request.revision);
                KvOpRequest::Compact(request)
            }
        }
    }

    /// The key to send. An empty key stays empty, because it is a deliberate error.
    pub fn key(&self, key: &Bytes) -> Bytes {
        if key.is_empty() { Bytes::new() } else { [&self.prefix[..], key].concat().into() }
    }

    fn range_end(&self, range_end: &Bytes) -> Bytes {
        match is_open_ended(range_end) && !self.prefix.is_empty() {
            true => prefix_end(&self.prefix),
            false if is_open_ended(range_end) => range_end.clone(),
            false => self.key(range_end),
        }
    }

    fn revision(&self, number: i64) -> i64 {
        offset(number).map_or(number, |offset| self.base + offset)
    }

    fn range(&self, request: &RangeRequest) -> RangeRequest {
        RangeRequest {
            key: self.key(&request.key),
            range_end: self.range_end(&request.range_end),
            revision: self.revision(request.revision),
            min_mod_revision: self.revision(request.min_mod_revision),
            max_mod_revision: self.revision(request.max_mod_revision),
            min_create_revision: self.revision(request.min_create_revision),
            max_create_revision: self.revision(request.max_create_revision),
            ..request.clone()
        }
    }

    fn put_request(&self, request: &PutRequest) -> PutRequest {
        PutRequest { key: self.key(&request.key), ..request.clone() }
    }

    fn delete_range(&self, request: &DeleteRangeRequest) -> DeleteRangeRequest {
        let (key, range_end) = (self.key(&request.key), self.range_end(&request.range_end));
        DeleteRangeRequest { key, range_end, ..request.clone() }
    }

    fn txn(&self, request: &TxnRequest) -> TxnRequest {
        let branch = |ops: &[RequestOp]| ops.iter().map(|op| self.op(op)).collect();
        TxnRequest {
            compare: request.compare.iter().map(|compare| self.compare(compare)).collect(),
            success: branch(&request.success),
            failure: branch(&request.failure),
        }
    }

    fn op(&self, op: &RequestOp) -> RequestOp {
        let request = op.request.as_ref().map(|op| match op {
            Op::RequestRange(request) => Op::RequestRange(self.range(request)),
            Op::RequestPut(request) => Op::RequestPut(self.put_request(request)),
            Op::RequestDeleteRange(request) => Op::RequestDeleteRange(self.delete_range(request)),
            Op::RequestTxn(request) => Op::RequestTxn(self.txn(request)),
        });
        RequestOp { request }
    }

    fn compare(&self, compare: &Compare) -> Compare {
        let target_union = compare.target_union.clone().map(|union| match union {
            TargetUnion::CreateRevision(number) => TargetUnion::CreateRevision(self.revision(number)),
            TargetUnion::ModRevision(number) => TargetUnion::ModRevision(self.revision(number)),
            other => other,
        });
        let (key, range_end) = (self.key(&compare.key), self.range_end(&compare.range_end));
        Compare { key, range_end, target_union, ..compare.clone() }
    }
}
