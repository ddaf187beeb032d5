//! That dead rows give their space back, and what that costs.

use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest};
use braid_proto::id::RegionId;
use braid_proto::key::user_key;
use braid_proto::pb::{Change, LockRow, LockToken, RangeDelete, Region, TxnEffect, region_request, region_response};
use braid_rows::{IteratorMode, LiveFile, WouldBlockReason, WriteBatch, try_nonblocking};
use braid_scripts::rng::TestRng;
use braid_store_core::record::put_varint;
use rocksdb::perf;

use super::*;
use crate::disk::space::{SpaceLimits, SpaceMonitor};
use crate::engine::{EngineOptions, MemtableSizes, RegionData, StoredKey, column_families};
use crate::tests::{TestStore, until};

const LIMIT: Duration = Duration::from_secs(60);

pub fn file(level: i32, start: &str, end: &str, size: usize) -> LiveFile {
    LiveFile {
        column_family_name: HISTORY.to_owned(),
        name: String::new(),
        size,
        level,
        start_key: Some(start.into()),
        end_key: Some(end.into()),
        num_entries: 1,
        num_deletions: 0,
    }
}

pub fn range(start: &str, end: &str) -> DataRange {
    DataRange { cf: LATEST, start: start.into(), end: end.into() }
}

/// A database in which RocksDB starts no compaction by itself.
pub fn open(dir: &tempfile::TempDir) -> (Arc<DB>, Arc<CompactionBoundary>) {
    let mut options = braid_rows::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let (engine, boundary) =
        (EngineOptions { block_cache_bytes: 4 << 20, memtable_bytes: 1 << 20 }, CompactionBoundary::default());
    boundary.hold_compactions();
    let db = DB::open_cf_descriptors(&options, dir.path(), column_families(&engine, &boundary));
    let db = Arc::new(db.expect("a database"));
    boundary.open(&db).expect("readable");
    (db, Arc::new(boundary))
}

/// Bytes that cannot be compressed.
fn noise(bytes: usize) -> Vec<u8> {
    TestRng::new(1).bytes(bytes)
}

fn wanting(want: SpacePressure) -> ReclaimDemand {
    ReclaimDemand { pressure: want, ..ReclaimDemand::default() }
}

/// Does all that is due at `now`, and returns the number of rewrites.
fn work(reclaimer: &mut Reclaimer, need: ReclaimDemand, regions: Option<&RegionRegistry>, now: Instant) -> usize {
    let mut step = || {
        reclaimer.find_work(need, regions, now).expect("readable");
        (!reclaimer.is_idle()).then(|| reclaimer.step(need).expect("rewritten"))
    };
    std::iter::from_fn(&mut step).count()
}

/// Does what a store with room does after its start. Returns the mebibytes in files.
fn swept(store: &TestStore) -> u64 {
    let mut reclaimer = Reclaimer::new(store.host.db(), Arc::clone(&store.context.boundary));
    for survey in 0..=SETTLED_SURVEYS {
        work(&mut reclaimer, ReclaimDemand::default(), Some(&store.regions), Instant::now() + SURVEY * survey);
    }
    store.host.data_bytes() >> 20
}

#[test]
fn a_pass_writes_what_it_keeps_once_while_clients_write() {
    let dir = tempfile::tempdir().expect("a folder");
    let (db, boundary) = open(&dir);
    let (history, mut dice) = (db.cf_handle(HISTORY).expect("a family"), TestRng::new(1));
    let mut supersede = |revision: i64| {
        let mut row = Vec::new();
        put_varint(&mut row, revision.unsigned_abs());
        row.extend_from_slice(&[0, 0, 1, 0, 1]);
        row.extend(dice.bytes(4 << 10));
        let key = StoredKey::History { key: user_key(&dice.bytes(8)), revision: 1, sub: 0 };
        db.put_cf(history, key.encode(), row).expect("written");
    };
    // Several files in the last level, and several in level 0 that span all of them.
    db.set_options_cf(history, &[("target_file_size_base", "131072")]).expect("an option");
    for revision in 1..=600 {
        supersede(revision);
        match revision {
            300 => db.compact_range_cf(history, None::<&[u8]>, None::<&[u8]>),
            100 | 400 | 500 => db.flush_cf(history).expect("flushed"),
            _ => {}
        }
    }
    let files = || db.live_files().expect("readable").into_iter().filter(|file| file.column_family_name == HISTORY);
    assert!(files().count() > 8);
    boundary.raise(201).expect("written");

    let mut reclaimer = Reclaimer::new(Arc::clone(&db), Arc::clone(&boundary));
    let (need, mut written) = (ReclaimDemand { is_awaited: true, ..ReclaimDemand::default() }, 0);
    while !reclaimer.find_work(need, None, Instant::now()).expect("readable") {
        let before: Vec<String> = files().map(|file| file.name).collect();
        supersede(601);
        reclaimer.step(need).expect("rewritten");
        written += files().filter(|file| !before.contains(&file.name)).map(|file| file.size).sum::<usize>();
    }
    let (kept, left) = (400 * (4 << 10), files().map(|file| file.size).sum::<usize>());
    assert!((kept..kept * 11 / 10).contains(&left), "{left} bytes are left of {kept}");
    assert_eq!((written, boundary.dropped()), (left, 201));
}

#[test]
fn only_rewrites_for_which_nobody_waits_have_low_priority() {
    let dir = tempfile::tempdir().expect("a folder");
    let (db, boundary) = open(&dir);
    let reclaimer = Reclaimer::new(db, boundary);
    let physical = ReclaimDemand { is_awaited: true, ..ReclaimDemand::default() };
    let needs = [ReclaimDemand::default(), physical, wanting(SpacePressure::Short), wanting(SpacePressure::Full)];
    let expected = [Priority::Low, Priority::Normal, Priority::Normal, Priority::Normal];
    assert_eq!(needs.map(|need| reclaimer.priority(need)), expected);
}

#[test]
fn cancelled_rewrite_keeps_its_file_and_is_no_error() {
    let dir = tempfile::tempdir().expect("a folder");
    let (db, _boundary) = open(&dir);
    flush_version(&db, 1);
    let history = || db.live_files().expect("readable").into_iter().find(|file| file.column_family_name == HISTORY);
    let before = history().expect("a file");
    cancel_rewrites(&db);
    let outcome = rewrite::in_place(db.disk().expect("on disk"), &before, 0, Priority::Low).expect("no error");
    assert_eq!((outcome, history().expect("a file").name), (FileRewriteOutcome::Taken, before.name));
}

/// Writes a file of history with one version of `key`, which has ended at revision 5.
fn flush_version(db: &DB, key: u8) {
    let history = db.cf_handle(HISTORY).expect("a family");
    let key = StoredKey::History { key: user_key(&[key]), revision: 1, sub: 0 };
    db.put_cf(history, key.encode(), [5_u8, 0, 0, 1, 0, 1]).expect("written");
    db.flush_cf(history).expect("flushed");
}

#[test]
fn a_full_store_begins_with_its_history_and_no_kind_of_rewrite_starves() {
    let dir = tempfile::tempdir().expect("a folder");
    let (db, boundary) = open(&dir);
    (0..20).for_each(|key| flush_version(&db, key));
    let order = |want: SpacePressure, steps: usize| {
        let mut reclaimer = Reclaimer::new(Arc::clone(&db), Arc::clone(&boundary));
        reclaimer
            .find_work(ReclaimDemand { is_awaited: true, ..wanting(want) }, None, Instant::now())
            .expect("readable");
        let job = |name| CompactRangeJob { range: range(name, "z"), dead_bytes: u64::MAX };
        let next = |_| {
            (reclaimer.tombstone_job, reclaimer.jobs) = (Some(job("r")), vec![job("j")]);
            match reclaimer.take_next(want).expect("work") {
                Rewrite::Range(job) => char::from(job.range.start[0]),
                Rewrite::Prefix(_) => 'p',
                Rewrite::Run(_) => 'm',
                Rewrite::File(_) => 'f',
            }
        };
        (0..steps).map(next).collect::<String>()
    };
    assert_eq!(order(SpacePressure::Nothing, 6), "rjfrjf");
    assert_eq!(order(SpacePressure::Full, 20), "f".repeat(16) + "rjff");
}

/// Applies the puts of one key at `revisions`, which continue those from revision 2 on.
fn overwrite(data: &RegionData, revisions: std::ops::Range<i64>) {
    for revision in revisions {
        let supersedes = if revision == 2 { 0 } else { revision - 1 };
        let change =
            Change { key: user_key(b"k"), supersedes, create_revision: 2, version: revision - 1, ..Change::default() };
        let txn = TxnEffect { revision, changes: vec![change], ..TxnEffect::default() };
        data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    }
}

/// Such a store accepts puts, but no leaders or replicas. Drains that need it would wait until the next compaction.
#[test]
fn store_short_of_space_drops_history_that_a_lagging_replica_writes_after_the_pass() {
    let dir = tempfile::tempdir().expect("a folder");
    let (db, boundary) = open(&dir);
    let region = Region { id: 1, ..Region::default() };
    let data = RegionData::open(Arc::clone(&db), &region, Arc::clone(&boundary));
    let versions_after = |pressure, db: &Arc<DB>, boundary: &Arc<CompactionBoundary>| {
        work(&mut Reclaimer::new(Arc::clone(db), Arc::clone(boundary)), wanting(pressure), None, Instant::now());
        db.iterator_cf(db.cf_handle(HISTORY).expect("a family"), IteratorMode::Start).count()
    };
    overwrite(&data, 2..10);
    boundary.raise(100).expect("written");
    assert_eq!((versions_after(SpacePressure::WasFull, &db, &boundary), boundary.dropped()), (0, 100));

    overwrite(&data, 10..20);
    assert_eq!(versions_after(SpacePressure::Nothing, &db, &boundary), 10, "a store with space leaves it to RocksDB");
    assert_eq!(versions_after(SpacePressure::Short, &db, &boundary), 0);
    assert!(!boundary.has_late_history(), "one pass is enough");

    overwrite(&data, 20..30);
    db.spill().expect("written");
    drop((data, boundary, db));
    let (db, boundary) = open(&dir);
    let history = db.cf_handle(HISTORY).expect("a family");
    assert_eq!(db.iterator_cf(history, IteratorMode::Start).count(), 10);
    assert_eq!(versions_after(SpacePressure::Short, &db, &boundary), 0, "after a restart too");
}

#[test]
fn a_pass_takes_a_newer_file_that_begins_with_a_dead_row() {
    let dir = tempfile::tempdir().expect("a folder");
    let (db, boundary) = open(&dir);
    flush_version(&db, 1);
    boundary.raise(9).expect("written");
    let mut reclaimer = Reclaimer::new(Arc::clone(&db), Arc::clone(&boundary));
    let need = ReclaimDemand { is_awaited: true, ..ReclaimDemand::default() };
    assert!(!reclaimer.find_work(need, None, Instant::now()).expect("readable"));
    flush_version(&db, 2);
    work(&mut reclaimer, need, None, Instant::now());
    let history = db.cf_handle(HISTORY).expect("a family");
    assert_eq!((db.iterator_cf(history, IteratorMode::Start).count(), boundary.dropped()), (0, 9));
}

#[test]
fn what_was_deleted_gives_its_bytes_back_though_nothing_more_is_written() {
    let dir = tempfile::tempdir().expect("a folder");
    let ((db, boundary), memtables) = (open(&dir), MemtableSizes::default());
    let (mut reclaimer, begun) = (Reclaimer::new(Arc::clone(&db), Arc::clone(&boundary)), Instant::now());
    let mut rewrites = |need, minutes: u32| work(&mut reclaimer, need, None, begun + LIMIT * minutes) > 0;
    let files = || db.live_files().expect("readable").iter().map(|file| file.size as u64).sum::<u64>();
    assert_eq!(memtables.bytes(&db), 0, "empty memtables have no data, though they take memory");
    let latest = db.cf_handle(LATEST).expect("a family");
    let value = noise(100 << 10);
    for n in 0..4u8 {
        db.put_cf(latest, [n], &value).expect("written");
    }
    let held = memtables.bytes(&db);
    assert!((400 << 10..600 << 10).contains(&held), "{held} bytes for four times 100 KiB");
    assert!(!rewrites(ReclaimDemand { is_at_quota: true, ..ReclaimDemand::default() }, 0), "only memory is in the way");
    assert_eq!(memtables.bytes(&db), 0, "it is in files now");
    assert!(files() >= 400 << 10);

    let full = wanting(SpacePressure::Full);
    assert!(rewrites(full, 0));
    for n in 0..3u8 {
        db.delete_cf(latest, [n]).expect("written");
    }
    assert!(!rewrites(full, 0), "it rests");
    assert!(rewrites(full, 1));
    assert!(files() < 150 << 10, "{} bytes for one value", files());
    boundary.raise(7).expect("written");
    assert!(rewrites(full, 1), "history below @7 may go now, and nobody waits for that");
    // The pass has recorded its end.
    rewrites(full, 2);
    assert!(!rewrites(full, 3), "nothing has changed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_quota_is_left_by_a_delete_and_a_compaction_of_its_revision() {
    let store = TestStore::open(1);
    let dir = tempfile::tempdir().expect("a folder");
    let space = SpaceMonitor::new(dir.path().into(), SpaceLimits { quota_bytes: 4 << 20, free_bytes_min: 0 });
    let boundary = &store.context.boundary;
    let mut reclaimer = Reclaimer::new(store.host.db(), Arc::clone(boundary));
    let mut check = || {
        space.refresh(space.measure(&store.host));
        let want = if space.takes_puts() { SpacePressure::Nothing } else { SpacePressure::Full };
        work(&mut reclaimer, ReclaimDemand { is_at_quota: space.is_short(), ..wanting(want) }, None, Instant::now());
        space.takes_puts()
    };
    let value = noise(256 << 10);
    let put = async |key: usize| {
        let put = PutRequest { key: format!("k{key}").into(), value: value.clone().into(), ..Default::default() };
        let response = store.call(1, region_request::Op::Put(put)).await;
        matches!(response.result, Some(region_response::Result::Put(_)))
    };
    until("it leads", async || put(0).await).await;
    for _ in 0..2 {
        let mut puts = 0;
        while check() {
            assert!(put(puts).await && puts < 100);
            puts += 1;
        }
        assert!(puts > 8, "full after {puts} puts");
        // One by one, because a region reads no more than some megabytes for one request.
        let mut revision = 0;
        for key in 0..puts {
            let delete = DeleteRangeRequest { key: format!("k{key}").into(), ..Default::default() };
            let deleted = store.call(1, region_request::Op::DeleteRange(delete)).await.result;
            let Some(region_response::Result::DeleteRange(deleted)) = deleted else { panic!("{deleted:?}") };
            revision = deleted.header.expect("a header").revision;
        }
        assert_eq!(boundary.raise(revision), Ok(true));
        let checks = (0..10).take_while(|_| !check()).count();
        assert!(checks < 3, "puts are refused after {checks} checks");
    }
    drop(reclaimer);
    store.close().await;
}

#[test]
fn a_store_with_room_sweeps_when_the_moves_have_ended() {
    let due = |want| {
        let mut survey = RegionSurvey::default();
        (0..20).filter(|at| survey.are_gaps_due([0, 3].contains(at), want)).collect::<Vec<_>>()
    };
    assert_eq!(due(SpacePressure::Nothing), [7, 11, 19]);
    assert_eq!(due(SpacePressure::Short), [0, 1, 2, 3, 4, 5, 7, 11, 19]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_space_of_a_replica_that_has_left_comes_back() {
    let store = TestStore::open(0);
    let (db, value) = (store.host.db(), noise(1 << 20));
    let latest = db.cf_handle(LATEST).unwrap();
    (0..4).for_each(|key| db.put_cf(latest, [b'a', key], &value).unwrap());
    assert_eq!(swept(&store), 4, "rows that are not deleted stay, as those of an arriving replica must");
    let mut batch = WriteBatch::new();
    batch.delete_range_cf(latest, vec![b'a'], vec![b'a', 3]);
    db.write(batch).unwrap();
    assert_eq!(swept(&store), 1);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_space_of_a_delete_comes_back_with_its_compaction() {
    let store = TestStore::open(1);
    let apply = |revision, keys: u8, change: Change| {
        let changes = (0..keys).map(|key| Change { key: user_key(&[b'a', key]), ..change.clone() }).collect();
        let txns = [TxnEffect { revision, changes, subs: Vec::new() }];
        store.regions.get(RegionId(1)).unwrap().data().apply(&txns, &[], &[], WriteBatch::new()).unwrap();
        flush_families(&store.host.db(), &FAMILIES).unwrap();
    };
    apply(2, 4, Change { value: noise(1 << 20).into(), create_revision: 2, version: 1, ..Change::default() });
    apply(3, 3, Change { supersedes: 2, delete: true, ..Change::default() });
    assert!(swept(&store) >= 4);
    store.context.boundary.raise(3).unwrap();
    assert_eq!(swept(&store), 1);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_delete_gets_the_reserve_once_it_is_compacted_and_nothing_else_makes_room() {
    let store = TestStore::open(1);
    let token = Some(LockToken { region_id: 1, term: 1, seq: 1 });
    let wipes = vec![RangeDelete { start: user_key(b"a"), end: user_key(b"b"), ..RangeDelete::default() }];
    let lock = Some(StoredLock { token, revision: 3, wipes, ..StoredLock::default() });
    let rows = [LockRow { key: user_key(b"a"), token, lock }];
    let region = store.regions.get(RegionId(1)).unwrap();
    // A new leader would continue the delete.
    let begun = Instant::now();
    until("it leads", async || region.leads()).await;
    region.data().apply(&[], &rows, &[], WriteBatch::new()).unwrap();
    drop(region);

    let mut reclaimer = Reclaimer::new(store.host.db(), Arc::clone(&store.context.boundary));
    let mut asks = |want, second| {
        work(&mut reclaimer, wanting(want), Some(&store.regions), begun + Duration::from_secs(second));
        braid_host::take_reserve_request()
    };
    assert_eq!([asks(SpacePressure::Stuck, 0), asks(SpacePressure::Stuck, 60)], [false, false], "it is not compacted");
    store.context.boundary.raise(3).unwrap();
    assert_eq!([asks(SpacePressure::Full, 61), asks(SpacePressure::Full, 120)], [false, false], "it has room");
    assert_eq!(
        [asks(SpacePressure::Stuck, 121), asks(SpacePressure::Stuck, 122), asks(SpacePressure::Stuck, 130)],
        [false, false, true]
    );
    store.close().await;
}

/// The rows that RocksDB steps over to find the head of a queue: on the thread of the connections, and once deletes are dropped.
async fn steps_after(jobs: u32) -> [u64; 2] {
    let store = TestStore::open(1);
    let db = store.host.db();
    let latest = db.cf_handle(LATEST).unwrap();
    (0..=jobs).for_each(|key| db.put_cf(latest, key.to_be_bytes(), "job").unwrap());
    db.flush_cf(latest).unwrap();
    (0..jobs).for_each(|key| db.delete_cf(latest, key.to_be_bytes()).unwrap());
    db.spill().unwrap();
    let steps = || {
        perf::set_perf_stats(perf::PerfStatsLevel::EnableCount);
        let mut counted = perf::PerfContext::default();
        counted.reset();
        _ = try_nonblocking(false, || db.iterator_cf(latest, IteratorMode::Start).next());
        counted.metric(perf::PerfMetric::InternalDeleteSkippedCount)
            + counted.metric(perf::PerfMetric::InternalKeySkippedCount)
    };
    let littered = steps();
    store.context.reads_hit_tombstones.store(true, Ordering::Relaxed);
    swept(&store);
    let found = [littered, steps()];
    store.close().await;
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_times_as_many_deleted_rows_cost_a_read_the_same() {
    let (few, many) = (steps_after(3_000).await, steps_after(30_000).await);
    assert!(few == many && few[1] < few[0] / 100, "{few:?}, {many:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_gives_up_among_many_deletes_until_they_are_dropped() {
    let store = TestStore::open(1);
    let db = store.host.db();
    let latest = db.cf_handle(LATEST).unwrap();
    (0..10_000_u32).for_each(|key| db.delete_cf(latest, key.to_be_bytes()).unwrap());
    db.spill().unwrap();
    let read = || try_nonblocking(false, || db.iterator_cf(latest, IteratorMode::Start).count());
    assert_eq!(read(), Err(WouldBlockReason::Deletes));
    store.context.reads_hit_tombstones.store(true, Ordering::Relaxed);
    swept(&store);
    let begun = Instant::now();
    while read() != Ok(0) {
        assert!(begun.elapsed() < LIMIT, "they are still there");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    store.close().await;
}
