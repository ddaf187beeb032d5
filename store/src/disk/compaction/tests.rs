//! When a pass is made, what it covers, and that it really drops history.

use std::sync::mpsc;

use braid_proto::id::RegionId;
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{self, Region, RegionEpoch, TxnEffect};
use braid_rows::{IteratorMode, Options, WriteBatch};
use braid_scripts::rng::TestRng;
use tempfile::TempDir;

use super::*;
use crate::engine::{
    ChangeReadAhead, EVENTS, EngineOptions, EngineReadError, EventPage, HISTORY, RegionData, column_families,
};
use crate::tests::TestStore;

/// Only ends a test that hangs. A pass rests four times as long as it works, so a busy machine prolongs it greatly.
const LIMIT: Duration = Duration::from_secs(180);
const MB: u64 = 1 << 20;

#[test]
fn events_are_kept_for_longer_than_an_election_may_take() {
    for seconds in [1, 10, 50] {
        let elections = ElectionTiming::new(Duration::ZERO, Duration::from_secs(seconds));
        assert!(grace(elections) > 2 * elections.timeout(), "{elections:?}");
    }
}

#[test]
fn a_pass_that_is_waited_for_is_made_once_the_boundary_allows_it() {
    let waits = |drop_below| ClusterRevisions { drop_below, ..Default::default() };
    assert!(!is_awaited(waits(0), 500, 0));
    assert!(is_awaited(waits(500), 500, 499));
    assert!(!is_awaited(waits(500), 499, 0), "the boundary is still below");
    assert!(!is_awaited(waits(500), 600, 500), "done");
}

struct CompactionFixture {
    _dir: TempDir,
    db: Arc<DB>,
    boundary: Arc<CompactionBoundary>,
    data: RegionData,
    passes: mpsc::Receiver<()>,
    compaction: CompactionWorker,
}

impl CompactionFixture {
    /// One key with a version at each revision from 2 to `newest`, each of `bytes`.
    fn new(newest: i64, bytes: usize) -> Self {
        Self::patient(newest, bytes, Duration::ZERO)
    }

    /// The same, where events are kept for `grace`.
    fn patient(newest: i64, bytes: usize, grace: Duration) -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let boundary = Arc::new(CompactionBoundary::default());
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let engine = EngineOptions { block_cache_bytes: 4 << 20, memtable_bytes: 1 << 20 };
        let db = DB::open_cf_descriptors(&options, dir.path(), column_families(&engine, &boundary));
        let db = Arc::new(db.expect("a database"));
        boundary.open(&db).expect("readable");
        let region = Region { id: 7, epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }), ..Default::default() };
        let data = RegionData::open(Arc::clone(&db), &region, Arc::clone(&boundary));
        let mut random = TestRng::new(1);
        for revision in 2..=newest {
            let value = random.bytes(bytes);
            let change = pb::Change {
                key: user_key(b"k"),
                supersedes: if revision == 2 { 0 } else { revision - 1 },
                create_revision: 2,
                version: revision - 1,
                value: value.into(),
                ..Default::default()
            };
            let txn = TxnEffect { revision, changes: vec![change], ..Default::default() };
            data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
        }
        let (pass, passes) = mpsc::channel();
        let compaction =
            CompactionWorker::start(Arc::clone(&db), Arc::clone(&boundary), grace, Duration::ZERO, move || {
                _ = pass.send(())
            });
        Self { _dir: dir, db, boundary, data, passes, compaction: compaction.expect("a thread") }
    }

    fn versions(&self) -> usize {
        let history = self.db.cf_handle(HISTORY).expect("a family of the engine");
        self.db.iterator_cf(history, IteratorMode::Start).count()
    }

    fn wait_for_boundary(&self, boundary: i64) {
        let begin = Instant::now();
        while self.boundary.get() < boundary {
            assert!(begin.elapsed() < LIMIT, "the boundary is not raised");
            std::thread::yield_now();
        }
    }
}

#[test]
fn a_wait_for_the_disk_makes_a_pass_however_little_there_is() {
    let scene = CompactionFixture::new(20, 10);
    scene.compaction.notify(ClusterRevisions { compacted: 15, drop_below: 0, newest: 20 });
    scene.wait_for_boundary(15);
    scene.compaction.notify(ClusterRevisions { compacted: 15, drop_below: 15, newest: 20 });
    scene.passes.recv_timeout(LIMIT).expect("a pass");
    assert_eq!(scene.compaction.dropped_below(), 15);
    // The versions of 14 to 19: superseded at 15 to 20.
    assert_eq!(scene.versions(), 6);
    assert_eq!(scene.data.get_at(&user_key(b"k"), 14), Err(EngineReadError::Compacted));
    assert_eq!(scene.data.get_at(&user_key(b"k"), 15).map(|found| found.map(|it| it.mod_revision)), Ok(Some(15)));
}

#[test]
fn a_pass_is_made_by_itself_once_it_frees_enough() {
    let (newest, bytes) = (600, 128 << 10);
    let scene = CompactionFixture::new(newest, bytes);
    scene.compaction.notify(ClusterRevisions { compacted: 100, drop_below: 0, newest });
    scene.wait_for_boundary(100);
    scene.compaction.notify(ClusterRevisions { compacted: 400, drop_below: 0, newest });
    scene.passes.recv_timeout(LIMIT).expect("a pass");
    assert_eq!(scene.compaction.dropped_below(), 400);
    assert_eq!(scene.versions(), 201);
    assert!(scene.passes.try_recv().is_err(), "one pass: the first boundary freed too little");
}

/// Nothing is written after the delete, and its own revision is the newest that can be compacted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_deleted_is_free_once_that_revision_is_compacted() {
    let (keys, bytes) = (300, 128 << 10);
    let store = TestStore::open(1);
    let (db, boundary, (pass, passes)) = (store.host.db(), Arc::clone(&store.context.boundary), mpsc::channel());
    let done = move || _ = pass.send(());
    let compaction = CompactionWorker::start(db, boundary, Duration::ZERO, Duration::ZERO, done).expect("a thread");
    compaction.attach_regions(&store.regions);
    let value = TestRng::new(1).bytes(bytes);
    let key = |revision: i64| user_key(format!("k{revision}").as_bytes());
    let apply = |revision, changes| {
        let txn = TxnEffect { revision, changes, ..Default::default() };
        let region = store.regions.get(RegionId(1)).expect("a region");
        region.data().apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    };
    let newest = keys + 2;
    for revision in 2..newest {
        let value = value.clone().into();
        let put = pb::Change { key: key(revision), create_revision: revision, version: 1, value, ..Default::default() };
        apply(revision, vec![put]);
    }
    let delete = |revision| pb::Change { key: key(revision), supersedes: revision, delete: true, ..Default::default() };
    apply(newest, (2..newest).map(delete).collect());
    let files = || store.host.data_bytes();
    // Full memtables are flushed in the background.
    let begin = Instant::now();
    while files() <= 32 * MB {
        assert!(begin.elapsed() < LIMIT, "only {} bytes are in files", files());
        tokio::task::yield_now().await;
    }
    compaction.notify(ClusterRevisions { compacted: newest, drop_below: 0, newest });
    passes.recv_timeout(LIMIT).expect("a pass");
    assert!(files() < MB, "{} bytes are left", files());
    drop(compaction);
    store.close().await;
}

#[test]
fn stopping_does_not_wait_for_a_pass_and_nothing_heard_falls() {
    let scene = CompactionFixture::new(3, 10);
    scene.compaction.notify(ClusterRevisions { compacted: 3, drop_below: 0, newest: 3 });
    scene.wait_for_boundary(3);
    scene.compaction.notify(ClusterRevisions { compacted: 2, drop_below: 0, newest: 2 });
    scene.compaction.stop();
    assert_eq!(scene.boundary.get(), 3);
    scene.compaction.notify(ClusterRevisions { compacted: 3, drop_below: 3, newest: 3 });
    assert!(scene.passes.try_recv().is_err());
}

#[test]
fn compaction_keeps_events_for_running_watches() {
    let scene = CompactionFixture::patient(20, 10, Duration::from_secs(3600));
    scene.compaction.notify(ClusterRevisions { compacted: 15, drop_below: 0, newest: 20 });
    scene.wait_for_boundary(15);
    assert_eq!((scene.data.boundary(), scene.data.floor()), (15, 0));
    assert_eq!(scene.data.get_at(&user_key(b"k"), 14), Err(EngineReadError::Compacted), "reads are refused at once");
    let history = scene.db.cf_handle(HISTORY).expect("a family of the engine");
    let events = scene.db.cf_handle(EVENTS).expect("a family of the engine");
    for family in [history, events] {
        scene.db.flush_cf(family).expect("written");
        scene.db.compact_range_cf(family, None::<&[u8]>, None::<&[u8]>);
    }
    let all = KeyRange { start: user_key(b""), end: Default::default() };
    let past = scene.data.read_view(&|| true).snapshot().expect("readable").past_events(
        &all,
        (4, u32::MAX),
        i64::MAX,
        true,
        &mut ChangeReadAhead::default(),
    );
    let Ok(EventPage::Events { events, next: None }) = past else { panic!("{past:?}") };
    assert_eq!(events.iter().map(|event| event.revision).collect::<Vec<_>>(), (5..=20).collect::<Vec<_>>());
    assert!(events.iter().all(|event| event.event.prev_kv.is_some()), "with what was there before");
    // They are kept over a restart too: the next leader may be a store that has just been restarted.
    let after_a_start = || {
        let boundary = CompactionBoundary::default();
        boundary.open(&scene.db).expect("readable");
        (boundary.get(), boundary.floor())
    };
    assert_eq!(after_a_start(), (0, 0));
    // If somebody waits for the disk space, they are given up.
    scene.compaction.notify(ClusterRevisions { compacted: 15, drop_below: 15, newest: 20 });
    scene.passes.recv_timeout(LIMIT).expect("a pass");
    assert_eq!((scene.data.floor(), after_a_start()), (15, (15, 15)));
    let past = scene.data.read_view(&|| true).snapshot().expect("readable").past_events(
        &all,
        (4, u32::MAX),
        i64::MAX,
        true,
        &mut ChangeReadAhead::default(),
    );
    assert_eq!(past, Ok(EventPage::Compacted(15)));
}

#[test]
fn a_wait_for_the_disk_gives_up_only_what_it_waits_for() {
    let scene = CompactionFixture::patient(20, 10, Duration::from_secs(3600));
    // Somebody waits for a compaction at 12, and the next one has already been made.
    scene.compaction.notify(ClusterRevisions { compacted: 15, drop_below: 12, newest: 20 });
    scene.passes.recv_timeout(LIMIT).expect("a pass");
    assert_eq!(scene.compaction.dropped_below(), 12);
    assert_eq!((scene.data.boundary(), scene.data.floor()), (15, 12), "watches and backups may need the rest");
}

#[test]
fn floor_stops_at_a_hold_until_it_is_released() {
    let scene = CompactionFixture::new(20, 10);
    let mut floor = 0;
    for (active, expected) in [(Some(7), 7), (None, 15)] {
        scene.compaction.set_held(HeldRevisions { active, interrupted: None });
        scene.compaction.notify(ClusterRevisions { compacted: 15, drop_below: 0, newest: 20 });
        let begin = Instant::now();
        while scene.boundary.floor() == floor {
            assert!(begin.elapsed() < LIMIT, "the floor is not raised");
            std::thread::yield_now();
        }
        floor = scene.boundary.floor();
        assert_eq!(floor, expected);
    }
}

#[test]
fn hold_of_an_interrupted_backup_yields_before_the_disk_is_full() {
    let held = HeldRevisions { active: Some(9), interrupted: Some(5) };
    assert_eq!([SpacePressure::Nothing, SpacePressure::Short].map(|want| floor_max(held, want)), [5, 9]);
}

#[test]
fn hold_of_an_interrupted_backup_yields_only_to_a_blocked_prefix_with_history() {
    let scene = CompactionFixture::new(20, 10_000);
    scene.compaction.set_held(HeldRevisions { active: None, interrupted: Some(7) });
    for (prefix, floor) in [("other", 7), ("k", 15)] {
        let full = FullPrefix { prefix: prefix.into(), at_limit_since: Some(Instant::now()), is_blocked: true };
        scene.compaction.set_full_prefixes(vec![full]);
        scene.compaction.notify(ClusterRevisions { compacted: 15, drop_below: 0, newest: 20 });
        let begin = Instant::now();
        while scene.boundary.floor() != floor {
            assert!(begin.elapsed() < LIMIT, "the floor is not {floor}");
            std::thread::yield_now();
        }
    }
}
