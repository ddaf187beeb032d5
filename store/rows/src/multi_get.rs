//! Looks up many keys at once.
//!
//! RocksDB's MultiGet finds a file's filter and index once for all keys of a batch, which saves most of the CPU for keys that are absent or
//! neighbours. But it reads blocks one after the other, and does so even if it is told to stay in the caches. So rows that have to come
//! from the disk are read by several threads, with plain gets.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;

use crate::read::PinnedKind;
use crate::{CfHandle, DB, Error, PinnedValue, disk_waits, from_caches};

/// The most keys in one MultiGet. RocksDB would divide more.
const BATCH_KEYS_MAX: usize = 32;
/// The size of a block of live records. A block of a few records would not compress well, because most of what values have in common is
/// between records. But a point read that misses the cache reads and decompresses a whole block.
pub const BLOCK_BYTES: usize = 32 << 10;
/// Larger rows are not looked up in batches, because all rows of a batch are in memory at once.
const SMALL_ROW_BYTES: usize = 4 << 10;
/// What [`DB::warm_cf`] reads at most. The smallest default block cache holds that until it is used.
const WARM_BYTES_MAX: usize = 4 << 20;
/// The most keys that [`DB::warm_cf`] deals with.
pub const WARM_KEYS_MAX: usize = WARM_BYTES_MAX / SMALL_ROW_BYTES;
/// A thread is started for so many missing rows. Starting it takes about as much CPU as reading two.
const ROWS_PER_THREAD: usize = 4;

type MultiGetResult<'a> = Result<Option<PinnedValue<'a>>, Error>;

impl DB {
    /// The values of `keys`, in their order. They are looked up as they are taken, in batches that grow while the rows are small.
    pub fn get_many_cf<'a, K: AsRef<[u8]>>(
        &'a self,
        family: CfHandle<'a>,
        keys: &'a [K],
    ) -> impl Iterator<Item = Result<Option<PinnedValue<'a>>, Error>> {
        let (mut rest, mut size) = (keys, 1);
        let batches = std::iter::from_fn(move || {
            let (batch, later) = rest.split_at(rest.len().min(size));
            let rows = self.get_batch(family, batch);
            let are_small = rows.iter().all(|row| bytes_of(row) <= SMALL_ROW_BYTES);
            (rest, size) = (later, if are_small { BATCH_KEYS_MAX.min(4 * size) } else { 1 });
            (!rows.is_empty()).then_some(rows)
        });
        batches.flatten()
    }

    fn get_batch<K: AsRef<[u8]>>(&self, family: CfHandle<'_>, keys: &[K]) -> Vec<MultiGetResult<'_>> {
        let Some((db, handle)) = self.on_disk(family).filter(|_| keys.len() > 1 && !disk_waits::is_cache_only()) else {
            return keys.iter().map(|key| self.get_pinned_cf(family, key)).collect();
        };
        let buffered: Vec<_> = keys.iter().map(|key| self.buffer.get(family.index(), key.as_ref())).collect();
        let others = keys.iter().zip(&buffered).filter(|(_, row)| row.is_none()).map(|(key, _)| key);
        let mut stored = self.waits.observe(|| db.batched_multi_get_cf(handle, others, false)).into_iter();
        let rows = buffered.into_iter().map(|row| match row {
            Some(value) => Ok(value),
            None => stored.next().expect("one for each key").map(|value| value.map(PinnedKind::Disk)),
        });
        rows.map(|row| row.map(|value| value.map(PinnedValue))).collect()
    }

    /// Brings the rows of the first `keys` into memory, with up to so many `threads`. Returns how many keys it has dealt with: at
    /// least one, if there are any. It reports no errors, because the lookups that follow find them too.
    pub fn warm_cf<K: AsRef<[u8]> + Sync>(&self, family: CfHandle<'_>, keys: &[K], threads: usize) -> usize {
        let keys = &keys[..keys.len().min(WARM_KEYS_MAX)];
        let remember = self.buffer.read_ahead_recorder(family.index());
        let note = |at: usize, row: &MultiGetResult<'_>| match row {
            Ok(None) => remember(keys[at].as_ref(), None),
            Ok(Some(row)) if !row.is_from_buffer() && row.len() <= SMALL_ROW_BYTES => {
                remember(keys[at].as_ref(), Some(row));
            }
            _ => {}
        };
        let fetch = |at: usize| {
            let row = self.get_pinned_cf(family, &keys[at]);
            note(at, &row);
            // A large row is not remembered, so its whole block has to stay in the cache.
            if bytes_of(&row) <= SMALL_ROW_BYTES { bytes_of(&row) } else { bytes_of(&row).max(BLOCK_BYTES) }
        };
        // Absent keys need only filters. The first row shows how large rows are, and brings the indexes that its neighbours share.
        let mut rows = self.get_many_cf(family, keys).enumerate().inspect(|(at, row)| note(*at, row));
        let first = rows.find(|(_, row)| !matches!(row, Ok(None)));
        let Some((first, row_bytes)) = first.map(|(at, row)| (at, bytes_of(&row))) else { return keys.len() };
        drop(rows);
        let is_missing = |at: &usize| from_caches(|| fetch(*at)).is_none();
        let missing: Vec<usize> = (first + 1..keys.len()).filter(is_missing).collect();

        let (taken, bytes) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let is_done = || taken.load(Relaxed) >= missing.len() || bytes.load(Relaxed) >= WARM_BYTES_MAX;
        let read = || {
            while !is_done()
                && let Some(at) = missing.get(taken.fetch_add(1, Relaxed))
            {
                bytes.fetch_add(fetch(*at), Relaxed);
            }
        };
        let threads = threads.min(missing.len().div_ceil(ROWS_PER_THREAD)).min(WARM_BYTES_MAX / row_bytes.max(1));
        if threads > 1 {
            thread::scope(|scope| {
                // On a fast disk, the first threads have read everything before the last ones would start.
                for _ in 0..threads {
                    if is_done() || thread::Builder::new().name("warm".to_owned()).spawn_scoped(scope, read).is_err() {
                        break;
                    }
                }
            });
        }
        // If no thread was needed, or the machine could not start one.
        read();
        missing.get(taken.load(Relaxed)).copied().unwrap_or(keys.len())
    }
}

fn bytes_of(row: &MultiGetResult<'_>) -> usize {
    row.as_ref().map_or(0, |value| value.as_deref().map_or(0, <[u8]>::len))
}
