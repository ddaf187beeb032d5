//! Pages for a backup: together they are the whole history, no matter how small they are and what happens between them.

use braid_proto::pb::KeyVersion;

use super::*;

const KEYS: u64 = 12;

/// Key, revision and value of each version, and the revision that ended it. Deletes have no value.
type Versions = Vec<(Bytes, i64, Option<Bytes>, i64)>;

fn expected(history: &HistoryModel, revision: i64, floor: i64) -> Versions {
    let mut expected = Versions::new();
    for (key, versions) in &history.versions {
        for (i, (made, record)) in versions.iter().enumerate().filter(|(_, (made, _))| *made <= revision) {
            let until = versions.get(i + 1).map_or(0, |(next, _)| if *next > revision { 0 } else { *next });
            let value = record.as_ref().map(|record| record.value.clone());
            if if value.is_some() { until == 0 || until > floor } else { *made >= floor } {
                expected.push((key.slice(1..), *made, value, until));
            }
        }
    }
    expected.sort();
    expected
}

fn shown(version: KeyVersion) -> (Bytes, i64, Option<Bytes>, i64) {
    let kv = version.kv.expect("a key");
    (kv.key, kv.mod_revision, (!version.deleted).then_some(kv.value), version.until)
}

#[test]
fn pages_make_the_whole_history_while_it_goes_on() {
    let mut pages = 0;
    for seed in 1..=12_u64 {
        let mut random = TestRng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let dir = tempfile::tempdir().expect("a temporary folder");
        let boundary = Arc::new(CompactionBoundary::default());
        let db = open_with(&dir, &boundary);
        boundary.open(&db).expect("readable");
        let data = RegionData::open(Arc::clone(&db), &region(), Arc::clone(&boundary));
        let mut history = HistoryModel { revision: 1, ..Default::default() };
        let go_on = |history: &mut HistoryModel, random: &mut TestRng, txns: u64| {
            for _ in 0..txns {
                data.apply(&[history.txn(random, KEYS)], &[], &[], WriteBatch::default()).expect("applied");
            }
        };
        go_on(&mut history, &mut random, 120);
        let revision = history.revision;
        let floor = random.below(revision as u64) as i64;
        boundary.raise(floor).expect("raised");
        db.compact_range_cf(db.cf_handle(HISTORY).expect("a family"), None::<&[u8]>, None::<&[u8]>);
        let mut found = Versions::new();
        let (mut range, mut before) = (KeyRange::user(b"", &[0]), None);
        loop {
            let rows = 1 + random.below(5) as usize;
            let snapshot = data.snapshot().expect("readable");
            let page = snapshot.versions(&range, before, revision, rows, 256 << 10).expect("readable");
            assert_eq!(page.floor, floor);
            found.extend(page.versions.into_iter().map(shown));
            pages += 1;
            if page.next.is_empty() {
                break;
            }
            (range.start, before) = (page.next, page.before.map(|place| (place.revision, place.sub)));
            let txns = random.below(4);
            go_on(&mut history, &mut random, txns);
        }
        // Deletes below the floor may or may not be there.
        found.retain(|(_, made, value, _)| value.is_some() || *made >= floor);
        found.sort();
        let mut expected = expected(&history, revision, floor);
        // Nothing ends a delete.
        expected.iter_mut().filter(|(_, _, value, _)| value.is_none()).for_each(|delete| delete.3 = 0);
        expected.sort();
        assert_eq!(found, expected, "seed {seed}");
    }
    assert!(pages > 60, "{pages} pages");
}

#[test]
fn a_backup_holds_the_floor_until_it_is_silent() {
    let (boundary, now) = (CompactionBoundary::default(), tokio::time::Instant::now());
    let second = std::time::Duration::from_secs(1);
    assert_eq!(boundary.up_to_held(90, now), 90);
    boundary.hold(70, now + second);
    boundary.hold(50, now + second);
    boundary.hold(50, now + 3 * second);
    assert_eq!((boundary.up_to_held(90, now), boundary.up_to_held(40, now)), (50, 40));
    assert_eq!(boundary.up_to_held(90, now + 2 * second), 50);
    assert_eq!(boundary.up_to_held(90, now + 3 * second), 90);
}
