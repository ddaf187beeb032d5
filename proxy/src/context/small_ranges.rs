//! Ranges that had few keys when they were last read. They cost about as much as a get, so they are admitted like one, and do not queue
//! with lists. Locks and service discovery repeat such ranges.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::atomic::{AtomicU64, Ordering};

use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message as _;

/// The most keys in a small range, whether the response has them or not.
const KEYS_MAX: i64 = 64;
/// The largest response for one.
const BYTES_MAX: usize = 16 << 10;
const SLOTS: usize = 4_096;

/// The hashes of requests. Each has one slot, so a collision only makes a small range count as a list once more.
pub struct SmallRanges(Box<[AtomicU64]>);

/// What is known about one request.
pub struct RangeSize<'a> {
    slot: &'a AtomicU64,
    hash: u64,
}

impl Default for SmallRanges {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl SmallRanges {
    /// `None` for a get.
    pub fn of(&self, request: &RangeRequest) -> Option<RangeSize<'_>> {
        (!request.range_end.is_empty()).then(|| {
            let mut hasher = DefaultHasher::new();
            request.hash(&mut hasher);
            let hash = hasher.finish();
            RangeSize { slot: &self.0[hash as usize % SLOTS], hash }
        })
    }
}

impl RangeSize<'_> {
    pub fn was_small(&self) -> bool {
        self.slot.load(Ordering::Relaxed) == self.hash
    }

    /// Records the request's `response`. If it has failed, the range may have grown too large.
    pub fn record(&self, response: Option<&RangeResponse>) {
        if response.is_some_and(|response| response.count <= KEYS_MAX && response.encoded_len() <= BYTES_MAX) {
            self.slot.store(self.hash, Ordering::Relaxed);
        } else if self.was_small() {
            self.slot.store(0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn range_is_small_until_it_grows_or_fails() {
        let ranges = SmallRanges::default();
        let request = RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
        let size = ranges.of(&request).expect("a range");
        assert!(!size.was_small());
        let many = RangeResponse { count: KEYS_MAX + 1, ..Default::default() };
        let value = KeyValue { value: vec![0; BYTES_MAX].into(), ..Default::default() };
        let large = RangeResponse { count: 1, kvs: vec![value], ..Default::default() };
        for response in [Some(&many), Some(&large), None] {
            size.record(Some(&RangeResponse { count: KEYS_MAX, ..Default::default() }));
            assert!(size.was_small());
            assert!(!ranges.of(&RangeRequest { revision: 1, ..request.clone() }).expect("a range").was_small());
            size.record(response);
            assert!(!size.was_small());
        }
    }
}
