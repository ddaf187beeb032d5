//! The data read from the regions, as the state on which a transaction is evaluated.
//!
//! It has only what the plan has asked for, and knows what that is: single keys, the [segments](super::delete_range) of deleted ranges, and
//! results of compares on ranges. Reading anything else is an error, never an empty result.

use std::collections::{BTreeMap, HashMap};

use braid_proto::etcd::etcdserverpb::Compare;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::{KeyRange, user_key};
use braid_proto::key_set::{KeySet, within};
use braid_store_core::eval::{compare_keys, record};
use braid_store_core::record::Record;
use braid_store_core::view::{BaseView, Damaged, RangeCompare, Visit};
use bytes::Bytes;
use prost::Message as _;

use super::delete_range::DeleteSegments;
use super::plan::{PlannedRead, ReadKind};

#[derive(Default)]
pub struct TxnReadSet {
    /// The keys that were read or counted.
    known: KeySet,
    /// The live keys that were read, and a stand-in for each segment. Values that the transaction does not use are missing.
    live: BTreeMap<Bytes, Record>,
    /// The keys as they were read, which carry the charges for the records.
    paid: Vec<Bytes>,
    pub segments: DeleteSegments,
    /// Compares by their encoding: the ranges where each was evaluated, and the result.
    compares: HashMap<Vec<u8>, (KeySet, RangeCompare)>,
}

impl TxnReadSet {
    /// Adds the result of `planned`, or of a part of it in one region.
    pub fn add(&mut self, planned: &PlannedRead, kvs: Vec<KeyValue>, count: i64) {
        match &planned.kind {
            ReadKind::Compare(compare) => {
                return self.add_compare_result(compare, &planned.span, compare_keys(compare, kvs));
            }
            ReadKind::Count => self.live.extend(self.segments.add(&planned.span, count)),
            ReadKind::Records | ReadKind::Keys => {
                self.paid.extend(kvs.iter().map(|kv| kv.key.clone()));
                self.live.extend(kvs.into_iter().map(|kv| (user_key(&kv.key), record(kv))));
            }
        }
        self.known.insert(planned.span.clone());
    }

    pub fn keys(&self) -> usize {
        self.live.len()
    }

    pub fn value_bytes(&self) -> usize {
        self.live.values().map(|record| record.value.len()).sum()
    }

    /// Adds the result of `compare` in `span`, which is its whole range or a part.
    pub fn add_compare_result(&mut self, compare: &Compare, span: &KeyRange, judged: RangeCompare) {
        let (ranges, all) =
            self.compares.entry(compare.encode_to_vec()).or_insert_with(|| (KeySet::default(), RangeCompare::NoKeys));
        ranges.insert(span.clone());
        *all = match (*all, judged) {
            (RangeCompare::Fails, _) | (_, RangeCompare::Fails) => RangeCompare::Fails,
            (RangeCompare::Holds, _) | (_, RangeCompare::Holds) => RangeCompare::Holds,
            (RangeCompare::NoKeys, RangeCompare::NoKeys) => RangeCompare::NoKeys,
        };
    }
}

fn not_read(range: &KeyRange) -> Damaged {
    Damaged(format!("a transaction is evaluated on {range:?}, but the required data was not read"))
}

impl BaseView for TxnReadSet {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        match self.known.contains(key) && self.segments.find(key).is_none() {
            true => Ok(self.live.get(key).cloned()),
            false => Err(not_read(&KeyRange::single(Bytes::copy_from_slice(key)))),
        }
    }

    fn known_compare(&self, compare: &Compare) -> Result<Option<RangeCompare>, Damaged> {
        let range = KeyRange::user(&compare.key, &compare.range_end);
        match self.compares.get(&compare.encode_to_vec()) {
            _ if range.is_empty() => Ok(Some(RangeCompare::NoKeys)),
            Some((ranges, judged)) if ranges.contains_range(&range) => Ok(Some(*judged)),
            _ => Err(not_read(&range)),
        }
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        if !self.known.contains_range(range) {
            return Err(not_read(range));
        }
        _ = within(&self.live, range).try_for_each(|(key, record)| visit(key, record));
        Ok(())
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
