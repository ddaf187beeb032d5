//! Iterates over the rows of a column family, and never takes an error for the end.
//!
//! After an error, RocksDB's iterator is at no row, just as at the end; only its status tells the two apart. A walk over two column
//! families would continue with the other one, and a walk that stops early would never look at the status: both would miss rows in silence.
//! So here every access to the current row can fail, and there is no other way to learn that the rows have ended.

use braid_rows::{DiskWaits, RawRowIterator};
use braid_store_core::view::Damaged;

use super::unreadable;

type Row<'r> = (&'r [u8], &'r [u8]);

/// Iterates over the rows of a column family, from where the caller seeks to.
pub struct StoredRows<'a> {
    rows: RawRowIterator<'a>,
    family: &'static str,
    waits: &'a DiskWaits,
}

impl<'a> StoredRows<'a> {
    /// The rows of `family`. It is at no row before the first seek.
    pub fn new(rows: RawRowIterator<'a>, family: &'static str, waits: &'a DiskWaits) -> Self {
        Self { rows, family, waits }
    }

    /// Moves to the first row at or after `key`.
    pub fn seek(&mut self, key: impl AsRef<[u8]>) {
        self.waits.observe(|| self.rows.seek(key));
    }

    pub fn seek_to_last(&mut self) {
        self.rows.seek_to_last();
    }

    pub fn next(&mut self) {
        self.rows.next();
    }

    /// The current row; `None` after the last one.
    pub fn item(&self) -> Result<Option<Row<'_>>, Damaged> {
        self.check_status(self.rows.item())
    }

    /// The current row's key; `None` after the last one.
    pub fn key(&self) -> Result<Option<&[u8]>, Damaged> {
        self.check_status(self.rows.key())
    }

    /// The current row's value; `None` after the last one.
    pub fn value(&self) -> Result<Option<&[u8]>, Damaged> {
        self.check_status(self.rows.value())
    }

    /// The value of `key`, if the iterator is at its row or at the one before. For neighbouring keys, that is ten times as fast as a lookup
    /// each. Otherwise the caller looks the key up. It also does so after an error, and then encounters the error itself.
    pub fn step_to(&mut self, key: &[u8]) -> Option<&[u8]> {
        if self.key().is_ok_and(|found| found.is_some_and(|present| present < key)) {
            self.next();
        }
        self.item().ok().flatten().filter(|(present, _)| *present == key).map(|(_, value)| value)
    }

    fn check_status<T>(&self, found: Option<T>) -> Result<Option<T>, Damaged> {
        if found.is_none() {
            self.rows.status().map_err(|error| unreadable(self.family, &error))?;
        }
        Ok(found)
    }
}
