//! Keeps the changes that a follow has found beyond its limit, for the follow that continues it.
//!
//! History from before a split, a merge or a restore is found by scanning all versions in the range. Without this cache, every page would
//! repeat that scan. The changes are final, so any follow of the same range and position can use them.

use std::collections::HashMap;
use std::time::Duration;

use braid_common::budget::{MemoryBudget, MemoryCharge};
use braid_proto::key::KeyRange;
use bytes::Bytes;
use tokio::time::Instant;

use crate::engine::ChangeReadAhead;

/// How long an entry waits for a slow watch.
const LIFETIME: Duration = Duration::from_secs(120);
/// The cache takes at most one part in so many of the memory for requests.
const BUDGET_SHARE: usize = 8;

/// A range, and the revision after which its history continues.
type ReadAheadKey = (KeyRange, i64);

struct ReadAheadEntry {
    ahead: ChangeReadAhead,
    bytes: usize,
    expires: Instant,
}

pub struct ReadAheadCache {
    /// The order has no visible effect.
    entries: HashMap<ReadAheadKey, ReadAheadEntry>,
    bytes: usize,
    budget: MemoryBudget,
    charge: MemoryCharge,
}

impl ReadAheadCache {
    pub fn new(budget: MemoryBudget) -> Self {
        Self { entries: HashMap::new(), bytes: 0, budget, charge: MemoryCharge::default() }
    }

    /// Removes what is known about the history of `range` above `after`, which may be nothing.
    pub fn take(&mut self, range: &KeyRange, after: i64) -> ChangeReadAhead {
        let Some(entry) = self.entries.remove(&(range.clone(), after)) else { return ChangeReadAhead::default() };
        self.set_bytes(self.bytes - entry.bytes);
        entry.ahead
    }

    /// If the cache overflows, the longest entries are shortened: a watch needs those of all its regions in turn.
    pub fn insert(&mut self, range: &KeyRange, after: i64, mut ahead: ChangeReadAhead) {
        let bytes_max = self.budget.limit() / BUDGET_SHARE;
        let bytes = overhead(range) + ahead.shrink_to(bytes_max);
        // The keys may share the buffer of a large message.
        let range = KeyRange { start: Bytes::copy_from_slice(&range.start), end: Bytes::copy_from_slice(&range.end) };
        let replaced =
            self.entries.insert((range, after), ReadAheadEntry { ahead, bytes, expires: Instant::now() + LIFETIME });
        self.set_bytes(self.bytes + bytes - replaced.map_or(0, |entry| entry.bytes));
        if self.bytes > bytes_max {
            let share = bytes_max / 4 * 3 / self.entries.len();
            self.retain(|(range, _), entry| {
                entry.bytes = overhead(range) + entry.ahead.shrink_to(share.saturating_sub(overhead(range)));
                entry.bytes <= share
            });
        }
    }

    pub fn expire(&mut self) {
        let now = Instant::now();
        self.retain(|_, entry| now < entry.expires);
    }

    fn retain(&mut self, keep: impl FnMut(&ReadAheadKey, &mut ReadAheadEntry) -> bool) {
        self.entries.retain(keep);
        self.set_bytes(self.entries.values().map(|entry| entry.bytes).sum());
    }

    fn set_bytes(&mut self, bytes: usize) {
        self.bytes = bytes;
        self.budget.resize_anyway(&mut self.charge, bytes);
    }
}

fn overhead(range: &KeyRange) -> usize {
    size_of::<(ReadAheadKey, ReadAheadEntry)>() + range.start.len() + range.end.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn read_ahead_cache_is_bounded_and_expires() {
        let budget = MemoryBudget::new(1 << 20);
        let mut cache = ReadAheadCache::new(budget.clone());
        for after in 0..2_000 {
            cache.insert(&KeyRange::default(), after, ChangeReadAhead::default());
            assert!(budget.held() <= budget.limit() / BUDGET_SHARE);
        }
        cache.expire();
        assert!(cache.bytes > 0);
        tokio::time::advance(LIFETIME).await;
        cache.expire();
        assert_eq!((cache.bytes, budget.held()), (0, 0));
    }
}
