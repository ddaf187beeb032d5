//! Merges: the data stays where it is, and the merged region reports its past completely.

use braid_proto::pb::{LeaseRow, LockRange, LockRow, LockToken, StoredLease, StoredLock};

use braid_rows::ReadOptions;

use super::*;

const KEYS: u64 = 40;

fn key(n: u64) -> Bytes {
    user_key(format!("k{n:03}").as_bytes())
}

/// Regions 7 and 8, side by side.
fn sides() -> (Region, Region) {
    let epoch = Some(RegionEpoch { conf_ver: 1, version: 3 });
    let left = Region { end: key(20), epoch, ..region() };
    (left.clone(), Region { id: 8, start: key(20), end: Bytes::new(), ..left })
}

fn whole(id: u64) -> Region {
    Region {
        id,
        start: Bytes::new(),
        end: Bytes::new(),
        epoch: Some(RegionEpoch { conf_ver: 1, version: 4 }),
        ..region()
    }
}

fn apply(data: &RegionData, revision: i64, changes: Vec<pb::Change>) {
    let txn = TxnEffect { revision, changes, subs: Vec::new() };
    data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
}

/// Applies the next transaction, each change where it belongs. The changes on both sides have the same revision, as in a transaction over
/// both regions.
fn step(history: &mut HistoryModel, random: &mut TestRng, left: &RegionData, right: &RegionData) {
    let txn = history.txn(random, KEYS);
    let (low, high): (Vec<_>, Vec<_>) = txn.changes.into_iter().partition(|change| change.key < key(20));
    for (data, changes) in [(left, low), (right, high)] {
        if !changes.is_empty() {
            apply(data, txn.revision, changes);
        }
    }
}

/// Merges like the host: first the batch, then the state in memory.
fn join(db: &Arc<DB>, (target, data): (&Region, &RegionData), (source, other): (&Region, &RegionData)) -> Region {
    let mut batch = WriteBatch::default();
    merge(db, &CompactionBoundary::default(), target, source, &mut batch).expect("nothing is in the way");
    db.write(batch).expect("written");
    let merged = whole(target.id);
    let were_counted = data.is_counted() && other.is_counted();
    data.absorb(&merged, Some(other)).expect("readable");
    assert_eq!(data.is_counted(), were_counted);
    // The host calls this as well, as after every change of a region.
    data.on_region(&merged);
    merged
}

struct Merged {
    _dir: TempDir,
    db: Arc<DB>,
    data: RegionData,
    region: Region,
    history: HistoryModel,
    random: TestRng,
    /// Newest revision before the merge.
    before: i64,
}

/// A region that was merged from two with histories. If `into_left` is true, the left region absorbs the right one.
fn scene(seed: u64, into_left: bool, counted: bool) -> Merged {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let (left_region, right_region) = sides();
    let left = RegionData::open(Arc::clone(&db), &left_region, Arc::default());
    let right = RegionData::open(Arc::clone(&db), &right_region, Arc::default());
    if counted {
        left.build_counts().expect("counted");
        right.build_counts().expect("counted");
    }
    let mut random = TestRng(0x3e76e + seed);
    let mut history = HistoryModel { revision: 1, ..Default::default() };
    for _ in 0..80 {
        step(&mut history, &mut random, &left, &right);
    }
    let before = left.max_applied().max(right.max_applied());
    let ((target, data), (source, other)) = match into_left {
        true => ((left_region, left), (right_region, right)),
        false => ((right_region, right), (left_region, left)),
    };
    let region = join(&db, (&target, &data), (&source, &other));
    drop(other);
    Merged { _dir: dir, db, data, region, history, random, before }
}

#[test]
fn a_merged_region_reads_and_counts_what_was_on_both_sides_and_what_comes() {
    for seed in 0..4 {
        let Merged { _dir, db, data, region, mut history, mut random, before } = scene(seed, seed % 2 == 0, seed < 2);
        assert_eq!(data.max_applied(), before);
        assert_eq!(data.frontier(), before);
        for revision in [1, before / 2, before - 1, before] {
            check(&data, &history, revision, &mut random, KEYS);
        }
        for step in 0..80 {
            let txn = history.txn(&mut random, KEYS);
            data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
            if step == 40 {
                data.build_counts().expect("counted");
            }
            if step % 8 == 0 {
                for revision in [1, before - 3, before, before + 1, history.revision - 2, history.revision] {
                    check(&data, &history, revision, &mut random, KEYS);
                }
            }
        }
        let reopened = RegionData::open(db, &region, Arc::default());
        assert_eq!(reopened.max_applied(), data.max_applied());
        for revision in [1, before - 3, before, before + 1, history.revision] {
            check(&reopened, &history, revision, &mut random, KEYS);
        }
    }
}

/// (revision, key) of everything that a watch from after `after` shows, in order.
fn past(data: &RegionData, after: i64) -> Vec<(i64, Bytes)> {
    let snapshot = data.snapshot().expect("readable");
    let (mut all, mut cursor) = (Vec::new(), (after, u32::MAX));
    loop {
        match snapshot
            .past_events(&whole(7).range(), cursor, i64::MAX, false, &mut ChangeReadAhead::default())
            .expect("readable")
        {
            EventPage::Events { events, next } => {
                all.extend(
                    events.into_iter().map(|event| (event.revision, user_key(&event.event.kv.expect("kv").key))),
                );
                match next {
                    Some(next) => cursor = next,
                    None => return all,
                }
            }
            EventPage::Compacted(boundary) => panic!("compacted below {boundary}"),
        }
    }
}

#[test]
fn a_watch_from_below_the_merge_sees_the_events_of_both_sides_and_one_from_above_those_since() {
    for seed in 0..4 {
        let Merged { _dir, db, data, region, mut history, mut random, before } = scene(seed, seed % 2 == 0, false);
        let other = if region.id == 7 { 8 } else { 7 };
        let in_memory_above = data.snapshot().expect("readable").published().recent.complete_above();
        assert_eq!(in_memory_above, 1, "watches continue without a walk over all versions");
        for _ in 0..40 {
            let txn = history.txn(&mut random, KEYS);
            data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
        }
        let wanted = |after: i64| {
            let mut all: Vec<(i64, Bytes)> = Vec::new();
            for (key, versions) in &history.versions {
                all.extend(versions.iter().filter(|(at, _)| *at > after).map(|(at, _)| (*at, key.clone())));
            }
            all.sort_unstable();
            all
        };
        let sorted = |mut found: Vec<(i64, Bytes)>| {
            assert!(found.is_sorted_by_key(|(revision, _)| *revision), "in order");
            found.sort_unstable();
            found
        };
        let reopened = RegionData::open(Arc::clone(&db), &region, Arc::default());
        for after in [0, 5, before / 2, before - 1, before, before + 1, history.revision - 3] {
            assert_eq!(sorted(past(&data, after)), wanted(after), "after {after}, merged at {before}");
            assert_eq!(sorted(past(&reopened, after)), wanted(after), "after {after}, once restarted");
        }
        // No events of the absorbed region are left after the next spill.
        db.spill().expect("written");
        let events = db.cf_handle(EVENTS).expect("a family");
        let mut rows = db.raw_iterator_cf_opt(events, ReadOptions::default());
        rows.seek(u64::to_be_bytes(other));
        let left = rows.key().is_some_and(|row| row.starts_with(&u64::to_be_bytes(other)));
        assert!(!left, "{:02x?}", rows.key());
    }
}

/// Right after a start, a region leaves out records that are newer than its mark. Those of a merge are not among them.
#[test]
fn a_merge_right_after_a_start_brings_keys_that_count() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let (left, right) = sides();
    let start = |region: &Region| RegionData::open(Arc::clone(&db), region, Arc::default());
    for (region, at, revision) in [(&left, 1, 2), (&right, 30, 3)] {
        let change = pb::Change { key: key(at), create_revision: revision, version: 1, ..pb::Change::default() };
        apply(&start(region), revision, vec![change]);
    }
    let (data, other) = (start(&left), start(&right));
    let merged = join(&db, (&left, &data), (&right, &other));
    assert_eq!(data.count(&merged.range(), &[]), Ok(2));
}

/// Each half continues, and can be split off again at once: the history of the other side is found through its keys.
#[test]
fn a_merged_region_is_split_again() {
    let Merged { _dir, db, data, mut history, mut random, before, .. } = scene(9, true, true);
    let (left, right) = sides();
    let epoch = Some(RegionEpoch { conf_ver: 1, version: 5 });
    data.on_region(&Region { epoch, ..left });
    let child = Region { id: 9, epoch, ..right };
    let other = RegionData::open_child(db, &child, Arc::default(), &mut || Some(data.max_applied()));
    other.inherit(&data);
    for _ in 0..40 {
        step(&mut history, &mut random, &data, &other);
    }
    for revision in [before - 2, before, before + 1, history.revision] {
        let range = child.range();
        assert_eq!(scanned(&other.snapshot().expect("readable"), &range, revision), history.live(&range, revision));
    }
}

/// What a region has cached before a split may be outdated when the keys return.
#[test]
fn what_has_changed_elsewhere_is_read_anew_when_it_comes_back() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let (left, right) = sides();
    let data = RegionData::open(Arc::clone(&db), &whole(7), Arc::default());
    let mut random = TestRng(0x7e1d);
    let mut history = HistoryModel { revision: 1, ..Default::default() };
    for _ in 0..40 {
        let txn = history.txn(&mut random, KEYS);
        data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    }
    for _ in 0..3 {
        data.on_region(&left);
        let other = RegionData::open(Arc::clone(&db), &right, Arc::default());
        other.inherit(&data);
        for _ in 0..40 {
            step(&mut history, &mut random, &data, &other);
        }
        join(&db, (&left, &data), (&right, &other));
        data.build_counts().expect("counted");
        for _ in 0..40 {
            check(&data, &history, history.revision, &mut random, KEYS);
            let txn = history.txn(&mut random, KEYS);
            data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
        }
    }
}

#[test]
fn leases_come_with_the_range_and_locks_forbid_a_merge() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let (left_region, right_region) = sides();
    let left = RegionData::open(Arc::clone(&db), &left_region, Arc::default());
    let right = RegionData::open(Arc::clone(&db), &right_region, Arc::default());
    let lease = LeaseRow { id: 5, lease: Some(StoredLease { ttl: 10, ..Default::default() }), keeps_ranges: false };
    left.apply(&[], &[], &[lease], WriteBatch::default()).expect("applied");
    let token = Some(LockToken { region_id: 7, term: 1, seq: 1 });
    let range = LockRange { start: key(1), end: key(2), exclusive: true };
    let lock = StoredLock { token, ranges: vec![range], primary: key(1), ..Default::default() };
    let row = |lock| LockRow { key: key(1), token, lock };
    left.apply(&[], &[row(Some(lock))], &[], WriteBatch::default()).expect("applied");
    for (target, source) in [(&left_region, &right_region), (&right_region, &left_region)] {
        let rejected = merge(&db, &CompactionBoundary::default(), target, source, &mut WriteBatch::default());
        assert!(rejected.is_err_and(|why| why.0.contains("locks or records")));
    }
    left.apply(&[], &[row(None)], &[], WriteBatch::default()).expect("applied");
    join(&db, (&right_region, &right), (&left_region, &left));
    assert_eq!(right.leases().expect("readable").iter().map(|(id, _)| *id).collect::<Vec<_>>(), [5]);
    assert_eq!(right.leases_in(&right_region.range()).expect("readable"), []);
}

#[test]
fn the_size_of_a_merged_region_is_that_of_both() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let (left_region, right_region) = sides();
    let left = RegionData::open(Arc::clone(&db), &left_region, Arc::default());
    let right = RegionData::open(Arc::clone(&db), &right_region, Arc::default());
    let put = |n: u64, revision: i64| pb::Change {
        key: user_key(format!("k{:03}/{revision}", n).as_bytes()),
        create_revision: revision,
        version: 1,
        value: vec![b'v'; 400].into(),
        ..Default::default()
    };
    for revision in 2..402 {
        apply(&left, revision * 2, vec![put(5, revision)]);
        apply(&right, revision * 2 + 1, vec![put(25, revision)]);
    }
    let (before_left, before_right) = (left.approximate_size().0, right.approximate_size().0);
    assert!(before_left > 100_000 && before_right > 100_000, "{before_left} {before_right}");
    join(&db, (&left_region, &left), (&right_region, &right));
    left.build_counts().expect("counted");
    let (bytes, keys) = left.approximate_size();
    assert_eq!(keys, 800);
    let both = before_left + before_right;
    assert!(bytes >= both / 10 * 9 && bytes <= both / 10 * 12, "{bytes} instead of {both}");
}
