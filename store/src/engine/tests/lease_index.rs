//! The keys of leases: after every put, delete and split, index and walk agree with a naive model.

use braid_proto::pb::{LeaseRange, LeaseRow, StoredLease};
use braid_store_core::view::Visit;

use super::*;
use crate::engine::LeasePages;

/// The last has its sign bit set, because an id can be any 64 bits.
const LEASES_USED: [i64; 4] = [1, 2, 256, i64::MIN + 1];
const KEYS: u64 = 120;

pub fn key(n: u64) -> Bytes {
    user_key(format!("k{n:03}").as_bytes())
}

/// The live records of all regions.
#[derive(Default)]
pub struct Leased {
    pub live: BTreeMap<Bytes, Record>,
    pub revision: i64,
}

impl Leased {
    fn put(&mut self, key: Bytes, lease: i64) -> pb::Change {
        let before = self.live.get(&key);
        let record = Record {
            create_revision: before.map_or(self.revision, |before| before.create_revision),
            mod_revision: self.revision,
            version: before.map_or(1, |before| before.version + 1),
            lease,
            value: Bytes::from(format!("{}", self.revision)),
        };
        let change = pb::Change {
            key: key.clone(),
            supersedes: before.map_or(0, |before| before.mod_revision),
            delete: false,
            create_revision: record.create_revision,
            version: record.version,
            lease,
            value: record.value.clone(),
            superseded: Bytes::new(),
        };
        self.live.insert(key, record);
        change
    }

    fn delete(&mut self, key: Bytes) -> Option<pb::Change> {
        let supersedes = self.live.remove(&key)?.mod_revision;
        Some(pb::Change { key, supersedes, delete: true, ..Default::default() })
    }

    /// A few changes in `within`. Sometimes all of its keys are deleted first, or all that have one of the leases.
    pub fn txn(&mut self, random: &mut TestRng, within: &KeyRange) -> TxnEffect {
        self.revision += 1;
        let mut changes = Vec::new();
        let kind = random.below(30);
        if kind < 2 {
            let lease = LEASES_USED[random.below(4) as usize];
            let goes = self.live.iter().filter(|(_, record)| kind == 0 || record.lease == lease);
            let goes: Vec<Bytes> = goes.map(|(key, _)| key.clone()).filter(|key| within.contains(key)).collect();
            changes.extend(goes.into_iter().filter_map(|key| self.delete(key)));
        }
        for _ in 0..1 + random.below(12) {
            // Few keys each time, so that one batch changes the same key again and again.
            let key = key(self.revision as u64 * 7 % KEYS + random.below(9));
            if !within.contains(&key) {
                continue;
            }
            match random.below(8) {
                0 => changes.extend(self.delete(key)),
                1 => changes.push(self.put(key, 0)),
                // Like most puts of a key: with the lease that it had.
                2 => {
                    let lease = self.live.get(&key).map_or(0, |record| record.lease);
                    changes.push(self.put(key, lease));
                }
                _ => changes.push(self.put(key, LEASES_USED[random.below(4) as usize])),
            }
        }
        TxnEffect { revision: self.revision, changes, subs: Vec::new() }
    }

    pub fn attached(&self, lease: i64, range: &KeyRange) -> Vec<(Bytes, Record)> {
        let of = self.live.iter().filter(|(key, record)| record.lease == lease && range.contains(key));
        of.map(|(key, record)| (key.clone(), record.clone())).collect()
    }

    /// The index rows of a store with all regions.
    pub fn rows(&self) -> Vec<(i64, Bytes)> {
        let with = self.live.iter().filter(|(_, record)| record.lease != 0);
        let mut rows: Vec<_> = with.map(|(key, record)| (record.lease, key.clone())).collect();
        rows.sort_by_key(|(lease, key)| (*lease as u64, key.clone()));
        rows
    }
}

/// All rows of the index.
pub fn rows(db: &DB) -> Vec<(i64, Bytes)> {
    let options = braid_rows::ReadOptions::default();
    let mut rows = db.raw_iterator_cf_opt(db.cf_handle(ATTACHED).expect("a family of the engine"), options);
    rows.seek_to_first();
    let mut found = Vec::new();
    while let Some(row) = rows.key() {
        match StoredKey::decode(ATTACHED, row).expect("a row of the index") {
            StoredKey::Attached { lease, key } => found.push((lease, key)),
            other => panic!("{other:?}"),
        }
        rows.next();
    }
    rows.status().expect("readable");
    found
}

/// The records that `walk` visits.
fn visited(walk: &mut dyn FnMut(Visit<'_>) -> Result<(), Damaged>) -> Vec<(Bytes, Record)> {
    let mut found = Vec::new();
    let walked = walk(&mut |key, record| {
        found.push((key.clone(), record.clone()));
        ControlFlow::Continue(())
    });
    walked.expect("readable");
    found
}

/// Checks that index, walk and model agree about every lease, in ranges inside `side`.
pub fn agree(data: &RegionData, side: &Region, model: &Leased, random: &mut TestRng) {
    let snapshot = data.snapshot().expect("readable");
    let views: [&dyn BaseView; 2] = [data, &snapshot];
    for inside in [side.range(), range(random, KEYS).intersect(&side.range())] {
        for lease in LEASES_USED.into_iter().chain([0, 3, -1]) {
            let expected = model.attached(lease, &inside);
            let expected = if inside.is_empty() { Vec::new() } else { expected };
            for view in views {
                let found = visited(&mut |visit| view.attached(lease, &inside, visit));
                assert_eq!(found, expected, "lease {lease} in {inside:?}");
            }
            let listed = visited(&mut |visit| data.attached_keys(lease, &inside, visit));
            assert!(listed.iter().map(|(key, _)| key).eq(expected.iter().map(|(key, _)| key)), "lease {lease}");
            if !inside.is_empty() {
                let mut scanned = scanned(&snapshot, &inside, i64::MAX);
                scanned.retain(|(_, record)| record.lease == lease);
                assert_eq!(scanned, expected, "lease {lease} in {inside:?}");
            }
        }
        let mut used: Vec<i64> =
            model.rows().into_iter().filter(|(_, key)| inside.contains(key)).map(|(lease, _)| lease).collect();
        used.dedup();
        let (mut found, mut from) = (Vec::new(), Some(0));
        while let Some(start) = from {
            let page = snapshot.used_leases(&inside, start, 2).expect("readable");
            found.extend(page.leases);
            from = Some(page.next).filter(|next| *next != 0);
        }
        assert_eq!(found, used, "the leases in {inside:?}");
    }
}

/// Checks that shared pages have each region's leases, and serve none of the snapshots from `before` a change.
fn one_pass_serves_all(sides: &[(RegionData, Region)], before: &[EngineSnapshot]) {
    let (pages, all) = (LeasePages::default(), sides.iter().map(|(data, _)| data).collect::<Vec<_>>());
    let user_keys = |side: &Region| side.range().intersect(&KeyRange::user(b"", &[0]));
    let first = pages.get_or_read(&all, 0, 3).expect("readable");
    assert!(Arc::ptr_eq(&first, &pages.get_or_read(&all, 0, 3).expect("readable")));
    for ((data, side), before) in sides.iter().zip(before) {
        let (snapshot, range) = (data.snapshot().expect("readable"), user_keys(side));
        if before.published().changes != snapshot.published().changes {
            assert_eq!(first.leases_of(before, &range), None);
        }
        let (mut found, mut from) = (Vec::new(), Some(0));
        while let Some(start) = from {
            let page = pages.get_or_read(&all, start, 3).expect("readable");
            let page = page.leases_of(&snapshot, &range).expect("the region has not changed");
            found.extend(page.leases);
            from = Some(page.next).filter(|next| *next != 0);
        }
        assert_eq!(found, snapshot.used_leases(&range, 0, usize::MAX).expect("readable").leases);
    }
}

#[test]
fn index_and_walk_agree_while_keys_change_and_regions_split() {
    for seed in 1..=4_u64 {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let db = open(&dir);
        let open = |side: &Region| RegionData::open(Arc::clone(&db), side, Arc::default());
        let mut random = TestRng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut model = Leased { revision: 1, ..Default::default() };
        let mut sides: Vec<(RegionData, Region)> = vec![(open(&region()), region())];
        for step in 0..160_u64 {
            let before: Vec<_> = sides.iter().map(|(data, _)| data.snapshot().expect("readable")).collect();
            let was = model.attached(LEASES_USED[0], &region().range());
            for (data, side) in &sides {
                let txns: Vec<_> = (0..=random.below(3)).map(|_| model.txn(&mut random, &side.range())).collect();
                data.apply(&txns, &[], &[], WriteBatch::default()).expect("applied");
            }
            for (data, side) in &sides {
                agree(data, side, &model, &mut random);
            }
            assert_eq!(rows(&db), model.rows(), "no row is missing, and none is left");
            one_pass_serves_all(&sides, &before);
            let mut then = Vec::new();
            for (snapshot, (_, side)) in before.iter().zip(&sides) {
                then.extend(visited(&mut |visit| snapshot.attached(LEASES_USED[0], &side.range(), visit)));
            }
            assert_eq!(then, was, "a snapshot does not change");
            if step % 40 == 13 {
                db.flush_cf(db.cf_handle(ATTACHED).expect("a family of the engine")).expect("flushed");
            }
            if step % 40 == 27 {
                // The last region gives its upper half away.
                let (data, side) = sides.last_mut().expect("a region");
                let at = key(40 + step / 40 * 25);
                let child = Region { id: side.id + 1, start: at.clone(), ..side.clone() };
                side.end = at;
                data.on_region(side);
                sides.push((open(&child), child));
            }
            if step == 100 {
                sides = sides.into_iter().map(|(_, side)| (open(&side), side)).collect();
            }
        }
        assert_eq!(sides.len(), 5);
    }
}

#[test]
fn a_walk_over_neighbours_notices_gaps_and_a_listing_copies_no_values() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    let mut model = Leased { revision: 2, ..Default::default() };
    // The walk meets keys of another lease, a row without a record, and a row whose record has no lease.
    let lease_of = |n: u64| [1, 2, 0][usize::from((40..43).contains(&n)) + 2 * usize::from(n == 150)];
    let changes = (0..300).filter(|n| *n != 80).map(|n| model.put(key(n), lease_of(n))).collect();
    let txn = TxnEffect { revision: 2, changes, subs: Vec::new() };
    data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    let family = db.cf_handle(ATTACHED).expect("a family of the engine");
    for n in [80, 150] {
        db.put_cf(family, StoredKey::Attached { lease: 1, key: key(n) }.encode(), b"").expect("written");
    }
    let whole = region().range();
    let mut expected = model.attached(1, &whole);
    assert_eq!(expected.len(), 295);
    assert_eq!(visited(&mut |visit| data.attached(1, &whole, visit)), expected);
    expected.iter_mut().for_each(|(_, record)| record.value.clear());
    assert_eq!(visited(&mut |visit| data.attached_keys(1, &whole, visit)), expected);
}

#[test]
fn rows_too_many_do_no_harm() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    let mut random = TestRng(5);
    let mut model = Leased { revision: 1, ..Default::default() };
    for _ in 0..40 {
        let txn = model.txn(&mut random, &region().range());
        data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    }
    let family = db.cf_handle(ATTACHED).expect("a family of the engine");
    for lease in LEASES_USED.into_iter().chain([3]) {
        for n in 0..KEYS + 9 {
            db.put_cf(family, StoredKey::Attached { lease, key: key(n) }.encode(), b"").expect("written");
        }
    }
    agree(&data, &region(), &model, &mut random);
    for _ in 0..40 {
        let txn = model.txn(&mut random, &region().range());
        data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
        agree(&data, &region(), &model, &mut random);
    }
    let whole = region().range();
    let mut first = None;
    let stopped = data.attached(LEASES_USED[0], &whole, &mut |key, _| {
        assert_eq!(first.replace(key.clone()), None, "nothing is visited after the visitor has stopped");
        ControlFlow::Break(())
    });
    assert_eq!(stopped, Ok(()));
    assert_eq!(first, model.attached(LEASES_USED[0], &whole).first().map(|(key, _)| key.clone()));
}

/// What a raft snapshot does to the index: the rows of the old records are deleted, and those of the new ones are created. Doing either
/// twice changes nothing more, and the neighbour's rows stay.
#[test]
fn rows_go_and_come_with_the_records_of_a_region() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let (left, right) = (Region { end: key(60), ..region() }, Region { id: 8, start: key(60), ..region() });
    let sides = [&left, &right].map(|side| RegionData::open(Arc::clone(&db), side, Arc::default()));
    let mut random = TestRng(17);
    let mut model = Leased { revision: 1, ..Default::default() };
    for _ in 0..60 {
        for (data, side) in sides.iter().zip([&left, &right]) {
            let txn = model.txn(&mut random, &side.range());
            data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
        }
    }
    let whole = model.rows();
    let kept: Vec<_> = whole.iter().filter(|(_, key)| right.range().contains(key)).cloned().collect();
    assert!(!kept.is_empty() && kept.len() < whole.len());
    for _ in 0..2 {
        delete_lease_index(&db, &left).expect("deleted");
        assert_eq!(rows(&db), kept);
    }
    for _ in 0..2 {
        build_lease_index(&db, &left).expect("made");
        assert_eq!(rows(&db), whole);
    }
    delete_lease_index(&db, &region()).expect("deleted");
    assert_eq!(rows(&db), []);
}

#[test]
fn a_damaged_row_is_told() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    let whole = KeyRange::default();
    for (family, row, value) in [
        // A record that does not decode, and an index row that says that the lease is attached to it.
        (LATEST, key(1).to_vec(), &b"\xff"[..]),
        (LEASES, b"\x10short".to_vec(), b""),
    ] {
        db.put_cf(db.cf_handle(family).expect("a family of the engine"), row, value).expect("written");
    }
    let row = StoredKey::Attached { lease: 7, key: key(1) };
    db.put_cf(db.cf_handle(ATTACHED).expect("a family of the engine"), row.encode(), b"").expect("written");
    assert!(data.attached(7, &whole, &mut |_, _| ControlFlow::Continue(())).is_err());
    assert!(delete_lease_index(&db, &region()).is_err() && build_lease_index(&db, &region()).is_err());
    assert!(data.leases().is_err());
}

#[test]
fn loaded_leases_share_the_bounds_of_their_ranges() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    let lease = StoredLease { ranges: vec![LeaseRange { start: key(1), end: key(2) }], ..StoredLease::default() };
    let rows = [1, 2].map(|id| LeaseRow { id, lease: Some(lease.clone()), keeps_ranges: false });
    data.apply(&[], &[], &rows, WriteBatch::default()).expect("applied");
    let found = data.leases().expect("readable");
    assert_eq!(found, [(1, lease.clone()), (2, lease)]);
    let addresses = |at: usize| [found[at].1.ranges[0].start.as_ptr(), found[at].1.ranges[0].end.as_ptr()];
    assert_eq!(addresses(0), addresses(1));
}

#[test]
fn logged_ranges_are_joined_with_the_stored_record_in_any_batching() {
    let record = |ranges: &[(u64, u64)], remaining| {
        let ranges = ranges.iter().map(|(start, end)| LeaseRange { start: key(*start), end: key(*end) }).collect();
        StoredLease { ttl: 60, ranges, remaining, ..StoredLease::default() }
    };
    let row = |id, lease, keeps_ranges| LeaseRow { id, lease, keeps_ranges };
    let rows = [
        row(1, Some(record(&[(1, 2), (5, 6)], 0)), false),
        row(2, Some(record(&[(1, 2)], 0)), false),
        row(1, Some(record(&[(8, 9)], 0)), true),
        row(2, None, false),
        row(1, Some(record(&[(1, 6), (20, 21)], 0)), true),
        row(2, Some(record(&[(3, 4)], 0)), false),
        row(2, Some(record(&[(6, 7)], 0)), true),
        row(1, Some(record(&[], 30)), true),
    ];
    for batch_rows in 1..=rows.len() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let data = RegionData::open(open(&dir), &region(), Arc::default());
        rows.chunks(batch_rows).for_each(|rows| data.apply(&[], &[], rows, WriteBatch::default()).expect("applied"));
        let expected = [(1, record(&[(1, 6), (8, 9), (20, 21)], 30)), (2, record(&[(3, 4), (6, 7)], 0))];
        assert_eq!(data.leases().expect("readable"), expected, "{batch_rows} rows in a batch");
    }
}

#[test]
fn a_lease_whose_stored_ranges_are_lost_covers_all_keys() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    let record = |ranges| StoredLease { ttl: 60, ranges, ..StoredLease::default() };
    let registration = record(vec![LeaseRange { start: key(1), end: key(2) }]);
    let checkpoint = record(Vec::new());
    let rows =
        [(1, registration), (2, checkpoint)].map(|(id, lease)| LeaseRow { id, lease: Some(lease), keeps_ranges: true });
    data.apply(&[], &[], &rows, WriteBatch::default()).expect("applied");
    assert_eq!(data.leases().expect("readable"), [1, 2].map(|id| (id, record(vec![LeaseRange::default()]))));
}

#[test]
fn records_of_leases_follow_their_keys_through_a_split() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let data = RegionData::open(Arc::clone(&db), &region(), Arc::default());
    let ids = [1, 2, 300, i64::MAX, i64::MIN, -1];
    let record = |ttl| StoredLease {
        ttl,
        ranges: vec![LeaseRange { start: key(1), end: key(2) }],
        remaining: 1,
        granted_at: 7,
        revoking: ttl % 2 == 0,
    };
    let write = |data: &RegionData, rows: &[(i64, Option<i64>)]| {
        let rows: Vec<_> =
            rows.iter().map(|(id, ttl)| LeaseRow { id: *id, lease: ttl.map(record), keeps_ranges: false }).collect();
        data.apply(&[], &[], &rows, WriteBatch::default()).expect("applied");
    };
    let found = |data: &RegionData| data.leases().expect("readable");
    assert_eq!(found(&data), []);
    // The last row of a batch is what counts.
    write(&data, &ids.map(|id| (id, Some(9))));
    write(&data, &[(300, None), (2, Some(4)), (2, Some(5)), (1, None), (1, Some(6))]);
    let wanted = [(1, 6), (2, 5), (i64::MAX, 9), (i64::MIN, 9), (-1, 9)].map(|(id, ttl)| (id, record(ttl)));
    assert_eq!(found(&data), wanted);
    assert_eq!(data.max_applied(), 1, "a lease has no revision");
    let at = braid_proto::key::lease_key(i64::MAX);
    let (left, right) = (Region { end: at.clone(), ..region() }, Region { id: 8, start: at, ..region() });
    data.on_region(&left);
    let child = RegionData::open(Arc::clone(&db), &right, Arc::default());
    assert_eq!((found(&data), found(&child)), (wanted[..2].to_vec(), wanted[2..].to_vec()));
    assert_eq!(child.max_applied(), 1, "lease records do not count as history");
    write(&child, &[(-1, None), (i64::MIN, Some(12))]);
    let wanted = [(i64::MAX, record(9)), (i64::MIN, record(12))];
    assert_eq!(found(&RegionData::open(Arc::clone(&db), &right, Arc::default())), wanted);
    // What destroying the child deletes, and what its raft snapshots contain.
    let lies = data_ranges(&right).into_iter().find(|lies| lies.cf == LEASES).expect("records are data");
    let family = db.cf_handle(LEASES).expect("a family of the engine");
    let mut batch = WriteBatch::default();
    batch.delete_range_cf(family, lies.start, vec![0xff]);
    db.write(batch).expect("written");
    assert_eq!((found(&data).len(), found(&child).len()), (2, 0));
}
