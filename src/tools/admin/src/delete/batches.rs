//! Divides the keys that `braid admin delete` reads into ranges that a region deletes in one raft entry. Pure.

use braid_proto::etcd::etcdserverpb::DeleteRangeRequest;
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;

/// Below the smallest chunk of a large delete. A larger delete would be acknowledged before it is applied, so the command could outrun the
/// stores, and watches would fall behind.
const BATCH_KEYS_MAX: u64 = 250;
/// The same for keys and values, which a delete copies to the history and sends to watches.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// A page is what one call reads. Each call also counts the remaining keys, at a cost that grows with their regions.
const PAGE_KEYS_MAX: u64 = 10_000;
/// The size of keys and values that a page aims at.
const PAGE_BYTES: usize = 16 << 20;

/// Keys that one request deletes.
#[derive(Debug, PartialEq, Eq)]
pub struct DeleteBatch {
    first: Bytes,
    /// Exclusive.
    pub end: Bytes,
    pub keys: u64,
    bytes: usize,
}

/// Consecutive keys, without their values.
#[derive(Debug)]
pub struct KeyPage {
    pub batches: Vec<DeleteBatch>,
    /// Keys per second. No batch and no page has more keys, so a low rate has no bursts.
    rate: u64,
    keys: u64,
    bytes: usize,
}

impl DeleteBatch {
    /// A single key is named only once, because it may take most of the server's limit for a request.
    pub fn request(&self) -> DeleteRangeRequest {
        let range_end = if self.keys == 1 { Bytes::new() } else { self.end.clone() };
        DeleteRangeRequest { key: self.first.clone(), range_end, prev_kv: false }
    }
}

impl KeyPage {
    pub fn new(rate: u32) -> Self {
        Self { batches: Vec::new(), rate: rate.into(), keys: 0, bytes: 0 }
    }

    /// Adds the next key.
    pub fn push(&mut self, kv: &KeyValue) {
        let (end, bytes) = (after(&kv.key), kv.key.len() + kv.value.len());
        (self.keys, self.bytes) = (self.keys + 1, self.bytes + bytes);
        match self.batches.last_mut() {
            Some(last) if last.keys < BATCH_KEYS_MAX.min(self.rate) && last.bytes + bytes <= BATCH_BYTES_MAX => {
                (last.end, last.keys, last.bytes) = (end, last.keys + 1, last.bytes + bytes);
            }
            _ => self.batches.push(DeleteBatch { first: Bytes::copy_from_slice(&kv.key), end, keys: 1, bytes }),
        }
    }

    /// Whether the values are so much larger than expected that reading should stop before the limit.
    pub fn is_full(&self) -> bool {
        self.bytes >= 2 * PAGE_BYTES
    }

    /// The number of keys to request after this page, if their values are as large as these.
    pub fn next_limit(&self) -> i64 {
        let key_bytes = self.bytes as u64 / self.keys.max(1);
        (PAGE_BYTES as u64 / key_bytes.max(1)).clamp(1, PAGE_KEYS_MAX).min(self.rate) as i64
    }
}

/// The smallest key that is greater than `key`.
pub fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A page of keys with values of these sizes.
    fn page(rate: u32, sizes: &[usize]) -> KeyPage {
        let mut page = KeyPage::new(rate);
        for (number, size) in sizes.iter().enumerate() {
            page.push(&KeyValue {
                key: format!("{number:04}").into(),
                value: vec![0; *size].into(),
                ..KeyValue::default()
            });
        }
        page
    }

    fn batch_keys(page: &KeyPage) -> Vec<u64> {
        page.batches.iter().map(|batch| batch.keys).collect()
    }

    #[test]
    fn a_batch_is_limited_by_keys_bytes_and_rate_and_ends_after_its_last_key() {
        let small = page(20_000, &[10; 600]);
        assert_eq!((batch_keys(&small), &small.batches[0].end[..]), (vec![250, 250, 100], &b"0249\0"[..]));
        assert_eq!(batch_keys(&page(2, &[10; 5])), [2, 2, 1]);
        assert_eq!(batch_keys(&page(20_000, &[10, 10, 1 << 20, 300 << 10, 10, 300 << 10])), [2, 1, 2, 1]);
    }

    #[test]
    fn a_request_names_at_most_one_long_key() {
        let mut page = KeyPage::new(20_000);
        for (letter, length) in [(b'a', 1), (b'b', 1), (b'c', 900_000), (b'd', 900_000), (b'e', 1)] {
            page.push(&KeyValue { key: vec![letter; length].into(), ..KeyValue::default() });
        }
        let requests = page.batches.iter().map(DeleteBatch::request);
        let ranges: Vec<_> = requests.map(|one| (one.key[0], one.key.len(), one.range_end.len())).collect();
        assert_eq!(ranges, [(b'a', 1, 2), (b'c', 900_000, 0), (b'd', 900_000, 0), (b'e', 1, 0)]);
    }

    #[test]
    fn pages_adapt_to_the_size_of_values() {
        let limits = [page(20_000, &[]), page(7, &[10]), page(20_000, &[(1 << 20) - 4]), page(20_000, &[40 << 20])];
        assert_eq!(limits.each_ref().map(KeyPage::next_limit), [10_000, 7, 16, 1]);
        assert_eq!(limits.each_ref().map(KeyPage::is_full), [false, false, false, true]);
    }
}
