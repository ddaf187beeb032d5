//! The buffered rows of one column family. A write appends bytes, and finds its key by a hash. Keys are sorted only when somebody asks.
//!
//! ```text
//!   index ──► keys:   [newest, length, key] ...          each key once
//!                        │
//!             values:    └─► [older, write, length, value] ──► [older, write, length, value]
//! ```

use std::hash::BuildHasher as _;
use std::sync::Arc;

use foldhash::fast::RandomState;
use hashbrown::HashTable;
use parking_lot::Mutex;

/// Values lie in chunks, so that a table grows without moving them. A position is a chunk's number, followed by so many bits of offset.
const CHUNK_BITS: u32 = 18;
const CHUNK_BYTES: usize = 1 << CHUNK_BITS;
const KEY_HEAD: usize = 8;
const VALUE_HEAD: usize = 12;
/// As a position: there is no older version. As a length: the version has no value.
const NONE: u32 = u32::MAX;
/// A value that may be overwritten can grow by one part in so many, or by some bytes: the numbers in a record get longer with time.
const SPARE_SHARE: usize = 32;
const SPARE_BYTES_MIN: usize = 8;
/// Each sorted run is at least this many times as long as the next one. So there are few, and a key is merged only a few times.
const RUN_GROWTH: usize = 4;

/// Where a key is in its table.
pub type KeyId = u32;
/// Keys in order.
pub type SortedKeyRun = Arc<[KeyId]>;

#[derive(Default)]
pub struct BufferTable {
    hasher: RandomState,
    /// With each key's hash, so that it grows without looking at keys.
    index: HashTable<(u32, KeyId)>,
    keys: Vec<u8>,
    /// The keys whose first version here [created](Self::create) them, in ascending order.
    created: Vec<KeyId>,
    values: Vec<Vec<u8>>,
    /// Empty chunks.
    spare: Vec<Vec<u8>>,
    bytes: usize,
    versions: u64,
    order: Mutex<SortedKeyRuns>,
}

/// The keys before `sorted`, each in one run.
#[derive(Default)]
struct SortedKeyRuns {
    runs: Vec<SortedKeyRun>,
    sorted: usize,
}

impl BufferTable {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn keys(&self) -> u64 {
        self.index.len() as u64
    }

    /// The number of versions of all keys.
    pub fn versions(&self) -> u64 {
        self.versions
    }

    /// Removes all rows, but keeps the memory that they had: pages that come fresh from the kernel cost more than filling them does.
    pub fn clear(&mut self) {
        let keys = self.index.len();
        self.index.clear();
        self.index.shrink_to(2 * keys, |(hash, _)| widened(*hash));
        self.keys.shrink_to(2 * self.keys.len());
        self.keys.clear();
        self.created.shrink_to(2 * self.created.len());
        self.created.clear();
        self.spare = std::mem::take(&mut self.values);
        self.spare.retain(|chunk| chunk.capacity() == CHUNK_BYTES);
        self.spare.iter_mut().for_each(Vec::clear);
        (self.bytes, self.versions, self.order) = Default::default();
    }

    /// Adds a version of `key`, made by the write with this number.
    pub fn add(&mut self, key: &[u8], value: Option<&[u8]>, write: u32) {
        let id = self.find(key).unwrap_or_else(|| self.add_key(key));
        self.add_version(id, value, write, 0);
    }

    /// Like [`Self::add`], for a key that has no row.
    pub fn create(&mut self, key: &[u8], value: Option<&[u8]>, write: u32) {
        let id = self.find(key).unwrap_or_else(|| {
            let id = self.add_key(key);
            self.created.push(id);
            id
        });
        self.add_version(id, value, write, 0);
    }

    /// Whether the key's first version here has created it, and its newest one has deleted it.
    pub fn is_transient(&self, id: KeyId) -> bool {
        self.created.binary_search(&id).is_ok() && self.newest(id).1.is_none()
    }

    /// Adds a value of `key` that can be [overwritten](Self::overwrite). For tables whose older versions nobody reads. In place of the
    /// number of a write, it has the length that fits there.
    pub fn add_with_room(&mut self, key: &[u8], value: &[u8]) {
        let id = self.find(key).unwrap_or_else(|| self.add_key(key));
        let spare = (value.len() / SPARE_SHARE).max(SPARE_BYTES_MIN);
        self.add_version(id, Some(value), (value.len() + spare) as u32, spare);
    }

    /// Replaces a value that was [added with room](Self::add_with_room), if the new one fits there. Returns whether it does.
    pub fn overwrite(&mut self, id: KeyId, value: Option<&[u8]>) -> bool {
        let (chunk, at) = place(word(&self.keys, id as usize));
        let (old, bytes) = (&mut self.values[chunk][at..], value.unwrap_or_default());
        let fits = bytes.len() <= word(old, 4) as usize;
        if fits {
            set_word(old, 8, value.map_or(NONE, |value| value.len() as u32));
            old[VALUE_HEAD..][..bytes.len()].copy_from_slice(bytes);
        }
        fits
    }

    pub fn find(&self, key: &[u8]) -> Option<KeyId> {
        let hash = self.hasher.hash_one(key) as u32;
        self.index.find(widened(hash), |(other, id)| *other == hash && self.key(*id) == key).map(|(_, id)| *id)
    }

    pub fn key(&self, id: KeyId) -> &[u8] {
        let key = &self.keys[id as usize..];
        &key[KEY_HEAD..][..word(key, 4) as usize]
    }

    /// A key's version after the write with this number: the write that made it, and its value if it has one. `None`: it had none yet.
    pub fn version(&self, id: KeyId, write: u32) -> Option<(u32, Option<&[u8]>)> {
        let mut position = word(&self.keys, id as usize);
        while position != NONE {
            let (chunk, at) = place(position);
            let version = &self.values[chunk][at..];
            if word(version, 4) <= write {
                let length = word(version, 8);
                return Some((word(version, 4), (length != NONE).then(|| &version[VALUE_HEAD..][..length as usize])));
            }
            position = word(version, 0);
        }
        None
    }

    /// A key with its newest value.
    pub fn newest(&self, id: KeyId) -> (&[u8], Option<&[u8]>) {
        (self.key(id), self.version(id, u32::MAX).and_then(|(_, value)| value))
    }

    /// The keys in the order in which they came, from the one at `from` on.
    pub fn ids(&self, from: usize) -> impl Iterator<Item = KeyId> {
        let mut next = from;
        std::iter::from_fn(move || {
            let id = (next < self.keys.len()).then_some(next as KeyId)?;
            next += KEY_HEAD + self.key(id).len();
            Some(id)
        })
    }

    /// All keys, in a few sorted runs. Sorts those that have come since the last call.
    pub fn runs(&self) -> Vec<SortedKeyRun> {
        let order = &mut *self.order.lock();
        if order.sorted < self.keys.len() {
            let mut run: Vec<KeyId> = self.ids(order.sorted).collect();
            while let Some(older) = order.runs.pop_if(|older| older.len() < RUN_GROWTH * run.len()) {
                run.extend_from_slice(&older);
            }
            order.runs.push(self.sort(&run));
            order.sorted = self.keys.len();
        }
        order.runs.clone()
    }

    pub fn sorted(&self) -> SortedKeyRun {
        match &self.runs()[..] {
            [only] => Arc::clone(only),
            runs => self.sort(&runs.concat()),
        }
    }

    /// Most comparisons are decided by the bytes after the keys' common prefix. These are kept beside the ids, as a number.
    fn sort(&self, ids: &[KeyId]) -> SortedKeyRun {
        let common = ids.iter().map(|id| self.key(*id)).reduce(common_prefix).map_or(0, <[u8]>::len);
        let mut heads: Vec<_> = ids.iter().map(|id| (head(&self.key(*id)[common..]), *id)).collect();
        // The stable sort only merges parts that are in order already.
        heads.sort_by(|one, other| one.0.cmp(&other.0).then_with(|| self.key(one.1).cmp(self.key(other.1))));
        heads.into_iter().map(|(_, id)| id).collect()
    }

    fn add_key(&mut self, key: &[u8]) -> KeyId {
        let id = KeyId::try_from(self.keys.len()).expect("a table is far smaller than 4 GiB");
        self.keys.extend_from_slice([NONE, key.len() as u32].map(u32::to_ne_bytes).as_flattened());
        self.keys.extend_from_slice(key);
        let hash = self.hasher.hash_one(key) as u32;
        self.index.insert_unique(widened(hash), (hash, id), |(hash, _)| widened(*hash));
        self.bytes += KEY_HEAD + key.len() + 2 * size_of::<(u32, KeyId)>();
        id
    }

    /// `spare` bytes stay free behind the value.
    fn add_version(&mut self, id: KeyId, value: Option<&[u8]>, write: u32, spare: usize) {
        let bytes = VALUE_HEAD + value.map_or(0, <[u8]>::len) + spare;
        match self.values.last() {
            // The first chunk grows by itself, because many tables stay small.
            None => self.values.push(self.spare.pop().unwrap_or_default()),
            Some(last) if last.len() + bytes > CHUNK_BYTES => {
                let empty = self.spare.pop().filter(|_| bytes <= CHUNK_BYTES);
                self.values.push(empty.unwrap_or_else(|| Vec::with_capacity(bytes.max(CHUNK_BYTES))));
            }
            Some(_) => {}
        }
        let number = self.values.len() - 1;
        let chunk = &mut self.values[number];
        let position = u32::try_from(number << CHUNK_BITS | chunk.len()).expect("a table is far smaller than 2 GiB");
        let head = [word(&self.keys, id as usize), write, value.map_or(NONE, |value| value.len() as u32)];
        chunk.extend_from_slice(head.map(u32::to_ne_bytes).as_flattened());
        chunk.extend_from_slice(value.unwrap_or_default());
        chunk.resize(chunk.len() + spare, 0);
        set_word(&mut self.keys, id as usize, position);
        self.bytes += bytes;
        self.versions += 1;
    }
}

fn common_prefix<'a>(one: &'a [u8], other: &'a [u8]) -> &'a [u8] {
    &one[..one.iter().zip(other).take_while(|(one, other)| one == other).count()]
}

/// The first bytes, filled up with zeros. Different heads are in the order of their keys.
fn head(key: &[u8]) -> u64 {
    (0..8).fold(0, |head, at| head << 8 | u64::from(key.get(at).copied().unwrap_or(0)))
}

/// The index uses both the lowest and the highest bits of a hash.
fn widened(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

/// The chunk of a position, and the offset in it.
fn place(position: u32) -> (usize, usize) {
    ((position >> CHUNK_BITS) as usize, position as usize % CHUNK_BYTES)
}

fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes(*bytes[at..].first_chunk().expect("a head is whole"))
}

fn set_word(bytes: &mut [u8], at: usize, word: u32) {
    bytes[at..at + 4].copy_from_slice(&word.to_ne_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_with_equal_heads_are_sorted_by_all_their_bytes() {
        let keys: [&[u8]; 7] = [b"p/", b"p/\0", b"p/\0\0", b"p/12345678", b"p/12345678a", b"p/12345678b", b"p/\xff"];
        let mut table = BufferTable::default();
        for key in keys.iter().rev() {
            table.add(key, None, 1);
        }
        assert_eq!(table.sorted().iter().map(|id| table.key(*id)).collect::<Vec<_>>(), keys);
    }
}
