//! Looks up many keys at once.
//!
//! RocksDB's MultiGet finds a file's filter and index once for all keys of a batch, which saves most of the CPU for keys that are absent or
//! neighbours. But it reads blocks one after the other, and does so even if it is told to stay in the caches. So rows that have to come
//! from the disk are first tried with non-blocking gets, each of which starts a disk read.

use std::cell::Cell;

use crate::read::PinnedKind;
use crate::{DB, Error, Family, Pinned, briefly, waits};

/// The most keys in one MultiGet. RocksDB would divide more.
const BATCH_KEYS_MAX: usize = 32;
/// About one block. Larger rows are not looked up in batches, because all rows of a batch are in memory at once.
const SMALL_ROW_BYTES: usize = 4 << 10;
/// What [`DB::warm_cf`] reads at most. The smallest default block cache holds that until it is used.
const WARM_BYTES_MAX: usize = 4 << 20;
/// The most keys that [`DB::warm_cf`] deals with.
pub const WARM_KEYS_MAX: usize = WARM_BYTES_MAX / SMALL_ROW_BYTES;
/// How often missing rows are tried again. Each attempt gets one block further: a filter for each level, an index, the data.
const RETRIES_MAX: usize = 8;

type Lookup<'a> = Result<Option<Pinned<'a>>, Error>;

impl DB {
    /// The values of `keys`, in their order. They are looked up as they are taken, in batches that grow while the rows are small.
    pub fn get_many_cf<'a, K: AsRef<[u8]>>(
        &'a self,
        family: Family<'a>,
        keys: &'a [K],
    ) -> impl Iterator<Item = Result<Option<Pinned<'a>>, Error>> {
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

    fn get_batch<K: AsRef<[u8]>>(&self, family: Family<'_>, keys: &[K]) -> Vec<Lookup<'_>> {
        let Some((db, handle)) = self.on_disk(family).filter(|_| keys.len() > 1 && !waits::is_kept_to_caches()) else {
            return keys.iter().map(|key| self.get_pinned_cf(family, key)).collect();
        };
        let buffered: Vec<_> = keys.iter().map(|key| self.buffer.get(family.index(), key.as_ref())).collect();
        let others = keys.iter().zip(&buffered).filter(|(_, row)| row.is_none()).map(|(key, _)| key);
        let mut stored = db.batched_multi_get_cf(handle, others, false).into_iter();
        let rows = buffered.into_iter().map(|row| match row {
            Some(value) => Ok(value),
            None => stored.next().expect("one for each key").map(|value| value.map(PinnedKind::Disk)),
        });
        rows.map(|row| row.map(|value| value.map(Pinned))).collect()
    }

    /// Brings the rows of the first `keys` into memory, with up to `reads_max` disk reads at once. Returns how many keys it has dealt with:
    /// at least one, if there are any. It reports no errors, because the lookups that follow find them too. Within [`briefly`], it gives up
    /// at the first miss.
    pub fn warm_cf<K: AsRef<[u8]>>(&self, family: Family<'_>, keys: &[K], reads_max: usize) -> usize {
        let keys = &keys[..keys.len().min(WARM_KEYS_MAX)];
        let remember = self.buffer.remembering(family.index());
        // Rows are assumed to be as large as the last one. The first is read alone, and brings the indexes that its neighbours share.
        let (bytes, row_bytes) = (Cell::new(0), Cell::new(WARM_BYTES_MAX));
        let has_room = |pending: usize| bytes.get() + pending * row_bytes.get() < WARM_BYTES_MAX;
        let note = |key: &K, row: Lookup<'_>| {
            if waits::is_hindered() {
                return;
            }
            row_bytes.set(bytes_of(&row));
            bytes.set(bytes.get() + row_bytes.get());
            match &row {
                Ok(None) => remember(key.as_ref(), None),
                Ok(Some(row)) if !row.is_from_buffer() && row.len() <= SMALL_ROW_BYTES => {
                    remember(key.as_ref(), Some(row))
                }
                _ => {}
            }
        };
        let mut rest = keys.iter();
        if waits::is_brief() {
            for (key, row) in rest.by_ref().zip(self.get_many_cf(family, keys)) {
                note(key, row);
                if waits::is_hindered() {
                    return keys.len();
                } else if !has_room(0) {
                    break;
                }
            }
        }
        let fetch = |key: &K| note(key, self.get_pinned_cf(family, key));
        let is_missing = |key: &&K| briefly(false, || fetch(key)).is_err();
        while !rest.as_slice().is_empty() && has_room(0) {
            let mut missing = Vec::new();
            while missing.len() < reads_max
                && has_room(missing.len())
                && let Some(key) = rest.next()
            {
                missing.extend(Some(key).filter(is_missing));
            }
            for _ in 0..RETRIES_MAX {
                // When the read that was started last has ended, most others have too.
                missing.pop().into_iter().for_each(fetch);
                missing.retain(is_missing);
            }
            missing.into_iter().for_each(fetch);
        }
        keys.len() - rest.len()
    }
}

fn bytes_of(row: &Lookup<'_>) -> usize {
    row.as_ref().map_or(0, |value| value.as_deref().map_or(0, <[u8]>::len))
}
