//! Rows of one column family that stay in memory after their spill, for gets of the present.
//!
//! Only a spill adds rows, and its own are found first until it has ended. Whatever changes keys in another way removes them here. So a
//! value that is found here is the one in the database.

use std::collections::VecDeque;

use parking_lot::RwLock;

use super::table::BufferTable;

/// The memory is divided into at least so many tables. The oldest one is emptied as a whole, and filled again.
const TABLES_MIN: usize = 4;
/// A larger table would stop its readers for too long when its index grows.
const TABLE_BYTES_MAX: usize = 64 << 20;
/// Larger values are not kept: a few of them would displace many others.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// Rows that are added before readers get their turn.
const ROWS_AT_ONCE: usize = 64;

#[derive(Default)]
pub struct RowCache {
    /// Newest first. Only the first row of a key counts. One without a value only hides older ones.
    tables: RwLock<VecDeque<BufferTable>>,
    bytes_max: usize,
}

impl RowCache {
    pub fn new(bytes_max: usize) -> Self {
        Self { tables: RwLock::default(), bytes_max }
    }

    /// The value of `key`. `None` says nothing about it.
    pub fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.tables.read().iter().find_map(|table| Some(table.newest(table.find(key)?).1))?.map(<[u8]>::to_vec)
    }

    /// Adds the newest rows of a table that was spilled, for the keys that count.
    pub fn add(&self, spilled: &BufferTable, counts: impl Fn(&[u8]) -> bool) {
        let mut rows = spilled.ids(0).map(|id| spilled.newest(id)).filter(|(key, _)| counts(key)).peekable();
        while self.table_bytes() > 0 && rows.peek().is_some() {
            let mut tables = self.tables.write();
            for (key, value) in rows.by_ref().take(ROWS_AT_ONCE) {
                self.set(&mut tables, key, value.filter(|value| value.len() <= VALUE_BYTES_MAX));
            }
        }
    }

    /// Overwrites the row in its place, so that the memory follows the keys and not the writes. It moves to the newest table only if it has
    /// outgrown that place, or if its table is about to be emptied.
    fn set(&self, tables: &mut VecDeque<BufferTable>, key: &[u8], value: Option<&[u8]>) {
        let is_full = (tables.len() + 1) * self.table_bytes() > self.bytes_max;
        let staying = tables.len() - usize::from(is_full && value.is_some());
        let found = tables.iter_mut().take(staying).find_map(|table| Some((table.find(key)?, table)));
        let is_done = found.is_some_and(|(id, table)| table.overwrite(id, value));
        let Some(value) = value.filter(|_| !is_done) else { return };
        if tables.front().is_none_or(|newest| newest.bytes() >= self.table_bytes()) {
            let mut next = is_full.then(|| tables.pop_back()).flatten().unwrap_or_default();
            next.clear();
            tables.push_front(next);
        }
        tables[0].add_with_room(key, value);
    }

    fn table_bytes(&self) -> usize {
        (self.bytes_max / TABLES_MIN).min(TABLE_BYTES_MAX)
    }

    /// Removes the values in `[start, end)`. No rows may be added meanwhile.
    pub fn invalidate_range(&self, start: &[u8], end: &[u8]) {
        let within = |table: &BufferTable| table.ids(0).filter(|id| (start..end).contains(&table.key(*id))).collect();
        let found: Vec<Vec<_>> = self.tables.read().iter().map(within).collect();
        for (table, ids) in found.iter().enumerate() {
            for ids in ids.chunks(ROWS_AT_ONCE) {
                let mut tables = self.tables.write();
                ids.iter().for_each(|id| _ = tables[table].overwrite(*id, None));
            }
        }
    }

    pub fn clear(&self) {
        let _freed_without_the_lock = std::mem::take(&mut *self.tables.write());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spill(kept: &RowCache, keys: std::ops::Range<u32>, value: Option<&[u8]>) {
        let mut spilled = BufferTable::default();
        keys.for_each(|key| spilled.add(&key.to_be_bytes(), value, 1));
        kept.add(&spilled, |_| true);
    }

    fn value(kept: &RowCache, key: u32) -> Option<Vec<u8>> {
        kept.get(&key.to_be_bytes()).map(|value| value.to_vec())
    }

    #[test]
    fn keys_that_are_written_again_take_no_more_memory() {
        let kept = RowCache::new(400_000);
        let bytes = || kept.tables.read().iter().map(BufferTable::bytes).collect::<Vec<_>>();
        spill(&kept, 0..1_000, Some(&[0; 100]));
        let first = bytes();
        assert_eq!(first.len(), 2);
        for length in [104, 20, 108, 100] {
            spill(&kept, 0..2_000, None);
            assert_eq!(value(&kept, 0), None);
            spill(&kept, 0..1_000, Some(&vec![7; length]));
            assert!((0..1_000).all(|key| value(&kept, key) == Some(vec![7; length])));
            assert_eq!(bytes(), first);
        }
    }

    #[test]
    fn a_key_that_is_written_often_stays_while_others_pass_through() {
        let kept = RowCache::new(8_000);
        for round in 1..200 {
            spill(&kept, 0..1, Some(&[round as u8; 50]));
            spill(&kept, 5 * round..5 * round + 5, Some(&[0; 50]));
            assert_eq!(value(&kept, 0), Some(vec![round as u8; 50]), "round {round}");
        }
        assert_eq!(value(&kept, 5), None);
    }
}
