//! The options of the column families, and where a region's data is in them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use braid_host::DataRange;
use braid_proto::key::KeyRange;
use braid_proto::pb::Region;
use braid_rows::{BLOCK_BYTES, BufferOptions, MEMTABLE_BLOCK_BYTES};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DataBlockIndexType,
    Options, SliceTransform,
};

use super::compaction_boundary::CompactionBoundary;
use super::file_cuts::set_file_cuts;
use super::key::{self, ATTACHED, EVENTS, HISTORY, LATEST, LEASES, LOCKS};

/// The column families that have nearly all of a replica's bytes.
pub const LARGE_FAMILIES: [&str; 3] = [LATEST, HISTORY, EVENTS];
/// RocksDB's last level. It has nine tenths of the keys, and is rewritten least often.
pub const LAST_LEVEL: i32 = 6;

/// Bits of bloom filter for each key: about one false positive in a hundred lookups of an absent key.
const BLOOM_BITS: f64 = 10.0;
/// One key in so many of an index is stored whole, and the others as differences. That leaves less than half of the index. A lookup decodes
/// the differences one by one, in every file that it asks.
const INDEX_RESTART_KEYS: i32 = 4;
/// Block size of locks and leases, which are few and are read one at a time. Also that of live records with tiny levels.
const POINT_BLOCK_BYTES: usize = 4 << 10;
/// Live records per slot of the hash index that a block has besides its sorted keys, for point reads.
const LATEST_HASH_RATIO: f64 = 0.75;
/// Block size of rows that are read in sequence.
const RUN_BLOCK_BYTES: usize = 16 << 10;
/// Size of files of history and events: small, so that a pass over them can be made in small steps.
const HISTORY_FILE_BYTES: u64 = 16 << 20;
/// Size of the other files.
const FILE_BYTES: u64 = 64 << 20;
/// Part of a memtable that its bloom filter takes.
const MEMTABLE_BLOOM_RATIO: f64 = 0.05;
/// A new file is compacted if, among so many neighbouring rows, so many are deletes. Until then, a scan over deleted keys steps over every
/// one of them.
const DELETES_COMPACTED: (usize, usize) = (4_096, 2_048);
/// Files in level 0 of history and events at which they are compacted, which rewrites all rows that are kept. Three times the default,
/// because few reads go there.
const HISTORY_LEVEL0_FILES: i32 = 12;
/// Files in level 0 at which RocksDB slows writes down, and at which it stops them. This is a last resort: flow control slows puts down
/// before that (`pressure`).
const LEVEL0_STALL_TRIGGERS: (i32, i32) = (48, 64);
/// Memtables of one column family, including the active one.
const MEMTABLES_MAX: i32 = 3;

/// A smaller block cache is left to indexes, filters and the blocks that are read.
const WARM_CACHE_BYTES_MIN: u64 = 32 << 20;
/// See [`caches_new_files`].
const WARM: &str = "block_based_table_factory={prepopulate_block_cache=kFlushAndCompaction}";
/// The blocks of a deleted file leave the cache, unless fewer than one in a thousand are in it. They would stay until it is full.
const UNCACHED: &str = "uncache_aggressiveness=690";
/// RocksDB would rewrite each file that reaches the last level unchanged, as soon as any snapshot is released, only to remove its sequence
/// numbers. The delay is over a century. `disk::reclaim` rewrites those of the files that have deletes.
const NO_BOTTOMMOST_REWRITES: &str = "bottommost_file_compaction_delay=4000000000";
/// Indexes are not compressed, so that a file's size tells how much memory its index takes. RocksDB merges files of level 0 into one,
/// without a cut, if their sizes are small.
const PLAIN_INDEX: &str = "block_based_table_factory={enable_index_compression=false}";
/// A spill is sorted, so the search for a row's place begins at the previous one.
const HINTED: &str = "memtable_insert_with_hint_prefix_extractor=capped:1";
/// Files above the last level are soon rewritten, so LZ4 searches them less thoroughly. A negative level is its acceleration.
const COMPRESSION_EFFORT: &str = "compression_opts={level=-8};bottommost_compression_opts={level=-1;enabled=true}";

/// See [`use_tiny_levels`].
static HAS_TINY_LEVELS: AtomicBool = AtomicBool::new(false);
/// RocksDB's smallest memtable.
const TINY_MEMTABLE_BYTES: usize = 64 << 10;
/// A few blocks. The first level has two such files, and each further one twice as many as the one before.
const TINY_FILE_BYTES: u64 = 32 << 10;

/// Shrinks the memtables, files and levels of the stores that this process opens, so that 2 MiB in a column family fill every level. Tests
/// set this before they start: otherwise it takes hundreds of megabytes to have two levels below level 0.
pub fn use_tiny_levels() {
    HAS_TINY_LEVELS.store(true, Ordering::Relaxed);
}

/// The size of a memtable, if the settings ask for `wanted`.
fn memtable_size(wanted: usize) -> usize {
    if HAS_TINY_LEVELS.load(Ordering::Relaxed) { TINY_MEMTABLE_BYTES } else { wanted }
}

/// The usual size of a file of this column family.
pub fn file_bytes(family: &str) -> u64 {
    match family {
        _ if HAS_TINY_LEVELS.load(Ordering::Relaxed) => TINY_FILE_BYTES,
        HISTORY | EVENTS => HISTORY_FILE_BYTES,
        _ => FILE_BYTES,
    }
}

/// Below this size, a file of this column family is small: it is not cut between two replicas, and is merged with small neighbours.
pub fn small_file_bytes(family: &str) -> u64 {
    file_bytes(family) / 4
}

/// Memory that the column families may use.
#[derive(Clone, Copy, Debug)]
pub struct EngineOptions {
    /// Block cache that all column families share. It also holds the filters and indexes of files.
    pub block_cache_bytes: usize,
    /// Size of a memtable of live records or history. Those of the other column families are a quarter of that. Each column family has at
    /// most three. Large data may let them grow (`shape`).
    pub memtable_bytes: usize,
}

/// The write buffer in front of memtables of this size. It keeps `record_bytes` of live records after their spill.
pub fn buffer(memtable_bytes: usize, record_bytes: usize) -> BufferOptions {
    // A write-ahead log has room for several spills.
    BufferOptions {
        bytes: braid_world::world::limit(memtable_size(memtable_bytes) / 2),
        row_cache: Some((LATEST, record_bytes)),
    }
}

/// Whether new files of live records go into the block cache, if all such files have `latest_bytes`. Blocks are about twice as large in
/// the cache as in their files.
pub fn caches_new_files(block_cache_bytes: u64, latest_bytes: u64) -> bool {
    block_cache_bytes >= WARM_CACHE_BYTES_MIN && latest_bytes < block_cache_bytes / 2
}

/// The column families of region data. Compaction drops history below `boundary`.
pub fn column_families(options: &EngineOptions, boundary: &CompactionBoundary) -> Vec<ColumnFamilyDescriptor> {
    // A cache without locks, because every point read uses it several times. It estimates the size of an entry by itself (0).
    let cache = Cache::new_hyper_clock_cache(options.block_cache_bytes, 0);
    let family = |name| {
        let mut family = common(name, memtable_size(options.memtable_bytes), &cache);
        if name == LATEST && caches_new_files(options.block_cache_bytes as u64, 0) {
            family = with(family, WARM);
        }
        if LARGE_FAMILIES.contains(&name) {
            family = with(family, NO_BOTTOMMOST_REWRITES);
        }
        set_file_cuts(&mut family, name, Arc::clone(&boundary.borders));
        family.set_disable_auto_compactions(boundary.compactions_wait());
        if matches!(name, HISTORY | EVENTS) {
            family.set_level_zero_file_num_compaction_trigger(HISTORY_LEVEL0_FILES);
            family.set_compaction_filter_factory(boundary.filter(name));
        }
        if HAS_TINY_LEVELS.load(Ordering::Relaxed) {
            family.set_max_bytes_for_level_base(2 * TINY_FILE_BYTES);
            family.set_max_bytes_for_level_multiplier(2.0);
        }
        ColumnFamilyDescriptor::new(name, family)
    };
    [LATEST, HISTORY, EVENTS, LOCKS, LEASES, ATTACHED].map(family).into()
}

/// The options of a column family that do not depend on the compaction boundary.
fn common(name: &str, memtable_bytes: usize, cache: &Cache) -> Options {
    let mut family = with(Options::default(), &format!("{HINTED};{COMPRESSION_EFFORT};{UNCACHED}"));
    family.set_target_file_size_base(file_bytes(name));
    family.set_compression_type(DBCompressionType::Lz4);
    family.set_bottommost_compression_type(DBCompressionType::Lz4);
    family.set_max_write_buffer_number(MEMTABLES_MAX);
    family.set_level_compaction_dynamic_level_bytes(true);
    family.set_level_zero_slowdown_writes_trigger(LEVEL0_STALL_TRIGGERS.0);
    family.set_level_zero_stop_writes_trigger(LEVEL0_STALL_TRIGGERS.1);

    let mut blocks = blocks_of(name);
    blocks.set_block_cache(cache);
    // Limited by the cache, no matter how much data the store has.
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_cache_index_and_filter_blocks_with_high_priority(true);
    // Nothing is pinned. Even the top level of an index has up to a quarter of the bytes of long keys.
    blocks.set_pin_top_level_index_and_filter(false);
    family.set_block_based_table_factory(&blocks);
    let mut family = with(family, PLAIN_INDEX);
    set_prefix(&mut family, name);

    family.set_write_buffer_size(write_buffer_size(name, memtable_bytes));
    // Both are written at random places, which is cheaper with huge pages. A small memtable would be a single block.
    if matches!(name, LATEST | HISTORY) && memtable_bytes >= 8 * MEMTABLE_BLOCK_BYTES {
        family.set_arena_block_size(MEMTABLE_BLOCK_BYTES);
    }
    family.set_memtable_whole_key_filtering(name == LATEST);
    if matches!(name, LATEST | HISTORY | ATTACHED) {
        family.set_memtable_prefix_bloom_ratio(MEMTABLE_BLOOM_RATIO);
    }
    // A new leader reads all lease records, and must not have to step over the removed ones. Rows of `attached` are deleted once each, many
    // of them at the same moment, and nothing else frees their space.
    if matches!(name, LATEST | LEASES | ATTACHED) {
        family.add_compact_on_deletion_collector_factory(DELETES_COMPACTED.0, DELETES_COMPACTED.1, 0.5);
    }
    family
}

/// The size of a memtable of this column family, if the large ones have `memtable_bytes`.
pub fn write_buffer_size(family: &str, memtable_bytes: usize) -> usize {
    if matches!(family, LATEST | HISTORY) { memtable_bytes } else { memtable_bytes / 4 }
}

/// The options for files of rows that are created outside the database, which takes them in unchanged.
pub fn file_options(family: &str) -> Options {
    let mut options = Options::default();
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_block_based_table_factory(&blocks_of(family));
    let mut options = with(options, PLAIN_INDEX);
    set_prefix(&mut options, family);
    options
}

/// Adds settings for which RocksDB's crate has no method.
fn with(mut options: Options, settings: &str) -> Options {
    options.get_options_from_string(settings).expect("RocksDB has these options")
}

/// How files store the rows of a column family.
fn blocks_of(family: &str) -> BlockBasedOptions {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_size(match family {
        LATEST if !HAS_TINY_LEVELS.load(Ordering::Relaxed) => BLOCK_BYTES,
        LATEST | LOCKS | LEASES => POINT_BLOCK_BYTES,
        _ => RUN_BLOCK_BYTES,
    });
    // Indexes and filters are in pieces of 4 KiB. Otherwise a miss in the cache would load those of a whole file.
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_partition_filters(true);
    blocks.set_index_block_restart_interval(INDEX_RESTART_KEYS);
    match family {
        LATEST => {
            // The last level has Ribbon filters, which take 30 % less of the cache for the same precision, and longer to build.
            blocks.set_hybrid_ribbon_filter(BLOOM_BITS, LAST_LEVEL);
            blocks.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
            blocks.set_data_block_hash_ratio(LATEST_HASH_RATIO);
        }
        // Versions are found by key, never by (key, revision). Rows of `attached` have no values and are read in sequence: nothing looks
        // for a single one, and only passes over whole files walk from one lease to the next. So that filter contains only leases, and a
        // lease without keys costs no block.
        HISTORY | ATTACHED => {
            blocks.set_bloom_filter(BLOOM_BITS, false);
            blocks.set_whole_key_filtering(false);
        }
        _ => {}
    }
    blocks
}

/// Sets what filters contain instead of whole rows.
fn set_prefix(options: &mut Options, family: &str) {
    match family {
        // Only whole rows have a prefix; the bounds of ranges have none.
        HISTORY => {
            let by_key = SliceTransform::create("braid.history.key", key::history_prefix, Some(key::is_history_key));
            options.set_prefix_extractor(by_key);
        }
        ATTACHED => options.set_prefix_extractor(SliceTransform::create_fixed_prefix(key::LEASE_LEN)),
        _ => {}
    }
}

/// Where the history and the live records of `range` are.
pub fn record_ranges(range: &KeyRange) -> [DataRange; 2] {
    let (start, end) = key::history_range(range);
    [
        DataRange { cf: HISTORY, start, end },
        DataRange { cf: LATEST, start: range.start.to_vec(), end: range.end.to_vec() },
    ]
}

/// Where the data of `region` is: what a raft snapshot contains, and what is deleted when a peer is destroyed. Rows of `attached` are
/// between those of other regions, and are created from the records instead (`lease_index`).
pub fn data_ranges(region: &Region) -> Vec<DataRange> {
    let range = region.range();
    let (history_start, history_end) = key::history_range(&range);
    let mut events_end = region.id.to_be_bytes().to_vec();
    // The next region id, because the events of a region begin with its id.
    match region.id.checked_add(1) {
        Some(next) => events_end = next.to_be_bytes().to_vec(),
        None => events_end.clear(),
    }
    vec![
        DataRange { cf: LATEST, start: range.start.to_vec(), end: range.end.to_vec() },
        DataRange { cf: HISTORY, start: history_start.clone(), end: history_end.clone() },
        DataRange { cf: EVENTS, start: region.id.to_be_bytes().to_vec(), end: events_end },
        DataRange { cf: LOCKS, start: history_start, end: history_end },
        DataRange { cf: LEASES, start: range.start.to_vec(), end: range.end.to_vec() },
    ]
}

const _: () = assert!(
    super::write_stall::LEVEL0_FULL < LEVEL0_STALL_TRIGGERS.0 as u64,
    "puts are slowed down before all writes are"
);
