//! Lease records, each at its internal key. They have no revision and no history: only the newest state is stored.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use braid_proto::key::{KeyRange, lease_key};
use braid_proto::pb::{LeaseRange, LeaseRow, StoredLease};
use braid_rows::{DB, ReadOptions, WriteBatch};
use braid_store_core::pipeline::with_stored_ranges;
use braid_store_core::view::Damaged;
use bytes::Bytes;
use prost::Message;

use super::key::{LEASES, StoredKey};
use super::region::RegionData;
use super::scan::EngineReader;

impl RegionData {
    /// Notes whether the entries with these `indexes` change lease records. Call this before they are applied.
    pub fn note_entries(&self, indexes: RangeInclusive<u64>, change_leases: bool) {
        if change_leases {
            self.leases_index.store(*indexes.end(), Ordering::SeqCst);
        } else if !indexes.is_empty() && self.leases_index().is_none() {
            self.leases_index.store(indexes.start().saturating_sub(1), Ordering::SeqCst);
        }
    }

    /// An index after which no entry has changed a lease record. `None`: none was applied since the data was opened.
    pub fn leases_index(&self) -> Option<u64> {
        Some(self.leases_index.load(Ordering::SeqCst)).filter(|index| *index > 0)
    }

    /// All leases whose records are in the region's current range, as applied, in key order.
    pub fn leases(&self) -> Result<Vec<(i64, StoredLease)>, Damaged> {
        let published = Arc::clone(&self.inner.read().published);
        self.leases_in(&published.range)
    }

    /// The leases whose records are in `range`, a part of the region's range.
    pub fn leases_in(&self, range: &KeyRange) -> Result<Vec<(i64, StoredLease)>, Damaged> {
        self.check_undamaged()?;
        let mut options = ReadOptions::default();
        if !range.end.is_empty() {
            options.set_iterate_upper_bound(&range.end[..]);
        }
        let mut rows = EngineReader::now(&self.db).rows(LEASES, options);
        rows.seek(&range.start);
        let (mut found, mut bounds) = (Vec::new(), HashSet::<Bytes>::new());
        while let Some((row, value)) = rows.item()? {
            let StoredKey::Lease { id } = StoredKey::decode(LEASES, row)? else {
                return Err(Damaged(format!("{row:02x?} is not a key of {LEASES}")));
            };
            let mut lease = decode(id, value)?;
            // Decoding leaves room for four ranges, which would double the memory of a new leader's leases.
            lease.ranges.shrink_to_fit();
            // Leases share the bounds of regions, as they did when they were granted. Bounds can be as long as keys.
            for bound in lease.ranges.iter_mut().flat_map(|range| [&mut range.start, &mut range.end]) {
                match bounds.get(&*bound) {
                    Some(shared) => *bound = shared.clone(),
                    None => _ = bounds.insert(bound.clone()),
                }
            }
            found.push((id, lease));
            rows.next();
        }
        Ok(found)
    }
}

/// Adds the records that result from `rows`, which are in log order, to `batch`.
pub(super) fn write(db: &DB, rows: &[LeaseRow], batch: &mut WriteBatch) -> Result<(), Damaged> {
    let reader = EngineReader::now(db);
    let mut records = BTreeMap::<i64, Option<Cow<'_, StoredLease>>>::new();
    for row in rows {
        let record = match &row.lease {
            Some(logged) if row.keeps_ranges => {
                let stored = match records.remove(&row.id) {
                    Some(earlier) => earlier.map(Cow::into_owned),
                    None => read(&reader, row.id)?,
                };
                // A salvaged database may lack the record. The lease's keys may then be anywhere, so one range covers all keys (rule L1).
                let ranges = stored.map_or_else(|| vec![LeaseRange::default()], |stored| stored.ranges);
                Some(Cow::Owned(with_stored_ranges(logged, ranges)))
            }
            whole => whole.as_ref().map(Cow::Borrowed),
        };
        records.insert(row.id, record);
    }
    for (id, record) in records {
        match record {
            Some(record) => batch.put_cf(reader.family(LEASES), lease_key(id), record.encode_to_vec()),
            None => batch.delete_cf(reader.family(LEASES), lease_key(id)),
        }
    }
    Ok(())
}

fn read(reader: &EngineReader<'_>, id: i64) -> Result<Option<StoredLease>, Damaged> {
    reader.get(LEASES, &lease_key(id))?.map(|value| decode(id, &value)).transpose()
}

fn decode(id: i64, value: &[u8]) -> Result<StoredLease, Damaged> {
    StoredLease::decode(value).map_err(|error| Damaged(format!("the record of lease {id} cannot be read: {error}")))
}
