//! What followers are promised, and for which regions that can increase without looking at them. Pure.
//!
//! Every followed region is dirty, or quiescent, or was marked dirty since the last flush began:
//!
//! - *Dirty*: flushes look at it, and promise what they find.
//! - *Quiescent*: when a flush looked at it, nothing was in flight and its leader was confirmed. It is marked dirty before it requests a
//!   number, so until then, all numbers that it may still get are above what was heard. And a round that its supporters respond to
//!   confirms it again ([`super::frontier_rounds`]). So without another check, it is promised everything that was heard before that round.
//!
//! The promise to quiescent regions only increases in [`PromisedFrontiers::begin`], where the set of quiescent regions is updated first. A
//! region that is in neither state is promised nothing.

use braid_store_core::frontier::Frontier;
use rustc_hash::{FxHashMap, FxHashSet};

/// The frontiers that the followed regions of a store are promised, and which of those regions are quiescent. `R` identifies a region.
pub struct PromisedFrontiers<R> {
    dirty: FxHashMap<R, DirtyRegion>,
    quiescent: FxHashSet<R>,
    /// What every quiescent region is promised. Inclusive.
    promised: i64,
    /// Counts flushes over all feeds.
    turn: u64,
}

/// A region that flushes look at.
struct DirtyRegion {
    /// The newest frontier that the region was promised. What was held back then still counts if the region cannot be looked at.
    promised: Frontier,
    /// The newest flush over all feeds that had begun when it was marked or looked at.
    since: u64,
}

impl<R> Default for PromisedFrontiers<R> {
    fn default() -> Self {
        Self { dirty: FxHashMap::default(), quiescent: FxHashSet::default(), promised: 0, turn: 0 }
    }
}

impl<R: Copy + Eq + std::hash::Hash> PromisedFrontiers<R> {
    /// A flush begins. `confirmed_revision` was heard first, then its round was confirmed, and then the marked regions were taken: a region
    /// that is marked later also requests its numbers later. `lost_supporters`: that round says nothing about the quiescent regions.
    /// `whole`: the flush covers all feeds.
    pub fn begin(&mut self, confirmed_revision: i64, lost_supporters: bool, newly_dirty: &[R], whole: bool) {
        if lost_supporters {
            for id in std::mem::take(&mut self.quiescent) {
                self.dirty.insert(id, DirtyRegion { promised: Frontier::new(self.promised), since: self.turn });
            }
        }
        self.mark_dirty(newly_dirty);
        self.promised = self.promised.max(confirmed_revision);
        self.turn += u64::from(whole);
    }

    /// Regions were marked dirty.
    pub fn mark_dirty(&mut self, ids: &[R]) {
        for id in ids {
            let promised = if self.quiescent.remove(id) { self.promised } else { 0 };
            let promised = || DirtyRegion { promised: Frontier::new(promised), since: self.turn };
            self.dirty.entry(*id).or_insert_with(promised).since = self.turn;
        }
    }

    /// What every quiescent region is promised.
    pub fn promised_to_quiescent(&self) -> i64 {
        self.promised
    }

    /// How many regions flushes have to look at.
    pub fn dirty_count(&self) -> usize {
        self.dirty.len()
    }

    /// The regions that flushes have to look at.
    pub fn dirty(&self) -> impl Iterator<Item = R> {
        self.dirty.keys().copied()
    }

    /// Whether flushes have to look at a region.
    pub fn is_dirty(&self, id: R) -> bool {
        self.dirty.contains_key(&id)
    }

    /// Whether a region is in neither state. It is promised nothing, and must be marked dirty.
    pub fn is_unknown(&self, id: R) -> bool {
        !self.dirty.contains_key(&id) && !self.quiescent.contains(&id)
    }

    /// What a dirty region was already promised.
    pub fn promised_to_dirty(&self, id: R) -> Frontier {
        self.dirty.get(&id).map(|dirty| dirty.promised.clone()).unwrap_or_default()
    }

    /// Records that this flush has looked at a region and promised it `frontier`, which is no lower than before. `quiescent`: the region
    /// was not marked dirty since, and has nothing in flight.
    pub fn on_checked(&mut self, id: R, frontier: Frontier, quiescent: bool) {
        if quiescent {
            self.dirty.remove(&id);
            self.quiescent.insert(id);
        } else if let Some(dirty) = self.dirty.get_mut(&id) {
            (dirty.promised, dirty.since) = (frontier, self.turn);
        }
    }

    /// A flush over all feeds has ended. Forgets the dirty regions that it did not reach: nobody follows them, and a new follow marks
    /// its region dirty.
    pub fn forget_unfollowed(&mut self) {
        let turn = self.turn;
        self.dirty.retain(|_, dirty| dirty.since + 1 >= turn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes region `id` quiescent.
    fn rest(promises: &mut PromisedFrontiers<u8>, id: u8, max_seen_revision: i64) {
        promises.begin(max_seen_revision, false, &[id], true);
        assert!(promises.is_dirty(id));
        promises.on_checked(id, Frontier::new(max_seen_revision), true);
        assert!(!promises.is_dirty(id) && !promises.is_unknown(id));
    }

    #[test]
    fn flush_takes_in_dirty_regions_before_its_promise_rises() {
        let mut promises = PromisedFrontiers::default();
        rest(&mut promises, 7, 10);
        // The region has number 11 and has not applied it yet; 12 was heard.
        promises.begin(12, false, &[7], false);
        assert_eq!((promises.is_dirty(7), promises.promised_to_dirty(7).revision), (true, 10));
    }

    #[test]
    fn region_marked_dirty_during_a_flush_keeps_its_promise() {
        let mut promises = PromisedFrontiers::default();
        rest(&mut promises, 7, 10);
        promises.begin(12, false, &[], false);
        promises.mark_dirty(&[7]);
        assert_eq!((promises.is_dirty(7), promises.promised_to_dirty(7).revision), (true, 12));
    }

    #[test]
    fn lost_supporters_wake_all_regions_and_promise_nothing_more() {
        let mut promises = PromisedFrontiers::default();
        rest(&mut promises, 7, 10);
        promises.begin(12, true, &[], false);
        assert_eq!((promises.is_dirty(7), promises.promised_to_dirty(7).revision), (true, 10));
    }

    #[test]
    fn a_region_that_nobody_follows_is_let_go_and_promised_nothing() {
        let mut promises = PromisedFrontiers::<u8>::default();
        promises.begin(10, false, &[7], true);
        promises.forget_unfollowed();
        assert!(promises.is_dirty(7));
        for _ in 0..2 {
            promises.begin(11, false, &[], true);
            promises.forget_unfollowed();
        }
        assert!(promises.is_unknown(7));
        assert_eq!(promises.promised_to_dirty(7).revision, 0);
    }
}
