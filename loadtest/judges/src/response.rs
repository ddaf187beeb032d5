//! Answers of a server.

use braid_proto::etcd::etcdserverpb::response_op::Response as OpResponse;
use braid_proto::etcd::etcdserverpb::{
    CompactionResponse, DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, TxnResponse,
};
use braid_proto::etcd::mvccpb::KeyValue;
use tonic::{Code, Status};

/// One answer.
#[derive(Debug, Clone, PartialEq)]
pub enum KvOpResponse {
    /// To a Range.
    Range(RangeResponse),
    /// To a Put.
    Put(PutResponse),
    /// To a DeleteRange.
    DeleteRange(DeleteRangeResponse),
    /// To a Txn.
    Txn(TxnResponse),
    /// To a Compact.
    Compact(CompactionResponse),
    /// An error instead of an answer.
    Refused {
        /// Its gRPC code.
        code: Code,
        message: String,
    },
}

/// Whether an error means that the request was not executed and never will be. When in doubt, the outcome is unknown.
pub fn rules_out(code: Code) -> bool {
    matches!(
        code,
        // ResourceExhausted is not in the list: if etcd notices only at apply that the quota is exceeded, it returns this error after the
        // write.
        Code::InvalidArgument
            | Code::NotFound
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
    )
}

impl KvOpResponse {
    /// A failed call.
    pub fn rejected(status: &Status) -> Self {
        Self::Refused { code: status.code(), message: status.message().to_owned() }
    }

    /// The revision in the header, if there is one.
    pub fn revision(&self) -> Option<i64> {
        let header = match self {
            Self::Range(response) => &response.header,
            Self::Put(response) => &response.header,
            Self::DeleteRange(response) => &response.header,
            Self::Txn(response) => &response.header,
            Self::Compact(response) => &response.header,
            Self::Refused { .. } => &None,
        };
        header.as_ref().map(|header| header.revision)
    }

    /// Removes the headers and returns the outer one's revision, 0 if there was none.
    pub fn take_revision(&mut self) -> i64 {
        let header = match self {
            Self::Range(response) => response.header.take(),
            Self::Put(response) => response.header.take(),
            Self::DeleteRange(response) => response.header.take(),
            Self::Txn(response) => take_header(response),
            Self::Compact(response) => response.header.take(),
            Self::Refused { .. } => None,
        };
        header.map_or(0, |header| header.revision)
    }

    /// Whether the answer says that a key was changed.
    pub fn mutated(&self) -> bool {
        match self {
            Self::Put(_) => true,
            Self::DeleteRange(delete) => delete.deleted > 0,
            Self::Txn(txn) => txn_mutated(txn),
            Self::Range(_) | Self::Compact(_) | Self::Refused { .. } => false,
        }
    }

    /// Every record in the answer.
    pub fn records(&self) -> Vec<&KeyValue> {
        match self {
            Self::Range(range) => range.kvs.iter().collect(),
            Self::Put(put) => put.prev_kv.iter().collect(),
            Self::DeleteRange(delete) => delete.prev_kvs.iter().collect(),
            Self::Txn(txn) => {
                let mut records = Vec::new();
                collect_records(txn, &mut records);
                records
            }
            Self::Compact(_) | Self::Refused { .. } => Vec::new(),
        }
    }
}

fn take_header(txn: &mut TxnResponse) -> Option<ResponseHeader> {
    for op in &mut txn.responses {
        match &mut op.response {
            Some(OpResponse::ResponseRange(range)) => range.header = None,
            Some(OpResponse::ResponsePut(put)) => put.header = None,
            Some(OpResponse::ResponseDeleteRange(delete)) => delete.header = None,
            Some(OpResponse::ResponseTxn(nested)) => _ = take_header(nested),
            None => {}
        }
    }
    txn.header.take()
}

fn txn_mutated(txn: &TxnResponse) -> bool {
    txn.responses.iter().any(|op| match &op.response {
        Some(OpResponse::ResponsePut(_)) => true,
        Some(OpResponse::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(OpResponse::ResponseTxn(nested)) => txn_mutated(nested),
        Some(OpResponse::ResponseRange(_)) | None => false,
    })
}

fn collect_records<'a>(txn: &'a TxnResponse, records: &mut Vec<&'a KeyValue>) {
    for op in &txn.responses {
        match &op.response {
            Some(OpResponse::ResponseRange(range)) => records.extend(&range.kvs),
            Some(OpResponse::ResponsePut(put)) => records.extend(&put.prev_kv),
            Some(OpResponse::ResponseDeleteRange(delete)) => records.extend(&delete.prev_kvs),
            Some(OpResponse::ResponseTxn(nested)) => collect_records(nested, records),
            None => {}
        }
    }
}

macro_rules! from {
    ($($message:ident => $variant:ident),*) => {
        $(impl From<$message> for KvOpResponse {
            fn from(response: $message) -> Self {
                Self::$variant(response)
            }
        })*
    };
}

from!(
    RangeResponse => Range,
    PutResponse => Put,
    DeleteRangeResponse => DeleteRange,
    TxnResponse => Txn,
    CompactionResponse => Compact
);

impl From<Status> for KvOpResponse {
    fn from(status: Status) -> Self {
        Self::rejected(&status)
    }
}

impl<T: Into<KvOpResponse>> From<Result<T, Status>> for KvOpResponse {
    fn from(answer: Result<T, Status>) -> Self {
        answer.map_or_else(Self::from, T::into)
    }
}
