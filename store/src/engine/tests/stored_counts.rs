//! Counts that outlast the process: exact or stale, and never wrong.

use braid_proto::etcd::mvccpb::KeyValue;
use braid_rows::memory::{MemoryRowDisk, rows_read};

use super::*;

const KEYS: u64 = 3_000;

fn key(n: u64) -> Bytes {
    user_key(format!("k{n:06}").as_bytes())
}

/// The start with this number. Versions that store no counts make the starts that are left out.
fn start(disk: &MemoryRowDisk, number: u64) -> RegionData {
    let (db, boundary) = (Arc::new(DB::open_memory(disk, "rows")), Arc::new(CompactionBoundary::default()));
    boundary.open(&db).expect("readable");
    continue_series(&db, &boundary, Some(number - 1), number).expect("written");
    RegionData::open(db, &region(), boundary)
}

/// Deletes those of `keys` that are live, and creates the others.
fn flip(data: &RegionData, revision: i64, keys: impl IntoIterator<Item = u64>, are_restored: bool) {
    let change = |key: Bytes| match data.get_latest(&key).expect("readable") {
        Some(live) => pb::Change { key, supersedes: live.mod_revision, delete: true, ..Default::default() },
        None => pb::Change { key, create_revision: revision, version: 1, ..Default::default() },
    };
    let txn = TxnEffect { revision, changes: keys.into_iter().map(key).map(change).collect(), subs: Vec::new() };
    let mut batch = WriteBatch::default();
    let _stale = data.before_changes(revision, are_restored, &mut batch);
    data.apply(&[txn], &[], &[], batch).expect("applied");
}

fn pass(data: &RegionData) {
    assert_eq!((data.prepare_counts(&|| true), data.store_counts()), (Ok(true), Ok(())));
}

/// A region whose counts are stored at revision 10.
fn stored() -> (MemoryRowDisk, RegionData) {
    let disk = MemoryRowDisk::default();
    let data = start(&disk, 1);
    pass(&data);
    flip(&data, 10, 0..KEYS, false);
    pass(&data);
    (disk, data)
}

/// Checks the counts, and returns whether they come from the stored ones.
fn are_loaded(data: &RegionData) -> bool {
    let is_valid = data.load_counts(&data.snapshot().expect("readable")).expect("readable").is_some();
    data.build_counts().expect("counted");
    let snapshot = data.snapshot().expect("readable");
    for range in [KeyRange::default(), KeyRange { start: key(777), end: key(2_222) }] {
        let range = range.intersect(snapshot.range());
        assert_eq!(snapshot.count(&range, &[]), snapshot.reader().count_latest(&range, i64::MAX));
    }
    is_valid
}

#[test]
fn they_are_exact_whenever_the_process_ends() {
    let ((disk, mut data), mut random) = (stored(), TestRng(7));
    for number in 2..20 {
        for _ in 0..random.below(4) {
            let first = random.below(2 * KEYS);
            flip(&data, data.max_applied() + 1, first..=first + random.below(1_200), false);
            if random.below(2) == 0 {
                pass(&data);
            }
        }
        data = start(&disk, number);
        assert!(random.below(3) == 0 || are_loaded(&data));
    }
}

#[test]
fn the_first_count_of_a_whole_region_reads_no_keys() {
    let (disk, data) = stored();
    let left = Region { end: key(2_000), ..region() };
    data.on_region(&left);
    pass(&data);
    data.boundary.raise(99).expect("written");
    let whole = start(&disk, 2);
    let (data, before) = (RegionData::open(whole.database(), &left, Arc::clone(&whole.boundary)), rows_read());
    data.build_counts().expect("counted");
    assert_eq!(data.count(&left.range(), &[]), Ok(2_000));
    assert!(rows_read() - before < 10, "{} rows", rows_read() - before);
    assert!(!are_loaded(&whole), "it has another range");
}

#[test]
fn a_share_that_arrives_late_is_counted_once() {
    let (disk, data) = stored();
    let (token, ranges) =
        (Some(Default::default()), vec![pb::LockRange { start: key(0), end: key(9), exclusive: true }]);
    let lock = Some(pb::StoredLock { token, ranges, floor: 11, ..Default::default() });
    data.apply(&[], &[pb::LockRow { key: key(0), token, lock }], &[], WriteBatch::default()).expect("applied");
    flip(&data, 13, 100..200, false);
    pass(&data);
    flip(&data, 12, 0..9, false);
    assert!(are_loaded(&start(&disk, 2)));
}

#[test]
fn they_are_stale_after_an_older_version_has_had_the_folder() {
    let (disk, data) = stored();
    // It restores a key, and leaves the head as it is.
    flip(&data, 5, [KEYS], false);
    assert!(!are_loaded(&start(&disk, 3)));
    let data = start(&disk, 4);
    assert!(!are_loaded(&data));
    pass(&data);
    assert!(are_loaded(&start(&disk, 5)));
}

#[test]
fn they_are_stale_after_changes_that_no_later_event_shows() {
    let restored = |data: &RegionData| flip(data, 5, [KEYS], true);
    let loaded = |data: &RegionData| {
        let kv = Some(KeyValue { key: key(KEYS), create_revision: 5, version: 1, ..Default::default() });
        let txn = pb::RestoredTxn { revision: 5, changes: vec![pb::RestoredChange { kv, ..Default::default() }] };
        data.ingest(&build_ingest_rows(&data.db, &[txn]).expect("sound")).expect("taken in");
    };
    let compacted = |data: &RegionData| {
        flip(data, 11, [0], false);
        data.boundary.raise(12).expect("written");
    };
    let replaced = |data: &RegionData| {
        data.stop_upkeep();
        adopt_counts(&data.db, &data.boundary, data.region(), None).expect("written");
        flip(data, 11, [0], false);
        pass(data);
    };
    let cases: [fn(&RegionData); 4] = [restored, loaded, compacted, replaced];
    for (case, change) in cases.into_iter().enumerate() {
        let (disk, data) = stored();
        change(&data);
        assert!(!are_loaded(&start(&disk, 2)), "case {case}");
    }
}

#[test]
fn the_last_keys_are_found_through_them_at_any_revision() {
    let ((_disk, data), mut random) = (stored(), TestRng(3));
    flip(&data, 11, 2_000..2 * KEYS, false);
    pass(&data);
    for _ in 0..30 {
        let range = KeyRange { start: key(random.below(1_000)), end: key(1_000 + random.below(2 * KEYS)) };
        let (revision, max_mod_revision) = (10 + random.below(2) as i64, 10 * random.below(2) as i64);
        let limit = 1 + random.below(500) as i64;
        let last =
            RangeRequest { range_end: "any".into(), sort_order: 2, limit, max_mod_revision, ..Default::default() };
        let expected = braid_store_core::eval::read(&data, &last, &range, revision, None).expect("readable");
        assert_eq!(data.read_view(&|| true).range(&last, &range, revision, &[], ALL), Ok(expected));
    }
}

#[test]
fn the_receiver_of_a_raft_snapshot_uses_those_that_its_sender_trusts() {
    for is_trusted in [true, false] {
        let (disk, data) = stored();
        let sender = data.boundary.series.get().map(|series| series ^ u64::from(!is_trusted));
        let receiver = start(&disk, 9);
        assert_ne!(receiver.boundary.series, data.boundary.series);
        adopt_counts(&receiver.db, &receiver.boundary, receiver.region(), sender).expect("written");
        assert_eq!(are_loaded(&receiver), is_trusted);
    }
}

/// A wipe that continues after a split needs them, to let puts pass.
#[test]
fn only_a_restore_postpones_building_them() {
    for are_restored in [false, true] {
        let (disk, _) = stored();
        let data = start(&disk, 2);
        flip(&data, 11, [0], false);
        Arc::make_mut(&mut data.inner.write().published).events_mark = 11;
        flip(&data, 11, [1], are_restored);
        assert_eq!(data.prepare_counts(&|| true), Ok(!are_restored));
    }
}
