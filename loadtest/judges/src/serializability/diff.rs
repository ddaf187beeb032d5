//! Finds the differences between an answer and the right one.

use std::collections::BTreeMap;
use std::fmt::Debug;

use braid_proto::etcd::etcdserverpb::response_op::Response as OpResponse;
use braid_proto::etcd::etcdserverpb::{DeleteRangeResponse, RangeResponse};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;

use crate::KvOpResponse;

/// One difference.
#[derive(Debug, Clone, PartialEq)]
pub enum ResponseDiff {
    /// A key was not shown as it was.
    Key {
        key: Bytes,
        /// What it held.
        right: Option<KeyValue>,
        /// What was shown.
        shown: Option<KeyValue>,
    },
    /// Any other difference, as text.
    Other(String),
}

/// All differences. Counts are only compared if the records do not differ, because otherwise they differ for the same reason.
pub fn differences(right: &KvOpResponse, shown: &KvOpResponse) -> Vec<ResponseDiff> {
    let mut found = Vec::new();
    match (right, shown) {
        (KvOpResponse::Range(right), KvOpResponse::Range(shown)) => ranges(right, shown, &mut found),
        (KvOpResponse::Put(right), KvOpResponse::Put(shown)) => {
            previous(right.prev_kv.as_ref(), shown.prev_kv.as_ref(), &mut found);
        }
        (KvOpResponse::DeleteRange(right), KvOpResponse::DeleteRange(shown)) => deletes(right, shown, &mut found),
        (KvOpResponse::Txn(right), KvOpResponse::Txn(shown)) if right.succeeded != shown.succeeded => {
            other("the outcome of the compares", right.succeeded, shown.succeeded, &mut found);
        }
        (KvOpResponse::Txn(right), KvOpResponse::Txn(shown)) => {
            other("the number of answers", right.responses.len(), shown.responses.len(), &mut found);
            for (right, shown) in right.responses.iter().zip(&shown.responses) {
                match (&right.response, &shown.response) {
                    (Some(OpResponse::ResponseRange(right)), Some(OpResponse::ResponseRange(shown))) => {
                        ranges(right, shown, &mut found);
                    }
                    (Some(OpResponse::ResponsePut(right)), Some(OpResponse::ResponsePut(shown))) => {
                        previous(right.prev_kv.as_ref(), shown.prev_kv.as_ref(), &mut found);
                    }
                    (Some(OpResponse::ResponseDeleteRange(right)), Some(OpResponse::ResponseDeleteRange(shown))) => {
                        deletes(right, shown, &mut found);
                    }
                    _ => found.push(ResponseDiff::Other("an answer does not match the type of its request".to_owned())),
                }
            }
        }
        (KvOpResponse::Compact(_), KvOpResponse::Compact(_)) => {}
        _ => found.push(ResponseDiff::Other("the answer does not match the type of the request".to_owned())),
    }
    found
}

/// Differences between two whole key spaces.
pub fn snapshots<'a>(right: impl Iterator<Item = &'a KeyValue>, shown: &[KeyValue]) -> Vec<ResponseDiff> {
    let mut found = Vec::new();
    let right: Vec<_> = right.cloned().collect();
    records(&right, false, shown, &mut found);
    found
}

fn ranges(right: &RangeResponse, shown: &RangeResponse, found: &mut Vec<ResponseDiff>) {
    let before = found.len();
    records(&right.kvs, right.more, &shown.kvs, found);
    if found.len() == before {
        other("count", right.count, shown.count, found);
        other("more", right.more, shown.more, found);
    }
}

fn deletes(right: &DeleteRangeResponse, shown: &DeleteRangeResponse, found: &mut Vec<ResponseDiff>) {
    let before = found.len();
    records(&right.prev_kvs, false, &shown.prev_kvs, found);
    if found.len() == before {
        other("the number of deleted keys", right.deleted, shown.deleted, found);
    }
}

fn previous(right: Option<&KeyValue>, shown: Option<&KeyValue>, found: &mut Vec<ResponseDiff>) {
    let key = right.or(shown).map(|record| record.key.clone());
    if let Some(key) = key.filter(|_| right != shown) {
        found.push(ResponseDiff::Key { key, right: right.cloned(), shown: shown.cloned() });
    }
}

/// `cut`: a limit cut the right records off, so what follows the last of them is unknown.
fn records(right: &[KeyValue], cut: bool, shown: &[KeyValue], found: &mut Vec<ResponseDiff>) {
    if right == shown {
        return;
    }
    if !shown.is_sorted_by(|a, b| a.key < b.key) {
        found.push(ResponseDiff::Other("keys are out of order or repeated".to_owned()));
        return;
    }
    let mut keys: BTreeMap<&Bytes, [Option<&KeyValue>; 2]> = BTreeMap::new();
    right.iter().for_each(|record| keys.entry(&record.key).or_default()[0] = Some(record));
    shown.iter().for_each(|record| keys.entry(&record.key).or_default()[1] = Some(record));
    let end = right.last().filter(|_| cut).map(|record| &record.key);
    let before = found.len();
    for (key, [right, shown]) in keys {
        if right == shown || end.is_some_and(|end| key > end) {
            continue;
        }
        found.push(ResponseDiff::Key { key: key.clone(), right: right.cloned(), shown: shown.cloned() });
    }
    if found.len() == before {
        found.push(ResponseDiff::Other("more keys than asked for".to_owned()));
    }
}

fn other<T: PartialEq + Debug>(what: &str, right: T, shown: T, found: &mut Vec<ResponseDiff>) {
    if right != shown {
        found.push(ResponseDiff::Other(format!("{what} should be {right:?}, is {shown:?}")));
    }
}
