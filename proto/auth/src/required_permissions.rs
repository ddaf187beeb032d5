//! The rights that a request needs. They cover both branches of transactions at any depth, because etcd checks what could run, not what
//! does.

use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

/// The kind of access to keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    /// Putting or deleting.
    Write,
}

/// Keys as in a request: a single one, or a range up to `range_end`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestedKeys {
    /// The first key.
    pub key: Bytes,
    /// As in etcd: empty for one key, one zero byte for everything from `key` on.
    pub range_end: Bytes,
}

/// All rights that a request needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredPermissions {
    /// Ranges with the access to them. Most requests have one.
    pub ranges: SmallVec<[(Access, RequestedKeys); 1]>,
    /// Leases that keys are attached to. All keys that a lease already has must be writable too, because they are deleted with it.
    pub leases: Vec<i64>,
}

impl RequiredPermissions {
    /// For reading `(key, range_end)`, a range in etcd's notation.
    pub fn read(key: &Bytes, range_end: &Bytes) -> Self {
        let keys = RequestedKeys { key: key.clone(), range_end: range_end.clone() };
        Self { ranges: smallvec![(Access::Read, keys)], leases: Vec::new() }
    }

    pub fn range(request: &RangeRequest) -> Self {
        Self::read(&request.key, &request.range_end)
    }

    pub fn put(request: &PutRequest) -> Self {
        let mut needs = Self::default();
        needs.add_put(request);
        needs
    }

    pub fn delete_range(request: &DeleteRangeRequest) -> Self {
        let mut needs = Self::default();
        needs.add_delete_range(request);
        needs
    }

    pub fn txn(request: &TxnRequest) -> Self {
        let mut needs = Self::default();
        needs.add_txn(request);
        // Each has to be looked up in all regions that may have keys of it.
        needs.leases.sort_unstable();
        needs.leases.dedup();
        needs
    }

    fn add(&mut self, access: Access, key: &Bytes, range_end: &Bytes) {
        self.ranges.push((access, RequestedKeys { key: key.clone(), range_end: range_end.clone() }));
    }

    fn add_put(&mut self, request: &PutRequest) {
        self.add(Access::Write, &request.key, &Bytes::new());
        if request.prev_kv {
            self.add(Access::Read, &request.key, &Bytes::new());
        }
        if request.lease != 0 {
            self.leases.push(request.lease);
        }
    }

    fn add_delete_range(&mut self, request: &DeleteRangeRequest) {
        self.add(Access::Write, &request.key, &request.range_end);
        if request.prev_kv {
            self.add(Access::Read, &request.key, &request.range_end);
        }
    }

    fn add_txn(&mut self, request: &TxnRequest) {
        request.compare.iter().for_each(|compare| self.add(Access::Read, &compare.key, &compare.range_end));
        request.success.iter().chain(&request.failure).for_each(|op| self.add_op(op));
    }

    fn add_op(&mut self, op: &RequestOp) {
        match &op.request {
            Some(Op::RequestRange(range)) => self.add(Access::Read, &range.key, &range.range_end),
            Some(Op::RequestPut(put)) => self.add_put(put),
            Some(Op::RequestDeleteRange(delete)) => self.add_delete_range(delete),
            Some(Op::RequestTxn(txn)) => self.add_txn(txn),
            None => {}
        }
    }
}
