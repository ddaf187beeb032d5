//! What one region replica keeps in memory about its data in the shared database, and how readers get a consistent view of both.
//!
//! ```text
//!   apply ──► ceiling ──► [ write lock:  RocksDB batch,  published ]        one thread, in log order
//!                                             │              │
//!   snapshot ──────────► [ read lock:   RocksDB snapshot, published ]       any thread
//!   get_at ────────────►   get, then ceiling                                any thread, no lock
//! ```

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use braid_proto::id::{RegionId, Revision};
use braid_proto::key::KeyRange;
use braid_proto::pb::Region;
use braid_rows::DB;
use braid_store_core::buckets::Buckets;
use braid_store_core::view::Damaged;
use parking_lot::{Mutex, RwLock};

use super::changes::ChangeKind;
use super::compaction_boundary::CompactionBoundary;
use super::count_cache::CountCache;
use super::key::{self, EVENTS, HISTORY, LATEST, StoredKey};
use super::locks::AppliedLocks;
use super::recent_changes::RecentChanges;
use super::scan::EngineReader;
use super::size::WriteTracker;
use super::snapshot::EngineSnapshot;
use super::stored_counts::StoredCountsState;
use super::unreadable;

/// What is true of the data at one moment, besides the data itself. Snapshots share it, so a change copies it if a snapshot still holds it.
/// Its large parts are shared in turn.
#[derive(Clone)]
pub struct PublishedState {
    pub range: KeyRange,
    /// Newest revision applied. Inclusive; at least the first of all. At start it comes from the marks on disk.
    pub applied: i64,
    /// Live records that are newer than this were left by an interrupted load. `i64::MAX` once something has been applied since the start,
    /// because the load is repeated first.
    pub sound_upto: i64,
    /// Exclusive: no event above it is missing on disk.
    pub events_mark: i64,
    /// The newest changes. Right after a split, the child's go further back than its events on disk.
    pub recent: RecentChanges,
    /// How many changes were applied since the start.
    pub changes: u64,
    /// How many keys are live, by range; `None` until they are loaded or built.
    pub counts: Option<Buckets>,
    /// Whether a request has needed them. Only then does apply keep their buckets small.
    pub counts_are_used: bool,
    /// Whether they have ever contradicted the data. The stored ones may be wrong too, then.
    pub counts_were_wrong: bool,
    /// Counts at revisions below [`Self::cached_below`].
    pub count_cache: Arc<CountCache>,
}

impl PublishedState {
    /// Counts below this revision need the disk, and are cached. It never decreases while the same cache is in use.
    pub(super) fn cached_below(&self) -> i64 {
        self.recent.complete_above().max(self.events_mark)
    }
}

/// Keys that were created or deleted, in order.
pub type Deltas = Vec<(ChangeKind, Box<[u8]>)>;

/// State behind the lock that every write takes.
pub struct RegionDataInner {
    pub published: Arc<PublishedState>,
    /// The keys created and deleted since the walk that builds the counts began; `None` while there is no such walk.
    pub deltas: Option<Deltas>,
    /// The keys that a split has just taken away, and their counts, for the child, which is opened next.
    pub split_off_counts: Option<(KeyRange, Buckets)>,
    /// Locks and records of transactions over several regions.
    pub locks: AppliedLocks,
}

/// The data of one region replica. Any thread can read it; only one thread at a time may call [`Self::apply_keeping`] and [`Self::on_region`].
pub struct RegionData {
    pub(super) db: Arc<DB>,
    pub(super) region: RegionId,
    pub(super) boundary: Arc<CompactionBoundary>,
    pub(super) inner: RwLock<RegionDataInner>,
    /// Newest revision that may be visible in the database. Raised before the write, so a reader that checks it after reading knows what it
    /// cannot have missed. `published.applied <= ceiling`.
    pub(super) ceiling: AtomicI64,
    /// Whether the region has a mark on disk. Until then, it has no data either.
    pub(super) marked: AtomicBool,
    /// No entry after this index has changed a lease record. Raised before the write; 0 until an entry is applied.
    pub(super) leases_index: AtomicU64,
    /// Held while the counts are built.
    pub(super) counting: Mutex<()>,
    /// Locked after `counting`, and before `inner`.
    pub(super) stored: Mutex<StoredCountsState>,
    /// The region's frontier at the last two calls of [`Self::forget_old_changes`], the earlier one first.
    earlier_frontiers: Mutex<[i64; 2]>,
    /// What was written here; some of it may still be in memtables.
    pub(super) written: Mutex<WriteTracker>,
    /// Whether this is the child of a split that has just happened.
    pub(super) is_split_child: bool,
    /// Why the data cannot be used at all. Every read returns it.
    damage: Option<Damaged>,
}

impl RegionData {
    /// Opens the data of `region` in `db`, whose compaction boundary is `boundary`. Cheap: it does not walk the data. If something that it
    /// needs cannot be read, every later use fails with the reason.
    pub fn open(db: Arc<DB>, region: &Region, boundary: Arc<CompactionBoundary>) -> Self {
        Self::open_child(db, region, boundary, &mut || None)
    }

    /// The same for a region that may be the child of a split that has just happened. Then, and only then, `parent` is asked for
    /// the newest revision that the parent has applied.
    pub fn open_child(
        db: Arc<DB>,
        region: &Region,
        boundary: Arc<CompactionBoundary>,
        parent: &mut dyn FnMut() -> Option<i64>,
    ) -> Self {
        let found = load_event_marks(&db, region, &boundary, parent)
            .and_then(|events| Ok((events, AppliedLocks::read(&db, region)?)));
        let (events, locks, damage) = match found {
            Ok((events, locks)) => (events, locks, None),
            Err(damage) => (
                EventMarks { newest: 0, mark: 0, is_split_child: false, marked: false },
                AppliedLocks::default(),
                Some(damage),
            ),
        };
        let applied = events.newest.max(Revision::INITIAL.0);
        let published = PublishedState {
            range: region.range(),
            applied,
            sound_upto: applied,
            events_mark: events.mark,
            recent: RecentChanges::new(applied.max(events.mark)),
            changes: 0,
            counts: None,
            counts_are_used: false,
            counts_were_wrong: false,
            count_cache: Arc::default(),
        };
        Self {
            db,
            region: region.region_id(),
            boundary,
            inner: RwLock::new(RegionDataInner {
                published: Arc::new(published),
                deltas: None,
                split_off_counts: None,
                locks,
            }),
            ceiling: AtomicI64::new(applied.max(events.mark)),
            marked: AtomicBool::new(events.marked),
            leases_index: AtomicU64::new(0),
            counting: Mutex::new(()),
            stored: Mutex::default(),
            earlier_frontiers: Mutex::default(),
            written: Mutex::default(),
            is_split_child: events.is_split_child,
            damage,
        }
    }

    pub fn region(&self) -> RegionId {
        self.region
    }

    pub fn database(&self) -> Arc<DB> {
        Arc::clone(&self.db)
    }

    /// Whether reads of the database wait for its disk.
    pub fn disk_waits(&self) -> &braid_rows::DiskWaits {
        self.db.waits()
    }

    pub fn dir(&self) -> &Path {
        self.db.path()
    }

    /// Newest revision applied here. Inclusive; 1 if nothing ever was.
    pub fn max_applied(&self) -> i64 {
        self.inner.read().published.applied
    }

    /// No revision above this is here or being written. Unlike [`Self::max_applied`], this does not wait for a write.
    pub fn ceiling(&self) -> i64 {
        self.ceiling.load(Ordering::SeqCst)
    }

    /// A snapshot of this moment, for reads that must agree with each other.
    ///
    /// # Errors
    /// The data could not be opened.
    pub(super) fn snapshot(&self) -> Result<EngineSnapshot, Damaged> {
        self.check_undamaged()?;
        let inner = self.inner.read();
        Ok(self.snapshot_of(&inner.published))
    }

    /// The snapshot at which `published` is true. The caller holds the lock.
    pub(super) fn snapshot_of(&self, published: &Arc<PublishedState>) -> EngineSnapshot {
        EngineSnapshot::new(&self.db, published, self.region, &self.boundary)
    }

    /// The store's compaction boundary: older history may be gone. A read at an older revision compares with it after its last read,
    /// because rows that it needs may be dropped while it reads (rules C1, C2).
    pub fn boundary(&self) -> i64 {
        self.boundary.get()
    }

    /// Events below this may be gone. Watches that are under way compare with it, as reads do with [`Self::boundary`].
    pub fn floor(&self) -> i64 {
        self.boundary.floor()
    }

    /// Whether the published state covers `range`. The keys that a merge adds count as covered once everything else that is published of
    /// them is here, too.
    pub fn covers(&self, range: &KeyRange) -> bool {
        self.inner.read().published.range.contains_range(range)
    }

    /// Releases memory that only a busy region needs. The newest changes are then read from disk.
    pub fn trim(&self) {
        Arc::make_mut(&mut self.inner.write().published).recent.clear();
    }

    /// Drops from memory the changes that were final two calls ago. Returns whether none are left.
    pub fn forget_old_changes(&self) -> bool {
        let (frontier, first) = {
            let inner = self.inner.read();
            (inner.least(), inner.published.recent.first_chunk_ends())
        };
        let mut earlier = self.earlier_frontiers.lock();
        // Storing the counts needs all changes above the frontier.
        let old = earlier[0].min(frontier);
        *earlier = [earlier[1], frontier];
        if first.is_none_or(|first| first > old) {
            return first.is_none();
        }
        let mut inner = self.inner.write();
        let recent = &mut Arc::make_mut(&mut inner.published).recent;
        recent.forget_upto(old);
        recent.first_chunk_ends().is_none()
    }

    pub(super) fn check_undamaged(&self) -> Result<(), Damaged> {
        self.damage.clone().map_or(Ok(()), Err)
    }
}

/// What a region's marks say when it is opened.
pub(super) struct EventMarks {
    /// Newest revision applied, or an upper bound of it.
    pub newest: i64,
    pub mark: i64,
    /// There was data, but no mark yet.
    is_split_child: bool,
    /// There is a mark now.
    marked: bool,
}

pub(super) fn load_event_marks(
    db: &DB,
    region: &Region,
    boundary: &CompactionBoundary,
    parent: &mut dyn FnMut() -> Option<i64>,
) -> Result<EventMarks, Damaged> {
    let id = region.region_id();
    match (mark_of(db, StoredKey::EventsMark { region: id })?, mark_of(db, StoredKey::AppliedMark { region: id })?) {
        (Some(mark), newest) => {
            Ok(EventMarks { newest: newest.unwrap_or(mark).max(mark), mark, is_split_child: false, marked: true })
        }
        (None, Some(newest)) => Ok(EventMarks { newest, mark: 0, is_split_child: false, marked: true }),
        // Nothing has happened in its range, or only below the floor. This replica may lag, so it must not claim the revisions between the
        // floor and the boundary: backups and watches that are under way still ask for them.
        (None, None) if !has_rows(db, &region.range())? => {
            let below = (boundary.floor() - 1).max(0);
            Ok(EventMarks { newest: below, mark: below, is_split_child: false, marked: false })
        }
        // Data without a mark: the child of a split, opened for the first time. The parent has applied everything in this range so far, and
        // recorded it under its own id.
        (None, None) => {
            let mark = parent().map_or_else(|| newest_of_store(db), Ok)?;
            let events = EngineReader::now(db).family(EVENTS);
            let row = StoredKey::EventsMark { region: id }.encode();
            db.put_cf(events, row, mark.to_be_bytes())
                .map_err(|error| Damaged(format!("{EVENTS} cannot be written: {error}")))?;
            Ok(EventMarks { newest: mark, mark, is_split_child: true, marked: true })
        }
    }
}

fn mark_of(db: &DB, mark: StoredKey) -> Result<Option<i64>, Damaged> {
    let found = db.get_pinned_cf(EngineReader::now(db).family(EVENTS), mark.encode());
    let Some(value) = found.map_err(|error| unreadable(EVENTS, &error))? else { return Ok(None) };
    let revision = value[..].try_into().map(i64::from_be_bytes);
    revision.map(Some).map_err(|_| Damaged(format!("{mark:?} is damaged: {:02x?}", &value[..])))
}

/// An upper bound of the revisions that this store has applied: the newest of all regions' marks. Takes three lookups per region, so it is
/// only used for children of splits whose parent is not at hand.
fn newest_of_store(db: &DB) -> Result<i64, Damaged> {
    let mut newest = Revision::INITIAL.0;
    let mut before = None;
    while let Some(region) = last_region_before(db, before)? {
        for mark in [StoredKey::EventsMark { region }, StoredKey::AppliedMark { region }] {
            newest = newest.max(mark_of(db, mark)?.unwrap_or(0));
        }
        before = Some(region);
    }
    Ok(newest)
}

/// The last region below `before` that has anything in `events`.
fn last_region_before(db: &DB, before: Option<RegionId>) -> Result<Option<RegionId>, Damaged> {
    let mut options = braid_rows::ReadOptions::default();
    if let Some(region) = before {
        options.set_iterate_upper_bound(StoredKey::EventsMark { region }.encode());
    }
    let mut rows = EngineReader::now(db).rows(EVENTS, options);
    rows.seek_to_last();
    let Some(row) = rows.key()? else { return Ok(None) };
    match StoredKey::decode(EVENTS, row)? {
        StoredKey::Event { region, .. }
        | StoredKey::Counts { region, .. }
        | StoredKey::EventsMark { region }
        | StoredKey::AppliedMark { region } => Ok(Some(region)),
        // The boundary and the series, which sort before every region.
        _ => Ok(None),
    }
}

/// Whether `range` has any rows, live or superseded.
pub(super) fn has_rows(db: &DB, range: &KeyRange) -> Result<bool, Damaged> {
    let (history_start, history_end) = key::history_range(range);
    let latest = (LATEST, range.start.to_vec(), range.end.to_vec());
    for (family, start, end) in [latest, (HISTORY, history_start, history_end)] {
        let mut options = braid_rows::ReadOptions::default();
        if !end.is_empty() {
            options.set_iterate_upper_bound(end);
        }
        let mut rows = EngineReader::now(db).rows(family, options);
        rows.seek(start);
        if rows.key()?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
