//! Merges two regions: what the engine writes besides the host's rows, and the state of the data afterwards.
//!
//! ```text
//!              events of the target ────┐                   ┌──── events of the merged region, under the target's id
//!                                       ├── M: both marks ──┤
//!              events of the source ────┘  (dropped)        └──── below M: by the keys of the range and their versions
//! ```
//!
//! `M` is the newest revision that either side has applied. Events are found by the region that wrote them, so below `M` the target's
//! events would be only half of what happened in the merged range. The marks say so, and are written in the batch that merges. Live
//! records, history, lease records and the index of attached keys are found by key, so they belong to the target as soon as the range does.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use braid_proto::id::Revision;
use braid_proto::pb::Region;
use braid_rows::{DB, WriteBatch};
use braid_store_core::view::Damaged;

use super::compaction_boundary::CompactionBoundary;
use super::key::{EVENTS, StoredKey};
use super::locks::AppliedLocks;
use super::options::data_ranges;
use super::recent_changes::RecentChanges;
use super::region::{RegionData, load_event_marks};
use super::scan::EngineReader;

/// Adds to `batch` what a merge of `source` into `target` changes in the engine's rows. Both are given as they were before the merge.
/// Nothing of either may be applied meanwhile.
///
/// # Errors
/// The rows cannot be read, or keys are locked: the merge must not happen.
pub fn merge(
    db: &DB,
    boundary: &CompactionBoundary,
    target: &Region,
    source: &Region,
    batch: &mut WriteBatch,
) -> Result<(), Damaged> {
    let mut newest = Revision::INITIAL.0;
    for region in [target, source] {
        if !AppliedLocks::read(db, region)?.is_empty() {
            return Err(Damaged(format!(
                "{} cannot be merged: it has locks or records of transactions",
                region.region_id()
            )));
        }
        // Both are open, so all of their data has marks.
        let events = load_event_marks(db, region, boundary, &mut || None)?;
        newest = newest.max(events.newest).max(events.mark);
    }
    let events = EngineReader::now(db).family(EVENTS);
    for range in data_ranges(source).into_iter().filter(|range| range.cf == EVENTS) {
        match range.end.is_empty() {
            true => return Err(Damaged(format!("{} has the last possible id", source.region_id()))),
            false => batch.discard_range_cf(events, range.start, range.end),
        }
    }
    let region = target.region_id();
    for mark in [StoredKey::EventsMark { region }, StoredKey::AppliedMark { region }] {
        batch.put_cf(events, mark.encode(), newest.to_be_bytes());
    }
    Ok(())
}

impl RegionData {
    /// The region has become `merged`, and the batch of [`merge`] is written. `source` is the data of the region that was merged into this
    /// one, if it was open. Nothing of either may be applied meanwhile.
    ///
    /// # Errors
    /// The marks cannot be read.
    pub fn absorb(&self, merged: &Region, source: Option<&Self>) -> Result<(), Damaged> {
        self.check_undamaged()?;
        let events = load_event_marks(&self.db, merged, &self.boundary, &mut || None)?;
        let newest = events.newest.max(events.mark);
        // Readers check this after reading, so it has to rise before they can find the source's records in this region.
        self.ceiling.fetch_max(newest, Ordering::SeqCst);
        if let Some(source) = source {
            let theirs = source.written.lock().clone();
            self.written.lock().absorb(&theirs);
        }
        let theirs = source.filter(|source| source.check_undamaged().is_ok());
        let theirs = theirs.map(|source| Arc::clone(&source.inner.read().published));
        let mut inner = self.inner.write();
        inner.deltas = None;
        let published = Arc::make_mut(&mut inner.published);
        published.join_counts(theirs.as_deref());
        published.count_cache = Arc::default();
        published.range = merged.range();
        published.applied = published.applied.max(newest);
        published.sound_upto = i64::MAX;
        published.events_mark = published.events_mark.max(newest);
        // A merge ends all follows. Without these changes, each of them would continue with a walk over all versions of its keys.
        published.recent = theirs.map_or_else(
            || RecentChanges::new(newest),
            |theirs| published.recent.merged(&theirs.recent, &theirs.range),
        );
        Ok(())
    }
}
