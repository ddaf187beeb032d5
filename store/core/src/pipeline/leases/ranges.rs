//! The ranges in a lease's record, which may have keys with the lease. They are in order, and neither overlap nor touch.

use std::cmp::Reverse;

use braid_proto::key::KeyRange;
use braid_proto::pb::{LeaseRange, LeaseRow, StoredLease};
use braid_world::world;
use bytes::Bytes;

/// The maximum number of ranges in a lease's record, because every replica rewrites the whole record for each new range. A range need not
/// contain any key of the lease (rule L1).
const RANGES_MAX: usize = 256;
/// The maximum size of their bounds, in bytes, if there are more than [`RANGES_OF_ANY_SIZE`].
const BOUNDS_BYTES_MAX: usize = 32 << 10;
const RANGES_OF_ANY_SIZE: usize = 16;
/// A record with up to this many ranges is logged whole, so that replicas apply it without reading the stored record.
const LOGGED_RANGES_MAX: usize = 4;

pub fn key_ranges(ranges: &[LeaseRange]) -> impl Iterator<Item = KeyRange> {
    ranges.iter().map(|range| KeyRange { start: range.start.clone(), end: range.end.clone() })
}

/// Whether the ranges of `row` contain all of `range`. The ranges neither overlap nor touch, so a single one must contain `range`.
pub fn covers(row: &StoredLease, range: &KeyRange) -> bool {
    key_ranges(&row.ranges).any(|held| held.contains_range(range))
}

/// Adds `range` to `ranges`. If the ranges are then too many, the narrowest gaps are closed, because a revocation has to ask every region
/// in a closed gap.
pub fn add_range(ranges: &mut Vec<LeaseRange>, range: &KeyRange) {
    join_range(ranges, range);
    while are_too_many(ranges) {
        let at = (1..ranges.len()).min_by_key(|at| distance(&ranges[at - 1].end, &ranges[*at].start)).unwrap_or(1);
        ranges[at - 1].end = ranges.remove(at).end;
    }
}

/// Removes the ranges of the `stored` record from `row`, which is about to be logged, if the record is long. Otherwise the bytes that a
/// lease's registrations replicate would grow with the square of their number. The ranges of `row` must contain the stored ones.
pub fn omit_stored_ranges(row: &mut LeaseRow, stored: &StoredLease) {
    if let Some(record) = row.lease.as_mut().filter(|record| record.ranges.len() > world::limit(LOGGED_RANGES_MAX)) {
        let order = |a: &LeaseRange, b: &LeaseRange| (&a.start, &a.end).cmp(&(&b.start, &b.end));
        record.ranges.retain(|range| stored.ranges.binary_search_by(|held| order(held, range)).is_err());
        row.keeps_ranges = true;
    }
}

/// The whole record for the `logged` record of a row that [keeps](LeaseRow::keeps_ranges) the stored `ranges`. All replicas must compute
/// the same result in every release, so no limit applies here. The leader has logged each gap that it closed as a new range.
pub fn with_stored_ranges(logged: &StoredLease, mut ranges: Vec<LeaseRange>) -> StoredLease {
    key_ranges(&logged.ranges).for_each(|range| join_range(&mut ranges, &range));
    StoredLease { ranges, ..*logged }
}

/// Adds `range` to `ranges`, which stay in order, and still neither overlap nor touch.
fn join_range(ranges: &mut Vec<LeaseRange>, range: &KeyRange) {
    let (mut start, mut end) = (range.start.clone(), range.end.clone());
    ranges.retain(|held| {
        let apart = (!held.end.is_empty() && held.end < start) || (!end.is_empty() && end < held.start);
        if !apart {
            start = std::mem::take(&mut start).min(held.start.clone());
            end = if end.is_empty() || held.end.is_empty() { Bytes::new() } else { end.clone().max(held.end.clone()) };
        }
        apart
    });
    let at = ranges.partition_point(|held| held.start < start);
    ranges.insert(at, LeaseRange { start, end });
}

fn are_too_many(ranges: &[LeaseRange]) -> bool {
    let bytes = || ranges.iter().map(|range| range.start.len() + range.end.len()).sum::<usize>();
    ranges.len() > RANGES_MAX || ranges.len() > RANGES_OF_ANY_SIZE && bytes() > BOUNDS_BYTES_MAX
}

/// Roughly how far apart two keys are: by the position of their first difference, and then by its size.
fn distance(low: &[u8], high: &[u8]) -> (Reverse<usize>, u8) {
    let shared = low.iter().zip(high).take_while(|(low, high)| low == high).count();
    let byte = |key: &[u8]| key.get(shared).copied().unwrap_or(0);
    (Reverse(shared), byte(high).abs_diff(byte(low)))
}

/// The parts of `ranges` that lie outside `own`.
pub fn outside(ranges: &[LeaseRange], own: &KeyRange) -> Vec<LeaseRange> {
    let parts = key_ranges(ranges).flat_map(|range| range.without(std::slice::from_ref(own)));
    parts.map(|KeyRange { start, end }| LeaseRange { start, end }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_joined_and_cut() {
        let range = |start: &'static str, end: &'static str| KeyRange { start: start.into(), end: end.into() };
        let mut ranges = Vec::new();
        for (start, end) in [("m", "p"), ("a", "c"), ("x", "")] {
            add_range(&mut ranges, &range(start, end));
        }
        let seen = |ranges: &[LeaseRange]| key_ranges(ranges).collect::<Vec<_>>();
        assert_eq!(seen(&ranges), [range("a", "c"), range("m", "p"), range("x", "")]);
        add_range(&mut ranges, &range("c", "n"));
        assert_eq!(seen(&ranges), [range("a", "p"), range("x", "")]);
        let held = StoredLease { ranges: ranges.clone(), ..StoredLease::default() };
        assert!(covers(&held, &range("b", "p")) && covers(&held, &range("y", "")) && !covers(&held, &range("o", "y")));
        assert_eq!(seen(&outside(&ranges, &range("b", "c"))), [range("a", "b"), range("c", "p"), range("x", "")]);
        assert!(outside(&ranges, &range("", "")).is_empty());
        assert_eq!(seen(&outside(&ranges, &range("q", "y"))), [range("a", "p"), range("y", "")]);
        add_range(&mut ranges, &range("", ""));
        assert_eq!(seen(&ranges), [range("", "")]);
    }

    #[test]
    fn a_scattered_lease_names_only_its_own_regions_while_their_bounds_are_short() {
        for (length, expected) in [(60, 64), (512, 32), (10_000, RANGES_OF_ANY_SIZE)] {
            let bound = |at: usize| Bytes::from(format!("{at:0length$}"));
            let mut ranges = Vec::new();
            (0..64).for_each(|at| add_range(&mut ranges, &KeyRange { start: bound(15 * at), end: bound(15 * at + 1) }));
            assert_eq!(ranges.len(), expected);
        }
    }

    #[test]
    fn a_record_stays_small_and_keeps_its_widest_gap() {
        let region =
            |prefix, at| KeyRange { start: format!("{prefix}{at:03}").into(), end: format!("{prefix}{at:03}z").into() };
        let regions: Vec<_> = (0..200).flat_map(|at| ["a", "z"].map(|prefix| region(prefix, at * 37 % 200))).collect();
        let mut row = StoredLease::default();
        regions.iter().for_each(|range| add_range(&mut row.ranges, range));
        assert_eq!(row.ranges.len(), RANGES_MAX);
        assert!(regions.iter().all(|range| covers(&row, range)) && !covers(&row, &region("m", 0)));
    }
}
