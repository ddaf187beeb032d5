//! Data that is larger than the block cache.

use braid_rows::{INDEX_BYTES_MAX, from_caches};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use super::super::scan::EngineReader;
use super::*;

const KEYS: u64 = 60_000;
const CACHE_BYTES: usize = 256 << 10;

/// Neighbours differ only at the end, so the index needs whole keys.
fn key(number: u64) -> String {
    format!("{}{number:08}", "0".repeat(2_000))
}

/// One file with the even keys, whose index is more than four times the cache.
fn large(dir: &TempDir) -> DB {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let engine = EngineOptions { block_cache_bytes: CACHE_BYTES, memtable_bytes: 1 << 20 };
    let db = DB::open_cf_descriptors(&options, dir.path(), column_families(&engine, &CompactionBoundary::default()))
        .expect("a database");
    let file = db.build_sst(&file_options(LATEST), |file| {
        (0..KEYS).step_by(2).try_for_each(|number| file.put(key(number).as_bytes(), &[7; 500]))
    });
    db.ingest_sst(EngineReader::now(&db).family(LATEST), &file.expect("written")).expect("taken in");
    db
}

#[test]
fn a_get_reads_a_few_blocks_even_if_the_index_is_larger_than_the_cache() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (db, mut random) = (large(&dir), TestRng(1));
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counts = PerfContext::default();
    counts.reset();
    for _ in 0..200 {
        assert_eq!(EngineReader::now(&db).is_live(key(2 * random.below(KEYS / 2)).as_bytes()), Ok(true));
    }
    let bytes = counts.metric(PerfMetric::BlockReadByte) / 200;
    assert!(bytes <= 16_000, "{bytes}");
}

#[test]
fn a_compaction_of_long_keys_that_compress_ends_its_files_by_the_size_of_their_index() {
    const KEY_BYTES: u64 = 40_000;
    const ROWS: u64 = 1_000;
    let dir = tempfile::tempdir().expect("a temporary folder");
    let db = open(&dir);
    let family = db.cf_handle(LATEST).expect("a family of the engine");
    // Two runs of keys that overlap, so that their files are rewritten.
    for first in 0..2 {
        let file = db.build_sst(&file_options(LATEST), |file| {
            let key = |number| format!("{}{number:08}", "0".repeat(KEY_BYTES as usize));
            (first..ROWS).step_by(2).try_for_each(|number| file.put(key(number).as_bytes(), b"v"))
        });
        db.ingest_sst(family, &file.expect("written")).expect("taken in");
    }
    db.compact_range_cf(family, None::<&[u8]>, None::<&[u8]>);
    let rows: Vec<u64> = db.live_files().expect("listed").iter().map(|file| file.num_entries).collect();
    assert_eq!(rows.iter().sum::<u64>(), ROWS);
    assert!(rows.iter().all(|rows| rows * KEY_BYTES <= INDEX_BYTES_MAX + 2 * KEY_BYTES), "{rows:?}");
    let pinned = db.property_int_value_cf(family, "rocksdb.block-cache-pinned-usage").unwrap().unwrap();
    assert!(pinned < 2 * KEY_BYTES, "open files hold {pinned} bytes of the cache");
}

#[test]
fn values_that_resemble_each_other_are_compressed_together() {
    let (dir, mut random) = (tempfile::tempdir().expect("a temporary folder"), braid_scripts::rng::TestRng::new(1));
    let shared = random.bytes(2_700);
    let file = open(&dir).build_sst(&file_options(LATEST), |file| {
        (0..1_000_u32).try_for_each(|key| file.put(&key.to_be_bytes(), &[&random.bytes(300)[..], &shared].concat()))
    });
    let bytes = file.expect("written").len();
    assert!(bytes < 3_000_000 / 4, "{bytes}; blocks of two values would take over half");
}

#[test]
fn a_miss_in_the_caches_is_never_taken_for_an_absent_key_or_the_end_of_a_range() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (db, mut random) = (large(&dir), TestRng(2));
    let reader = EngineReader::now(&db);
    let (mut hits, mut misses, mut number) = (0_u32, 0_u32, 0);
    // Which blocks the cache keeps differs from run to run, so it takes more or fewer reads to see enough of both.
    while hits + misses < 3_000 || hits.min(misses) < 300 {
        assert!(hits + misses < 100_000, "{hits} hits, {misses} misses");
        number = if random.below(4) == 0 { random.below(KEYS) } else { number + random.below(8) };
        let range = KeyRange { start: key(number).into(), end: key(number + 20).into() };
        let is_get = random.below(2) == 0;
        let read = || {
            if is_get {
                return Ok(reader.live(&range.start)?.map(|value| value.len()));
            }
            let (mut rows, mut count) = (reader.rows_of_latest(&range, true), 0);
            while rows.key()?.is_some() {
                count += 1;
                rows.next();
            }
            Ok::<_, Damaged>(Some(count))
        };
        let (cached, whole) = (from_caches(read), read().expect("readable"));
        *if cached.is_some() { &mut hits } else { &mut misses } += 1;
        assert!(cached.is_none_or(|cached| cached == Ok(whole)), "{number}");
    }
}

#[test]
fn the_cache_loses_the_blocks_of_deleted_files() {
    for name in [LATEST, LOCKS] {
        let dir = tempfile::tempdir().unwrap();
        let db = open(&dir);
        let family = db.cf_handle(name).unwrap();
        let cached = || db.property_int_value_cf(family, "rocksdb.block-cache-usage").unwrap().unwrap();
        for _ in 0..3 {
            (0..500_u32).for_each(|key| db.put_cf(family, key.to_be_bytes(), [7; 1_000]).unwrap());
            db.compact_range_cf(family, None::<&[u8]>, None::<&[u8]>);
            // A compaction deletes its input after it has ended.
            let waits = rocksdb::WaitForCompactOptions::default();
            db.disk().unwrap().wait_for_compact(&waits).unwrap();
            assert_eq!(db.iterator_cf(family, braid_rows::IteratorMode::Start).count(), 500);
        }
        assert!((500_000..1_000_000).contains(&cached()), "{name}: {}", cached());
    }
}
