//! Rows of one column family that were read ahead, and keys that were found absent, for the gets that follow at once. A second lookup in
//! RocksDB would go through the filters of all levels again.
//!
//! Newer rows are in the write buffer, and are found first. Before they leave it, all of this is forgotten and a new *era* begins. A row is
//! added only in the era in which its lookup began. So a value that is found here is the one in the database.

use parking_lot::RwLock;

use super::table::BufferTable;

/// With more than this, it starts afresh. Rows that are still needed are then found in the block cache.
const BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub struct RowReadAhead(RwLock<ReadAheadRows>);

#[derive(Default)]
struct ReadAheadRows {
    table: BufferTable,
    era: u64,
    /// The database is being changed past the buffer.
    is_closed: bool,
}

impl RowReadAhead {
    /// To be taken before the lookups whose rows are [added](Self::add).
    pub fn era(&self) -> u64 {
        self.0.read().era
    }

    pub fn add(&self, era: u64, key: &[u8], value: Option<&[u8]>) {
        let rows = &mut *self.0.write();
        if rows.era == era && !rows.is_closed {
            if rows.table.bytes() >= BYTES_MAX {
                rows.table.clear();
            }
            rows.table.add(key, value, 0);
        }
    }

    /// The value of `key`. `None` says nothing about it.
    pub fn get(&self, key: &[u8]) -> Option<Option<Vec<u8>>> {
        let rows = self.0.read();
        let table = Some(&rows.table).filter(|table| table.keys() > 0)?;
        Some(table.newest(table.find(key)?).1.map(<[u8]>::to_vec))
    }

    /// Begins a new era.
    pub fn invalidate(&self) {
        self.begin(false);
    }

    /// Has no rows while `change` runs, and none from before its end afterwards.
    pub fn disable_during<T>(&self, change: impl FnOnce() -> T) -> T {
        self.begin(true);
        let changed = change();
        self.begin(false);
        changed
    }

    fn begin(&self, is_closed: bool) {
        let rows = &mut *self.0.write();
        rows.table.clear();
        (rows.era, rows.is_closed) = (rows.era + 1, is_closed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_that_was_read_before_or_during_a_change_is_not_added_after_it() {
        let ahead = RowReadAhead::default();
        let before = ahead.era();
        ahead.invalidate();
        ahead.add(before, b"a", None);
        let during = ahead.disable_during(|| {
            ahead.add(ahead.era(), b"b", None);
            assert!(ahead.get(b"b").is_none());
            ahead.era()
        });
        ahead.add(during, b"c", None);
        ahead.add(ahead.era(), b"d", None);
        assert_eq!([b"a", b"b", b"c", b"d"].map(|key| ahead.get(key).is_some()), [false, false, false, true]);
    }
}
