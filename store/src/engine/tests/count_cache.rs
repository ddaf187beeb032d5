//! Counts for the pages of a list at an old revision.

use super::*;

fn key(number: u64) -> Bytes {
    user_key(format!("k{number:05}").as_bytes())
}

fn create(data: &RegionData, revision: i64, keys: std::ops::Range<u64>) {
    let change = |number| pb::Change { key: key(number), create_revision: revision, version: 1, ..Default::default() };
    let txn = TxnEffect { revision, changes: keys.map(change).collect(), subs: Vec::new() };
    data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
}

/// 3,000 keys at revision 2, and 1,000 more at revision 5, whose events are only on disk.
fn filled(db: &Arc<DB>) -> RegionData {
    let data = RegionData::open(Arc::clone(db), &region(), Arc::default());
    create(&data, 2, 0..3_000);
    create(&data, 5, 3_000..4_000);
    data.trim();
    data.build_counts().expect("counted");
    data
}

#[test]
fn later_pages_recount_neither_the_range_nor_the_changes() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let db = open(&dir);
    let written = filled(&db);
    let split = RegionData::open(Arc::clone(&db), &Region { id: 8, ..region() }, Arc::default());
    split.build_counts().expect("counted");
    let count =
        |start, end| [&written, &split].map(|data| data.count_at(&KeyRange { start: key(start), end: key(end) }, 2));
    assert_eq!(count(0, 4_000), [Ok(3_000), Ok(3_000)]);
    // A recount would fail at one of these rows.
    let mut event = Vec::new();
    crate::engine::key::event_key(&mut event, written.region(), 5, 900);
    for (family, row) in [(EVENTS, event), (LATEST, key(1_500).to_vec())] {
        db.put_cf(db.cf_handle(family).expect("a column family"), row, b"").expect("written");
    }
    for start in (0..=1_000).step_by(100) {
        assert_eq!(count(start, 4_000), [Ok(3_000 - start), Ok(3_000 - start)]);
    }
    for end in (25..40).rev().map(|page| page * 100) {
        let keys = end.min(3_000) - 1_000;
        assert_eq!(count(1_000, end), [Ok(keys), Ok(keys)], "in descending order");
    }
}

#[test]
fn late_change_invalidates_cached_counts() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = filled(&open(&dir));
    let (all, earlier) = (region().range(), data.snapshot().expect("readable"));
    assert_eq!(data.count_at(&all, 4), Ok(3_000));
    create(&data, 4, 5_000..5_001);
    assert_eq!(earlier.count_at(&all, 4), Ok(3_000));
    assert_eq!(data.count_at(&all, 4), Ok(3_001));
}
