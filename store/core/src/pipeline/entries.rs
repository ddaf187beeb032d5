//! Proposed entries that have not ended. They may still be committed, no matter who leads then, and their clients are answered only when
//! the outcome is known. So they do not belong to a leadership.

use std::collections::VecDeque;

use braid_proto::id::Term;
use braid_proto::pb::region_response;

use super::{EAGER_ENTRIES_IN_FLIGHT_MAX, ENTRIES_IN_FLIGHT_MAX, EntryId};

pub struct ProposedEntry<R> {
    /// Its id, for reporting the outcome.
    pub id: EntryId,
    /// The term in which it was proposed.
    pub term: Term,
    /// The newest seq in it.
    pub seq: u64,
    /// The lowest of its revisions that hold back the region's frontier, if there are any.
    pub lowest: Option<i64>,
    pub items: usize,
    pub bytes: usize,
    /// The responses to send when it is applied.
    pub responses: Vec<(R, region_response::Result)>,
}

/// All proposed entries, in the order of the log.
pub struct ProposedEntries<R> {
    in_flight: VecDeque<ProposedEntry<R>>,
    bytes: usize,
}

impl<R> ProposedEntries<R> {
    pub fn new() -> Self {
        Self { in_flight: VecDeque::new(), bytes: 0 }
    }

    pub fn push(&mut self, entry: ProposedEntry<R>) {
        self.bytes += entry.bytes;
        self.in_flight.push_back(entry);
    }

    /// Takes out the entry `id`, which has ended.
    pub fn take(&mut self, id: EntryId) -> Option<ProposedEntry<R>> {
        let position = self.in_flight.iter().position(|entry| entry.id == id)?;
        let ended = self.in_flight.remove(position)?;
        self.bytes -= ended.bytes;
        Some(ended)
    }

    /// Whether another entry, with this many requests, may be proposed now. Each entry costs all replicas the same, no matter how much it
    /// contains. So an entry must have at least as many requests as the last one in flight. Then few large entries carry a heavy load.
    /// An entry with an eager item may be of any size: the store's commit groups pace those.
    pub fn may_propose(&self, items: usize, is_eager: bool) -> bool {
        if is_eager {
            return self.in_flight.len() < EAGER_ENTRIES_IN_FLIGHT_MAX;
        }
        let last = self.in_flight.back().map_or(0, |entry| entry.items);
        self.in_flight.len() < ENTRIES_IN_FLIGHT_MAX && items >= last
    }

    pub fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub fn len(&self) -> usize {
        self.in_flight.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The newest seq that was proposed and is not known to have ended.
    pub fn newest(&self) -> Option<u64> {
        self.in_flight.back().map(|entry| entry.seq)
    }

    /// The lowest revision that holds back the region's frontier, if there is one.
    pub fn lowest(&self) -> Option<i64> {
        self.in_flight.iter().filter_map(|entry| entry.lowest).min()
    }
}
