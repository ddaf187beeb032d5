//! The key space at one revision, and the effect of each request on it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Bound;

use braid_proto::etcd::etcdserverpb::compare::{CompareResult, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request as OpRequest;
use braid_proto::etcd::etcdserverpb::response_op::Response as OpResponse;
use braid_proto::etcd::etcdserverpb::{
    CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
};
use braid_proto::etcd::mvccpb::event::EventType;
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use bytes::Bytes;

use crate::{KvOpRequest, KvOpResponse};

/// Records by key.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ReplayState {
    keys: BTreeMap<Bytes, KeyValue>,
}

/// The changes of a request, step by step.
#[derive(Debug, Default)]
pub struct RequestChanges {
    steps: Vec<(Bytes, Option<KeyValue>)>,
}

/// Keys with their records after a change, or none if they were deleted.
pub type WriteEffect = BTreeMap<Bytes, Option<KeyValue>>;

impl ReplayState {
    /// A state with these records.
    pub fn of(records: &[KeyValue]) -> Self {
        Self { keys: records.iter().map(|record| (record.key.clone(), record.clone())).collect() }
    }

    /// The record of a key.
    pub fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.keys.get(key)
    }

    /// All records, in key order.
    pub fn records(&self) -> impl Iterator<Item = &KeyValue> {
        self.keys.values()
    }

    /// Executes a request as if it took this revision. Returns the right answer, without headers. `branch` overrides a transaction's
    /// compares.
    pub fn apply(
        &mut self,
        request: &KvOpRequest,
        revision: i64,
        branch: Option<bool>,
    ) -> (KvOpResponse, RequestChanges) {
        let mut changes = RequestChanges::default();
        let answer = match request {
            KvOpRequest::Range(range) => KvOpResponse::Range(self.range(range)),
            KvOpRequest::Put(put) => KvOpResponse::Put(self.put(put, revision, &mut changes)),
            KvOpRequest::DeleteRange(delete) => KvOpResponse::DeleteRange(self.delete(delete, &mut changes)),
            KvOpRequest::Txn(txn) => KvOpResponse::Txn(self.txn(txn, revision, branch, &mut changes)),
            KvOpRequest::Compact(_) => KvOpResponse::Compact(CompactionResponse::default()),
        };
        (answer, changes)
    }

    /// Undoes the last `apply`.
    pub fn undo(&mut self, changes: RequestChanges) {
        for (key, before) in changes.steps.into_iter().rev() {
            self.set(key, before);
        }
    }

    /// The events that a watch receives for `changes`, just made at a revision, in their order.
    pub fn events(&self, changes: &RequestChanges, revision: i64) -> Vec<Event> {
        let mut told = HashSet::new();
        let first = changes.steps.iter().filter(|(key, _)| told.insert(key));
        let changed = first.filter(|(key, before)| self.get(key) != before.as_ref());
        changed.map(|(key, before)| event(key, revision, self.get(key).cloned(), before.clone())).collect()
    }

    /// Applies a change that the cluster reported. Returns its events, with the previous records.
    pub fn follow(&mut self, effect: WriteEffect, revision: i64) -> Vec<Event> {
        let follow = |(key, after): (Bytes, Option<KeyValue>)| {
            let before = self.set(key.clone(), after.clone());
            event(&key, revision, after, before)
        };
        effect.into_iter().map(follow).collect()
    }

    /// The total effect of `changes`, just made.
    pub fn effect(&self, changes: &RequestChanges) -> WriteEffect {
        let mut first = HashMap::new();
        for (key, before) in &changes.steps {
            first.entry(key).or_insert(before);
        }
        let changed = first.into_iter().filter(|(key, before)| self.get(key) != before.as_ref());
        changed.map(|(key, _)| (key.clone(), self.get(key).cloned())).collect()
    }

    /// The effect that a request would have at this revision.
    pub fn effect_of(&mut self, request: &KvOpRequest, revision: i64) -> WriteEffect {
        let (_, changes) = self.apply(request, revision, None);
        let effect = self.effect(&changes);
        self.undo(changes);
        effect
    }

    /// The changes that lead from this state to another one.
    pub fn difference(&self, other: &Self) -> WriteEffect {
        let gone = self.keys.keys().filter(|key| !other.keys.contains_key(*key)).map(|key| (key.clone(), None));
        let new = other.keys.iter().filter(|(key, record)| self.get(key) != Some(record));
        gone.chain(new.map(|(key, record)| (key.clone(), Some(record.clone())))).collect()
    }

    fn set(&mut self, key: Bytes, record: Option<KeyValue>) -> Option<KeyValue> {
        match record {
            Some(record) => self.keys.insert(key, record),
            None => self.keys.remove(&key),
        }
    }

    fn put(&mut self, request: &PutRequest, revision: i64, changes: &mut RequestChanges) -> PutResponse {
        let before = self.get(&request.key).cloned();
        let record = KeyValue {
            key: request.key.clone(),
            create_revision: before.as_ref().map_or(revision, |before| before.create_revision),
            mod_revision: revision,
            version: before.as_ref().map_or(0, |before| before.version) + 1,
            value: request.value.clone(),
            lease: request.lease,
        };
        self.set(request.key.clone(), Some(record));
        changes.steps.push((request.key.clone(), before.clone()));
        PutResponse { header: None, prev_kv: before.filter(|_| request.prev_kv) }
    }

    fn delete(&mut self, request: &DeleteRangeRequest, changes: &mut RequestChanges) -> DeleteRangeResponse {
        let found: Vec<_> = self.within(&request.key, &request.range_end).cloned().collect();
        for record in &found {
            self.set(record.key.clone(), None);
            changes.steps.push((record.key.clone(), Some(record.clone())));
        }
        let deleted = count(&found);
        DeleteRangeResponse { header: None, deleted, prev_kvs: if request.prev_kv { found } else { Vec::new() } }
    }

    fn range(&self, request: &RangeRequest) -> RangeResponse {
        let found: Vec<_> = self.within(&request.key, &request.range_end).collect();
        let limit = usize::try_from(request.limit).ok().filter(|&limit| limit > 0).unwrap_or(usize::MAX);
        let shown = if request.count_only { 0 } else { found.len().min(limit) };
        RangeResponse {
            header: None,
            kvs: found[..shown].iter().map(|&record| record.clone()).collect(),
            more: !request.count_only && shown < found.len(),
            count: count(&found),
        }
    }

    fn txn(
        &mut self,
        txn: &TxnRequest,
        revision: i64,
        branch: Option<bool>,
        changes: &mut RequestChanges,
    ) -> TxnResponse {
        let succeeded = branch.unwrap_or_else(|| txn.compare.iter().all(|compare| self.holds(compare)));
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let responses = ops.iter().map(|op| self.op(op, revision, changes)).collect();
        TxnResponse { header: None, succeeded, responses }
    }

    fn op(&mut self, op: &RequestOp, revision: i64, changes: &mut RequestChanges) -> ResponseOp {
        let response = match op.request.as_ref() {
            Some(OpRequest::RequestRange(range)) => Some(OpResponse::ResponseRange(self.range(range))),
            Some(OpRequest::RequestPut(put)) => Some(OpResponse::ResponsePut(self.put(put, revision, changes))),
            Some(OpRequest::RequestDeleteRange(delete)) => {
                Some(OpResponse::ResponseDeleteRange(self.delete(delete, changes)))
            }
            // Rejected when the history is checked.
            Some(OpRequest::RequestTxn(_)) | None => None,
        };
        ResponseOp { response }
    }

    /// A compare must hold for every key in its range. A range without keys is compared like a missing key.
    fn holds(&self, compare: &Compare) -> bool {
        let mut found = self.within(&compare.key, &compare.range_end);
        holds_for(compare, found.next()) && found.all(|record| holds_for(compare, Some(record)))
    }

    fn within(&self, key: &Bytes, range_end: &Bytes) -> impl Iterator<Item = &KeyValue> {
        let end = match &range_end[..] {
            b"" => Bound::Included(key),
            b"\0" => Bound::Unbounded,
            // A range that ends before it starts is empty, but the range of a map would panic.
            end if *end <= key[..] => Bound::Excluded(key),
            _ => Bound::Excluded(range_end),
        };
        self.keys.range::<Bytes, _>((Bound::Included(key), end)).map(|(_, record)| record)
    }
}

/// The total effect of events.
pub fn effect_of(events: &[Event]) -> WriteEffect {
    let records = events.iter().filter_map(|event| Some((event.r#type(), event.kv.as_ref()?)));
    records.map(|(kind, kv)| (kv.key.clone(), (kind == EventType::Put).then(|| kv.clone()))).collect()
}

/// Whether a compare holds for one record, or for a missing key.
fn holds_for(compare: &Compare, record: Option<&KeyValue>) -> bool {
    let number = |of: fn(&KeyValue) -> i64| record.map_or(0, of);
    let order = match &compare.target_union {
        Some(TargetUnion::Version(version)) => number(|record| record.version).cmp(version),
        Some(TargetUnion::CreateRevision(revision)) => number(|record| record.create_revision).cmp(revision),
        Some(TargetUnion::ModRevision(revision)) => number(|record| record.mod_revision).cmp(revision),
        // A missing key has no value, so no comparison with it holds.
        Some(TargetUnion::Value(value)) => match record {
            Some(record) => record.value.cmp(value),
            None => return false,
        },
        Some(TargetUnion::Lease(_)) | None => return false,
    };
    match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    }
}

fn event(key: &Bytes, revision: i64, after: Option<KeyValue>, before: Option<KeyValue>) -> Event {
    let kind = if after.is_some() { EventType::Put } else { EventType::Delete };
    let gone = || KeyValue { key: key.clone(), mod_revision: revision, ..KeyValue::default() };
    Event { r#type: kind.into(), kv: Some(after.unwrap_or_else(gone)), prev_kv: before }
}

fn count<T>(found: &[T]) -> i64 {
    i64::try_from(found.len()).expect("fewer keys than an i64 counts")
}
