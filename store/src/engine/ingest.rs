//! Keys that arrive with their whole history, as files of rows: a restore of keys that the region never had.
//!
//! ```text
//!  leader     changes, key after key ──► newest record, if it is live: latest  ─┐
//!                                        those before it: history              ─┴─► files in one raft entry
//!  replica    entry ──► marks as they are, synced ──► files taken in ──► new marks, rows of leases ──► published ──► the entry's own
//!                                                                                                                    batch
//! ```
//!
//! - Nothing goes through memtables, and no compaction has to sort it, because no row is where there was one before.
//!   Files that are small are merged afterwards (`disk::reclaim`).
//! - The entry brings the key counts, so no replica scans the rows.
//! - No events are written. The events mark says so, and watches find the events through keys and versions ([`super::events`]).
//! - After a crash on the way, the apply state says that the entry is not applied. It is applied again, and writes the same rows to the
//!   same places. Everything before it is on disk by then, because the marks are synced, and earlier writes with them. Until all rows are
//!   there, the marks name no revision of the entry, because a replica that no quorum reaches answers reads up to its marks.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use braid_common::backup_blocks::{CHANGE_BYTES, RevisionedChange, key_of};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::KeyRange;
use braid_proto::pb::{LoadedBucket, LoadedFile, LoadedRows, RestoredTxn};
use braid_rows::{DB, WriteBatch, WriteOptions};
use braid_store_core::buckets::{Buckets, BucketsBuilder};
use braid_store_core::record::{Record, put_varint};
use braid_store_core::view::Damaged;
use bytes::Bytes;

use super::key::{self, ATTACHED, EVENTS, HISTORY, LATEST, StoredKey};
use super::options::file_options;
use super::recent_changes::RecentChanges;
use super::region::{PublishedState, RegionData, has_rows};
use super::scan::EngineReader;

/// Creates the rows of `txns`, which are sorted by key, and within each key as they happened.
///
/// # Errors
/// As in [`build_rows`].
pub fn build_ingest_rows(db: &DB, txns: &[RestoredTxn]) -> Result<LoadedRows, String> {
    let changes: Vec<RevisionedChange> =
        txns.iter().flat_map(|txn| txn.changes.iter().map(|change| (txn.revision, change.clone()))).collect();
    let mut keys = changes.chunk_by(|(_, one), (_, next)| key_of(one) == key_of(next));
    build_rows(db, |_| Ok(keys.next().map(<[_]>::to_vec)))
}

/// Creates the rows of the keys that `next_key` returns in order, each with its changes as they happened. `next_key` is told the size of the
/// rows so far, or `usize::MAX` if their file's index is full.
///
/// # Errors
/// `next_key` has failed, the changes contradict each other, or the files cannot be written. The text is for people.
pub fn build_rows(
    db: &DB,
    mut next_key: impl FnMut(usize) -> Result<Option<Vec<RevisionedChange>>, String>,
) -> Result<LoadedRows, String> {
    let (mut rows, mut counts) = (LoadedRows::default(), BucketsBuilder::default());
    // The rows of history wait until the file of live records is complete. They count uncompressed, as do the rows of leases.
    let (mut history, mut other_bytes, mut value) = (Vec::new(), 0, Vec::new());
    let latest = db.build_sst(&file_options(LATEST), |file| {
        while let Some(past) =
            next_key(if file.is_full(u64::MAX) { usize::MAX } else { file.bytes() as usize + other_bytes })?
        {
            let (Some((oldest, _)), Some(newest)) = (past.first(), past.last()) else { continue };
            let key = key_of(&newest.1);
            if rows.newest == 0 {
                (rows.first, rows.oldest) = (key.clone(), *oldest);
            } else if *key <= rows.last {
                return Err(format!("{key:?} comes after {:?}", rows.last));
            }
            check(&past)?;
            (rows.last, rows.oldest, rows.newest) = (key.clone(), rows.oldest.min(*oldest), rows.newest.max(newest.0));
            for pair in past.windows(2).rev().filter(|pair| !pair[0].1.deleted) {
                let (row, value) = history_row(&pair[0], &pair[1]);
                other_bytes += CHANGE_BYTES + row.len() + value.len();
                history.push((row, value));
            }
            let Some(kv) = newest.1.kv.as_ref().filter(|_| !newest.1.deleted) else { continue };
            counts.push(key);
            if kv.lease != 0 {
                let mut row = Vec::new();
                key::attached_key(&mut row, kv.lease, key);
                other_bytes += size_of::<Bytes>() + row.len();
                rows.attached.push(row.into());
            }
            value.clear();
            put_varint(&mut value, u64::from(newest.1.sub));
            record_of(newest).encode(&mut value);
            file.put(key, &value)?;
        }
        Ok(())
    })?;
    let history =
        db.build_sst(&file_options(HISTORY), |file| history.iter().try_for_each(|(row, value)| file.put(row, value)))?;
    let files = [(LATEST, latest), (HISTORY, history)].into_iter().filter(|(_, file)| !file.is_empty());
    rows.files = files.map(|(family, file)| LoadedFile { family: family.to_owned(), file: file.into() }).collect();
    rows.buckets = counts.finish().parts().map(|(start, keys)| LoadedBucket { start: start.clone(), keys }).collect();
    Ok(rows)
}

/// Checks the changes of a key once more, because they come from a backup: rows that cannot be read would stop every replica.
fn check(past: &[RevisionedChange]) -> Result<(), String> {
    // A transaction can change a key twice: delete everything and put it anew, or put it and delete it again.
    let mut before = (0, u32::MAX);
    for (revision, change) in past {
        let is_sound = change.deleted
            || change
                .kv
                .as_ref()
                .is_some_and(|kv| 0 < kv.create_revision && kv.create_revision <= *revision && kv.version > 0);
        if !is_sound || (*revision, change.sub) <= before {
            return Err(format!("{:?} at @{revision} does not follow @{}", key_of(change), before.0));
        }
        before = (*revision, change.sub);
    }
    Ok(())
}

fn record_of((revision, change): &RevisionedChange) -> Record {
    let KeyValue { create_revision, version, lease, value, .. } = change.kv.clone().unwrap_or_default();
    Record { create_revision, mod_revision: *revision, version, lease, value }
}

/// The key and value of the row for the put `made`, which the change `by` has superseded.
fn history_row(made: &RevisionedChange, (ended, by): &RevisionedChange) -> (Vec<u8>, Vec<u8>) {
    let (mut row, mut value) = (Vec::new(), Vec::new());
    key::history_key(&mut row, key_of(&made.1), made.0, made.1.sub);
    put_varint(&mut value, *ended as u64);
    put_varint(&mut value, u64::from(by.sub));
    record_of(made).encode(&mut value);
    (row, value)
}

impl RegionData {
    /// Takes in what [`build_rows`] has created. Can be repeated.
    ///
    /// # Errors
    /// It cannot be read or written. The caller must not continue with the log.
    pub fn ingest(&self, rows: &LoadedRows) -> Result<(), Damaged> {
        self.check_undamaged()?;
        // Readers check this after reading, so it has to rise before they can find any of the rows.
        self.ceiling.fetch_max(rows.newest, Ordering::SeqCst);
        let (applied, events_mark) = {
            let inner = self.inner.read();
            (inner.published.applied, inner.published.events_mark)
        };
        let newest = rows.newest.max(applied).max(events_mark);
        let wrong = |error: braid_rows::Error| Damaged(format!("restored rows cannot be written: {error}"));
        let reader = EngineReader::now(&self.db);
        let region = self.region;
        let marks = |events_mark: i64, applied: i64| {
            let mut marks = WriteBatch::new();
            for (mark, revision) in
                [(StoredKey::EventsMark { region }, events_mark), (StoredKey::AppliedMark { region }, applied)]
            {
                marks.put_cf(reader.family(EVENTS), mark.encode(), revision.to_be_bytes());
            }
            marks
        };
        // Without a mark, the rows would be taken for those of a region that was just split off.
        let mut first = marks(events_mark, applied);
        let _stale = self.outdate_counts(true, &mut first);
        self.db.write_opt(first, &WriteOptions { sync: true }).map_err(wrong)?;
        let mut last = marks(newest, newest);
        rows.attached.iter().for_each(|row| last.put_cf(reader.family(ATTACHED), row, b""));

        let mut inner = self.inner.write();
        let counts = self.counts_with(&inner.published, rows)?;
        for LoadedFile { family, file } in &rows.files {
            let known = [LATEST, HISTORY].into_iter().find(|known| known == family);
            let known = known.ok_or_else(|| Damaged(format!("there are restored rows for {family:?}")))?;
            self.db.ingest_sst(reader.family(known), file).map_err(Damaged)?;
            // CRASH: files are in the database, but neither the marks nor the apply state know of them. Safe: the entry is applied again
            // before this replica can lead, and reads at the old mark skip newer records.
        }
        self.db.write(last).map_err(wrong)?;
        inner.deltas = None;
        let published = Arc::make_mut(&mut inner.published);
        (published.applied, published.events_mark) = (newest, newest);
        published.sound_upto = i64::MAX;
        published.recent = RecentChanges::new(newest);
        published.counts = counts;
        published.count_cache = Arc::default();
        Ok(())
    }

    /// The key counts once `rows` are ingested. `None`: only a scan can tell.
    fn counts_with(&self, published: &PublishedState, rows: &LoadedRows) -> Result<Option<Buckets>, Damaged> {
        // Keys are copied, because a slice would keep the whole entry in memory.
        let span = KeyRange { start: Bytes::copy_from_slice(&rows.first), end: [&rows.last[..], &[0]].concat().into() };
        let loaded = rows.buckets.iter().map(|bucket| (Bytes::copy_from_slice(&bucket.start), bucket.keys));
        let Some(loaded) = Buckets::from_parts(loaded) else { return Ok(None) };
        // If the entry is applied again, its keys may be counted already.
        if has_rows(&self.db, &span)? {
            return Ok(None);
        }
        let Some(mut before) = published.counts.clone() else {
            return Ok((!has_rows(&self.db, &published.range)?).then_some(loaded));
        };
        let reader = EngineReader::now(&self.db);
        let mut scan = |part: &KeyRange| reader.count_latest(&part.intersect(&published.range), published.sound_upto);
        let after = before.split_off(&span.start, &mut scan)?;
        Ok(before.joined(&span.start, &loaded).and_then(|counts| counts.joined(&span.end, &after)))
    }

    /// Whether `range` has neither live keys nor history.
    ///
    /// # Errors
    /// The rows cannot be read.
    pub fn has_nothing_in(&self, range: &KeyRange) -> Result<bool, Damaged> {
        self.check_undamaged()?;
        has_rows(&self.db, range).map(|any| !any)
    }
}
