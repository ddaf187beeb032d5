//! The vitals of all stores, at placement's leader: the newest report of each in full, and its figures for an hour. That is 23 KB for a
//! store.

use std::collections::{BTreeMap, VecDeque};

use braid_proto::pb::{StoreFigures, StoreVitals};

use crate::STEPS;

/// The most thread names in a report, and the most round trips.
pub const LISTED_MAX: usize = 16;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Stores(BTreeMap<u64, History>);

#[derive(Debug)]
pub(crate) struct History {
    pub newest: StoreVitals,
    /// The oldest first.
    pub steps: VecDeque<StoreFigures>,
}

impl Stores {
    /// Adds the step at `unix_ms`, or replaces it. Steps may come in any order.
    pub fn add(&mut self, unix_ms: u64, vitals: StoreVitals) {
        let figures = StoreFigures { unix_ms, ..vitals.figures.unwrap_or_default() };
        let empty = || History { newest: StoreVitals::default(), steps: VecDeque::with_capacity(STEPS as usize + 1) };
        let History { newest, steps } = self.0.entry(vitals.store_id).or_insert_with(empty);
        if steps.back().is_none_or(|last| last.unix_ms <= unix_ms) {
            *newest = StoreVitals { figures: Some(figures), ..vitals };
        }
        match steps.binary_search_by_key(&unix_ms, |step| step.unix_ms) {
            Ok(at) => steps[at] = figures,
            Err(at) => steps.insert(at, figures),
        }
        if steps.len() > STEPS as usize {
            steps.pop_front();
        }
    }

    /// Drops older steps, and the stores that have no others.
    pub fn forget_before(&mut self, unix_ms: u64) {
        self.0.retain(|_, history| {
            let old = history.steps.partition_point(|step| step.unix_ms < unix_ms);
            history.steps.drain(..old);
            !history.steps.is_empty()
        });
    }

    /// The last report of a store, however old.
    pub fn newest(&self, store_id: u64) -> Option<&StoreVitals> {
        self.0.get(&store_id).map(|history| &history.newest)
    }

    /// The steps that a store has reported, the oldest first.
    pub fn hour(&self, store_id: u64) -> Vec<StoreFigures> {
        self.0.get(&store_id).map(|history| history.steps.iter().copied().collect()).unwrap_or_default()
    }

    pub(crate) fn histories(&self) -> impl Iterator<Item = &History> {
        self.0.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_hour_is_kept_whatever_the_order_of_reports() {
        let mut stores = Stores::default();
        for step in (200..500).chain((0..300).rev()) {
            stores.add(step, StoreVitals { store_id: 1, memory_bytes_limit: step, ..StoreVitals::default() });
        }
        assert!(stores.hour(1).iter().map(|step| step.unix_ms).eq(500 - STEPS..500));
        assert_eq!(stores.newest(1).unwrap().memory_bytes_limit, 499);
        stores.forget_before(499);
        assert_eq!(stores.hour(1).len(), 1);
        stores.forget_before(500);
        assert_eq!(stores.newest(1), None);
    }
}
