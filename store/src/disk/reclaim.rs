//! Frees disk space: decides which files are rewritten, and in which order. [`crate::disk::compaction`] runs the loop.
//!
//! RocksDB drops dead rows whenever it compacts their files, but it does that only where more is written. There are two kinds:
//!
//! - **Compacted history.** The filter needs nothing but the row, so a *pass* rewrites each file by itself, in its own level. What stays is
//!   written once.
//! - **Rows that a delete hides.** The delete has to meet them, so a range of keys is compacted through all levels (`ranges`). That is
//!   done for replicas that have left, for deletes that are compacted, and for deletes that hold up reads. In a full store it is done for
//!   all keys, because such a store accepts nothing that would make RocksDB compact.
//!
//! Prefixes near their quotas get rid of both sooner (`prefix_gc`). Files of the last level that are small, or have deletes, are rewritten
//! in place (`last_level`).
//!
//! Ranges that hold up reads, other ranges, prefixes, the last level, and the files of a pass take turns, so none can keep the others
//! waiting. A full store begins with the pass, and gives it most turns: compacted history is dead for certain, while a range may be rewritten
//! for one delete.
//!
//! Files are listed when new work is found, when the last list is done, and now and then for the last level while they change.
//!
//! A rewrite changes no row that a reader may ask for, so a range may come back into use meanwhile. Files that lie entirely in a
//! replica that leaves are deleted by the host instead, while it still reserves the range.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_host::DataRange;
use braid_proto::pb::StoredLock;
use braid_rows::{DB, LiveFile};
use braid_world::backoff::Backoff;
use tokio::time::Instant;

use crate::engine::{ATTACHED, CompactionBoundary, EVENTS, HISTORY, LARGE_FAMILIES, LATEST, data_ranges};
use crate::regions::RegionRegistry;

mod history_gc;
mod last_level;
mod prefix_gc;
mod ranges;
mod rewrite;
#[cfg(test)]
mod tests;

use history_gc::HistoryGc;
pub use last_level::make_way;
use last_level::{FileRun, LastLevel};
pub use prefix_gc::{FullPrefix, PrefixGc, PrefixProgress, ReachableFloor};
use ranges::CompactRangeJob;
use rewrite::{FileRewriteOutcome, Priority};
pub use rewrite::{cancel_rewrites, flush_families, rewriting_bytes};

/// The column families that take space.
const FAMILIES: [&str; 4] = [LATEST, HISTORY, EVENTS, ATTACHED];
const SURVEY: Duration = Duration::from_secs(5);
/// While no replica comes or goes, the files between them are checked in ever fewer surveys, down to one in so many.
const SKIPPED_MAX: u32 = 64;
/// A store with room compacts the files between its replicas only after so many surveys in which none has come or gone. Otherwise each move
/// of a rebalance would rewrite the upper levels, and files that the next move deletes.
const SETTLED_SURVEYS: u32 = 4;
/// Fewer dead bytes are left to RocksDB.
const DEAD_BYTES_MIN: u64 = 1 << 20;
/// A full store rests between two rewrites of all keys for so many times as long as it has worked, and at least for [`FULL_PAUSE_MIN`].
const FULL_PAUSE: u32 = 5;
const FULL_PAUSE_MIN: Duration = Duration::from_secs(2);
/// A full store begins each round of turns with so many files of the pass.
const FULL_FILES_AHEAD: u32 = 16;
/// Pause before files that were busy or too large are tried again. It grows while nothing succeeds.
const RETRY: Backoff = Backoff::from_millis(500, 8_000);

/// Why no space could be freed.
pub type ReclaimError = Box<dyn std::error::Error>;

/// How badly a store needs space. Each level includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpacePressure {
    /// It has room.
    #[default]
    Nothing,
    /// It gives its leaders away.
    Short,
    /// It rejected puts a moment ago. As long as it keeps what was compacted, it is full again after a few puts.
    WasFull,
    /// It rejects puts.
    Full,
    /// Even deletes wait.
    Stuck,
}

/// What decides how much is freed.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReclaimDemand {
    /// How badly the store needs space.
    pub pressure: SpacePressure,
    /// Whether somebody waits until compacted history is gone.
    pub is_awaited: bool,
    /// Whether files and memory together have reached the quota.
    pub is_at_quota: bool,
    /// The newest revision of all.
    pub newest: i64,
}

/// What is left to do in one store.
pub struct Reclaimer {
    db: Arc<DB>,
    boundary: Arc<CompactionBoundary>,
    passes: HistoryGc,
    pub prefixes: PrefixGc,
    last_level: LastLevel,
    /// Whether the cluster is being filled, and so has no clients.
    is_cluster_closed: bool,
    /// The ranges to compact; the last one is next.
    jobs: Vec<CompactRangeJob>,
    /// The range whose deletes hold up reads.
    tombstone_job: Option<CompactRangeJob>,
    /// The place in the round of [`Self::take_next`].
    turn: u32,
    /// Ranges with dead rows that have no job yet, or whose job has found no room.
    dead: Vec<DataRange>,
    /// The floor at the last check.
    floor: i64,
    survey: RegionSurvey,
    /// When all keys were last found to be due, and the database's count of writes then.
    all_keys: Option<(Instant, u64)>,
    /// Time spent on rewrites since then.
    worked: Duration,
    /// What is left over is listed again from this time on. `None`: at once.
    retry: Option<Instant>,
    backoff: Backoff,
    /// Whether a rewrite has found no room since the last one that succeeded.
    lacks_space: bool,
    /// Since when a delete that is compacted has waited for room.
    delete_waits_since: Option<Instant>,
}

/// One step of the work.
enum Rewrite {
    Range(CompactRangeJob),
    /// A part of a prefix. If it finds no room, the next round repeats it.
    Prefix(DataRange),
    Run(FileRun),
    File(LiveFile),
}

/// What is remembered between two surveys of the regions.
#[derive(Default)]
struct RegionSurvey {
    last: Option<Instant>,
    /// The keys without a replica here. What has left is not recorded otherwise, so a restart forgets nothing.
    gaps: Vec<DataRange>,
    /// Surveys since they have changed.
    unchanged: u32,
    /// The compaction boundary when deletes were last taken out of the way of reads.
    boundary: i64,
}

impl Reclaimer {
    pub fn new(db: Arc<DB>, boundary: Arc<CompactionBoundary>) -> Self {
        Self {
            floor: boundary.floor(),
            db,
            boundary,
            passes: HistoryGc::default(),
            prefixes: PrefixGc::default(),
            last_level: LastLevel::default(),
            is_cluster_closed: false,
            jobs: Vec::new(),
            tombstone_job: None,
            turn: 0,
            dead: Vec::new(),
            survey: RegionSurvey::default(),
            all_keys: None,
            worked: Duration::ZERO,
            retry: None,
            backoff: RETRY,
            lacks_space: false,
            delete_waits_since: None,
        }
    }

    /// Looks for work. Returns whether a pass over the history has ended. Blocks on the disk.
    ///
    /// # Errors
    /// Memory cannot be written to files, or the files cannot be listed.
    pub fn find_work(
        &mut self,
        need: ReclaimDemand,
        regions: Option<&RegionRegistry>,
        now: Instant,
    ) -> Result<bool, ReclaimError> {
        let floor_rose = std::mem::replace(&mut self.floor, self.boundary.floor()) < self.floor;
        if self.is_idle() {
            self.turn = 0;
        }
        self.prefixes.find_work(&self.db, &self.boundary, now)?;
        let known = self.dead.len();
        let takes_all = self.takes_all_keys(need.pressure, floor_rose, now);
        // At the quota too: in files, rows take less space, because overwritten values are left out.
        if takes_all || need.is_at_quota && self.is_idle() {
            flush_families(&self.db, &FAMILIES)?;
        }
        if takes_all {
            (self.all_keys, self.worked) = (Some((now, self.db.latest_sequence_number())), Duration::ZERO);
            self.dead.extend(FAMILIES.map(|cf| DataRange { cf, start: Vec::new(), end: Vec::new() }));
        }
        // With each new floor, so that a pass that begins now covers the deletes below it.
        let is_due = floor_rose || self.survey.last.is_none_or(|last| now >= last + SURVEY);
        if let Some(regions) = regions.filter(|_| is_due && self.db.disk().is_some()) {
            self.survey.last = Some(now);
            self.survey_regions(regions, need.pressure)?;
            self.tombstone_job = self.find_tombstone_job(regions)?.or(self.tombstone_job.take());
            self.is_cluster_closed = regions.context().lease_clock.is_cluster_closed();
            self.last_level.find_work(&self.db, &self.boundary.borders, now)?;
        }
        // Such a store has no room for merges, and compacts all its keys anyway.
        if need.pressure >= SpacePressure::WasFull {
            self.last_level = LastLevel::default();
        }

        let is_retry = self.retry.is_none_or(|retry| retry <= now);
        let has_leftovers = self.jobs.is_empty() && !self.dead.is_empty();
        if is_retry && (has_leftovers || self.passes.has_leftovers()) {
            self.retry = Some(now + self.backoff.advance());
        }
        if self.dead.len() > known || is_retry && has_leftovers {
            // Jobs are made anew, so that no range is in two of them.
            self.dead.extend(self.jobs.drain(..).map(|job| job.range));
            self.jobs = ranges::jobs(&self.db, &self.dead, need.pressure >= SpacePressure::WasFull)?;
            self.dead.clear();
        }
        let has_ended = self.passes.find_work(&self.db, &self.boundary, need, is_retry)?;
        if self.is_delete_stuck(need.pressure, regions, now) {
            braid_host::request_reserve();
        }
        Ok(has_ended)
    }

    /// Whether a large delete has paused for room, and no rewrite is left that could make any. Its remaining keys become dead rows only if
    /// it goes on. Before its revision is compacted, that would only move their values to the history.
    fn is_delete_stuck(&mut self, want: SpacePressure, regions: Option<&RegionRegistry>, now: Instant) -> bool {
        let is_paused = |lock: &StoredLock| !lock.wipes.is_empty() && (1..=self.floor).contains(&lock.revision);
        let has_one =
            |regions: &RegionRegistry| regions.all().iter().any(|region| region.data().locks().iter().any(is_paused));
        let waits = want == SpacePressure::Stuck && regions.is_some_and(has_one);
        self.delete_waits_since = waits.then(|| self.delete_waits_since.unwrap_or(now));
        self.is_idle() && self.delete_waits_since.is_some_and(|since| now >= since + RETRY.longest())
    }

    pub fn is_idle(&self) -> bool {
        let has_ranges = self.tombstone_job.is_some() || !self.jobs.is_empty() || self.prefixes.has_jobs();
        !has_ranges && !self.passes.has_files() && !self.last_level.has_runs()
    }

    /// Whether merges have to keep up with a restore. They need not yield then, because the cluster has no clients.
    pub fn follows_restore(&self) -> bool {
        self.is_cluster_closed && self.last_level.has_runs()
    }

    /// Whether reads wait for a rewrite.
    pub fn reads_wait(&self) -> bool {
        self.tombstone_job.is_some()
    }

    /// Makes the next rewrite, and returns how long it took.
    ///
    /// # Errors
    /// The files cannot be read or written.
    pub fn step(&mut self, need: ReclaimDemand) -> Result<Duration, ReclaimError> {
        let (want, priority) = (need.pressure, self.priority(need));
        let (Some(next), Some(files)) = (self.take_next(want), self.db.disk()) else { return Ok(Duration::ZERO) };
        let (begun, floor) = (Instant::now(), self.boundary.floor());
        let (outcome, frees) = match next {
            Rewrite::Range(job) => {
                let outcome = rewrite::through_levels(files, &job.range, floor)?;
                if outcome == FileRewriteOutcome::NoSpace {
                    self.dead.push(job.range);
                }
                (outcome, job.dead_bytes > 0)
            }
            Rewrite::Prefix(range) => (rewrite::through_levels(files, &range, floor)?, true),
            Rewrite::Run(run) => {
                let outcome = rewrite::together(files, &run.files, floor, priority)?;
                if outcome == FileRewriteOutcome::Done {
                    self.last_level.note_rewritten(&run);
                }
                (outcome, false)
            }
            Rewrite::File(file) => (rewrite::in_place(files, &file, floor, priority)?, true),
        };
        match outcome {
            FileRewriteOutcome::Done => (self.retry, self.backoff, self.lacks_space) = (None, RETRY, false),
            // Only if nothing else has fitted in several tries. Otherwise that may make the room.
            FileRewriteOutcome::NoSpace if frees && self.backoff.pause() >= RETRY.longest() / 2 => {
                if !std::mem::replace(&mut self.lacks_space, true) {
                    tracing::warn!(
                        "not enough disk space to rewrite files with obsolete data: remove other files, or \
                         enlarge the disk"
                    );
                }
                if want == SpacePressure::Stuck {
                    braid_host::request_reserve();
                }
            }
            FileRewriteOutcome::NoSpace | FileRewriteOutcome::Taken => {}
        }
        self.worked += begun.elapsed();
        Ok(begun.elapsed())
    }

    /// A thread with low priority hardly runs on saturated cores. So only rewrites for which nobody waits have that priority.
    fn priority(&self, need: ReclaimDemand) -> Priority {
        let is_awaited = need.is_awaited || need.pressure > SpacePressure::Nothing || self.prefixes.is_awaited();
        if is_awaited || self.is_cluster_closed { Priority::Normal } else { Priority::Low }
    }

    /// Takes the rewrite whose turn it is. A kind that has no work is skipped.
    fn take_next(&mut self, want: SpacePressure) -> Option<Rewrite> {
        let ahead = if want >= SpacePressure::WasFull { FULL_FILES_AHEAD } else { 0 };
        let round = ahead + 5;
        (0..round).find_map(|_| {
            let turn = self.turn % round;
            self.turn = turn + 1;
            match turn.checked_sub(ahead) {
                Some(0) => self.tombstone_job.take().map(Rewrite::Range),
                Some(1) => self.jobs.pop().map(Rewrite::Range),
                Some(2) => self.prefixes.take_job().map(Rewrite::Prefix),
                Some(3) => self.last_level.take_run().map(Rewrite::Run),
                _ => self.passes.take_file().map(Rewrite::File),
            }
        })
    }

    /// Whether all keys are due. That is much work for the disk, so it is repeated only if something has changed: at once after a
    /// compaction of revisions, which may have been made for this purpose, otherwise after a rest.
    fn takes_all_keys(&self, want: SpacePressure, floor_rose: bool, now: Instant) -> bool {
        let rest = match want {
            SpacePressure::Nothing | SpacePressure::Short => return false,
            SpacePressure::WasFull => return floor_rose,
            SpacePressure::Full => FULL_PAUSE_MIN.max(self.worked * (1 + FULL_PAUSE)),
            SpacePressure::Stuck => RETRY.pause(),
        };
        let has_changed = |(at, writes)| now >= at + rest && writes != self.db.latest_sequence_number();
        floor_rose || self.jobs.is_empty() && self.all_keys.is_none_or(has_changed)
    }

    /// Finds the ranges of replicas that have left, and of regions whose deletes are compacted. Tells compactions where the replicas are.
    fn survey_regions(&mut self, regions: &RegionRegistry, want: SpacePressure) -> Result<(), ReclaimError> {
        let (mut held, mut deleted) = (Vec::new(), Vec::new());
        for region in regions.all() {
            let ranges = data_ranges(&region.handle().region());
            if region.data().take_compacted_deletes() {
                deleted.extend_from_slice(&ranges);
            }
            held.extend(ranges);
        }
        self.boundary.borders.set(&held);
        let gaps = LARGE_FAMILIES.map(|family| ranges::gaps(&held, family)).concat();
        let has_moved = std::mem::replace(&mut self.survey.gaps, gaps) != self.survey.gaps;
        let bytes = |range: &DataRange| ranges::bytes(&self.db, range);
        let are_gaps_due = self.survey.are_gaps_due(has_moved, want);
        let has_dead = || self.survey.gaps.iter().map(bytes).sum::<u64>() >= DEAD_BYTES_MIN;
        // Only deletes in files get a job. Rows that have left may also be in memory still.
        if are_gaps_due && (self.survey.unchanged <= SETTLED_SURVEYS || has_dead()) || !deleted.is_empty() {
            flush_families(&self.db, &FAMILIES)?;
        }
        if are_gaps_due && has_dead() {
            self.dead.extend_from_slice(&self.survey.gaps);
        }
        self.passes.count_deleted(deleted.iter().filter(|range| range.cf == HISTORY).map(bytes).sum());
        self.dead.extend(deleted.into_iter().filter(|range| range.cf == LATEST));
        Ok(())
    }

    /// The job that takes deleted keys out of the way of reads, if one has stumbled over them or revisions were compacted.
    fn find_tombstone_job(&mut self, regions: &RegionRegistry) -> Result<Option<CompactRangeJob>, ReclaimError> {
        let context = regions.context();
        if !context.space.admission().compactions {
            return Ok(None);
        }
        let is_compacted = std::mem::replace(&mut self.survey.boundary, self.boundary.get()) < self.survey.boundary;
        let stumbles = context.reads_hit_tombstones.swap(false, Ordering::Relaxed);
        Ok(if stumbles || is_compacted { ranges::most_tombstones(&self.db)? } else { None })
    }
}

impl RegionSurvey {
    /// Counts a survey. They are due again and again: a reader's snapshot may have kept the rows, or their delete may have come later.
    fn are_gaps_due(&mut self, has_moved: bool, want: SpacePressure) -> bool {
        self.unchanged = if has_moved { 0 } else { self.unchanged + 1 };
        let is_settled = self.unchanged >= SETTLED_SURVEYS || want > SpacePressure::Nothing;
        is_settled && (self.unchanged.is_power_of_two() || self.unchanged.is_multiple_of(SKIPPED_MAX))
    }
}
