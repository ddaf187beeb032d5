//! The compaction boundary of a store: the revision below which history may be gone.
//!
//! ```text
//!  raise_value(C) ─► value = C   raise_floor(C) ─► row in `events`, synced ──► floor = C ──► filters of compactions
//!                    ▲                                                          ▲
//!  reader:  read rows at R ... then, R < value? refused                         │
//!  watch:   read events after F ... then ───────────────────────────────────────┘  F + 1 < floor? some may be gone
//! ```
//!
//! - Clients may read down to the value. The disk keeps history down to the floor, which follows some time later. So a watch that was held
//!   up because its region lost its leader still gets the events that it has not received. So does a backup that began earlier, however
//!   long it takes.
//! - RocksDB drops what is below the floor while it compacts files (`compaction_filter`).
//! - The floor is durable before any filter uses it (rule C1), and never decreases. After a start, the value equals the floor until the
//!   store hears of the boundary again. So what a watch needs stays, even if the region's next leader has just been started. Raising the
//!   floor early, as a raft snapshot from another store does, harms only such watches.
//! - Filters ignore RocksDB's snapshots. Readers compare with the boundary after their last read, not before (rule C2).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use braid_rows::{DB, WriteOptions};
use braid_store_core::view::Damaged;
use braid_world::sabotage;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::compaction_filter::HistoryFilterFactory;
use super::file_cuts::RegionBorders;
use super::key::{EVENTS, StoredKey};
use super::unreadable;

#[derive(Default)]
pub struct CompactionBoundary {
    /// Inclusive: reads at it succeed. Only increases, except at a start; 0 until something has been compacted.
    value: AtomicI64,
    /// At or below the value. Filters drop what is below it. Durable before it is set here.
    floor: Arc<AtomicI64>,
    /// See [`Self::dropped`].
    dropped: AtomicI64,
    /// See [`Self::note_late_history`].
    has_late_history: AtomicBool,
    /// Set once, when the database is open.
    db: OnceLock<Arc<DB>>,
    /// Held while the row is written.
    writing: Mutex<()>,
    /// Rows of live records that the store's regions have written since the start: see `size`. This has nothing to do with the boundary,
    /// but all regions of a store share this struct.
    written: AtomicU64,
    /// The series of stored counts that are valid. Here for the same reason.
    pub series: OnceLock<u64>,
    /// Set if this start has accepted a loss: the last index that the log of each region had then. Here for the same reason.
    pub salvaged_upto: OnceLock<BTreeMap<u64, u64>>,
    /// Where compactions cut their files. Here for the same reason.
    pub borders: Arc<RegionBorders>,
    /// See [`Self::hold_compactions`].
    compactions_wait: AtomicBool,
    /// Revisions of backups in progress, and until when each is held.
    held: Mutex<Vec<(i64, Instant)>>,
}

impl CompactionBoundary {
    /// Reads the boundary from `db`. Before that it is 0, and nothing is dropped.
    pub fn open(&self, db: &Arc<DB>) -> Result<(), Damaged> {
        let family = super::scan::EngineReader::now(db).family(EVENTS);
        let found = db.get_cf(family, StoredKey::Boundary.encode()).map_err(|error| unreadable(EVENTS, &error))?;
        if let Some(row) = found {
            let (floor, dropped) =
                decode(&row).ok_or_else(|| Damaged(format!("the compaction boundary is damaged: {row:02x?}")))?;
            self.value.fetch_max(floor, Ordering::SeqCst);
            self.floor.fetch_max(floor, Ordering::SeqCst);
            self.dropped.fetch_max(dropped, Ordering::SeqCst);
            // The previous process may have written some.
            self.note_late_history();
        }
        _ = self.db.set(Arc::clone(db));
        Ok(())
    }

    /// Counts `rows` of live records that a region writes. Returns the position of the last of them among all that the store's regions have
    /// written.
    pub(super) fn count_written(&self, rows: u64) -> u64 {
        self.written.fetch_add(rows, Ordering::Relaxed) + rows
    }

    /// Rows of live records that the store's regions have written since the start.
    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Called before the database is opened on a disk that may lack the space for compactions. None starts by itself until the space has
    /// been checked.
    pub fn hold_compactions(&self) {
        self.compactions_wait.store(true, Ordering::Relaxed);
    }

    /// Whether compactions were held when the database was opened.
    pub fn compactions_wait(&self) -> bool {
        self.compactions_wait.load(Ordering::Relaxed)
    }

    /// The boundary in use. Readers compare with it after their last read.
    pub fn get(&self) -> i64 {
        self.value.load(Ordering::SeqCst)
    }

    /// Below this, events and the records that they need may be gone from the disk. Watches that are under way compare with it after their
    /// last read.
    pub fn floor(&self) -> i64 {
        self.floor.load(Ordering::SeqCst)
    }

    /// Raises the value and the floor, because history below `to` may already be gone. Returns whether the value rose.
    ///
    /// # Errors
    /// See [`Self::raise_floor`].
    pub fn raise(&self, to: i64) -> Result<bool, Damaged> {
        let rose = self.raise_value(to);
        self.raise_floor(to)?;
        Ok(rose)
    }

    /// Raises the floor to `to`, but not above the value, because nobody needs older events any more. Waits for the disk.
    ///
    /// # Errors
    /// The floor cannot be written. It then stays as it was.
    ///
    /// # Panics
    /// If the database is not open yet.
    pub fn raise_floor(&self, to: i64) -> Result<(), Damaged> {
        let _one_writes = self.writing.lock();
        let to = to.min(self.get());
        if to > self.floor() {
            let sync = true;
            sabotage!(C1, let sync = false);
            self.write(to, self.dropped(), sync)?;
            // CRASH: durable but not in use. Safe: it is in use after the next start.
            self.floor.store(to, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Keeps what a backup at `revision` needs. The backup calls this again before `until`.
    pub fn hold(&self, revision: i64, until: Instant) {
        let mut held = self.held.lock();
        held.retain(|(other, _)| *other != revision);
        held.push((revision, until));
    }

    /// The highest floor up to `to` at which no backup loses anything that it needs.
    pub fn up_to_held(&self, to: i64, now: Instant) -> i64 {
        let mut held = self.held.lock();
        // A backup below the floor has lost what it needs already.
        held.retain(|(revision, until)| *until > now && *revision >= self.floor() - 1);
        held.iter().map(|(revision, _)| *revision).fold(to, i64::min)
    }

    /// Raises the value to `to`; a lower `to` changes nothing. Returns whether the value rose.
    pub fn raise_value(&self, to: i64) -> bool {
        self.value.fetch_max(to, Ordering::SeqCst) < to
    }

    /// The boundary of the last complete pass over all history. What was below it at that time is gone.
    pub fn dropped(&self) -> i64 {
        self.dropped.load(Ordering::SeqCst)
    }

    /// Records a complete pass over all history for the boundary `below`. Does not wait for the disk: if this is lost, the pass is
    /// repeated.
    pub fn note_dropped(&self, below: i64) -> Result<(), Damaged> {
        let _one_writes = self.writing.lock();
        self.write(self.floor(), below, false)?;
        self.dropped.fetch_max(below, Ordering::SeqCst);
        Ok(())
    }

    /// Records that history below the floor may have been written after the last pass began: a lagging replica has applied old entries, or
    /// a raft snapshot has brought it. Call it after the write.
    pub fn note_late_history(&self) {
        if self.floor() > 0 {
            self.has_late_history.store(true, Ordering::SeqCst);
        }
    }

    /// Whether [`Self::note_late_history`] was called since [`Self::take_late_history`].
    pub fn has_late_history(&self) -> bool {
        self.has_late_history.load(Ordering::SeqCst)
    }

    /// Like [`Self::has_late_history`], for a pass that is about to flush and so covers that history.
    pub fn take_late_history(&self) -> bool {
        self.has_late_history.swap(false, Ordering::SeqCst)
    }

    fn write(&self, floor: i64, dropped: i64, sync: bool) -> Result<(), Damaged> {
        let db = self.db.get().expect("the database is opened before the boundary is written");
        let row = [floor.to_be_bytes(), dropped.to_be_bytes()].concat();
        let family = super::scan::EngineReader::now(db).family(EVENTS);
        db.put_cf_opt(family, StoredKey::Boundary.encode(), row, &WriteOptions { sync })
            .map_err(|error| Damaged(format!("the compaction boundary cannot be written: {error}")))
    }

    /// The filters that drop history below the floor, for the options of a column family.
    pub(super) fn filter(&self, family: &'static str) -> HistoryFilterFactory {
        HistoryFilterFactory { floor: Arc::clone(&self.floor), family }
    }
}

fn decode(row: &[u8]) -> Option<(i64, i64)> {
    let (floor, dropped) = row.split_first_chunk::<8>()?;
    Some((i64::from_be_bytes(*floor), i64::from_be_bytes(dropped.try_into().ok()?)))
}
