//! What a recovery needs of the data of replicas.

use std::ops::ControlFlow;

use braid_proto::key::KeyRange;
use braid_proto::pb::Region;
use braid_rows::{DB, WriteBatch};
use braid_store_core::record::Record;
use braid_store_core::view::Damaged;
use bytes::Bytes;

use super::key::{ATTACHED, EVENTS, StoredKey, attached_range, split_attached_key};
use super::scan::{EngineReader, decode_live, decode_record};

/// Visits the live records of `region`.
pub fn each_live(
    db: &DB,
    region: &Region,
    visit: &mut dyn FnMut(&Bytes, &Record) -> ControlFlow<()>,
) -> Result<(), Damaged> {
    EngineReader::now(db).scan_latest(&region.range(), visit)
}

/// The record in a row of `latest`.
///
/// # Errors
/// It makes no sense.
pub fn live_record(key: &[u8], row: &[u8]) -> Result<Record, Damaged> {
    decode_record(key, decode_live(key, row)?.record)
}

/// A new region gets data up to the revision `newest`, without its events. Unmarked, it would take its left neighbour for its parent.
pub fn mark_recovered_region(db: &DB, piece: &Region, newest: i64, batch: &mut WriteBatch) {
    let mark = StoredKey::EventsMark { region: piece.region_id() };
    batch.put_cf(EngineReader::now(db).family(EVENTS), mark.encode(), newest.to_be_bytes());
}

/// The next lease that has keys on this store, and the range `around` the first of them, which must contain that key. `from` is a position
/// in the index of leases, empty at first. It is moved behind that range, and is `None` at the end.
pub fn next_attached(
    db: &DB,
    from: &mut Option<Vec<u8>>,
    around: impl Fn(&[u8]) -> KeyRange,
) -> Result<Option<(i64, KeyRange)>, Damaged> {
    let Some(start) = from.take() else { return Ok(None) };
    let reader = EngineReader::now(db);
    let mut rows = reader.rows(ATTACHED, reader.options());
    rows.seek(start);
    let Some(row) = rows.key()? else { return Ok(None) };
    let (lease, key) =
        split_attached_key(row).ok_or_else(|| Damaged(format!("{row:02x?} is not a key of {ATTACHED}")))?;
    let range = around(key);
    *from = Some(attached_range(lease, &range).1).filter(|end| !end.is_empty());
    Ok(Some((lease, range)))
}
