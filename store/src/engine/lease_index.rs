//! The keys of each lease: an index of the live records of all regions of a store.
//!
//! ```text
//!  attached   lease 7, k1   ─┐                           ┌─► its lease is 7: visited
//!             lease 7, k2   ─┴─► live record of the key ─┴─► absent, or another lease: skipped
//! ```
//!
//! Apply writes and deletes the index rows in the batch that changes the record, so every live record that has a lease has a row. Readers
//! check the record anyway: an extra row does no harm, but a missing one would.
//!
//! The rows of one region are not next to each other. So a split moves none, and raft snapshots contain none: they are deleted before the
//! records that they belong to ([`delete_lease_index`]), and created from the records that have arrived ([`build_lease_index`]). Both can
//! be interrupted and repeated, like every step of installing a snapshot.

use std::ops::ControlFlow;
use std::slice;

use braid_proto::key::KeyRange;
use braid_proto::pb::{Region, UsedLeasesResponse};
use braid_rows::{DB, WriteBatch};
use braid_store_core::record::Record;
use braid_store_core::view::{Damaged, Visit};
use bytes::Bytes;

use super::arena::BytesArena;
use super::iterator::StoredRows;
use super::key::{self, ATTACHED, LATEST};
use super::scan::{EngineReader, decode_live, decode_record};
use super::snapshot::EngineSnapshot;

/// Bytes of rows written at once while a region's rows are created or deleted.
const BATCH_BYTES: usize = 1 << 20;
/// The maximum number of rows that an iterator steps over before it seeks instead.
const STEPS_MAX: usize = 8;
/// After this many keys of a lease, their records are read in one walk, as long as they are neighbours. If they are not, that is tried
/// again after twice as many.
const WALKED_KEYS_MIN: usize = 32;

impl EngineReader<'_> {
    /// Visits the live records of `range` that have `lease` attached, in key order. The records are from one moment only if the reader has
    /// a snapshot. They may lack their values, unless those are asked for.
    pub fn scan_attached(
        &self,
        lease: i64,
        range: &KeyRange,
        with_values: bool,
        visit: Visit<'_>,
    ) -> Result<(), Damaged> {
        if range.is_empty() {
            return Ok(());
        }
        if lease == 0 {
            // Records without a lease have no rows.
            return self.scan_latest(range, &mut |key, record| match record.lease {
                0 => visit(key, record),
                _ => ControlFlow::Continue(()),
            });
        }
        let (start, end) = key::attached_range(lease, range);
        let mut options = self.options();
        // Lets the bloom filter answer for a lease without keys.
        options.set_prefix_same_as_start(true);
        if !end.is_empty() {
            // The end is within the lease's rows or right after them, so tombstones of other leases are not stepped over.
            options.set_iterate_upper_bound(end);
        }
        let mut rows = self.rows(ATTACHED, options);
        rows.seek(start);
        let (mut keys, mut seen) = (BytesArena::default(), 0_usize);
        let mut walk: Option<StoredRows<'_>> = None;
        while let Some(row) = rows.key()? {
            let (found, key) = key::split_attached_key(row).ok_or_else(|| bad_key_error(row))?;
            debug_assert_eq!(found, lease, "{row:02x?} lies in the range of another lease");
            seen += 1;
            if walk.is_none() && seen >= WALKED_KEYS_MIN && seen.is_power_of_two() {
                let rest = KeyRange { start: Bytes::copy_from_slice(key), end: range.end.clone() };
                walk = Some(self.rows_of_latest(&rest, true));
            }
            let record = match walk.as_mut().and_then(|walk| walk.step_to(key)) {
                Some(value) => record_with(lease, key, value, with_values)?,
                None => {
                    walk = None;
                    self.live(key)?.map_or(Ok(None), |value| record_with(lease, key, &value, with_values))?
                }
            };
            if record.is_some_and(|record| visit(&keys.copy(key), &record).is_break()) {
                break;
            }
            rows.next();
        }
        Ok(())
    }
}

impl EngineSnapshot {
    /// The leases of the live records in `range`, from the id `from` on. See `leases_by_range`.
    ///
    /// # Errors
    /// The rows cannot be read.
    pub fn used_leases(&self, range: &KeyRange, from: u64, leases_max: usize) -> Result<UsedLeasesResponse, Damaged> {
        let (found, next) = self.leases_by_range(slice::from_ref(range), from, leases_max)?;
        Ok(UsedLeasesResponse { leases: found.concat(), next })
    }

    /// The leases of the live records in each of `ranges`, which are sorted and disjoint, and the id at which the next page starts, or 0.
    /// `leases_max` counts the store's leases, each once more for each range that has it. The work does not grow with their keys.
    pub(super) fn leases_by_range(
        &self,
        ranges: &[KeyRange],
        from: u64,
        leases_max: usize,
    ) -> Result<(Vec<Vec<i64>>, u64), Damaged> {
        let reader = self.reader();
        let mut rows = reader.rows(ATTACHED, reader.options());
        let (mut found, mut next, mut count) = (vec![Vec::new(); ranges.len()], from, 0);
        rows.seek(from.to_be_bytes());
        while count < leases_max {
            advance_to(&mut rows, &next.to_be_bytes())?;
            let Some(row) = rows.key()? else { return Ok((found, 0)) };
            let (lease, _) = key::split_attached_key(row).ok_or_else(|| bad_key_error(row))?;
            while let Some((_, key)) = rows.key()?.and_then(key::split_attached_key).filter(|(id, _)| *id == lease) {
                let at = ranges.partition_point(|range| !range.end.is_empty() && &range.end[..] <= key);
                let Some(range) = ranges.get(at) else { break };
                let (start, end) = key::attached_range(lease, range);
                if !range.contains(key) {
                    advance_to(&mut rows, &start)?;
                } else if !has_lease(&reader, key, lease)? {
                    rows.next();
                } else {
                    found[at].push(lease);
                    count += 1;
                    if range.end.is_empty() {
                        break;
                    }
                    advance_to(&mut rows, &end)?;
                }
            }
            (next, count) = ((lease as u64).wrapping_add(1), count + 1);
            if next == 0 {
                break;
            }
        }
        Ok((found, next))
    }
}

/// The record in `value`, the row of `key` in `latest`, if it has `lease` attached.
fn record_with(lease: i64, key: &[u8], value: &[u8], with_value: bool) -> Result<Option<Record>, Damaged> {
    let live = decode_live(key, value)?;
    if live.head.lease != lease {
        return Ok(None);
    }
    if with_value {
        return decode_record(key, live.record).map(Some);
    }
    Ok(Some(Record::with_head(live.head, Bytes::new())))
}

fn has_lease(reader: &EngineReader<'_>, key: &[u8], lease: i64) -> Result<bool, Damaged> {
    let Some(value) = reader.live(key)? else { return Ok(false) };
    Ok(decode_live(key, &value)?.head.lease == lease)
}

/// Moves forward to the first row from `target` on. Most leases have few keys, and a step is much cheaper than a seek.
fn advance_to(rows: &mut StoredRows<'_>, target: &[u8]) -> Result<(), Damaged> {
    for _ in 0..STEPS_MAX {
        if rows.key()?.is_none_or(|row| row >= target) {
            return Ok(());
        }
        rows.next();
    }
    rows.seek(target);
    Ok(())
}

fn bad_key_error(row: &[u8]) -> Damaged {
    Damaged(format!("{row:02x?} is not a key of {ATTACHED}"))
}

fn write_error(error: braid_rows::Error) -> Damaged {
    Damaged(format!("{ATTACHED} cannot be written: {error}"))
}

/// Whether a row of `family` with this value may need an index row.
pub fn is_indexed(family: &str, value: &[u8]) -> bool {
    family == LATEST && !decode_live(&[], value).is_ok_and(|live| live.head.lease == 0)
}

/// Deletes the index rows of `region`'s live records, which are about to be deleted themselves. Can be repeated. Nothing of the region may
/// be applied or read meanwhile.
///
/// # Errors
/// The records cannot be read, or the rows cannot be written.
pub fn delete_lease_index(db: &DB, region: &Region) -> Result<(), Damaged> {
    let (reader, range) = (EngineReader::now(db), region.range());
    let bytes = |family, start: &[u8], end: &[u8]| {
        db.approximate_size_cf(reader.family(family), start, if end.is_empty() { &[0xff; 9] } else { end })
    };
    // The index of the whole store is usually far smaller than one region, and often empty.
    if bytes(ATTACHED, &[], &[]) < bytes(LATEST, &range.start, &range.end) {
        let mut options = reader.options();
        options.fill_cache(false);
        let mut rows = reader.rows(ATTACHED, options);
        rows.seek(b"");
        while let Some(row) = rows.key()? {
            if range.contains(key::split_attached_key(row).ok_or_else(|| bad_key_error(row))?.1) {
                db.delete_cf(reader.family(ATTACHED), row).map_err(write_error)?;
            }
            rows.next();
        }
        return Ok(());
    }
    for_each_row(db, region, &mut |batch, row| {
        batch.delete_cf(EngineReader::now(db).family(ATTACHED), row);
    })
}

/// Creates the index rows of `region`'s live records, which have arrived without them. Can be repeated. Nothing of the region may be
/// applied or read meanwhile.
///
/// # Errors
/// The records cannot be read, or the rows cannot be written.
pub fn build_lease_index(db: &DB, region: &Region) -> Result<(), Damaged> {
    for_each_row(db, region, &mut |batch, row| {
        batch.put_cf(EngineReader::now(db).family(ATTACHED), row, b"");
    })
}

/// Walks the live records of `region`. For each that has a lease, `add` gets its index row and adds a change to the batch.
fn for_each_row(db: &DB, region: &Region, add: &mut dyn FnMut(&mut WriteBatch, &[u8])) -> Result<(), Damaged> {
    let write = |batch| db.write(batch).map_err(write_error);
    let mut rows = EngineReader::now(db).rows_of_latest(&region.range(), false);
    let mut batch = WriteBatch::default();
    let mut row = Vec::new();
    while let Some((key, value)) = rows.item()? {
        let lease = decode_live(key, value)?.head.lease;
        if lease != 0 {
            row.clear();
            key::attached_key(&mut row, lease, key);
            add(&mut batch, &row);
            if batch.size_in_bytes() >= BATCH_BYTES {
                write(std::mem::take(&mut batch))?;
            }
        }
        rows.next();
    }
    write(batch)
}
