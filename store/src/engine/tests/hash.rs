//! Hashes: the same for the same history, no matter what each replica has dropped; different after any damage.

use std::cell::Cell;

use braid_common::range_hash::RangeHash;
use braid_common::record_head::RecordHead;
use braid_store_core::record::put_varint;

use super::*;

const KEYS: u64 = 30;

struct Replica {
    db: Arc<DB>,
    boundary: Arc<CompactionBoundary>,
    data: RegionData,
    /// Deleted with the replica, after the database is closed.
    _dir: TempDir,
}

impl Replica {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let boundary = Arc::new(CompactionBoundary::default());
        let db = open_with(&dir, &boundary);
        boundary.open(&db).expect("readable");
        let data = RegionData::open(Arc::clone(&db), &region(), Arc::clone(&boundary));
        Self { db, boundary, data, _dir: dir }
    }

    fn drop_history(&self) {
        let history = self.db.cf_handle(HISTORY).expect("a family of the engine");
        self.db.flush_cf(history).expect("flushed");
        self.db.compact_range_cf(history, None::<&[u8]>, None::<&[u8]>);
    }

    fn history_rows(&self) -> usize {
        self.db.iterator_cf(self.db.cf_handle(HISTORY).expect("a family"), braid_rows::IteratorMode::Start).count()
    }

    fn hash(&self, range: &KeyRange, boundary: i64, revision: i64) -> Result<RangeHash, HashError> {
        self.data.snapshot().expect("readable").hash(range, boundary, revision, &|| true)
    }
}

fn user_keys() -> KeyRange {
    KeyRange { start: user_key(b""), end: Bytes::from_static(b"!") }
}

/// Checks each version at every revision: does a read return it?
fn naive(history: &HistoryModel, range: &KeyRange, boundary: i64, revision: i64) -> RangeHash {
    let mut hash = RangeHash::default();
    for (key, versions) in history.versions.iter().filter(|(key, _)| range.contains(key)) {
        let before = hash.versions;
        for (i, (made, record)) in versions.iter().enumerate().rev() {
            let Some(record) = record else { continue };
            let shown = (boundary.max(1)..=revision).any(|at| history.at(key, at) == Some(record));
            if shown {
                let head = RecordHead {
                    create_revision: record.create_revision,
                    mod_revision: *made,
                    version: record.version,
                    lease: record.lease,
                };
                let end = versions.get(i + 1).map_or(0, |(end, _)| *end);
                hash.add(key, &head, &record.value, if end > revision { 0 } else { end });
            }
        }
        hash.keys += u64::from(hash.versions > before);
    }
    hash
}

#[test]
fn replicas_agree_whatever_each_has_dropped() {
    for seed in 1..=6_u64 {
        let mut random = TestRng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut history = HistoryModel { revision: 1, ..Default::default() };
        let (keeps, drops) = (Replica::new(), Replica::new());
        let mut dropped = false;
        for step in 0..40 {
            for _ in 0..=random.below(6) {
                let txn = history.txn(&mut random, KEYS);
                for replica in [&keeps, &drops] {
                    replica.data.apply(std::slice::from_ref(&txn), &[], &[], WriteBatch::default()).expect("applied");
                }
            }
            let newest = history.revision;
            let compacted = drops.boundary.get();
            if step % 5 == 4 {
                drops.boundary.raise(compacted.max(1 + random.below(newest as u64) as i64)).expect("raised");
                drops.drop_history();
                dropped |= drops.history_rows() < keeps.history_rows();
            }
            let compacted = drops.boundary.get();
            for _ in 0..6 {
                let revision = newest - random.below((newest - compacted.max(1) + 1) as u64) as i64;
                let boundary = compacted + random.below((revision - compacted + 1) as u64) as i64;
                let range = if random.below(3) == 0 { user_keys() } else { range(&mut random, KEYS) };
                let expected = naive(&history, &range, boundary, revision);
                for replica in [&keeps, &drops] {
                    let found = replica.hash(&range, boundary, revision);
                    assert_eq!(found, Ok(expected), "seed {seed} {range:?} @{boundary} to @{revision}");
                }
            }
        }
        assert!(dropped, "seed {seed}: nothing was ever dropped");
    }
}

#[test]
fn what_reads_at_one_revision_show_hashes_the_same_after_its_compaction() {
    let mut random = TestRng(31);
    let mut history = HistoryModel { revision: 1, ..Default::default() };
    let replica = Replica::new();
    for _ in 0..80 {
        replica.data.apply(&[history.txn(&mut random, KEYS)], &[], &[], WriteBatch::default()).expect("applied");
    }
    let at = history.revision / 2;
    let before = (replica.hash(&user_keys(), at, at), replica.history_rows());
    replica.boundary.raise(at).expect("raised");
    replica.drop_history();
    assert!(before.0.is_ok() && replica.history_rows() < before.1);
    assert_eq!(replica.hash(&user_keys(), at, at), before.0);
    assert_eq!(replica.hash(&user_keys(), at - 1, at - 1), Err(HashError::Compacted));
}

#[test]
fn parts_make_the_whole() {
    let mut random = TestRng(77);
    let mut history = HistoryModel { revision: 1, ..Default::default() };
    let replica = Replica::new();
    for _ in 0..80 {
        replica.data.apply(&[history.txn(&mut random, KEYS)], &[], &[], WriteBatch::default()).expect("applied");
    }
    let newest = history.revision;
    let whole = replica.hash(&user_keys(), 5, newest).expect("hashed");
    assert!(whole.keys > 20 && whole.versions > whole.keys);
    for _ in 0..30 {
        let cut = user_key(format!("k{:03}", random.below(KEYS)).as_bytes());
        let left = KeyRange { end: cut.clone(), ..user_keys() };
        let right = KeyRange { start: cut, ..user_keys() };
        let part = |range| replica.hash(&range, 5, newest).expect("hashed");
        assert_eq!(part(left).then(part(right)), whole);
    }
}

#[test]
fn pieces_make_the_whole() {
    let mut random = TestRng(78);
    let mut history = HistoryModel { revision: 1, ..Default::default() };
    let replica = Replica::new();
    for _ in 0..80 {
        replica.data.apply(&[history.txn(&mut random, KEYS)], &[], &[], WriteBatch::default()).expect("applied");
    }
    let snapshot = replica.data.snapshot().expect("readable");
    let (mut rest, mut pieces) = (user_keys(), Vec::<RangeHash>::new());
    while !rest.start.is_empty() {
        let piece = snapshot.hash_piece(&rest, 5, history.revision, 300, &|| true).expect("hashed");
        pieces.push(piece.hash.expect("a hash").into());
        rest.start = piece.next_key;
    }
    assert!(pieces.len() > 2, "{pieces:?}");
    assert_eq!(pieces.into_iter().reduce(RangeHash::then), replica.hash(&user_keys(), 5, history.revision).ok());
}

#[test]
fn damage_anywhere_makes_another_hash() {
    let mut random = TestRng(5);
    let mut history = HistoryModel { revision: 1, ..Default::default() };
    let replica = Replica::new();
    for _ in 0..60 {
        replica.data.apply(&[history.txn(&mut random, KEYS)], &[], &[], WriteBatch::default()).expect("applied");
    }
    let newest = history.revision;
    let hash = || replica.hash(&user_keys(), 0, newest).expect("hashed");
    let sound = hash();
    assert_eq!(sound, naive(&history, &user_keys(), 0, newest));
    for family in [LATEST, HISTORY] {
        let handle = replica.db.cf_handle(family).expect("a family of the engine");
        let rows: Vec<_> = replica.db.iterator_cf(handle, braid_rows::IteratorMode::Start).flatten().collect();
        assert!(rows.len() > 5);
        for (key, value) in rows.iter().step_by(3) {
            // Another value of the same length, a lease that should not be there, and no version at all.
            let mut other_value = value.to_vec();
            *other_value.last_mut().expect("not empty") ^= 1;
            let mut front = Vec::new();
            let mut rest = &value[..];
            let numbers = if family == LATEST { 1 } else { 2 };
            for _ in 0..numbers {
                put_varint(&mut front, braid_store_core::record::take_varint(&mut rest).expect("a number in front"));
            }
            let record = Record { lease: 9, ..Record::decode(rest).expect("a record") };
            record.encode(&mut front);
            for damaged in [Some(other_value), Some(front), None] {
                match &damaged {
                    Some(damaged) => replica.db.put_cf(handle, key, damaged).expect("written"),
                    None => replica.db.delete_cf(handle, key).expect("deleted"),
                }
                assert_ne!(hash().crc, sound.crc, "{family} {key:02x?} became {damaged:02x?}");
                replica.db.put_cf(handle, key, value).expect("written");
                assert_eq!(hash(), sound);
            }
        }
    }
}

#[test]
fn what_the_store_may_have_dropped_is_not_hashed() {
    let mut random = TestRng(6);
    let mut history = HistoryModel { revision: 1, ..Default::default() };
    let replica = Replica::new();
    for _ in 0..20 {
        replica.data.apply(&[history.txn(&mut random, KEYS)], &[], &[], WriteBatch::default()).expect("applied");
    }
    replica.boundary.raise(10).expect("raised");
    let newest = history.revision;
    assert_eq!(replica.hash(&user_keys(), 9, newest), Err(HashError::Compacted));
    assert_eq!(replica.hash(&user_keys(), 10, 9), Err(HashError::Compacted));
    assert!(replica.hash(&user_keys(), 10, 10).is_ok());
    assert!(replica.hash(&user_keys(), 11, newest).is_ok(), "the caller may know of a newer one");

    let before = replica.hash(&user_keys(), 10, 10);
    replica.boundary.raise_value(newest);
    replica.drop_history();
    assert_eq!(replica.hash(&user_keys(), 10, 10), before, "it is compacted, but the floor is held");
}

#[test]
fn a_scan_that_nobody_waits_for_ends() {
    let replica = Replica::new();
    for revision in 2..3_000 {
        let key = user_key(format!("{revision}").as_bytes());
        let change = pb::Change { key, create_revision: revision, version: 1, ..Default::default() };
        let txn = TxnEffect { revision, changes: vec![change], subs: Vec::new() };
        replica.data.apply(&[txn], &[], &[], WriteBatch::default()).expect("applied");
    }
    let checks = Cell::new(0);
    let go_on = || {
        checks.set(checks.get() + 1);
        checks.get() < 2
    };
    let snapshot = replica.data.snapshot().expect("readable");
    assert_eq!(snapshot.hash(&user_keys(), 0, 2_999, &go_on), Err(HashError::Cancelled));
    assert_eq!(checks.get(), 2);
}
