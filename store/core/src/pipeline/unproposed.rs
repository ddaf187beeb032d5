//! Evaluated items that are not proposed yet, in order of evaluation. As many as fit into one raft entry leave together, as a batch. While
//! one batch waits for its numbers, the other items wait behind it.

use std::collections::VecDeque;

use braid_common::budget::MemoryCharge;
use braid_proto::pb::{Change, LeaseRow, LoadedRows, LockRow, TxnEffect, TxnId, region_response};
use prost::Message;

use super::{BATCH_ITEMS_MAX, BatchId};

/// How an item gets its revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevisionSource {
    /// It changes nothing, and takes a bound.
    Bound,
    /// It takes the next number.
    Own,
    /// It changes keys at a revision that was assigned elsewhere.
    Known(i64),
    /// It changes no keys, but its response contains a bound.
    ResponseBound,
    /// It changes no keys, and needs no revision.
    None,
}

/// How soon an item needs its entry. Items keep their order, so each takes those before it along.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// It begins a commit group, even while larger ones are under way.
    Eager,
    /// It begins a commit group.
    Urgent,
    /// It waits a moment for a commit group that it can share.
    Deferrable,
    /// No client waits for it, so it waits longer.
    Deferred,
    /// It waits for the region's next entry, or until [`UnproposedItems::schedule_idle`].
    Idle,
}

/// Evaluated work.
pub struct EvaluatedItem<R> {
    /// The recipient of the response, if there is one.
    pub to: Option<R>,
    /// The response, with placeholders.
    pub response: region_response::Result,
    pub revision_source: RevisionSource,
    /// How soon it needs its entry.
    pub urgency: Urgency,
    pub changes: Vec<Change>,
    /// The sub-revisions of the changes. If empty, they are numbered in order.
    pub subs: Vec<u32>,
    /// Restored transactions of another cluster, at their own revisions.
    pub restored: Vec<TxnEffect>,
    /// Restored keys with their history, as rows.
    pub loaded: Option<LoadedRows>,
    /// Its position among everything that is written. 0 if it only takes a bound.
    pub seq: u64,
    /// The rows of locks that it writes. If it decides a transaction, the revision in its row is filled in once it is known.
    pub locks: Vec<LockRow>,
    /// The lease records that it writes.
    pub leases: Vec<LeaseRow>,
    /// For a bound: the newest write in flight that the response depends on.
    pub depends_on: Option<u64>,
    /// For a bound: the transaction whose locks in other regions must last until the bound arrives, and the seq that its coordinator knew.
    pub under_locks: Option<Box<(TxnId, u64)>>,
    /// Its placeholders refer only to writes above this seq. Set when it is pushed.
    pub applied_seq: u64,
    /// The size of what it writes in bytes. Set when it is pushed.
    pub bytes: usize,
    /// For the values that it replaces. It limits how many of them one entry has to move.
    pub _charge: MemoryCharge,
}

impl<R> EvaluatedItem<R> {
    /// An item that changes nothing, takes no number and depends on no write.
    pub fn new(to: Option<R>, response: region_response::Result, seq: u64) -> Self {
        Self {
            to,
            response,
            revision_source: RevisionSource::None,
            urgency: Urgency::Urgent,
            changes: Vec::new(),
            subs: Vec::new(),
            restored: Vec::new(),
            loaded: None,
            seq,
            locks: Vec::new(),
            leases: Vec::new(),
            depends_on: None,
            under_locks: None,
            applied_seq: 0,
            bytes: 0,
            _charge: MemoryCharge::default(),
        }
    }

    fn skips_sequencer(&self) -> bool {
        matches!(self.revision_source, RevisionSource::Known(_) | RevisionSource::None)
    }
}

/// Items for one entry.
pub struct ItemBatch<R> {
    /// In order.
    pub items: Vec<EvaluatedItem<R>>,
    pub bytes: usize,
    /// Whether it is proposed without asking the sequencer.
    pub skips_sequencer: bool,
}

struct AwaitedBatch<R> {
    id: BatchId,
    batch: ItemBatch<R>,
    /// The newest revision that this process had heard of before it requested the numbers.
    max_seen_revision: i64,
}

pub struct UnproposedItems<R> {
    ready: VecDeque<EvaluatedItem<R>>,
    ready_bytes: usize,
    /// How many of `ready` have each urgency.
    by_urgency: [usize; 5],
    requested: Option<AwaitedBatch<R>>,
}

impl<R> UnproposedItems<R> {
    pub fn new() -> Self {
        Self { ready: VecDeque::new(), ready_bytes: 0, by_urgency: [0; 5], requested: None }
    }

    pub fn push(&mut self, mut item: EvaluatedItem<R>) {
        let bytes = |change: &Change| change.key.len() + change.value.len() + change.superseded.len() + 64;
        let changes: usize = item.changes.iter().map(bytes).sum();
        let locks: usize = item.locks.iter().map(Message::encoded_len).sum();
        let restored: usize = item.restored.iter().map(Message::encoded_len).sum();
        let loaded = item.loaded.as_ref().map_or(0, Message::encoded_len);
        item.bytes = changes + locks + restored + loaded + item.leases.iter().map(Message::encoded_len).sum::<usize>();
        self.ready_bytes += item.bytes;
        self.by_urgency[item.urgency as usize] += 1;
        self.ready.push_back(item);
    }

    pub fn count(&self, urgency: Urgency) -> usize {
        self.by_urgency[urgency as usize]
    }

    pub fn has_eager(&self) -> bool {
        self.count(Urgency::Eager) > 0
    }

    /// Makes idle items join the next commit group.
    pub fn schedule_idle(&mut self) {
        for item in self.ready.iter_mut().filter(|item| item.urgency == Urgency::Idle) {
            item.urgency = Urgency::Deferred;
            self.by_urgency[Urgency::Idle as usize] -= 1;
            self.by_urgency[Urgency::Deferred as usize] += 1;
        }
    }

    /// Removes the lock rows of item `seq`, unless it is in a batch already.
    pub fn drop_lock_rows(&mut self, seq: u64) {
        if let Some(item) = self.ready.iter_mut().find(|item| item.seq == seq) {
            item.locks.clear();
        }
    }

    /// Whether an item that is in no batch needs a number or a bound.
    pub fn needs_sequencer(&self) -> bool {
        !self.ready.iter().all(EvaluatedItem::skips_sequencer)
    }

    pub fn len(&self) -> usize {
        self.ready.len() + self.requested.as_ref().map_or(0, |asked| asked.batch.items.len())
    }

    pub fn is_empty(&self) -> bool {
        self.ready.is_empty() && !self.awaits_revisions()
    }

    /// Whether a batch waits for its numbers.
    pub fn awaits_revisions(&self) -> bool {
        self.requested.is_some()
    }

    pub fn bytes(&self) -> usize {
        self.ready_bytes + self.requested.as_ref().map_or(0, |asked| asked.batch.bytes)
    }

    /// If numbers are requested: they are greater than this.
    pub fn floor(&self) -> Option<i64> {
        let asked = self.requested.as_ref().filter(|asked| asked.batch.items.iter().any(|item| item.seq > 0));
        asked.map(|asked| asked.max_seen_revision)
    }

    /// Takes out the next batch, unless another one waits for its numbers. `group_needs_sequencer`: its commit group asks the sequencer in
    /// any case.
    pub fn next_batch(&mut self, group_needs_sequencer: bool, bytes_max: usize) -> Option<ItemBatch<R>> {
        // Urgent items that need no number do not wait for one, unless they come after an item that does. Others wait with their commit
        // group, which would otherwise take two syncs.
        let first = self.ready.front().filter(|_| !self.awaits_revisions())?;
        let is_numberless = first.skips_sequencer()
            && (matches!(first.urgency, Urgency::Eager | Urgency::Urgent) || !group_needs_sequencer);
        let mut items = Vec::with_capacity(self.ready.len().min(BATCH_ITEMS_MAX));
        let mut bytes = 0;
        while let Some(item) = self.ready.front() {
            let full = !items.is_empty() && bytes + item.bytes > bytes_max;
            if full || items.len() >= BATCH_ITEMS_MAX || (is_numberless && !item.skips_sequencer()) {
                break;
            }
            bytes += item.bytes;
            self.by_urgency[item.urgency as usize] -= 1;
            items.extend(self.ready.pop_front());
        }
        self.ready_bytes -= bytes;
        Some(ItemBatch { items, bytes, skips_sequencer: is_numberless })
    }

    /// The numbers of `batch` are requested under `id`. Returns how many it needs.
    pub fn request_revisions(&mut self, id: BatchId, batch: ItemBatch<R>, max_seen_revision: i64) -> u32 {
        let count = batch.items.iter().filter(|item| item.revision_source == RevisionSource::Own).count();
        self.requested = Some(AwaitedBatch { id, batch, max_seen_revision });
        count as u32
    }

    pub fn has_requested(&self, id: BatchId) -> bool {
        self.requested.as_ref().is_some_and(|asked| asked.id == id)
    }

    /// The items of batch `id`, if it waits for its numbers.
    pub fn requested(&self, id: BatchId) -> &[EvaluatedItem<R>] {
        self.requested.as_ref().filter(|asked| asked.id == id).map_or(&[][..], |asked| &asked.batch.items[..])
    }

    pub fn take_requested(&mut self, id: BatchId) -> Option<ItemBatch<R>> {
        self.requested.take_if(|asked| asked.id == id).map(|asked| asked.batch)
    }

    /// Takes out all items, in order. They will certainly not happen.
    pub fn take_all(&mut self) -> impl Iterator<Item = EvaluatedItem<R>> + use<R> {
        let Self { ready, requested: asked, .. } = std::mem::replace(self, Self::new());
        asked.map(|asked| asked.batch.items).unwrap_or_default().into_iter().chain(ready)
    }
}
