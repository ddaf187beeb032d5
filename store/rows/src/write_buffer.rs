//! The write buffer. RocksDB searches for the place of each row that it is given; in one large, sorted batch that costs far less.
//!
//! ```text
//!   write ──► open layer ── spill: seal ──► sealed layer ── one sorted batch ──► backend
//!   get:         1.                             2.      └─► 3. row cache, 4. rows read ahead     5.
//! ```
//!
//! The base always has a prefix of the writes. The end of the process loses the others, as a power failure loses unsynced ones. Whatever
//! changes the base directly spills first, and keeps other spills out meanwhile.

mod layer;
mod read_ahead;
mod row_cache;
mod table;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};

use crate::backend::DbBackend;
use crate::read::PinnedKind;
use crate::write_batch::{WriteBatch, WriteBatchOp};
use crate::{CfHandle, DB, Error};
use layer::BufferLayer;
pub(crate) use layer::{LayerView, StripeCursor};
use read_ahead::RowReadAhead;
use row_cache::RowCache;

/// The most that a buffer is allowed to hold. A synced write waits for a spill, which must stay short.
const BYTES_MAX: usize = 32 << 20;
/// How many spills are remembered one by one.
const SPILLS_MAX: usize = 256;

/// The sizes of a write buffer. The default is to have none.
#[derive(Clone, Copy, Debug, Default)]
pub struct BufferOptions {
    /// From this size on it should be spilled. At twice as much, a writer does that itself.
    pub bytes: usize,
    /// A column family whose newest rows stay in memory after a spill, and how many bytes of them.
    pub row_cache: Option<(&'static str, usize)>,
}

/// What the buffer holds of one column family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteBufferStats {
    /// Different keys, counted in each stripe.
    pub keys: u64,
    /// Puts and deletes.
    pub changes: u64,
    /// Memory.
    pub bytes: u64,
}

/// The kept rows that a change of the base invalidates.
#[derive(Clone, Copy)]
pub(crate) enum CacheInvalidation<'a> {
    Nothing,
    /// Those in `[start, end)`.
    Range(&'a [u8], &'a [u8]),
    All,
}

#[derive(Default)]
pub(crate) struct DbWriteBuffer {
    /// The configured size; 0: nothing is buffered.
    bytes: usize,
    /// The size in force, which may be less.
    limit: AtomicUsize,
    stripes: usize,
    /// Writers share this lock, so that a layer is sealed between their batches.
    layers: RwLock<BufferLayers>,
    /// Held while the base is changed.
    spilling: Mutex<()>,
    /// An empty layer, with the memory of the one that was spilled last.
    spare: Mutex<Option<BufferLayer>>,
    cached_family: Option<usize>,
    row_cache: RowCache,
    /// Of the same family.
    read_ahead: RowReadAhead,
    /// For each spill of that family, newest first: its rows, and the changes that led to them.
    spills: Mutex<VecDeque<(u64, u64)>>,
    on_full: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

#[derive(Default)]
struct BufferLayers {
    open: Arc<BufferLayer>,
    /// It is being spilled, or that has failed.
    sealed: Option<Arc<BufferLayer>>,
}

impl BufferLayers {
    fn newest_first(&self) -> impl Iterator<Item = &Arc<BufferLayer>> {
        std::iter::once(&self.open).chain(&self.sealed)
    }
}

impl DbWriteBuffer {
    pub fn write(&self, base: &DbBackend, batch: &WriteBatch, sync: bool) -> Result<(), Error> {
        if self.bytes == 0 || sync || batch.deletes_ranges {
            let changed = batch.changes().map(|change| match change {
                WriteBatchOp::Row { family, .. } => (family, CacheInvalidation::All),
                WriteBatchOp::DeleteRange { family, start, end } => (family, CacheInvalidation::Range(start, end)),
            });
            let write = || base.write(batch.changes(), batch.size_in_bytes(), sync);
            return self.bypass(base, changed, || base.retry_while_disk_full(write))?;
        }
        let limit = self.limit.load(Relaxed);
        loop {
            let layers = self.layers.read();
            if layers.open.bytes() < 2 * limit {
                let (before, after) = layers.open.write(batch);
                let is_filled = before < limit && after >= limit;
                if let Some(on_full) = self.on_full.get().filter(|_| is_filled) {
                    on_full();
                }
                return Ok(());
            }
            drop(layers);
            self.bypass(base, [], || ())?;
        }
    }

    /// Spills all earlier writes, and then runs `change`, which changes these column families in the base.
    pub fn bypass<'a, T>(
        &self,
        base: &DbBackend,
        families: impl IntoIterator<Item = (usize, CacheInvalidation<'a>)>,
        change: impl FnOnce() -> T,
    ) -> Result<T, Error> {
        if self.bytes == 0 {
            return Ok(change());
        }
        let _spilling = self.spilling.lock();
        self.spill_sealed(base)?;
        if self.layers.read().open.writes() > 0 {
            let next = Arc::new(self.spare.lock().take().unwrap_or_else(|| BufferLayer::new(self.stripes, self.bytes)));
            let mut layers = self.layers.write();
            layers.sealed = Some(std::mem::replace(&mut layers.open, next));
        }
        self.spill_sealed(base)?;
        let mut is_kept = false;
        for (_, stale) in families.into_iter().filter(|(family, _)| Some(*family) == self.cached_family) {
            is_kept = true;
            match stale {
                CacheInvalidation::Nothing => {}
                CacheInvalidation::Range(start, end) => self.row_cache.invalidate_range(start, end),
                CacheInvalidation::All => self.row_cache.clear(),
            }
        }
        Ok(if is_kept { self.read_ahead.disable_during(change) } else { change() })
    }

    fn spill_sealed(&self, base: &DbBackend) -> Result<(), Error> {
        let Some(sealed) = self.layers.read().sealed.clone() else { return Ok(()) };
        self.write_layer(base, &sealed)?;
        self.read_ahead.invalidate();
        self.layers.write().sealed = None;
        // Unless a snapshot still reads it.
        if let Some(mut layer) = Arc::into_inner(sealed) {
            layer.clear();
            *self.spare.lock() = Some(layer);
        }
        Ok(())
    }

    /// Writes all stripes as one batch. They are not merged: each has key ranges of its own, so that RocksDB would gain nothing.
    fn write_layer(&self, base: &DbBackend, layer: &BufferLayer) -> Result<(), Error> {
        let stripes: Vec<_> = layer.stripes.iter().map(|stripe| stripe.0.read()).collect();
        let mut tables = Vec::new();
        for (stripe, families) in stripes.iter().enumerate() {
            tables.extend(families.iter().enumerate().map(|(family, table)| (stripe, family, table)));
        }
        let changes = || {
            tables.iter().flat_map(move |&(stripe, family, table)| {
                let sorted = table.sorted();
                let ids = (0..sorted.len()).map(move |at| sorted[at]);
                let rows = ids
                    .filter(move |id| !layer.is_transient(stripe, family, table, *id))
                    .map(move |id| table.newest(id));
                let rows = rows.filter(move |(key, _)| layer.is_newest_in(stripe, family, key));
                rows.map(move |(key, value)| WriteBatchOp::Row { family, key, value, is_new: false })
            })
        };
        let discarded = layer.discarded.lock();
        let ranges =
            || discarded.iter().map(|(family, start, end)| WriteBatchOp::DeleteRange { family: *family, start, end });
        base.retry_while_disk_full(|| base.write(changes().chain(ranges()), layer.bytes(), false))?;
        if discarded.iter().any(|(family, ..)| Some(*family) == self.cached_family) {
            self.row_cache.clear();
            return Ok(());
        }
        let (mut keys, mut versions) = (0, 0);
        for &(stripe, family, table) in tables.iter().filter(|(_, family, _)| Some(*family) == self.cached_family) {
            self.row_cache.add(table, |key| layer.is_newest_in(stripe, family, key));
            (keys, versions) = (keys + table.keys(), versions + table.versions());
        }
        if keys > 0 {
            self.note_spill(keys, versions);
        }
        Ok(())
    }

    fn note_spill(&self, rows: u64, changes: u64) {
        let mut spills = self.spills.lock();
        spills.push_front((rows, changes));
        if let Some((rows, changes)) = spills.remove(SPILLS_MAX) {
            let oldest = &mut spills[SPILLS_MAX - 1];
            *oldest = (oldest.0 + rows, oldest.1 + changes);
        }
    }

    /// The present value of a key. `None`: only the base knows it.
    pub fn get(&self, family: usize, key: &[u8]) -> Option<Option<PinnedKind<'static>>> {
        let layers = self.layers.read();
        let buffered = layers.newest_first().find_map(|layer| layer.get(family, key, u32::MAX));
        if buffered.is_some() || Some(family) != self.cached_family {
            return buffered.map(|value| value.map(PinnedKind::Buffer));
        }
        match self.row_cache.get(key) {
            Some(value) => Some(Some(PinnedKind::Buffer(value))),
            None => self.read_ahead.get(key).map(|value| value.map(PinnedKind::Ahead)),
        }
    }

    /// Returns a function that remembers what lookups in this column family find from now on, for the gets that follow.
    pub fn read_ahead_recorder(&self, family: usize) -> impl Fn(&[u8], Option<&[u8]>) + Sync {
        let era = (self.bytes > 0 && Some(family) == self.cached_family).then(|| self.read_ahead.era());
        move |key, value| {
            if let Some(era) = era {
                self.read_ahead.add(era, key, value);
            }
        }
    }

    /// The layers at this moment, newest first, and what `of_base` takes from the base at the same moment. The base may have the sealed
    /// layer already, but nothing of the open one.
    pub fn snapshot_layers<T>(&self, of_base: impl FnOnce() -> T) -> (Vec<LayerView>, T) {
        let layers = self.layers.read();
        // The layers first: a write past the buffer that has ended before one of theirs is then in the base, too.
        let views = layers.newest_first().enumerate().filter_map(|(age, layer)| LayerView::of(layer, age == 0));
        (views.collect(), of_base())
    }
}

impl DB {
    /// Adds a write buffer to a database that was just opened. Its owner should call [`Self::spill`] from time to time.
    ///
    /// # Panics
    /// If there is no such column family as the options name.
    #[must_use]
    pub fn with_buffer(mut self, options: BufferOptions) -> Self {
        let bytes = options.bytes.min(BYTES_MAX);
        self.buffer = DbWriteBuffer {
            bytes,
            limit: bytes.into(),
            cached_family: options.row_cache.map(|(name, _)| self.cf_handle(name).expect("a column family").index()),
            row_cache: RowCache::new(options.row_cache.map_or(0, |(_, bytes)| bytes)),
            ..DbWriteBuffer::default()
        };
        self.with_stripes(1)
    }

    /// Lets so many threads write at once to the buffer that was just added ([`WriteBatch::in_stripe`]).
    ///
    /// # Panics
    /// If it has been written to.
    #[must_use]
    pub fn with_stripes(mut self, stripes: usize) -> Self {
        assert_eq!(self.buffer.layers.get_mut().open.writes(), 0, "stripes are added before the first write");
        self.buffer.stripes = stripes;
        self.buffer.layers.get_mut().open = Arc::new(BufferLayer::new(stripes, self.buffer.bytes));
        self
    }

    /// Has `wake` called by the write that fills the buffer. It must not use the database. Only the first call counts.
    pub fn when_buffer_fills(&self, wake: impl Fn() + Send + Sync + 'static) {
        _ = self.buffer.on_full.set(Box::new(wake));
    }

    /// From now on, the buffer counts as full with `bytes`, if that is less than its size.
    pub fn limit_buffer(&self, bytes: usize) {
        self.buffer.limit.store(bytes.min(self.buffer.bytes).max(1), Relaxed);
    }

    /// How much waits for the next spill: 1 if the buffer is full. At 2, writers have to wait.
    pub fn buffer_fill(&self) -> f64 {
        self.buffer.layers.read().open.bytes() as f64 / self.buffer.limit.load(Relaxed).max(1) as f64
    }

    /// Writes the buffer to the base. Everything that was written before then survives the end of the process.
    ///
    /// # Errors
    /// If it cannot be written. Its rows can still be read, and the next spill tries again.
    pub fn spill(&self) -> Result<(), Error> {
        self.buffer.bypass(&self.backend, [], || ())
    }

    /// What is not spilled yet of a column family.
    pub fn buffered(&self, family: CfHandle<'_>) -> WriteBufferStats {
        let mut sum = WriteBufferStats::default();
        for stripe in self.buffer.layers.read().newest_first().flat_map(|layer| &layer.stripes) {
            if let Some(table) = stripe.0.read().get(family.index()) {
                sum.keys += table.keys();
                sum.changes += table.versions();
                sum.bytes += table.bytes() as u64;
            }
        }
        sum
    }

    /// How many changes have led to the last `rows` that the base got of the kept column family. A spill has one row for each key.
    pub fn changes_behind(&self, mut rows: u64) -> u64 {
        let mut changes = 0;
        for (spilled, written) in self.buffer.spills.lock().iter() {
            let Some(left) = rows.checked_sub(*spilled) else { break };
            (rows, changes) = (left, changes + written);
        }
        changes + rows
    }
}
