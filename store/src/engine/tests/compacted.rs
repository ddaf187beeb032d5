//! Compaction: everything from the boundary on stays as it was. Reads below it are rejected, and the data below it is really deleted.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

struct CompactedFixture {
    dir: TempDir,
    db: Arc<DB>,
    boundary: Arc<CompactionBoundary>,
    data: RegionData,
    history: HistoryModel,
    /// (revision, sub, key) of every change, in order.
    made: Vec<(i64, u32, Bytes)>,
    random: TestRng,
}

const KEYS: u64 = 30;
const FAMILIES: [&str; 2] = [HISTORY, EVENTS];

impl CompactedFixture {
    fn new(seed: u64) -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let boundary = Arc::new(CompactionBoundary::default());
        let db = open_with(&dir, &boundary);
        boundary.open(&db).expect("readable");
        let data = RegionData::open(Arc::clone(&db), &region(), Arc::clone(&boundary));
        let random = TestRng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let history = HistoryModel { revision: 1, ..Default::default() };
        Self { dir, db, boundary, data, history, made: Vec::new(), random }
    }

    fn apply(&mut self, transactions: u64) {
        for _ in 0..transactions {
            let txn = self.history.txn(&mut self.random, KEYS);
            let changes = (0_u32..).zip(&txn.changes);
            self.made.extend(changes.map(|(sub, change)| (txn.revision, sub, change.key.clone())));
            self.data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
        }
    }

    fn flush(&self) {
        for family in FAMILIES {
            self.db.flush_cf(self.db.cf_handle(family).expect("a family of the engine")).expect("flushed");
        }
    }

    fn compact_all(&self) {
        for family in FAMILIES {
            let handle = self.db.cf_handle(family).expect("a family of the engine");
            self.db.compact_range_cf(handle, None::<&[u8]>, None::<&[u8]>);
        }
    }

    /// Compacts all history, or that of some keys.
    fn compact(&mut self) {
        for family in FAMILIES {
            let handle = self.db.cf_handle(family).expect("a family of the engine");
            if self.random.below(2) == 0 {
                self.db.compact_range_cf(handle, None::<&[u8]>, None::<&[u8]>);
            } else {
                let n = self.random.below(KEYS);
                let (from, to) = (format!(" k{n:03}"), format!(" k{:03}", n + 10));
                self.db.compact_range_cf(handle, Some(from), Some(to));
            }
        }
    }

    fn reopen(self) -> Self {
        let Self { dir, db, boundary, data, history, made, random } = self;
        let (was, applied) = ((boundary.get(), boundary.dropped()), data.max_applied());
        drop((db, boundary, data));
        let boundary = Arc::new(CompactionBoundary::default());
        let db = open_with(&dir, &boundary);
        boundary.open(&db).expect("readable");
        assert_eq!((boundary.get(), boundary.dropped()), was, "the boundary is durable");
        let data = RegionData::open(Arc::clone(&db), &region(), Arc::clone(&boundary));
        assert_eq!(data.max_applied(), applied, "known without events");
        Self { dir, db, boundary, data, history, made, random }
    }

    fn check_changes_after(&self, after: i64) {
        let mut found = Vec::new();
        let complete = self.data.snapshot().expect("readable").changes_after(after, &mut |change| {
            found.push((change.revision, change.sub, Bytes::copy_from_slice(change.key)));
            ControlFlow::Continue(())
        });
        let boundary = self.boundary.get();
        if after < boundary - 1 {
            assert_eq!(complete, Ok(Completeness::CompleteAbove(boundary - 1)), "after {after}");
            return;
        }
        assert_eq!(complete, Ok(Completeness::Complete), "after {after}");
        let wanted: Vec<_> = self.made.iter().filter(|(revision, ..)| *revision > after).cloned().collect();
        assert_eq!(found, wanted, "after {after}");
    }

    fn check(&mut self) {
        let (boundary, newest) = (self.boundary.get(), self.history.revision);
        let between = boundary + self.random.below((newest - boundary) as u64 + 1) as i64;
        for revision in [boundary.max(1), between.max(1), newest] {
            check(&self.data, &self.history, revision, &mut self.random, KEYS);
        }
        for after in [0, boundary - 2, boundary - 1, boundary, between, newest] {
            self.check_changes_after(after.max(0));
        }
        if boundary > 1 && boundary <= newest {
            self.check_below(boundary - 1);
        }
    }

    /// A read that needs history below the boundary is rejected. Others return the right result.
    fn check_below(&mut self, revision: i64) {
        let range = range(&mut self.random, KEYS);
        let request =
            RangeRequest { key: range.start.slice(1..), range_end: Bytes::from_static(b"any"), ..Default::default() };
        match self.data.read_view(&|| true).range(&request, &range, revision, &[], ALL) {
            Ok(_) => assert!(self.data.max_applied() <= revision),
            Err(why) => assert_eq!(why, EngineReadError::Compacted),
        }
        let key = user_key(format!("k{:03}", self.random.below(KEYS)).as_bytes());
        match self.data.get_at(&key, revision) {
            Ok(found) => assert_eq!(found.as_ref(), self.history.at(&key, revision), "{key:?} @{revision}"),
            Err(why) => assert_eq!(why, EngineReadError::Compacted),
        }
    }

    fn rows(&self, family: &'static str) -> Vec<StoredKey> {
        let handle = self.db.cf_handle(family).expect("a family of the engine");
        let rows = self.db.iterator_cf(handle, braid_rows::IteratorMode::Start);
        rows.map(|row| StoredKey::decode(family, &row.expect("readable").0).expect("a key of the engine")).collect()
    }
}

#[test]
fn every_read_from_the_boundary_on_shows_what_was_whatever_is_dropped() {
    for seed in 1..=8 {
        let mut scene = CompactedFixture::new(seed);
        for _ in 0..60 {
            let transactions = 1 + scene.random.below(6);
            scene.apply(transactions);
            match scene.random.below(8) {
                0 => scene.flush(),
                1 => scene.compact(),
                2 => scene.data.trim(),
                3 => scene = scene.reopen(),
                4 | 5 => {
                    let (low, newest) = (scene.boundary.get(), scene.history.revision);
                    let to = low + 1 + scene.random.below((newest - low) as u64) as i64;
                    assert!(scene.boundary.raise(to).expect("written"));
                    assert!(!scene.boundary.raise(to - 1).expect("nothing to write"), "it never falls");
                    assert_eq!(scene.boundary.get(), to);
                }
                _ => {}
            }
            scene.check();
        }
        assert!(scene.boundary.get() > 1, "seed {seed} compacted something");
    }
}

#[test]
fn a_full_pass_leaves_exactly_what_the_boundary_needs() {
    let mut scene = CompactedFixture::new(77);
    scene.apply(200);
    scene.flush();
    let boundary = scene.history.revision / 2;
    assert!(scene.boundary.raise(boundary).expect("written"));
    scene.compact_all();
    scene.boundary.note_dropped(boundary).expect("written");
    let kept: Vec<_> = scene.made.iter().filter(|(revision, ..)| *revision >= boundary).collect();
    let events = scene.rows(EVENTS).into_iter().filter(|row| matches!(row, StoredKey::Event { .. })).count();
    assert_eq!(events, kept.len());
    assert!(scene.rows(EVENTS).contains(&StoredKey::Boundary));
    // Every version that was superseded at or above the boundary is left, and nothing else.
    let mut superseded = 0;
    for versions in scene.history.versions.values() {
        let pairs = versions.iter().zip(versions.iter().skip(1));
        superseded += pairs.filter(|((_, old), (at, _))| old.is_some() && *at >= boundary).count();
    }
    assert_eq!(scene.rows(HISTORY).len(), superseded);
    scene = scene.reopen();
    scene.check();
}

/// A deleted key whose deletion is far below the boundary. Its older versions are in other files than the newer ones.
#[test]
fn compaction_never_resurrects_deleted_key() {
    let mut scene = CompactedFixture::new(5);
    let key = user_key(b"k");
    let put = |revision: i64, supersedes, version, create_revision| TxnEffect {
        revision,
        changes: vec![pb::Change {
            key: key.clone(),
            supersedes,
            create_revision,
            version,
            value: revision.to_string().into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let delete = |revision, supersedes| TxnEffect {
        revision,
        changes: vec![pb::Change { key: key.clone(), supersedes, delete: true, ..Default::default() }],
        ..Default::default()
    };
    let apply =
        |scene: &CompactedFixture, txn| scene.data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    apply(&scene, put(2, 0, 1, 2));
    apply(&scene, put(3, 2, 2, 2));
    scene.flush();
    apply(&scene, delete(5, 3));
    scene.flush();
    apply(&scene, put(8, 0, 1, 8));
    apply(&scene, delete(9, 8));
    scene.flush();
    let value =
        |scene: &CompactedFixture, at| scene.data.get_at(&key, at).map(|found| found.map(|record| record.value));
    for boundary in [4, 6, 8, 9, 10] {
        assert!(scene.boundary.raise(boundary).expect("written"));
        for round in 0..2 {
            for at in boundary..12 {
                let expected = match at {
                    ..5 => Some("3".into()),
                    8 => Some("8".into()),
                    _ => None,
                };
                assert_eq!(value(&scene, at), Ok(expected), "@{at}, compacted at {boundary}, round {round}");
            }
            scene.compact();
        }
    }
    assert_eq!(value(&scene, 8), Err(EngineReadError::Compacted));
    scene.apply(3);
    assert_eq!(value(&scene, i64::MAX), Ok(None));
}

/// Reads that run while the boundary moves and files are rewritten are either right, or report that compaction has overtaken them.
#[test]
fn read_overtaken_by_compaction_returns_compacted() {
    let mut scene = CompactedFixture::new(9);
    scene.apply(400);
    scene.flush();
    scene.data.build_counts().expect("counted");
    let newest = scene.history.revision;
    let done = AtomicBool::new(false);
    let (mut right, mut overtaken) = (0, 0);
    std::thread::scope(|scope| {
        let (db, boundary, done) = (&scene.db, &scene.boundary, &done);
        scope.spawn(move || {
            for to in (2..=newest).step_by(7) {
                boundary.raise(to).expect("written");
                for family in FAMILIES {
                    let handle = db.cf_handle(family).expect("a family of the engine");
                    db.compact_range_cf(handle, None::<&[u8]>, None::<&[u8]>);
                }
            }
            done.store(true, Ordering::Release);
        });
        let whole = KeyRange { start: user_key(b""), end: Bytes::from_static(b"!") };
        let request = RangeRequest { range_end: Bytes::from_static(b"any"), ..Default::default() };
        while !done.load(Ordering::Acquire) {
            let revision = scene.boundary.get().clamp(1, newest);
            match scene.data.read_view(&|| true).range(&request, &whole, revision, &[], ALL) {
                Ok(response) => {
                    let expected = scene.history.live(&whole, revision);
                    let found: Vec<_> = response.kvs.iter().map(|kv| (kv.key.clone(), kv.mod_revision)).collect();
                    let wanted: Vec<_> = expected.iter().map(|(k, r)| (k.slice(1..), r.mod_revision)).collect();
                    assert_eq!(found, wanted, "@{revision}");
                    right += 1;
                }
                Err(why) => {
                    assert_eq!(why, EngineReadError::Compacted);
                    overtaken += 1;
                }
            }
        }
    });
    assert!(right > 0, "{right} right, {overtaken} overtaken");
}

#[test]
fn a_child_opened_above_what_was_dropped_does_not_claim_to_know_it() {
    let mut scene = CompactedFixture::new(21);
    scene.apply(50);
    let key = user_key(b"m");
    let revision = scene.history.revision;
    let change = pb::Change { key: key.clone(), create_revision: revision + 1, version: 1, ..Default::default() };
    let put = TxnEffect { revision: revision + 1, changes: vec![change], ..Default::default() };
    let change = pb::Change { key: key.clone(), supersedes: revision + 1, delete: true, ..Default::default() };
    let delete = TxnEffect { revision: revision + 2, changes: vec![change], ..Default::default() };
    scene.data.apply(&[put, delete], &[], &[], WriteBatch::default()).expect("applied");
    scene.boundary.raise(revision + 3).expect("written");
    scene.compact_all();
    let child = Region { id: 8, start: user_key(b"l"), ..region() };
    let child = RegionData::open(Arc::clone(&scene.db), &child, Arc::clone(&scene.boundary));
    assert_eq!(child.frontier(), revision + 2, "an idle child can be read at what it claims to have");
    assert_eq!(child.get_at(&key, child.frontier()), Ok(None));
    let after = |after| child.snapshot().expect("readable").changes_after(after, &mut |_| ControlFlow::Continue(()));
    assert_eq!(after(revision), Ok(Completeness::CompleteAbove(revision + 2)));
    assert_eq!(after(revision + 2), Ok(Completeness::Complete));
    assert_eq!(child.get_at(&key, revision + 1), Err(EngineReadError::Compacted));
    assert_eq!(child.get_at(&key, revision + 3), Ok(None));
}

/// Watches that are under way still see previous values. Afterwards the values are free, but a watch from the boundary still gets the
/// deletes. A region that was split off later has only the versions to find them.
#[test]
fn what_was_deleted_at_the_boundary_leaves_its_events_and_no_values() {
    let scene = CompactedFixture::new(3);
    let keys: Vec<Bytes> = (0..20).map(|n| user_key(format!("k{n:02}").as_bytes())).collect();
    let put = |key: &Bytes| pb::Change {
        key: key.clone(),
        create_revision: 2,
        version: 1,
        value: vec![7; 10_000].into(),
        ..Default::default()
    };
    let delete = |key: &Bytes| pb::Change { key: key.clone(), supersedes: 2, delete: true, ..Default::default() };
    for (revision, changes) in [(2, keys.iter().map(put).collect()), (3, keys.iter().map(delete).collect())] {
        let txn = TxnEffect { revision, changes, ..Default::default() };
        scene.data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    }
    let child = Region { id: 8, ..region() };
    let child = RegionData::open(Arc::clone(&scene.db), &child, Arc::clone(&scene.boundary));
    let reopened = RegionData::open(Arc::clone(&scene.db), &region(), Arc::clone(&scene.boundary));
    let whole = KeyRange { start: user_key(b""), end: Bytes::from_static(b"!") };
    // The number of deletes at the boundary, and how many of them have the previous value.
    let events = |data: &RegionData| {
        let past = data.snapshot().expect("readable").past_events(
            &whole,
            (2, u32::MAX),
            i64::MAX,
            true,
            &mut ChangeReadAhead::default(),
        );
        let Ok(EventPage::Events { events, next: None }) = past else { panic!("{past:?}") };
        assert!(events.iter().all(|event| event.revision == 3 && event.event.r#type == 1), "{events:?}");
        (events.len(), events.iter().filter(|event| event.event.prev_kv.is_some()).count())
    };
    let history = || {
        let rows =
            scene.db.iterator_cf(scene.db.cf_handle(HISTORY).expect("a family"), braid_rows::IteratorMode::Start);
        rows.map(|row| row.expect("readable").1.len()).collect::<Vec<_>>()
    };
    scene.flush();
    scene.boundary.raise_value(3);
    scene.compact_all();
    for data in [&scene.data, &reopened, &child] {
        assert_eq!(events(data), (20, 20));
    }
    scene.boundary.raise_floor(3).expect("written");
    scene.compact_all();
    for data in [&scene.data, &reopened, &child] {
        assert_eq!(events(data), (20, 0));
    }
    assert!(history().len() == 20 && history().iter().sum::<usize>() < 200, "{:?}", history());
    scene.boundary.raise(4).expect("written");
    scene.compact_all();
    assert_eq!(history(), [0; 0]);
}

#[test]
fn parts_of_a_transaction_keep_the_places_that_they_name() {
    let mut scene = CompactedFixture::new(1);
    let put = |key: &[u8]| pb::Change { key: user_key(key), create_revision: 5, version: 1, ..Default::default() };
    let mut part = TxnEffect { revision: 5, changes: vec![put(b"a"), put(b"b")], subs: vec![3, 8] };
    scene.data.apply(&[part.clone()], &[], &[], WriteBatch::default()).expect("applied");
    scene.made = vec![(5, 3, user_key(b"a")), (5, 8, user_key(b"b"))];
    scene.check_changes_after(4);
    scene.data.trim();
    scene.check_changes_after(4);
    for subs in [vec![1], vec![1, 1], vec![2, 1], vec![1, 2, 3]] {
        part.subs = subs;
        part.revision += 1;
        assert!(scene.data.apply(&[part.clone()], &[], &[], WriteBatch::default()).is_err());
    }
}

/// A replica that lags opens the empty half of a split after its store has heard of a compaction. A backup from before is still under way.
#[test]
fn an_empty_region_claims_no_revision_that_may_still_be_read() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let boundary = Arc::new(CompactionBoundary::default());
    let db = open_with(&dir, &boundary);
    boundary.open(&db).expect("readable");
    boundary.raise(40).expect("written");
    boundary.raise_value(60);
    let child = RegionData::open(db, &Region { id: 8, start: user_key(b"m"), ..region() }, boundary);
    assert_eq!((child.frontier(), child.has_all(40)), (39, false));
}

/// A region that was empty when it was opened claims to have everything below the floor. Its first change can be older than that, for
/// example if the process ended before it was applied.
#[test]
fn a_first_change_below_the_boundary_leaves_a_mark() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let boundary = Arc::new(CompactionBoundary::default());
    let db = open_with(&dir, &boundary);
    boundary.open(&db).expect("readable");
    boundary.raise(60).expect("written");
    let one = Region { end: user_key(b"m"), ..region() };
    let other = Region { id: 8, start: user_key(b"m"), ..region() };
    let open = |region: &Region| RegionData::open(Arc::clone(&db), region, Arc::clone(&boundary));
    for (region, name, revision) in [(&one, b"a", 50), (&other, b"z", 1_000)] {
        let change = pb::Change { key: user_key(name), create_revision: revision, version: 1, ..pb::Change::default() };
        let txn = TxnEffect { revision, changes: vec![change], subs: Vec::new() };
        open(region).apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    }
    assert_eq!([open(&one).max_applied(), open(&other).max_applied()], [59, 1_000], "it claims nothing of the other's");
}
