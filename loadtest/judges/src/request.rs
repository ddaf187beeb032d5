//! Requests to the KV service.

use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use bytes::Bytes;

/// One request.
#[derive(Debug, Clone, PartialEq)]
pub enum KvOpRequest {
    Range(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
}

impl KvOpRequest {
    /// Reads a key.
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self::Range(RangeRequest { key: key.into(), ..RangeRequest::default() })
    }

    /// Reads every key at a revision; 0 is now.
    pub fn everything(revision: i64) -> Self {
        let all = Bytes::from_static(b"\0");
        Self::Range(RangeRequest { key: all.clone(), range_end: all, revision, ..RangeRequest::default() })
    }

    /// Puts a key.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::Put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() })
    }

    /// Deletes a key.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::DeleteRange(DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() })
    }

    /// Deletes the history below a revision.
    pub fn compact(revision: i64) -> Self {
        Self::Compact(CompactionRequest { revision, physical: false })
    }

    /// Every put in it, in both branches.
    pub fn puts(&self) -> Vec<&PutRequest> {
        match self {
            Self::Put(put) => vec![put],
            Self::Range(_) | Self::DeleteRange(_) | Self::Compact(_) => Vec::new(),
            Self::Txn(txn) => {
                let mut puts = Vec::new();
                collect_puts(txn, &mut puts);
                puts
            }
        }
    }

    /// Whether it could change a key.
    pub fn may_mutate(&self) -> bool {
        match self {
            Self::Put(_) | Self::DeleteRange(_) => true,
            Self::Range(_) | Self::Compact(_) => false,
            Self::Txn(txn) => txn_may_mutate(txn),
        }
    }
}

fn collect_puts<'a>(txn: &'a TxnRequest, puts: &mut Vec<&'a PutRequest>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestPut(put)) => puts.push(put),
            Some(Op::RequestTxn(nested)) => collect_puts(nested, puts),
            _ => {}
        }
    }
}

fn txn_may_mutate(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestPut(_) | Op::RequestDeleteRange(_)) => true,
        Some(Op::RequestTxn(nested)) => txn_may_mutate(nested),
        _ => false,
    })
}

macro_rules! from {
    ($($message:ident => $variant:ident),*) => {
        $(impl From<$message> for KvOpRequest {
            fn from(request: $message) -> Self {
                Self::$variant(request)
            }
        })*
    };
}

from!(
    RangeRequest => Range,
    PutRequest => Put,
    DeleteRangeRequest => DeleteRange,
    TxnRequest => Txn,
    CompactionRequest => Compact
);
