//! Applies decided transactions. Except for files of restored rows (`ingest`), nothing else writes a region's records.
//!
//! A created key is written without reading. A change that supersedes a record moves that record to history. The record comes from this
//! batch, from the change itself if the leader sent the row with it, or else from `latest`. It must be the one that the
//! evaluation saw: the change names the revision that it supersedes. So a replica whose own row differs is noticed here. If the leader sent
//! the row, only a check of the replicas finds the difference (`braid admin region check`).
//!
//! While reads wait for the disk, the rows in `latest` are read ahead, many at once: for all regions that are about to apply entries
//! ([`read_ahead`]), and again within a batch that needs more than that has brought.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use braid_proto::id::RegionId;
use braid_proto::pb::{self, LeaseRow, LockRow, TxnEffect};
use braid_rows::{CfHandle, DB, WARM_KEYS_MAX, WriteBatch};
use braid_store_core::record::{Record, put_varint};
use braid_store_core::view::Damaged;
use foldhash::{HashMap, HashMapExt as _};

use super::changes::{AppliedChange, ChangeKind};
use super::iterator::StoredRows;
use super::key::{self, ATTACHED, EVENTS, HISTORY, LATEST};
use super::region::{RegionData, RegionDataInner};
use super::scan::{EngineReader, decode_live, decode_record};
use super::{lease_records, locks};

/// How many threads read rows from the disk at once: for the requests of a process, and for each apply thread. So a follower reads as
/// fast as a leader.
pub const READERS_MAX: usize = 64;

/// Brings the first rows that `txns` will need into memory.
pub fn read_ahead(db: &DB, txns: &[TxnEffect]) {
    let changes = txns.iter().filter(|txn| !deletes_a_run(txn)).flat_map(|txn| &txn.changes);
    warm(db, changes.enumerate());
}

/// Reads the rows for the first of these numbered changes. Returns the number of the last one that needs no more reading.
fn warm<'c>(db: &DB, changes: impl Iterator<Item = (usize, &'c pb::Change)>) -> Option<usize> {
    let lacking = changes.filter(|(_, change)| change.supersedes != 0 && change.superseded.is_empty());
    let (numbers, keys): (Vec<usize>, Vec<&[u8]>) =
        lacking.take(WARM_KEYS_MAX).map(|(number, change)| (number, &change.key[..])).unzip();
    let done = db.warm_cf(EngineReader::now(db).family(LATEST), &keys, READERS_MAX);
    numbers[..done].last().copied()
}

/// Records that a batch has superseded, by the position of the change that did, for watches that show previous values.
#[derive(Debug, Default)]
pub struct SupersededRecords(HashMap<(i64, u32), Record>);

impl SupersededRecords {
    /// The record that the change at this position has superseded, if it was wanted.
    pub fn get(&self, revision: i64, sub: u32) -> Option<&Record> {
        self.0.get(&(revision, sub))
    }
}

impl RegionData {
    /// Adds `txns` and the rows of locks and leases to `batch`, writes it, and publishes what readers need to know. One batch can have
    /// several transactions, and several changes of one key. Returns the superseded records of the keys for which `wanted` returns true.
    ///
    /// # Errors
    /// The data contradicts the changes, or cannot be read or written. The caller must not continue with the log. Nothing of the batch is
    /// written then, unless the error occurred while splitting a bucket of the counts, which is done last.
    #[must_use = "a batch that was not written must not count as applied"]
    pub fn apply_keeping(
        &self,
        txns: &[TxnEffect],
        locks: &[LockRow],
        leases: &[LeaseRow],
        batch: WriteBatch,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<SupersededRecords, Damaged> {
        self.check_undamaged()?;
        let reader = EngineReader::now(&self.db);
        let count = txns.iter().map(|txn| txn.changes.len()).sum();
        let mut rows = RowBatchBuilder {
            reader,
            latest: reader.family(LATEST),
            history: reader.family(HISTORY),
            events: reader.family(EVENTS),
            attached: reader.family(ATTACHED),
            region: self.region,
            batch,
            row: Vec::new(),
            value: Vec::new(),
            written: (count > 1).then(|| HashMap::with_capacity(count)),
            run: None,
            txns,
            done: 0,
            warmed: None,
            wanted,
            superseded: SupersededRecords::default(),
            deleted: 0,
        };
        txns.iter().try_for_each(check_subs)?;
        let changes = rows.write_all(count)?;
        let newest = txns.iter().map(|txn| txn.revision).max().unwrap_or(0);
        let raises = self.ceiling.fetch_max(newest, Ordering::SeqCst) < newest;
        // The first change may be older than what the region claimed to have while it was empty. It needs a mark all the same: data without
        // one is taken for that of a region that was just split off.
        if raises || newest > 0 && !self.marked.load(Ordering::Relaxed) {
            rows.mark_applied(self.ceiling());
            self.marked.store(true, Ordering::Relaxed);
        }
        let RowBatchBuilder { mut batch, superseded, deleted, .. } = rows;
        locks::write(self, locks, &mut batch);
        lease_records::write(&self.db, leases, &mut batch)?;
        let bytes = batch.size_in_bytes() as u64;
        let rows = changes.len() as u64;
        self.written.lock().add(bytes, rows, self.boundary.count_written(rows));
        let grown = {
            let mut inner = self.inner.write();
            self.db.write(batch).map_err(|error| Damaged(format!("a batch cannot be written: {error}")))?;
            inner.publish_locks(locks);
            inner.publish(newest, &changes)
        };
        if txns.iter().any(|txn| txn.revision <= self.floor()) {
            self.boundary.note_late_history();
        }
        if deleted > 0 {
            self.written.lock().deleted.add(deleted, newest);
        }
        self.split_buckets(&grown)?;
        Ok(superseded)
    }
}

impl RegionDataInner {
    /// Returns the keys whose buckets have grown too large.
    fn publish<'c>(&mut self, newest: i64, changes: &[AppliedChange<'c>]) -> Vec<&'c [u8]> {
        if changes.is_empty() && newest <= self.published.applied {
            return Vec::new();
        }
        let published = Arc::make_mut(&mut self.published);
        published.applied = published.applied.max(newest);
        published.sound_upto = i64::MAX;
        published.changes += changes.len() as u64;
        let cached_below = published.cached_below();
        if changes.iter().any(|change| change.revision < cached_below) {
            published.count_cache = Arc::default();
        }
        let mut grown = Vec::new();
        for change in changes {
            published.recent.push(*change);
            if Self::count(published, &mut self.deltas, *change) {
                grown.push(change.key);
            }
        }
        grown
    }
}

/// All changes with their revisions and positions. A share of a transaction over several regions names the positions.
fn changes_of(txns: &[TxnEffect]) -> impl Iterator<Item = (i64, u32, &pb::Change)> {
    txns.iter().flat_map(|txn| {
        let place = |(at, change)| (txn.revision, txn.subs.get(at as usize).copied().unwrap_or(at), change);
        (0_u32..).zip(&txn.changes).map(place)
    })
}

fn check_subs(txn: &TxnEffect) -> Result<(), Damaged> {
    let (places, changes) = (txn.subs.len(), txn.changes.len());
    if places != 0 && places != changes {
        return Err(Damaged(format!("@{} names places of {places} changes, but has {changes}", txn.revision)));
    }
    if !txn.subs.is_sorted_by(|a, b| a < b) {
        return Err(Damaged(format!("@{} names places that do not rise: {:?}", txn.revision, txn.subs)));
    }
    Ok(())
}

/// What this batch has done to a key: the put, or `None` for a delete.
type BatchWrite<'t> = Option<(i64, u32, &'t pb::Change)>;

/// A batch that is being built.
struct RowBatchBuilder<'a, 't> {
    reader: EngineReader<'a>,
    /// The keys whose superseded records are kept.
    wanted: &'a dyn Fn(&[u8]) -> bool,
    superseded: SupersededRecords,
    latest: CfHandle<'a>,
    history: CfHandle<'a>,
    events: CfHandle<'a>,
    attached: CfHandle<'a>,
    region: RegionId,
    batch: WriteBatch,
    /// Buffers, reused for every row.
    row: Vec<u8>,
    value: Vec<u8>,
    /// Keys that this batch has already changed; `None` if it makes only one change.
    written: Option<HashMap<&'t [u8], BatchWrite<'t>>>,
    /// Reads the records that a large delete supersedes.
    run: Option<StoredRows<'a>>,
    txns: &'t [TxnEffect],
    /// How many of their changes are written.
    done: usize,
    /// The last change for which the row was read ahead.
    warmed: Option<usize>,
    /// Bytes of live records that the batch deletes.
    deleted: u64,
}

impl<'t> RowBatchBuilder<'_, 't> {
    /// Writes the records and events of all `count` changes, and returns the events.
    fn write_all(&mut self, count: usize) -> Result<Vec<AppliedChange<'t>>, Damaged> {
        let mut events = Vec::with_capacity(count);
        for txn in self.txns {
            self.run = deletes_a_run(txn).then(|| rows_of_run(self.reader, txn));
            for (revision, sub, change) in changes_of(std::slice::from_ref(txn)) {
                let event = AppliedChange { revision, sub, kind: self.write(revision, sub, change)?, key: &change.key };
                self.note(event);
                events.push(event);
                self.done += 1;
            }
        }
        Ok(events)
    }

    fn note(&mut self, change: AppliedChange<'_>) {
        self.row.clear();
        key::event_key(&mut self.row, self.region, change.revision, change.sub);
        change.encode(&mut self.value);
        self.batch.put_cf(self.events, &self.row, &self.value);
    }

    fn write(&mut self, revision: i64, sub: u32, change: &'t pb::Change) -> Result<ChangeKind, Damaged> {
        let lease = match change.supersedes {
            0 => 0,
            _ => self.keep_superseded(change, revision, sub)?,
        };
        let kind = match (change.delete, change.supersedes) {
            (true, 0) => return Err(contradicts(change, "it deletes a key that is absent")),
            (true, _) => ChangeKind::Deleted,
            (false, 0) => ChangeKind::Created,
            (false, _) => ChangeKind::Updated,
        };
        if change.delete {
            self.batch.delete_cf(self.latest, &change.key);
        } else {
            debug_assert!(kind != ChangeKind::Created || !self.is_live(change)?, "{:?} is created twice", change.key);
            self.value.clear();
            put_varint(&mut self.value, u64::from(sub));
            record_of(change, revision).encode(&mut self.value);
            self.batch.put_cf(self.latest, &change.key, &self.value);
        }
        self.attach(&change.key, lease, if change.delete { 0 } else { change.lease });
        if let Some(written) = &mut self.written {
            written.insert(&change.key, (!change.delete).then_some((revision, sub, change)));
        }
        Ok(kind)
    }

    /// Updates the index of leases for `key`, whose lease was `before` and is `now`; 0: it has none.
    fn attach(&mut self, key: &[u8], before: i64, now: i64) {
        if before == now {
            return;
        }
        if before != 0 {
            self.row.clear();
            key::attached_key(&mut self.row, before, key);
            self.batch.delete_cf(self.attached, &self.row);
        }
        if now != 0 {
            self.row.clear();
            key::attached_key(&mut self.row, now, key);
            self.batch.put_cf(self.attached, &self.row, b"");
        }
    }

    /// Writes the newest revision up to which the region claims to have everything.
    fn mark_applied(&mut self, newest: i64) {
        self.row.clear();
        key::applied_mark(&mut self.row, self.region);
        self.batch.put_cf(self.events, &self.row, newest.to_be_bytes());
    }

    /// Moves the record that `change` supersedes at (`revision`, `sub`) to history. Returns its lease.
    fn keep_superseded(&mut self, change: &pb::Change, revision: i64, sub: u32) -> Result<i64, Damaged> {
        self.row.clear();
        self.value.clear();
        put_varint(&mut self.value, revision as u64);
        put_varint(&mut self.value, u64::from(sub));
        let written = self.written.as_ref().and_then(|written| written.get(&change.key[..]));
        let (found, lease) = match written {
            Some(Some((put_at, place, earlier))) => {
                key::history_key(&mut self.row, &change.key, *put_at, *place);
                record_of(earlier, *put_at).encode(&mut self.value);
                if (self.wanted)(&change.key) {
                    self.superseded.0.insert((revision, sub), record_of(earlier, *put_at));
                }
                (*put_at, earlier.lease)
            }
            Some(None) => return Err(contradicts(change, "the key was deleted just before")),
            None => {
                let single;
                let value = if !change.superseded.is_empty() {
                    // The walk steps from one key to the next, and has now missed one.
                    self.run = None;
                    debug_assert_eq!(
                        self.reader.live(&change.key)?.as_deref(),
                        Some(&change.superseded[..]),
                        "the record of {:?} is not the one that the leader superseded",
                        change.key
                    );
                    &change.superseded[..]
                } else if let Some(value) = self.run.as_mut().and_then(|run| run.step_to(&change.key)) {
                    value
                } else {
                    let db = self.reader.db;
                    if self.written.is_some() && self.warmed < Some(self.done) && db.waits().are_expected() {
                        self.warmed =
                            warm(db, self.txns.iter().flat_map(|txn| &txn.changes).enumerate().skip(self.done));
                    }
                    single = self.reader.live(&change.key)?;
                    single.as_deref().ok_or_else(|| contradicts(change, "the key is absent"))?
                };
                let live = decode_live(&change.key, value)?;
                key::history_key(&mut self.row, &change.key, live.head.mod_revision, live.sub);
                self.value.extend_from_slice(live.record);
                if change.delete {
                    self.deleted += live.record.len() as u64;
                }
                if (self.wanted)(&change.key) {
                    let record = decode_record(&change.key, live.record)?;
                    self.superseded.0.insert((revision, sub), record);
                }
                (live.head.mod_revision, live.head.lease)
            }
        };
        self.batch.put_cf(self.history, &self.row, &self.value);
        if found != change.supersedes {
            return Err(contradicts(change, &format!("the key has a record of @{found}")));
        }
        Ok(lease)
    }

    fn is_live(&self, change: &pb::Change) -> Result<bool, Damaged> {
        match self.written.as_ref().and_then(|written| written.get(&change.key[..])) {
            Some(written) => Ok(written.is_some()),
            None => self.reader.is_live(&change.key),
        }
    }
}

/// If a transaction begins with this many deletes, its keys are assumed to be neighbours.
const RUN_DELETES_MIN: usize = 32;

fn deletes_a_run(txn: &TxnEffect) -> bool {
    txn.changes.len() >= RUN_DELETES_MIN && txn.changes[..RUN_DELETES_MIN].iter().all(|change| change.delete)
}

/// The live records, from the first key of `txn` on.
fn rows_of_run<'a>(reader: EngineReader<'a>, txn: &TxnEffect) -> StoredRows<'a> {
    let mut rows = reader.rows(LATEST, reader.options());
    if let Some(first) = txn.changes.first() {
        rows.seek(&first.key);
    }
    rows
}

fn record_of(change: &pb::Change, revision: i64) -> Record {
    Record {
        create_revision: change.create_revision,
        mod_revision: revision,
        version: change.version,
        lease: change.lease,
        value: change.value.clone(),
    }
}

fn contradicts(change: &pb::Change, what: &str) -> Damaged {
    Damaged(format!("a change of {:?} supersedes @{}, but {what}", change.key, change.supersedes))
}
