//! What a recovery needs of the data of a replica that has ended, or is about to.

use std::ops::ControlFlow;

use braid_proto::pb::Region;
use braid_rows::{DB, WriteBatch};
use braid_store_core::record::Record;
use braid_store_core::view::Damaged;
use bytes::Bytes;

use super::key::{EVENTS, StoredKey};
use super::scan::{Reader, decode_live, decode_record};

/// Visits the live records of `region`.
///
/// # Errors
/// One cannot be read.
pub fn each_live(
    db: &DB,
    region: &Region,
    visit: &mut dyn FnMut(&Bytes, &Record) -> ControlFlow<()>,
) -> Result<(), Damaged> {
    Reader::now(db).scan_latest(&region.range(), visit)
}

/// The record in a row of `latest`.
///
/// # Errors
/// It makes no sense.
pub fn live_record(key: &[u8], row: &[u8]) -> Result<Record, Damaged> {
    decode_record(key, decode_live(key, row)?.record)
}

/// A new region gets data up to the revision `newest`, without its events. Unmarked, it would take its left neighbour for its parent.
pub fn mark_piece(db: &DB, piece: &Region, newest: i64, batch: &mut WriteBatch) {
    let mark = StoredKey::EventsMark { region: piece.region_id() };
    batch.put_cf(Reader::now(db).family(EVENTS), mark.encode(), newest.to_be_bytes());
}
