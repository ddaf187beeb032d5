//! The key counts of a region: loaded (`stored_counts`) or built, kept exact by apply, divided by splits and joined by merges.
//!
//! Building them takes a walk over all keys of the region, which does not hold up apply: keys that are created or deleted meanwhile are
//! noted, and added at the end. Splitting a bucket takes a walk over its keys. Apply does that only where requests use the counts.
//! Elsewhere it is done in the background, and less often.

use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use braid_proto::key::KeyRange;
use braid_proto::pb::Region;
use braid_store_core::buckets::{BUCKET_KEYS_MAX, Buckets, BucketsBuilder, Overfull};
use braid_store_core::view::Damaged;
use braid_world::invariant::{self, Invariant};
use bytes::Bytes;
use parking_lot::Mutex;

use super::changes::{AppliedChange, ChangeKind};
use super::region::{Deltas, PublishedState, RegionData, RegionDataInner};
use super::scan::EngineReader;
use super::snapshot::EngineSnapshot;

/// Keys that may be created or deleted while the counts are built. Beyond that, the attempt is abandoned, and counts walk the range until
/// an attempt succeeds at a quieter time. At most 30 MB with keys of 100 bytes.
const DELTAS_MAX: usize = 1 << 18;

/// While no request uses the counts, a bucket is split only above this. A created key is then walked once or twice.
const UNUSED_BUCKET_KEYS_MAX: u64 = 2 * BUCKET_KEYS_MAX;

/// One of them is held while counts are built, in all stores of a process. The first count of all keys asks hundreds of regions, and others
/// need the cores as well.
static PLACES: [Mutex<()>; 2] = [const { Mutex::new(()) }; 2];
static TURN: AtomicUsize = AtomicUsize::new(0);

impl RegionData {
    /// Whether there are counts, if only with large buckets. Without them, a count walks the range.
    pub fn has_counts(&self) -> bool {
        self.inner.read().published.counts.is_some()
    }

    /// Whether the counts are ready for requests.
    pub fn is_counted(&self) -> bool {
        self.inner.read().published.is_counted()
    }

    /// Makes the counts ready for requests, before the first count in a region. If none are in memory or stored, this walks its keys.
    pub fn build_counts(&self) -> Result<(), Damaged> {
        self.renew_counts(true, &|| true)
    }

    /// Leaves little to do for [`Self::build_counts`], while it `goes_on`. Returns false if the next pass should try again.
    pub fn prepare_counts(&self, goes_on: &dyn Fn() -> bool) -> Result<bool, Damaged> {
        {
            let mut stored = self.stored.lock();
            stored.passes_to_wait = stored.passes_to_wait.saturating_sub(1);
            if stored.is_stopped || stored.passes_to_wait > 0 && !self.has_counts() {
                return Ok(stored.is_stopped);
            }
        }
        let published = Arc::clone(&self.inner.read().published);
        if published.counts.as_ref().is_none_or(|counts| coarse(counts).next().is_some()) {
            self.renew_counts(false, goes_on)?;
        }
        Ok(self.has_counts())
    }

    fn renew_counts(&self, are_used: bool, goes_on: &dyn Fn() -> bool) -> Result<(), Damaged> {
        self.check_undamaged()?;
        let _one_builds = self.counting.lock();
        // Apply may be splitting a bucket of counts that are in use, so those are never replaced.
        if self.is_counted() || self.replace_counts(are_used, &|snapshot| self.refined(snapshot))? {
            return Ok(());
        }
        let _place = PLACES[TURN.fetch_add(1, Ordering::Relaxed) % PLACES.len()].lock();
        metrics::counter!("braid_store_count_walks_total").increment(1);
        self.replace_counts(are_used, &|snapshot| count_by_scan(snapshot, goes_on)).map(drop)
    }

    /// Replaces the counts by those `of` a snapshot, with the changes since. Returns false if there are none of it.
    fn replace_counts(
        &self,
        are_used: bool,
        of: &impl Fn(&EngineSnapshot) -> Result<Option<Buckets>, Damaged>,
    ) -> Result<bool, Damaged> {
        // Under one lock: every applied change is either in the snapshot or in the notes.
        let snapshot = {
            let mut inner = self.inner.write();
            inner.deltas = Some(Vec::new());
            self.snapshot_of(&inner.published)
        };
        let found = of(&snapshot);
        let mut stored = self.stored.lock();
        let mut inner = self.inner.write();
        let deltas = inner.deltas.take();
        let Some(counts) = found? else { return Ok(false) };
        // A split has cut the range meanwhile, or there were too many changes. The next count tries again.
        let Some(deltas) = deltas.filter(|_| inner.published.range == *snapshot.range()) else { return Ok(true) };
        let published = Arc::make_mut(&mut inner.published);
        (published.counts, published.counts_are_used, stored.done) = (Some(counts), are_used, None);
        for (kind, key) in &deltas {
            published.count(*kind, key);
        }
        Ok(true)
    }

    /// The counts in memory, or else the stored ones, with their large buckets split.
    fn refined(&self, snapshot: &EngineSnapshot) -> Result<Option<Buckets>, Damaged> {
        let known = match &snapshot.published().counts {
            None => self.load_counts(snapshot)?,
            known => known.clone(),
        };
        let Some(mut counts) = known else { return Ok(None) };
        let large: Vec<Overfull> = coarse(&counts).collect();
        for bucket in large {
            let (cuts, walked) =
                bucket_split_points(&bucket, snapshot.range(), snapshot.reader(), snapshot.published().sound_upto)?;
            if walked != bucket.keys {
                // No broken invariant: a raft snapshot may be replacing the data.
                tracing::warn!(region = %self.region, ?bucket, walked, "key count mismatch in a bucket");
                return Ok(None);
            }
            cuts.into_iter().for_each(|cut| counts.split(cut, bucket.keys_per_part()));
        }
        Ok(Some(counts))
    }

    /// Counts the keys of `range` that were live at `revision`, in `snapshot`. If the region's counts contradict its changes, the keys are
    /// counted one by one, and the counts are dropped, so that they are built again.
    ///
    /// # Errors
    /// The keys or changes cannot be read.
    pub(super) fn count_in(&self, snapshot: &EngineSnapshot, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        if let Some(keys) = snapshot.counted_at(range, revision)? {
            return Ok(keys);
        }
        self.drop_counts(format_args!(
            "the keys of region {} at revision {revision} do not match its counts and changes",
            self.region
        ));
        snapshot.reader().count_versions(range, revision)
    }

    fn drop_counts(&self, facts: fmt::Arguments<'_>) {
        Arc::make_mut(&mut self.inner.write().published).drop_counts(facts);
    }

    /// The region's range has changed. After a split, the counts of the remaining keys stay, and the others are kept for the child. Any
    /// other change drops all counts.
    pub fn on_region(&self, region: &Region) {
        let range = region.range();
        let before = Arc::clone(&self.inner.read().published);
        if before.range == range {
            return;
        }
        let counts = before.counts.clone().filter(|_| before.range.contains_range(&range));
        // Nothing is applied meanwhile, because one thread does both.
        let counts =
            counts.and_then(|counts| split_counts(counts, &before.range, &range, &EngineReader::now(&self.db)).ok());
        let (counts, behind) = counts.unzip();
        if before.range.contains_range(&range) {
            self.written.lock().halve();
        }
        let mut inner = self.inner.write();
        inner.split_off_counts =
            behind.map(|behind| (KeyRange { start: range.end.clone(), end: before.range.end.clone() }, behind));
        let published = Arc::make_mut(&mut inner.published);
        published.range = range;
        (published.counts, published.counts_are_used) = (counts, before.counts_are_used);
        inner.retain_locks_in_range();
    }

    /// Splits the buckets of `keys` that have grown too large. Apply calls this after the keys are written.
    pub(super) fn split_buckets(&self, keys: &[&[u8]]) -> Result<(), Damaged> {
        let (own, overfull): (KeyRange, Vec<Overfull>) = {
            let inner = self.inner.read();
            let Some(counts) = &inner.published.counts else { return Ok(()) };
            let mut found: Vec<Overfull> = keys.iter().filter_map(|key| counts.overfull(key)).collect();
            // Keys of one bucket need not be next to each other in the order in which they were written.
            found.sort_unstable_by(|a, b| a.range.start.cmp(&b.range.start));
            found.dedup();
            (inner.published.range.clone(), found)
        };
        for bucket in overfull {
            let piece = bucket.keys_per_part();
            let (cuts, walked) = bucket_split_points(&bucket, &own, EngineReader::now(&self.db), i64::MAX)?;
            if walked != bucket.keys {
                let (region, range, counted) = (self.region, &bucket.range, bucket.keys);
                self.drop_counts(format_args!("region {region} counted {counted} keys in {range:?}, and has {walked}"));
                return Ok(());
            }
            let mut inner = self.inner.write();
            if let Some(counts) = &mut Arc::make_mut(&mut inner.published).counts {
                cuts.into_iter().for_each(|cut| counts.split(cut, piece));
            }
        }
        Ok(())
    }
}

impl RegionDataInner {
    /// Notes an applied change. Returns whether the bucket of its key has grown too large.
    pub fn count(published: &mut PublishedState, deltas: &mut Option<Deltas>, change: AppliedChange<'_>) -> bool {
        if change.kind == ChangeKind::Updated {
            return false;
        }
        if let Some(noted) = deltas {
            noted.push((change.kind, change.key.into()));
            if noted.len() > DELTAS_MAX {
                *deltas = None;
            }
        }
        published.count(change.kind, change.key) && published.counts_are_used
    }
}

impl PublishedState {
    /// See [`RegionData::is_counted`].
    pub(super) fn is_counted(&self) -> bool {
        self.counts.is_some() && self.counts_are_used
    }

    /// Adds the counts of the neighbour that is merged into this region. Called before the range changes.
    pub(super) fn join_counts(&mut self, theirs: Option<&Self>) {
        self.counts = theirs.and_then(|theirs| {
            let (left, right) = if self.range.start < theirs.range.start { (&*self, theirs) } else { (theirs, &*self) };
            left.counts.as_ref()?.joined(&right.range.start, right.counts.as_ref()?)
        });
        self.counts_are_used &= theirs.is_some_and(|theirs| theirs.counts_are_used);
    }

    /// Returns whether the bucket of `key` has grown too large.
    fn count(&mut self, kind: ChangeKind, key: &[u8]) -> bool {
        let Some(counts) = &mut self.counts else { return false };
        if kind == ChangeKind::Created {
            return counts.add(key);
        }
        if kind == ChangeKind::Deleted && !counts.remove(key) {
            self.drop_counts(format_args!("{:?} is deleted, but was not counted", Bytes::copy_from_slice(key)));
        }
        false
    }

    /// The counts are wrong. They are built again.
    fn drop_counts(&mut self, facts: fmt::Arguments<'_>) {
        self.count_cache = Arc::default();
        invariant::broken(Invariant::KeyCounts, facts);
        (self.counts, self.counts_were_wrong) = (None, true);
    }
}

/// The counts from a walk over all keys. `None`: it was given up.
fn count_by_scan(snapshot: &EngineSnapshot, goes_on: &dyn Fn() -> bool) -> Result<Option<Buckets>, Damaged> {
    let (mut builder, mut is_whole) = (BucketsBuilder::default(), true);
    snapshot.reader().walk_keys(snapshot.range(), snapshot.published().sound_upto, &mut |key| {
        builder.push(key);
        is_whole = goes_on();
        if is_whole { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(is_whole.then(|| builder.finish()))
}

/// The buckets that are too large even for counts that are not in use.
fn coarse(counts: &Buckets) -> impl Iterator<Item = Overfull> {
    counts.parts().filter(|(_, keys)| *keys > UNUSED_BUCKET_KEYS_MAX).filter_map(|(start, _)| counts.overfull(start))
}

/// Where to split a bucket of the region with the range `own`, and how many keys it really has that are not newer than `upto`.
fn bucket_split_points(
    bucket: &Overfull,
    own: &KeyRange,
    reader: EngineReader<'_>,
    upto: i64,
) -> Result<(Vec<Bytes>, u64), Damaged> {
    let (mut cuts, mut walked, piece) = (Vec::new(), 0_u64, bucket.keys_per_part());
    // The first and the last bucket extend beyond the region, into the keys of its neighbours.
    reader.walk_keys(&bucket.range.intersect(own), upto, &mut |key| {
        if walked > 0 && walked.is_multiple_of(piece) {
            cuts.push(Bytes::copy_from_slice(key));
        }
        walked += 1;
        ControlFlow::Continue(())
    })?;
    Ok((cuts, walked))
}

/// Divides the counts of the region's previous range, `before`: returns those of `range`, and those of the keys after it. Buckets do not
/// end at the region's borders: the first begins, and the last ends, among its neighbours' keys in the same database.
fn split_counts(
    mut counts: Buckets,
    before: &KeyRange,
    range: &KeyRange,
    reader: &EngineReader<'_>,
) -> Result<(Buckets, Buckets), Damaged> {
    let mut walk = |part: &KeyRange| reader.count_latest(&part.intersect(before), i64::MAX);
    let behind = match range.end.is_empty() {
        true => Buckets::default(),
        false => counts.split_off(&range.end, &mut walk)?,
    };
    Ok((counts.split_off(&range.start, &mut walk)?, behind))
}
