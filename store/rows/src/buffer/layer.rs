//! The writes between two spills, and how they are read as of one of them.

use std::sync::Arc;

use parking_lot::RwLock;

use super::table::{KeyId, Run, Table};
use crate::Scratch;
use crate::batch::{Change, WriteBatch};

/// The writes between two spills.
#[derive(Default)]
pub struct Layer {
    /// By column family.
    pub tables: Vec<Table>,
    /// How many batches it has.
    pub writes: u32,
}

impl Layer {
    pub fn write(&mut self, batch: &WriteBatch) {
        self.writes += 1;
        for change in batch.changes() {
            let Change::Row { family, key, value } = change else { unreachable!("deletes of ranges are not buffered") };
            if self.tables.len() <= family {
                self.tables.resize_with(family + 1, Table::default);
            }
            self.tables[family].add(key, value, self.writes);
        }
    }

    /// See [`Table::clear`].
    pub fn clear(&mut self) {
        self.writes = 0;
        self.tables.iter_mut().for_each(Table::clear);
    }

    pub fn bytes(&self) -> usize {
        self.tables.iter().map(Table::bytes).sum()
    }

    /// What the first `writes` batches have done to a key. `None`: nothing. `Some(None)`: they have deleted it.
    pub fn get(&self, family: usize, key: &[u8], writes: u32) -> Option<Option<Scratch>> {
        let table = self.tables.get(family)?;
        Some(table.version(table.find(key)?, writes)?.map(Scratch::from))
    }
}

/// A layer as it was at one moment.
#[derive(Clone)]
pub struct LayerView {
    layer: Arc<RwLock<Layer>>,
    writes: u32,
}

impl LayerView {
    /// The layer as it is now; `None` if it is empty.
    pub fn of(layer: &Arc<RwLock<Layer>>) -> Option<Self> {
        let writes = layer.read().writes;
        (writes > 0).then(|| Self { layer: Arc::clone(layer), writes })
    }

    /// See [`Layer::get`].
    pub fn get(&self, family: usize, key: &[u8]) -> Option<Option<Scratch>> {
        self.layer.read().get(family, key, self.writes)
    }

    /// A cursor over the rows of a column family in `[lower, upper)`; `None` if there are none.
    pub fn cursor(&self, family: usize, lower: Option<&[u8]>, upper: Option<&[u8]>) -> Option<Cursor> {
        let layer = self.layer.read();
        let table = layer.tables.get(family)?;
        let part = |run: Run| {
            let start = lower.map_or(0, |lower| count_before(table, &run, lower));
            let end = upper.map_or(run.len(), |upper| count_before(table, &run, upper));
            (start < end).then_some(Part { run, start, next: end, end })
        };
        let parts: Vec<Part> = table.runs().into_iter().filter_map(part).collect();
        (!parts.is_empty()).then(|| Cursor { view: self.clone(), family, parts, row: Vec::new(), at: None })
    }
}

/// The keys of a run that are within a cursor's bounds.
struct Part {
    run: Run,
    start: usize,
    next: usize,
    end: usize,
}

impl Part {
    fn ids(&self) -> &[KeyId] {
        &self.run[self.start..self.end]
    }
}

fn count_before(table: &Table, ids: &[KeyId], key: &[u8]) -> usize {
    ids.partition_point(|id| table.key(*id) < key)
}

/// Walks over a layer's rows in order, including deleted ones. It copies each, so that it holds no lock between two steps.
pub struct Cursor {
    view: LayerView,
    family: usize,
    parts: Vec<Part>,
    /// The current key, followed by its value.
    row: Vec<u8>,
    /// The length of that key, and whether it has a value.
    at: Option<(usize, bool)>,
}

impl Cursor {
    pub fn key(&self) -> Option<&[u8]> {
        self.at.map(|(length, _)| &self.row[..length])
    }

    /// `None` for a deleted row.
    pub fn value(&self) -> Option<&[u8]> {
        self.at.and_then(|(length, has_value)| has_value.then(|| &self.row[length..]))
    }

    /// Moves to the first row at or after `key`.
    pub fn seek(&mut self, key: &[u8]) {
        let layer = self.view.layer.read();
        for part in &mut self.parts {
            part.next = part.start + count_before(&layer.tables[self.family], part.ids(), key);
        }
        drop(layer);
        self.next();
    }

    pub fn next(&mut self) {
        let layer = self.view.layer.read();
        let table = &layer.tables[self.family];
        self.at = loop {
            let left = self.parts.iter_mut().filter(|part| part.next < part.end);
            let Some(part) = left.min_by_key(|part| table.key(part.run[part.next])) else { break None };
            let id = part.run[part.next];
            part.next += 1;
            if let Some(value) = table.version(id, self.view.writes) {
                self.row.clear();
                self.row.extend_from_slice(table.key(id));
                self.row.extend_from_slice(value.unwrap_or_default());
                break Some((table.key(id).len(), value.is_some()));
            }
        };
    }

    /// The last key before `end`, or the last of all, and whether it has a value. The cursor does not move.
    pub fn last_before(&self, end: Option<&[u8]>) -> Option<(Vec<u8>, bool)> {
        let layer = self.view.layer.read();
        let table = &layer.tables[self.family];
        let last = |part: &Part| {
            let ids = part.ids();
            let ids = end.map_or(ids, |end| &ids[..count_before(table, ids, end)]);
            ids.iter().rev().find_map(|id| Some((table.key(*id), table.version(*id, self.view.writes)?.is_some())))
        };
        self.parts.iter().filter_map(last).max().map(|(key, has_value)| (key.to_vec(), has_value))
    }
}
