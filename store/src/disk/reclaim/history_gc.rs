//! Passes over the history: when one begins, which files it rewrites, and when it has ended.
//!
//! RocksDB numbers its files in the order in which it creates them, and filters always use the current floor. So a pass flushes, notes the
//! highest number, and has ended when no file up to that number is left. It does not matter who has rewritten them.
//!
//! There is one exception. RocksDB filters a row before it creates the file that begins with it, so a compaction that the floor overtakes
//! may put one dead row into a newer file. Such files are rewritten last.
//!
//! A replica that lags writes history below the floor after the pass for that floor. A store that is short of space then repeats the pass.

use braid_rows::{DB, LiveFile};
use rocksdb::properties::{CUR_SIZE_ALL_MEM_TABLES, LIVE_SST_FILES_SIZE};
use tokio::time::Instant;

use super::rewrite::{flush_families, in_memory};
use super::{DEAD_BYTES_MIN, ReclaimDemand, ReclaimError, SpacePressure};
use crate::engine::{CompactionBoundary, EVENTS, FilterDecision, HISTORY, filter_row};

/// The column families with history and events.
const HISTORY_FAMILIES: [&str; 2] = [HISTORY, EVENTS];
/// A pass is worth it if at least one part in this many of the history is below the floor. So the disk holds at most a third more than it
/// must, and a row that stays is rewritten a few times in its life, not at every compaction.
const SHARE_MIN: u64 = 4;
/// Minimum number of bytes that a pass must free. Less is left to RocksDB.
const FREED_BYTES_MIN: u64 = 32 << 20;

/// The pass in progress, and what is known for the next one.
#[derive(Default)]
pub struct HistoryGc {
    current: Option<GcPass>,
    /// The files to rewrite; the last one is next.
    files: Vec<LiveFile>,
    /// Bytes of history in regions that have deleted much below the floor, since the last pass began. Revisions say nothing about these: a
    /// single one may delete everything.
    deleted_bytes: u64,
    /// Files that were flushed after this number have only history from this revision on, unless a replica was behind.
    young: Option<(u64, i64)>,
}

struct GcPass {
    begun: Instant,
    floor: i64,
    /// The newest revision at its beginning.
    newest: i64,
    /// The highest number of a file at its beginning.
    last_file: u64,
    /// Whether the disk had room to flush at its beginning.
    is_flushed: bool,
    /// Bytes of history at its beginning.
    before: u64,
    /// The numbers of newer files that begin with a dead row. They are looked for once, when all older files are gone.
    late: Option<Vec<u64>>,
}

impl HistoryGc {
    /// Counts the history of regions whose deletes are compacted.
    pub fn count_deleted(&mut self, bytes: u64) {
        self.deleted_bytes += bytes;
    }

    /// Whether the list of a pass is done, so that the files must be listed again.
    pub fn has_leftovers(&self) -> bool {
        self.current.is_some() && self.files.is_empty()
    }

    pub fn has_files(&self) -> bool {
        !self.files.is_empty()
    }

    pub fn take_file(&mut self) -> Option<LiveFile> {
        self.files.pop()
    }

    /// Begins a pass if one is due, and lists what is left of it if that is possible (`is_retry`). Returns whether it has ended.
    pub fn find_work(
        &mut self,
        db: &DB,
        boundary: &CompactionBoundary,
        need: ReclaimDemand,
        is_retry: bool,
    ) -> Result<bool, ReclaimError> {
        if self.current.is_none() {
            self.current = self.begin(db, boundary, need)?;
        } else if !is_retry || !self.files.is_empty() {
            return Ok(false);
        }
        let Some(pass) = &mut self.current else { return Ok(false) };
        let is_thorough = need.is_awaited || need.pressure > SpacePressure::Nothing;
        let young = self.young.filter(|(_, revision)| pass.floor <= *revision && !is_thorough);
        let files = db.live_files()?;
        let last_file = files.iter().map(number).max().unwrap_or(0);
        self.files = due(files.clone(), pass.last_file, young.map_or(u64::MAX, |(file, _)| file));
        if self.files.is_empty() {
            let late = pass.late.get_or_insert_with(|| {
                files.iter().filter(|file| begins_with_dead_row(db, file, pass.floor)).map(number).collect()
            });
            self.files = files.into_iter().filter(|file| late.contains(&number(file))).collect();
        }
        if !self.files.is_empty() {
            return Ok(false);
        }
        if !pass.is_flushed {
            // What was in memory needs another pass.
            if flush_families(db, &HISTORY_FAMILIES)? {
                self.current = None;
                boundary.note_late_history();
            }
            return Ok(false);
        }
        boundary.note_dropped(pass.floor).map_err(|damage| damage.0)?;
        let (boundary, before, after, spent) = (pass.floor, pass.before, bytes(db), pass.begun.elapsed());
        metrics::counter!("braid_history_passes_total").increment(1);
        metrics::histogram!("braid_history_pass_seconds").record(spent.as_secs_f64());
        metrics::gauge!("braid_store_dropped_below").set(boundary as f64);
        tracing::info!(boundary, before, after, ?spent, "dropped history below the compaction boundary");
        (self.young, self.current) = (Some((last_file, pass.newest)), None);
        Ok(true)
    }

    fn begin(
        &mut self,
        db: &DB,
        boundary: &CompactionBoundary,
        need: ReclaimDemand,
    ) -> Result<Option<GcPass>, ReclaimError> {
        let (floor, dropped) = (boundary.floor(), boundary.dropped());
        let is_repeated = need.pressure > SpacePressure::Nothing && boundary.has_late_history();
        if !need.is_awaited && !is_repeated && floor <= dropped && self.deleted_bytes == 0 {
            return Ok(None);
        }
        let before = bytes(db);
        let is_needed = need.is_awaited || is_repeated || need.pressure >= SpacePressure::WasFull;
        if self.deleted_bytes >= DEAD_BYTES_MIN.max(before / SHARE_MIN) {
            // The deletes may have been applied after their compaction.
            self.young = None;
        } else if !is_needed && !is_worth_it(before, dropped, floor, need.newest) {
            return Ok(None);
        }
        if boundary.take_late_history() {
            self.young = None;
        }
        let (begun, is_flushed) = (Instant::now(), flush_families(db, &HISTORY_FAMILIES)?);
        if db.disk().is_none() {
            HISTORY_FAMILIES.into_iter().try_for_each(|family| in_memory(db, family, floor))?;
        }
        let last_file = db.live_files()?.iter().map(number).max().unwrap_or(0);
        self.deleted_bytes = 0;
        Ok(Some(GcPass { begun, floor, newest: need.newest, last_file, is_flushed, before, late: None }))
    }
}

/// The files of history up to the number `last`, without those in level 0 after `young`. The oldest rows are at the end, and so go first:
/// most of them are dead, and a dropped row leaves a tombstone for as long as a file below it covers its key.
fn due(mut files: Vec<LiveFile>, last: u64, young: u64) -> Vec<LiveFile> {
    files.retain(|file| {
        let last = if file.level == 0 { last.min(young) } else { last };
        HISTORY_FAMILIES.contains(&file.column_family_name.as_str()) && number(file) <= last
    });
    // RocksDB lists level 0 from the newest file to the oldest.
    files.sort_by_key(|file| file.level);
    files
}

/// A row that cannot be read counts as dead: the rewrite of its file reports the damage.
fn begins_with_dead_row(db: &DB, file: &LiveFile, floor: i64) -> bool {
    let (name, key) = (file.column_family_name.as_str(), file.start_key.as_deref().unwrap_or_default());
    let Some(family) = db.cf_handle(name).filter(|_| HISTORY_FAMILIES.contains(&name)) else { return false };
    let Ok(row) = db.get_cf(family, key) else { return true };
    row.is_some_and(|row| filter_row(name, key, &row, floor) != FilterDecision::Keep)
}

pub fn number(file: &LiveFile) -> u64 {
    file.name.trim_matches(|letter: char| !letter.is_ascii_digit()).parse().expect("RocksDB names files by numbers")
}

/// The size of the history, in files and in memory.
fn bytes(db: &DB) -> u64 {
    let below = |family| {
        let sizes = [LIVE_SST_FILES_SIZE, CUR_SIZE_ALL_MEM_TABLES].into_iter();
        sizes.filter_map(|size| db.property_int_value_cf(family, size.as_str()).ok()?).sum::<u64>()
    };
    let families = HISTORY_FAMILIES.into_iter().filter_map(|family| db.cf_handle(family));
    families.map(|family| db.buffered(family).bytes + below(family)).sum()
}

/// Whether enough of the history can be dropped. It is assumed to grow evenly with the revisions. So what can be dropped is estimated from
/// the revisions since the last pass: how many of them are below the floor.
fn is_worth_it(bytes: u64, dropped: i64, floor: i64, newest: i64) -> bool {
    let [gone, all] = [floor, newest.max(floor)].map(|upto| u128::try_from(upto - dropped).unwrap_or(0));
    gone > 0 && gone * u128::from(SHARE_MIN) >= all && u128::from(bytes) * gone / all >= u128::from(FREED_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::reclaim::tests::file;
    use crate::engine::LATEST;

    const MB: u64 = 1 << 20;

    #[test]
    fn a_pass_is_worth_it_when_a_quarter_may_go_and_that_is_not_little() {
        assert!(!is_worth_it(200 * MB, 0, 0, 1_000), "nothing is compacted");
        assert!(!is_worth_it(200 * MB, 0, 249, 1_000));
        assert!(is_worth_it(200 * MB, 0, 250, 1_000));
        assert!(!is_worth_it(127 * MB, 0, 250, 1_000), "less than 32 MiB");
        assert!(is_worth_it(128 * MB, 0, 250, 1_000));
        assert!(!is_worth_it(200 * MB, 500, 500, 1_000), "done before");
        assert!(!is_worth_it(200 * MB, 500, 600, 1_000));
        assert!(is_worth_it(200 * MB, 500, 625, 1_000));
        assert!(is_worth_it(200 * MB, 0, 250, 0), "an idle store may know a boundary and nothing newer");
        assert!(is_worth_it(u64::MAX, 0, i64::MAX, i64::MAX));
    }

    #[test]
    fn a_pass_leaves_out_files_that_are_newer_than_itself_or_than_the_floor() {
        let named = |family: &str, level, number: u64| LiveFile {
            column_family_name: family.to_owned(),
            name: format!("/{number:06}.sst"),
            ..file(level, "a", "z", 1)
        };
        let history = [(0, 21), (0, 15), (0, 9), (5, 16), (6, 22)].map(|(level, number)| named(HISTORY, level, number));
        let files = [&[named(LATEST, 6, 1), named(EVENTS, 6, 2)], &history[..]].concat();
        let numbers = |young| due(files.clone(), 20, young).iter().rev().map(number).collect::<Vec<_>>();
        assert_eq!([numbers(u64::MAX), numbers(10)], [vec![2, 16, 9, 15], vec![2, 16, 9]]);
    }
}
