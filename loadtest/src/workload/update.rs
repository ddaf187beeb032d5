//! Optimistic updates, as API servers and lock recipes send them: a change of one key if its revision or version is the expected one,
//! otherwise a read.

use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest, TxnResponse};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;
use tonic::Status;

/// Changes a key if its mod_revision is `expected` (0: if it does not exist).
pub fn at_revision(key: &Bytes, expected: i64, change: Request) -> TxnRequest {
    transaction(has_revision(key, expected), change)
}

/// Changes a key if its version is `expected`.
pub fn at_version(key: &Bytes, expected: i64, change: Request) -> TxnRequest {
    transaction(equals(key, CompareTarget::Version, TargetUnion::Version(expected)), change)
}

/// The comparison of [`at_revision`].
pub fn has_revision(key: &Bytes, expected: i64) -> Compare {
    equals(key, CompareTarget::Mod, TargetUnion::ModRevision(expected))
}

fn equals(key: &Bytes, target: CompareTarget, expected: TargetUnion) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.clone(),
        target_union: Some(expected),
        ..Compare::default()
    }
}

fn transaction(compare: Compare, change: Request) -> TxnRequest {
    let get = RangeRequest { key: compare.key.clone(), ..RangeRequest::default() };
    TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp { request: Some(change) }],
        failure: vec![RequestOp { request: Some(Request::RequestRange(get)) }],
    }
}

/// The key's mod_revision after such a transaction; 0 if the key does not exist. After a delete, it is the revision of the delete.
pub fn revision_after(reply: &TxnResponse) -> Result<i64, Status> {
    if reply.succeeded {
        let header = reply.header.as_ref().filter(|header| header.revision > 0);
        return header.map(|header| header.revision).ok_or_else(|| Status::internal("a reply without a revision"));
    }
    Ok(found(reply)?.map_or(0, |kv| kv.mod_revision))
}

/// The key that a transaction has read with its first operation.
pub fn found(reply: &TxnResponse) -> Result<Option<&KeyValue>, Status> {
    match reply.responses.first().and_then(|op| op.response.as_ref()) {
        Some(Response::ResponseRange(range)) => Ok(range.kvs.first()),
        _ => Err(Status::internal("the response to a transaction lacks its read")),
    }
}
