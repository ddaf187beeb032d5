//! Answers, as the model gives them and as they look on the wire.

use std::ops::Range;

use braid_proto::etcd::etcdserverpb::range_request::SortTarget;
use braid_proto::etcd::etcdserverpb::response_op::Response as OpResponse;
use braid_proto::etcd::etcdserverpb::{
    CompactionResponse, DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
};
use braid_proto::etcd::mvccpb::KeyValue;

use super::ModelError;
use super::range::order;
use crate::KvOpResponse;

/// What the model answers. `revision` is the one in the header.
#[derive(Debug, Clone, PartialEq)]
pub enum ModelReply {
    /// To a Range.
    Range(RangeReply),
    /// To a Put.
    Put {
        /// In the header.
        revision: i64,
        /// The key before, if it was asked for and there was one.
        prev_kv: Option<KeyValue>,
    },
    /// To a DeleteRange.
    DeleteRange {
        /// In the header.
        revision: i64,
        /// How many keys were deleted.
        deleted: i64,
        /// The deleted keys in key order, if the request asked for them.
        prev_kvs: Vec<KeyValue>,
    },
    /// To a Txn.
    Txn(TxnReply),
    /// To a Compact.
    Compact {
        /// In the header.
        revision: i64,
    },
}

/// The answer to a Range, with more than what is on the wire. etcd's sort is not stable, so if keys tie at the limit, any of them may be
/// returned.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct RangeReply {
    /// In the header.
    pub revision: i64,
    /// All keys from which the limit selects, with all fields, in order. Keys that tie are in key order.
    pub sorted: Vec<KeyValue>,
    /// How many of them are returned.
    pub returned: usize,
    /// Whether the limit cut something off.
    pub more: bool,
    /// Number of keys in the range.
    pub count: i64,
    /// What they are sorted by.
    pub sort_target: SortTarget,
    /// Values are omitted.
    pub keys_only: bool,
    /// Leases are omitted too.
    pub forgets_leases: bool,
}

/// The answer to a Txn.
#[derive(Debug, Clone, PartialEq)]
pub struct TxnReply {
    /// In the header; 0 for a nested transaction.
    pub revision: i64,
    /// Whether every comparison held.
    pub succeeded: bool,
    /// One for each operation of the branch that ran.
    pub replies: Vec<ModelReply>,
}

impl RangeReply {
    /// Runs of keys that tie, in order, as index ranges of `sorted`.
    pub fn ties(&self) -> Vec<Range<usize>> {
        let mut start = 0;
        let runs = self.sorted.chunk_by(|a, b| order(self.sort_target, a, b).is_eq());
        runs.map(|run| {
            let run = start..start + run.len();
            start = run.end;
            run
        })
        .collect()
    }

    /// A record of `sorted` as it is returned.
    pub fn shown(&self, at: usize) -> KeyValue {
        let mut key_value = self.sorted[at].clone();
        if self.keys_only {
            key_value.value.clear();
            if self.forgets_leases {
                key_value.lease = 0;
            }
        }
        key_value
    }
}

impl KvOpResponse {
    /// The answer of a server that agrees with the model.
    pub fn of(reply: Result<ModelReply, ModelError>) -> Self {
        match reply {
            Err(ModelError { code, message }) => Self::Refused { code, message: message.to_owned() },
            Ok(ModelReply::Compact { revision }) => Self::Compact(CompactionResponse { header: header(revision) }),
            Ok(reply) => match on_wire(reply) {
                OpResponse::ResponseRange(response) => Self::Range(response),
                OpResponse::ResponsePut(response) => Self::Put(response),
                OpResponse::ResponseDeleteRange(response) => Self::DeleteRange(response),
                OpResponse::ResponseTxn(response) => Self::Txn(response),
            },
        }
    }
}

fn on_wire(reply: ModelReply) -> OpResponse {
    match reply {
        ModelReply::Range(reply) => OpResponse::ResponseRange(RangeResponse {
            header: header(reply.revision),
            kvs: (0..reply.returned).map(|at| reply.shown(at)).collect(),
            more: reply.more,
            count: reply.count,
        }),
        ModelReply::Put { revision, prev_kv } => {
            OpResponse::ResponsePut(PutResponse { header: header(revision), prev_kv })
        }
        ModelReply::DeleteRange { revision, deleted, prev_kvs } => {
            OpResponse::ResponseDeleteRange(DeleteRangeResponse { header: header(revision), deleted, prev_kvs })
        }
        ModelReply::Txn(TxnReply { revision, succeeded, replies }) => {
            let responses = replies.into_iter().map(|reply| ResponseOp { response: Some(on_wire(reply)) }).collect();
            OpResponse::ResponseTxn(TxnResponse { header: header(revision), succeeded, responses })
        }
        ModelReply::Compact { .. } => unreachable!("no operation of a transaction"),
    }
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}
