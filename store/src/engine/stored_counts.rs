//! The counts of a region on disk, so that a restart needs no walk over its keys.
//!
//! They are stored as of the region's frontier, and never by apply. To load them is to add the events above that revision. They are stale,
//! and the keys are walked instead, if
//!
//! - some of these events are gone, or the region has another range;
//! - changes have arrived below the frontier, as they do in a restore. The batch that writes them deletes the head;
//! - a program that does not delete the head may have written such changes. So they are valid only in their *series*: the unbroken run of
//!   this directory's starts by versions that store counts.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use braid_proto::id::RegionId;
use braid_proto::key::KeyRange;
use braid_rows::{DB, WriteBatch};
use braid_store_core::buckets::{BUCKET_KEYS_MAX, Buckets};
use braid_store_core::record::{put_varint, take_varint};
use braid_store_core::view::Damaged;
use braid_world::world;
use bytes::Bytes;
use parking_lot::MutexGuard;

use super::changes::AppliedChange;
use super::compaction_boundary::CompactionBoundary;
use super::key::{self, CountsPart, EVENTS, StoredKey};
use super::region::RegionData;
use super::scan::EngineReader;
use super::snapshot::EngineSnapshot;
use super::unreadable;

/// For so many passes after a restore has written, the keys are not walked unasked: its next part would make that useless.
const RESTORE_PASSES: u32 = 5;

/// Counts are stored again after so many changes, or sooner in a small region. After a start, up to so many events are read.
const CHANGES_MAX: u64 = 4_096;

/// What a region knows about its stored counts. Locked while they are written, or made stale.
#[derive(Default)]
pub struct StoredCountsState {
    /// The revision and range for which nothing is left to store.
    pub(super) done: Option<(i64, KeyRange)>,
    /// How many changes were applied at that time.
    changes: u64,
    /// See [`RESTORE_PASSES`].
    pub(super) passes_to_wait: u32,
    /// See [`RegionData::stop_upkeep`].
    pub(super) is_stopped: bool,
}

/// Continues the directory's series if its `last` start did, and otherwise begins a new one. Every version numbers its starts. Before this
/// call, counts are neither stored nor loaded.
///
/// # Errors
/// The row cannot be read or written.
pub fn continue_series(db: &DB, boundary: &CompactionBoundary, last: Option<u64>, start: u64) -> Result<(), Damaged> {
    let (events, row) = (EngineReader::now(db).family(EVENTS), StoredKey::Series.encode());
    let known = db.get_cf(events, &row).map_err(|error| unreadable(EVENTS, &error))?.unwrap_or_default();
    let continued = last.and_then(|last| known.strip_prefix(&last.to_be_bytes()[..])?.try_into().ok());
    let series = continued.map_or_else(world::random_u64, u64::from_be_bytes);
    // CRASH: the start is numbered, but this row is lost. Safe: the next start begins a new series.
    db.put_cf(events, row, [start, series].map(u64::to_be_bytes).as_flattened()).map_err(write_error)?;
    _ = boundary.series.set(series);
    Ok(())
}

/// Moves the counts that a raft snapshot has brought into this directory's series, if they were in that of the `sender`. Otherwise they are
/// stale; they may even be this directory's own, after a stay at version 0.1.0.
///
/// # Errors
/// They cannot be read or written.
pub fn adopt_counts(
    db: &DB,
    boundary: &CompactionBoundary,
    region: RegionId,
    sender: Option<u64>,
) -> Result<(), Damaged> {
    let (events, key) = (EngineReader::now(db).family(EVENTS), row(region, CountsPart::Head));
    let head = read(EngineReader::now(db), region, CountsPart::Head)?.unwrap_or_default();
    let written = match (boundary.series.get(), sender.and_then(|series| head.strip_prefix(&series.to_be_bytes()[..])))
    {
        (Some(own), Some(rest)) => db.put_cf(events, key, [&own.to_be_bytes(), rest].concat()),
        _ => db.delete_cf(events, key),
    };
    written.map_err(write_error)
}

impl RegionData {
    /// Called before `batch` is written with changes from revision `oldest` on. Keep the result until they are published.
    #[must_use = "counts from before the batch could be stored after it"]
    pub fn before_changes(
        &self,
        oldest: i64,
        are_restored: bool,
        batch: &mut WriteBatch,
    ) -> Option<impl Sized + use<'_>> {
        // The mark of a split's child can be above its next changes, if it was first opened after a crash, or continues a wipe.
        let is_below_mark =
            || oldest <= self.ceiling.load(Ordering::Relaxed) && oldest <= self.inner.read().published.events_mark;
        (are_restored || is_below_mark()).then(|| self.outdate_counts(are_restored, batch))
    }

    /// Lets `batch` make the stored counts stale. None are stored while the result is kept.
    pub(super) fn outdate_counts(
        &self,
        are_restored: bool,
        batch: &mut WriteBatch,
    ) -> MutexGuard<'_, StoredCountsState> {
        let mut stored = self.stored.lock();
        stored.done = None;
        if are_restored {
            stored.passes_to_wait = RESTORE_PASSES;
        }
        batch.delete_cf(EngineReader::now(&self.db).family(EVENTS), row(self.region, CountsPart::Head));
        stored
    }

    /// From now on, counts are neither stored nor built unasked: the data is damaged, or about to be deleted or replaced.
    pub fn stop_upkeep(&self) {
        self.stored.lock().is_stopped = true;
    }

    /// Whether the counts should be prepared and stored, which takes time for each bucket: there are none, the stored ones are stale or soon
    /// will be, or many changes lie between them and the present.
    pub fn are_counts_due(&self) -> bool {
        let (stored, inner) = (self.stored.lock(), self.inner.read());
        let published = &inner.published;
        let (Some((revision, range)), Some(counts)) = (&stored.done, &published.counts) else { return true };
        // The events below the boundary stay for some more passes.
        let loses_events = *revision < self.boundary().max(published.events_mark) && *revision < published.applied;
        let changes_max = (world::limit(CHANGES_MAX as usize) as u64).min(counts.total() / 4 + 1);
        *range != published.range || loses_events || published.changes - stored.changes >= changes_max
    }

    /// Stores the counts, if the frontier has moved. Writes only the rows that differ: after overwrites, that is the head.
    ///
    /// # Errors
    /// They cannot be read or written.
    pub fn store_counts(&self) -> Result<(), Damaged> {
        let mut stored = self.stored.lock();
        let Some(series) = self.boundary.series.get().filter(|_| !stored.is_stopped) else { return Ok(()) };
        let (revision, published) = {
            let inner = self.inner.read();
            (inner.least(), std::sync::Arc::clone(&inner.published))
        };
        let now = Some((revision, published.range.clone()));
        // A lock that is far behind, as that of a large delete, has to end first.
        let is_near = published.events_mark.max(published.recent.complete_above()) <= revision;
        let Some(counts) = published.counts.as_ref().filter(|_| is_near && stored.done != now) else { return Ok(()) };
        let reader = EngineReader::now(&self.db);
        let is_small = counts.total() <= world::limit(BUCKET_KEYS_MAX as usize) as u64;
        if !is_small || read(reader, self.region, CountsPart::Head)?.is_some() {
            let mut tally = BucketCounts::of(counts);
            _ = published.recent.visit_after(revision, &mut |change| tally.add(&published.range, change, -1));
            let mut head = head_of(*series, &published.range);
            head.extend_from_slice(&revision.to_be_bytes());
            let (starts, keys) = tally.encode();
            let mut batch = WriteBatch::new();
            for (part, value) in [(CountsPart::Head, head), (CountsPart::Starts, starts), (CountsPart::Keys, keys)] {
                if read(reader, self.region, part)?.as_ref() != Some(&value) {
                    batch.put_cf(reader.family(EVENTS), row(self.region, part), value);
                }
            }
            self.db.write(batch).map_err(write_error)?;
        }
        (stored.done, stored.changes) = (now, published.changes);
        Ok(())
    }

    /// The counts of `snapshot`, from the stored ones. `None`: there are none, or they are stale.
    pub(super) fn load_counts(&self, snapshot: &EngineSnapshot) -> Result<Option<Buckets>, Damaged> {
        let published = snapshot.published();
        let Some(series) = self.boundary.series.get().filter(|_| !published.counts_were_wrong) else { return Ok(None) };
        let part = |part| read(snapshot.reader(), self.region, part).map(Option::unwrap_or_default);
        let head = part(CountsPart::Head)?;
        let revision = head.strip_prefix(&head_of(*series, &published.range)[..]).and_then(|rest| rest.try_into().ok());
        let has_events = |revision: &i64| {
            let oldest = published.events_mark.max(snapshot.floor() - 1);
            *revision == published.applied || (oldest..published.applied).contains(revision)
        };
        let Some(revision) = revision.map(i64::from_be_bytes).filter(has_events) else { return Ok(None) };
        let mut tally = BucketCounts::decode(&part(CountsPart::Starts)?, &part(CountsPart::Keys)?);
        if let Some(tally) = &mut tally {
            snapshot.events_after(revision, &mut |change| tally.add(&published.range, change, 1))?;
        }
        // They may have been dropped while they were read (rule C2).
        if !has_events(&revision) {
            return Ok(None);
        }
        let counts = tally.and_then(BucketCounts::into_buckets);
        if counts.is_none() {
            tracing::warn!(region = %self.region, "the stored key counts are invalid; recounting");
        }
        Ok(counts)
    }
}

/// The first key and the count of each bucket, in key order. The first starts at the empty key. Changes can be added in any order.
#[derive(Debug, PartialEq)]
struct BucketCounts(Vec<(Bytes, i64)>);

impl BucketCounts {
    fn of(counts: &Buckets) -> Self {
        Self(counts.parts().map(|(start, keys)| (start.clone(), keys as i64)).collect())
    }

    /// Adds `change` this many times, if it is in `range`.
    fn add(&mut self, range: &KeyRange, change: AppliedChange<'_>, times: i64) -> ControlFlow<()> {
        if change.kind.delta() != 0 && range.contains(change.key) {
            let behind = self.0.partition_point(|(start, _)| start[..] <= *change.key);
            self.0[behind - 1].1 += times * change.kind.delta();
        }
        ControlFlow::Continue(())
    }

    fn into_buckets(self) -> Option<Buckets> {
        let parts = self.0.into_iter().map(|(start, keys)| Some((start, u64::try_from(keys).ok()?)));
        Buckets::from_parts(parts.collect::<Option<Vec<_>>>()?)
    }

    /// The values of [`CountsPart::Starts`] and [`CountsPart::Keys`].
    fn encode(&self) -> (Vec<u8>, Vec<u8>) {
        let (mut starts, mut keys, mut before) = (Vec::new(), Vec::new(), &b""[..]);
        for (start, count) in &self.0 {
            let shared = before.iter().zip(start.iter()).take_while(|(one, other)| one == other).count();
            put_varint(&mut starts, shared as u64);
            put_varint(&mut starts, (start.len() - shared) as u64);
            starts.extend_from_slice(&start[shared..]);
            put_varint(&mut keys, *count as u64);
            before = &start[..];
        }
        (starts, keys)
    }

    fn decode(mut starts: &[u8], mut keys: &[u8]) -> Option<Self> {
        let (mut parts, mut start) = (Vec::new(), Bytes::new());
        while !starts.is_empty() {
            let (shared, length) = (take_varint(&mut starts)? as usize, take_varint(&mut starts)? as usize);
            let (own, rest) = starts.split_at_checked(length)?;
            start = [start.get(..shared)?, own].concat().into();
            parts.push((start.clone(), take_varint(&mut keys)? as i64));
            starts = rest;
        }
        (keys.is_empty() && parts.first()?.0.is_empty()).then_some(Self(parts))
    }
}

/// A head without its revision.
fn head_of(series: u64, range: &KeyRange) -> Vec<u8> {
    let mut head = series.to_be_bytes().to_vec();
    key::escape(&mut head, &range.start);
    key::escape(&mut head, &range.end);
    head
}

fn row(region: RegionId, part: CountsPart) -> Vec<u8> {
    StoredKey::Counts { region, part }.encode()
}

fn read(reader: EngineReader<'_>, region: RegionId, part: CountsPart) -> Result<Option<Vec<u8>>, Damaged> {
    let found = reader.db.get_pinned_cf_opt(reader.family(EVENTS), row(region, part), &reader.options());
    Ok(found.map_err(|error| unreadable(EVENTS, &error))?.map(|value| value.to_vec()))
}

fn write_error(error: braid_rows::Error) -> Damaged {
    Damaged(format!("{EVENTS} cannot be written: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_keep_their_format_and_a_part_of_them_is_refused() {
        let tally = BucketCounts(vec![("".into(), 3), ("abc".into(), 300), ("abd".into(), 1)]);
        let (starts, keys) = tally.encode();
        assert_eq!((&starts[..], &keys[..]), (&b"\0\0\0\x03abc\x02\x01d"[..], &b"\x03\xac\x02\x01"[..]));
        assert_eq!(BucketCounts::decode(&starts, &keys), Some(tally));
        assert!((0..starts.len()).all(|end| BucketCounts::decode(&starts[..end], &keys).is_none()));
        assert!((0..keys.len()).all(|end| BucketCounts::decode(&starts, &keys[..end]).is_none()));
    }

    #[test]
    fn older_versions_take_the_rows_for_events_before_the_first_revision() {
        for stored in [StoredKey::Series, StoredKey::Counts { region: RegionId(7), part: CountsPart::Keys }] {
            let row = stored.encode();
            assert!(matches!(key::split_event_key(&row), Some((_, 0, _))));
            assert_eq!(crate::engine::filter_row(EVENTS, &row, b"", 99), crate::engine::FilterDecision::Keep);
            assert_eq!(StoredKey::decode(EVENTS, &row), Ok(stored));
        }
    }
}
