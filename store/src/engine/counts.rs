//! The key counts of a region: built for the first count, kept exact by apply, divided by splits.
//!
//! Building them takes a walk over all keys of the region, which does not hold up apply: keys that are created or deleted meanwhile are
//! noted, and added at the end. A region whose keys are never counted pays nothing.

use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use braid_proto::invariant::{self, Invariant};
use braid_proto::key::KeyRange;
use braid_proto::pb::Region;
use braid_store_core::buckets::{Buckets, Builder, Overfull};
use braid_store_core::view::Damaged;
use bytes::Bytes;
use parking_lot::Mutex;

use super::changes::{Change, ChangeKind};
use super::region::{Deltas, Inner, Published, RegionData};
use super::scan::Reader;
use super::snapshot::Snapshot;

/// Keys that may be created or deleted while the counts are built. Beyond that, the attempt is abandoned, and counts walk the range until
/// an attempt succeeds at a quieter time. At most 30 MB with keys of 100 bytes.
const DELTAS_MAX: usize = 1 << 18;

/// One of them is held while counts are built, in all stores of a process. The first count of all keys asks hundreds of regions, and others
/// need the cores as well.
static PLACES: [Mutex<()>; 2] = [const { Mutex::new(()) }; 2];
static TURN: AtomicUsize = AtomicUsize::new(0);

impl RegionData {
    /// Whether the counts are built. Without them, a count walks the range.
    pub fn is_counted(&self) -> bool {
        self.inner.read().published.counts.is_some()
    }

    /// Builds the counts if there are none, before the first count in a region. Takes as long as a walk over the region's keys.
    ///
    /// # Errors
    /// The keys cannot be read.
    pub fn build_counts(&self) -> Result<(), Damaged> {
        let _one_builds = self.counting.lock();
        if self.inner.read().published.counts.is_some() {
            return Ok(());
        }
        let _place = PLACES[TURN.fetch_add(1, Ordering::Relaxed) % PLACES.len()].lock();
        // Under one lock: every applied change is either in the snapshot or in the notes.
        let snapshot = {
            let mut inner = self.inner.write();
            inner.deltas = Some(Vec::new());
            self.snapshot_of(&inner.published)
        };
        let mut builder = Builder::default();
        let walked = snapshot.reader().walk_keys(snapshot.range(), snapshot.published().sound_upto, &mut |key| {
            builder.push(key);
            ControlFlow::Continue(())
        });
        let mut inner = self.inner.write();
        let deltas = inner.deltas.take();
        walked?;
        // A split has cut the range meanwhile, or there were too many changes. The next count tries again.
        let Some(deltas) = deltas.filter(|_| inner.published.range == *snapshot.range()) else { return Ok(()) };
        let mut counts = builder.finish();
        for (kind, key) in &deltas {
            count(&mut counts, *kind, key);
        }
        Arc::make_mut(&mut inner.published).counts = Some(counts);
        Ok(())
    }

    /// Counts the keys of `range` that were live at `revision`, in `snapshot`. If the region's counts contradict its changes, the keys are
    /// counted one by one, and the counts are dropped, so that they are built again.
    ///
    /// # Errors
    /// The keys or changes cannot be read.
    pub(super) fn count_in(&self, snapshot: &Snapshot, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        if let Some(keys) = snapshot.counted_at(range, revision)? {
            return Ok(keys);
        }
        self.drop_counts(format_args!(
            "region {} has other keys at revision {revision} than its counts and changes say",
            self.region
        ));
        snapshot.reader().count_versions(range, revision)
    }

    /// The counts are wrong. They are built again for the next count.
    fn drop_counts(&self, facts: fmt::Arguments<'_>) {
        invariant::broken(Invariant::KeyCounts, facts);
        Arc::make_mut(&mut self.inner.write().published).counts = None;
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
        let counts = counts.and_then(|counts| cut(counts, &before.range, &range, &Reader::now(&self.db)).ok());
        let (counts, behind) = counts.unzip();
        if before.range.contains_range(&range) {
            self.written.lock().halve();
        }
        let mut inner = self.inner.write();
        inner.given_up =
            behind.map(|behind| (KeyRange { start: range.end.clone(), end: before.range.end.clone() }, behind));
        let published = Arc::make_mut(&mut inner.published);
        published.range = range;
        published.counts = counts;
        inner.cut_locks();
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
            let piece = bucket.piece();
            let mut cuts: Vec<Bytes> = Vec::new();
            let mut walked = 0;
            // The first and the last bucket extend beyond the region, into the keys of its neighbours.
            Reader::now(&self.db).walk_keys(&bucket.range.intersect(&own), i64::MAX, &mut |key| {
                if walked > 0 && walked % piece == 0 {
                    cuts.push(Bytes::copy_from_slice(key));
                }
                walked += 1;
                ControlFlow::Continue(())
            })?;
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

impl Inner {
    /// Notes an applied change. Returns whether the bucket of its key has grown too large.
    pub fn count(published: &mut Published, deltas: &mut Option<Deltas>, change: Change<'_>) -> bool {
        if change.kind == ChangeKind::Updated {
            return false;
        }
        if let Some(noted) = deltas {
            noted.push((change.kind, change.key.into()));
            if noted.len() > DELTAS_MAX {
                *deltas = None;
            }
        }
        published.counts.as_mut().is_some_and(|counts| count(counts, change.kind, change.key))
    }
}

fn count(counts: &mut Buckets, kind: ChangeKind, key: &[u8]) -> bool {
    match kind {
        ChangeKind::Created => counts.add(key),
        ChangeKind::Updated => false,
        ChangeKind::Deleted => {
            counts.remove(key);
            false
        }
    }
}

/// Divides the counts of the region's previous range, `before`: returns those of `range`, and those of the keys after it. Buckets do not
/// end at the region's borders: the first begins, and the last ends, among its neighbours' keys in the same database.
fn cut(
    mut counts: Buckets,
    before: &KeyRange,
    range: &KeyRange,
    reader: &Reader<'_>,
) -> Result<(Buckets, Buckets), Damaged> {
    let mut walk = |part: &KeyRange| reader.count_latest(&part.intersect(before), i64::MAX);
    let behind = match range.end.is_empty() {
        true => Buckets::default(),
        false => counts.split_off(&range.end, &mut walk)?,
    };
    Ok((counts.split_off(&range.start, &mut walk)?, behind))
}
