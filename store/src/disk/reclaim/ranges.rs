//! Finds the ranges of keys that are worth a compaction through all levels, because deletes hide rows there.

use braid_host::DataRange;
use braid_rows::{DB, Error, LiveFile};

use super::FAMILIES;
use crate::disk::space::free_bytes;
use crate::engine::{LAST_LEVEL, LATEST};

/// Bytes of files that are judged together, and the least that a job takes.
const SLICE_BYTES: u64 = 16 << 20;
/// A slice is compacted if at least one part in this many of it lies in dead ranges.
const DEAD_SHARE_MIN: u64 = 16;
/// Neighbouring slices become one job up to this size, and up to one part in [`FREE_SHARE`] of the free space. Under load, each job also
/// flushes and rewrites the level below level 0. But RocksDB's own compactions, and a stop, wait for it.
const JOB_BYTES_MAX: u64 = 256 << 20;
const FREE_SHARE: u64 = 16;
/// Fewer deletes do not hold up a read.
const DELETES_MIN: u64 = 1_024;
/// The largest range of files that is compacted for the sake of reads. RocksDB takes care of files that overlap more.
const TOMBSTONE_JOB_BYTES_MAX: u64 = 96 << 20;
/// No row of any column family has a key this high.
const AFTER_ALL_KEYS: [u8; 9] = [0xff; 9];

/// A range to compact.
#[derive(Debug)]
pub struct CompactRangeJob {
    /// Its end is not empty.
    pub range: DataRange,
    /// An estimate of what it frees; 0 if it has no deletes, but may have overwritten values.
    pub dead_bytes: u64,
}

/// The jobs for the `dead` ranges; the last one frees the most. For a store that `is_full`, overwritten values are worth a job too.
pub fn jobs(db: &DB, dead: &[DataRange], is_full: bool) -> Result<Vec<CompactRangeJob>, Error> {
    let all = db.live_files()?;
    let bytes_max = job_bytes_max(db);
    let mut jobs: Vec<CompactRangeJob> = Vec::new();
    for cf in FAMILIES {
        // Sorted, and without overlaps.
        let dead = gaps(&gaps(dead, cf), cf);
        let files: Vec<&LiveFile> = all.iter().filter(|file| file.column_family_name == cf).collect();
        let upper = || files.iter().filter(|file| file.level < LAST_LEVEL);
        // RocksDB does not read the statistics of all files: some seem to have no rows.
        let unknown = upper().filter(|file| file.num_entries == 0);
        let deleting: Vec<_> = files.iter().filter(|file| file.num_deletions > 0).chain(unknown).collect();
        let mut filled = 0;
        for slice in slices(cf, &files, SLICE_BYTES) {
            let dead = &dead[dead.partition_point(|dead| dead.end <= slice.start)..];
            let parts = dead.iter().take_while(|dead| dead.start < slice.end).map(|dead| DataRange {
                cf,
                start: (&dead.start).max(&slice.start).clone(),
                end: (&dead.end).min(&slice.end).clone(),
            });
            let freed: u64 = parts.map(|part| bytes(db, &part)).sum();
            let size = if freed == 0 { continue } else { bytes(db, &slice) };
            let dead_bytes = match deleting.iter().any(|file| overlaps(file, &slice)) {
                _ if freed * DEAD_SHARE_MIN < size => continue,
                true => freed,
                false if is_full && upper().any(|file| overlaps(file, &slice)) => 0,
                false => continue,
            };
            filled += size;
            match jobs.last_mut().filter(|job| job.range.cf == cf && job.range.end == slice.start) {
                Some(job) if filled <= bytes_max => {
                    job.range.end = slice.end;
                    job.dead_bytes += dead_bytes;
                }
                _ => {
                    jobs.push(CompactRangeJob { range: slice, dead_bytes });
                    filled = size;
                }
            }
        }
    }
    jobs.sort_by_key(|job| job.dead_bytes);
    Ok(jobs)
}

/// Divides `families` into ranges of the size of a job.
pub fn job_slices(db: &DB, families: &[&'static str]) -> Result<Vec<DataRange>, Error> {
    let (all, bytes) = (db.live_files()?, job_bytes_max(db));
    let of = |cf: &str| all.iter().filter(|file| file.column_family_name == cf).collect::<Vec<_>>();
    Ok(families.iter().flat_map(|cf| slices(cf, &of(cf), bytes)).collect())
}

fn job_bytes_max(db: &DB) -> u64 {
    free_bytes(db.path()).map_or(JOB_BYTES_MAX, |free| JOB_BYTES_MAX.min(free / FREE_SHARE))
}

/// The job for the file of live records with the most deletes, if they hold up reads. RocksDB steps over each of them until a compaction
/// has dropped it. It starts one only for those in files (`engine::options`), and a quiet store may never write a file by itself.
pub fn most_tombstones(db: &DB) -> Result<Option<CompactRangeJob>, Error> {
    db.spill()?;
    let latest = db.cf_handle(LATEST).expect("a family of the engine");
    if db.property_int_value_cf(latest, "rocksdb.num-deletes-active-mem-table")? >= Some(DELETES_MIN) {
        db.flush_cf(latest)?;
    }
    // RocksDB moves a file that overlaps no other to the last level as it is, and leaves it there.
    let is_littered = |file: &LiveFile| {
        file.column_family_name == LATEST && file.num_deletions >= DELETES_MIN.max(file.num_entries / 4)
    };
    let littered = db.live_files()?.into_iter().filter(is_littered);
    let cheap = littered.filter(|file| bytes(db, &keys_of(LATEST, file)) <= TOMBSTONE_JOB_BYTES_MAX);
    let worst = cheap.max_by_key(|file| file.num_deletions);
    Ok(worst.map(|file| CompactRangeJob { range: keys_of(LATEST, &file), dead_bytes: file.size as u64 }))
}

/// The keys of the column family `cf` that are in none of the `held` ranges.
pub fn gaps(held: &[DataRange], cf: &'static str) -> Vec<DataRange> {
    let mut held: Vec<_> =
        held.iter().filter(|range| range.cf == cf).map(|range| (&range.start[..], end_of(range))).collect();
    held.sort_unstable();
    held.push((&AFTER_ALL_KEYS, &AFTER_ALL_KEYS));
    let (mut gaps, mut covered) = (Vec::new(), &[][..]);
    for (start, end) in held {
        if covered < start {
            gaps.push(DataRange { cf, start: covered.to_vec(), end: start.to_vec() });
        }
        covered = covered.max(end);
    }
    gaps
}

/// Bytes of `range` in files.
pub fn bytes(db: &DB, range: &DataRange) -> u64 {
    db.approximate_size_cf(db.cf_handle(range.cf).expect("a family of the engine"), &range.start, end_of(range))
}

/// The keys from the first to the last of `file`, which is of the column family `cf`.
pub fn keys_of(cf: &'static str, file: &LiveFile) -> DataRange {
    let [start, last] = [&file.start_key, &file.end_key].map(|key| key.as_deref().unwrap_or_default());
    DataRange { cf, start: start.to_vec(), end: [last, &[0]].concat() }
}

/// Whether `file` may have keys of `range`.
pub fn overlaps(file: &LiveFile, range: &DataRange) -> bool {
    let [first, last] = [&file.start_key, &file.end_key].map(|key| key.as_deref().unwrap_or_default());
    &range.start[..] <= last && first < end_of(range)
}

fn end_of(range: &DataRange) -> &[u8] {
    if range.end.is_empty() { &AFTER_ALL_KEYS } else { &range.end }
}

/// Divides a column family into ranges of about `bytes` each, at the borders of the files in its largest level: there are many of those,
/// and they do not overlap. Together the ranges cover everything.
fn slices(cf: &'static str, files: &[&LiveFile], bytes: u64) -> Vec<DataRange> {
    let of = |level: i32| files.iter().filter(move |file| file.level == level);
    let largest = (1..=LAST_LEVEL).max_by_key(|level| of(*level).map(|file| file.size).sum::<usize>());
    let mut ends: Vec<_> = largest.into_iter().flat_map(of).map(|file| (keys_of(cf, file).end, file.size)).collect();
    ends.sort_unstable();
    let (mut slices, mut start, mut filled) = (Vec::new(), Vec::new(), 0);
    for (end, size) in ends {
        filled += size as u64;
        if filled >= bytes && end[..] < AFTER_ALL_KEYS[..] {
            slices.push(DataRange { cf, start: std::mem::replace(&mut start, end.clone()), end });
            filled = 0;
        }
    }
    slices.push(DataRange { cf, start, end: AFTER_ALL_KEYS.to_vec() });
    slices
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::reclaim::tests::{file, range};

    #[test]
    fn gaps_lie_between_and_around_what_is_held() {
        let found = gaps(&[range("m", ""), range("b", "c"), range("c", "e")], LATEST);
        assert_eq!(found, [range("", "b"), range("e", "m")]);
    }

    #[test]
    fn slices_follow_the_files_of_the_largest_level_and_cover_everything() {
        let cut = |files: &[LiveFile]| slices(LATEST, &files.iter().collect::<Vec<_>>(), 10);
        let rest = |start| DataRange { end: AFTER_ALL_KEYS.to_vec(), ..range(start, "") };
        assert_eq!(cut(&[]), [rest("")], "what lies in memory only");
        assert_eq!(cut(&[file(0, "a", "z", 99), file(0, "a", "z", 99)]), [rest("")]);
        let files = [
            file(0, "a", "z", 50),
            file(5, "c", "t", 4),
            file(6, "m", "p", 7),
            file(6, "a", "c", 6),
            file(6, "d", "k", 6),
            file(6, "q", "y", 3),
        ];
        assert_eq!(cut(&files), [range("", "k\0"), range("k\0", "y\0"), rest("y\0")]);
        let files = [file(6, "a", "b", 10), file(6, "c", "d", 10)];
        assert_eq!(cut(&files), [range("", "b\0"), range("b\0", "d\0"), rest("d\0")]);
    }
}
