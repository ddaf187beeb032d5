//! Placeholders for revisions that are not known yet (rule O5).
//!
//! A write is evaluated before it has its number, and later evaluations read what it wrote. Until the number arrives, one of three reserved
//! values takes its place. All are far outside the revisions that can ever exist:
//!
//! | value           | stands for                                                | found in                          |
//! |-----------------|-----------------------------------------------------------|-----------------------------------|
//! | `PENDING + seq` | the number of write `seq`, which is in flight             | overlay, changes, responses       |
//! | `OWN`           | the number of the item being evaluated                    | its own changes and response      |
//! | `BEFORE`        | the revision before the item being evaluated              | revisions in its response         |
//!
//! `PENDING` and `OWN` sort like the revisions that they stand for: known revisions first, then those in flight by seq, then the item's
//! own. This order only holds among revisions of this region. For constants from clients, see [`compare_unknown`].

use std::cmp::Ordering;

use braid_world::sabotage;

/// The placeholder of a write in flight is `PENDING + seq`. Far above [`UNREACHABLE`].
pub const PENDING: i64 = 1 << 62;
/// No revision can get here: at a million per second it would take 142 years. The values that clients use for "infinity", 2^53 - 1 and
/// `i64::MAX`, are above it.
pub const UNREACHABLE: i64 = 1 << 52;
/// The number of the item being evaluated.
pub const OWN: i64 = i64::MAX;
/// The newest revision before the item being evaluated.
pub const BEFORE: i64 = i64::MIN;

/// The write whose number a placeholder stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlaceholderSource {
    /// The write in flight with this seq.
    InFlight(u64),
    /// The item being evaluated.
    Own,
}

pub fn pending(seq: u64) -> i64 {
    PENDING + seq as i64
}

/// The write that `revision` stands for. `None`: it is not a placeholder.
pub fn unknown(revision: i64) -> Option<PlaceholderSource> {
    match revision {
        OWN => Some(PlaceholderSource::Own),
        PENDING.. => Some(PlaceholderSource::InFlight((revision - PENDING) as u64)),
        _ => None,
    }
}

/// Replaces a placeholder with the revision it stands for. `lookup` returns the numbers of writes in flight, `own` is the item's own
/// number.
///
/// # Panics
/// If `revision` is [`OWN`] and the item has no number. Only items that change something write records.
pub fn filled(revision: i64, lookup: &dyn Fn(u64) -> i64, own: Option<i64>) -> i64 {
    match unknown(revision) {
        None => revision,
        Some(PlaceholderSource::InFlight(seq)) => lookup(seq),
        Some(PlaceholderSource::Own) => own.expect("an item without a number wrote a record"),
    }
}

/// Compares the revision behind a placeholder with `constant`, which a client sent. The revision is greater than `floor`, the newest one
/// that this process had heard of before requesting the number. `None`: the result depends on the number itself.
pub fn compare_unknown(floor: i64, constant: i64) -> Option<Ordering> {
    if constant <= floor {
        Some(Ordering::Greater)
    } else if constant >= UNREACHABLE {
        Some(Ordering::Less)
    } else {
        sabotage!(O5, return Some(Ordering::Less));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_sort_behind_revisions_by_seq_and_own_last() {
        let mut revisions = [OWN, pending(7), 1_000_000_000_000, pending(3), 1];
        revisions.sort_unstable();
        assert_eq!(revisions, [1, 1_000_000_000_000, pending(3), pending(7), OWN]);
    }

    #[test]
    fn constants_up_to_the_floor_and_impossible_ones_are_decided() {
        assert_eq!(compare_unknown(100, 100), Some(Ordering::Greater));
        assert_eq!(compare_unknown(100, 101), None);
        assert_eq!(compare_unknown(100, i64::MAX), Some(Ordering::Less));
        assert_eq!(compare_unknown(100, (1 << 53) - 1), Some(Ordering::Less));
        assert_eq!(compare_unknown(100, -1), Some(Ordering::Greater));
    }

    #[test]
    fn filling_replaces_placeholders_only() {
        let lookup = |seq| 500 + seq as i64;
        assert_eq!(filled(42, &lookup, None), 42);
        assert_eq!(filled(0, &lookup, None), 0);
        assert_eq!(filled(pending(3), &lookup, None), 503);
        assert_eq!(filled(OWN, &lookup, Some(9)), 9);
    }
}
