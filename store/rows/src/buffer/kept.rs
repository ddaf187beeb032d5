//! Rows of one column family that stay in memory after their spill, for gets of the present.
//!
//! Only a spill adds rows, and its own are found first until it has ended. Whatever changes the family in another way empties this. So a
//! value that is found here is the one in the database.

use std::collections::VecDeque;

use parking_lot::RwLock;

use super::table::Table;
use crate::Scratch;

/// The memory is divided into at least so many tables. The oldest one is emptied as a whole, and filled again.
const TABLES_MIN: usize = 4;
/// A larger table would stop its readers for too long when its index grows.
const TABLE_BYTES_MAX: usize = 64 << 20;
/// Larger values are not kept: a few of them would displace many others.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// Rows that are added before readers get their turn.
const ROWS_AT_ONCE: usize = 64;

/// See the module's documentation.
#[derive(Default)]
pub struct Kept {
    /// Newest first. A row without a value only hides older ones.
    tables: RwLock<VecDeque<Table>>,
    bytes_max: usize,
}

impl Kept {
    pub fn new(bytes_max: usize) -> Self {
        Self { tables: RwLock::default(), bytes_max }
    }

    /// The value of `key`. `None` says nothing about it.
    pub fn get(&self, key: &[u8]) -> Option<Scratch> {
        self.tables.read().iter().find_map(|table| Some(table.newest(table.find(key)?).1))?.map(Scratch::from)
    }

    /// Adds the newest rows of a table that was spilled, for the keys that count.
    pub fn add(&self, spilled: &Table, counts: impl Fn(&[u8]) -> bool) {
        let table_bytes = (self.bytes_max / TABLES_MIN).min(TABLE_BYTES_MAX);
        let mut rows = spilled.ids(0).map(|id| spilled.newest(id)).filter(|(key, _)| counts(key)).peekable();
        while table_bytes > 0 && rows.peek().is_some() {
            let mut tables = self.tables.write();
            for (key, value) in rows.by_ref().take(ROWS_AT_ONCE) {
                if tables.front().is_none_or(|newest| newest.bytes() >= table_bytes) {
                    let is_full = (tables.len() + 1) * table_bytes > self.bytes_max;
                    let mut next = is_full.then(|| tables.pop_back()).flatten().unwrap_or_default();
                    next.clear();
                    tables.push_front(next);
                }
                tables[0].replace(key, value.filter(|value| value.len() <= VALUE_BYTES_MAX));
            }
        }
    }

    pub fn clear(&self) {
        let _freed_without_the_lock = std::mem::take(&mut *self.tables.write());
    }
}
