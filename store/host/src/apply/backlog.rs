//! Applies a follower's backlog in small pieces, between which the entries of other regions pass. Pure.

use std::collections::{BTreeMap, VecDeque};

use braid_world::world;

use crate::log::peer_storage::entry_bytes;
use crate::tasks::CommittedEntries;

/// About 10 ms of small updates.
const PIECE_BYTES: usize = 128 << 10;

#[derive(Default)]
pub(super) struct ApplyBacklog {
    /// No queue is empty.
    regions: BTreeMap<u64, VecDeque<CommittedEntries>>,
    /// The region of the last piece.
    last: u64,
    /// Tasks of the apply thread that go before the next piece: those that were queued when the last one ended.
    pub tasks_ahead: usize,
}

impl ApplyBacklog {
    /// Returns the entries if they should be applied now. Otherwise they are queued behind those of their region.
    pub fn admit(&mut self, mut committed: CommittedEntries) -> Option<CommittedEntries> {
        let piece_bytes = world::limit(PIECE_BYTES);
        let is_bulk = committed.bytes > piece_bytes && committed.done.is_empty() && committed.lead.is_none();
        if !is_bulk && !self.regions.contains_key(&committed.region) {
            return Some(committed);
        }
        let queue = self.regions.entry(committed.region).or_default();
        if !is_bulk {
            queue.push_back(committed);
            return None;
        }
        let mut entries = std::mem::take(&mut committed.entries).into_iter().peekable();
        while entries.peek().is_some() {
            let mut piece = CommittedEntries { entries: Vec::new(), done: Vec::new(), bytes: 0, ..committed };
            while let Some(entry) = entries.next_if(|_| piece.bytes <= piece_bytes) {
                piece.bytes += entry_bytes(&entry);
                piece.entries.push(entry);
            }
            queue.push_back(piece);
        }
        None
    }

    /// The next piece. Regions take turns.
    pub fn take_piece(&mut self) -> Option<CommittedEntries> {
        self.last = *self.regions.range(self.last + 1..).chain(&self.regions).next()?.0;
        let mut queue = self.regions.remove(&self.last)?;
        let mut piece = queue.pop_front()?;
        // Small groups must leave faster than they arrive.
        while queue.front().is_some_and(|next| piece.bytes + next.bytes <= world::limit(PIECE_BYTES)) {
            piece.append(queue.pop_front()?);
        }
        if !queue.is_empty() {
            self.regions.insert(self.last, queue);
        }
        Some(piece)
    }

    /// All pieces of `region`, or of all regions.
    pub fn take_all(&mut self, region: Option<u64>) -> VecDeque<CommittedEntries> {
        match region {
            Some(region) => self.regions.remove(&region).unwrap_or_default(),
            None => std::mem::take(&mut self.regions).into_values().flatten().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use raft::eraftpb::Entry;

    use super::*;

    fn committed(region: u64, indexes: Range<u64>) -> CommittedEntries {
        let entry = |index| Entry { index, data: vec![0; PIECE_BYTES / 2].into(), ..Entry::default() };
        let entries: Vec<_> = indexes.map(entry).collect();
        let bytes = entries.iter().map(entry_bytes).sum();
        CommittedEntries { region, peer: 1, entries, done: Vec::new(), lead: None, bytes, can_wait: true }
    }

    #[test]
    fn other_regions_pass_a_backlog_and_its_own_entries_do_not() {
        let mut backlog = ApplyBacklog::default();
        let groups = [committed(7, 0..4), committed(8, 0..1), committed(7, 4..5), committed(9, 0..3)];
        assert_eq!(groups.map(|group| backlog.admit(group).is_some()), [false, true, false, false]);
        let pieces = std::iter::from_fn(|| backlog.take_piece());
        let pieces: Vec<_> = pieces.map(|piece| (piece.region, piece.entries[0].index, piece.entries.len())).collect();
        assert_eq!(pieces, [(7, 0, 2), (9, 0, 2), (7, 2, 2), (9, 2, 1), (7, 4, 1)]);
        assert!(backlog.admit(committed(7, 5..6)).is_some());
    }
}
