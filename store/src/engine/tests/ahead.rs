//! The thread that applies entries, or warms the cache for a request, does not read old records one at a time.

use braid_rows::{disable_nowait_reads, from_caches};

use super::*;

const KEYS: usize = 200;

fn key(n: usize) -> Bytes {
    user_key(format!("k{n:04}").as_bytes())
}

/// Puts a value that fills a block at each of `keys`, over that of the revision before.
fn puts(revision: i64, keys: impl Iterator<Item = usize>) -> TxnEffect {
    let (supersedes, value) = (if revision == 2 { 0 } else { revision - 1 }, Bytes::from(vec![7; 6_000]));
    let put = pb::Change { supersedes, create_revision: 2, version: revision - 1, value, ..Default::default() };
    TxnEffect { revision, changes: keys.map(|n| pb::Change { key: key(n), ..put.clone() }).collect(), subs: Vec::new() }
}

/// Runs `work` on a region whose keys are only on the disk.
fn on_cold_region(work: impl FnOnce(&RegionData)) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    data.apply(&[puts(2, 0..KEYS)], &[], &[], WriteBatch::default()).expect("applied");
    data.db.flush_cf(data.db.cf_handle(LATEST).expect("a family")).expect("flushed");
    drop(data);
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    disable_nowait_reads();
    work(&data);
}

fn are_all_cached(data: &RegionData) -> bool {
    (0..KEYS).all(|n| from_caches(|| data.get_latest(&key(n))).is_some())
}

#[test]
fn in_one_batch() {
    on_cold_region(|data| {
        // Asked after the first old record was read.
        let is_wanted = |changed: &[u8]| key(0).starts_with(changed) && are_all_cached(data);
        let applied = data.apply_keeping(&[puts(3, 0..KEYS)], &[], &[], WriteBatch::default(), &is_wanted);
        assert!(applied.expect("applied").get(3, 0).is_some());
        assert!(data.db.waits().are_expected());
    });
}

#[test]
fn in_many_batches_of_one_change() {
    on_cold_region(|data| {
        let txns: Vec<_> = (0..KEYS).map(|n| puts(3, n..=n)).collect();
        for was_cold in [true, false] {
            read_ahead(&data.db, &txns);
            assert!(are_all_cached(data));
            assert_eq!(data.db.waits().are_expected(), was_cold);
        }
        txns.chunks(1).for_each(|txn| data.apply(txn, &[], &[], WriteBatch::default()).expect("applied"));
    });
}

#[test]
fn for_a_transaction() {
    on_cold_region(|data| {
        let keys: Vec<_> = (0..KEYS).map(key).collect();
        data.warm(&keys.iter().cloned().map(KeyRange::single).collect::<Vec<_>>(), DISK_READS_MAX).expect("readable");
        assert!(are_all_cached(data));
        let mut found = data.find_many(&keys).expect("readable");
        assert!((2..KEYS).contains(&found.len()), "{} large rows at once", found.len());
        found.extend(keys[found.len()..].iter().map(|key| data.find(key).expect("readable")));
        assert!(found.iter().all(|found| found.as_ref().is_some_and(|found| found.record.value.len() == 6_000)));
    });
}
