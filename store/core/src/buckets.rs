//! Counts the live keys of a range without scanning all of it.
//!
//! The live keys of a region are divided, in key order, into buckets of a few hundred. Each bucket has a first key and a count. To count a
//! range, add up the buckets that lie completely inside it, and scan the two at its ends:
//!
//! ```text
//!             [d ................................ q)        the range to count
//!  ["": 300)["c": 410)["f": 256)["k": 512)["p": 290)        buckets: first key, count
//!            └─ scan ─┘└──── added up ────┘└─ scan ─┘
//! ```
//!
//! Buckets are grouped into chunks, which clones share. So a clone is a snapshot that costs one pointer for each chunk, and the first
//! change to a chunk after that copies only this chunk. The owner reports every key that appears or disappears. Only the owner can scan
//! keys, so it also finds the keys at which to split a bucket that has become too large.
//!
//! Counts are exact. The structure does not store the keys themselves, only the first key of each bucket.

use std::sync::Arc;

use braid_proto::key::KeyRange;
use bytes::Bytes;

#[cfg(test)]
mod tests;

/// A bucket with more keys is split. A count scans at most two buckets, and a split scans one. With a smaller limit both are faster, but
/// there are more buckets, each of which takes about 100 bytes of memory.
pub const BUCKET_KEYS_MAX: u64 = 512;
/// The number of keys in each new bucket when buckets are built. It leaves room for half as many more.
const BUCKET_KEYS_BUILT: u64 = 340;
/// A bucket with fewer keys is merged with a neighbour, if the result is at most half full.
const BUCKET_KEYS_MIN: u64 = 64;
/// A chunk with more buckets is split.
const CHUNK_BUCKETS_MAX: usize = 64;
/// A chunk with fewer buckets is merged with a neighbour, if the result is at most half full.
const CHUNK_BUCKETS_MIN: usize = 8;

const _: () = assert!(BUCKET_KEYS_BUILT < BUCKET_KEYS_MAX && 2 * BUCKET_KEYS_MIN < BUCKET_KEYS_MAX / 2);
const _: () = assert!(2 * CHUNK_BUCKETS_MIN < CHUNK_BUCKETS_MAX / 2);

/// The keys from `start`, inclusive, to the start of the next bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Bucket {
    start: Bytes,
    keys: u64,
}

/// Consecutive buckets. Never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
struct BucketChunk {
    keys: u64,
    buckets: Vec<Bucket>,
}

/// Counts of live keys. The first bucket starts at the empty key, so every key belongs to a bucket.
#[derive(Clone, Debug)]
pub struct Buckets {
    keys: u64,
    chunks: Vec<Arc<BucketChunk>>,
}

impl Default for Buckets {
    fn default() -> Self {
        BucketsBuilder::default().finish()
    }
}

#[derive(Debug)]
pub struct BucketsBuilder {
    done: Vec<Bucket>,
    open: Bucket,
}

impl Default for BucketsBuilder {
    fn default() -> Self {
        Self { done: Vec::new(), open: Bucket { start: Bytes::new(), keys: 0 } }
    }
}

impl BucketsBuilder {
    pub fn push(&mut self, key: &[u8]) {
        if self.open.keys == BUCKET_KEYS_BUILT {
            let next = Bucket { start: Bytes::copy_from_slice(key), keys: 0 };
            self.done.push(std::mem::replace(&mut self.open, next));
        }
        self.open.keys += 1;
    }

    pub fn finish(mut self) -> Buckets {
        self.done.push(self.open);
        Buckets::from_buckets(self.done)
    }
}

/// A bucket that should be split. The owner scans it and calls [`Buckets::split`] after every [`Self::keys_per_part`] keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overfull {
    pub range: KeyRange,
    /// The number of live keys in it.
    pub keys: u64,
}

impl Overfull {
    /// The number of keys for each part, so that all parts have about the same size.
    pub fn keys_per_part(&self) -> u64 {
        self.keys.div_ceil(self.keys.div_ceil(BUCKET_KEYS_BUILT).max(1)).max(1)
    }
}

impl Buckets {
    fn from_buckets(buckets: Vec<Bucket>) -> Self {
        let chunks = buckets.chunks(CHUNK_BUCKETS_MAX / 2).map(|buckets| Arc::new(BucketChunk::new(buckets.to_vec())));
        let chunks: Vec<_> = chunks.collect();
        Self { keys: chunks.iter().map(|chunk| chunk.keys).sum(), chunks }
    }

    /// Buckets with these first keys and counts. `None` unless the keys ascend from the empty one.
    pub fn from_parts(parts: impl IntoIterator<Item = (Bytes, u64)>) -> Option<Self> {
        let buckets = parts.into_iter().map(|(start, keys)| Bucket { start, keys });
        let buckets: Vec<_> = buckets.filter(|bucket| bucket.keys > 0 || bucket.start.is_empty()).collect();
        let is_sound = buckets.first()?.start.is_empty() && buckets.is_sorted_by(|a, b| a.start < b.start);
        is_sound.then(|| Self::from_buckets(buckets))
    }

    /// The first key and the count of each bucket, in key order.
    pub fn parts(&self) -> impl Iterator<Item = (&Bytes, u64)> {
        self.chunks.iter().flat_map(|chunk| &chunk.buckets).map(|bucket| (&bucket.start, bucket.keys))
    }

    /// These buckets followed by `right`. `None` unless `border` is between them.
    pub fn joined(&self, border: &Bytes, right: &Self) -> Option<Self> {
        let right = right.parts().map(|(start, keys)| (start.max(border), keys));
        Self::from_parts(self.parts().chain(right).map(|(start, keys)| (start.clone(), keys)))
    }

    /// A key inside `range` from which on the range has at least this many `keys`, and at most two buckets more.
    pub fn start_of_last(&self, range: &KeyRange, keys: u64) -> Option<Bytes> {
        let (c, b) = if range.end.is_empty() { (self.chunks.len() - 1, usize::MAX) } else { self.find(&range.end) };
        let before = self.chunks[..c].iter().flat_map(|chunk| &chunk.buckets);
        let backwards = before.chain(self.chunks[c].buckets.iter().take(b)).rev();
        let mut found = 0;
        backwards.take_while(|bucket| bucket.start > range.start).find_map(|bucket| {
            found += bucket.keys;
            (found >= keys).then(|| bucket.start.clone())
        })
    }

    /// The number of live keys.
    pub fn total(&self) -> u64 {
        self.keys
    }

    /// Adds a new live key. Returns whether its bucket is now too large, see [`Self::overfull`].
    pub fn add(&mut self, key: &[u8]) -> bool {
        let (c, b) = self.find(key);
        let chunk = Arc::make_mut(&mut self.chunks[c]);
        self.keys += 1;
        chunk.keys += 1;
        chunk.buckets[b].keys += 1;
        chunk.buckets[b].keys > BUCKET_KEYS_MAX
    }

    /// The bucket of `key`, if it is too large.
    pub fn overfull(&self, key: &[u8]) -> Option<Overfull> {
        let (c, b) = self.find(key);
        let keys = self.chunks[c].buckets[b].keys;
        (keys > BUCKET_KEYS_MAX).then(|| Overfull { range: self.bucket_range(c, b), keys })
    }

    /// Removes a key that is no longer live. Returns false if its bucket is empty, which means that it was never added.
    #[must_use = "the counts may be wrong"]
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let (c, b) = self.find(key);
        let chunk = Arc::make_mut(&mut self.chunks[c]);
        let bucket = &mut chunk.buckets[b];
        if bucket.keys == 0 {
            return false;
        }
        bucket.keys -= 1;
        chunk.keys -= 1;
        self.keys -= 1;
        if bucket.keys < BUCKET_KEYS_MIN {
            chunk.join_bucket(b);
            if chunk.buckets.len() < CHUNK_BUCKETS_MIN {
                self.join_chunk(c);
            }
        }
        true
    }

    /// Splits the bucket that contains `at`. The right part starts at `at`, and `below` keys remain in the left part.
    pub fn split(&mut self, at: Bytes, below: u64) {
        let (c, b) = self.find(&at);
        let chunk = Arc::make_mut(&mut self.chunks[c]);
        let left = &mut chunk.buckets[b];
        assert!(below <= left.keys, "{below} of {} keys cannot be on one side", left.keys);
        if left.start == at {
            return;
        }
        let right = Bucket { start: at, keys: left.keys - below };
        left.keys = below;
        chunk.buckets.insert(b + 1, right);
        if chunk.buckets.len() > CHUNK_BUCKETS_MAX {
            let upper = chunk.buckets.split_off(CHUNK_BUCKETS_MAX / 2);
            *chunk = BucketChunk::new(std::mem::take(&mut chunk.buckets));
            self.chunks.insert(c + 1, Arc::new(BucketChunk::new(upper)));
        }
    }

    /// The number of live keys in `range`. `walk` counts the live keys of a range one by one. It is called at most twice, for ranges inside
    /// one bucket.
    ///
    /// # Errors
    /// The errors of `walk`.
    pub fn count<E>(&self, range: &KeyRange, walk: &mut dyn FnMut(&KeyRange) -> Result<u64, E>) -> Result<u64, E> {
        if range.is_empty() {
            return Ok(0);
        }
        if range.start.is_empty() && range.end.is_empty() {
            return Ok(self.keys);
        }
        let mut keys = 0;
        let (first, first_bucket) = self.find(&range.start);
        for (c, chunk) in self.chunks.iter().enumerate().skip(first) {
            if !range.end.is_empty() && *chunk.start() >= range.end {
                break;
            }
            if range.contains_range(&self.chunk_range(c)) {
                keys += chunk.keys;
                continue;
            }
            let buckets = chunk.buckets.iter().enumerate().skip(if c == first { first_bucket } else { 0 });
            for (b, bucket) in buckets.take_while(|(_, bucket)| range.end.is_empty() || bucket.start < range.end) {
                let covered = self.bucket_range(c, b);
                let part = covered.intersect(range);
                if bucket.keys == 0 || part.is_empty() {
                    continue;
                }
                keys += if part == covered { bucket.keys } else { walk(&part)? };
            }
        }
        Ok(keys)
    }

    /// Keeps the keys below `key` and returns the others. `walk` is called at most once, for a range inside one bucket.
    ///
    /// # Errors
    /// The errors of `walk`. In that case nothing has changed.
    pub fn split_off<E>(
        &mut self,
        key: &Bytes,
        walk: &mut dyn FnMut(&KeyRange) -> Result<u64, E>,
    ) -> Result<Buckets, E> {
        let (c, b) = self.find(key);
        let covered = self.bucket_range(c, b);
        if covered.start != *key {
            let below = walk(&KeyRange { start: covered.start, end: key.clone() })?;
            self.split(key.clone(), below);
        }
        let (c, b) = self.find(key);
        let all: Vec<Bucket> = self.chunks.iter().flat_map(|chunk| chunk.buckets.iter().cloned()).collect();
        let at = self.chunks[..c].iter().map(|chunk| chunk.buckets.len()).sum::<usize>() + b;
        let mut right = all[at..].to_vec();
        right[0].start = Bytes::new();
        let left = if at == 0 { vec![Bucket { start: Bytes::new(), keys: 0 }] } else { all[..at].to_vec() };
        *self = Self::from_buckets(left);
        Ok(Self::from_buckets(right))
    }

    /// The indexes of the chunk and the bucket that contain `key`.
    fn find(&self, key: &[u8]) -> (usize, usize) {
        let c = self.chunks.partition_point(|chunk| chunk.start()[..] <= *key) - 1;
        let b = self.chunks[c].buckets.partition_point(|bucket| bucket.start[..] <= *key) - 1;
        (c, b)
    }

    fn chunk_range(&self, c: usize) -> KeyRange {
        let end = self.chunks.get(c + 1).map(|next| next.start().clone()).unwrap_or_default();
        KeyRange { start: self.chunks[c].start().clone(), end }
    }

    fn bucket_range(&self, c: usize, b: usize) -> KeyRange {
        let buckets = &self.chunks[c].buckets;
        let end = buckets.get(b + 1).map_or_else(|| self.chunk_range(c).end, |next| next.start.clone());
        KeyRange { start: buckets[b].start.clone(), end }
    }

    /// Merges a chunk that has few buckets with a neighbour, if the result is at most half full.
    fn join_chunk(&mut self, c: usize) {
        let left = if c + 1 < self.chunks.len() { c } else { c.saturating_sub(1) };
        let Some(right) = self.chunks.get(left + 1) else { return };
        if self.chunks[left].buckets.len() + right.buckets.len() > CHUNK_BUCKETS_MAX / 2 {
            return;
        }
        let right = self.chunks.remove(left + 1);
        let chunk = Arc::make_mut(&mut self.chunks[left]);
        chunk.keys += right.keys;
        chunk.buckets.extend(right.buckets.iter().cloned());
    }
}

impl BucketChunk {
    fn new(buckets: Vec<Bucket>) -> Self {
        Self { keys: buckets.iter().map(|bucket| bucket.keys).sum(), buckets }
    }

    fn start(&self) -> &Bytes {
        &self.buckets[0].start
    }

    /// Merges a bucket that has few keys with its smaller neighbour, if the result is at most half full.
    fn join_bucket(&mut self, b: usize) {
        let fits = |left: usize| self.buckets[left].keys + self.buckets[left + 1].keys <= BUCKET_KEYS_MAX / 2;
        let neighbours = [b.checked_sub(1), (b + 1 < self.buckets.len()).then_some(b)];
        let smallest = |left: &usize| self.buckets[*left].keys + self.buckets[*left + 1].keys;
        let Some(left) = neighbours.into_iter().flatten().filter(|left| fits(*left)).min_by_key(smallest) else {
            return;
        };
        let right = self.buckets.remove(left + 1);
        self.buckets[left].keys += right.keys;
    }
}
