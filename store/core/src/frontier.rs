//! The revision up to which everything that happens in a region is applied: one for most keys, and lower ones for keys locked by
//! transactions over several regions (rule F1). Pure.
//!
//! A leader derives it from its writes in flight, a replica from what it has applied. The frontier of a range is the lowest of any of its
//! keys.

use braid_proto::key::KeyRange;
use braid_proto::pb::{LockRange, LockToken};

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
}

/// A transaction's lock that may hold back a frontier.
#[derive(Clone, Copy, Debug)]
pub struct Holder<'a> {
    pub token: LockToken,
    /// The locked ranges. Only those locked for writing hold back a frontier.
    pub ranges: &'a [LockRange],
    /// The transaction's writes will be above this.
    pub revision: i64,
}

impl<'a> Holder<'a> {
    fn written(self) -> impl Iterator<Item = &'a LockRange> {
        self.ranges.iter().filter(|range| range.exclusive)
    }
}

/// The lowest frontier of any key of the region: `revision`, unless one of the `holders` is lower. Each read needs this, so it copies
/// nothing.
pub fn least<'a>(revision: i64, holders: impl Iterator<Item = Holder<'a>>) -> i64 {
    let writers = holders.filter(|holder| holder.written().next().is_some());
    writers.map(|holder| holder.revision).fold(revision, i64::min)
}

impl Frontier {
    /// A frontier that no lock holds back.
    pub fn new(revision: i64) -> Self {
        Self { revision, held: Vec::new() }
    }

    /// The frontier is `revision`, except where `holders` hold it back.
    pub fn below<'a>(revision: i64, holders: impl Iterator<Item = Holder<'a>>) -> Self {
        let range = |range: &LockRange| KeyRange { start: range.start.clone(), end: range.end.clone() };
        let held = |holder: Holder<'a>| {
            let Holder { token, revision, .. } = holder;
            holder.written().map(move |written| LockedRange { range: range(written), revision, token })
        };
        Self { revision, held: holders.filter(|holder| holder.revision < revision).flat_map(held).collect() }
    }

    /// The frontier of all keys in `range`.
    pub fn of(&self, range: &KeyRange) -> i64 {
        let held = self.held.iter().filter(|held| held.range.overlaps(range));
        held.map(|held| held.revision).fold(self.revision, i64::min)
    }

    /// The lowest frontier of any key of the region.
    pub fn least(&self) -> i64 {
        self.held.iter().map(|held| held.revision).fold(self.revision, i64::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_holds_back_the_keys_that_it_writes_and_no_others() {
        let lock = |start: &'static str, end: &'static str, exclusive| LockRange {
            start: start.into(),
            end: end.into(),
            exclusive,
        };
        let keys = |start: &'static str, end: &'static str| KeyRange { start: start.into(), end: end.into() };
        let holds = |ranges, revision| Holder { token: LockToken::default(), ranges, revision };
        let (low, high) = ([lock("c", "d", true), lock("m", "n", false)], [lock("c", "x", true)]);
        let holders = [holds(&low, 50), holds(&high, 100), holds(&low[1..], 10)];
        let frontier = Frontier::below(100, holders.into_iter());
        assert_eq!(frontier.of(&keys("a", "c")), 100);
        assert_eq!(frontier.of(&keys("c0", "c1")), 50);
        assert_eq!(frontier.of(&keys("b", "")), 50);
        assert_eq!(frontier.of(&keys("m", "n")), 100, "it is locked only for reading");
        assert_eq!((frontier.least(), least(100, holders.into_iter())), (50, 50));
    }
}
