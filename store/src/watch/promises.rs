//! What followers are promised, and for which regions that can increase without looking at them. Pure.
//!
//! Every followed region is restless, or calm, or has stirred since the last flush began:
//!
//! - *Restless*: flushes look at it, and promise what they find.
//! - *Calm*: when a flush looked at it, nothing was in flight and its lease held. It stirs before it requests a number, so until it stirs,
//!   all numbers that it may still get are above what was heard. And while the support that its lease rests on is uninterrupted, nobody
//!   else leads it. So without another check, it is promised everything that was heard before both were checked.
//!
//! The promise to calm regions only increases in [`Promises::begin`], where the set of calm regions is updated first. A region that is in
//! neither state is promised nothing.

use braid_store_core::frontier::Frontier;
use rustc_hash::{FxHashMap, FxHashSet};

/// See the module's documentation. `R` identifies a region, `S` uninterrupted support.
pub struct Promises<R, S> {
    restless: FxHashMap<R, Restless>,
    calm: FxHashSet<R>,
    /// What the leases of calm regions rest on; `None` if no region can be calm.
    support: Option<S>,
    /// What every calm region is promised. Inclusive.
    promised: i64,
    /// Counts flushes over all feeds.
    turn: u64,
}

/// A region that flushes look at.
struct Restless {
    /// The newest frontier that it was promised. What was held back then still counts if the region cannot be looked at.
    promised: Frontier,
    /// The newest flush over all feeds that had begun when it stirred or was looked at.
    since: u64,
}

impl<R, S> Default for Promises<R, S> {
    fn default() -> Self {
        Self { restless: FxHashMap::default(), calm: FxHashSet::default(), support: None, promised: 0, turn: 0 }
    }
}

impl<R: Copy + Eq + std::hash::Hash, S: PartialEq> Promises<R, S> {
    /// A flush begins. `heard` was sampled first, then `support`, and then the regions that have stirred were taken: whatever stirs later
    /// also requests its numbers later. `whole`: the flush covers all feeds.
    pub fn begin(&mut self, heard: i64, support: Option<S>, stirred: &[R], whole: bool) {
        if support.is_none() || support != self.support {
            for id in std::mem::take(&mut self.calm) {
                self.restless.insert(id, Restless { promised: Frontier::new(self.promised), since: self.turn });
            }
        }
        self.support = support;
        self.stirred(stirred);
        self.promised = self.promised.max(heard);
        self.turn += u64::from(whole);
    }

    /// Regions have stirred.
    pub fn stirred(&mut self, ids: &[R]) {
        for id in ids {
            let promised = if self.calm.remove(id) { self.promised } else { 0 };
            let promised = || Restless { promised: Frontier::new(promised), since: self.turn };
            self.restless.entry(*id).or_insert_with(promised).since = self.turn;
        }
    }

    /// Whether flushes can skip a region that they have found calm.
    pub fn may_rest(&self) -> bool {
        self.support.is_some()
    }

    /// How many regions flushes have to look at.
    pub fn restless_count(&self) -> usize {
        self.restless.len()
    }

    /// The regions that flushes have to look at.
    pub fn restless(&self) -> impl Iterator<Item = R> {
        self.restless.keys().copied()
    }

    /// Whether flushes have to look at a region.
    pub fn is_restless(&self, id: R) -> bool {
        self.restless.contains_key(&id)
    }

    /// Whether a region is in neither state. It is promised nothing, and must stir.
    pub fn is_unknown(&self, id: R) -> bool {
        !self.restless.contains_key(&id) && !self.calm.contains(&id)
    }

    /// What a restless region was already promised.
    pub fn of_restless(&self, id: R) -> Frontier {
        self.restless.get(&id).map(|restless| restless.promised.clone()).unwrap_or_default()
    }

    /// This flush has looked at a region and promised it `frontier`, which is no lower than before. `calm`: it has not stirred since, and
    /// nothing is in flight.
    pub fn on_checked(&mut self, id: R, frontier: Frontier, calm: bool) {
        if calm && self.may_rest() {
            self.restless.remove(&id);
            self.calm.insert(id);
        } else if let Some(restless) = self.restless.get_mut(&id) {
            (restless.promised, restless.since) = (frontier, self.turn);
        }
    }

    /// A flush over all feeds has ended. Forgets the restless regions that it did not reach: nobody follows them, and a new follow stirs
    /// its region.
    pub fn forget_unfollowed(&mut self) {
        let turn = self.turn;
        self.restless.retain(|_, restless| restless.since + 1 >= turn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes region `id` calm.
    fn rest(promises: &mut Promises<u8, u8>, id: u8, heard: i64) {
        promises.begin(heard, Some(1), &[id], true);
        assert!(promises.is_restless(id));
        promises.on_checked(id, Frontier::new(heard), true);
        assert!(!promises.is_restless(id) && !promises.is_unknown(id));
    }

    #[test]
    fn a_flush_takes_in_what_has_stirred_before_its_promise_rises() {
        let mut promises = Promises::default();
        rest(&mut promises, 7, 10);
        // The region has number 11 and has not applied it yet; 12 was heard.
        promises.begin(12, Some(1), &[7], false);
        assert_eq!((promises.is_restless(7), promises.of_restless(7).revision), (true, 10));
    }

    #[test]
    fn who_stirs_after_the_flush_began_keeps_its_promise() {
        let mut promises = Promises::default();
        rest(&mut promises, 7, 10);
        promises.begin(12, Some(1), &[], false);
        promises.stirred(&[7]);
        assert_eq!((promises.is_restless(7), promises.of_restless(7).revision), (true, 12));
    }

    #[test]
    fn a_gap_in_the_support_wakes_everybody_and_promises_nothing_more() {
        for support in [None, Some(2)] {
            let mut promises = Promises::default();
            rest(&mut promises, 7, 10);
            promises.begin(12, support, &[], false);
            assert_eq!((promises.is_restless(7), promises.of_restless(7).revision), (true, 10));
        }
        let mut promises = Promises::<u8, u8>::default();
        promises.begin(12, None, &[7], false);
        promises.on_checked(7, Frontier::new(12), true);
        assert!(promises.is_restless(7), "no region is calm without support");
    }

    #[test]
    fn a_region_that_nobody_follows_is_let_go_and_promised_nothing() {
        let mut promises = Promises::<u8, u8>::default();
        promises.begin(10, Some(1), &[7], true);
        promises.forget_unfollowed();
        assert!(promises.is_restless(7));
        for _ in 0..2 {
            promises.begin(11, Some(1), &[], true);
            promises.forget_unfollowed();
        }
        assert!(promises.is_unknown(7));
        assert_eq!(promises.of_restless(7).revision, 0);
    }
}
