//! How much work a read may do on a thread that others need.

use super::*;

/// Applies a change that creates a key, as a transaction of its own.
fn apply(data: &RegionData, change: pb::Change) {
    let txn = TxnEffect { revision: change.create_revision, changes: vec![change], subs: Vec::new() };
    data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
}

#[test]
fn a_read_that_takes_more_than_it_may_is_given_up() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    for n in 0..1_000 {
        let value = if n < 900 { "v".into() } else { vec![7; 4_096].into() };
        let change = pb::Change {
            key: user_key(format!("k{n:03}").as_bytes()),
            create_revision: n + 2,
            version: 1,
            value,
            ..Default::default()
        };
        apply(&data, change);
    }
    data.build_counts().expect("counted");
    let keys = |key: &'static str, range_end: &'static str| RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..RangeRequest::default()
    };
    let read = |request: &RangeRequest, scan_limit| {
        let range = KeyRange::user(&request.key, &request.range_end);
        data.read_view(&|| true).range(request, &range, 9_999, &[], scan_limit).map(|response| response.kvs.len())
    };
    let last = RangeRequest { limit: 1, sort_order: 2, ..keys("k", "l") };
    let filtered = RangeRequest { limit: 1, min_mod_revision: 900, ..keys("k", "l") };
    for (request, quick) in [
        (RangeRequest { limit: 1, ..keys("k", "l") }, Ok(1)),
        (RangeRequest { limit: 256, ..keys("k", "l") }, Ok(256)),
        (keys("k1", "k2"), Ok(100)),
        (RangeRequest { count_only: true, ..keys("k", "l") }, Ok(0)),
        (RangeRequest { limit: 100, min_mod_revision: 50, ..keys("k", "l") }, Ok(100)),
        // Each of these looks at nearly all keys, whatever its limit.
        (last, Err(EngineReadError::LimitExceeded)),
        (filtered, Err(EngineReadError::LimitExceeded)),
        (keys("k", "l"), Err(EngineReadError::LimitExceeded)),
        // Few keys with many bytes.
        (keys("k9", "l"), Err(EngineReadError::LimitExceeded)),
    ] {
        assert_eq!(read(&request, ScanLimit::Quick), quick, "{request:?}");
        let whole = read(&request, ALL).expect("readable");
        assert_eq!(quick.unwrap_or(whole), whole);
    }
    assert_eq!(
        read(&keys("k", "l"), ScanLimit::While(&|| false)),
        Ok(1_000),
        "there is no check whether anybody waits for so few keys"
    );
    for n in 1_000..2_100 {
        let change = pb::Change {
            key: user_key(format!("l{n}").as_bytes()),
            create_revision: n + 2,
            version: 1,
            ..Default::default()
        };
        apply(&data, change);
    }
    assert_eq!(
        read(&keys("k", "m"), ScanLimit::While(&|| false)),
        Err(EngineReadError::LimitExceeded),
        "nobody waits for it"
    );
}

/// A count of the past looks at the changes since, and a single revision can have thousands.
#[test]
fn a_count_below_many_changes_is_given_up() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    for revision in 2..5 {
        let change = |n| pb::Change {
            key: user_key(format!("k{revision}{n:04}").as_bytes()),
            create_revision: revision,
            version: 1,
            ..Default::default()
        };
        let txn = TxnEffect { revision, changes: (0..3_000).map(change).collect(), subs: Vec::new() };
        data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    }
    data.build_counts().expect("counted");
    let request = RangeRequest { key: "k".into(), range_end: "l".into(), count_only: true, ..RangeRequest::default() };
    let range = KeyRange::user(&request.key, &request.range_end);
    let count = |revision, scan_limit| {
        data.read_view(&|| true).range(&request, &range, revision, &[], scan_limit).map(|response| response.count)
    };
    assert_eq!((count(4, ScanLimit::Quick), count(3, ScanLimit::Quick)), (Ok(9_000), Ok(6_000)));
    assert_eq!((count(2, ScanLimit::Quick), count(2, ALL)), (Err(EngineReadError::LimitExceeded), Ok(3_000)));
}

/// A read of the past has to pass keys that were created or deleted since, which is work, too.
#[test]
fn a_read_of_the_past_is_given_up_among_keys_that_were_not_there() {
    const KEYS: i64 = 1_500;
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    let key = |n| user_key(format!("k{n:04}").as_bytes());
    for n in 0..KEYS {
        apply(&data, pb::Change { key: key(n), create_revision: n + 2, version: 1, ..Default::default() });
    }
    let gone = |n| pb::Change { key: key(n), supersedes: n + 2, delete: true, ..Default::default() };
    let delete = TxnEffect { revision: KEYS + 2, changes: (1..KEYS).map(gone).collect(), subs: Vec::new() };
    let later = pb::Change { key: key(0), supersedes: 2, create_revision: 2, version: 2, ..Default::default() };
    let later = TxnEffect { revision: KEYS + 3, changes: vec![later], subs: Vec::new() };
    data.apply(&[delete, later], &[], &[], WriteBatch::default()).expect("applied");
    let request = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
    let range = KeyRange::user(&request.key, &request.range_end);
    let read = |revision, scan_limit| {
        data.read_view(&|| true).range(&request, &range, revision, &[], scan_limit).map(|response| response.kvs.len())
    };
    assert_eq!((read(2, ScanLimit::Quick), read(2, ALL)), (Err(EngineReadError::LimitExceeded), Ok(1)));
    assert_eq!(read(2, ScanLimit::While(&|| false)), Err(EngineReadError::LimitExceeded), "nobody waits for it");
    assert_eq!(read(KEYS + 2, ScanLimit::Quick), Ok(1), "one key has changed since");
}

/// If the region has changed by the end of a read, there is no result.
#[test]
fn a_read_of_what_belongs_to_others_by_now_has_no_answer() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    let range = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
    let key = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    for request in [range, key] {
        let span = KeyRange::user(&request.key, &request.range_end);
        assert_eq!(data.read_view(&|| false).range(&request, &span, 1, &[], ALL), Err(EngineReadError::RegionChanged));
    }
    assert_eq!(data.read_view(&|| false).snapshot().err(), Some(EngineReadError::RegionChanged));
}

/// The rows that each of several reads looks at, in a region with so many keys.
fn rows_read_with(keys: i64) -> Vec<u64> {
    let db = Arc::new(DB::open_memory(&braid_rows::memory::MemoryRowDisk::default(), "rows"));
    let data = RegionData::open(db, &region(), Arc::default());
    for n in 0..keys {
        let key = user_key(format!("k{n:05}").as_bytes());
        apply(&data, pb::Change { key, create_revision: n + 2, version: 1, ..Default::default() });
    }
    data.build_counts().expect("counted");
    data.trim();
    let all = KeyRange::user(b"k", b"l");
    let page = |min_mod_revision| {
        let page =
            RangeRequest { key: "k".into(), range_end: "l".into(), limit: 50, min_mod_revision, ..Default::default() };
        assert_eq!(data.read_view(&|| true).range(&page, &all, keys + 1, &[], ALL).expect("readable").count, keys);
    };
    let watch = |end: &[u8], events| assert_eq!(events::past(&data, &KeyRange::user(b"k00100", end), 1).len(), events);
    let reads: [&dyn Fn(); 4] = [&|| page(0), &|| page(20), &|| watch(b"", 1), &|| watch(b"k00110", 10)];
    let rows_of = |read: &dyn Fn()| {
        let before = braid_rows::memory::rows_read();
        read();
        braid_rows::memory::rows_read() - before
    };
    reads.map(rows_of).into()
}

#[test]
fn pages_and_the_past_of_a_few_keys_cost_the_same_among_ten_times_as_many() {
    let (few, many) = (rows_read_with(1_024), rows_read_with(10_240));
    // The buckets at the ends of a count differ in size.
    assert!(few.iter().zip(&many).all(|(few, many)| *many < 2 * few), "{few:?}, {many:?}");
}
