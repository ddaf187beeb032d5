//! Databases whose logs and manifests are damaged after a crash.

use std::collections::BTreeMap;
use std::fs;

use braid_scripts::rng::TestRng;

use super::*;
use crate::{ColumnFamilyDescriptor, DB, IteratorMode, Options, WriteBatch};

/// Like a region's data and its apply state: each write adds a row, and counts it in the other column family.
const ROWS: &str = "rows";
const STATE: &str = "state";
/// What such a write adds to a log, besides a value of 128 bytes to 16 KiB.
const OVERHEAD_BYTES: usize = 37;

/// As on a nearly full disk, where a start keeps the logs instead of flushing them.
const KEEP_LOGS: &str = "avoid_flush_during_recovery=true";
const FLUSH_LOGS: &str = "avoid_flush_during_recovery=false";

/// Contents by file name.
type Files = BTreeMap<String, Vec<u8>>;

fn open(dir: &Path, settings: &str) -> Result<DB, String> {
    WalCheck::run(dir)?.truncate().unwrap();
    let settings = format!(
        "create_if_missing=true;create_missing_column_families=true;allow_fallocate=false;track_and_verify_wals=true;{settings}"
    );
    let options = Options::default().get_options_from_string(settings).unwrap();
    let mut family = Options::default();
    family.set_disable_auto_compactions(true);
    let families = [ROWS, STATE].map(|name| ColumnFamilyDescriptor::new(name, family.clone()));
    Ok(DB::open_cf_descriptors(&options, dir, families)?)
}

fn count(db: &DB) -> u32 {
    let count = db.get_cf(db.cf_handle(STATE).unwrap(), "n").unwrap();
    count.map_or(0, |count| u32::from_be_bytes(count.try_into().unwrap()))
}

fn add_row(db: &DB, value_bytes: usize) {
    let (row, mut batch) = (count(db), WriteBatch::new());
    batch.put_cf(db.cf_handle(ROWS).unwrap(), row.to_be_bytes(), vec![7; value_bytes]);
    batch.put_cf(db.cf_handle(STATE).unwrap(), "n", (row + 1).to_be_bytes());
    db.write(batch).unwrap();
}

fn flush(db: &DB, family: &str) {
    db.flush_cf(db.cf_handle(family).unwrap()).unwrap();
}

fn newest_log(dir: &Path) -> (String, usize) {
    let (_, name, length) = logs_from(&SyncedLengths::measure(dir, is_appended).unwrap(), 0).pop().unwrap();
    (name, length as usize)
}

/// Leaves out files that RocksDB deletes meanwhile.
fn read_files(dir: &Path) -> Files {
    let names = SyncedLengths::measure(dir, |name| !name.starts_with("LOG")).unwrap().0.into_keys();
    names.filter_map(|name| Some((name.clone(), fs::read(dir.join(name)).ok()?))).collect()
}

fn write_files(files: &Files) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    files.iter().for_each(|(name, bytes)| fs::write(dir.path().join(name), bytes).unwrap());
    dir
}

/// What a power failure leaves of a random history, if all writes to the logs have reached the disk.
struct Crashed {
    files: Files,
    synced_rows: u32,
    synced: SyncedLengths,
    /// The log and offset of each write.
    writes: Vec<(String, usize)>,
}

impl Crashed {
    fn new(rng: &mut TestRng) -> Self {
        let (dir, mut writes) = (tempfile::tempdir().unwrap(), Vec::new());
        let mut add_rows = |db: &DB, rng: &mut TestRng| {
            for _ in 0..20 {
                let (log, offset) = newest_log(dir.path());
                // Most blocks begin with a record, because only then does RocksDB not notice that it has skipped one.
                let room = (BLOCK_BYTES - offset % BLOCK_BYTES).saturating_sub(OVERHEAD_BYTES);
                add_row(db, if (128..9_000).contains(&room) && !rng.one_in(4) { room } else { 128 + rng.roll(8_000) });
                writes.push((log, offset));
            }
        };
        let mut db = open(dir.path(), KEEP_LOGS).unwrap();
        for _ in 0..3 {
            add_rows(&db, rng);
            match rng.roll(4) {
                0 => flush(&db, STATE),
                1 => [STATE, ROWS].into_iter().for_each(|family| flush(&db, family)),
                2 => {
                    drop(db);
                    db = open(dir.path(), KEEP_LOGS).unwrap();
                }
                _ => {}
            }
            db.flush_wal(true).unwrap();
        }
        let (mut files, synced_rows) = (read_files(dir.path()), count(&db));
        let synced = SyncedLengths::recorded(dir.path()).unwrap();
        add_rows(&db, rng);
        if rng.one_in(2) {
            // Of this flush, only the new log remains.
            flush(&db, STATE);
            add_rows(&db, rng);
        }
        drop(db);
        files.extend(read_files(dir.path()).into_iter().filter(|(name, _)| log_number(name).is_some()));
        writes.retain(|(log, _)| files.contains_key(log));
        Self { files, synced_rows, synced, writes }
    }

    /// Returns a copy with damage in one file, that file's name, and the offset of the damage.
    fn damaged(&self, rng: &mut TestRng) -> (Files, String, usize) {
        let mut files = self.files.clone();
        let (mut name, start) = rng.pick(&self.writes).unwrap();
        let is_manifest = rng.one_in(6);
        if is_manifest {
            name = String::from_utf8_lossy(&files["CURRENT"]).trim_end().to_owned();
        }
        let bytes = files.get_mut(&name).unwrap();
        let offset = match rng.roll(3) {
            0 if !is_manifest => start,
            1 if !is_manifest => start + rng.roll(7),
            _ => rng.roll(bytes.len()),
        };
        let end = bytes.len().min(offset + 1 + rng.roll(8_192));
        match rng.roll(6) {
            0 => bytes.truncate(offset),
            1 => bytes[offset..].fill(0),
            2 => bytes[offset] ^= 1 << rng.roll(8),
            // In the last block of a manifest, a random header can look like that of an edit that has found the disk full.
            3 if !is_manifest => bytes[offset..end].copy_from_slice(&rng.bytes(end - offset)),
            _ => bytes[offset..end].fill(0),
        }
        (files, name, offset)
    }
}

#[test]
fn damage_at_any_offset_leaves_a_prefix_with_all_synced_writes_or_is_reported() {
    let (mut opened, mut reported) = (0, 0);
    for seed in 0..10 {
        let mut rng = TestRng::new(seed);
        let crashed = Crashed::new(&mut rng);
        for _ in 0..15 {
            let (files, name, offset) = crashed.damaged(&mut rng);
            let (dir, case) = (write_files(&files), format!("seed {seed}, {name} at byte {offset}"));
            let db = match open(dir.path(), rng.choose(&[KEEP_LOGS, FLUSH_LOGS])) {
                Ok(db) => db,
                Err(error) => {
                    let was_synced = crashed.synced.0.get(&name).is_some_and(|synced| (offset as u64) < *synced);
                    assert!(was_synced && error.starts_with("Corruption: "), "{case}: {error}");
                    assert!(read_files(dir.path()) == files, "{case}: a file has changed");
                    reported += 1;
                    continue;
                }
            };
            let rows = count(&db);
            assert!(rows >= crashed.synced_rows, "{case}: {rows} of {} synced rows", crashed.synced_rows);
            // The next start must neither lose this write nor bring back the dropped ones.
            add_row(&db, 1);
            db.flush_wal(true).unwrap();
            drop(db);
            let db = open(dir.path(), KEEP_LOGS).unwrap_or_else(|error| panic!("{case}: {error}"));
            let found = db.iterator_cf(db.cf_handle(ROWS).unwrap(), IteratorMode::Start);
            let found: Vec<u32> = found.map(|row| u32::from_be_bytes(row.unwrap().0[..].try_into().unwrap())).collect();
            assert_eq!((count(&db), found), (rows + 1, Vec::from_iter(0..=rows)), "{case}");
            opened += 1;
        }
    }
    assert!(opened > 20 && reported > 20, "{opened} opened, {reported} reported");
}

/// RocksDB's reader returns to such a header forever.
#[test]
fn replay_ends_at_a_header_of_a_recycled_log() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path(), FLUSH_LOGS).unwrap();
    add_row(&db, 200);
    let (log, offset) = newest_log(dir.path());
    add_row(&db, 200);
    assert_eq!(newest_log(dir.path()).1, offset + 200 + OVERHEAD_BYTES);
    drop(db);
    let mut files = read_files(dir.path());
    files.get_mut(&log).unwrap()[offset + 6] = 5;
    let dir = write_files(&files);
    assert_eq!(count(&open(dir.path(), FLUSH_LOGS).unwrap()), 1);
}

#[test]
fn kept_log_and_manifest_are_corrupt_only_where_they_were_synced() {
    let dir = tempfile::tempdir().unwrap();
    let add_synced_row = || {
        let db = open(dir.path(), KEEP_LOGS).unwrap();
        add_row(&db, 1);
        db.flush_wal(true).unwrap();
    };
    add_synced_row();
    let (log, length) = newest_log(dir.path());
    // A power failure has kept the length of an unsynced write, but not its data.
    fs::File::options().write(true).open(dir.path().join(&log)).unwrap().set_len(length as u64 + 100).unwrap();
    add_synced_row();
    let whole = read_files(dir.path());
    assert_eq!(whole[&log].len(), length + 1);
    WalCheck::run(dir.path()).unwrap().require_no_gap().unwrap();
    // The second damage makes a record seem to exceed the file.
    let damages: [fn(&mut [u8]); 2] = [|bytes| bytes.fill(0), |bytes| bytes[5] ^= 0x10];
    for name in [log, newest_log(dir.path()).0, manifest(dir.path()).unwrap()] {
        for damage in damages {
            let mut files = whole.clone();
            damage(files.get_mut(&name).unwrap());
            let error = WalCheck::run(write_files(&files).path()).err().expect("a synced record is lost");
            assert!(error.contains(&format!("{name} ends at byte 0")), "{error}");
        }
    }
}

#[test]
fn check_follows_a_new_manifest_of_a_running_database() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path(), "max_manifest_file_size=1;max_manifest_space_amp_pct=0").unwrap();
    // Enough rounds for log numbers of two bytes.
    for _ in 0..40 {
        add_row(&db, 1);
        db.flush_wal(true).unwrap();
        let before = manifest(dir.path()).unwrap();
        assert!(!db.has_unrecorded_files());
        [STATE, ROWS].into_iter().for_each(|family| flush(&db, family));
        assert!(manifest(dir.path()).unwrap() != before && db.has_unrecorded_files());
    }
    let first_needed = db.property_int_value("rocksdb.min-log-number-to-keep").unwrap();
    let unrecorded = write_files(&read_files(dir.path()));
    let check = WalCheck::run(unrecorded.path()).unwrap();
    assert!(first_needed > Some(127) && check.logs.first().map(|log| log.number) == first_needed);

    db.flush_wal(true).unwrap();
    drop(db);
    let (mut files, name) = (read_files(dir.path()), manifest(dir.path()).unwrap());
    files.get_mut(&name).unwrap().pop();
    let error = WalCheck::run(write_files(&files).path()).err().expect("an edit is lost");
    assert!(error.contains(&format!("{name} ends at byte")), "{error}");
    files.remove(&name);
    let error = WalCheck::run(write_files(&files).path()).err().expect("all edits are lost");
    assert!(error.starts_with("Corruption: ") && error.ends_with(&format!("{name} is missing")), "{error}");
}
