//! Delays entries that nothing waits for: those of regions that are led elsewhere, until a request here needs their data. Entries that
//! arrive within a short time are applied in one batch, and each row costs less in a large batch.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::liveness::store_liveness::MonotonicTime;
use crate::tasks::CommittedEntries;

/// The longest time for which an entry is delayed.
pub(super) const DELAY_MAX: Duration = Duration::from_millis(50);
/// When a region has this many bytes waiting, they are applied at once.
const BYTES_MAX: usize = 1 << 20;
/// The same for entries, so that the delay alone never keeps a follower from counting as caught up.
const ENTRIES_MAX: usize = 64;

/// The delayed entries of all regions of a host.
#[derive(Default)]
pub(super) struct DeferredEntries {
    regions: BTreeMap<u64, (MonotonicTime, CommittedEntries)>,
    /// When the first delayed entry of each region arrived, oldest first. The entries may have been taken since.
    order: VecDeque<(MonotonicTime, u64)>,
}

impl DeferredEntries {
    /// Delays these entries, after the region's earlier ones. Returns all of them if there are enough bytes now.
    pub fn add(&mut self, committed: CommittedEntries, now: MonotonicTime) -> Option<CommittedEntries> {
        let region = committed.region;
        let since = self.regions.get(&region).map_or(now, |(since, _)| *since);
        let all = self.join(committed);
        if all.bytes >= BYTES_MAX || all.entries.len() >= ENTRIES_MAX {
            return Some(all);
        }
        if since == now {
            self.order.push_back((now, region));
        }
        self.regions.insert(region, (since, all));
        None
    }

    /// Returns these entries, after the delayed ones of their region.
    pub fn join(&mut self, committed: CommittedEntries) -> CommittedEntries {
        match self.take(committed.region) {
            Some(mut all) => {
                all.append(committed);
                all
            }
            None => committed,
        }
    }

    pub fn take(&mut self, region: u64) -> Option<CommittedEntries> {
        self.regions.remove(&region).map(|(_, committed)| committed)
    }

    pub fn take_any(&mut self) -> Option<CommittedEntries> {
        self.regions.pop_first().map(|(_, (_, committed))| committed)
    }

    /// Takes the entries of a region that have been delayed for long enough.
    pub fn take_due(&mut self, now: MonotonicTime) -> Option<CommittedEntries> {
        loop {
            let (since, region) = *self.order.front().filter(|(since, _)| since.plus(DELAY_MAX) <= now)?;
            self.order.pop_front();
            if self.regions.get(&region).is_some_and(|(first, _)| *first == since) {
                return self.take(region);
            }
        }
    }

    /// How long [`Self::take_due`] will return nothing; `None` if that only changes when entries are added.
    pub fn idle_timeout(&self, now: MonotonicTime) -> Option<Duration> {
        self.order.front().map(|(since, _)| since.plus(DELAY_MAX).since(now))
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    fn committed(region: u64, index: u64, bytes: usize) -> CommittedEntries {
        let entries = vec![Entry { index, ..Entry::default() }];
        CommittedEntries { region, peer: 1, entries, done: Vec::new(), lead: None, bytes, can_wait: true }
    }

    fn indexes(committed: Option<CommittedEntries>) -> Option<(u64, Vec<u64>)> {
        committed.map(|it| (it.region, it.entries.iter().map(|entry| entry.index).collect()))
    }

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(1).plus(Duration::from_millis(ms))
    }

    #[test]
    fn the_entries_of_a_region_wait_together_and_no_longer_than_the_first_may() {
        let mut later = DeferredEntries::default();
        assert_eq!(later.idle_timeout(at(0)), None);
        assert!(later.add(committed(7, 1, 10), at(0)).is_none());
        assert!(later.add(committed(8, 5, 10), at(20)).is_none());
        assert!(later.add(committed(7, 2, 10), at(49)).is_none());
        assert_eq!(later.idle_timeout(at(49)), Some(Duration::from_millis(1)));
        assert_eq!(indexes(later.take_due(at(49))), None);
        assert_eq!(indexes(later.take_due(at(50))), Some((7, vec![1, 2])));
        assert_eq!(indexes(later.take_due(at(50))), None);
        assert_eq!(indexes(later.take_due(at(70))), Some((8, vec![5])));
        assert_eq!(later.idle_timeout(at(70)), None);
    }

    #[test]
    fn what_is_taken_early_makes_nothing_behind_it_due() {
        let mut later = DeferredEntries::default();
        assert!(later.add(committed(7, 1, 10), at(0)).is_none());
        assert_eq!(indexes(Some(later.join(committed(7, 2, 10)))), Some((7, vec![1, 2])));
        assert!(later.add(committed(7, 3, 10), at(5)).is_none());
        assert_eq!(indexes(later.take_due(at(50))), None);
        assert_eq!(indexes(later.take_due(at(55))), Some((7, vec![3])));
    }

    #[test]
    fn many_bytes_do_not_wait() {
        let mut later = DeferredEntries::default();
        assert!(later.add(committed(7, 1, BYTES_MAX - 1), at(0)).is_none());
        assert_eq!(indexes(later.add(committed(7, 2, 1), at(1))), Some((7, vec![1, 2])));
        assert_eq!(indexes(later.take_any()), None);
    }
}
