//! How much free disk space RocksDB's own compactions need, and how to stop them if there is too little.
//!
//! A compaction writes its result before it removes its input, and RocksDB does not check whether there is room. If the disk is full, the
//! raft log on it has no room either.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use braid_rows::{DB, LiveFile};

use super::FAMILIES;
use crate::engine::LAST_LEVEL;

/// Each level is this many times as large as the one above. So a file overlaps about as many in the next level.
const LEVEL_RATIO: u64 = 10;
/// The largest files that compactions write. Larger ones have moved down as they were, because they overlapped nothing.
const FILE_BYTES: u64 = 64 << 20;
/// Level 0 is compacted into the lowest level whose target size is at most this. Targets follow from the size of the last level.
const BASE_LEVEL_BYTES: u64 = 256 << 20;

/// Bytes that compactions of `files` may write at once: one in each column family.
pub fn headroom(files: &[LiveFile]) -> u64 {
    let mut families: BTreeMap<&str, Vec<&LiveFile>> = BTreeMap::new();
    for file in files {
        families.entry(&file.column_family_name).or_default().push(file);
    }
    families.values().map(|files| of_family(files)).sum()
}

fn of_family(files: &[&LiveFile]) -> u64 {
    let sizes = |levels: RangeInclusive<i32>| {
        files.iter().filter(move |file| levels.contains(&file.level)).map(|file| file.size as u64)
    };
    // The base level may be empty: with ascending keys, nearly all files are in the last one.
    let (mut base, mut target) = (LAST_LEVEL, sizes(LAST_LEVEL..=LAST_LEVEL).sum::<u64>());
    while target > BASE_LEVEL_BYTES && base > 1 {
        (base, target) = (base - 1, target / LEVEL_RATIO);
    }
    let largest = sizes(1..=LAST_LEVEL).max().unwrap_or(0);
    let of_one_file = largest + LEVEL_RATIO * largest.min(FILE_BYTES);
    of_one_file.max(sizes(0..=base).sum()).min(sizes(0..=LAST_LEVEL).sum())
}

/// Sets whether RocksDB starts compactions of regions' data by itself. Those in progress continue. Blocks on the disk.
///
/// # Errors
/// RocksDB does not accept the setting.
pub fn set_auto_compactions(db: &DB, may: bool) -> Result<(), braid_rows::Error> {
    let setting = [("disable_auto_compactions", if may { "false" } else { "true" })];
    let tell = |family| db.set_options_cf(db.cf_handle(family).expect("a family of the engine"), &setting);
    // For all of them, even if one fails: on a full disk a setting takes effect although it cannot be stored.
    FAMILIES.map(tell).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{HISTORY, LATEST};

    const MIB: u64 = 1 << 20;

    fn file(family: &str, level: i32, mib: u64) -> LiveFile {
        LiveFile {
            column_family_name: family.to_owned(),
            name: String::new(),
            size: (mib * MIB) as usize,
            level,
            start_key: None,
            end_key: None,
            num_entries: 1,
            num_deletions: 0,
        }
    }

    #[test]
    fn a_compaction_takes_all_of_a_small_family_and_a_bounded_part_of_a_large_one() {
        let of = |files: &[LiveFile]| headroom(files) / MIB;
        assert_eq!(of(&[]), 0);
        let small = [file(LATEST, 0, 30), file(LATEST, 6, 500), file(HISTORY, 0, 20), file(HISTORY, 0, 20)];
        assert_eq!(of(&small), 570);
        let level = |level, files| vec![file(LATEST, level, 64); files];
        let large = [level(0, 1), level(4, 4), level(5, 40), level(6, 400)].concat();
        assert_eq!(of(&large), 11 * 64);
        let behind = [large, level(0, 20)].concat();
        assert_eq!(of(&behind), 25 * 64, "level 0 goes as a whole");
    }

    #[test]
    fn ascending_keys_need_no_room_for_a_copy_of_everything() {
        let files = [vec![file(LATEST, 0, 32); 3], vec![file(LATEST, 6, 32); 550]].concat();
        assert_eq!(headroom(&files) / MIB, 11 * 32);
    }
}
