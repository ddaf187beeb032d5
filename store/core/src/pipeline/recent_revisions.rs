//! The numbers of this leader's recent writes, by seq. They replace placeholders.

use std::collections::VecDeque;

/// The revisions of writes, from the oldest that an item without a number may still refer to.
#[derive(Default)]
pub struct RecentRevisions {
    /// The seq and the revision of each write, in order. There may be any number of other items between two writes: a region can do without
    /// numbers for a long time.
    writes: VecDeque<(u64, i64)>,
}

impl RecentRevisions {
    /// Adds the number of write `seq`. Seqs increase.
    pub fn push(&mut self, seq: u64, revision: i64) {
        self.writes.push_back((seq, revision));
    }

    /// Whether the number of `seq` has arrived and is still kept.
    pub fn contains(&self, seq: u64) -> bool {
        self.find(seq).is_some()
    }

    /// The number of `seq`.
    ///
    /// # Panics
    /// If it is unknown. Numbers arrive in order, so by the time a placeholder is replaced, the write that it stands for has its number.
    pub fn revision_of(&self, seq: u64) -> i64 {
        self.find(seq).unwrap_or_else(|| {
            panic!("no number for write {seq}, only for {} writes from {:?}", self.writes.len(), self.writes.front())
        })
    }

    /// Drops the numbers up to and including `seq`. No placeholder refers to them any more.
    pub fn forget(&mut self, seq: u64) {
        while self.writes.front().is_some_and(|(first, _)| *first <= seq) {
            self.writes.pop_front();
        }
    }

    fn find(&self, seq: u64) -> Option<i64> {
        let place = self.writes.binary_search_by_key(&seq, |(write, _)| *write).ok()?;
        Some(self.writes[place].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a region that has served only transactions over several regions for a day would need gigabytes for its next put.
    #[test]
    fn items_without_a_number_take_no_memory() {
        let mut numbers = RecentRevisions::default();
        numbers.push(1, 10);
        numbers.push(1_000_000, 11);
        assert_eq!(numbers.writes.len(), 2);
        assert_eq!((numbers.revision_of(1), numbers.revision_of(1_000_000)), (10, 11));
        numbers.forget(999_999);
        assert!(!numbers.contains(1) && numbers.contains(1_000_000));
    }
}
