//! Past events are the same from memory, from the events on disk and from the versions in the range.

use braid_proto::etcd::mvccpb::event::EventType;

use super::*;

const KEYS: u64 = 30;

/// What a watch should see above `after`. `made` has (revision, sub, key) of every change.
pub fn wanted(
    history: &HistoryModel,
    made: &[(i64, u32, Bytes)],
    range: &KeyRange,
    after: i64,
    boundary: i64,
) -> Vec<PastEvent> {
    let above = made.iter().filter(|(revision, _, key)| *revision > after && range.contains(key));
    above
        .map(|(revision, sub, key)| {
            let user = key.slice(1..);
            let now = history.at(key, *revision).cloned();
            let before = history.at(key, *revision - 1).filter(|_| *revision > boundary).cloned();
            let mut event = braid_proto::etcd::mvccpb::Event::default();
            event.kv = Some(match now {
                Some(record) => client_key_value(user.clone(), record),
                None => {
                    event.r#type = EventType::Delete.into();
                    let mut kv = client_key_value(user.clone(), Record::default());
                    kv.mod_revision = *revision;
                    kv
                }
            });
            event.prev_kv = before.map(|record| client_key_value(user, record));
            PastEvent { revision: *revision, sub: *sub, event }
        })
        .collect()
}

/// All pages after `after`.
pub fn past(data: &RegionData, range: &KeyRange, after: i64) -> Vec<PastEvent> {
    let snapshot = data.snapshot().expect("readable");
    let (mut all, mut cursor, mut ahead) = (Vec::new(), (after, u32::MAX), ChangeReadAhead::default());
    loop {
        match snapshot.past_events(range, cursor, i64::MAX, true, &mut ahead).expect("readable") {
            EventPage::Events { events, next } => {
                all.extend(events);
                match next {
                    Some(next) => cursor = next,
                    None => return all,
                }
            }
            EventPage::Compacted(boundary) => panic!("compacted below {boundary}"),
        }
    }
}

struct EventsFixture {
    dir: TempDir,
    db: Arc<DB>,
    boundary: Arc<CompactionBoundary>,
    data: RegionData,
    history: HistoryModel,
    made: Vec<(i64, u32, Bytes)>,
}

fn scene(transactions: u64) -> EventsFixture {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let boundary = Arc::new(CompactionBoundary::default());
    let db = open_with(&dir, &boundary);
    boundary.open(&db).expect("readable");
    let data = RegionData::open(Arc::clone(&db), &region(), Arc::clone(&boundary));
    let mut random = TestRng(77);
    let mut history = HistoryModel { revision: 1, ..Default::default() };
    let mut made = Vec::new();
    for _ in 0..transactions {
        let txn = history.txn(&mut random, KEYS);
        let changes = (0_u32..).zip(&txn.changes);
        made.extend(changes.map(|(sub, change)| (txn.revision, sub, change.key.clone())));
        data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    }
    EventsFixture { dir, db, boundary, data, history, made }
}

fn all_keys() -> KeyRange {
    KeyRange { start: user_key(b""), end: Bytes::from_static(b"!") }
}

#[test]
fn every_source_tells_the_same() {
    // More than fits on a page, and less than fits in memory.
    let EventsFixture { dir, db, boundary, data, history, made } = scene(1_500);
    let reopened = RegionData::open(Arc::clone(&db), &region(), Arc::clone(&boundary));
    let child = Region { id: 8, ..region() };
    let from_versions = RegionData::open(Arc::clone(&db), &child, Arc::clone(&boundary));
    assert_eq!(from_versions.snapshot().expect("readable").published().events_mark, history.revision);
    let mut random = TestRng(3);
    let inherited = RegionData::open(Arc::clone(&db), &Region { id: 9, ..region() }, Arc::clone(&boundary));
    inherited.inherit(&data);
    for after in [1, 2, history.revision / 2, history.revision - 5, history.revision] {
        for range in [all_keys(), range(&mut random, KEYS)] {
            let wanted = wanted(&history, &made, &range, after, 0);
            for data in [&data, &reopened, &from_versions, &inherited] {
                assert_eq!(past(data, &range, after), wanted, "{range:?} after {after}");
            }
        }
    }
    let upto = history.revision / 2;
    let mut wanted = wanted(&history, &made, &all_keys(), upto - 9, 0);
    wanted.retain(|event| event.revision <= upto);
    for data in [&data, &reopened, &from_versions] {
        let found = data.snapshot().expect("readable").past_events(
            &all_keys(),
            (upto - 9, u32::MAX),
            upto,
            true,
            &mut ChangeReadAhead::default(),
        );
        assert_eq!(found, Ok(EventPage::Events { events: wanted.clone(), next: None }));
    }
    drop((data, reopened, from_versions, inherited, db, dir));
}

#[test]
fn large_pasts_come_in_pages() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    let puts = 10_000_u64;
    let change = |n: u64| pb::Change {
        key: user_key(format!("k{n:06}").as_bytes()),
        create_revision: 2,
        version: 1,
        ..Default::default()
    };
    // One transaction, so pages end within a revision.
    let txn = TxnEffect { revision: 2, changes: (0..puts).map(change).collect(), subs: Vec::new() };
    data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    let child = RegionData::open(Arc::clone(&db), &Region { id: 8, ..region() }, Arc::default());
    let reopened = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    for data in [&reopened, &child] {
        let subs: Vec<u32> = past(data, &all_keys(), 1).iter().map(|event| event.sub).collect();
        assert_eq!(subs, (0..puts as u32).collect::<Vec<_>>());
    }
    let snapshot = child.snapshot().expect("readable");
    let (mut cursor, mut ahead, mut pages, mut walks) = ((1, u32::MAX), ChangeReadAhead::default(), 0, 0);
    loop {
        (pages, walks) = (pages + 1, walks + usize::from(ahead.is_empty()));
        let page = snapshot.past_events(&all_keys(), cursor, i64::MAX, false, &mut ahead).expect("readable");
        let EventPage::Events { next, .. } = page else { panic!("nothing is compacted") };
        let Some(next) = next else { break };
        cursor = next;
    }
    assert_eq!((pages, walks), (3, 1), "one walk over all keys finds the changes of several pages");
}

fn numbered_key(number: u32) -> Bytes {
    user_key(format!("k{number:06}").as_bytes())
}

/// A transaction that creates the keys with these numbers.
fn creates(revision: i64, numbers: std::ops::Range<u32>) -> TxnEffect {
    let change =
        |number| pb::Change { key: numbered_key(number), create_revision: revision, version: 1, ..Default::default() };
    TxnEffect { revision, changes: numbers.map(change).collect(), subs: Vec::new() }
}

/// Applies `txns`, and returns the region with none of their changes in memory.
fn on_disk(dir: &TempDir, txns: &[TxnEffect]) -> RegionData {
    let db = open(dir);
    let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    data.apply(txns, &[], &[], WriteBatch::default()).expect("applied");
    RegionData::open(db, &region(), Arc::default())
}

/// The number of events in each page of the keys with these numbers. A page looks at up to 32,768 events of the region.
fn page_sizes(data: &RegionData, numbers: std::ops::Range<u32>, after: i64) -> Vec<usize> {
    let range = KeyRange { start: numbered_key(numbers.start), end: numbered_key(numbers.end) };
    let snapshot = data.snapshot().expect("readable");
    let (mut sizes, mut next, mut ahead) = (Vec::new(), Some((after, u32::MAX)), ChangeReadAhead::default());
    while let Some(cursor) = next {
        let page = snapshot.past_events(&range, cursor, i64::MAX, false, &mut ahead).expect("readable");
        let EventPage::Events { events, next: end } = page else { panic!("nothing is compacted") };
        sizes.push(events.len());
        next = end;
    }
    sizes
}

#[test]
fn history_comes_from_the_source_with_fewer_rows() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = on_disk(&dir, &[creates(2, 1..40_000), creates(3, 100_000..240_000), creates(4, 0..1)]);
    assert_eq!(page_sizes(&data, 0..600, 2), [1], "a quiet range does not read the events of other keys");
    assert_eq!(page_sizes(&data, 239_000..240_000, 1), [1_000], "nor does a busy one");
    assert_eq!(page_sizes(&data, 0..40_000, 2), [0, 0, 0, 1], "a large range reads some, but not all five pages");
    assert_eq!(page_sizes(&data, 0..240_000, 3), [1]);
    let range = KeyRange { start: numbered_key(239_000), end: numbered_key(240_000) };
    assert!(past(&data, &range, 1).iter().map(|event| event.sub).eq(139_000..140_000));
}

#[test]
fn old_versions_of_a_key_are_skipped() {
    let update = |revision: i64, supersedes| {
        let change = pb::Change {
            key: numbered_key(0),
            create_revision: 2,
            version: supersedes,
            supersedes,
            ..Default::default()
        };
        TxnEffect { revision, changes: vec![change], subs: Vec::new() }
    };
    let mut txns = vec![creates(2, 0..1)];
    txns.extend((3..=40_000).map(|revision| update(revision, revision - 1)));
    txns.extend([creates(40_001, 100_000..140_000), update(40_002, 40_000), creates(40_003, 1..2)]);
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = on_disk(&dir, &txns);
    assert_eq!(page_sizes(&data, 0..2, 40_000), [2], "the next key is not skipped");
    assert_eq!(page_sizes(&data, 0..1, 39_000), [1_001]);
}

/// The frontier up to which pages are read goes back if a region takes a lock and has heard of fewer revisions than it has applied.
#[test]
fn a_page_that_ends_below_the_one_before_leads_to_no_event_twice() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    let puts = 5_000_u32;
    let change = |n: u32| pb::Change {
        key: user_key(format!("k{n:06}").as_bytes()),
        create_revision: 2,
        version: 1,
        ..Default::default()
    };
    let last = pb::Change { create_revision: 3, ..change(puts) };
    let txns = [
        TxnEffect { revision: 2, changes: (0..puts).map(change).collect(), subs: Vec::new() },
        TxnEffect { revision: 3, changes: vec![last], subs: Vec::new() },
    ];
    data.apply(&txns, &[], &[], WriteBatch::default()).expect("applied");
    let child = RegionData::open(Arc::clone(&db), &Region { id: 8, ..region() }, Arc::default());
    let snapshot = child.snapshot().expect("readable");
    let (mut told, mut cursor, mut ahead) = (Vec::new(), (1, u32::MAX), ChangeReadAhead::default());
    for upto in [3, 2, 2, i64::MAX] {
        let page = snapshot.past_events(&all_keys(), cursor, upto, false, &mut ahead).expect("readable");
        let EventPage::Events { events, next } = page else { panic!("nothing is compacted") };
        told.extend(events.iter().map(|event| (event.revision, event.sub)));
        cursor = next.unwrap_or((upto, u32::MAX));
    }
    assert_eq!(told, (0..puts).map(|sub| (2, sub)).chain([(3, 0)]).collect::<Vec<_>>());
}

/// There are more bytes of keys than are kept at once, and the newest changes come first in the order of keys.
#[test]
fn long_keys_come_in_pages_too() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    let puts = 200_u32;
    for sub in 0..puts {
        let key = [format!("{:03}", puts - sub).into_bytes(), vec![b'k'; 100 << 10]].concat();
        let change = pb::Change { key: user_key(&key), create_revision: 2, version: 1, ..Default::default() };
        // As a share of a transaction over several regions.
        let txn = TxnEffect { revision: 2, changes: vec![change], subs: vec![sub] };
        data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    }
    let child = RegionData::open(Arc::clone(&db), &Region { id: 8, ..region() }, Arc::default());
    let reopened = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    for data in [&reopened, &child] {
        let subs: Vec<u32> = past(data, &all_keys(), 1).iter().map(|event| event.sub).collect();
        assert_eq!(subs, (0..puts).collect::<Vec<_>>());
    }
}

#[test]
fn event_history_starts_at_compaction_boundary() {
    let EventsFixture { dir, db, boundary, data, history, made } = scene(400);
    let at = made[made.len() / 2].0;
    boundary.raise(at).expect("written");
    for family in [HISTORY, EVENTS] {
        let handle = db.cf_handle(family).expect("a family of the engine");
        db.flush_cf(handle).expect("flushed");
        db.compact_range_cf(handle, None::<&[u8]>, None::<&[u8]>);
    }
    let reopened = RegionData::open(Arc::clone(&db), &region(), Arc::clone(&boundary));
    let child = RegionData::open(Arc::clone(&db), &Region { id: 8, ..region() }, Arc::clone(&boundary));
    for data in [&data, &reopened, &child] {
        assert_eq!(past(data, &all_keys(), at - 1), wanted(&history, &made, &all_keys(), at - 1, at));
        let below = data.snapshot().expect("readable").past_events(
            &all_keys(),
            (at - 2, u32::MAX),
            i64::MAX,
            true,
            &mut ChangeReadAhead::default(),
        );
        assert_eq!(below, Ok(EventPage::Compacted(at)));
    }
    drop((data, reopened, child, db, dir));
}

#[test]
fn limited_history_ends_between_revisions_and_continues_without_gaps() {
    let EventsFixture { dir, db, boundary, data, history, made } = scene(500);
    let reopened = RegionData::open(Arc::clone(&db), &region(), Arc::clone(&boundary));
    let child = RegionData::open(Arc::clone(&db), &Region { id: 8, ..region() }, Arc::clone(&boundary));
    let mut random = TestRng(5);
    for data in [&data, &reopened, &child] {
        let snapshot = data.snapshot().expect("readable");
        let (mut all, mut next, mut ahead) = (Vec::new(), Some((1, u32::MAX)), ChangeReadAhead::default());
        while let Some((after, _)) = next {
            let (bytes, required) = (random.below(4_000), after + random.below(2) as i64);
            let limit = Some(pb::HistoryLimit { bytes, required, heard: history.revision });
            let (mut quota, before) = (HistoryQuota { limit, exceeded_at: None }, all.len());
            while let (Some(cursor), None) = (next, quota.exceeded_at) {
                let page = snapshot.past_events_within(&all_keys(), cursor, i64::MAX, true, &mut ahead, &mut quota);
                let Ok(EventPage::Events { events, next: end }) = page else { panic!("{page:?}") };
                all.extend(events);
                next = end;
            }
            assert_eq!(next, quota.exceeded_at.map(|revision| (revision - 1, u32::MAX)));
            assert!(quota.exceeded_at.is_none_or(|revision| revision > required));
            assert!(all.len() - before <= bytes as usize / 256 + 3, "at most one revision beyond the limit");
            ahead.shrink_to(random.below(20_000) as usize);
        }
        assert_eq!(all, wanted(&history, &made, &all_keys(), 1, 0));
    }
    drop((data, reopened, child, db, dir));
}
