//! Rows in memory that behave like rows on a disk: written rows survive the end of a process, and synced ones also survive a power failure.
//!
//! Snapshots share their tables with the current state. A change copies a table only while a snapshot still uses it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::write_batch::WriteBatchOp;
use crate::{ReadOptions, Row};

type Bytes = Arc<[u8]>;
type MemoryTable = BTreeMap<Bytes, Bytes>;

/// Called after each write, on the thread that writes, with whether it was synced.
pub type WriteObserver = Arc<dyn Fn(bool) + Send + Sync>;

thread_local! {
    /// How many rows were accessed.
    static ROWS_READ: Cell<u64> = const { Cell::new(0) };
}

/// How many rows in memory this thread has accessed. Unlike the time that this takes, the number is the same on every machine.
pub fn rows_read() -> u64 {
    ROWS_READ.get()
}

fn count_rows_read(rows: usize) {
    ROWS_READ.set(ROWS_READ.get() + rows as u64);
}

/// The contents of a disk, which outlive the processes that use it one after the other.
#[derive(Clone, Default)]
pub struct MemoryRowDisk(Arc<Mutex<MemoryRowState>>);

#[derive(Default)]
struct MemoryRowState {
    witness: Option<WriteObserver>,
    families: Vec<String>,
    tables: MemorySnapshot,
    /// How to undo the batches that are not synced, oldest first.
    unsynced: Vec<UndoBatch>,
    /// Grows each time that the disk is opened or its power fails. Only the latest process to open it can write.
    openings: u64,
}

/// How to undo one batch.
#[derive(Default)]
struct UndoBatch {
    /// The previous values, in the order of the changes.
    before: Vec<(usize, Bytes, Option<Bytes>)>,
    /// Rows that were added as a file. A power failure does not remove them.
    ingested: Vec<(usize, Bytes, Bytes)>,
}

impl MemoryRowDisk {
    /// Another disk with the same rows.
    #[must_use]
    pub fn copy(&self) -> Self {
        let content = self.0.lock();
        let (families, tables) = (content.families.clone(), content.tables.clone());
        Self(Arc::new(Mutex::new(MemoryRowState { families, tables, ..MemoryRowState::default() })))
    }

    /// How many batches a power failure could remove.
    pub fn unsynced(&self) -> usize {
        self.0.lock().unsynced.len()
    }

    /// All rows of a column family, as seen from outside of any process.
    pub fn rows(&self, family: &str) -> Vec<Row> {
        let content = self.0.lock();
        let found = content.families.iter().position(|known| known == family);
        found.map_or_else(Vec::new, |family| content.tables.rows(family))
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> u64 {
        let content = self.0.lock();
        content
            .tables
            .0
            .iter()
            .flat_map(|table| table.iter())
            .map(|(key, value)| (key.len() + value.len()) as u64)
            .sum()
    }

    /// From now on, calls `witness` after every write. At that moment the write is done, but its caller does not know that yet.
    pub fn watch(&self, witness: WriteObserver) {
        self.0.lock().witness = Some(witness);
    }

    /// Lets the power fail: of the batches that were not synced, only the oldest `kept` remain. Processes that had the disk open can no
    /// longer write.
    pub fn fail_power(&self, kept: usize) {
        let mut content = self.0.lock();
        content.openings += 1;
        let kept = kept.min(content.unsynced.len());
        let lost = content.unsynced.split_off(kept);
        for step in lost.iter().rev() {
            for (family, key, before) in step.before.iter().rev() {
                let table = content.tables.table_mut(*family);
                match before {
                    Some(value) => table.insert(Arc::clone(key), Arc::clone(value)),
                    None => table.remove(key),
                };
            }
        }
        for (family, key, value) in lost.into_iter().flat_map(|step| step.ingested) {
            content.tables.table_mut(family).insert(key, value);
        }
        content.unsynced.clear();
    }

    pub(crate) fn open(&self) -> MemoryBackend {
        let mut content = self.0.lock();
        content.openings += 1;
        MemoryBackend { disk: self.clone(), opening: content.openings }
    }
}

/// A disk that a process has opened.
pub(crate) struct MemoryBackend {
    disk: MemoryRowDisk,
    opening: u64,
}

impl MemoryBackend {
    pub fn family(&self, name: &str) -> usize {
        let mut content = self.disk.0.lock();
        if let Some(known) = content.families.iter().position(|known| known == name) {
            return known;
        }
        content.families.push(name.to_owned());
        content.tables.0.push(Arc::default());
        content.families.len() - 1
    }

    pub fn snapshot(&self) -> MemorySnapshot {
        self.disk.0.lock().tables.clone()
    }

    /// Writes all changes. If `sync` is set, they survive a power failure, together with everything that was written before.
    pub fn write<'a>(&self, changes: impl IntoIterator<Item = WriteBatchOp<'a>>, sync: bool) {
        let mut content = self.disk.0.lock();
        if content.openings != self.opening {
            return;
        }
        let mut step = UndoBatch::default();
        for change in changes {
            content.tables.change(change, &mut step.before);
        }
        content.unsynced.push(step);
        if sync {
            content.unsynced.clear();
        }
        notify_observer(content, sync);
    }

    pub fn ingest(&self, family: usize, rows: Vec<(Bytes, Bytes)>) {
        let mut content = self.disk.0.lock();
        if content.openings != self.opening {
            return;
        }
        let table = content.tables.table_mut(family);
        table.extend(rows.iter().cloned());
        let ingested = rows.into_iter().map(|(key, value)| (family, key, value)).collect();
        content.unsynced.push(UndoBatch { ingested, ..UndoBatch::default() });
        notify_observer(content, true);
    }
}

/// Tells the witness about a write. It may end the process, so the disk must not stay locked.
fn notify_observer(content: MutexGuard<'_, MemoryRowState>, synced: bool) {
    let witness = content.witness.clone();
    drop(content);
    if let Some(witness) = witness {
        witness(synced);
    }
}

/// All tables at one moment, by column family.
#[derive(Clone, Default)]
pub(crate) struct MemorySnapshot(Vec<Arc<MemoryTable>>);

impl MemorySnapshot {
    fn table_mut(&mut self, family: usize) -> &mut MemoryTable {
        Arc::make_mut(&mut self.0[family])
    }

    fn change(&mut self, change: WriteBatchOp<'_>, before: &mut Vec<(usize, Bytes, Option<Bytes>)>) {
        match change {
            WriteBatchOp::Row { family, key, value: Some(value), .. } => {
                let (key, value) = (Bytes::from(key), Bytes::from(value));
                let old = self.table_mut(family).insert(Arc::clone(&key), value);
                before.push((family, key, old));
            }
            WriteBatchOp::Row { family, key, value: None, .. } => {
                if let Some((key, old)) = self.table_mut(family).remove_entry(key) {
                    before.push((family, key, Some(old)));
                }
            }
            WriteBatchOp::DeleteRange { family, start, end } => {
                let table = self.table_mut(family);
                let keys: Vec<Bytes> = table
                    .range(Bytes::from(start)..)
                    .map(|(key, _)| key)
                    .take_while(|key| key[..] < *end)
                    .cloned()
                    .collect();
                for key in keys {
                    let old = table.remove(&key);
                    before.push((family, key, old));
                }
            }
        }
    }

    pub fn get(&self, family: usize, key: &[u8]) -> Option<Bytes> {
        count_rows_read(1);
        self.0.get(family)?.get(key).cloned()
    }

    /// The table of a column family. It is empty if the family was created after this moment.
    fn table(&self, family: usize) -> Arc<MemoryTable> {
        self.0.get(family).map(Arc::clone).unwrap_or_default()
    }

    pub fn bytes(&self, family: usize, start: &[u8], end: &[u8]) -> u64 {
        let table = self.table(family);
        let behind = table.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        behind.take_while(|(key, _)| key[..] < *end).map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    fn rows(&self, family: usize) -> Vec<Row> {
        self.table(family).iter().map(|(key, value)| (key[..].into(), value[..].into())).collect()
    }

    pub fn walk(self, family: usize, options: &ReadOptions<'_>) -> MemoryIterator {
        MemoryIterator {
            table: self.table(family),
            lower: options.lower.clone(),
            upper: options.upper.clone(),
            at: None,
        }
    }
}

/// Iterates over the rows of one table, between two bounds.
pub(crate) struct MemoryIterator {
    table: Arc<MemoryTable>,
    lower: Option<Vec<u8>>,
    upper: Option<Vec<u8>>,
    at: Option<(Bytes, Bytes)>,
}

impl MemoryIterator {
    pub fn key(&self) -> Option<&[u8]> {
        self.at.as_ref().map(|(key, _)| &key[..])
    }

    pub fn value(&self) -> Option<&[u8]> {
        self.at.as_ref().map(|(_, value)| &value[..])
    }

    pub fn seek(&mut self, key: &[u8]) {
        let from = self.lower.as_deref().map_or(key, |lower| lower.max(key)).to_vec();
        self.forward(Bound::Included(&from));
    }

    pub fn seek_to_first(&mut self) {
        self.seek(&[]);
    }

    pub fn seek_to_last(&mut self) {
        match self.upper.clone() {
            Some(upper) => self.back(Bound::Excluded(&upper)),
            None => self.back(Bound::Unbounded),
        }
    }

    pub fn next(&mut self) {
        if let Some((key, _)) = self.at.take() {
            self.forward(Bound::Excluded(&key[..]));
        }
    }

    pub fn prev(&mut self) {
        if let Some((key, _)) = self.at.take() {
            self.back(Bound::Excluded(&key[..]));
        }
    }

    fn forward(&mut self, from: Bound<&[u8]>) {
        count_rows_read(1);
        let found = self.table.range::<[u8], _>((from, Bound::Unbounded)).next();
        let found = found.filter(|(key, _)| self.upper.as_deref().is_none_or(|upper| key[..] < *upper));
        self.at = found.map(|(key, value)| (Arc::clone(key), Arc::clone(value)));
    }

    fn back(&mut self, until: Bound<&[u8]>) {
        count_rows_read(1);
        let found = self.table.range::<[u8], _>((Bound::Unbounded, until)).next_back();
        let found = found.filter(|(key, _)| self.lower.as_deref().is_none_or(|lower| key[..] >= *lower));
        self.at = found.map(|(key, value)| (Arc::clone(key), Arc::clone(value)));
    }
}

/// Adds a row to a file of rows: the key and then the value, each after its length.
pub(crate) fn encode(file: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    for part in [key, value] {
        file.extend_from_slice(&(part.len() as u32).to_le_bytes());
        file.extend_from_slice(part);
    }
}

/// The rows in such a file; `None`: it is truncated.
pub(crate) fn decode(mut file: &[u8]) -> Option<Vec<(Bytes, Bytes)>> {
    let mut part = || {
        let (length, rest) = file.split_first_chunk::<4>()?;
        let (part, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        file = rest;
        Some((Bytes::from(part), rest.is_empty()))
    };
    let mut rows = Vec::new();
    loop {
        let (key, _) = part()?;
        let (value, ends) = part()?;
        rows.push((key, value));
        if ends {
            return Some(rows);
        }
    }
}
