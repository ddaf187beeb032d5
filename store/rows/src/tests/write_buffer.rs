//! A database with a write buffer shows the rows of one without, and the end of its process loses only the newest writes.

use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;

use super::*;

fn buffered(db: DB, bytes: usize, kept: usize) -> DB {
    db.with_buffer(BufferOptions { bytes, row_cache: Some(("one", kept)) }).with_stripes(3)
}

fn in_memory() -> DB {
    DB::open_memory(&memory::MemoryRowDisk::default(), "memory")
}

fn key(random: &mut TestRng) -> Vec<u8> {
    [short_key(random), short_key(random)].concat()
}

/// Does something to `db` that depends only on `seed`.
fn change(db: &DB, seed: u64) {
    let random = &mut TestRng(seed);
    let families = ["one", "two"].map(|name| db.cf_handle(name).unwrap());
    let mut batch = WriteBatch::in_stripe(random.below(3) as usize);
    for _ in 0..=random.below(4) {
        let (family, key, other) = (families[random.below(2) as usize], key(random), key(random));
        match random.below(400) {
            0 if key < other => batch.delete_range_cf(family, key, other),
            1 => batch.put_cf(family, key, vec![seed as u8; 300_000]),
            2 => db
                .ingest_sst(family, &db.build_sst(&Options::default(), |file| file.put(&key, &other)).unwrap())
                .unwrap(),
            3..8 => db.spill().unwrap(),
            8..160 => batch.delete_cf(family, key),
            _ => batch.put_cf(family, key, &seed.to_be_bytes()[random.below(9) as usize..]),
        }
    }
    db.write_opt(batch, &WriteOptions { sync: random.below(100) == 0 }).unwrap();
}

#[test]
fn gets_walks_and_old_snapshots_are_those_of_a_database_without_a_buffer() {
    let dir = tempfile::tempdir().unwrap();
    let memory = |name| DB::open_memory(&memory::MemoryRowDisk::default(), dir.path().join(name));
    let databases = [
        memory("a"),
        buffered(on_disk(&dir), 1 << 20, 1 << 20),
        buffered(memory("b"), 300, 2_000),
        buffered(memory("c"), 3_000, 2_000).with_stripes(1),
    ];
    let (mut random, mut snapshots) = (TestRng(5), VecDeque::new());
    for round in 0..4_000 {
        let seed = random.below(u64::MAX) | 1;
        databases.iter().for_each(|db| change(db, seed));
        snapshots.push_front(databases.each_ref().map(DB::snapshot));
        snapshots.truncate(20);
        let old = &snapshots[random.below(snapshots.len() as u64) as usize];
        let (name, from, bounds) = (["one", "two"][round % 2], key(&mut random), (key(&mut random), key(&mut random)));
        let found = [0, 1, 2, 3].map(|at| {
            let (db, old) = (&databases[at], &old[at]);
            let family = db.cf_handle(name).unwrap();
            let before: Vec<_> = old.iterator_cf(family, IteratorMode::From(&from)).collect();
            (db.get_cf(family, &from), old.get_cf(family, &from), before, walk(db, name, &bounds, &from))
        });
        assert!(found.iter().all(|other| *other == found[0]), "round {round}");
    }
}

#[test]
fn rows_that_are_created_and_deleted_never_return_after_a_spill() {
    for stripes in [1, 3] {
        let (db, mut random) = (buffered(in_memory(), 1 << 20, 0).with_stripes(stripes), TestRng(7));
        let (family, mut exists) = (db.cf_handle("two").unwrap(), [false; 4]);
        for round in 0..3_000 {
            let (at, mut batch) = (random.roll(4), WriteBatch::in_stripe(random.roll(3)));
            let stays = random.one_in(2);
            match (exists[at], stays) {
                (false, true) => batch.create_cf(family, [at as u8], ""),
                (true, true) => batch.put_cf(family, [at as u8], ""),
                (_, false) => batch.delete_cf(family, [at as u8]),
            }
            exists[at] = stays;
            db.write(batch).unwrap();
            if random.one_in(12) {
                db.spill().unwrap();
            }
            let found = [0_u8, 1, 2, 3].map(|key| db.get_cf(family, [key]).unwrap().is_some());
            assert_eq!(found, exists, "{stripes} stripes, round {round}");
        }
    }
}

#[test]
fn readers_see_whole_batches_in_order_while_another_thread_spills() {
    let dir = tempfile::tempdir().unwrap();
    let db = buffered(on_disk(&dir), 1 << 20, 1 << 20);
    let (one, ended) = (db.cf_handle("one").unwrap(), AtomicBool::new(false));
    // Each batch moves a row to another key, and names that key in `z`.
    let write = |number: u32| {
        let mut batch = WriteBatch::in_stripe(number as usize);
        batch.delete_cf(one, [((number - 1) % 7) as u8]);
        batch.put_cf(one, [(number % 7) as u8], number.to_be_bytes());
        batch.put_cf(one, "z", number.to_be_bytes());
        db.write(batch).unwrap();
    };
    write(1);
    std::thread::scope(|scope| {
        scope.spawn(|| (2..).take_while(|_| !ended.load(Ordering::Relaxed)).for_each(write));
        scope.spawn(|| {
            (0..300).for_each(|_| db.flush_wal(true).unwrap());
            ended.store(true, Ordering::Relaxed);
        });
        while !ended.load(Ordering::Relaxed) {
            let before = db.get_cf(one, "z").unwrap().unwrap();
            let rows: Vec<Row> = db.iterator_cf(one, IteratorMode::Start).map(Result::unwrap).collect();
            let after = db.get_cf(one, "z").unwrap().unwrap();
            assert!(rows.len() == 2 && rows[0].1 == rows[1].1, "{rows:?}");
            assert!(before[..] <= *rows[0].1 && *rows[0].1 <= after[..], "{before:?}, {rows:?}, {after:?}");
        }
    });
}

#[test]
fn a_killed_process_leaves_a_prefix_of_its_writes_with_all_synced_ones() {
    for last in 0..60_u8 {
        let disk = memory::MemoryRowDisk::default();
        let db = buffered(DB::open_memory(&disk, "memory"), 200, 0);
        for number in 0..=last {
            let mut batch = WriteBatch::in_stripe(number.into());
            batch.put_cf(db.cf_handle("one").unwrap(), [number], "");
            batch.put_cf(db.cf_handle("two").unwrap(), "last", [number]);
            db.write_opt(batch, &WriteOptions { sync: number % 25 == 0 }).unwrap();
        }
        disk.fail_power(usize::from(last % 3));
        let kept = disk.rows("two")[0].1[0];
        assert!(kept >= last / 25 * 25);
        assert!(disk.rows("one").iter().map(|(key, _)| key[0]).eq(0..=kept));
    }
}

#[test]
fn a_buffer_that_nobody_spills_asks_for_it_and_stays_bounded() {
    let db = buffered(in_memory(), 10_000, 8_000);
    let (one, asked) = (db.cf_handle("one").unwrap(), Arc::new(AtomicU64::new(0)));
    let count = Arc::clone(&asked);
    db.when_buffer_fills(move || _ = count.fetch_add(1, Ordering::Relaxed));
    for number in 0..1_000_u32 {
        // Takes 100 bytes, and 108 once it is spilled.
        db.put_cf(one, number.to_be_bytes(), [7; 60]).unwrap();
        assert!(db.buffered(one).bytes <= 20_000);
    }
    assert_eq!((asked.load(Ordering::Relaxed), db.buffer_fill()), (5, 2.0));
    db.spill().unwrap();
    let is_kept = |number: &u32| db.get_pinned_cf(one, number.to_be_bytes()).unwrap().unwrap().is_from_buffer();
    assert!((0..1_000).filter(is_kept).eq(931..1_000));
}

#[test]
fn a_spill_is_one_write_with_one_row_for_each_key() {
    let disk = memory::MemoryRowDisk::default();
    let db = buffered(DB::open_memory(&disk, "memory"), 1 << 20, 0);
    let one = db.cf_handle("one").unwrap();
    (0..100).for_each(|number| db.put_cf(one, [number % 4], [number]).unwrap());
    assert_eq!((disk.unsynced(), db.buffered(one).keys, db.buffered(one).changes), (0, 4, 100));
    db.spill().unwrap();
    assert_eq!((disk.unsynced(), db.buffered(one)), (1, WriteBufferStats::default()));
    assert_eq!([0, 4, 5].map(|rows| db.changes_behind(rows)), [0, 100, 101]);
}

#[test]
fn a_walk_ends_where_the_files_cannot_be_read_although_the_buffer_has_more() {
    let dir = tempfile::tempdir().unwrap();
    let db = buffered(on_disk(&dir), 1 << 20, 0);
    let one = db.cf_handle("one").unwrap();
    db.put_cf(one, "a", "in a file").unwrap();
    db.flush_cf(one).unwrap();
    db.put_cf(one, "b", "in the buffer").unwrap();
    let walked = from_caches(|| assert!(db.iterator_cf(one, IteratorMode::Start).next().unwrap().is_err()));
    assert_eq!(walked, None);
}

#[test]
fn batches_that_threads_write_at_once_to_the_same_keys_stay_whole() {
    let db = &buffered(in_memory(), 4_000, 4_000);
    let one = db.cf_handle("one").unwrap();
    let write = |stripe: usize| {
        for number in 0..3_000 {
            let mut batch = WriteBatch::in_stripe(stripe);
            for key in ["a".to_owned(), format!("own {stripe}"), "z".to_owned()] {
                batch.put_cf(one, key, format!("{stripe} {number}"));
            }
            db.write(batch).unwrap();
            let moment = db.snapshot();
            let get = |key: &str| moment.get_cf(one, key).unwrap().unwrap();
            assert_eq!(
                (get("a"), get(&format!("own {stripe}"))),
                (get("z"), format!("{stripe} {number}").into_bytes())
            );
            let first = moment.iterator_cf(one, IteratorMode::Start).next().unwrap().unwrap();
            assert_eq!(first.1.to_vec(), get("a"));
        }
    };
    std::thread::scope(|scope| (0..4).for_each(|stripe| _ = scope.spawn(move || write(stripe))));
}

#[test]
fn a_discarded_range_goes_with_its_batch_and_causes_no_spill() {
    let disk = memory::MemoryRowDisk::default();
    let db = buffered(DB::open_memory(&disk, "memory"), 1 << 20, 1 << 20);
    let one = db.cf_handle("one").unwrap();
    let stored = || disk.rows("one").into_iter().map(|(key, _)| key[0]).collect::<Vec<_>>();
    db.put_cf(one, "a", "").unwrap();
    db.spill().unwrap();
    db.put_cf(one, "b", "").unwrap();
    let mut batch = WriteBatch::new();
    batch.discard_range_cf(one, "a", "c");
    batch.put_cf(one, "c", "");
    db.write(batch).unwrap();
    assert_eq!(stored(), b"a");
    db.spill().unwrap();
    assert_eq!((stored(), disk.unsynced()), (b"c".to_vec(), 2));
    assert_eq!(["a", "b"].map(|key| db.get_cf(one, key).unwrap()), [None, None]);
}

#[test]
fn a_range_that_leaves_or_arrives_keeps_other_rows_cached() {
    let dir = tempfile::tempdir().unwrap();
    let db = buffered(in_memory(), 1_000, 100_000);
    let (one, path, options) = (db.cf_handle("one").unwrap(), dir.path().join("0.sst"), Options::default());
    ["a", "b", "c"].iter().for_each(|key| db.put_cf(one, key, "old").unwrap());
    let mut batch = WriteBatch::new();
    batch.delete_range_cf(one, "b", "c");
    db.write(batch).unwrap();
    std::fs::write(&path, db.build_sst(&options, |file| file.put(b"b", b"new")).unwrap()).unwrap();
    db.ingest_new_cf(one, vec![path]).unwrap();
    let found = ["a", "b", "c"].map(|key| db.get_pinned_cf(one, key).unwrap().unwrap());
    assert_eq!(found.each_ref().map(|value| value.is_from_buffer()), [true, false, true]);
    assert_eq!(&*found[1], b"new");
}
