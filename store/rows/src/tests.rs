//! Tests that the same program finds the same rows in RocksDB and in memory, and what remains after a power failure.

use std::sync::Arc;

use braid_scripts::rng::TestRng;
use tempfile::TempDir;

use super::ingest::{can_link, ingest};
use super::*;

mod levels;
mod multi_get;
mod write_buffer;

fn short_key(random: &mut TestRng) -> Vec<u8> {
    vec![b'a' + random.below(3) as u8; 1 + random.roll(4)]
}

fn on_disk(dir: &TempDir) -> DB {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let families = ["one", "two"].map(|name| ColumnFamilyDescriptor::new(name, Options::default()));
    DB::open_cf_descriptors(&options, dir.path().join("db"), families).unwrap()
}

/// Everything that an iterator returns between two bounds, and then its last row.
fn walk(db: &DB, family: &str, bounds: &(Vec<u8>, Vec<u8>), from: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(bounds.0.clone());
    options.set_iterate_upper_bound(bounds.1.clone());
    let mut rows = db.raw_iterator_cf_opt(db.cf_handle(family).unwrap(), options);
    let mut seen = Vec::new();
    rows.seek(from);
    while let Some((key, value)) = rows.item() {
        seen.push((key.to_vec(), value.to_vec()));
        rows.next();
    }
    rows.seek_to_last();
    while let Some((key, value)) = rows.item() {
        seen.push((key.to_vec(), value.to_vec()));
        rows.next();
    }
    seen
}

#[test]
fn memory_says_what_rocksdb_says() {
    let dir = tempfile::tempdir().unwrap();
    let databases = [on_disk(&dir), DB::open_memory(&memory::MemoryRowDisk::default(), "memory")];
    let mut random = TestRng(11);
    for round in 0..400_u32 {
        let family = if random.below(2) == 0 { "one" } else { "two" };
        let (key, other, what) = (short_key(&mut random), short_key(&mut random), random.below(8));
        let bounds = (short_key(&mut random), short_key(&mut random));
        let from = short_key(&mut random);
        let found = databases.each_ref().map(|db| {
            let handle = db.cf_handle(family).unwrap();
            let before = db.snapshot();
            let mut batch = WriteBatch::new();
            match what {
                0 => batch.delete_cf(handle, &key),
                1 if key < other => batch.delete_range_cf(handle, &key, &other),
                _ => batch.put_cf(handle, &key, round.to_be_bytes()),
            }
            db.write(batch).unwrap();
            let mut options = ReadOptions::default();
            options.set_snapshot(&before);
            let old = db.get_pinned_cf_opt(handle, &key, &options).unwrap().map(|value| value.to_vec());
            let rows: Vec<Row> = db.iterator_cf(handle, IteratorMode::Start).map(Result::unwrap).collect();
            (old, db.get_cf(handle, &key).unwrap(), rows, walk(db, family, &bounds, &from))
        });
        assert_eq!(found[0], found[1], "round {round}");
    }
}

#[test]
fn a_file_of_rows_is_taken_in_by_another_database() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::default();
    for (number, db) in [on_disk(&dir), DB::open_memory(&memory::MemoryRowDisk::default(), "memory")].iter().enumerate()
    {
        let path = dir.path().join(format!("{number}.table"));
        let file = db.build_sst(&options, |file| file.put(b"a", b"1").and_then(|()| file.put(b"b", b"")));
        std::fs::write(&path, file.unwrap()).unwrap();
        let two = db.cf_handle("two").unwrap();
        db.put_cf(two, "a", "old").unwrap();
        db.ingest_cf(two, vec![path.clone()]).unwrap();
        assert_eq!(db.get_cf(two, "a").unwrap().as_deref(), Some(&b"1"[..]));
        assert_eq!(db.get_cf(two, "b").unwrap().as_deref(), Some(&b""[..]));
        assert!(!path.exists());
    }
}

#[test]
fn a_table_is_sent_in_chunks_while_it_grows_and_never_reaches_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (db, sent) = (on_disk(&dir), std::cell::RefCell::new(Vec::new()));
    let value = braid_scripts::rng::TestRng::new(1).bytes(100_000);
    let send = |chunk: Vec<u8>| {
        assert!(chunk.len() <= SST_CHUNK_BYTES && !db.path().join(TEMP_SST_DIR).exists());
        sent.borrow_mut().extend(chunk);
        Ok(())
    };
    let written = db.stream_sst(&Options::default(), send, |table| {
        (0..50).try_for_each(|key| table.put(&[key], &value))?;
        assert!(sent.borrow().len() > 3_000_000 && table.is_full(4_000_000) && !table.is_full(6_000_000));
        Ok(())
    });
    written.unwrap();
    let two = db.cf_handle("two").unwrap();
    db.ingest_sst(two, &sent.borrow()).unwrap();
    assert_eq!(db.iterator_cf(two, IteratorMode::Start).filter(|row| *row.as_ref().unwrap().1 == *value).count(), 50);
}

#[test]
fn a_table_of_long_keys_that_compress_is_full_when_its_index_is() {
    const KEY_BYTES: usize = 1 << 20;
    let (dir, mut options, mut rows) = (tempfile::tempdir().unwrap(), Options::default(), 0);
    options.set_compression_type(rocksdb::DBCompressionType::Lz4);
    let file = on_disk(&dir).build_sst(&options, |table| {
        while !table.is_full(64 << 20) && rows < 20 {
            table.put(&[&vec![0; KEY_BYTES][..], &[rows]].concat(), b"")?;
            rows += 1;
        }
        Ok(())
    });
    file.unwrap();
    assert_eq!(u64::from(rows), INDEX_BYTES_MAX / KEY_BYTES as u64 + 1);
}

#[test]
fn files_are_copied_where_they_cannot_have_two_names() {
    let dir = tempfile::tempdir().unwrap();
    let db = on_disk(&dir);
    for (moves, key) in [(true, b"a"), (false, b"b")] {
        let path = dir.path().join("file");
        std::fs::write(&path, db.build_sst(&Options::default(), |file| file.put(key, b"1")).unwrap()).unwrap();
        ingest(db.files().unwrap(), db.cf_handle("two").unwrap(), vec![path.clone()], moves).unwrap();
        assert!(db.get_cf(db.cf_handle("two").unwrap(), key).unwrap().is_some() && !path.exists());
    }
    assert!(can_link(&dir.path().join("db/CURRENT")) && !can_link(dir.path()), "a folder cannot have a second name");
}

#[test]
fn a_power_failure_takes_the_newest_of_what_was_not_synced() {
    let disk = memory::MemoryRowDisk::default();
    let db = DB::open_memory(&disk, "memory");
    let one = db.cf_handle("one").unwrap();
    db.put_cf_opt(one, "a", "1", &WriteOptions { sync: true }).unwrap();
    db.put_cf(one, "b", "1").unwrap();
    db.put_cf(one, "a", "2").unwrap();
    db.delete_cf(one, "b").unwrap();
    assert_eq!(disk.unsynced(), 3);
    let rows = |db: &DB| -> Vec<String> {
        let rows = db.iterator_cf(db.cf_handle("one").unwrap(), IteratorMode::Start);
        rows.map(Result::unwrap)
            .map(|(key, value)| String::from_utf8([&key[..], &value[..]].concat()).unwrap())
            .collect()
    };
    assert_eq!(rows(&db), ["a2"]);
    disk.fail_power(1);
    db.put_cf(one, "z", "of a process that is gone").unwrap();
    let db = Arc::new(DB::open_memory(&disk, "memory"));
    assert_eq!(rows(&db), ["a1", "b1"]);
    let moment = OwnedSnapshot::new(&db);
    db.delete_cf(db.cf_handle("one").unwrap(), "a").unwrap();
    let seen = moment.snapshot().get_cf(moment.db().cf_handle("one").unwrap(), "a").unwrap();
    assert_eq!(seen.as_deref(), Some(&b"1"[..]));
    drop(db);
    // The end of a process alone loses nothing.
    assert_eq!(rows(&DB::open_memory(&disk, "memory")), ["b1"]);
}

#[test]
fn a_lookup_is_a_cache_hit_unless_it_reads_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let db = on_disk(&dir);
    let (family, lookups) = (db.cf_handle("one").unwrap(), 2 * cache_hits::SAMPLED);
    // Each row fills a block.
    (0..lookups).for_each(|key| db.put_cf(family, key.to_be_bytes(), [7; 5_000]).unwrap());
    db.flush_cf(family).unwrap();
    for hits in [0, lookups] {
        (0..lookups).for_each(|key| assert!(db.get_cf(family, key.to_be_bytes()).unwrap().is_some()));
        assert_eq!(db.take_cache_hits(), CacheHits { lookups, hits });
    }
}
