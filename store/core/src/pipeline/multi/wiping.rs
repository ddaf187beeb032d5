//! Large shares, which wipe ranges, are done in chunks of [`WIPE_KEYS`]. The lock hides what is half done. Its row contains the progress,
//! so any later leader can continue (rule M8).

use std::ops::ControlFlow;

use braid_proto::key::KeyRange;
use braid_proto::pb::{Change, CommitResponse, LockRow, LockToken, Wipe, region_response};
use braid_proto::world;

use super::{Blocker, Lock};
use crate::pipeline::evaluate::Evaluator;
use crate::pipeline::unproposed::{Item, Numbering};
use crate::view::{BaseView, Damaged, View};

/// The number of keys that one entry of a wipe deletes. Applying them takes a few milliseconds, for which other regions have to wait.
pub const WIPE_KEYS: usize = 256;

/// The size of the keys, in bytes, after which such an entry gets no more of them. A key can be longer than a megabyte, and an entry that
/// is too large is refused.
const WIPE_BYTES: usize = 1 << 20;

/// See [`WIPE_KEYS`].
pub fn wiped_at_once() -> usize {
    world::limit(WIPE_KEYS)
}

/// Whether an entry that deletes this many keys, with this size in total, gets no more.
pub fn is_wipe_full(keys: usize, bytes: usize) -> bool {
    keys >= wiped_at_once() || bytes >= WIPE_BYTES
}

impl<R, W> Evaluator<'_, R, W> {
    /// Does the next step of a transaction that wipes ranges here.
    pub fn step(&mut self, token: LockToken) -> Result<(), Damaged> {
        let Some(lock) = self.reign.locks.get(token).filter(|lock| lock.has_next_step()) else { return Ok(()) };
        let mut row = lock.row.clone();
        let (key, revision, freed) = (lock.row_key(), row.revision, lock.keys());
        let wiped = wipe(&mut row.wipes, &self.view());
        let lock = self.reign.locks.get_mut(token).expect("found above");
        let (mut changes, mut subs) = wiped.inspect_err(|_| lock.put_off_step())?;
        let last = row.wipes.is_empty();
        if last {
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

/// What `lock` has left to wipe in `spans`, for a read at `revision`. See [`crate::pipeline::Pipeline::wiped`].
pub fn left(lock: &Lock, spans: &[KeyRange], revision: i64, base: &dyn BaseView) -> Result<Vec<KeyRange>, Blocker> {
    let mut left = Vec::new();
    for wipe in lock.wiped_at(revision).unwrap_or_default() {
        let range = KeyRange { start: wipe.start.clone(), end: wipe.end.clone() };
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

/// Takes the next keys to delete. What remains is left in `wipes`.
fn wipe(wipes: &mut Vec<Wipe>, view: &View<'_>) -> Result<(Vec<Change>, Vec<u32>), Damaged> {
    let (mut changes, mut subs) = (Vec::new(), Vec::new());
    let (mut done, mut bytes) = (0, 0);
    for next in wipes.iter_mut() {
        let range = KeyRange { start: next.start.clone(), end: next.end.clone() };
        let mut more = false;
        view.wiped(next.lease, &range, &mut |key, record| {
            more = is_wipe_full(changes.len(), bytes);
            if more {
                next.start = key.clone();
                return ControlFlow::Break(());
            }
            bytes += key.len();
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
    wipes.drain(..done);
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
