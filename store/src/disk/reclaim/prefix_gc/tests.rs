//! That a tenant gets its space back, however small its share of the store, and what that costs.

use std::sync::Arc;

use braid_proto::key::user_key;
use braid_scripts::rng::TestRng;
use braid_store_core::record::put_varint;

use super::*;
use crate::disk::reclaim::tests::open;
use crate::disk::reclaim::{ReclaimDemand, Reclaimer};
use crate::engine::{CompactionBoundary, StoredKey};

const VALUE_BYTES: usize = 16 << 10;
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
        self.reclaimer.prefixes.set(vec![FullPrefix { prefix: TENANT.into(), is_blocked }]);
    }

    /// Lets time pass, and does all that is due. Returns the number of rewrites.
    fn work_after(&mut self, seconds: u64) -> usize {
        self.now += Duration::from_secs(seconds);
        let need = ReclaimDemand { newest: 1_000, ..ReclaimDemand::default() };
        let mut step = || {
            self.reclaimer.find_work(need, None, self.now).expect("readable");
            (!self.reclaimer.is_idle()).then(|| self.reclaimer.step(need.pressure).expect("rewritten"))
        };
        std::iter::from_fn(&mut step).count()
    }

    /// The size of a prefix in files, rounded to values.
    fn values(&self, prefix: &str) -> usize {
        let bytes: u64 = PrefixState::new(prefix.as_bytes()).sizes(&self.db).iter().sum();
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
    assert!(["/a/", "/c/"].iter().all(|prefix| store.values(prefix) >= 200));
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
fn a_prefix_that_stays_blocked_is_rewritten_ever_less_often() {
    let mut store = SharedStore::open();
    store.set_state(true);
    let rewrites: usize = (0..7 * 24 * 60).map(|_| store.work_after(60)).sum();
    assert!((10..25).contains(&rewrites), "{rewrites} in a week");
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
