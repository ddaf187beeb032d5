//! The data read from the regions, as the state on which a transaction is evaluated.
//!
//! It has only what the plan has asked for, and knows what that is: keys with whole records, keys without values, and results of compares
//! on ranges. Reading anything else is an error, never an empty result. Ranges that were too large to be read are left out; that matters
//! only if the transaction uses them.

use std::collections::{BTreeMap, HashMap};

use braid_proto::etcd::etcdserverpb::Compare;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::{KeyRange, user_key};
use braid_proto::key_set::{KeySet, within};
use braid_store_core::eval::{judged, record};
use braid_store_core::record::Record;
use braid_store_core::view::{BaseView, Damaged, Judged, Visit};
use bytes::Bytes;
use prost::Message as _;

use super::plan::{PlannedRead, ReadKind};

/// The content of some ranges.
#[derive(Default)]
struct Read {
    ranges: KeySet,
    /// All their live keys.
    live: BTreeMap<Bytes, Record>,
    /// The keys as they were read, which carry the charges for the records.
    paid: Vec<Bytes>,
}

impl Read {
    fn add(&mut self, span: &KeyRange, kvs: Vec<KeyValue>) {
        self.ranges.insert(span.clone());
        self.paid.extend(kvs.iter().map(|kv| kv.key.clone()));
        self.live.extend(kvs.into_iter().map(|kv| (user_key(&kv.key), record(kv))));
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        if !self.ranges.contains_range(range) {
            return Err(not_read(range));
        }
        _ = within(&self.live, range).try_for_each(|(key, record)| visit(key, record));
        Ok(())
    }
}

/// See the module documentation.
#[derive(Default)]
pub struct Fetched {
    records: Read,
    /// Keys without values.
    keys: Read,
    /// Single keys whose values the transaction does not use.
    named_keys: Read,
    /// Compares by their encoding: the ranges where each was evaluated, and the result.
    compares: HashMap<Vec<u8>, (KeySet, Judged)>,
    /// Whether something was left out.
    pub lacks: bool,
}

impl Fetched {
    /// Adds the result of `planned`, or of a part of it in one region.
    pub fn add(&mut self, planned: &PlannedRead, kvs: Vec<KeyValue>) {
        match &planned.kind {
            ReadKind::Records => self.records.add(&planned.span, kvs),
            ReadKind::Keys => self.keys.add(&planned.span, kvs),
            ReadKind::NamedKeys => self.named_keys.add(&planned.span, kvs),
            ReadKind::Compare(compare) => self.judge(compare, &planned.span, judged(compare, kvs)),
            ReadKind::Count => {}
        }
    }

    pub fn keys(&self) -> usize {
        self.records.live.len() + self.keys.live.len() + self.named_keys.live.len()
    }

    /// Adds the result of `compare` in `span`, which is its whole range or a part.
    pub fn judge(&mut self, compare: &Compare, span: &KeyRange, judged: Judged) {
        let (ranges, all) =
            self.compares.entry(compare.encode_to_vec()).or_insert_with(|| (KeySet::default(), Judged::NoKeys));
        ranges.insert(span.clone());
        *all = match (*all, judged) {
            (Judged::Fails, _) | (_, Judged::Fails) => Judged::Fails,
            (Judged::Holds, _) | (_, Judged::Holds) => Judged::Holds,
            (Judged::NoKeys, Judged::NoKeys) => Judged::NoKeys,
        };
    }
}

fn not_read(range: &KeyRange) -> Damaged {
    Damaged(format!("a transaction is evaluated on {range:?}, of which that was not read"))
}

impl BaseView for Fetched {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        match [&self.records, &self.named_keys].into_iter().find(|read| read.ranges.contains(key)) {
            Some(read) => Ok(read.live.get(key).cloned()),
            None => Err(not_read(&KeyRange::single(Bytes::copy_from_slice(key)))),
        }
    }

    fn judged(&self, compare: &Compare) -> Result<Option<Judged>, Damaged> {
        let range = KeyRange::user(&compare.key, &compare.range_end);
        match self.compares.get(&compare.encode_to_vec()) {
            _ if range.is_empty() => Ok(Some(Judged::NoKeys)),
            Some((ranges, judged)) if ranges.contains_range(&range) => Ok(Some(*judged)),
            _ => Err(not_read(&range)),
        }
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.records.scan(range, visit)
    }

    fn scan_keys(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.keys.scan(range, visit)
    }

    // Ranges are read separately.

    fn count(&self, range: &KeyRange, _: &[&[u8]]) -> Result<u64, Damaged> {
        Err(not_read(range))
    }

    fn scan_at(&self, range: &KeyRange, _: i64, _: Visit<'_>) -> Result<(), Damaged> {
        Err(not_read(range))
    }

    fn count_at(&self, range: &KeyRange, _: i64) -> Result<u64, Damaged> {
        Err(not_read(range))
    }
}

#[cfg(test)]
mod tests;
