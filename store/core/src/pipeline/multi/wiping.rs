//! Large shares, which wipe ranges, are done in chunks of [`WIPE_KEYS`]. The lock hides what is half done. Its row contains the progress,
//! so any later leader can continue (rule M8). The share's other changes lie outside these ranges, and are applied first.
//!
//! A request within this region need not wait for the end. The next chunk begins at the key that it waits for, and it passes the lock once
//! none of its keys is left to wipe. All others that wait hear now and then that the wipe advances, and ask again.

use std::ops::ControlFlow;

use braid_proto::key::KeyRange;
use braid_proto::pb::{Change, CommitResponse, LockRow, LockToken, Share, Wipe, region_response};
use braid_world::world;
use bytes::Bytes;
use prost::Message as _;

use super::{Blocker, Lock};
use crate::pipeline::answers::{refuse, wiping};
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::queue::Parked;
use crate::pipeline::reign::Reign;
use crate::pipeline::unproposed::{Item, Numbering};
use crate::pipeline::{Effect, Work};
use crate::view::{BaseView, Damaged, View};

/// The number of keys that one entry of a wipe deletes. Applying them takes a few milliseconds, for which other regions have to wait.
pub const WIPE_KEYS: usize = 256;

/// The size of the keys, in bytes, after which such an entry gets no more of them. A key can be longer than a megabyte, and an entry that
/// is too large is refused.
const WIPE_BYTES: usize = 1 << 20;

/// Each step writes the ranges that are left. So they are not cut into more than these, or beyond this size of their bounds.
const PIECES_MAX: usize = 128;
const PIECES_BYTES_MAX: usize = 64 << 10;
/// Waiting requests that a step looks at, oldest first.
const WAITERS_MAX: usize = 256;
/// Ticks between two reports of progress to waiting requests. Far less than their timeout.
pub const PROGRESS_TICKS: u32 = 4;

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
        let Ok((mut changes, mut subs)) = wipe(&mut wipes, 0, 1, &self.view()) else { return share };
        if !wipes.is_empty() || changes.iter().map(|change| change.key.len()).sum::<usize>() > WIPE_BYTES {
            return share;
        }
        add_in_order(&mut changes, &mut subs, share.changes, share.subs);
        Share { key: share.key, token: share.token, changes, subs, wipes }
    }

    /// Does the next step of a transaction that wipes ranges here.
    pub fn step(&mut self, token: LockToken) -> Result<(), Damaged> {
        let Some(lock) = self.reign.locks.get(token).filter(|lock| lock.has_next_step()) else { return Ok(()) };
        let mut row = lock.row.clone();
        // A delivered share is applied in its region, so no later leader needs it.
        row.shares.retain(|share| lock.undelivered.contains(&share.token.unwrap_or_default()));
        let (key, revision, freed) = (lock.row_key(), row.revision, lock.keys());
        let (awaited, passing) = waiters(lock, self.reign.queue.parked());
        if !passing.is_empty() {
            self.reign.queue.unpark_at(Some(passing.into_iter().collect()));
        }
        let first = awaited.map_or(Ok(0), |key| cut_at(&mut row.wipes, key, &self.view()));
        // Each step rewrites the row. That of a transaction with many operations is large, so it takes fewer steps.
        let scale = 1 + row.encoded_len() / PIECES_BYTES_MAX;
        let wiped = first.and_then(|first| wipe(&mut row.wipes, first, scale, &self.view()));
        let lock = self.reign.locks.get_mut(token).expect("found above");
        let (mut changes, mut subs) = wiped.inspect_err(|_| lock.put_off_step())?;
        lock.has_stepped = true;
        let last = row.wipes.is_empty();
        if last {
            // A leader before version 0.4.0 leaves the other changes in the row.
            add_in_order(&mut changes, &mut subs, std::mem::take(&mut row.changes), std::mem::take(&mut row.subs));
            row.ranges.clear();
        }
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
        for lock in self.locks.iter_mut().filter(|lock| lock.has_stepped && lock.age.is_multiple_of(PROGRESS_TICKS)) {
            lock.has_stepped = false;
            let waits = |parked: &Parked<R>| {
                matches!(parked.queued.work, Work::Evaluate(_) | Work::Lock(_)) && lock.parks(parked)
            };
            effects.extend(self.queue.send_back(waits).into_iter().map(|to| refuse(to, wiping())));
        }
    }
}

impl Work {
    /// Whether it needs only its own keys to be wiped. Not with a lease, which could not end before the lock does.
    pub(in crate::pipeline) fn may_pass_wipes(&self) -> bool {
        matches!(self, Self::Evaluate(request) if !request.attaches())
    }
}

impl Lock {
    /// Whether all that its transaction does to `spans` is applied, although it still wipes other keys.
    pub fn has_wiped(&self, spans: &[(KeyRange, bool)]) -> bool {
        let is_left = |wipe: &Wipe| {
            let left = range_of(wipe);
            spans.iter().any(|(span, _)| left.overlaps(span))
        };
        self.plain_wipes().is_some_and(|wipes| !wipes.iter().any(is_left))
    }

    /// The ranges whose keys are all deleted, but not wiped yet.
    pub fn deleted_ranges(&self) -> impl Iterator<Item = KeyRange> + '_ {
        self.plain_wipes().unwrap_or_default().iter().map(range_of)
    }

    /// What is left to wipe, if its transaction has happened and has only whole ranges left to delete.
    fn plain_wipes(&self) -> Option<&[Wipe]> {
        self.wiped_at(i64::MAX).filter(|wipes| !wipes.is_empty() && wipes.iter().all(|wipe| wipe.lease == 0))
    }

    fn parks<R>(&self, parked: &Parked<R>) -> bool {
        parked.accesses.iter().any(|(span, writes)| self.conflicts_with(span, *writes))
    }
}

/// Of the requests that wait for `lock`: the first single key that one of them still needs, and the keys of those that can pass now.
fn waiters<'p, R: 'p>(lock: &Lock, parked: impl Iterator<Item = &'p Parked<R>>) -> (Option<Bytes>, Vec<KeyRange>) {
    let (mut awaited, mut passing) = (None, Vec::new());
    if lock.plain_wipes().is_none() {
        return (awaited, passing);
    }
    let waiting = parked.filter(|parked| parked.queued.work.may_pass_wipes() && lock.parks(parked));
    for Parked { accesses, .. } in waiting.take(WAITERS_MAX) {
        if lock.has_wiped(accesses) {
            passing.extend(accesses.iter().map(|(span, _)| span.clone()));
        } else if awaited.is_none() {
            let left = accesses.iter().find(|access| !lock.has_wiped(std::slice::from_ref(*access)));
            awaited = left.filter(|(span, _)| span.is_single()).map(|(span, _)| span.start.clone());
        }
    }
    (awaited, passing)
}

/// Cuts the range with `key` in two at that key, if it may. Returns the position of the range that has the key. Ranges stay in the order
/// of their sub-revisions, so that a leader of any version can continue.
fn cut_at(wipes: &mut Vec<Wipe>, key: Bytes, view: &View<'_>) -> Result<usize, Damaged> {
    let Some(at) = wipes.iter().position(|wipe| range_of(wipe).contains(&key)) else { return Ok(0) };
    let bytes = wipes.iter().map(|wipe| wipe.start.len() + wipe.end.len()).sum::<usize>() + 2 * key.len();
    let has_room = wipes.len() < PIECES_MAX && bytes <= PIECES_BYTES_MAX;
    if !has_room || wipes[at].start == key || !view.base.counts_quickly() {
        return Ok(at);
    }
    let before = Wipe { end: key.clone(), ..wipes[at].clone() };
    wipes[at].first_sub += view.count(&range_of(&before))? as u32;
    wipes[at].start = key;
    wipes.insert(at, before);
    Ok(at + 1)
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
                && next.wipes.first().is_none_or(|rest| span.start < rest.start)
            {
                return Err(Blocker::InFlight(*seq));
            }
        }
    }
    Ok(left)
}

/// Takes the next keys to delete, from the range at `first` on, and `scale` times as many as usual. What remains is left in `wipes`.
fn wipe(
    wipes: &mut Vec<Wipe>,
    first: usize,
    scale: usize,
    view: &View<'_>,
) -> Result<(Vec<Change>, Vec<u32>), Damaged> {
    let (mut changes, mut subs) = (Vec::new(), Vec::new());
    let (mut done, mut bytes) = (0, 0);
    for next in &mut wipes[first..] {
        let range = range_of(next);
        let mut more = false;
        view.wiped(next.lease, &range, &mut |key, record| {
            more = is_wipe_full(changes.len() / scale, bytes);
            if more {
                next.start = key.clone();
                return ControlFlow::Break(());
            }
            bytes += wipe_bytes(key, &record.value);
            let supersedes = record.mod_revision;
            changes.push(Change { key: key.clone(), supersedes, delete: true, ..Change::default() });
            subs.push(next.first_sub);
            next.first_sub += 1;
            ControlFlow::Continue(())
        })?;
        if more {
            break;
        }
        done += 1;
    }
    wipes.drain(first..first + done);
    Ok((changes, subs))
}

/// Adds changes, in the order of their sub-revisions.
fn add_in_order(changes: &mut Vec<Change>, subs: &mut Vec<u32>, more: Vec<Change>, more_subs: Vec<u32>) {
    if more.is_empty() {
        return;
    }
    let first = std::mem::take(subs).into_iter().zip(std::mem::take(changes));
    let mut all: Vec<_> = first.chain(more_subs.into_iter().zip(more)).collect();
    all.sort_unstable_by_key(|(sub, _)| *sub);
    (*subs, *changes) = all.into_iter().unzip();
}
