//! Large shares, which wipe ranges, are done in chunks (`chunk`, `pace`). The lock hides what is half done. Its row contains the progress,
//! so any later leader can continue (rule M8). The share's other changes lie outside these ranges, and are applied first.
//!
//! From then on, the lock covers only what is left to wipe. Each chunk begins with the keys that requests wait for, so they need not wait
//! for the end. Those that wait longer hear now and then that the wipe advances, and ask again.

use std::ops::ControlFlow;

use braid_proto::key::KeyRange;
use braid_proto::key_set::KeySet;
use braid_proto::pb::{CommitResponse, LockRow, LockToken, RunningDelete, Share, StoredLock, Wipe, region_response};
use braid_world::world;
use prost::Message as _;

use super::{Blocker, Lock};
use crate::frontier::only_wipes;
use crate::pipeline::answers::{refuse, wiping};
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::queue::Parked;
use crate::pipeline::reign::Reign;
use crate::pipeline::unproposed::{Item, Numbering};
use crate::pipeline::{Effect, Pipeline, Work};
use crate::view::{BaseView, Damaged, View};

mod chunk;
mod pace;

use chunk::{Chunk, PIECES_BYTES_MAX};
use pace::Pace;

/// The number of keys in the smallest chunk. Applying them takes a few milliseconds, for which other regions have to wait.
pub const WIPE_KEYS: usize = 256;

/// The size of the keys, in bytes, after which such an entry gets no more of them. A key can be longer than a megabyte, and an entry that
/// is too large is refused.
const WIPE_BYTES: usize = 1 << 20;

/// Awaited keys and ranges that one step serves, in all and for one request. Each costs a count.
const AWAITED_MAX: usize = 64;
const AWAITED_BY_ONE_MAX: usize = 16;
/// Ticks between two reports of progress to waiting requests. Far less than their timeout.
pub const PROGRESS_TICKS: u32 = 4;

/// What a leader knows about the wipes of a lock, besides its row.
#[derive(Debug, Default)]
pub struct WipeState {
    /// The keys that are still locked, once only wipes are left to apply.
    pub(super) locked: Option<KeySet>,
    /// The same before the last chunk, until the requests that it has freed are woken.
    locked_before: Option<KeySet>,
    /// The wipe has advanced since waiting requests last heard of it.
    has_stepped: bool,
    /// See [`RunningDelete::keys_left`].
    keys_left: Option<u64>,
    pace: Pace,
}

impl WipeState {
    pub(super) fn of(row: &StoredLock) -> Self {
        let mut state = Self::default();
        state.advance(row);
        state
    }

    /// `row` is applied.
    pub(super) fn advance(&mut self, row: &StoredLock) {
        let locked = only_wipes(row).then(|| row.wipes.iter().map(range_of).collect());
        self.locked_before = std::mem::replace(&mut self.locked, locked);
    }
}

/// See [`WIPE_KEYS`].
pub fn wiped_at_once() -> usize {
    world::limit(WIPE_KEYS)
}

/// What the delete of a key counts for [`is_wipe_full`]. Its value is not in the entry, but every replica copies it to the history, and
/// disk space is checked only between entries.
pub fn wipe_bytes(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() / 4
}

/// Whether an entry that deletes this many keys, with this size in total, gets no more.
pub fn is_wipe_full(keys: usize, bytes: usize) -> bool {
    keys >= wiped_at_once() || bytes >= WIPE_BYTES
}

impl<R, W> Evaluator<'_, R, W> {
    /// Converts the wipes of `share` to changes if they fit into one chunk, so that one entry applies it and unlocks.
    pub(super) fn expand_small_wipes(&self, share: Share) -> Share {
        let is_new = |token| self.reign.locks.get(token).is_some_and(Lock::is_undecided);
        // The deletes must not contain placeholders.
        let is_in_flight = |wipe: &Wipe| self.reign.overlay.touches(&range_of(wipe)).is_some();
        if share.wipes.is_empty()
            || self.lasting.lacks_space
            || !share.token.is_some_and(is_new)
            || share.wipes.iter().any(is_in_flight)
        {
            return share;
        }
        let mut wipes = share.wipes.clone();
        // The first step reports data that cannot be read.
        let Ok(chunk) = Chunk::take(&mut wipes, &[], 1, &self.view()) else { return share };
        if !wipes.is_empty() || chunk.key_bytes() > WIPE_BYTES {
            return share;
        }
        let (changes, subs) = chunk.into_changes(share.changes, share.subs);
        Share { key: share.key, token: share.token, changes, subs, wipes }
    }

    /// Does the next step of a transaction that wipes ranges here.
    pub fn step(&mut self, token: LockToken) -> Result<(), Damaged> {
        let Some(lock) = self.reign.locks.get_mut(token).filter(|lock| lock.has_next_step()) else { return Ok(()) };
        let view = View { overlay: &self.reign.overlay, base: self.base };
        let passing = lock.take_passing(self.reign.queue.parked());
        let awaited = lock.awaited(self.reign.queue.parked());
        if !passing.is_empty() {
            self.reign.queue.unpark_at(Some(passing));
        }
        if lock.wipe.keys_left.is_none() && self.base.counts_quickly() {
            lock.wipe.keys_left = count(&lock.row.wipes, &view);
        }
        if self.lasting.lacks_space {
            lock.pause_step();
            return Ok(());
        }
        let mut row = lock.row.clone();
        // A delivered share is applied in its region, so no later leader needs it.
        row.shares.retain(|share| lock.undelivered.contains(&share.token.unwrap_or_default()));
        let (key, revision, freed) = (lock.row_key(), row.revision, lock.keys());
        // Each step rewrites the row. That of a transaction with many operations is large, so it takes fewer steps.
        let scale = lock.wipe.pace.begin_step(self.lasting.now) + row.encoded_len() / PIECES_BYTES_MAX;
        let chunk = Chunk::take(&mut row.wipes, &awaited, scale, &view).inspect_err(|_| lock.put_off_step())?;
        let last = row.wipes.is_empty();
        let (changes, subs) = if last {
            row.ranges.clear();
            // A leader before version 0.4.0 leaves the other changes in the row.
            chunk.into_changes(std::mem::take(&mut row.changes), std::mem::take(&mut row.subs))
        } else {
            chunk.into_changes(Vec::new(), Vec::new())
        };
        lock.wipe.has_stepped = true;
        lock.wipe.keys_left = lock.wipe.keys_left.map(|keys| keys.saturating_sub(changes.len() as u64));
        let stays = !last || !row.shares.is_empty();
        let seq = self.lasting.next_seq();
        lock.next = stays.then(|| (seq, row.clone()));
        if last {
            lock.ended = Some(seq);
            // The keys are unlocked now, so evaluations must see these changes. The earlier ones are applied.
            self.reign.overlay.push_known(seq, revision, &changes);
        }
        let locks = vec![LockRow { key, token: Some(token), lock: stays.then_some(row) }];
        let item = Item::new(None, region_response::Result::Commit(CommitResponse {}), seq);
        self.reign.push(Item { numbering: Numbering::Known(revision), changes, subs, locks, ..item });
        if last {
            self.reign.queue.unpark_at(freed);
        }
        Ok(())
    }
}

impl<R, W> Reign<R, W> {
    /// Refuses the requests that wait for a wipe which has advanced, so that their senders repeat them instead of timing out.
    pub fn report_wipes(&mut self, effects: &mut Vec<Effect<R, W>>) {
        for lock in
            self.locks.iter_mut().filter(|lock| lock.wipe.has_stepped && lock.age.is_multiple_of(PROGRESS_TICKS))
        {
            lock.wipe.has_stepped = false;
            let waits = |parked: &Parked<R>| {
                matches!(parked.queued.work, Work::Evaluate(_) | Work::Lock(_)) && lock.parks(parked)
            };
            effects.extend(self.queue.send_back(waits).into_iter().map(|to| refuse(to, wiping())));
        }
    }
}

impl<R, W> Pipeline<R, W> {
    /// The large deletes that this leader is applying, taken together.
    pub fn running_delete(&self) -> Option<RunningDelete> {
        let running: Vec<&Lock> = self.state.reign()?.locks.iter().filter(|lock| lock.is_wiping()).collect();
        let revision = running.iter().map(|lock| lock.row.revision).min()?;
        Some(RunningDelete { revision, keys_left: running.iter().map(|lock| lock.wipe.keys_left).sum() })
    }
}

impl Lock {
    /// Whether its transaction has happened, and has ranges left to wipe here.
    pub fn is_wiping(&self) -> bool {
        self.row.revision > 0 && !self.row.wipes.is_empty()
    }

    /// The ranges whose keys are all deleted, but not wiped yet.
    pub fn deleted_ranges(&self) -> Option<&KeySet> {
        self.wipe.locked.as_ref().filter(|_| self.is_held() && self.row.wipes.iter().all(|wipe| wipe.lease == 0))
    }

    /// Whether `accesses` (true: writes) read a range with such keys. An evaluation would have to wait until they are wiped, but a
    /// coordinator reads without them (rule M9).
    pub fn hides_read_range(&self, accesses: &[(KeyRange, bool)]) -> bool {
        let Some(deleted) = self.deleted_ranges() else { return false };
        accesses.iter().any(|(span, writes)| !*writes && !span.is_single() && deleted.overlaps(span))
    }

    fn parks<R>(&self, parked: &Parked<R>) -> bool {
        parked.accesses.iter().any(|(span, writes)| self.conflicts_with(span, *writes))
    }

    /// The keys of the requests that the last chunk has freed.
    fn take_passing<'p, R: 'p>(&mut self, parked: impl Iterator<Item = &'p Parked<R>>) -> KeySet {
        let Some(before) = self.wipe.locked_before.take() else { return KeySet::default() };
        let accesses = parked.filter(|parked| !self.parks(parked)).flat_map(|parked| &parked.accesses);
        accesses.map(|(span, _)| span).filter(|span| before.overlaps(span)).cloned().collect()
    }

    /// What the next chunk should begin with, in order of arrival. Single keys come first, because a range may fill many chunks.
    fn awaited<'p, R: 'p>(&self, parked: impl Iterator<Item = &'p Parked<R>>) -> Vec<KeyRange> {
        let Some(locked) = &self.wipe.locked else { return Vec::new() };
        let mut awaited: Vec<&KeyRange> = Vec::new();
        for Parked { accesses, .. } in parked {
            let spans = accesses.iter().map(|(span, _)| span);
            awaited.extend(spans.filter(|span| locked.overlaps(span)).take(AWAITED_BY_ONE_MAX));
        }
        awaited.sort_by_key(|span| !span.is_single());
        awaited.into_iter().take(AWAITED_MAX).cloned().collect()
    }
}

/// The number of keys in the ranges of `wipes`, unless they cannot be read.
fn count(wipes: &[Wipe], view: &View<'_>) -> Option<u64> {
    wipes.iter().map(range_of).map(|range| if range.is_single() { Some(1) } else { view.count(&range).ok() }).sum()
}

fn range_of(wipe: &Wipe) -> KeyRange {
    KeyRange { start: wipe.start.clone(), end: wipe.end.clone() }
}

/// What `lock` has left to wipe in `spans`, for a read at `revision`. See [`crate::pipeline::Pipeline::wiped`].
pub fn left(lock: &Lock, spans: &[KeyRange], revision: i64, base: &dyn BaseView) -> Result<Vec<KeyRange>, Blocker> {
    let mut left = Vec::new();
    for wipe in lock.wiped_at(revision).unwrap_or_default() {
        let range = range_of(wipe);
        for span in spans.iter().map(|span| range.intersect(span)).filter(|span| !span.is_empty()) {
            if wipe.lease == 0 {
                left.push(span);
                continue;
            }
            let read = base.attached(wipe.lease, &span, &mut |key, _| {
                left.push(KeyRange::single(key.clone()));
                if left.len() > wiped_at_once() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            // The wipe needs the same data, and reports if it cannot be read.
            if read.is_err() || left.len() > wiped_at_once() {
                return Err(Blocker::Share(lock.token()));
            }
            // A step that is being applied may have taken a key out of the index that the reader would still see.
            if let Some((seq, next)) = &lock.next
                && !next.wipes.iter().any(|rest| range_of(rest).contains_range(&span))
            {
                return Err(Blocker::InFlight(*seq));
            }
        }
    }
    Ok(left)
}
