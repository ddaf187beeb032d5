//! A model of etcd's KV service: the right answer to every request, one after the other, in memory.
//!
//! It exists for comparison, so it is simple where a server must be fast: every key has its whole history in a list, a range fetches all
//! its keys, and all checks of a transaction come first, so a rejected one has changed nothing. It shares no code with any server.
//!
//! - `validate`: what is rejected before anything is read; `etcd_error`: the error texts.
//! - `range`, `txn`: the two requests with rules of their own.
//! - `reply`: answers, and how they look on the wire.
//!
//! One change takes one revision, however many keys it touches. A key's life begins with a put and ends with a delete; `version` and
//! `create_revision` count within a life. Revisions below the compacted one cannot be read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::str::FromStr;

use braid_proto::etcd::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use braid_proto::etcd::mvccpb::event::EventType;
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use bytes::Bytes;

use crate::KvOpRequest;
use crate::ranges::covers;

mod etcd_error;
mod range;
mod reply;
mod txn;
mod validate;

pub use etcd_error::ModelError;
pub use reply::{ModelReply, RangeReply, TxnReply};
pub use validate::{MAX_TXN_OPS, is_open_ended};

/// Whose rules the model follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// etcd 3.7, except that ranges with `keys_only` also return the keys' leases.
    Braid,
    /// etcd 3.7.
    Etcd,
    /// etcd before 3.7. Ranges with `keys_only` also return the keys' leases. A transaction first checks all its puts, each one's key
    /// before its lease, and then all its ranges.
    OldEtcd,
}

impl FromStr for Dialect {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "braid" => Ok(Self::Braid),
            "etcd" => Ok(Self::Etcd),
            "old-etcd" => Ok(Self::OldEtcd),
            _ => Err(format!("{text:?} is neither etcd, old-etcd nor braid")),
        }
    }
}

/// A store.
#[derive(Debug, Clone)]
pub struct EtcdModel {
    dialect: Dialect,
    /// Revision of the newest change.
    revision: i64,
    /// Revisions below this one cannot be read; -1 before the first compaction.
    compacted: i64,
    leases: BTreeSet<i64>,
    /// Oldest change first. Keys are never removed from the map.
    histories: BTreeMap<Bytes, Vec<ModelChange>>,
    /// Every change, oldest first: its revision, its key, and its position in that key's history.
    log: Vec<(i64, Bytes, usize)>,
}

/// One change of a key.
#[derive(Debug, Clone)]
struct ModelChange {
    revision: i64,
    /// The key from then on; none if it was deleted.
    key_value: Option<KeyValue>,
}

/// Revision of an empty store.
pub const FIRST_REVISION: i64 = 1;
/// `compacted` of a store that was never compacted.
pub const NEVER_COMPACTED: i64 = -1;

impl EtcdModel {
    pub fn new(dialect: Dialect) -> Self {
        Self::starting_at(dialect, FIRST_REVISION, NEVER_COMPACTED)
    }

    /// A store without keys at `revision`. What it held before is unknown: reads at revisions between `compacted` and `revision` see an
    /// empty store.
    pub fn starting_at(dialect: Dialect, revision: i64, compacted: i64) -> Self {
        Self { dialect, revision, compacted, leases: BTreeSet::new(), histories: BTreeMap::new(), log: Vec::new() }
    }

    /// Adds a lease, so that keys can be attached to it.
    pub fn grant(&mut self, lease: i64) {
        self.leases.insert(lease);
    }

    /// Removes a lease. The caller deletes its keys.
    pub fn revoke(&mut self, lease: i64) {
        self.leases.remove(&lease);
    }

    /// Goes on to a revision without changing a key, as a region does while other regions take revisions.
    pub fn advance_to(&mut self, revision: i64) {
        assert!(revision >= self.revision, "{revision} is below {}", self.revision);
        self.revision = revision;
    }

    /// Revision of the newest change.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Revisions below this one cannot be read; -1 before the first compaction.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// The model as it was at a revision, which is at most the current one, without later compactions.
    pub fn as_of(&self, revision: i64) -> Self {
        assert!(revision <= self.revision, "{revision} is above {}", self.revision);
        Self { revision, compacted: self.compacted.min(revision), ..self.clone() }
    }

    /// The key's current record.
    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.get_at(key, self.revision)
    }

    /// The events of a revision, in the order of its operations.
    pub fn events(&self, revision: i64) -> Vec<Event> {
        let first = self.log.partition_point(|(made, ..)| *made < revision);
        let changes = self.log[first..].iter().take_while(|(made, ..)| *made == revision);
        let events = changes.map(|(_, key, position)| {
            let history = &self.histories[key];
            let after = history[*position].key_value.clone();
            let kind = if after.is_some() { EventType::Put } else { EventType::Delete };
            let gone = KeyValue { key: key.clone(), mod_revision: revision, ..KeyValue::default() };
            let prev_kv = history[..*position].last().and_then(|before| before.key_value.clone());
            Event { r#type: kind.into(), kv: Some(after.unwrap_or(gone)), prev_kv }
        });
        events.collect()
    }

    /// Answers a request.
    ///
    /// # Errors
    /// etcd's error. Nothing has changed then.
    pub fn respond(&mut self, request: &KvOpRequest) -> Result<ModelReply, ModelError> {
        match request {
            KvOpRequest::Range(request) => validate::range(request)?,
            KvOpRequest::Put(request) => validate::put(request)?,
            KvOpRequest::DeleteRange(request) => validate::delete_range(request)?,
            KvOpRequest::Txn(request) => validate::txn(request)?,
            KvOpRequest::Compact(_) => {}
        }
        self.execute(request)
    }

    /// Answers a request without checking its form, as a region does: a transaction may be of any size, and change a key twice.
    ///
    /// # Errors
    /// etcd's error. Nothing has changed then.
    pub fn execute(&mut self, request: &KvOpRequest) -> Result<ModelReply, ModelError> {
        match request {
            KvOpRequest::Range(request) => self.range(request, self.revision).map(ModelReply::Range),
            KvOpRequest::Put(request) => self.put_alone(request),
            KvOpRequest::DeleteRange(request) => {
                let mut write = ModelWrite::new(self);
                let reply = write.delete_range(request);
                write.end();
                Ok(reply)
            }
            KvOpRequest::Txn(request) => self.txn(request).map(ModelReply::Txn),
            KvOpRequest::Compact(request) => self.compact(request),
        }
    }

    fn put_alone(&mut self, request: &PutRequest) -> Result<ModelReply, ModelError> {
        self.check_lease(request)?;
        self.check_kept(request)?;
        let mut write = ModelWrite::new(self);
        let reply = write.put(request);
        write.end();
        Ok(reply)
    }

    fn check_lease(&self, request: &PutRequest) -> Result<(), ModelError> {
        match request.lease == 0 || self.leases.contains(&request.lease) {
            true => Ok(()),
            false => Err(etcd_error::LEASE_NOT_FOUND),
        }
    }

    /// A value or lease can only be kept if the key exists.
    fn check_kept(&self, request: &PutRequest) -> Result<(), ModelError> {
        match (request.ignore_value || request.ignore_lease) && self.get(&request.key).is_none() {
            true => Err(etcd_error::KEY_NOT_FOUND),
            false => Ok(()),
        }
    }

    fn compact(&mut self, request: &CompactionRequest) -> Result<ModelReply, ModelError> {
        if request.revision <= self.compacted {
            return Err(etcd_error::COMPACTED);
        }
        if request.revision > self.revision {
            return Err(etcd_error::FUTURE);
        }
        self.compacted = request.revision;
        Ok(ModelReply::Compact { revision: self.revision })
    }

    fn get_at(&self, key: &[u8], revision: i64) -> Option<KeyValue> {
        record_at(self.histories.get(key)?, revision)
    }

    /// Everything in `(key, range_end)` at a revision, in key order.
    fn all_at(&self, key: &[u8], range_end: &[u8], revision: i64) -> Vec<KeyValue> {
        let onwards = self.histories.range::<[u8], _>((Bound::Included(key), Bound::Unbounded));
        let inside = onwards.take_while(|(candidate, _)| covers(key, range_end, candidate));
        inside.filter_map(|(_, history)| record_at(history, revision)).collect()
    }
}

/// What a key with this history was at a revision.
fn record_at(history: &[ModelChange], revision: i64) -> Option<KeyValue> {
    history.iter().rfind(|change| change.revision <= revision)?.key_value.clone()
}

/// A change in progress. Its operations see each other's effects, and share one revision if any of them changes a key.
struct ModelWrite<'a> {
    model: &'a mut EtcdModel,
    changed: bool,
}

impl<'a> ModelWrite<'a> {
    fn new(model: &'a mut EtcdModel) -> Self {
        Self { model, changed: false }
    }

    /// The revision that this change has, or would have.
    fn next(&self) -> i64 {
        self.model.revision + 1
    }

    /// The revision in the header of an operation that changes nothing.
    fn seen(&self) -> i64 {
        if self.changed { self.next() } else { self.model.revision }
    }

    fn put(&mut self, request: &PutRequest) -> ModelReply {
        let revision = self.next();
        let before = self.model.get_at(&request.key, revision);
        let mut after = KeyValue {
            key: request.key.clone(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            value: request.value.clone(),
            lease: request.lease,
        };
        if let Some(before) = &before {
            after.create_revision = before.create_revision;
            after.version = before.version + 1;
            if request.ignore_value {
                after.value = before.value.clone();
            }
            if request.ignore_lease {
                after.lease = before.lease;
            }
        }
        self.change(&request.key, Some(after));
        ModelReply::Put { revision, prev_kv: before.filter(|_| request.prev_kv) }
    }

    fn delete_range(&mut self, request: &DeleteRangeRequest) -> ModelReply {
        let doomed = self.model.all_at(&request.key, &request.range_end, self.next());
        for key_value in &doomed {
            self.change(&key_value.key, None);
        }
        let deleted = i64::try_from(doomed.len()).expect("keys fit into memory");
        let prev_kvs = if request.prev_kv { doomed } else { Vec::new() };
        ModelReply::DeleteRange { revision: self.seen(), deleted, prev_kvs }
    }

    /// A range inside a transaction. It sees earlier changes of the transaction, unless it asks for a revision.
    fn range(&self, request: &RangeRequest) -> RangeReply {
        self.model.range(request, self.seen()).expect("checked before the transaction began")
    }

    fn change(&mut self, key: &Bytes, key_value: Option<KeyValue>) {
        let change = ModelChange { revision: self.next(), key_value };
        let history = self.model.histories.entry(key.clone()).or_default();
        self.model.log.push((change.revision, key.clone(), history.len()));
        history.push(change);
        self.changed = true;
    }

    /// Applies the change, and returns the revision of the answer.
    fn end(self) -> i64 {
        self.model.revision = self.seen();
        self.model.revision
    }
}

#[cfg(test)]
mod tests;
