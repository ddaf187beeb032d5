//! That a tenant gets its space back, however small its share of the store, and what that costs.

use std::sync::Arc;

use braid_proto::key::user_key;
use braid_scripts::rng::TestRng;
use braid_store_core::record::put_varint;

use super::*;
use crate::disk::reclaim::tests::open;
use crate::disk::reclaim::{ReclaimDemand, Reclaimer};
use crate::engine::{CompactionBoundary, StoredKey};

/// Each value fills a block, because the size of a prefix is measured in whole blocks.
const VALUE_BYTES: usize = braid_rows::BLOCK_BYTES;
const TENANT: &str = "/b/";

/// A store in which `/b/` has a fortieth of the data, between two neighbours whose history is not compacted.
struct SharedStore {
    db: Arc<DB>,
    boundary: Arc<CompactionBoundary>,
    reclaimer: Reclaimer,
    now: Instant,
    _dir: tempfile::TempDir,
}

impl SharedStore {
    fn open() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let (db, boundary) = open(&dir);
        let reclaimer = Reclaimer::new(Arc::clone(&db), Arc::clone(&boundary));
        let store = Self { db, boundary, reclaimer, now: Instant::now(), _dir: dir };
        let (latest, mut rng) = (store.db.cf_handle(LATEST).unwrap(), TestRng::new(1));
        for (prefix, keys) in [("/a/", 100), (TENANT, 10), ("/c/", 100)] {
            for key in 0..keys {
                store.db.put_cf(latest, user_key(format!("{prefix}{key}").as_bytes()), rng.bytes(VALUE_BYTES)).unwrap();
                if prefix != TENANT {
                    store.supersede(&format!("{prefix}{key}"), 1_000);
                }
            }
        }
        // Otherwise the index entry of the tenant's last block lies after its prefix, and that block is not counted.
        store.db.put_cf(latest, user_key(b"/b/~"), "").unwrap();
        store.supersede("/b/~", 1_000);
        for family in [LATEST, HISTORY] {
            store.db.compact_range_cf(store.db.cf_handle(family).unwrap(), None::<&[u8]>, None::<&[u8]>);
        }
        store
    }

    /// Copies a key's value to the history.
    fn supersede(&self, key: &str, revision: u64) {
        let key = user_key(key.as_bytes());
        let mut row = Vec::new();
        put_varint(&mut row, revision);
        row.extend_from_slice(&[0, 0, 1, 0, 1]);
        row.extend(self.db.get_cf(self.db.cf_handle(LATEST).unwrap(), &key).unwrap().expect("a live key"));
        let row_key = StoredKey::History { key, revision: 1, sub: 0 }.encode();
        self.db.put_cf(self.db.cf_handle(HISTORY).unwrap(), row_key, row).unwrap();
    }

    fn delete(&self, keys: std::ops::Range<u32>, revision: u64) {
        for key in keys.map(|key| format!("{TENANT}{key}")) {
            self.supersede(&key, revision);
            self.db.delete_cf(self.db.cf_handle(LATEST).unwrap(), user_key(key.as_bytes())).unwrap();
        }
    }

    fn set_state(&mut self, is_blocked: bool) {
        let at_limit_since = is_blocked.then_some(self.now);
        self.reclaimer.prefixes.set(vec![FullPrefix { prefix: TENANT.into(), at_limit_since, is_blocked }]);
    }

    /// Returns when the prefix has reached its limit. It is not blocked.
    fn reach_limit(&mut self) -> Instant {
        let full = FullPrefix { prefix: TENANT.into(), at_limit_since: Some(self.now), is_blocked: false };
        self.reclaimer.prefixes.set(vec![full]);
        self.now
    }

    fn reclaimed_since(&self) -> Option<Instant> {
        self.reclaimer.prefixes.progress().reclaimed.into_values().next()
    }

    /// Makes the next rewrite, which takes a second. Returns whether there was one.
    fn step(&mut self) -> bool {
        let need = ReclaimDemand { newest: 1_000, ..ReclaimDemand::default() };
        self.reclaimer.find_work(need, None, self.now).expect("readable");
        if self.reclaimer.is_idle() {
            return false;
        }
        self.reclaimer.step(need).expect("rewritten");
        self.now += Duration::from_secs(1);
        true
    }

    /// Lets time pass, and does all that is due. Returns the number of rewrites.
    fn work_after(&mut self, seconds: u64) -> usize {
        self.now += Duration::from_secs(seconds);
        std::iter::from_fn(|| self.step().then_some(())).count()
    }

    /// The size of a prefix in files, rounded to values.
    fn values(&self, prefix: &str) -> usize {
        let mut state = PrefixState::new(prefix.as_bytes());
        state.measure(&self.db);
        let bytes = state.bytes();
        (bytes as usize + VALUE_BYTES / 2) / VALUE_BYTES
    }
}

#[test]
fn a_small_blocked_prefix_gets_its_space_back_after_a_delete_and_a_compaction() {
    let mut store = SharedStore::open();
    store.delete(0..8, 5);
    store.boundary.raise(5).unwrap();
    assert_eq!(store.work_after(3_600), 0, "without a quota it is too little");
    assert_eq!(store.values(TENANT), 10);

    store.set_state(true);
    assert_eq!(store.work_after(0), 2, "history and live records");
    assert_eq!(store.values(TENANT), 2);

    store.delete(8..10, 6);
    assert_eq!(store.work_after(1), 0);
    store.boundary.raise(6).unwrap();
    store.work_after(0);
    assert_eq!(store.values(TENANT), 0, "a new floor does not wait for the pause");
    assert!(["/a/", "/c/"].iter().all(|prefix| store.values(prefix) >= 198), "all but the last block of each family");
}

#[test]
fn a_delete_that_is_applied_after_its_compaction_is_reclaimed_too() {
    let mut store = SharedStore::open();
    store.set_state(true);
    store.boundary.raise(5).unwrap();
    store.work_after(0);
    store.delete(0..10, 5);
    store.work_after(RETRY.pause().as_secs());
    assert_eq!(store.values(TENANT), 0);
}

#[test]
fn a_prefix_that_is_blocked_by_live_keys_is_rewritten_once_and_needs_no_history() {
    let mut store = SharedStore::open();
    store.set_state(true);
    assert_eq!((0..7 * 24 * 60).map(|_| store.work_after(60)).sum::<usize>(), 1, "in a week");
}

#[test]
fn holds_end_only_for_a_blocked_prefix_whose_history_they_keep() {
    let mut store = SharedStore::open();
    store.delete(0..5, 5);
    let needed_floor = |store: &mut SharedStore, boundary| {
        store.boundary.raise_value(boundary);
        store.reclaimer.prefixes.reachable = ReachableFloor { held: 0, unheld: boundary };
        store.work_after(0);
        store.reclaimer.prefixes.needed_floor()
    };
    store.set_state(true);
    assert_eq!(needed_floor(&mut store, 4), 0, "its history is not compacted");
    store.set_state(false);
    assert_eq!(needed_floor(&mut store, 5), 0, "it is only nearly full");
    store.reach_limit();
    assert_eq!(needed_floor(&mut store, 5), 0, "it is not blocked");
    store.set_state(true);
    assert_eq!(needed_floor(&mut store, 5), 5);
    let ended = EndedHolds { prefix: TENANT.into(), floor_before: 0, floor: 5 };
    assert_eq!(store.reclaimer.prefixes.progress().ended_holds, Some(ended));
    store.boundary.raise_floor(5).unwrap();
    store.work_after(0);
    assert_eq!(store.values(TENANT), 5);
}

#[test]
fn a_prefix_at_its_limit_is_reclaimed_once_and_after_the_grace_of_what_was_compacted() {
    let mut store = SharedStore::open();
    store.delete(0..8, 5);
    store.boundary.raise_value(5);
    store.reclaimer.prefixes.reachable = ReachableFloor { held: 5, unheld: 5 };
    let since = store.reach_limit();
    assert_eq!((store.work_after(10), store.reclaimed_since()), (0, None));

    store.boundary.raise_value(6);
    store.reclaimer.prefixes.reachable = ReachableFloor { held: 6, unheld: 6 };
    store.boundary.raise_floor(5).unwrap();
    assert!(store.step() && store.reclaimed_since().is_none(), "a later compaction is not awaited");
    store.work_after(0);
    assert_eq!((store.values(TENANT), store.reclaimed_since()), (2, Some(since)));
    assert_eq!(store.work_after(3_600), 0);

    let since = store.reach_limit();
    store.boundary.raise_floor(6).unwrap();
    assert_eq!(store.reclaimed_since(), None, "it has been below its limit meanwhile");
    store.work_after(0);
    assert_eq!(store.reclaimed_since(), Some(since));
}

#[test]
fn a_new_floor_restarts_a_round_once() {
    let mut store = SharedStore::open();
    store.delete(0..2, 5);
    store.delete(2..4, 900);
    store.set_state(true);
    assert!(store.step(), "the history is not compacted yet");
    store.boundary.raise(5).unwrap();
    assert!(store.step());
    assert_eq!(store.values(TENANT), 12, "the history again, without two values");
    store.boundary.raise(6).unwrap();
    assert!(store.step());
    assert_eq!(store.values(TENANT), 8, "the live records");
}

#[test]
fn a_nearly_full_prefix_is_rewritten_only_for_much_history() {
    let mut store = SharedStore::open();
    store.set_state(false);
    store.delete(0..1, 5);
    store.boundary.raise(5).unwrap();
    assert_eq!(store.work_after(3_600), 0);
    store.delete(1..5, 6);
    assert_eq!(store.work_after(3_600), 0, "nothing new is compacted");
    store.boundary.raise(6).unwrap();
    assert_eq!((store.work_after(0), store.values(TENANT)), (2, 5));
}

#[test]
fn a_nearly_full_prefix_rests_if_its_history_is_not_compacted() {
    let mut store = SharedStore::open();
    store.set_state(false);
    store.delete(0..5, 9);
    let rewrites = [(5, 0), (6, 60), (7, 60), (8, 2 * u64::from(REST))].map(|(floor, seconds)| {
        store.boundary.raise(floor).unwrap();
        store.work_after(seconds)
    });
    assert_eq!(rewrites, [2, 2, 0, 2], "only the first round frees something");

    store.boundary.raise(9).unwrap();
    assert_eq!(store.work_after(0), 0);
    store.work_after(2 * u64::from(REST));
    assert_eq!(store.values(TENANT), 5, "a floor that rises during a rest gets its round afterwards");
}

#[test]
fn a_futile_first_round_does_not_delay_the_round_for_the_next_compaction() {
    let mut store = SharedStore::open();
    (0..10).for_each(|key| store.supersede(&format!("{TENANT}{key}"), 9));
    store.set_state(false);
    store.boundary.raise(5).unwrap();
    assert_eq!((store.work_after(0), store.values(TENANT)), (2, 20), "its history is not compacted");
    store.boundary.raise(9).unwrap();
    assert_eq!((store.work_after(0), store.values(TENANT)), (2, 10));
}

#[test]
fn the_wait_for_the_turn_of_the_store_does_not_lengthen_a_rest() {
    let mut store = SharedStore::open();
    store.set_state(false);
    store.delete(0..5, 9);
    store.boundary.raise(5).unwrap();
    store.work_after(0);
    store.boundary.raise(6).unwrap();
    store.reclaimer.prefixes.find_work(&store.db, &store.boundary, store.now).expect("readable");
    assert_eq!(store.work_after(12), 2, "this round frees nothing");

    store.boundary.raise(9).unwrap();
    assert_eq!(store.work_after(0), 0);
    store.work_after(2 * u64::from(REST));
    assert_eq!(store.values(TENANT), 5);
}

#[test]
fn a_floor_that_rises_during_the_round_of_a_blocked_prefix_without_history_gets_its_round() {
    let mut store = SharedStore::open();
    store.set_state(true);
    store.reclaimer.prefixes.find_work(&store.db, &store.boundary, store.now).expect("readable");
    store.boundary.raise(5).unwrap();
    assert_eq!(store.work_after(0), 2, "its live records, in two rounds");
    assert_eq!(store.work_after(3_600), 0);
}
