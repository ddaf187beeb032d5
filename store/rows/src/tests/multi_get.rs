//! Lookups of many keys at once.

use std::collections::HashSet;
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::*;

/// A database whose files have these rows, and whose caches have none.
fn cold(dir: &TempDir, keys: u32, row_bytes: usize) -> (DB, Vec<[u8; 4]>) {
    let (db, keys): (_, Vec<_>) = (on_disk(dir), (0..keys).map(u32::to_be_bytes).collect());
    let family = db.cf_handle("one").unwrap();
    keys.iter().for_each(|key| db.put_cf(family, key, vec![7; row_bytes]).unwrap());
    db.flush_cf(family).unwrap();
    (db, keys)
}

fn cached(db: &DB, keys: &[[u8; 4]]) -> usize {
    keys.iter().filter(|key| from_caches(|| db.get_cf(db.cf_handle("one").unwrap(), key)).is_some()).count()
}

#[test]
fn many_lookups_find_what_single_ones_do() {
    let dir = tempfile::tempdir().unwrap();
    let db = on_disk(&dir).with_buffer(BufferOptions { bytes: 1 << 20, row_cache: Some(("one", 4 << 10)) });
    let (family, mut random) = (db.cf_handle("one").unwrap(), TestRng(5));
    for round in 0..60_u8 {
        for _ in 0..20 {
            let (key, bytes) = ([random.below(200) as u8], if random.below(30) == 0 { 5_000 } else { 9 });
            match random.below(3) {
                0 => db.delete_cf(family, key).unwrap(),
                _ => db.put_cf(family, key, vec![round; bytes]).unwrap(),
            }
        }
        match random.below(8) {
            0 => db.flush_cf(family).unwrap(),
            1 => db.spill().unwrap(),
            2 => {
                let mut batch = WriteBatch::new();
                batch.delete_range_cf(family, [round], [round + 9]);
                db.write(batch).unwrap();
            }
            _ => {}
        }
        // In any order, and some of them twice.
        let keys: Vec<_> = (0..random.below(150)).map(|_| [random.below(250) as u8]).collect();
        let many: Vec<_> = db.get_many_cf(family, &keys).map(|row| row.unwrap().map(|row| row.to_vec())).collect();
        assert_eq!(many, keys.iter().map(|key| db.get_cf(family, key).unwrap()).collect::<Vec<_>>());
        // A snapshot uses no rows that were read ahead, or kept.
        assert_eq!(many, keys.iter().map(|key| db.snapshot().get_cf(family, key).unwrap()).collect::<Vec<_>>());
        db.warm_cf(family, &keys, 2);
    }
}

#[test]
fn what_was_read_ahead_is_not_looked_up_again() {
    let dir = tempfile::tempdir().unwrap();
    let (db, keys) = cold(&dir, 3, 9);
    let db = db.with_buffer(BufferOptions { bytes: 1 << 20, row_cache: Some(("one", 0)) });
    let family = db.cf_handle("one").unwrap();
    let (present, absent) = (keys[1], [9; 4]);
    db.warm_cf(family, &[absent, present], 1);
    // Behind the buffer's back, so that a lookup would show.
    let (files, handle) = db.on_disk(family).unwrap();
    [present, absent].iter().for_each(|key| files.put_cf(handle, key, [1]).unwrap());
    assert_eq!([present, absent].map(|key| db.get_cf(family, key).unwrap()), [Some(vec![7; 9]), None]);
    assert!(!db.get_pinned_cf(family, present).unwrap().unwrap().is_from_buffer(), "other replicas lack it");
}

#[test]
fn large_rows_are_read_only_when_they_are_taken() {
    let dir = tempfile::tempdir().unwrap();
    let (db, keys) = cold(&dir, 40, 9_000);
    assert_eq!(db.get_many_cf(db.cf_handle("one").unwrap(), &keys).take(7).count(), 7);
    assert_eq!(cached(&db, &keys), 7);
}

#[test]
fn warming_stops_before_it_overfills_the_cache_and_says_where() {
    let dir = tempfile::tempdir().unwrap();
    let (db, keys) = cold(&dir, 200, 50_000);
    let done = db.warm_cf(db.cf_handle("one").unwrap(), &keys, 8);
    assert!((80..100).contains(&done), "{done}");
    assert_eq!([cached(&db, &keys[..done]), cached(&db, &keys[done..])], [done, 0]);
}

#[test]
fn warming_counts_a_whole_block_for_a_row_that_it_does_not_remember() {
    let dir = tempfile::tempdir().unwrap();
    let (db, keys) = cold(&dir, 200, 5_000);
    assert_eq!(db.warm_cf(db.cf_handle("one").unwrap(), &keys, 1), 1 + (4 << 20) / crate::BLOCK_BYTES);
}

#[test]
fn missing_rows_are_read_by_many_threads_at_once() {
    const THREADS: usize = 16;
    /// A key that other threads than its owner can read only once all of them try.
    struct BarrierKey<'a>([u8; 4], ThreadId, &'a (Mutex<HashSet<ThreadId>>, Condvar));
    impl AsRef<[u8]> for BarrierKey<'_> {
        fn as_ref(&self) -> &[u8] {
            let (Self(key, owner, (readers, came)), me) = (self, thread::current().id());
            if me != *owner {
                let mut readers = readers.lock();
                readers.insert(me);
                came.notify_all();
                let waited = came.wait_while_for(&mut readers, |all| all.len() < THREADS, Duration::from_secs(60));
                assert!(!waited.timed_out());
            }
            key
        }
    }
    let (dir, readers) = (tempfile::tempdir().unwrap(), Default::default());
    let (db, keys) = cold(&dir, 128, 6_000);
    // New keys before them make no difference.
    let all = [[0xff; 4], [0xfe; 4]].iter().chain(&keys);
    let all: Vec<_> = all.map(|key| BarrierKey(*key, thread::current().id(), &readers)).collect();
    assert_eq!(db.warm_cf(db.cf_handle("one").unwrap(), &all, THREADS), all.len());
    assert_eq!((readers.0.lock().len(), cached(&db, &keys)), (THREADS, keys.len()));
}
