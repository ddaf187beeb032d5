//! Finds the files of RocksDB's last level that are worth a rewrite in place. RocksDB itself rewrites a file there only when rows from above
//! overlap it.
//!
//! - **Small neighbours are merged.** Restores and raft snapshots ingest files as small as they come, and keys that are written in order
//!   reach the last level in the files of their flushes. Each flush, compaction and ingestion takes time for every file of its column
//!   family.
//! - **Deletes are dropped.** They reach the last level if a reader's snapshot needs the rows that they hide, or if their file has moved down
//!   as it was. RocksDB's own rule for them rewrites files without deletes too, and is turned off (`engine::options`).
//! - **A file that spans the keys of an arriving replica is cut** ([`make_way`]).
//!
//! A *run* is the files of one rewrite. It is due when the listing before had all of its files already. So a merge does not span the
//! place where a restore is about to ingest its next part.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_host::DataRange;
use braid_rows::{DB, Error, LiveFile};
use tokio::time::Instant;

use super::history_gc::number;
use super::ranges::keys_of;
use super::{ReclaimError, rewrite};
use crate::engine::{LARGE_FAMILIES, LAST_LEVEL, RegionBorders, file_bytes, small_file_bytes};

/// Fewer small neighbours are not merged.
const RUN_FILES_MIN: usize = 4;
/// The pause between two listings, for each file. A listing holds RocksDB's lock for about a microsecond per file.
const PAUSE_PER_FILE: Duration = Duration::from_millis(4);
/// For fewer arriving bytes, [`make_way`] does not even list the files.
const ARRIVING_BYTES_MIN: u64 = 1 << 20;

/// The runs that are due, and what the last listing has found.
#[derive(Default)]
pub struct LastLevel {
    /// The last one is next.
    due: Vec<FileRun>,
    /// The highest number of a file at the last listing, and RocksDB's sequence number then.
    last_file: u64,
    sequence: u64,
    next_listing: Option<Instant>,
    /// RocksDB's versions of the column families at the last listing, if that has found nothing to do, now or later.
    idle_at: Option<[Option<u64>; LARGE_FAMILIES.len()]>,
    /// Runs that were rewritten. If one is found again, the rewrite has changed nothing: long keys keep files small (`engine::file_cuts`).
    rewritten: BTreeSet<RunId>,
}

/// Neighbouring files in the last level of one column family.
pub struct FileRun {
    pub files: Vec<LiveFile>,
    id: RunId,
}

/// The column family, the checksums of the first and the last key, and the number of files.
type RunId = (&'static str, [u32; 2], usize);

impl LastLevel {
    pub fn has_runs(&self) -> bool {
        !self.due.is_empty()
    }

    pub fn take_run(&mut self) -> Option<FileRun> {
        self.due.pop()
    }

    pub fn note_rewritten(&mut self, run: &FileRun) {
        self.rewritten.insert(run.id);
    }

    /// Lists the files, if the runs of the last listing are done and something may have changed. Blocks on the disk.
    pub fn find_work(&mut self, db: &DB, borders: &RegionBorders, now: Instant) -> Result<(), Error> {
        let version =
            |name| db.property_int_value_cf(db.cf_handle(name)?, "rocksdb.current-super-version-number").ok()?;
        let versions = Some(LARGE_FAMILIES.map(version));
        if self.has_runs() || self.idle_at == versions || self.next_listing.is_some_and(|next| now < next) {
            return Ok(());
        }
        let mut files = db.live_files()?;
        self.next_listing = Some(now + PAUSE_PER_FILE * files.len() as u32);
        let known = std::mem::replace(&mut self.last_file, files.iter().map(number).max().unwrap_or(0));
        let sequence = db.disk().map_or(0, rocksdb::DB::latest_sequence_number);
        let are_deletes_needed = db.has_snapshot_before(std::mem::replace(&mut self.sequence, sequence));

        files.retain(|file| file.level == LAST_LEVEL);
        files.sort_by(|a, b| (&a.column_family_name, &a.start_key).cmp(&(&b.column_family_name, &b.start_key)));
        let families = files.chunk_by(|a, b| a.column_family_name == b.column_family_name);
        let mut runs: Vec<FileRun> = families.flat_map(|files| runs(files, borders)).collect();
        let found: BTreeSet<RunId> = runs.iter().map(|run| run.id).collect();
        self.rewritten.retain(|id| found.contains(id));
        runs.retain(|run| !self.rewritten.contains(&run.id));
        self.idle_at = versions.filter(|_| runs.is_empty());
        let is_due = |file: &LiveFile| number(file) <= known && (file.num_deletions == 0 || !are_deletes_needed);
        runs.retain(|run| run.files.iter().all(is_due));
        self.due = runs;
        Ok(())
    }
}

/// Cuts the file of the last level that spans `range`, so that the files of a replica with `arriving_bytes` there are ingested into that
/// level. Compactions cut their files at the store's gaps anyway, but this file may be older than the gap, or have moved down as it was.
///
/// # Errors
/// The files cannot be listed or rewritten.
pub fn make_way(db: &DB, range: &DataRange, arriving_bytes: u64) -> Result<(), ReclaimError> {
    let Some(disk) = db.disk().filter(|_| arriving_bytes >= ARRIVING_BYTES_MIN) else { return Ok(()) };
    let spans = |file: &LiveFile| {
        let keys = keys_of(range.cf, file);
        keys.start < range.start && range.upper_bound() < &keys.end[..]
    };
    let mut files = db.live_files()?;
    files.retain(|file| file.level == LAST_LEVEL && file.column_family_name == range.cf && spans(file));
    // Without the cut, compactions write the arriving bytes at least twice more.
    match files.first().filter(|file| file.size as u64 <= 2 * arriving_bytes) {
        Some(file) => rewrite::without_waiting(disk, file),
        None => Ok(()),
    }
}

/// The runs in `files`, which are the last level of one column family, in order.
fn runs(files: &[LiveFile], borders: &RegionBorders) -> Vec<FileRun> {
    let Some(family) = LARGE_FAMILIES.into_iter().find(|name| *name == files[0].column_family_name) else {
        return Vec::new();
    };
    let is_small = |file: &LiveFile| (file.size as u64) < small_file_bytes(family);
    let are_joined = |left: &LiveFile, right: &LiveFile| {
        is_small(left) && is_small(right) && !borders.has_gap_between(family, last_key(left), first_key(right))
    };
    let run = |files: &[LiveFile]| {
        let ends = [first_key(&files[0]), last_key(&files[files.len() - 1])].map(crc32c::crc32c);
        FileRun { files: files.to_vec(), id: (family, ends, files.len()) }
    };
    let mut runs = Vec::new();
    for neighbours in files.chunk_by(are_joined) {
        let mut bytes = 0;
        let fills_file = |file: &LiveFile| {
            bytes = file.size as u64 + if bytes < file_bytes(family) { bytes } else { 0 };
            bytes >= file_bytes(family)
        };
        for files in neighbours.split_inclusive(fills_file) {
            let sizes = || files.iter().map(|file| file.size);
            // Each merge at least doubles the size of a row's file, so a row is merged only a few times.
            if files.len() >= RUN_FILES_MIN && 2 * sizes().max().unwrap_or(0) <= sizes().sum() {
                runs.push(run(files));
            } else {
                runs.extend(files.chunks(1).filter(|file| file[0].num_deletions > 0).map(run));
            }
        }
    }
    runs
}

fn first_key(file: &LiveFile) -> &[u8] {
    file.start_key.as_deref().unwrap_or_default()
}

fn last_key(file: &LiveFile) -> &[u8] {
    file.end_key.as_deref().unwrap_or_default()
}

#[cfg(test)]
mod tests;
