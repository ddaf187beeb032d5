//! Audits find every row that is lost beside the keys, and nothing in a sound replica, however the keys are divided into pieces.

use braid_proto::pb::HashRequest;
use braid_rows::IteratorMode;

use super::*;

/// A replica with a random history, and then with enough keys for stored counts, one of which has a lease.
fn replica(seed: u64) -> RegionData {
    let (db, boundary) =
        (Arc::new(DB::open_memory(&braid_rows::memory::MemoryRowDisk::default(), "rows")), Arc::default());
    continue_series(&db, &boundary, None, 1).expect("written");
    let data = RegionData::open(db, &region(), boundary);
    let (mut random, mut history) = (TestRng(seed), HistoryModel { revision: 1, ..Default::default() });
    let mut txns: Vec<TxnEffect> = (0..40).map(|_| history.txn(&mut random, 20)).collect();
    let revision = history.revision + 1;
    let put = |n: u32| pb::Change {
        key: user_key(format!("many/{n}").as_bytes()),
        create_revision: revision,
        version: 1,
        lease: i64::from(n == 7),
        ..Default::default()
    };
    txns.push(TxnEffect { revision, changes: (0..700).map(put).collect(), subs: Vec::new() });
    data.apply(&txns, &[], &[], WriteBatch::new()).expect("applied");
    assert_eq!((data.prepare_counts(&|| true), data.store_counts()), (Ok(true), Ok(())));
    data
}

fn flaws(data: &RegionData, boundary: i64, revision: i64, piece_bytes: u64) -> String {
    let snapshot = data.snapshot().expect("readable");
    let (mut rest, mut flaws) = (snapshot.range().clone(), Vec::new());
    let mut request = HashRequest { boundary, revision, piece_bytes, ..Default::default() };
    loop {
        let piece = data.audit(&snapshot, &rest, &request, &|| true).expect("audited");
        let audit = piece.audit.expect("an audit");
        flaws.push(audit.flaw);
        (rest.start, request.audit) = (piece.next_key, audit.events.map(Box::new));
        if rest.start.is_empty() {
            return flaws.concat();
        }
    }
}

#[test]
fn a_sound_replica_has_no_flaw() {
    for seed in 1..=3 {
        let data = replica(seed);
        for (boundary, revision) in [(0, data.max_applied()), (0, 20), (10, 30), (30, 30)] {
            assert_eq!([0, 1, 700].map(|bytes| flaws(&data, boundary, revision, bytes)), [""; 3], "seed {seed}");
        }
    }
}

#[test]
fn a_lost_event_a_lost_index_row_and_a_wrong_count_are_found() {
    let data = replica(4);
    let db = data.database();
    let family = |name| db.cf_handle(name).expect("a family");
    let rows = |name| db.iterator_cf(family(name), IteratorMode::Start).map(|row| row.expect("readable"));
    let assert_found = |flaw: &str| {
        for found in [0, 700].map(|bytes| flaws(&data, 0, data.max_applied(), bytes)) {
            assert!(found.contains(flaw) && !found.contains(','), "{flaw}: {found:?}");
        }
    };
    for (name, row, flaw) in [(EVENTS, rows(EVENTS).nth(20), "events"), (ATTACHED, rows(ATTACHED).last(), "index")] {
        let (row, value) = row.expect("a row");
        db.delete_cf(family(name), &row).expect("written");
        assert_found(flaw);
        db.put_cf(family(name), row, value).expect("written");
    }
    let row = StoredKey::Counts { region: data.region(), part: CountsPart::Keys }.encode();
    let mut counts = db.get_cf(family(EVENTS), &row).expect("readable").expect("stored");
    counts[0] ^= 1;
    db.put_cf(family(EVENTS), row, counts).expect("written");
    assert_found("counts");
}

#[test]
fn an_event_with_another_key_of_the_same_crc_is_found() {
    let [right, wrong] = [b"right", b"wrong"].map(|text| [&text[..], &crc32c::crc32c(text).to_le_bytes()].concat());
    let data = replica(1);
    let revision = data.max_applied() + 1;
    let put = pb::Change { key: user_key(&right), create_revision: revision, version: 1, ..Default::default() };
    let txn = TxnEffect { revision, changes: vec![put], subs: Vec::new() };
    data.apply(&[txn], &[], &[], WriteBatch::new()).expect("applied");
    assert_eq!(flaws(&data, 0, revision, 0), "");
    let (db, mut row) = (data.database(), Vec::new());
    let events = db.cf_handle(EVENTS).expect("a family");
    crate::engine::key::event_key(&mut row, data.region(), revision, 0);
    let event = db.get_cf(events, &row).expect("readable").expect("stored");
    let kind = event.strip_suffix(&right[..]).expect("an event ends with its key");
    db.put_cf(events, row, [kind, &wrong].concat()).expect("written");
    for piece_bytes in [0, 700] {
        assert!(flaws(&data, 0, revision, piece_bytes).contains("events"));
    }
}
