//! What etcd does with a request, in a region's terms. The judges' model decides, which shares no code with the store.

use braid_judges::KvOpResponse;
use braid_judges::model::{EtcdModel, ModelError};
use braid_proto::etcd::mvccpb::Event;
use braid_proto::etcd::mvccpb::event::EventType;
use braid_proto::key::user_key;
use braid_proto::pb::{Change, region_response};

use crate::eval::EvalRequest;

/// The response to a request and its changes, or etcd's error.
pub type Expected = Result<(region_response::Result, Vec<Change>), ModelError>;

/// Runs `request`. If it changes anything, it takes the next revision.
pub fn run(etcd: &mut EtcdModel, request: &EvalRequest) -> Expected {
    let request: braid_judges::KvOpRequest = match request {
        EvalRequest::Put(put) => put.clone().into(),
        EvalRequest::DeleteRange(delete) => delete.clone().into(),
        EvalRequest::Txn(txn) => txn.clone().into(),
    };
    let own = etcd.revision() + 1;
    let reply = etcd.execute(&request)?;
    let response = match KvOpResponse::of(Ok(reply)) {
        KvOpResponse::Put(put) => region_response::Result::Put(put),
        KvOpResponse::DeleteRange(delete) => region_response::Result::DeleteRange(delete),
        KvOpResponse::Txn(txn) => region_response::Result::Txn(txn),
        other => unreachable!("{other:?} answers no write"),
    };
    Ok((response, etcd.events(own).into_iter().map(change).collect()))
}

fn change(event: Event) -> Change {
    let delete = event.r#type() == EventType::Delete;
    let kv = event.kv.expect("every event has a key");
    Change {
        key: user_key(&kv.key),
        supersedes: event.prev_kv.map_or(0, |before| before.mod_revision),
        delete,
        create_revision: kv.create_revision,
        version: kv.version,
        lease: kv.lease,
        value: kv.value,
        superseded: bytes::Bytes::new(),
    }
}
