//! RocksDB shows the rows that memory shows, however they are spread over its levels.
//!
//! A seed draws writes, range deletes, snapshots, ingested files, flushes and compactions of single levels. After each step, every kind of
//! read is compared, now and in a snapshot. Rows are laid out like a store's history: a name, which filters contain, and a version.

use std::collections::BTreeSet;

use rocksdb::{BlockBasedIndexType, BlockBasedOptions, SliceTransform, WaitForCompactOptions};

use super::*;

const FAMILY: &str = "versions";
const NAME_BYTES: usize = 2;
const KEY_BYTES: usize = NAME_BYTES + 1;
/// So many that a level lacks most of those in the level above.
const NAMES: u64 = 4_000;
const STEPS: usize = 300;
/// Level 0, and the last one, included.
const LEVELS: usize = 5;
const FILE_BYTES: u64 = 4 << 10;

fn family_options() -> Options {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_size(512);
    blocks.set_bloom_filter(10.0, false);
    blocks.set_whole_key_filtering(false);
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_partition_filters(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&blocks);
    let by_name = SliceTransform::create("name", |key| &key[..NAME_BYTES], Some(|key| key.len() == KEY_BYTES));
    options.set_prefix_extractor(by_name);
    options.set_write_buffer_size(1 << 20);
    options.set_memtable_prefix_bloom_ratio(0.05);
    options.set_num_levels(LEVELS as i32);
    options.set_target_file_size_base(FILE_BYTES);
    options.set_level_compaction_dynamic_level_bytes(false);
    options.set_disable_auto_compactions(true);
    options
}

fn family(db: &DB) -> CfHandle<'_> {
    db.cf_handle(FAMILY).unwrap()
}

/// Has RocksDB compact `level` into the next one, until at most `left` bytes are left in it. Its API for that is not bound, so all other
/// levels get limits that they do not reach. Only level 1 takes level 0 along, because they share a limit.
fn compact_level(db: &DB, level: usize, left: u64) {
    const AMPLE: u64 = 1 << 24;
    // Each limit is the one before, divided by this, times a whole number.
    const DIVISOR: u64 = FILE_BYTES;
    let limit = |of: usize| if of == level { left } else { AMPLE };
    let factors: Vec<String> = (1..LEVELS).map(|of| (limit(of + 1) * DIVISOR / limit(of)).to_string()).collect();
    let factors = format!("1:{}", factors.join(":"));
    let settings: [(&str, &str); 5] = [
        ("level0_file_num_compaction_trigger", if level == 0 { "1" } else { "20" }),
        ("max_bytes_for_level_base", &limit(1).to_string()),
        ("max_bytes_for_level_multiplier", &(1.0 / DIVISOR as f64).to_string()),
        ("max_bytes_for_level_multiplier_additional", &factors),
        ("disable_auto_compactions", "false"),
    ];
    db.set_options_cf(family(db), &settings).unwrap();
    db.disk().unwrap().wait_for_compact(&WaitForCompactOptions::default()).unwrap();
    db.set_options_cf(family(db), &[("disable_auto_compactions", "true")]).unwrap();
}

fn name(number: u64) -> Vec<u8> {
    (number as u16).to_be_bytes().to_vec()
}

fn key_of(name_number: u64, random: &mut TestRng) -> Vec<u8> {
    [name(name_number), vec![random.below(4) as u8]].concat()
}

/// Up to `most` keys in order, of all names or of a few neighbours.
fn draw_keys(random: &mut TestRng, most: usize) -> BTreeSet<Vec<u8>> {
    let width = random.choose(&[10, NAMES / 8, NAMES]);
    let first = random.below(NAMES - width + 1);
    (0..=random.roll(most)).map(|_| key_of(first + random.below(width), random)).collect()
}

fn draw_rows(random: &mut TestRng) -> Vec<(Vec<u8>, Vec<u8>)> {
    draw_keys(random, 120).into_iter().map(|key| (key, random.bytes(40))).collect()
}

/// A read of rows.
#[derive(Debug)]
enum Read {
    Get(Vec<u8>),
    /// All versions of a name from this one on, with the filters.
    Versions(Vec<u8>),
    Walk {
        lower: Option<Vec<u8>>,
        upper: Option<Vec<u8>>,
        start: Start,
    },
}

#[derive(Debug)]
enum Start {
    First,
    At(Vec<u8>),
    Last,
}

impl Read {
    /// One read of each kind, and gets of some `known` keys. `place` draws a bound, or where to seek to.
    fn draw_all(random: &mut TestRng, known: &[Vec<u8>], place: fn(&mut TestRng) -> Vec<u8>) -> Vec<Self> {
        let mut reads = vec![Self::Walk { lower: None, upper: None, start: Start::First }];
        for start in [Start::First, Start::At(place(random)), Start::Last] {
            let mut bounds = [place(random), place(random)];
            bounds.sort();
            let [lower, upper] = bounds.map(|bound| (!random.one_in(3)).then_some(bound));
            reads.push(Self::Walk { lower, upper, start });
        }
        for _ in 0..20 {
            let key = key_of(random.below(NAMES), random);
            let keys = random.pick(known).into_iter().chain([key]);
            reads.extend(keys.flat_map(|key| [Self::Get(key.clone()), Self::Versions(key)]));
        }
        reads
    }

    fn run(&self, db: &DB, snapshot: Option<&DbSnapshot<'_>>) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut options = ReadOptions::default();
        if let Some(snapshot) = snapshot {
            options.set_snapshot(snapshot);
        }
        let (start, prefix) = match self {
            Self::Get(key) => {
                let value = db.get_pinned_cf_opt(family(db), key, &options).unwrap();
                return value.map(|value| (key.clone(), value.to_vec())).into_iter().collect();
            }
            Self::Versions(key) => {
                options.set_prefix_same_as_start(true);
                (&Start::At(key.clone()), &key[..NAME_BYTES])
            }
            Self::Walk { lower, upper, start } => {
                (options.lower, options.upper) = (lower.clone(), upper.clone());
                (start, &[][..])
            }
        };
        let mut rows = db.raw_iterator_cf_opt(family(db), options);
        match start {
            Start::First => rows.seek_to_first(),
            Start::At(key) => rows.seek(key),
            Start::Last => rows.seek_to_last(),
        }
        let mut found = Vec::new();
        while let Some((key, value)) = rows.item().filter(|(key, _)| key.starts_with(prefix)) {
            found.push((key.to_vec(), value.to_vec()));
            rows.next();
        }
        rows.status().unwrap();
        found
    }
}

/// Changes the rows of both databases alike. Returns the keys that it has put.
fn change(databases: &[DB; 2], random: &mut TestRng, dir: &Path) -> Vec<Vec<u8>> {
    let (kind, rows) = (random.below(10), draw_rows(random));
    let first = random.below(NAMES);
    let range = (name(first), name(first + 1 + random.below(NAMES / 4)));
    for db in databases {
        let mut batch = WriteBatch::new();
        if kind < 2 {
            batch.delete_range_cf(family(db), &range.0, &range.1);
        }
        match kind {
            0 | 2 => {}
            3 => rows.iter().for_each(|(key, _)| batch.delete_cf(family(db), key)),
            _ => rows.iter().for_each(|(key, value)| batch.put_cf(family(db), key, value)),
        }
        db.write(batch).unwrap();
        if kind == 2 {
            let (path, options) = (dir.join("rows.sst"), family_options());
            let file = db.build_sst(&options, |file| rows.iter().try_for_each(|(key, value)| file.put(key, value)));
            std::fs::write(&path, file.unwrap()).unwrap();
            db.ingest_cf(family(db), vec![path]).unwrap();
        }
    }
    rows.into_iter().map(|(key, _)| key).collect()
}

fn check(seed: u64, buffer_bytes: usize, place: fn(&mut TestRng) -> Vec<u8>) {
    let dir = tempfile::tempdir().unwrap();
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let families = [ColumnFamilyDescriptor::new(FAMILY, family_options())];
    let disk = DB::open_cf_descriptors(&options, dir.path().join("db"), families).unwrap();
    let disk = disk.with_buffer(BufferOptions { bytes: buffer_bytes, row_cache: None });
    let databases = [disk, DB::open_memory(&memory::MemoryRowDisk::default(), "memory")];
    let disk = &databases[0];
    let (mut random, mut known, mut snapshots, mut deepest) = (TestRng::new(seed), Vec::new(), Vec::new(), 0_usize);
    for step in 0..STEPS {
        match random.below(20) {
            0..10 => known.extend(change(&databases, &mut random, dir.path())),
            10..13 => disk.flush_cf(family(disk)).unwrap(),
            13..18 => compact_level(disk, random.roll(LEVELS - 1), FILE_BYTES << random.below(3)),
            _ if snapshots.len() < 2 => snapshots.push(databases.each_ref().map(DB::snapshot)),
            _ => drop(snapshots.remove(random.roll(2))),
        }
        let levels: BTreeSet<i32> = disk.live_files().unwrap().iter().map(|file| file.level).collect();
        deepest = deepest.max(levels.len());
        let then = snapshots.get(random.roll(2)).map(|pair| pair.each_ref().map(Some));
        for read in Read::draw_all(&mut random, &known, place) {
            for moment in [[None, None]].into_iter().chain(then) {
                let [found, expected] = [0, 1].map(|which| read.run(&databases[which], moment[which]));
                let (rows, is_old) = ((found.len(), expected.len()), moment[0].is_some());
                assert!(
                    found == expected,
                    "seed {seed}, step {step}, in a snapshot: {is_old}: {read:?}: {rows:?} rows"
                );
            }
        }
    }
    assert_eq!(deepest, LEVELS, "seed {seed}: all levels had files at once");
}

/// The caller never seeks to anything that a filter could contain, but RocksDB does, behind a range delete.
#[test]
fn walks_between_names_find_every_row_in_every_level() {
    check(1, 0, |random| name(random.below(NAMES)));
}

#[test]
fn walks_between_whole_keys_find_every_row_in_the_buffer_and_every_level() {
    check(4, 16 << 10, |random| key_of(random.below(NAMES), random));
}
