//! A set of keys, stored as ranges. Also finds the part of a sorted map that is in a range.

use std::collections::BTreeMap;
use std::collections::btree_map;
use std::ops::Bound;

use bytes::Bytes;

use crate::key::KeyRange;

/// Ranges that neither overlap nor touch: their starts, each with its end. A lookup costs the logarithm of their number. So does an
/// insertion, on average, because a range that is merged into another one is gone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet(BTreeMap<Bytes, Bytes>);

impl KeySet {
    pub fn insert(&mut self, range: KeyRange) {
        if range.is_empty() {
            return;
        }
        let KeyRange { mut start, mut end } = range;
        if let Some((before, _)) = self.begins_by(&start).filter(|(_, to)| to.is_empty() || **to >= start) {
            start = before.clone();
        }
        while let Some((from, to)) = self.0.range::<[u8], _>((Bound::Included(&start[..]), Bound::Unbounded)).next()
            && (end.is_empty() || *from <= end)
        {
            if to.is_empty() || (!end.is_empty() && *to > end) {
                end = to.clone();
            }
            let from = from.clone();
            self.0.remove(&from);
        }
        self.0.insert(start, end);
    }

    pub fn contains_range(&self, range: &KeyRange) -> bool {
        let around = |(start, end): (&Bytes, &Bytes)| KeyRange { start: start.clone(), end: end.clone() };
        range.is_empty() || self.begins_by(&range.start).is_some_and(|found| around(found).contains_range(range))
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.begins_by(key).is_some_and(|(_, end)| end.is_empty() || key < &end[..])
    }

    /// The end of the range that contains `key`; empty if it is unbounded.
    pub fn end_at(&self, key: &[u8]) -> Option<Bytes> {
        let (_, end) = self.begins_by(key)?;
        (end.is_empty() || key < &end[..]).then(|| end.clone())
    }

    pub fn overlaps(&self, range: &KeyRange) -> bool {
        // Of the ranges that begin before the end of `range`, the last one also ends last.
        let last = within(&self.0, &KeyRange { start: Bytes::new(), end: range.end.clone() }).next_back();
        !range.is_empty() && last.is_some_and(|(_, end)| end.is_empty() || *end > range.start)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The last range that begins at or before `key`.
    fn begins_by(&self, key: &[u8]) -> Option<(&Bytes, &Bytes)> {
        self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }
}

impl IntoIterator for KeySet {
    type Item = KeyRange;
    type IntoIter = std::iter::Map<btree_map::IntoIter<Bytes, Bytes>, fn((Bytes, Bytes)) -> KeyRange>;

    /// Its ranges, in key order.
    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter().map(|(start, end)| KeyRange { start, end })
    }
}

impl FromIterator<KeyRange> for KeySet {
    fn from_iter<I: IntoIterator<Item = KeyRange>>(ranges: I) -> Self {
        let mut set = Self::default();
        set.extend(ranges);
        set
    }
}

impl Extend<KeyRange> for KeySet {
    fn extend<I: IntoIterator<Item = KeyRange>>(&mut self, ranges: I) {
        ranges.into_iter().for_each(|range| self.insert(range));
    }
}

/// The entries of `map` in `range`, in key order.
pub fn within<'a, V>(
    map: &'a BTreeMap<Bytes, V>,
    range: &KeyRange,
) -> impl DoubleEndedIterator<Item = (&'a Bytes, &'a V)> + use<'a, V> {
    let start = Bound::Included(&range.start[..]);
    let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
    // `BTreeMap::range` panics on a range that ends before it starts.
    (!range.is_empty()).then(|| map.range::<[u8], _>((start, end))).into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ranges of the keys `a` to `h`, unbounded if `end` is 8 or more.
    fn range(start: u8, end: u8) -> KeyRange {
        let end = if end >= 8 { Bytes::new() } else { vec![b'a' + end].into() };
        KeyRange { start: vec![b'a' + start].into(), end }
    }

    #[test]
    fn a_set_holds_the_keys_of_its_ranges_and_no_others() {
        // All pairs of ranges, in both orders, each with a third one.
        let all: Vec<KeyRange> = (0..8).flat_map(|start| (0..9).map(move |end| range(start, end))).collect();
        for (at, first) in all.iter().enumerate() {
            for second in &all {
                let ranges = [first, second, &all[(at * 7) % all.len()]];
                let set: KeySet = ranges.into_iter().cloned().collect();
                let has = |key: &u8| ranges.iter().any(|range| range.contains(&[b'a' + key]));
                let keys: Vec<u8> = (0..8).filter(has).collect();
                let held: Vec<u8> = (0..8).filter(|key| set.contains(&[b'a' + key])).collect();
                assert_eq!(held, keys, "{ranges:?}");
                for asked in all.iter().step_by(5) {
                    let inside: Vec<u8> = (0..8).filter(|key| asked.contains(&[b'a' + key])).collect();
                    let (any, every) = (inside.iter().any(has), inside.iter().all(has));
                    assert_eq!((set.overlaps(asked), set.contains_range(asked)), (any, every), "{ranges:?} {asked:?}");
                }
                let apart: Vec<KeyRange> = set.into_iter().collect();
                assert!(apart.windows(2).all(|two| two[0].end < two[1].start && !two[0].end.is_empty()), "{apart:?}");
            }
        }
    }
}
