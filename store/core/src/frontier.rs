//! The revision up to which everything that happens in a region is applied: one for most keys, and lower ones for keys locked by
//! transactions over several regions (rule F1). Pure.
//!
//! A leader derives it from its writes in flight, a replica from what it has applied. The frontier of a range is the lowest of any of its
//! keys.

use braid_proto::key::KeyRange;
use braid_proto::pb::{LockToken, StoredLock};
use bytes::Bytes;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Frontier {
    /// For keys that are not listed in `held`. Inclusive.
    pub revision: i64,
    /// Ranges with a lower frontier.
    pub held: Vec<LockedRange>,
}

/// Keys that a transaction may still change above `revision`.
#[derive(Clone, Debug, PartialEq)]
pub struct LockedRange {
    pub range: KeyRange,
    /// Everything up to here is applied. Inclusive.
    pub revision: i64,
    pub token: LockToken,
    /// The transaction has happened, so all its changes are at the next revision.
    pub is_decided: bool,
}

impl LockedRange {
    /// Whether it concerns a reader that wants only the changes above `after`.
    pub fn holds_back(&self, after: i64) -> bool {
        !self.is_decided || after <= self.revision
    }
}

/// A transaction's lock that may hold back a frontier.
#[derive(Clone, Copy, Debug)]
pub struct FrontierLock<'a> {
    pub row: &'a StoredLock,
    /// The transaction's writes will be above this.
    pub revision: i64,
}

impl<'a> FrontierLock<'a> {
    /// The bounds of the ranges that the transaction may still write.
    fn written(self) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> {
        let row = self.row;
        let (ranges, range_deletes) =
            if only_range_deletes_left(row) { (&[][..], &row.wipes[..]) } else { (&row.ranges[..], &[][..]) };
        let locked = ranges.iter().filter(|range| range.exclusive).map(|range| (&range.start, &range.end));
        locked.chain(range_deletes.iter().map(|range_delete| (&range_delete.start, &range_delete.end)))
    }
}

/// Whether the transaction of an applied `row` has happened, and its wipes are all that is left to do here. The lock then covers only
/// these (rule M8). The row keeps its ranges, which older leaders and splits go by.
pub(crate) fn only_range_deletes_left(row: &StoredLock) -> bool {
    row.revision > 0 && row.changes.is_empty() && !row.wipes.is_empty()
}

/// The lowest frontier of any key of the region: `revision`, unless one of the `holders` is lower. Each read needs this, so it copies
/// nothing.
pub fn least<'a>(revision: i64, holders: impl Iterator<Item = FrontierLock<'a>>) -> i64 {
    let writers = holders.filter(|holder| holder.written().next().is_some());
    writers.map(|holder| holder.revision).fold(revision, i64::min)
}

impl Frontier {
    /// A frontier that no lock holds back.
    pub fn new(revision: i64) -> Self {
        Self { revision, held: Vec::new() }
    }

    /// The frontier is `revision`, except where `holders` hold it back.
    pub fn below<'a>(revision: i64, holders: impl Iterator<Item = FrontierLock<'a>>) -> Self {
        let held = |holder: FrontierLock<'a>| {
            holder.written().map(move |(start, end)| LockedRange {
                range: KeyRange { start: start.clone(), end: end.clone() },
                revision: holder.revision,
                token: holder.row.token.unwrap_or_default(),
                is_decided: holder.row.revision > 0,
            })
        };
        Self { revision, held: holders.filter(|holder| holder.revision < revision).flat_map(held).collect() }
    }

    /// The frontier of all keys in `range`.
    pub fn of(&self, range: &KeyRange) -> i64 {
        self.of_changes(range, 0)
    }

    /// The same for a reader that wants only the changes above `after`.
    pub fn of_changes(&self, range: &KeyRange, after: i64) -> i64 {
        let held = self.held.iter().filter(|held| held.holds_back(after) && held.range.overlaps(range));
        held.map(|held| held.revision).fold(self.revision, i64::min)
    }

    /// The lowest frontier of any key of the region.
    pub fn least(&self) -> i64 {
        self.held.iter().map(|held| held.revision).fold(self.revision, i64::min)
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::LockRange;

    use super::*;

    #[test]
    fn a_lock_holds_back_the_keys_that_it_writes_and_no_others() {
        let lock = |start: &'static str, end: &'static str, exclusive| LockRange {
            start: start.into(),
            end: end.into(),
            exclusive,
        };
        let keys = |start: &'static str, end: &'static str| KeyRange { start: start.into(), end: end.into() };
        let row = |ranges| StoredLock { ranges, ..StoredLock::default() };
        let (low, high) = (row(vec![lock("c", "d", true), lock("m", "n", false)]), row(vec![lock("c", "x", true)]));
        let shared = row(vec![lock("m", "n", false)]);
        let holders = [(&low, 50), (&high, 100), (&shared, 10)].map(|(row, revision)| FrontierLock { row, revision });
        let frontier = Frontier::below(100, holders.into_iter());
        assert_eq!(frontier.of(&keys("a", "c")), 100);
        assert_eq!(frontier.of(&keys("c0", "c1")), 50);
        assert_eq!(frontier.of(&keys("b", "")), 50);
        assert_eq!(frontier.of(&keys("m", "n")), 100, "it is locked only for reading");
        assert_eq!((frontier.least(), least(100, holders.into_iter())), (50, 50));
    }
}
