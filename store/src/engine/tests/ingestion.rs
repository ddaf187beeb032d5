//! Keys that arrive with their history read as if everything had happened here.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};

use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::{LoadedRows, RestoredChange, RestoredTxn};
use braid_rows::memory::MemoryRowDisk;

use super::events::{past, wanted};
use super::lease_index::{Leased, agree, rows};
use super::*;

const KEYS: u64 = 30;

/// All changes, with their positions.
#[derive(Default)]
struct ChangeHistory(Vec<(i64, u32, pb::Change)>);

impl ChangeHistory {
    fn add(&mut self, txn: &TxnEffect) {
        self.0.extend((0..).zip(&txn.changes).map(|(sub, change)| (txn.revision, sub, change.clone())));
    }

    /// The changes of the keys in `range`, sorted by key.
    fn by_key(&self, range: &KeyRange) -> Vec<RestoredTxn> {
        let mut inside: Vec<_> = self.0.iter().filter(|(.., change)| range.contains(&change.key)).collect();
        inside.sort_by(|(.., one), (.., other)| one.key.cmp(&other.key));
        let txn = |(revision, sub, change): &(i64, u32, pb::Change)| {
            let pb::Change { key, create_revision, version, lease, value, delete, .. } = change.clone();
            let kv = KeyValue { key, create_revision, mod_revision: *revision, version, value, lease };
            let changes = vec![RestoredChange { kv: Some(kv), sub: *sub, deleted: delete }];
            RestoredTxn { revision: *revision, changes }
        };
        inside.into_iter().map(txn).collect()
    }
}

fn key(n: u64) -> Bytes {
    user_key(format!("k{n:03}").as_bytes())
}

/// The keys in two parts, with the later keys first.
fn parts(db: &DB, made: &ChangeHistory) -> [LoadedRows; 2] {
    let ranges = [(key(KEYS / 2), key(999)), (key(0), key(KEYS / 2))];
    ranges.map(|(start, end)| build_ingest_rows(db, &made.by_key(&KeyRange { start, end })).expect("sound"))
}

fn agrees(data: &RegionData, history: &HistoryModel, made: &ChangeHistory, random: &mut TestRng) {
    for revision in 1..=history.revision {
        check(data, history, revision, random, KEYS);
    }
    let places: Vec<_> = made.0.iter().map(|(revision, sub, change)| (*revision, *sub, change.key.clone())).collect();
    for after in [0, 7, history.revision / 2, history.revision] {
        let range = range(random, KEYS);
        assert_eq!(past(data, &range, after), wanted(history, &places, &range, after, 0), "{range:?} above {after}");
    }
}

#[test]
fn every_read_and_watch_shows_what_was() {
    for seed in 1..=6_u64 {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let db = open(&dir);
        let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
        let mut random = TestRng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let (mut history, mut made) = (HistoryModel { revision: 1, ..Default::default() }, ChangeHistory::default());
        (0..60).for_each(|_| made.add(&history.txn(&mut random, KEYS)));

        let everything = KeyRange { start: key(0), end: key(999) };
        assert_eq!(data.is_blank(&everything), Ok(true));
        data.build_counts().expect("counted");
        let [later, earlier] = parts(&db, &made);
        data.ingest(&later).expect("taken in");
        assert_eq!(data.is_blank(&KeyRange { start: key(0), end: key(KEYS / 2) }), Ok(true));
        assert_eq!(data.is_blank(&everything), Ok(false));
        data.ingest(&earlier).expect("taken in");
        agrees(&data, &history, &made, &mut random);

        // Later changes continue from there.
        for _ in 0..20 {
            let txn = history.txn(&mut random, KEYS);
            made.add(&txn);
            data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
        }
        agrees(&data, &history, &made, &mut random);
        let reopened = RegionData::open(db, &region(), Arc::default());
        assert_eq!(reopened.max_applied(), history.revision);
        agrees(&reopened, &history, &made, &mut random);
    }
}

#[test]
fn a_key_that_one_transaction_has_changed_twice_comes_back_as_it_was() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary folder"));
    let (db, there) = (open(&dir), RegionData::open(open(&other), &region(), Arc::default()));
    let here = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    let put = |name: &str, create_revision, version, supersedes| pb::Change {
        key: user_key(name.as_bytes()),
        create_revision,
        version,
        supersedes,
        ..Default::default()
    };
    let delete = |name: &str, supersedes| pb::Change { delete: true, ..put(name, 0, 0, supersedes) };
    let twice = vec![delete("x", 2), put("x", 5, 1, 0), put("z", 5, 1, 0), delete("z", 5)];
    let mut made = ChangeHistory::default();
    for (revision, changes) in [(2, vec![put("x", 2, 1, 0)]), (5, twice), (7, vec![put("x", 5, 2, 5)])] {
        let txn = TxnEffect { revision, changes, subs: Vec::new() };
        made.add(&txn);
        there.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    }
    let everything = region().range();
    here.ingest(&build_ingest_rows(&db, &made.by_key(&everything)).expect("sound")).expect("taken in");
    for revision in 1..=7 {
        for key in ["x", "z"].map(|name| user_key(name.as_bytes())) {
            assert_eq!(here.get_at(&key, revision), there.get_at(&key, revision), "{key:?} @{revision}");
        }
        assert_eq!(past(&here, &everything, revision), past(&there, &everything, revision), "after @{revision}");
    }
    assert_eq!(past(&here, &everything, 4).len(), 5);
}

#[test]
fn after_a_power_failure_they_are_taken_in_again() {
    let (disk, dir) = (MemoryRowDisk::default(), tempfile::tempdir().expect("a temporary folder"));
    let open = || Arc::new(DB::open_memory(&disk, dir.path()));
    let mut random = TestRng(5);
    let (mut history, mut made) = (HistoryModel { revision: 1, ..Default::default() }, ChangeHistory::default());
    (0..60).for_each(|_| made.add(&history.txn(&mut random, KEYS)));
    let parts = parts(&open(), &made);
    for part in &parts {
        let data = RegionData::open(open(), &region(), Arc::default());
        data.ingest(part).expect("taken in");
        disk.fail_power(0);
        RegionData::open(open(), &region(), Arc::default()).ingest(part).expect("taken in again");
    }
    agrees(&RegionData::open(open(), &region(), Arc::default()), &history, &made, &mut random);
}

/// Reads at every revision show this history, with and without counts.
fn reads_as(data: &RegionData, history: &HistoryModel, random: &mut TestRng) {
    for _ in 0..2 {
        for revision in 1..=history.revision {
            check(data, history, revision, random, KEYS);
        }
        data.build_counts().expect("counted");
    }
}

#[test]
fn rows_of_a_load_that_was_interrupted_are_in_no_read_of_what_was_there_before() {
    let (disk, dir) = (MemoryRowDisk::default(), tempfile::tempdir().expect("a temporary folder"));
    let open = || Arc::new(DB::open_memory(&disk, dir.path()));
    let db = open();
    let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    let (mut random, mut history) = (TestRng(8), HistoryModel { revision: 1, ..Default::default() });
    for _ in 0..30 {
        data.apply(&[history.txn(&mut random, KEYS)], &[], &[], WriteBatch::default()).expect("applied");
    }
    let loaded = (1..=50).map(|n| {
        let (revision, key) = (history.revision + n, user_key(format!("m{n:03}").as_bytes()));
        let kv = KeyValue { key, create_revision: revision, mod_revision: revision, version: 1, ..KeyValue::default() };
        RestoredTxn { revision, changes: vec![RestoredChange { kv: Some(kv), ..RestoredChange::default() }] }
    });
    let rows = build_ingest_rows(&db, &loaded.collect::<Vec<_>>()).expect("sound");
    // The marks as they were are written first, and then the rows.
    let left = AtomicUsize::new(2);
    disk.watch(Arc::new(move |_| assert!(left.fetch_sub(1, Ordering::Relaxed) > 1, "the process ends here")));
    assert!(catch_unwind(AssertUnwindSafe(|| data.ingest(&rows))).is_err());
    disk.watch(Arc::new(|_| {}));
    let data = RegionData::open(open(), &region(), Arc::default());
    assert!(data.get_latest(&user_key(b"m001")).expect("readable").is_some(), "the row is there");
    assert_eq!(data.max_applied(), history.revision);
    reads_as(&data, &history, &mut random);
}

/// A replica that no quorum reaches answers reads up to its marks, before the entry is applied again.
#[test]
fn wherever_the_process_ends_no_revision_is_named_whose_rows_are_missing() {
    let mut random = TestRng(7);
    let (mut history, mut made) = (HistoryModel { revision: 1, ..Default::default() }, ChangeHistory::default());
    (0..60).for_each(|_| made.add(&history.txn(&mut random, KEYS)));
    for power_fails in [false, true] {
        for writes in 1.. {
            let (disk, dir) = (MemoryRowDisk::default(), tempfile::tempdir().expect("a temporary folder"));
            let open = || Arc::new(DB::open_memory(&disk, dir.path()));
            let rows = build_ingest_rows(&open(), &made.by_key(&region().range())).expect("sound");
            let data = RegionData::open(open(), &region(), Arc::default());
            let left = AtomicUsize::new(writes);
            disk.watch(Arc::new(move |_| assert!(left.fetch_sub(1, Ordering::Relaxed) > 1, "the process ends here")));
            let ended = catch_unwind(AssertUnwindSafe(|| data.ingest(&rows).expect("taken in"))).is_err();
            disk.watch(Arc::new(|_| {}));
            if power_fails {
                disk.fail_power(0);
            }
            let data = RegionData::open(open(), &region(), Arc::default());
            match data.max_applied() {
                named if named == history.revision => agrees(&data, &history, &made, &mut random),
                named => {
                    assert_eq!(named, 1, "after {writes} writes");
                    reads_as(&data, &HistoryModel { revision: 1, ..Default::default() }, &mut random);
                }
            }
            data.ingest(&rows).expect("taken in again");
            agrees(&data, &history, &made, &mut random);
            if !ended {
                assert!(writes > 3, "it has ended after each of them");
                break;
            }
        }
    }
}

#[test]
fn the_last_delete_of_a_key_is_found_even_if_its_transaction_has_put_the_key() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    let put =
        |supersedes, version| pb::Change { key: key(1), supersedes, create_revision: 2, version, ..Default::default() };
    let delete = pb::Change { key: key(1), supersedes: 5, delete: true, ..Default::default() };
    let txns = [
        TxnEffect { revision: 2, changes: vec![put(0, 1)], ..Default::default() },
        TxnEffect { revision: 5, changes: vec![put(2, 2), delete], ..Default::default() },
    ];
    data.apply(&txns, &[], &[], WriteBatch::default()).expect("applied");
    assert_eq!([0, 1, 2].map(|n| data.deleted_at(&key(n)).expect("readable")), [None, Some((5, 1)), None]);
}

#[test]
fn leases_find_their_keys() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    let (mut random, mut model) = (TestRng(9), Leased { revision: 1, ..Default::default() });
    (0..90).for_each(|_| _ = model.txn(&mut random, &region().range()));
    let live = model.live.iter().map(|(key, record)| {
        let Record { create_revision, mod_revision, version, lease, value } = record.clone();
        let kv = KeyValue { key: key.clone(), create_revision, mod_revision, version, value, lease };
        RestoredTxn { revision: mod_revision, changes: vec![RestoredChange { kv: Some(kv), ..Default::default() }] }
    });
    data.ingest(&build_ingest_rows(&db, &live.collect::<Vec<_>>()).expect("sound")).expect("taken in");
    assert_eq!(rows(&db), model.rows());
    agree(&data, &region(), &model, &mut random);
}

#[test]
fn what_cannot_have_happened_becomes_no_row() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let change = |name: &str, revision, created, version| {
        let kv = KeyValue { key: user_key(name.as_bytes()), create_revision: created, version, ..Default::default() };
        RestoredTxn { revision, changes: vec![RestoredChange { kv: Some(kv), ..Default::default() }] }
    };
    let wrong = [
        vec![change("b", 5, 5, 1), change("a", 6, 6, 1)],
        vec![change("a", 5, 5, 1), change("b", 5, 5, 1), change("a", 6, 5, 2)],
        vec![change("a", 6, 5, 2), change("a", 5, 5, 1)],
        vec![change("a", 5, 6, 1)],
        vec![change("a", 5, 5, 0)],
        vec![change("a", 5, 0, 1)],
    ];
    for txns in wrong {
        let why = build_ingest_rows(&db, &txns).expect_err("it cannot have happened");
        assert!(why.contains("comes after") || why.contains("does not follow"), "{why}");
    }
    let none = RestoredTxn {
        revision: 9,
        changes: vec![RestoredChange { kv: Some(KeyValue::default()), deleted: true, ..Default::default() }],
    };
    let rows = build_ingest_rows(&db, &[none]).expect("its history is older than the backup's");
    assert!(rows.files.is_empty() && rows.newest == 9);
}

#[test]
fn counts_stay_exact_without_a_scan_in_any_order_of_parts() {
    for order in [[0, 1, 2], [2, 1, 0], [0, 2, 1], [1, 0, 2]] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let db = open(&dir);
        let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
        let part = |number: usize| {
            let txn = |n| {
                let kv = Some(KeyValue { key: key(n), create_revision: 5, version: 1, ..KeyValue::default() });
                RestoredTxn { revision: 5, changes: vec![RestoredChange { kv, sub: n as u32, deleted: n % 10 == 0 }] }
            };
            let keys = [0..451, 451..460, 460..900][number].clone();
            build_ingest_rows(&db, &keys.map(txn).collect::<Vec<_>>()).expect("sound")
        };
        order.into_iter().for_each(|number| data.ingest(&part(number)).expect("ingested"));
        let counts = data.inner.read().published.counts.clone().expect("they came with the parts");
        let mut scan = |range: &KeyRange| crate::engine::scan::EngineReader::now(&db).count_latest(range, i64::MAX);
        assert_eq!(counts.total(), 810);
        for end in (5..999).step_by(25) {
            let range = KeyRange { start: Bytes::new(), end: key(end) };
            assert_eq!(counts.count(&range, &mut scan), scan(&range), "{order:?}, below {end}");
        }
        data.ingest(&part(1)).expect("ingested again");
        assert!(!data.has_counts(), "a repeated entry must not count twice");
    }
}
