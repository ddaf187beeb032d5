//! The newest changes of a region, in memory, in the order in which they were applied.
//!
//! A read at R is nearly always a read at a bound from a moment ago; these are the changes since. Changes are stored in chunks, with their
//! keys packed one after the other: a key that shared the raft entry's buffer would keep the whole entry in memory. A clone shares the
//! chunks; adding to a shared one copies the last chunk.
//!
//! Limited to [`CHUNKS_MAX`] chunks of [`CHUNK_ROWS`] changes, or fewer if their keys are long. Chunks are also dropped after some
//! seconds, so an idle region has none. If a chunk is dropped, the revision above which the rest is complete rises (rule F5).

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use braid_proto::key::KeyRange;
use braid_world::world;

use super::changes::{AppliedChange, ChangeKind};

/// Changes in a chunk. Adding to a shared chunk copies this many at most, about 16 KiB.
pub const CHUNK_ROWS: usize = 256;
/// Bytes of keys after which a chunk is full, too. A key can have as many bytes as a request.
const CHUNK_KEY_BYTES: usize = 64 << 10;
/// Chunks of a region: about 250 KiB with keys of 40 bytes.
pub const CHUNKS_MAX: usize = 16;

/// The newest changes. See the module's documentation.
#[derive(Clone, Debug)]
pub struct RecentChanges {
    chunks: VecDeque<Arc<ChangeChunk>>,
    /// Exclusive: every change applied above this revision is here. Only increases.
    complete_above: i64,
}

#[derive(Clone, Debug, Default)]
struct ChangeChunk {
    rows: Vec<RecentChange>,
    keys: Vec<u8>,
    /// Newest revision in it.
    newest: i64,
}

#[derive(Clone, Copy, Debug)]
struct RecentChange {
    revision: i64,
    sub: u32,
    /// Where its key ends in the chunk's keys. It begins where the previous one ends.
    key_end: u32,
    kind: ChangeKind,
}

impl RecentChanges {
    /// Starts empty, and complete above `applied`, the newest revision applied so far.
    pub fn new(applied: i64) -> Self {
        Self { chunks: VecDeque::new(), complete_above: applied }
    }

    /// Every change applied above this revision is here.
    pub fn complete_above(&self) -> i64 {
        self.complete_above
    }

    pub fn push(&mut self, change: AppliedChange<'_>) {
        let AppliedChange { revision, sub, kind, key } = change;
        if self.chunks.back().is_none_or(|chunk| chunk.is_full()) {
            self.chunks.push_back(Arc::default());
            if self.chunks.len() > world::limit(CHUNKS_MAX) {
                self.drop_oldest();
            }
        }
        let Some(chunk) = self.chunks.back_mut() else { return };
        let chunk = Arc::make_mut(chunk);
        chunk.keys.extend_from_slice(key);
        chunk.rows.push(RecentChange { revision, sub, key_end: chunk.keys.len() as u32, kind });
        chunk.newest = chunk.newest.max(revision);
    }

    /// Visits the changes above `after`, in the order in which they were applied.
    pub fn visit_after(
        &self,
        after: i64,
        visit: &mut dyn FnMut(AppliedChange<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        for chunk in self.chunks.iter().filter(|chunk| chunk.newest > after) {
            chunk.changes().filter(|change| change.revision > after).try_for_each(&mut *visit)?;
        }
        ControlFlow::Continue(())
    }

    /// How many changes [`Self::visit_after`] looks at.
    pub fn count_after(&self, after: i64) -> usize {
        self.chunks.iter().filter(|chunk| chunk.newest > after).map(|chunk| chunk.rows.len()).sum()
    }

    /// The changes of a merged region: `theirs` for the keys that came with `taken`, and these for all others. Each side may also have
    /// changes of the other's keys, from before a split, but not all of them.
    pub fn merged(&self, theirs: &Self, taken: &KeyRange) -> Self {
        let mut merged = Self::new(self.complete_above.max(theirs.complete_above));
        let mut ours = self.changes().filter(|change| !taken.contains(change.key)).peekable();
        for change in theirs.changes().filter(|change| taken.contains(change.key)) {
            // Roughly by revision, so that the oldest changes are dropped first.
            while let Some(older) = ours.next_if(|ours| ours.revision <= change.revision) {
                merged.push(older);
            }
            merged.push(change);
        }
        ours.for_each(|change| merged.push(change));
        merged
    }

    fn changes(&self) -> impl Iterator<Item = AppliedChange<'_>> {
        self.chunks.iter().flat_map(|chunk| chunk.changes())
    }

    /// The newest revision in the oldest chunk; `None` if there is no chunk.
    pub fn first_chunk_ends(&self) -> Option<i64> {
        self.chunks.front().map(|chunk| chunk.newest)
    }

    /// Drops the oldest chunks, as long as they have nothing above `revision`.
    pub fn forget_upto(&mut self, revision: i64) {
        while self.first_chunk_ends().is_some_and(|newest| newest <= revision) {
            self.drop_oldest();
        }
    }

    pub fn clear(&mut self) {
        while !self.chunks.is_empty() {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(chunk) = self.chunks.pop_front() {
            self.complete_above = self.complete_above.max(chunk.newest);
        }
    }
}

impl ChangeChunk {
    fn changes(&self) -> impl Iterator<Item = AppliedChange<'_>> {
        let mut key_start = 0;
        self.rows.iter().map(move |row| {
            let key_end = row.key_end as usize;
            let key = &self.keys[std::mem::replace(&mut key_start, key_end)..key_end];
            AppliedChange { revision: row.revision, sub: row.sub, kind: row.kind, key }
        })
    }

    fn is_full(&self) -> bool {
        self.rows.len() >= world::limit(CHUNK_ROWS) || self.keys.len() >= CHUNK_KEY_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(revision: i64, key: &[u8]) -> AppliedChange<'_> {
        AppliedChange { revision, sub: 0, kind: ChangeKind::Updated, key }
    }

    fn after(recent: &RecentChanges, revision: i64) -> Vec<(i64, Vec<u8>)> {
        let mut seen = Vec::new();
        _ = recent.visit_after(revision, &mut |change| {
            seen.push((change.revision, change.key.to_vec()));
            ControlFlow::Continue(())
        });
        seen
    }

    #[test]
    fn changes_above_a_revision_come_in_order() {
        let mut recent = RecentChanges::new(9);
        for revision in 10..2000 {
            recent.push(change(revision, format!("k{revision}").as_bytes()));
        }
        assert_eq!(recent.complete_above(), 9);
        for at in [9, 10, 500, 1998, 1999, 3000] {
            let expected: Vec<_> = (at + 1..2000).map(|r| (r, format!("k{r}").into_bytes())).collect();
            assert_eq!(after(&recent, at), expected);
        }
    }

    #[test]
    fn a_late_low_revision_is_found_and_hides_nothing() {
        let mut recent = RecentChanges::new(0);
        for revision in [100, 101, 99, 102] {
            recent.push(change(revision, b"k"));
        }
        let above = |at| after(&recent, at).into_iter().map(|(revision, _)| revision).collect::<Vec<_>>();
        assert_eq!(above(100), [101, 102]);
        assert_eq!(above(98), [100, 101, 99, 102]);
    }

    #[test]
    fn after_a_merge_each_key_has_the_changes_of_the_side_that_had_it() {
        let mut left = RecentChanges::new(3);
        left.push(change(4, b"z"));
        let mut right = left.clone();
        left.push(change(6, b"a"));
        left.push(change(8, b"a"));
        right.push(change(7, b"z"));
        let taken = KeyRange { start: "m".into(), end: "".into() };
        let merged = left.merged(&right, &taken);
        let all = [(4, b"z"), (6, b"a"), (7, b"z"), (8, b"a")].map(|(revision, key)| (revision, key.to_vec()));
        assert_eq!((merged.complete_above(), after(&merged, 3)), (3, all.to_vec()));
        right.clear();
        assert_eq!(left.merged(&right, &taken).complete_above(), 7);
    }

    #[test]
    fn long_keys_take_no_more_memory_than_many_short_ones() {
        let (mut recent, key) = (RecentChanges::new(1), vec![7; CHUNK_KEY_BYTES]);
        for revision in 2..=101 {
            recent.push(change(revision, &key));
        }
        let bytes: usize = recent.chunks.iter().map(|chunk| chunk.keys.len()).sum();
        assert_eq!(bytes, CHUNKS_MAX * CHUNK_KEY_BYTES);
        assert_eq!((recent.complete_above(), after(&recent, 85).len()), (85, CHUNKS_MAX));
    }

    #[test]
    fn overflow_raises_mark_to_newest_evicted_revision() {
        let mut recent = RecentChanges::new(0);
        let all = (CHUNK_ROWS * (CHUNKS_MAX + 1)) as i64;
        recent.push(change(all + 50, b"early high one"));
        for revision in 2..=all + 1 {
            recent.push(change(revision, b"k"));
        }
        assert_eq!(recent.complete_above(), all + 50, "the first chunk held a high revision");
        let clone = recent.clone();
        recent.clear();
        assert_eq!(after(&recent, 0), []);
        assert_eq!(recent.complete_above(), all + 50);
        assert!(!after(&clone, 0).is_empty(), "a clone keeps its chunks");
    }
}
