//! The past events of a region as a watch shows them: in order of revision and position, with values, in pages.
//!
//! Where the changes come from ([`sources`] chooses):
//!
//! | Source | Complete above | Cost grows with |
//! |---|---|---|
//! | the newest changes in memory (`recent_changes`) | its own mark | changes since, a few thousand at most |
//! | the events on disk | the events mark: when the region last got data without its events | changes since, in the region |
//! | live records and history of the range | the boundary's floor | keys of the range, and their changes since |
//!
//! The events mark rises when the region gets data without its events: by a split, a merge or a restore. A watch that was under way before,
//! and continues from a point that is no longer in memory, then needs the last source. After a split, for example, the earlier events are
//! on disk under the parent's id, and the parent may have moved to other stores by now. It is the only source in which a page costs as much
//! as the whole past, so one walk serves several pages ([`ChangeReadAhead`]).

mod sources;

use std::collections::{BinaryHeap, VecDeque};

use braid_proto::etcd::mvccpb::event::EventType;
use braid_proto::etcd::mvccpb::{Event, KeyValue};
use braid_proto::key::{KeyRange, strip_user};
use braid_proto::pb::HistoryLimit;
use braid_store_core::record::Record;
use braid_store_core::view::Damaged;
use braid_world::world;
use bytes::Bytes;

use self::sources::{WalkCredit, WantedChanges};
use super::changes::{AppliedChange, ChangeKind};
use super::key::{self, HISTORY};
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
    credit: WalkCredit,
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
    /// The internal key, and then the stored record of a put if that was kept.
    bytes: Bytes,
    key_len: u32,
    kind: u8,
}

impl OwnedChange {
    fn new(position: EventCursor, kind: ChangeKind, key: &[u8], record: &[u8]) -> Self {
        Self { position, bytes: [key, record].concat().into(), key_len: key.len() as u32, kind: kind as u8 }
    }

    fn of(change: AppliedChange<'_>) -> Self {
        Self::new((change.revision, change.sub), change.kind, change.key, &[])
    }

    fn key(&self) -> Bytes {
        self.bytes.slice(..self.key_len as usize)
    }

    fn record(&self) -> Option<&[u8]> {
        Some(&self.bytes[self.key_len as usize..]).filter(|record| !record.is_empty())
    }

    fn drop_record(&mut self) {
        if self.record().is_some() {
            self.bytes = Bytes::copy_from_slice(&self.bytes[..self.key_len as usize]);
        }
    }

    fn memory(&self) -> usize {
        size_of::<Self>() + self.bytes.len()
    }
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
        let (changes, mut next) =
            self.next_changes(WantedChanges { range, cursor, upto }, quota.changes_max(cursor), ahead)?;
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
                return Err(Damaged(format!("the record of {:?} at @{} is missing", change.key(), change.position.0)));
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
        let key = change.key();
        let Some(user) = strip_user(&key) else { return Ok(Some(None)) };
        let (revision, sub) = change.position;
        let reader = self.reader();
        let mut event = Event::default();
        if change.kind == ChangeKind::Deleted as u8 {
            event.r#type = EventType::Delete.into();
            event.kv = Some(KeyValue { key: user.clone(), mod_revision: revision, ..KeyValue::default() });
        } else {
            let record = match change.record() {
                Some(kept) => Some(Record::decode(kept)?),
                None => version(reader, &key, revision, sub)?,
            };
            let Some(record) = record else { return Ok(None) };
            event.kv = Some(client_key_value(user.clone(), record));
        }
        if prev_kv && change.kind != ChangeKind::Created as u8 {
            let found = before(reader, &key, revision, &|| self.floor())?;
            event.prev_kv = found.map(|record| client_key_value(user, record));
        }
        Ok(Some(Some(event)))
    }
}

impl ChangeReadAhead {
    /// Whether the next page has to be looked for.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Prepares it for a later follow, which starts a new turn. Keeps the first changes, up to `bytes_max`, and returns their memory.
    pub fn shrink_to(&mut self, bytes_max: usize) -> usize {
        if self.changes.iter().map(OwnedChange::memory).sum::<usize>() > bytes_max {
            // A record can be looked up again, but a change needs another walk.
            self.changes.iter_mut().for_each(OwnedChange::drop_record);
        }
        let (mut kept, mut bytes) = (0, 0);
        for size in self.changes.iter().map(OwnedChange::memory) {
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
            *self = Self { credit: self.credit, ..Self::default() };
        }
    }
}

/// The changes with the lowest positions among those added, at most as many as [`PAGES_AHEAD`] pages have.
#[derive(Default)]
struct EarliestChanges {
    heap: BinaryHeap<OwnedChange>,
    /// Bytes of their keys and records.
    bytes: usize,
    /// The lowest position that was dropped.
    end: Option<EventCursor>,
}

impl EarliestChanges {
    fn add(&mut self, change: OwnedChange) {
        if self.end.is_some_and(|end| end <= change.position) {
            return;
        }
        self.bytes += change.bytes.len();
        self.heap.push(change);
        while self.has_too_many()
            && let Some(last) = self.heap.pop()
        {
            self.bytes -= last.bytes.len();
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
