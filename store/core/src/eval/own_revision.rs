//! Ranges whose response depends on the transaction's own number, because a filter compares with it.
//!
//! The number is requested only after the evaluation. Until it arrives, a placeholder takes the place of the response: all keys that may
//! pass the filters, preceded by a special key that contains the request and cannot exist in etcd. [`super::fill_revisions`] then makes the
//! response from it. That is early enough, because nothing that a transaction does depends on the results of its ranges.

use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::range::finish;
use prost::Message;

/// The version of the special key.
const REQUEST: i64 = i64::MIN;

/// The placeholder for the response to `request`. Its range has `count` keys, and `kvs` are those that may pass the filters.
pub fn placeholder_response(request: &RangeRequest, kvs: Vec<KeyValue>, count: i64) -> RangeResponse {
    let request = KeyValue { version: REQUEST, value: request.encode_to_vec().into(), ..KeyValue::default() };
    RangeResponse { kvs: std::iter::once(request).chain(kvs).collect(), count, ..RangeResponse::default() }
}

/// Turns a placeholder into the response. All revisions in it must be known. Other responses stay as they are.
pub fn resolve_response(response: &mut RangeResponse) {
    let Some(request) = response.kvs.first().filter(|first| first.version == REQUEST) else { return };
    let request = RangeRequest::decode(request.value.clone()).expect("encoded by this process");
    let kvs = response.kvs.split_off(1);
    *response = RangeResponse { header: response.header.take(), ..finish(&request, kvs, response.count) };
}
