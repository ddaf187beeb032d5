//! The texts of requests and records in violations.

use braid_proto::etcd::etcdserverpb::compare::{CompareResult, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request as OpRequest;
use braid_proto::etcd::etcdserverpb::response_op::Response as OpResponse;
use braid_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseOp,
};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;

use super::history::{Op, OpOutcome, SerialPosition};
use super::state::WriteEffect;
use crate::{HistoryTime, KvOpRequest, KvOpResponse};

/// The most records of one answer that are printed.
const RECORDS: usize = 12;

/// A whole request: the client, the time, the request and its outcome.
pub fn op_text(op: &Op) -> String {
    let Op { client, number, sent, ended, .. } = op;
    let outcome = match &op.outcome {
        OpOutcome::Answered { revision, answer } => match op.place() {
            Some(SerialPosition::Took(_)) => format!("took @{revision}: {}", response_text(answer)),
            _ => format!("header @{revision}: {}", response_text(answer)),
        },
        OpOutcome::Unknown => "unknown".to_owned(),
        OpOutcome::Refused(why) => format!("refused: {why}"),
    };
    format!("c{client}.{number} [{}..{}] {} -> {outcome}", seconds(*sent), seconds(*ended), request_text(&op.request))
}

/// A record, or that it does not exist.
pub fn record_text(record: Option<&KeyValue>) -> String {
    let Some(record) = record else { return "nothing".to_owned() };
    let KeyValue { mod_revision, create_revision, version, value, .. } = record;
    format!("{} (@{mod_revision}, created @{create_revision}, version {version})", value.escape_ascii())
}

/// Keys with their records after a change.
pub fn effect_text(effect: &WriteEffect) -> String {
    let text = |(key, after): (&Bytes, &Option<KeyValue>)| match after {
        Some(_) => format!("{} became {}", key.escape_ascii(), record_text(after.as_ref())),
        None => format!("{} was deleted", key.escape_ascii()),
    };
    match effect.is_empty() {
        true => "none".to_owned(),
        false => effect.iter().map(text).collect::<Vec<_>>().join(", "),
    }
}

fn seconds(moment: HistoryTime) -> String {
    format!("{:.6}s", moment.0 as f64 / 1e9)
}

fn request_text(request: &KvOpRequest) -> String {
    match request {
        KvOpRequest::Range(range) => range_text(range),
        KvOpRequest::Put(put) => put_text(put),
        KvOpRequest::DeleteRange(delete) => delete_text(delete),
        KvOpRequest::Txn(txn) => {
            let compares: Vec<_> = txn.compare.iter().map(compare_text).collect();
            let [then, otherwise] =
                [&txn.success, &txn.failure].map(|ops| ops.iter().map(op_request_text).collect::<Vec<_>>().join("; "));
            format!("txn if [{}] then [{then}] else [{otherwise}]", compares.join(", "))
        }
        KvOpRequest::Compact(compact) => format!("compact @{}", compact.revision),
    }
}

fn op_request_text(op: &RequestOp) -> String {
    match &op.request {
        Some(OpRequest::RequestRange(range)) => range_text(range),
        Some(OpRequest::RequestPut(put)) => put_text(put),
        Some(OpRequest::RequestDeleteRange(delete)) => delete_text(delete),
        Some(OpRequest::RequestTxn(_)) | None => "?".to_owned(),
    }
}

fn range_text(range: &RangeRequest) -> String {
    let mut text = format!("range {}", keys(&range.key, &range.range_end));
    if range.limit > 0 {
        text += &format!(" limit {}", range.limit);
    }
    if range.count_only {
        text += " count";
    }
    if range.revision > 0 {
        text += &format!(" at @{}", range.revision);
    }
    text
}

fn put_text(put: &PutRequest) -> String {
    format!("put {}={}", put.key.escape_ascii(), put.value.escape_ascii())
}

fn delete_text(delete: &DeleteRangeRequest) -> String {
    format!("delete {}", keys(&delete.key, &delete.range_end))
}

fn keys(key: &[u8], end: &[u8]) -> String {
    match end {
        b"" => key.escape_ascii().to_string(),
        b"\0" => format!("[{}..]", key.escape_ascii()),
        _ => format!("[{}..{}]", key.escape_ascii(), end.escape_ascii()),
    }
}

fn compare_text(compare: &Compare) -> String {
    let sign = match compare.result() {
        CompareResult::Equal => "=",
        CompareResult::NotEqual => "!=",
        CompareResult::Greater => ">",
        CompareResult::Less => "<",
    };
    let target = match &compare.target_union {
        Some(TargetUnion::Version(version)) => format!("version {sign} {version}"),
        Some(TargetUnion::CreateRevision(revision)) => format!("create {sign} @{revision}"),
        Some(TargetUnion::ModRevision(revision)) => format!("mod {sign} @{revision}"),
        Some(TargetUnion::Value(value)) => format!("value {sign} {}", value.escape_ascii()),
        Some(TargetUnion::Lease(_)) | None => "?".to_owned(),
    };
    format!("{} {target}", keys(&compare.key, &compare.range_end))
}

fn response_text(answer: &KvOpResponse) -> String {
    match answer {
        KvOpResponse::Range(range) => range_response_text(range),
        KvOpResponse::Put(put) => put_response_text(put),
        KvOpResponse::DeleteRange(delete) => delete_response_text(delete),
        KvOpResponse::Txn(txn) => {
            let answers: Vec<_> = txn.responses.iter().map(op_response_text).collect();
            format!("{} [{}]", if txn.succeeded { "succeeded" } else { "failed" }, answers.join("; "))
        }
        KvOpResponse::Compact(_) => "compacted".to_owned(),
        KvOpResponse::Refused { message, .. } => message.clone(),
    }
}

fn op_response_text(op: &ResponseOp) -> String {
    match &op.response {
        Some(OpResponse::ResponseRange(range)) => range_response_text(range),
        Some(OpResponse::ResponsePut(put)) => put_response_text(put),
        Some(OpResponse::ResponseDeleteRange(delete)) => delete_response_text(delete),
        Some(OpResponse::ResponseTxn(_)) | None => "?".to_owned(),
    }
}

fn range_response_text(range: &RangeResponse) -> String {
    format!("{} keys{}", range.count, records(&range.kvs))
}

fn put_response_text(put: &PutResponse) -> String {
    match &put.prev_kv {
        Some(_) => format!("put, was {}", record_text(put.prev_kv.as_ref())),
        None => "put".to_owned(),
    }
}

fn delete_response_text(delete: &DeleteRangeResponse) -> String {
    format!("{} deleted{}", delete.deleted, records(&delete.prev_kvs))
}

fn records(kvs: &[KeyValue]) -> String {
    let shown = kvs.iter().take(RECORDS);
    let mut text: String =
        shown.map(|record| format!(" {}={}", record.key.escape_ascii(), record_text(Some(record)))).collect();
    if kvs.len() > RECORDS {
        text += &format!(" and {} more", kvs.len() - RECORDS);
    }
    text
}
