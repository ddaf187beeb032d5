//! Large shares, which wipe ranges, are done in chunks (`chunk`, `chunk_size`). The lock hides what is half done. Its row contains the progress,
//! so any later leader can continue (rule M8). The share's other changes lie outside these ranges, and are applied first.
//!
//! From then on, the lock covers only what is left to wipe. Each chunk begins with the keys that requests wait for, so they need not wait
//! for the end. Those that wait longer hear now and then that the wipe advances, and ask again.

use std::ops::ControlFlow;

use braid_proto::key::KeyRange;
use braid_proto::key_set::KeySet;
use braid_proto::pb::{
    CommitResponse, LockRow, LockToken, RangeDelete, RunningDelete, StoredLock, TxnShare, region_response,
};
use braid_world::world;
use prost::Message as _;

use super::{ReadBlocker, TxnLock};
use crate::frontier::only_range_deletes_left;
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::leader_state::LeaderState;
use crate::pipeline::queue::ParkedCommand;
use crate::pipeline::responses::{delete_in_progress, reject};
use crate::pipeline::unproposed::{EvaluatedItem, RevisionSource};
use crate::pipeline::{Command, Effect, Pipeline};
use crate::view::{BaseView, Damaged, OverlayView};

mod chunk;
mod chunk_size;

use chunk::{DeleteChunk, PIECES_BYTES_MAX};
use chunk_size::ChunkSizer;

/// The number of keys in the smallest chunk. Applying them takes a few milliseconds, for which other regions have to wait.
pub const DELETE_CHUNK_KEYS: usize = 256;

/// The size of the keys, in bytes, after which such an entry gets no more of them. A key can be longer than a megabyte, and an entry that
/// is too large is rejected.
const DELETE_CHUNK_BYTES: usize = 1 << 20;

/// Awaited keys and ranges that one step serves, in all and for one request. Each costs a count.
const AWAITED_MAX: usize = 64;
const AWAITED_BY_ONE_MAX: usize = 16;
/// The keys left are reported once they are in no more ranges than this. Counting a small range costs as much as deleting it.
const COUNTED_RANGES_MAX: usize = 256;
/// Ticks between two reports of progress to waiting requests. Far less than their timeout.
pub const PROGRESS_TICKS: u32 = 4;

/// What a leader knows about the wipes of a lock, besides its row.
#[derive(Debug, Default)]
pub struct DeleteRangeState {
    /// The keys that are still locked, once only wipes are left to apply.
    pub(super) locked: Option<KeySet>,
    /// The keys that were locked before the last chunk. Kept until the requests that the chunk has freed are woken.
    locked_before: Option<KeySet>,
    /// Whether the delete has advanced since the waiting requests were last told of its progress.
    has_stepped: bool,
    /// See [`RunningDelete::keys_left`].
    keys_left: Option<u64>,
    pace: ChunkSizer,
}

impl DeleteRangeState {
    pub(super) fn of(row: &StoredLock) -> Self {
        let mut state = Self::default();
        state.advance(row);
        state
    }

    /// Updates the state after `row` was applied.
    pub(super) fn advance(&mut self, row: &StoredLock) {
        let locked = only_range_deletes_left(row).then(|| row.wipes.iter().map(range_of).collect());
        self.locked_before = std::mem::replace(&mut self.locked, locked);
    }
}

/// See [`DELETE_CHUNK_KEYS`].
pub fn delete_chunk_keys() -> usize {
    world::limit(DELETE_CHUNK_KEYS)
}

/// What the delete of a key counts for [`is_delete_chunk_full`]. Its value is not in the entry, but every replica copies it to the history, and
/// disk space is checked only between entries.
pub fn delete_cost_bytes(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() / 4
}

/// Whether an entry that deletes this many keys, with this size in total, gets no more.
pub fn is_delete_chunk_full(keys: usize, bytes: usize) -> bool {
    keys >= delete_chunk_keys() || bytes >= DELETE_CHUNK_BYTES
}

impl<R, W> Evaluator<'_, R, W> {
    /// Converts the wipes of `share` to changes if they fit into one chunk, so that one entry applies it and unlocks.
    pub(super) fn expand_small_range_deletes(&self, share: TxnShare) -> TxnShare {
        let is_new = |token| self.leader_state.locks.get(token).is_some_and(TxnLock::is_undecided);
        // The deletes must not contain placeholders.
        let is_in_flight =
            |range_delete: &RangeDelete| self.leader_state.overlay.touches(&range_of(range_delete)).is_some();
        if share.wipes.is_empty()
            || self.cross_term.lacks_space
            || !share.token.is_some_and(is_new)
            || share.wipes.iter().any(is_in_flight)
        {
            return share;
        }
        let mut range_deletes = share.wipes.clone();
        // The first step reports data that cannot be read.
        let Ok(chunk) = DeleteChunk::take(&mut range_deletes, &[], 1, &self.view()) else { return share };
        if !range_deletes.is_empty() || chunk.key_bytes() > DELETE_CHUNK_BYTES {
            return share;
        }
        let (changes, subs) = chunk.into_changes(share.changes, share.subs);
        TxnShare { key: share.key, token: share.token, changes, subs, wipes: range_deletes }
    }

    /// Does the next step of a transaction that wipes ranges here.
    pub fn delete_next_chunk(&mut self, token: LockToken) -> Result<(), Damaged> {
        let Some(lock) = self.leader_state.locks.get_mut(token).filter(|lock| lock.has_next_step()) else {
            return Ok(());
        };
        let view = OverlayView { overlay: &self.leader_state.overlay, base: self.base };
        let passing = lock.take_unblocked_keys(self.leader_state.queue.parked());
        let awaited = lock.awaited(self.leader_state.queue.parked());
        if !passing.is_empty() {
            self.leader_state.queue.unpark_at(Some(passing));
        }
        if lock.delete_range.keys_left.is_none() && self.base.counts_quickly() {
            lock.delete_range.keys_left = count(&lock.row.wipes, &view);
        }
        if self.cross_term.lacks_space {
            lock.pause_step();
            return Ok(());
        }
        let mut row = lock.row.clone();
        // A delivered share is applied in its region, so no later leader needs it.
        row.shares.retain(|share| lock.undelivered.contains(&share.token.unwrap_or_default()));
        let (key, revision, freed) = (lock.row_key(), row.revision, lock.keys());
        // Each step rewrites the row. That of a transaction with many operations is large, so it takes fewer steps.
        let scale = lock.delete_range.pace.begin_step(self.cross_term.now) + row.encoded_len() / PIECES_BYTES_MAX;
        let chunk = DeleteChunk::take(&mut row.wipes, &awaited, scale, &view).inspect_err(|_| lock.postpone_step())?;
        let last = row.wipes.is_empty();
        let (changes, subs) = if last {
            row.ranges.clear();
            // A row written before 0.4.0 still has the other changes.
            chunk.into_changes(std::mem::take(&mut row.changes), std::mem::take(&mut row.subs))
        } else {
            chunk.into_changes(Vec::new(), Vec::new())
        };
        lock.delete_range.has_stepped = true;
        lock.delete_range.keys_left = lock.delete_range.keys_left.map(|keys| keys.saturating_sub(changes.len() as u64));
        let stays = !last || !row.shares.is_empty();
        let seq = self.cross_term.next_seq();
        lock.next = stays.then(|| (seq, row.clone()));
        if last {
            lock.ended = Some(seq);
            // The keys are unlocked now, so evaluations must see these changes. The earlier ones are applied.
            self.leader_state.overlay.push_known(seq, revision, &changes);
        }
        let locks = vec![LockRow { key, token: Some(token), lock: stays.then_some(row) }];
        let item = EvaluatedItem::new(None, region_response::Result::Commit(CommitResponse {}), seq);
        self.leader_state.push(EvaluatedItem {
            revision_source: RevisionSource::Known(revision),
            changes,
            subs,
            locks,
            ..item
        });
        if last {
            self.leader_state.queue.unpark_at(freed);
        }
        Ok(())
    }
}

impl<R, W> LeaderState<R, W> {
    /// Rejects the requests that wait for a wipe which has advanced, so that their senders repeat them instead of timing out.
    pub fn report_delete_progress(&mut self, effects: &mut Vec<Effect<R, W>>) {
        for lock in self
            .locks
            .iter_mut()
            .filter(|lock| lock.delete_range.has_stepped && lock.age.is_multiple_of(PROGRESS_TICKS))
        {
            lock.delete_range.has_stepped = false;
            let waits = |parked: &ParkedCommand<R>| {
                matches!(parked.queued.command, Command::Evaluate(_) | Command::Lock(_)) && lock.parks(parked)
            };
            effects.extend(self.queue.evict_parked(waits).into_iter().map(|to| reject(to, delete_in_progress())));
        }
    }
}

impl<R, W> Pipeline<R, W> {
    /// The large deletes that this leader is applying, taken together.
    pub fn running_delete(&self) -> Option<RunningDelete> {
        let running: Vec<&TxnLock> =
            self.state.leader_state()?.locks.iter().filter(|lock| lock.is_deleting_range()).collect();
        let revision = running.iter().map(|lock| lock.row.revision).min()?;
        Some(RunningDelete { revision, keys_left: running.iter().map(|lock| lock.delete_range.keys_left).sum() })
    }
}

impl TxnLock {
    /// Whether the lock's transaction has committed, and has ranges left to delete in this region.
    pub fn is_deleting_range(&self) -> bool {
        self.row.revision > 0 && !self.row.wipes.is_empty()
    }

    /// The ranges whose keys are all deleted, but not wiped yet.
    pub fn deleted_ranges(&self) -> Option<&KeySet> {
        self.delete_range
            .locked
            .as_ref()
            .filter(|_| self.is_held() && self.row.wipes.iter().all(|range_delete| range_delete.lease == 0))
    }

    /// Whether `accesses` (true: writes) read a range with such keys. An evaluation would have to wait until they are wiped, but a
    /// coordinator reads without them (rule M9).
    pub fn hides_read_range(&self, accesses: &[(KeyRange, bool)]) -> bool {
        let Some(deleted) = self.deleted_ranges() else { return false };
        accesses.iter().any(|(span, writes)| !*writes && !span.is_single() && deleted.overlaps(span))
    }

    fn parks<R>(&self, parked: &ParkedCommand<R>) -> bool {
        parked.accesses.iter().any(|(span, writes)| self.conflicts_with(span, *writes))
    }

    /// The keys of the requests that the last chunk has freed.
    fn take_unblocked_keys<'p, R: 'p>(&mut self, parked: impl Iterator<Item = &'p ParkedCommand<R>>) -> KeySet {
        let Some(before) = self.delete_range.locked_before.take() else { return KeySet::default() };
        let accesses = parked.filter(|parked| !self.parks(parked)).flat_map(|parked| &parked.accesses);
        accesses.map(|(span, _)| span).filter(|span| before.overlaps(span)).cloned().collect()
    }

    /// What the next chunk should begin with, in order of arrival. Single keys come first, because a range may fill many chunks.
    fn awaited<'p, R: 'p>(&self, parked: impl Iterator<Item = &'p ParkedCommand<R>>) -> Vec<KeyRange> {
        let Some(locked) = &self.delete_range.locked else { return Vec::new() };
        let mut awaited: Vec<&KeyRange> = Vec::new();
        for ParkedCommand { accesses, .. } in parked {
            let spans = accesses.iter().map(|(span, _)| span);
            awaited.extend(spans.filter(|span| locked.overlaps(span)).take(AWAITED_BY_ONE_MAX));
        }
        awaited.sort_by_key(|span| !span.is_single());
        awaited.into_iter().take(AWAITED_MAX).cloned().collect()
    }
}

/// The number of keys in the ranges of `range_deletes`, unless they cannot be read, or the ranges are too many.
fn count(range_deletes: &[RangeDelete], view: &OverlayView<'_>) -> Option<u64> {
    let ranges = || range_deletes.iter().map(range_of);
    if ranges().filter(|range| !range.is_single()).nth(COUNTED_RANGES_MAX).is_some() {
        return None;
    }
    ranges().map(|range| if range.is_single() { Some(1) } else { view.count(&range).ok() }).sum()
}

fn range_of(range_delete: &RangeDelete) -> KeyRange {
    KeyRange { start: range_delete.start.clone(), end: range_delete.end.clone() }
}

/// What `lock` has left to wipe in `spans`, for a read at `revision`. See [`crate::pipeline::Pipeline::pending_range_deletes`].
pub fn remaining_ranges(
    lock: &TxnLock,
    spans: &[KeyRange],
    revision: i64,
    base: &dyn BaseView,
) -> Result<Vec<KeyRange>, ReadBlocker> {
    let mut left = Vec::new();
    for range_delete in lock.pending_deletes_at(revision).unwrap_or_default() {
        let range = range_of(range_delete);
        for span in spans.iter().map(|span| range.intersect(span)).filter(|span| !span.is_empty()) {
            if range_delete.lease == 0 {
                left.push(span);
                continue;
            }
            let read = base.attached(range_delete.lease, &span, &mut |key, _| {
                left.push(KeyRange::single(key.clone()));
                if left.len() > delete_chunk_keys() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            // The wipe needs the same data, and reports if it cannot be read.
            if read.is_err() || left.len() > delete_chunk_keys() {
                return Err(ReadBlocker::Share(lock.token()));
            }
            // A step that is being applied may have taken a key out of the index that the reader would still see.
            if let Some((seq, next)) = &lock.next
                && !next.wipes.iter().any(|rest| range_of(rest).contains_range(&span))
            {
                return Err(ReadBlocker::InFlight(*seq));
            }
        }
    }
    Ok(left)
}
