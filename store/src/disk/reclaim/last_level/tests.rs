//! Which files of the last level are rewritten, and that each rewrite ends.

use braid_scripts::rng::TestRng;

use super::*;
use crate::disk::reclaim::rewrite::{FileRewriteOutcome, Priority};
use crate::disk::reclaim::tests::{file, open, range};
use crate::engine::{CompactionBoundary, LATEST, file_options};

const MIB: usize = 1 << 20;

/// Ingests one file with these keys, each with a value of `value_bytes` that cannot be compressed.
fn ingest(db: &DB, keys: impl IntoIterator<Item = impl AsRef<[u8]>>, value_bytes: usize) {
    let value = TestRng::new(1).bytes(value_bytes);
    let table = db
        .build_sst(&file_options(LATEST), |table| keys.into_iter().try_for_each(|key| table.put(key.as_ref(), &value)));
    db.ingest_sst(db.cf_handle(LATEST).unwrap(), &table.unwrap()).unwrap();
}

/// The level, first key and last key of each file of live records.
fn layout(db: &DB) -> Vec<String> {
    let shown = |file: &LiveFile| {
        format!("{} {}-{}", file.level, first_key(file).escape_ascii(), last_key(file).escape_ascii())
    };
    db.live_files().unwrap().iter().filter(|file| file.column_family_name == LATEST).map(shown).collect()
}

/// Lists the files, and rewrites the runs that are due. Returns their number.
fn survey(level: &mut LastLevel, db: &DB, boundary: &CompactionBoundary) -> usize {
    level.find_work(db, &boundary.borders, level.next_listing.unwrap_or_else(Instant::now)).unwrap();
    let rewrite = || {
        let run = level.take_run()?;
        let outcome = rewrite::together(db.disk().unwrap(), &run.files, 0, Priority::Low).unwrap();
        assert_eq!(outcome, FileRewriteOutcome::Done);
        level.note_rewritten(&run);
        Some(())
    };
    std::iter::from_fn(rewrite).count()
}

#[test]
fn runs_fill_one_file_and_leave_out_large_files() {
    let lengths = |mebibytes: &[usize]| {
        let named = |(at, size): (usize, &usize)| LiveFile {
            column_family_name: LATEST.to_owned(),
            ..file(LAST_LEVEL, &format!("{at:03}"), &format!("{at:03}"), size * MIB)
        };
        let files: Vec<_> = mebibytes.iter().enumerate().map(named).collect();
        runs(&files, &RegionBorders::default()).iter().map(|run| run.files.len()).collect::<Vec<_>>()
    };
    assert_eq!(lengths(&[2; 100]), [32, 32, 32, 4]);
    assert_eq!(lengths(&[1, 1, 1, 16, 1, 1, 1, 1, 64]), [4]);
    assert_eq!(lengths(&[15, 1, 1, 1, 1]), [0_usize; 0], "the first file would be rewritten for each few that follow");
}

#[test]
fn ingested_files_are_merged_up_to_a_gap_and_not_where_a_restore_continues() {
    let dir = tempfile::tempdir().unwrap();
    let ((db, boundary), mut level) = (open(&dir), LastLevel::default());
    boundary.borders.set(&[range("a", "c"), range("x", "z")]);
    for prefix in ["a", "b", "x"] {
        (0..4).for_each(|number| ingest(&db, [format!("{prefix}{number}")], 10));
    }
    assert_eq!(survey(&mut level, &db, &boundary), 0, "all files are new");
    ingest(&db, ["a4"], 10);
    assert_eq!(survey(&mut level, &db, &boundary), 1);
    assert_eq!(layout(&db).len(), 10);
    assert_eq!(survey(&mut level, &db, &boundary), 1);
    assert_eq!(layout(&db), ["6 a0-b3", "6 x0-x3"]);
    assert_eq!(db.iterator_cf(db.cf_handle(LATEST).unwrap(), braid_rows::IteratorMode::Start).count(), 13);
    assert_eq!(survey(&mut level, &db, &boundary), 0);
    assert!(level.idle_at.is_some());
}

#[test]
fn files_that_long_keys_keep_small_are_not_merged_again_and_again() {
    let dir = tempfile::tempdir().unwrap();
    let ((db, boundary), mut level) = (open(&dir), LastLevel::default());
    for part in 0..8_u8 {
        ingest(&db, (0..80).map(|number| [&vec![0; 64 << 10][..], &[part, number]].concat()), 1);
    }
    let rewrites = [(); 8].map(|()| survey(&mut level, &db, &boundary));
    assert_eq!(rewrites, [0, 1, 0, 1, 0, 0, 0, 0]);
    assert_eq!(db.live_files().unwrap().len(), 5);
}

#[test]
fn deletes_that_a_snapshot_has_kept_are_dropped_after_it_and_other_files_stay() {
    let dir = tempfile::tempdir().unwrap();
    let ((db, boundary), mut level) = (open(&dir), LastLevel::default());
    let (latest, disk) = (db.cf_handle(LATEST).unwrap(), db.disk().unwrap());
    let compact = |start, end| db.compact_range_cf(latest, Some(start), Some(end));
    let bytes = || db.live_files().unwrap().iter().map(|file| file.size).sum::<usize>();
    db.put_cf(latest, "z", "written in order").unwrap();
    compact("z", "z");
    ingest(&db, ["a", "b"], MIB);
    let snapshot = db.snapshot();
    db.delete_cf(latest, "a").unwrap();
    compact("a", "b");
    assert_eq!([(); 3].map(|()| survey(&mut level, &db, &boundary)), [0; 3]);

    let names = || db.live_files().unwrap().into_iter().map(|file| file.name).collect::<Vec<_>>();
    let before = names();
    db.set_options_cf(latest, &[("disable_auto_compactions", "false")]).unwrap();
    drop(snapshot);
    disk.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
    assert_eq!((names(), bytes() / MIB), (before.clone(), 2), "RocksDB rewrites neither file");
    assert_eq!([(); 3].map(|()| survey(&mut level, &db, &boundary)), [1, 0, 0]);
    assert_eq!((&names()[1], bytes() / MIB), (&before[1], 1));
}

#[test]
fn a_replica_enters_the_last_level_between_two_others() {
    let arrival = |prepare: fn(&DB)| {
        let dir = tempfile::tempdir().unwrap();
        let (db, boundary) = open(&dir);
        ingest(&db, ["a", "z"], 2 * MIB);
        boundary.borders.set(&[range("a", "c"), range("x", "")]);
        prepare(&db);
        ingest(&db, ["m"], 1);
        layout(&db)
    };
    let (cut, spanned) = (["6 a-a", "6 m-m", "6 z-z"], ["0 m-m", "6 a-z"]);
    assert_eq!(arrival(|_| {}), spanned);
    assert_eq!(arrival(|db| make_way(db, &range("c", "x"), 3 << 20).unwrap()), cut);
    assert_eq!(arrival(|db| make_way(db, &range("c", "x"), 1 << 20).unwrap()), spanned, "the cut would cost more");
    let compact = |db: &DB| {
        let latest = db.cf_handle(LATEST).unwrap();
        db.put_cf(latest, "a", "new").unwrap();
        db.compact_range_cf(latest, None::<&[u8]>, None::<&[u8]>);
    };
    assert_eq!(arrival(compact), cut);
}
