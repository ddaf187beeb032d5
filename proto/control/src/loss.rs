//! Where revisions continue after a loss: a restore, a promotion, or a recovery of placement (docs/decisions/backups.md).
//!
//! Clients may have seen revisions that no survivor knows of, and another recovery of the same history may have come first. Neither
//! recovery knows of the other, so both take the revision from the time of day, which advances faster than a cluster assigns revisions.
//! If the time is not ahead of the known revisions, a clock was wrong or an operator has chosen them, and a fixed number is skipped instead.

/// How many revisions are skipped if the clock does not help: as many as etcd's documentation recommends for a restore.
pub const SKIPPED: i64 = 1_000_000_000;
/// Revisions count the time from here, in November 2023.
const FROM_MS: u64 = 1_700_000_000_000;
/// More than a cluster assigns on average. With this rate, revisions have at most 14 digits until 2039, which is all that Lua prints, and
/// stay exact in a double for a thousand years.
const REVISIONS_PER_MS: i64 = 200;

fn elapsed_ms(unix_ms: u64) -> u64 {
    unix_ms.saturating_sub(FROM_MS)
}

/// The revision at which a history continues whose highest known revision is `known`.
pub fn next_revision(known: i64, unix_ms: u64) -> i64 {
    next_revision_with_bump(known, SKIPPED, unix_ms)
}

/// The same with `bump` revisions instead of [`SKIPPED`]. A larger number is skipped in any case.
///
/// `Gate::Since0_8`: only commands of 0.7.0 leave another number than [`SKIPPED`] to the clock.
pub fn next_revision_with_bump(known: i64, bump: i64, unix_ms: u64) -> i64 {
    let by_clock = i64::try_from(elapsed_ms(unix_ms)).unwrap_or(i64::MAX).saturating_mul(REVISIONS_PER_MS);
    let bumped = known.saturating_add(bump);
    // A bump on top of the clock would put revisions ahead of it, where the next two recoveries would both choose the same.
    if by_clock > known && bump <= SKIPPED { by_clock } else { bumped.max(by_clock) }
}

/// The auth revision at which users continue whose last known one is `known`. Tokens carry it, so it must be above every earlier one.
pub fn next_auth_revision(known: u64, unix_ms: u64) -> u64 {
    /// More changes of users than a backup can have missed.
    const SKIPPED_CHANGES: u64 = 1_000_000;
    let by_clock = elapsed_ms(unix_ms);
    if by_clock > known { by_clock } else { known.saturating_add(SKIPPED_CHANGES) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn a_later_recovery_of_a_history_begins_above_all_that_an_earlier_one_has_assigned() {
        let mut known = 1_042;
        for minute in 0..3 {
            let at = |seconds: u64| NOW_MS + (60 * minute + seconds) * 1_000;
            let (first, second) = (next_revision(known, at(0)), next_revision(known - 1, at(10)));
            assert!(first > known && second > first + 1_000_000, "{known}, {first}, {second}");
            known = second + 500;
        }
    }

    #[test]
    fn a_clock_that_is_behind_and_a_large_bump_skip_a_fixed_number() {
        let known = next_revision(1, NOW_MS);
        assert_eq!([0, NOW_MS].map(|unix_ms| next_revision(known, unix_ms)), [known + SKIPPED; 2]);
        assert_eq!(next_revision_with_bump(known, 3 * SKIPPED, NOW_MS + 1), known + 3 * SKIPPED);
        assert!(next_auth_revision(7, 0) > 1_000 && next_auth_revision(7, NOW_MS + 1) > next_auth_revision(9, NOW_MS));
    }

    #[test]
    fn revisions_stay_exact_in_lua_and_in_doubles() {
        let year_ms = |year: u64| (year - 1970) * 31_557_600_000;
        assert!(next_revision(1, year_ms(2039)) < 10_i64.pow(14));
        assert!(next_revision(1, year_ms(3000)) < 1 << 53);
    }
}
