//! Finds the next changes of a range in the source that costs least.
//!
//! A *scan* reads the region's events since the cursor, and skips those of other keys. A *walk* reads the versions of the range, and skips
//! those that have not changed. Neither size is known beforehand, so the two run side by side:
//!
//! 1. The walk may read a few rows, and one more for each event that the scan has skipped. Whichever ends first provides the page.
//! 2. If the scan has filled its page first, the walk is abandoned. A later page tries again when the scan has skipped twice as many events
//!    as that walk has read rows.
//!
//! So a follow reads a small multiple of the rows of the cheaper source. Follows of disjoint ranges together read a small multiple of the
//! region's rows at most, however many they are.

use std::ops::ControlFlow;

use braid_proto::key::KeyRange;
use braid_store_core::record::Record;
use braid_store_core::view::Damaged;
use braid_world::world;

use super::{ChangeReadAhead, EarliestChanges, EventCursor, OwnedChange, PAGE_BYTES, covered_revision};
use crate::engine::changes::{AppliedChange, ChangeKind};
use crate::engine::iterator::StoredRows;
use crate::engine::key::{self, EVENTS};
use crate::engine::snapshot::EngineSnapshot;

/// Rows that a walk may read before the scan begins.
const FREE_ROWS: usize = 512;
/// Events that one page looks at, wanted or not. Then other watches get their turn.
const PAGE_EVENTS_READ_MAX: usize = 32_768;
/// A short walk is cheaper than looking at more changes in memory than this.
const MEMORY_CHANGES_MAX: usize = 1_024;
/// The rows of such a walk.
const SHORT_WALK_ROWS: usize = 16;
/// A version counts as one more row for so many bytes.
const ROW_BYTES: usize = 4_096;
/// A walk keeps records up to this size, because looking one up again costs several times as much as reading its row.
const KEPT_RECORD_BYTES_MAX: usize = 256;

/// What the scans for earlier pages have wasted, and so what a walk may cost.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WalkCredit {
    /// Events of other keys that were read.
    skipped_events: usize,
    /// The rows that the last abandoned walk has read.
    abandoned_rows: usize,
}

impl WalkCredit {
    /// The rows that a walk may read before the scan continues; `None` if it is too early for another walk.
    fn rows(self) -> Option<usize> {
        (self.skipped_events >= 2 * self.abandoned_rows).then(|| self.skipped_events + world::limit(FREE_ROWS))
    }
}

/// The changes in `range` after `cursor`, up to the revision `upto`.
#[derive(Clone, Copy)]
pub(super) struct WantedChanges<'a> {
    pub range: &'a KeyRange,
    pub cursor: EventCursor,
    pub upto: i64,
}

impl WantedChanges<'_> {
    fn includes(&self, position: EventCursor) -> bool {
        position > self.cursor && position.0 <= self.upto
    }
}

impl EngineSnapshot {
    /// The next changes, `most` at most, and where the page after them continues: behind `upto` if these are all.
    pub(super) fn next_changes(
        &self,
        wanted: WantedChanges<'_>,
        most: usize,
        ahead: &mut ChangeReadAhead,
    ) -> Result<(Vec<OwnedChange>, EventCursor), Damaged> {
        if !ahead.is_empty() {
            return Ok(ahead.page(wanted.upto, most));
        }
        let (published, after) = (self.published(), covered_revision(wanted.cursor));
        let mut found = EarliestChanges::default();
        if published.recent.complete_above() <= after {
            let is_long = published.recent.count_after(after) > world::limit(MEMORY_CHANGES_MAX);
            if !is_long || !self.walk_changes(wanted, &mut found, &mut |rows| Ok(rows <= SHORT_WALK_ROWS))? {
                found = self.changes_in_memory(wanted);
            }
        } else if published.events_mark <= after {
            let mut scan = EventScan::new(self, wanted, most);
            if !self.walk_beside(&mut scan, &mut ahead.credit, &mut found)? {
                return scan.finish(&mut ahead.credit);
            }
        } else {
            self.walk_changes(wanted, &mut found, &mut |_| Ok(true))?;
        }
        *ahead = found.finish(wanted.upto);
        Ok(ahead.page(wanted.upto, most))
    }

    fn changes_in_memory(&self, wanted: WantedChanges<'_>) -> EarliestChanges {
        let mut found = EarliestChanges::default();
        _ = self.published().recent.visit_after(covered_revision(wanted.cursor), &mut |change| {
            if wanted.includes((change.revision, change.sub)) && wanted.range.contains(change.key) {
                found.add(OwnedChange::of(change));
            }
            ControlFlow::Continue(())
        });
        found
    }

    /// Walks as far as `credit` and `scan` pay for it. Returns whether the walk is complete.
    fn walk_beside(
        &self,
        scan: &mut EventScan<'_>,
        credit: &mut WalkCredit,
        found: &mut EarliestChanges,
    ) -> Result<bool, Damaged> {
        let Some(paid_rows) = credit.rows() else { return Ok(false) };
        let wanted = scan.wanted;
        let is_complete = self.walk_changes(wanted, found, &mut |rows| {
            while rows > paid_rows + scan.skipped {
                if scan.step()?.is_some() {
                    return Ok(false);
                }
            }
            Ok(true)
        })?;
        credit.abandoned_rows = paid_rows + scan.skipped;
        Ok(is_complete)
    }

    /// Finds the changes in the versions of the range. Returns false, and has found only a part, if `may_read` rejects the number of rows.
    fn walk_changes(
        &self,
        wanted: WantedChanges<'_>,
        found: &mut EarliestChanges,
        may_read: &mut dyn FnMut(usize) -> Result<bool, Damaged>,
    ) -> Result<bool, Damaged> {
        let range = wanted.range.intersect(self.range());
        // Key and position of the previous row: the next newer version, if it has the same key.
        let (mut newer_key, mut newer, mut rows) = (Vec::new(), None, 0);
        let walked = self.walk_since(&range, covered_revision(wanted.cursor), &mut |row| {
            rows += 1 + row.record.len() / ROW_BYTES;
            if !may_read(rows)? {
                return Ok(ControlFlow::Break(()));
            }
            if newer_key != row.key {
                newer_key.clear();
                newer_key.extend_from_slice(row.key);
                newer = None;
            }
            let deleted = row.superseded.0 > 0 && newer != Some(row.superseded);
            if deleted && wanted.includes(row.superseded) {
                found.add(OwnedChange::new(row.superseded, ChangeKind::Deleted, row.key, &[]));
            }
            if wanted.includes(row.written_at) {
                let head = Record::split(row.record)?.0;
                let kind = if head.version == 1 { ChangeKind::Created } else { ChangeKind::Updated };
                let kept: &[u8] =
                    if row.record.len() <= world::limit(KEPT_RECORD_BYTES_MAX) { row.record } else { &[] };
                found.add(OwnedChange::new(row.written_at, kind, row.key, kept));
            }
            newer = Some(row.written_at);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(walked.is_continue())
    }

    /// The region's events on disk, from `cursor` on.
    fn event_rows(&self, cursor: EventCursor) -> StoredRows<'_> {
        let (mut start, mut end) = (Vec::new(), Vec::new());
        key::event_key(&mut start, self.region(), cursor.0.max(0), cursor.1);
        // After every event of the region: revisions never use their highest bit.
        key::event_key(&mut end, self.region(), -1, 0);
        let reader = self.reader();
        let mut options = reader.options();
        options.set_iterate_upper_bound(end);
        let mut rows = reader.rows(EVENTS, options);
        rows.seek(start);
        rows
    }
}

/// Reads one page of changes from the region's events, row by row.
struct EventScan<'a> {
    snapshot: &'a EngineSnapshot,
    wanted: WantedChanges<'a>,
    changes_max: usize,
    events_max: usize,
    /// Opened by the first step, which a short walk does not need.
    rows: Option<StoredRows<'a>>,
    found: Vec<OwnedChange>,
    /// Bytes of the keys in `found`.
    bytes: usize,
    /// Events of other keys.
    skipped: usize,
    /// The position of the last event that was read.
    last: EventCursor,
}

impl<'a> EventScan<'a> {
    fn new(snapshot: &'a EngineSnapshot, wanted: WantedChanges<'a>, changes_max: usize) -> Self {
        Self {
            snapshot,
            wanted,
            changes_max,
            events_max: world::limit(PAGE_EVENTS_READ_MAX),
            rows: None,
            found: Vec::new(),
            bytes: 0,
            skipped: 0,
            last: wanted.cursor,
        }
    }

    /// Reads one event. Once the page is complete, reads nothing, and returns where the next page continues.
    fn step(&mut self) -> Result<Option<EventCursor>, Damaged> {
        let (snapshot, WantedChanges { range, cursor, upto }) = (self.snapshot, self.wanted);
        let rows = self.rows.get_or_insert_with(|| snapshot.event_rows(cursor));
        let change = rows.item()?.map(|(row, value)| AppliedChange::decode(row, value)).transpose()?;
        let Some(change) = change.filter(|change| change.revision <= upto) else { return Ok(Some((upto, u32::MAX))) };
        if (change.revision, change.sub) > cursor {
            let found = self.found.len();
            if found >= self.changes_max || self.bytes >= PAGE_BYTES || found + self.skipped >= self.events_max {
                return Ok(Some(self.last));
            }
            self.last = (change.revision, change.sub);
            if range.contains(change.key) {
                self.bytes += change.key.len();
                self.found.push(OwnedChange::of(change));
            } else {
                self.skipped += 1;
            }
        }
        rows.next();
        Ok(None)
    }

    /// Completes the page, and adds the events that it has skipped to `credit`.
    fn finish(mut self, credit: &mut WalkCredit) -> Result<(Vec<OwnedChange>, EventCursor), Damaged> {
        loop {
            if let Some(next) = self.step()? {
                credit.skipped_events += self.skipped;
                return Ok((self.found, next));
            }
        }
    }
}
