//! Where a compaction *cuts* its output: ends a file before it has reached its usual size.
//!
//! - **In every level, when the index is full** ([`IndexSize`]). That bounds the memory of a compaction with long keys.
//! - **In the last level, at a gap:** a range of keys without a replica in this store. RocksDB ingests an arriving replica into the last
//!   level only if no file there spans the replica's keys. Otherwise compactions write the replica again in each level. The upper levels
//!   need no cuts, because ingestion passes a level that has no key in the range.
//! - **In the last level, between two replicas**, unless the file is still small. A replica that leaves then frees its space by deleting
//!   files.
//!
//! Cuts only save work. No result depends on them, so the borders may be a few seconds old.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::Arc;

use braid_host::DataRange;
use braid_rows::{IndexSize, Options};
use librocksdb_sys::rocksdb_options_t;
use parking_lot::Mutex;
use rocksdb::AsRawPtr as _;

use super::options::{LARGE_FAMILIES, LAST_LEVEL, file_bytes, small_file_bytes};

/// A compaction may cut at so many gaps, and [`GAP_CUTS_PER_FILE`] times for each file of the usual size that it writes. Without a limit,
/// a store with thousands of tiny regions would write and sync thousands of files in each compaction.
const GAP_CUTS_FREE: u64 = 8;
const GAP_CUTS_PER_FILE: u64 = 16;

/// Where the replicas of a store begin and end, by column family.
#[derive(Default)]
pub struct RegionBorders(Mutex<BTreeMap<&'static str, Arc<[Border]>>>);

/// The first key of a replica, or the first one after it.
struct Border {
    key: Vec<u8>,
    /// Whether the store has no replica on one side of it.
    is_gap: bool,
}

impl RegionBorders {
    /// Replaces the borders by those of `held`, the data of all replicas.
    pub fn set(&self, held: &[DataRange]) {
        let borders = LARGE_FAMILIES.map(|family| {
            let ranges = held.iter().filter(|range| range.cf == family);
            let mut keys: Vec<&Vec<u8>> = ranges.flat_map(|range| [&range.start, &range.end]).collect();
            keys.sort_unstable();
            let equal = keys.chunk_by(|left, right| left == right);
            (family, equal.map(|keys| Border { key: keys[0].clone(), is_gap: keys.len() == 1 }).collect())
        });
        *self.0.lock() = BTreeMap::from(borders);
    }

    /// Whether a gap begins or ends after the key `previous`, and not after `key`.
    pub fn has_gap_between(&self, family: &str, previous: &[u8], key: &[u8]) -> bool {
        let borders = self.of(family);
        let later = &borders[borders.partition_point(|border| &border.key[..] <= previous)..];
        later.iter().take_while(|border| &border.key[..] <= key).any(|border| border.is_gap)
    }

    fn of(&self, family: &str) -> Arc<[Border]> {
        self.0.lock().get(family).cloned().unwrap_or_default()
    }
}

/// Has the compactions of the column family with these `options` cut their files.
#[allow(unsafe_code, reason = "calls file_cuts.cc")]
pub fn set_file_cuts(options: &mut Options, family: &'static str, borders: Arc<RegionBorders>) {
    let callbacks = Callbacks { new_cutter, cuts_between, drop_cutter: drop_box, drop_rule: drop_box };
    // SAFETY: The options are borrowed exclusively for the call, and `Callbacks` has the layout of its C++ counterpart.
    unsafe { braid_set_file_cuts(options.as_raw_ptr(), Box::new(CutRule { family, borders }), &callbacks) };
}

/// What the compactions of a column family share. RocksDB's threads use it concurrently.
struct CutRule {
    family: &'static str,
    borders: Arc<RegionBorders>,
}

/// The state of one compaction.
struct Cutter {
    family: &'static str,
    /// Empty above the last level.
    borders: Arc<[Border]>,
    /// How many of the borders the keys have passed.
    passed: usize,
    index: IndexSize,
    /// The size of the current file at the last key, and that of all files.
    last_file_bytes: u64,
    written_bytes: u64,
    gap_cuts: u64,
}

impl Cutter {
    fn new(rule: &CutRule, output_level: i32) -> Self {
        Self {
            family: rule.family,
            borders: if output_level == LAST_LEVEL { rule.borders.of(rule.family) } else { Arc::default() },
            passed: 0,
            index: IndexSize::default(),
            last_file_bytes: 0,
            written_bytes: 0,
            gap_cuts: 0,
        }
    }

    /// Whether the current file, which has `bytes` and ends with the key `previous`, is finished before `key`.
    fn cuts_between(&mut self, previous: &[u8], key: &[u8], bytes: u64) -> bool {
        self.index.add(previous, bytes);
        self.written_bytes += bytes.saturating_sub(self.last_file_bytes);
        let mut cuts = self.index.is_full();
        while let Some(border) = self.borders.get(self.passed).filter(|border| &border.key[..] <= key) {
            self.passed += 1;
            if !cuts && previous < &border.key[..] {
                let gap_cuts_max = GAP_CUTS_FREE + GAP_CUTS_PER_FILE * self.written_bytes / file_bytes(self.family);
                cuts = bytes >= small_file_bytes(self.family) || border.is_gap && self.gap_cuts < gap_cuts_max;
                self.gap_cuts += u64::from(cuts && border.is_gap);
            }
        }
        self.last_file_bytes = if cuts { 0 } else { bytes };
        cuts
    }
}

/// `BraidCutCallbacks` of `file_cuts.cc`.
#[repr(C)]
struct Callbacks {
    new_cutter: extern "C" fn(&CutRule, c_int) -> Box<Cutter>,
    cuts_between: unsafe extern "C" fn(&mut Cutter, *const u8, usize, *const u8, usize, u64) -> bool,
    drop_cutter: extern "C" fn(Box<Cutter>),
    drop_rule: extern "C" fn(Box<CutRule>),
}

#[allow(unsafe_code, reason = "defined in file_cuts.cc")]
#[allow(improper_ctypes, reason = "C++ only stores the pointers to rules and cutters")]
unsafe extern "C" {
    fn braid_set_file_cuts(options: *mut rocksdb_options_t, rule: Box<CutRule>, callbacks: &Callbacks);
}

extern "C" fn new_cutter(rule: &CutRule, output_level: c_int) -> Box<Cutter> {
    Box::new(Cutter::new(rule, output_level))
}

/// # Safety
/// Each pointer must be that of as many bytes as its length says.
#[allow(unsafe_code, reason = "RocksDB passes keys as pointers")]
unsafe extern "C" fn cuts_between(
    cutter: &mut Cutter,
    previous: *const u8,
    previous_len: usize,
    key: *const u8,
    key_len: usize,
    file_bytes: u64,
) -> bool {
    // SAFETY: RocksDB's slices are never null, and stay unchanged during the call.
    let (previous, key) =
        unsafe { (std::slice::from_raw_parts(previous, previous_len), std::slice::from_raw_parts(key, key_len)) };
    cutter.cuts_between(previous, key, file_bytes)
}

extern "C" fn drop_box<T>(value: Box<T>) {
    drop(value);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::LATEST;

    const MIB: u64 = 1 << 20;

    /// The keys before which a compaction into `level` cuts, if each of the `keys` has a row of `row_bytes`.
    fn cuts(held: &[(u8, u8)], level: i32, keys: impl Iterator<Item = u8>, row_bytes: u64) -> Vec<u8> {
        let rule = CutRule { family: LATEST, borders: Arc::default() };
        let held = held.iter().map(|(start, end)| DataRange { cf: LATEST, start: vec![*start], end: vec![*end] });
        rule.borders.set(&held.collect::<Vec<_>>());
        let (mut cutter, mut bytes, keys) = (Cutter::new(&rule, level), 0, keys.collect::<Vec<_>>());
        let cut = |pair: &[u8]| {
            bytes += row_bytes;
            cutter.cuts_between(&pair[..1], &pair[1..], bytes).then(|| {
                bytes = 0;
                pair[1]
            })
        };
        keys.windows(2).filter_map(cut).collect()
    }

    #[test]
    fn the_last_level_is_cut_at_gaps_and_between_replicas_unless_the_file_is_small() {
        let held = [(0, 2), (4, 10), (10, 30), (30, 33), (40, 50)];
        let keys = || (5..33).chain(40..50);
        assert_eq!(cuts(&held, LAST_LEVEL, keys(), MIB), [30, 40]);
        assert_eq!(cuts(&held, LAST_LEVEL, keys(), 1), [40]);
        assert_eq!(cuts(&held, LAST_LEVEL, 31..45, 1), [33, 40], "rows in a gap get files of their own");
        assert_eq!(cuts(&held, LAST_LEVEL - 1, keys(), MIB), [0_u8; 0]);
    }

    #[test]
    fn many_tiny_regions_do_not_get_a_file_each() {
        let held: Vec<(u8, u8)> = (0..100).map(|at| (2 * at, 2 * at + 1)).collect();
        let files = |row_bytes| cuts(&held, LAST_LEVEL, (0..200).step_by(2), row_bytes).len() as u64;
        assert_eq!([files(1), files(MIB), files(4 * MIB)], [GAP_CUTS_FREE, GAP_CUTS_FREE + 24, 99]);
    }
}
