//! The thread that applies entries, or warms the cache for a request, does not read old records one at a time.

use std::time::Duration;

use rocksdb::perf::{PerfContext, PerfMetric};

use super::*;

const KEYS: usize = 200;

fn key(n: usize) -> Bytes {
    user_key(format!("k{n:04}").as_bytes())
}

/// Puts a value that fills a fifth of a block at each of `keys`, over that of the revision before.
fn puts(revision: i64, keys: impl Iterator<Item = usize>) -> TxnEffect {
    let (supersedes, value) = (if revision == 2 { 0 } else { revision - 1 }, Bytes::from(vec![7; 6_000]));
    let put = pb::Change { supersedes, create_revision: 2, version: revision - 1, value, ..Default::default() };
    TxnEffect { revision, changes: keys.map(|n| pb::Change { key: key(n), ..put.clone() }).collect(), subs: Vec::new() }
}

/// Asserts that this thread reads few blocks in `work`, on a region whose keys are only in files.
fn reads_few_blocks(work: impl FnOnce(&RegionData)) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    data.apply(&[puts(2, 0..KEYS)], &[], &[], WriteBatch::default()).expect("applied");
    data.db.flush_cf(data.db.cf_handle(LATEST).expect("a family")).expect("flushed");
    drop(data);
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    data.disk_waits().expect_for(Duration::from_secs(3_600));
    let blocks = || PerfContext::default().metric(PerfMetric::BlockReadCount);
    let before = blocks();
    work(&data);
    let read = blocks() - before;
    assert!((1..KEYS as u64 / 10).contains(&read), "{read} blocks");
}

#[test]
fn in_one_batch() {
    reads_few_blocks(|data| data.apply(&[puts(3, 0..KEYS)], &[], &[], WriteBatch::default()).expect("applied"));
}

#[test]
fn in_many_batches_of_one_change() {
    reads_few_blocks(|data| {
        let txns: Vec<_> = (0..KEYS).map(|n| puts(3, n..=n)).collect();
        read_ahead(&data.db, &txns);
        txns.chunks(1).for_each(|txn| data.apply(txn, &[], &[], WriteBatch::default()).expect("applied"));
    });
}

#[test]
fn for_a_transaction() {
    reads_few_blocks(|data| {
        let keys: Vec<_> = (0..KEYS).map(key).collect();
        data.warm(&keys.iter().cloned().map(KeyRange::single).collect::<Vec<_>>(), READERS_MAX).expect("readable");
        let mut found = data.find_many(&keys).expect("readable");
        assert!((2..KEYS).contains(&found.len()), "{} large rows at once", found.len());
        found.extend(keys[found.len()..].iter().map(|key| data.find(key).expect("readable")));
        assert!(found.iter().all(|found| found.as_ref().is_some_and(|found| found.record.value.len() == 6_000)));
    });
}
