//! Queues restored data for the regions. Each region receives its data in order, independently of the others. Pure.
//!
//! ```text
//!  a part ── by region ──► add ─► queue: one load in flight, others wait ─► next ─► region ─┬─► done
//!                           │                                                               └─► split: spread again
//!                           └─ a queue overlaps: held until all queues are empty ─► released: spread again
//! ```
//!
//! A queue belongs to a region as it was when its first load arrived. Regions may be split and merged in the meantime. If loads in progress have
//! some of the keys of a new one, they have to arrive before it. Loads that wait in the same queue are combined, because each one costs its
//! region a write to the log.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use braid_common::budget::WRITE_COPIES;
use braid_proto::key::KeyRange;
use braid_proto::pb::RestoredTxn;
use bytes::Bytes;
use prost::Message as _;

/// Loads are combined up to this size.
const TOGETHER_MAX: usize = 4 << 20;

/// Data that is sent to a region together.
#[derive(Debug, Default)]
pub struct RestoreBatch {
    /// In order.
    pub txns: Vec<RestoredTxn>,
    /// Whether it is sorted by key, rather than by revision. `Gate::Since0_8`: from then on, commands send blocks instead.
    pub by_key: bool,
    /// Whether a region may have received all of it before.
    pub once_more: bool,
}

#[derive(Default)]
pub struct RestoreQueues {
    /// Queues by their start key. Empty ones are removed.
    queues: BTreeMap<Bytes, RestoreQueue>,
    /// Queues whose next load can be sent.
    ready: VecDeque<Bytes>,
    /// Loads that no queue can accept yet.
    held: VecDeque<RestoreBatch>,
}

/// A load to send to a region.
pub struct ReadyRestoreBatch {
    pub queue: Bytes,
    /// Its transactions.
    pub load: RestoreBatch,
}

struct RestoreQueue {
    end: Bytes,
    /// Loads with their sizes. The first may be in progress.
    loads: VecDeque<(RestoreBatch, usize)>,
}

impl RestoreQueues {
    pub fn add(&mut self, range: &KeyRange, load: RestoreBatch) {
        // The held loads may have the same keys.
        if !self.held.is_empty() || self.is_crossed(range) {
            self.held.push_back(load);
            return;
        }
        let queue = self.queues.entry(range.start.clone()).or_insert_with(|| {
            self.ready.push_back(range.start.clone());
            RestoreQueue { end: range.end.clone(), loads: VecDeque::new() }
        });
        let bytes = load.txns.iter().map(RestoredTxn::encoded_len).sum();
        queue.loads.push_back((load, bytes));
    }

    /// Whether a queue overlaps `range` without being equal to it.
    fn is_crossed(&self, range: &KeyRange) -> bool {
        if let Some(same) = self.queues.get(&range.start) {
            return same.end != range.end;
        }
        let before = self.queues.range::<Bytes, _>(..&range.start).next_back();
        let behind = self.queues.range::<Bytes, _>((Bound::Excluded(&range.start), Bound::Unbounded)).next();
        before.is_some_and(|(_, queue)| queue.end.is_empty() || queue.end > range.start)
            || behind.is_some_and(|(start, _)| range.end.is_empty() || *start < range.end)
    }

    /// The next load to send.
    pub fn next(&mut self) -> Option<ReadyRestoreBatch> {
        let name = self.ready.pop_front()?;
        let queue = self.queues.get_mut(&name)?;
        let (mut load, mut bytes) = queue.loads.pop_front()?;
        while let Some((more, size)) = queue.loads.front()
            && bytes + size <= TOGETHER_MAX
            && is_behind(more, &load)
        {
            bytes += size;
            load.txns.extend(queue.loads.pop_front()?.0.txns);
        }
        // The queue stays until the load has arrived.
        queue.loads.push_front((RestoreBatch::default(), bytes));
        Some(ReadyRestoreBatch { queue: name, load })
    }

    /// The current load of a queue has arrived.
    pub fn done(&mut self, name: Bytes) {
        let Some(queue) = self.queues.get_mut(&name) else { return };
        queue.loads.pop_front();
        match queue.loads.is_empty() {
            true => _ = self.queues.remove(&name),
            false => self.ready.push_back(name),
        }
    }

    /// The region of a queue no longer has all keys of `load`. Removes the queue, and returns the loads that have to be added again, in this
    /// order.
    pub fn cut(&mut self, name: &Bytes, load: RestoreBatch) -> Vec<RestoreBatch> {
        let mut anew = vec![load];
        if let Some(queue) = self.queues.remove(name) {
            anew.extend(queue.loads.into_iter().skip(1).map(|(load, _)| load));
        }
        anew.extend(self.held.drain(..));
        anew
    }

    /// If nothing is in progress any more, returns the held loads, to be added again in this order.
    pub fn released(&mut self) -> VecDeque<RestoreBatch> {
        if self.queues.is_empty() { std::mem::take(&mut self.held) } else { VecDeque::new() }
    }
}

/// Maximum bytes in progress with a budget of this size. Loads take as much memory as writes, and get half. The command
/// keeps to it.
pub fn bytes_max(budget: usize) -> usize {
    budget / WRITE_COPIES / 2
}

/// Whether everything in `more` happened after `load`.
fn is_behind(more: &RestoreBatch, load: &RestoreBatch) -> bool {
    !more.by_key
        && !load.by_key
        && more.txns.first().zip(load.txns.last()).is_some_and(|(next, last)| next.revision > last.revision)
}

#[cfg(test)]
mod tests;
