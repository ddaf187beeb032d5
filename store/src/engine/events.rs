//! The past events of a region as a watch shows them: in order of revision and position, with values, in pages.
//!
//! Where the changes come from, cheapest first:
//!
//! | Source | Complete above | Cost grows with |
//! |---|---|---|
//! | the newest changes in memory (`recent_changes`) | its own mark | changes since, a few thousand at most |
//! | live records and history of a range that has few | the boundary's floor | nothing: a few hundred rows at most |
//! | the events on disk | the events mark: when the region last got data without its events | changes since, in the region |
//! | live records and history of the range | the boundary's floor | keys of the range, and their versions |
//!
//! The events mark rises when the region gets data without its events: by a split, a merge or a restore. A watch that was under way before,
//! and continues from a point that is no longer in memory, then needs the last source. After a split, for example, the earlier events are
//! on disk under the parent's id, and the parent may have moved to other stores by now. It is the only source in which a page costs as much
//! as the whole past, so one walk serves several pages ([`ChangeReadAhead`]).

use std::collections::{BinaryHeap, VecDeque};
use std::ops::ControlFlow;

use braid_proto::etcd::mvccpb::event::EventType;
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use braid_proto::key::{KeyRange, strip_user};
use braid_proto::pb::HistoryLimit;
use braid_store_core::record::Record;
use braid_store_core::view::Damaged;
use braid_world::world;
use bytes::Bytes;

use super::changes::{AppliedChange, ChangeKind};
use super::key::{self, EVENTS, HISTORY};
use super::region::RegionData;
use super::scan::{EngineReader, decode_live, superseded_by};
use super::snapshot::EngineSnapshot;
use super::unreadable;

/// The most changes in one page.
pub fn page_changes() -> usize {
    world::limit(4_096)
}

/// Bytes of keys and values after which a page ends.
const PAGE_BYTES: usize = 1 << 20;
/// The most pages for which changes are read at once.
const PAGES_AHEAD: usize = 16;

/// A range with at most so many versions is read from these, however much has happened beside it.
const FEW_VERSIONS: usize = 512;
/// Events that one page looks at, wanted or not. Then other watches get their turn.
const PAGE_EVENTS_READ_MAX: usize = 32_768;

/// What an event counts towards a [`HistoryLimit`] besides its encoding.
const EVENT_OVERHEAD_BYTES: u64 = 256;

/// A position in a region's past: revision and sub. Everything up to it, inclusive, is known.
pub type EventCursor = (i64, u32);

/// An event and its position.
#[derive(Clone, Debug, PartialEq)]
pub struct PastEvent {
    pub revision: i64,
    /// Position among the transaction's changes.
    pub sub: u32,
    pub event: Event,
}

/// The result of a read of the past.
#[derive(Debug, PartialEq)]
pub enum EventPage {
    /// The next events.
    Events {
        /// In order.
        events: Vec<PastEvent>,
        /// Where the next page continues; `None` if these are all.
        next: Option<EventCursor>,
    },
    /// History begins at this revision, and some of the requested events may be gone.
    Compacted(i64),
}

/// How much more of a past may be read.
#[derive(Debug, Default)]
pub struct HistoryQuota {
    /// What is left. `None`: everything may be read.
    pub limit: Option<HistoryLimit>,
    /// The first revision that did not fit.
    pub exceeded_at: Option<i64>,
}

impl HistoryQuota {
    /// Counts an event of a page that began at `cursor`. Returns false if the page must end before the event's revision. A revision that an
    /// earlier page began is always completed.
    fn take(&mut self, cursor: EventCursor, revision: i64, bytes: usize) -> bool {
        let Some(limit) = &mut self.limit else { return true };
        let bytes = bytes as u64 + EVENT_OVERHEAD_BYTES;
        if bytes > limit.bytes && revision > limit.required.max(cursor.0) && revision <= limit.heard {
            self.exceeded_at = Some(revision);
            return false;
        }
        limit.bytes = limit.bytes.saturating_sub(bytes);
        true
    }

    /// How many changes to look up for the page at `cursor`: just enough to exceed the limit, unless a revision has to be completed.
    fn changes_max(&self, cursor: EventCursor) -> usize {
        let limit = self.limit.as_ref().filter(|_| cursor.1 == u32::MAX);
        limit.map_or(usize::MAX, |limit| (limit.bytes / EVENT_OVERHEAD_BYTES) as usize + 2).min(page_changes())
    }
}

/// Changes that were found together with those of the last page, so that the next pages need not look for them again.
#[derive(Debug, Default)]
pub struct ChangeReadAhead {
    /// In order, without gaps.
    changes: VecDeque<OwnedChange>,
    /// There are no others up to here.
    upto: EventCursor,
    /// Pages that were read from them.
    pages: usize,
    /// The range has turned out to have too many versions to be read from these.
    is_large: bool,
}

/// What has happened in a range, and up to which revision nothing can be added to it.
pub struct FrontierSnapshot {
    /// Everything that is applied. Above `frontier`, changes that are applied later may be missing.
    pub snapshot: EngineSnapshot,
    /// No wanted change that is applied later is at or below it.
    pub frontier: i64,
}

/// A change that owns its key. Ordered by position.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OwnedChange {
    position: EventCursor,
    key: Bytes,
    kind: u8,
}

impl RegionData {
    /// The current moment of `range`, for a reader of the changes above `after`.
    ///
    /// # Errors
    /// The data could not be opened.
    pub fn frontier_snapshot(&self, range: &KeyRange, after: i64) -> Result<FrontierSnapshot, Damaged> {
        self.check_undamaged()?;
        let inner = self.inner.read();
        let frontier = inner.frontier().of_changes(range, after);
        Ok(FrontierSnapshot { snapshot: self.snapshot_of(&inner.published), frontier })
    }

    /// Whether all changes above `revision` are in memory.
    pub fn has_changes_in_memory(&self, revision: i64) -> bool {
        self.inner.read().published.recent.complete_above() <= revision
    }

    /// The record that `key` had before the change at `revision`, which is applied. `None` if the key was absent, or if the record may be
    /// gone.
    pub fn prev_record(&self, key: &[u8], revision: i64) -> Result<Option<Record>, Damaged> {
        before(EngineReader::now(&self.db), key, revision, &|| self.floor())
    }

    /// Takes over from the parent of a split: its newest changes in memory, which include those in this region's range, and its counts of
    /// this region's keys. Called before anything is applied here. Does nothing if the split happened before the process was started.
    pub fn inherit(&self, parent: &RegionData) {
        if !self.is_split_child {
            return;
        }
        self.inherit_written(parent);
        let (theirs, counts) = {
            let mut parent = parent.inner.write();
            (std::sync::Arc::clone(&parent.published), parent.split_off_counts.take())
        };
        let mut inner = self.inner.write();
        let published = std::sync::Arc::make_mut(&mut inner.published);
        published.recent = theirs.recent.clone();
        published.counts = counts.filter(|(range, _)| *range == published.range).map(|(_, counts)| counts);
        published.counts_are_used = theirs.counts_are_used;
    }
}

impl EngineSnapshot {
    /// [`Self::past_events_within`] without a limit.
    #[cfg(test)]
    pub fn past_events(
        &self,
        range: &KeyRange,
        cursor: EventCursor,
        upto: i64,
        prev_kv: bool,
        ahead: &mut ChangeReadAhead,
    ) -> Result<EventPage, Damaged> {
        self.past_events_within(range, cursor, upto, prev_kv, ahead, &mut HistoryQuota::default())
    }

    /// The next events in `range` after `cursor`, up to revision `upto`. `ahead` is kept between the pages of one past. It may come from an
    /// earlier moment, because nothing is added to what was final then.
    pub fn past_events_within(
        &self,
        range: &KeyRange,
        cursor: EventCursor,
        upto: i64,
        prev_kv: bool,
        ahead: &mut ChangeReadAhead,
        quota: &mut HistoryQuota,
    ) -> Result<EventPage, Damaged> {
        let (changes, mut next) = self.next_changes(range, cursor, upto, quota.changes_max(cursor), ahead)?;
        let floor = self.floor();
        if covered_revision(cursor) < floor - 1 {
            return Ok(EventPage::Compacted(floor));
        }
        let mut events: Vec<PastEvent> = Vec::with_capacity(changes.len());
        let mut bytes = 0;
        let last = changes.last().map(|change| change.position);
        for change in changes {
            let Some(event) = self.event(&change, prev_kv)? else {
                let floor = self.floor();
                if change.position.0 < floor {
                    return Ok(EventPage::Compacted(floor));
                }
                return Err(Damaged(format!("the record of {:?} at @{} is missing", change.key, change.position.0)));
            };
            let Some(event) = event else { continue };
            let (revision, sub) = change.position;
            let size = prost::Message::encoded_len(&event);
            if !quota.take(cursor, revision, size) {
                events.truncate(events.partition_point(|event| event.revision < revision));
                next = (revision - 1, u32::MAX);
                break;
            }
            bytes += size;
            events.push(PastEvent { revision, sub, event });
            if bytes >= PAGE_BYTES && Some(change.position) != last {
                next = change.position;
                break;
            }
        }
        ahead.advance_to(next);
        let next = (next < (upto, u32::MAX)).then_some(next);
        // Values may have been dropped while they were read, too (rule C2).
        let floor = self.floor();
        if covered_revision(cursor) < floor - 1 {
            Ok(EventPage::Compacted(floor))
        } else {
            Ok(EventPage::Events { events, next })
        }
    }

    /// The event of a change. The outer `None` means that its value is gone, the inner one that it is not user data.
    fn event(&self, change: &OwnedChange, prev_kv: bool) -> Result<Option<Option<Event>>, Damaged> {
        let Some(user) = strip_user(&change.key) else { return Ok(Some(None)) };
        let (revision, sub) = change.position;
        let reader = self.reader();
        let mut event = Event::default();
        if change.kind == ChangeKind::Deleted as u8 {
            event.r#type = EventType::Delete.into();
            event.kv = Some(KeyValue { key: user.clone(), mod_revision: revision, ..KeyValue::default() });
        } else {
            let Some(record) = version(reader, &change.key, revision, sub)? else { return Ok(None) };
            event.kv = Some(client_key_value(user.clone(), record));
        }
        if prev_kv && change.kind != ChangeKind::Created as u8 {
            let found = before(reader, &change.key, revision, &|| self.floor())?;
            event.prev_kv = found.map(|record| client_key_value(user, record));
        }
        Ok(Some(Some(event)))
    }

    /// The next changes, and where the page after them continues: behind `upto` if these are all.
    fn next_changes(
        &self,
        range: &KeyRange,
        cursor: EventCursor,
        upto: i64,
        most: usize,
        ahead: &mut ChangeReadAhead,
    ) -> Result<(Vec<OwnedChange>, EventCursor), Damaged> {
        if !ahead.is_empty() {
            return Ok(ahead.page(upto, most));
        }
        let published = self.published();
        let mut found = EarliestChanges::default();
        if published.recent.complete_above() <= covered_revision(cursor) {
            _ = published.recent.visit_after(covered_revision(cursor), &mut |change| {
                let place = (change.revision, change.sub);
                if place > cursor && place.0 <= upto && range.contains(change.key) {
                    found.add(owned(change));
                }
                ControlFlow::Continue(())
            });
        } else if published.events_mark <= covered_revision(cursor) {
            if ahead.is_large
                || !self.next_from_versions(range, (cursor, upto), world::limit(FEW_VERSIONS), &mut found)?
            {
                ahead.is_large = true;
                return self.next_from_events(range, cursor, upto, most);
            }
        } else {
            self.next_from_versions(range, (cursor, upto), usize::MAX, &mut found)?;
        }
        *ahead = found.finish(upto);
        Ok(ahead.page(upto, most))
    }

    fn next_from_events(
        &self,
        range: &KeyRange,
        cursor: EventCursor,
        upto: i64,
        most: usize,
    ) -> Result<(Vec<OwnedChange>, EventCursor), Damaged> {
        let (mut start, mut end) = (Vec::new(), Vec::new());
        key::event_key(&mut start, self.region(), cursor.0.max(0), cursor.1);
        // After every event of the region: revisions never use their highest bit.
        key::event_key(&mut end, self.region(), -1, 0);
        let reader = self.reader();
        let mut options = reader.options();
        options.set_iterate_upper_bound(end);
        let mut rows = reader.rows(EVENTS, options);
        rows.seek(start);
        let (mut found, mut bytes) = (Vec::new(), 0);
        let (mut last, mut events_left) = (cursor, world::limit(PAGE_EVENTS_READ_MAX));
        while let Some((row, value)) = rows.item()? {
            let change = AppliedChange::decode(row, value)?;
            if change.revision > upto {
                break;
            }
            if (change.revision, change.sub) > cursor {
                if found.len() >= most || bytes >= PAGE_BYTES || events_left == 0 {
                    return Ok((found, last));
                }
                (last, events_left) = ((change.revision, change.sub), events_left - 1);
                if range.contains(change.key) {
                    bytes += change.key.len();
                    found.push(owned(change));
                }
            }
            rows.next();
        }
        Ok((found, (upto, u32::MAX)))
    }

    /// Returns false if the range has more than `most` versions, of which large ones count more. What was found does not count then.
    fn next_from_versions(
        &self,
        range: &KeyRange,
        (cursor, upto): (EventCursor, i64),
        mut most: usize,
        found: &mut EarliestChanges,
    ) -> Result<bool, Damaged> {
        let range = range.intersect(self.range());
        let wanted = |place: EventCursor| place > cursor && place.0 <= upto;
        // Key and position of the previous row: the next newer version, if it has the same key.
        let (mut newer_key, mut newer) = (Vec::new(), None);
        let walked = self.walk_all(&range, &mut |row| {
            let Some(left) = most.checked_sub(1 + row.record.len() / 4_096) else { return Ok(ControlFlow::Break(())) };
            most = left;
            if newer_key != row.key {
                newer_key.clear();
                newer_key.extend_from_slice(row.key);
                newer = None;
            }
            let deleted = row.superseded.0 > 0 && newer != Some(row.superseded);
            if deleted && wanted(row.superseded) {
                found.add(owned_at(row.superseded, ChangeKind::Deleted, row.key));
            }
            if wanted(row.written_at) {
                let head = braid_store_core::record::Record::split(row.record)?.0;
                let kind = if head.version == 1 { ChangeKind::Created } else { ChangeKind::Updated };
                found.add(owned_at(row.written_at, kind, row.key));
            }
            newer = Some(row.written_at);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(walked.is_continue())
    }
}

impl ChangeReadAhead {
    /// Whether the next page has to be looked for.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Prepares it for a later follow, which starts a new turn. Keeps the first changes, up to `bytes_max`, and returns their memory.
    pub fn shrink_to(&mut self, bytes_max: usize) -> usize {
        let (mut kept, mut bytes) = (0, 0);
        for size in self.changes.iter().map(|change| size_of::<OwnedChange>() + change.key.len()) {
            if bytes + size > bytes_max {
                break;
            }
            (kept, bytes) = (kept + 1, bytes + size);
        }
        if kept < self.changes.len() {
            self.changes.truncate(kept);
            self.upto = self.changes.back().map_or_else(EventCursor::default, |last| last.position);
        }
        if self.changes.capacity() > kept + kept / 4 {
            self.changes.shrink_to_fit();
        }
        self.pages = 0;
        bytes
    }

    /// The changes of the next page, and where the page after it continues. `upto` can be lower than when they were found: the floor of a
    /// new lock may be below what is applied.
    fn page(&self, upto: i64, most: usize) -> (Vec<OwnedChange>, EventCursor) {
        let next = self.changes.iter().take(most).take_while(|change| change.position.0 <= upto);
        let page: Vec<OwnedChange> = next.cloned().collect();
        let last = page.last().filter(|_| page.len() < self.changes.len()).map(|last| last.position);
        (page, last.unwrap_or(self.upto))
    }

    /// Everything up to `cursor` has been read.
    fn advance_to(&mut self, cursor: EventCursor) {
        while self.changes.front().is_some_and(|change| change.position <= cursor) {
            self.changes.pop_front();
        }
        self.pages += 1;
        if self.is_empty() || self.pages >= PAGES_AHEAD {
            *self = Self { is_large: self.is_large, ..Self::default() };
        }
    }
}

/// The changes with the lowest positions among those added, at most as many as [`PAGES_AHEAD`] pages have.
#[derive(Default)]
struct EarliestChanges {
    heap: BinaryHeap<OwnedChange>,
    /// Bytes of their keys.
    bytes: usize,
    /// The lowest position that was dropped.
    end: Option<EventCursor>,
}

impl EarliestChanges {
    fn add(&mut self, change: OwnedChange) {
        if self.end.is_some_and(|end| end <= change.position) {
            return;
        }
        self.bytes += change.key.len();
        self.heap.push(change);
        while self.has_too_many()
            && let Some(last) = self.heap.pop()
        {
            self.bytes -= last.key.len();
            self.end = Some(last.position);
        }
    }

    fn has_too_many(&self) -> bool {
        let changes = self.heap.len();
        changes > PAGES_AHEAD * page_changes() || changes > 1 && self.bytes > PAGES_AHEAD * PAGE_BYTES
    }

    fn finish(self, upto: i64) -> ChangeReadAhead {
        let changes = self.heap.into_sorted_vec();
        let last = changes.last().filter(|_| self.end.is_some()).map(|last| last.position);
        ChangeReadAhead {
            upto: last.unwrap_or((upto, u32::MAX)),
            changes: changes.into(),
            ..ChangeReadAhead::default()
        }
    }
}

/// The newest revision that the cursor covers completely.
pub fn covered_revision(cursor: EventCursor) -> i64 {
    if cursor.1 == u32::MAX { cursor.0 } else { cursor.0 - 1 }
}

fn owned(change: AppliedChange<'_>) -> OwnedChange {
    owned_at((change.revision, change.sub), change.kind, change.key)
}

fn owned_at(place: EventCursor, kind: ChangeKind, key: &[u8]) -> OwnedChange {
    OwnedChange { position: place, key: Bytes::copy_from_slice(key), kind: kind as u8 }
}

/// The record written by the put at (`revision`, `sub`).
fn version(reader: EngineReader<'_>, key: &[u8], revision: i64, sub: u32) -> Result<Option<Record>, Damaged> {
    if let Some(value) = reader.live(key)? {
        let live = decode_live(key, &value)?;
        if live.head.mod_revision == revision {
            return Record::decode(live.record).map(Some);
        }
    }
    let mut row = Vec::new();
    key::history_key(&mut row, key, revision, sub);
    let found = reader.db.get_pinned_cf_opt(reader.family(HISTORY), &row, &reader.options());
    let Some(value) = found.map_err(|error| unreadable(HISTORY, &error))? else { return Ok(None) };
    let mut record = &value[..];
    superseded_by(&mut record)
        .ok_or_else(|| Damaged(format!("the version of {key:02x?} at @{revision} has no end revision")))?;
    Record::decode(record).map(Some)
}

/// The record that `key` had just before `revision`. `None` if the key was absent, or if the record may be gone.
fn before(
    reader: EngineReader<'_>,
    key: &[u8],
    revision: i64,
    floor: &dyn Fn() -> i64,
) -> Result<Option<Record>, Damaged> {
    if revision <= floor() {
        return Ok(None);
    }
    let found = reader.version_at(key, revision - 1)?;
    // The value may have been dropped while it was read (rule C2).
    Ok(found.filter(|_| revision > floor()))
}

/// A record as clients see it.
pub fn client_key_value(key: Bytes, record: Record) -> KeyValue {
    let Record { create_revision, mod_revision, version, lease, value } = record;
    KeyValue { key, create_revision, mod_revision, version, value, lease }
}
