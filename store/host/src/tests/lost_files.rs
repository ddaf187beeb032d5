//! Files that are missing or shortened, and what a crash leaves of them.

use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};

use braid_rows::DB;
use braid_scripts::rng::TestRng;

use super::cluster::{Cluster, eventually, get};
use super::kv::{CF, Kv};
use crate::database::open_db;
use crate::error::OpenError;
use crate::meta::CF_HOST;
use crate::meta::IDENT;
use crate::open::{self};

/// All files below `dir`, in order.
fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let mut files: Vec<_> = paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

fn of_kind(dir: &Path, kind: &str) -> Vec<PathBuf> {
    files(dir).into_iter().filter(|path| path.extension().is_some_and(|found| found == kind)).collect()
}

fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    files(dir).into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

fn put_back(dir: &Path, contents: &[(PathBuf, Vec<u8>)]) {
    fs::remove_dir_all(dir).unwrap();
    for (path, bytes) in contents {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

fn cut(path: &Path, bytes: u64) {
    OpenOptions::new().write(true).open(path).unwrap().set_len(bytes).unwrap();
}

fn flush(db: &DB, family: &str) {
    db.flush_cf(db.cf_handle(family).unwrap()).unwrap();
}

fn put(db: &DB, family: &str, key: &str) {
    db.put_cf(db.cf_handle(family).unwrap(), key, "v").unwrap();
    db.spill().unwrap();
}

#[test]
fn a_host_has_everything_or_sets_its_directory_aside_whichever_file_is_lost() {
    let (mut cluster, mut rng) = (Cluster::three(), TestRng::new(1));
    let rows: Vec<(String, String)> = (0..60).map(|n| (format!("k{n}"), rng.text(40_000))).collect();
    // Some rows end in a table, and the others in three write-ahead logs.
    for (rows, flushed) in rows.chunks(15).zip([&[CF, CF_HOST][..], &[CF_HOST], &[CF_HOST], &[]]) {
        for (key, value) in rows {
            cluster.put(1, key, value);
            cluster.await_value(3, key, value);
        }
        let db = cluster.nodes[&3].host.db();
        flushed.iter().for_each(|family| flush(&db, family));
        eventually("the flush is recorded", || (!db.has_unrecorded_files()).then_some(()));
    }
    (1..=3).for_each(|host| cluster.stop(host));
    let dir = cluster.folder(3);
    assert!(["log", "raftlog", "sst"].iter().all(|kind| of_kind(&dir, kind).len() > 1), "{:?}", files(&dir));
    let whole = contents(&dir);
    let open = || open::open(&cluster.config(3), &Kv::default());
    let state =
        |it: &open::OpenedHostDir| (it.log.span(1).map(|span| span.1), it.log.raft_state(1).unwrap(), it.incarnation);
    let expected = state(&open().unwrap());
    for (path, bytes) in &whole {
        for left in [None, Some(0), Some(rng.below(bytes.len().max(1) as u64))] {
            let case = format!("{left:?} bytes of {}", path.display());
            put_back(&dir, &whole);
            left.map_or_else(|| fs::remove_file(path).unwrap(), |bytes| cut(path, bytes));
            match open() {
                // Without it, the directory could be that of another host.
                Err(error) => assert!(path.ends_with(IDENT), "{case}: {error}"),
                Ok(opened) if opened.regions.is_empty() => assert_eq!(opened.lost_peers.len(), 1, "{case}"),
                Ok(opened) => {
                    assert_eq!(state(&opened), expected, "{case}");
                    assert!(rows.iter().all(|(key, value)| get(&opened.db, key).as_ref() == Some(value)), "{case}");
                }
            }
        }
    }
}

/// The directory of a database without a host, and a function that opens it.
fn database() -> (PathBuf, impl Fn() -> DB) {
    let (kv, open) = fallible_database();
    (kv, move || open().unwrap())
}

fn fallible_database() -> (PathBuf, impl Fn() -> Result<DB, OpenError>) {
    let mut cluster = Cluster::new(1);
    cluster.stop(1);
    let kv = cluster.folder(1).join("kv");
    (kv.clone(), move || open_db(&Cluster::config(&cluster, 1), &kv, &Kv::default()))
}

fn newest_log(kv: &Path) -> (PathBuf, u64) {
    let log = of_kind(kv, "log").pop().unwrap();
    (log.clone(), fs::metadata(log).unwrap().len())
}

#[test]
fn a_power_failure_between_two_logs_leaves_a_prefix_of_the_writes() {
    let (kv, open) = database();
    let db = open();
    put(&db, CF, "synced");
    db.flush_wal(true).unwrap();
    let mut left = contents(&kv);
    put(&db, CF, "lost");
    put(&db, CF_HOST, "flushed");
    flush(&db, CF_HOST);
    put(&db, CF, "later");
    drop(db);
    // Only the new log has reached the disk.
    left.extend(of_kind(&kv, "log").pop().map(|path| (path.clone(), fs::read(path).unwrap())));
    put_back(&kv, &left);
    for _ in 0..2 {
        let db = open();
        assert_eq!(["synced", "lost", "later"].map(|key| get(&db, key).is_some()), [true, false, false]);
    }
}

/// What a kill leaves while RocksDB resumes after a full disk, also in 0.4.0: one column family is flushed beyond the failed write.
#[test]
fn a_wal_that_ends_in_a_failed_write_is_not_corrupt() {
    let (kv, open) = database();
    let db = open();
    put(&db, CF, "k");
    put(&db, CF_HOST, "flushed");
    // Its empty write has the sequence number of the next one. So the next log names the same number as if that one had failed.
    db.flush_wal(true).unwrap();
    let (log, synced) = newest_log(&kv);
    put(&db, CF, &"finds the disk full".repeat(5_000));
    flush(&db, CF_HOST);
    drop(db);
    let whole = contents(&kv);
    for left in [synced, synced + 3, synced + 100, 32 << 10, 70_000] {
        put_back(&kv, &whole);
        cut(&log, left);
        (0..2).for_each(|_| assert!(get(&open(), "k").is_some(), "{left} bytes"));
    }
}

#[test]
fn corruption_that_only_rocksdb_detects_is_reported() {
    let (kv, open) = fallible_database();
    let db = open().unwrap();
    put(&db, CF_HOST, "flushed");
    let (log, before) = newest_log(&kv);
    put(&db, CF, "lost");
    let (_, after) = newest_log(&kv);
    flush(&db, CF_HOST);
    drop(db);
    fs::remove_file(kv.join("LENGTHS")).unwrap();
    let whole = contents(&kv);
    for (valid, length) in [(0, 0), (0, after), (before, before), (before, after), (after - 1, after - 1)] {
        put_back(&kv, &whole);
        cut(&log, valid);
        cut(&log, length);
        for _ in 0..2 {
            let error = open().err().expect("a write is lost").to_string();
            assert!(error.contains("Column family inconsistency"), "{valid} of {length} bytes: {error}");
        }
    }
}

/// The first start truncates the log. The second one must not take the rest for a write that has found the disk full.
#[test]
fn a_zeroed_write_before_a_flush_is_reported_by_every_start() {
    let (kv, open) = fallible_database();
    let db = open().unwrap();
    put(&db, CF_HOST, "flushed");
    db.flush_wal(true).unwrap();
    let (log, before) = newest_log(&kv);
    put(&db, CF, "lost");
    let (_, after) = newest_log(&kv);
    flush(&db, CF_HOST);
    drop(db);
    cut(&log, before);
    cut(&log, after);
    for _ in 0..2 {
        let error = open().err().expect("a write is lost").to_string();
        assert!(error.contains("Column family inconsistency"), "{error}");
    }
}

/// RocksDB notices neither case: the lost write has the sequence number of the sync's empty one.
#[test]
fn a_zeroed_write_in_a_synced_wal_is_reported() {
    for is_newest in [true, false] {
        let (kv, open) = fallible_database();
        let db = open().unwrap();
        put(&db, CF_HOST, "flushed");
        db.flush_wal(true).unwrap();
        let (log, before) = newest_log(&kv);
        put(&db, CF, "lost");
        if !is_newest {
            flush(&db, CF_HOST);
        }
        db.flush_wal(true).unwrap();
        drop(db);
        let length = fs::metadata(&log).unwrap().len();
        cut(&log, before);
        cut(&log, length);
        let error = open().err().expect("a write is lost").to_string();
        assert!(error.contains(&format!("ends at byte {before}")), "{error}");
    }
}

/// RocksDB itself would continue at the next block, which begins with a record.
#[test]
fn replay_ends_at_a_zeroed_write_in_an_unsynced_wal() {
    let (kv, open) = database();
    let db = open();
    put(&db, CF, "synced");
    db.flush_wal(true).unwrap();
    let put_sized = |key: &str, bytes: u64| {
        db.put_cf(db.cf_handle(CF).unwrap(), key, vec![b'v'; bytes as usize]).unwrap();
        db.spill().unwrap();
        newest_log(&kv).1
    };
    let (log, synced) = newest_log(&kv);
    let start = put_sized("kept", 20_000);
    let overhead = start - synced - 20_000;
    let end = put_sized("lost", (32 << 10) - start - overhead);
    assert!(end.next_multiple_of(32 << 10) - end < 7, "the next record begins a block, after byte {end}");
    put(&db, CF, "later");
    drop(db);
    let mut bytes = fs::read(&log).unwrap();
    bytes[start as usize..][..100].fill(0);
    fs::write(log, bytes).unwrap();
    let offline = open::OfflineHostDir::open(kv.parent().unwrap(), CF).unwrap();
    assert!(offline.rows(|_, _| Ok(())).unwrap_err().contains(&format!("corrupt record after byte {start}")));
    drop(offline);
    for _ in 0..2 {
        let db = open();
        assert_eq!(["synced", "kept", "lost", "later"].map(|key| get(&db, key).is_some()), [true, true, false, false]);
    }
}

#[test]
fn manifest_size_is_limited() {
    let (kv, _open) = database();
    let options = files(&kv).into_iter().rfind(|path| path.to_string_lossy().contains("OPTIONS-")).unwrap();
    let options = fs::read_to_string(options).unwrap();
    let limit = options.lines().find_map(|line| line.trim().strip_prefix("max_manifest_file_size=")).unwrap();
    assert!(limit.parse::<u64>().unwrap() <= 16 << 20, "{limit}");
}

#[test]
fn a_log_that_rocksdb_has_deleted_since_the_last_sync_is_not_missed() {
    let (kv, open) = database();
    let db = open();
    put(&db, CF, "k");
    db.flush_wal(true).unwrap();
    let log = of_kind(&kv, "log").pop().unwrap();
    flush(&db, CF);
    assert!(db.has_unrecorded_files());
    drop(db);
    assert!(!log.exists());
    // The second time, the recorded manifest is gone too, as after a start of an older version.
    (0..2).for_each(|_| assert!(get(&open(), "k").is_some()));
}

#[test]
fn a_first_start_that_has_ended_before_its_first_log_is_repeated() {
    let (kv, open) = database();
    let later = [kv.join("LENGTHS"), kv.with_file_name(IDENT)];
    of_kind(&kv, "log").iter().chain(&later).for_each(|path| fs::remove_file(path).unwrap());
    put(&open(), CF, "k");
}
