//! Regions that were merged into others, according to a replica that has applied the merge. If newer regions have all keys of a region,
//! that proves nothing: it may have absorbed a neighbour, and split off what it had before (rule K1).
//!
//! Stores do not report merges by themselves. They are asked when it matters: a peer knows no leader, and no leader has reported its
//! region.

use std::collections::{BTreeMap, VecDeque};

use braid_proto::id::RegionId;

/// Ended regions that are remembered. Stores are asked about older ones again when that matters.
const REMEMBERED_MAX: usize = 100_000;
/// Regions that stores are asked about at a time.
const DOUBTED_MAX: usize = 1_000;
/// After so many milliseconds stores are no longer asked about a region, unless one of its peers is reported again.
const DOUBTED_MS: u64 = 30_000;

/// Regions that have ended, and regions that stores are asked about.
#[derive(Debug, Default)]
pub(super) struct KnownMerges {
    into: BTreeMap<RegionId, RegionId>,
    order: VecDeque<RegionId>,
    /// Regions that stores are asked about, and when one of their peers was last reported.
    suspected: BTreeMap<RegionId, u64>,
}

impl KnownMerges {
    /// The region that has absorbed this one.
    pub(super) fn target(&self, id: RegionId) -> Option<RegionId> {
        self.into.get(&id).copied()
    }

    /// Records a merge. Returns whether it was news.
    pub(super) fn insert(&mut self, id: RegionId, into: RegionId) -> bool {
        self.suspected.remove(&id);
        if self.into.insert(id, into).is_some() {
            return false;
        }
        self.order.push_back(id);
        while self.order.len() > REMEMBERED_MAX {
            self.order.pop_front().map(|oldest| self.into.remove(&oldest));
        }
        true
    }

    /// Starts asking stores about a region.
    pub(super) fn suspect(&mut self, id: RegionId, now_ms: u64) {
        if self.suspected.len() < DOUBTED_MAX || self.suspected.contains_key(&id) {
            self.suspected.insert(id, now_ms);
        }
    }

    /// Regions that stores are asked about now.
    pub(super) fn suspected(&mut self, now_ms: u64) -> Vec<RegionId> {
        self.suspected.retain(|_, since_ms| now_ms.saturating_sub(*since_ms) <= DOUBTED_MS);
        self.suspected.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_are_asked_until_one_answers_or_nobody_wants_to_know() {
        let mut ended = KnownMerges::default();
        ended.suspect(RegionId(7), 0);
        ended.suspect(RegionId(8), 9);
        assert_eq!(ended.suspected(DOUBTED_MS), [RegionId(7), RegionId(8)]);
        assert!(ended.insert(RegionId(8), RegionId(1)) && !ended.insert(RegionId(8), RegionId(1)));
        assert_eq!(ended.target(RegionId(8)), Some(RegionId(1)));
        assert_eq!(ended.suspected(DOUBTED_MS), [RegionId(7)]);
        assert_eq!(ended.suspected(DOUBTED_MS + 1), []);
    }

    #[test]
    fn what_is_remembered_and_asked_is_bounded() {
        let mut ended = KnownMerges::default();
        for id in 0..REMEMBERED_MAX as u64 + 5 {
            ended.insert(RegionId(id), RegionId(u64::MAX));
            ended.suspect(RegionId(1_000_000 + id), 0);
        }
        assert_eq!((ended.into.len(), ended.suspected(0).len()), (REMEMBERED_MAX, DOUBTED_MAX));
        assert_eq!((ended.target(RegionId(4)), ended.target(RegionId(5))), (None, Some(RegionId(u64::MAX))));
    }
}
