//! How long a scheduler leaves a region alone after a failure, longer each time.
//!
//! A failure delays the scheduler whose operator has failed, and all schedulers of a lower priority. It delays no other scheduler of the
//! same priority, because that one has another goal: a drain must not wait because scattering has chosen a store that cannot lead.
//!
//! A region has three of these. If it cannot be split, it can still be moved: its leader must not stay on a store that is slow, full or
//! being drained. If no key divides its load, it can still be split by size.

use std::collections::BTreeMap;

use super::super::scheduler_kind::SchedulerKind;

/// How often the rest is doubled at most.
const DOUBLED_MAX: u32 = 6;
/// A brief rest begins at one part in this many of the usual one, and is doubled at most this often. By default that is 7.5 s, which is
/// less than the age of a leader's sample of keys.
const BRIEF_PARTS: u64 = 16;
const BRIEF_DOUBLED_MAX: u32 = 2;

/// The failures of one region since its last success, by scheduler.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionBackoff(BTreeMap<SchedulerKind, Rest>);

/// The failures of one scheduler, and the end of the rest after them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Rest {
    failures: u32,
    until_ms: u64,
}

impl RegionBackoff {
    pub(super) fn fail(&mut self, kind: SchedulerKind, rest_ms: u64, now_ms: u64) {
        self.rest(kind, rest_ms, DOUBLED_MAX, now_ms);
    }

    /// The same for an attempt that is cheap, and whose obstacle may end at any time.
    pub(super) fn fail_briefly(&mut self, kind: SchedulerKind, rest_ms: u64, now_ms: u64) {
        self.rest(kind, rest_ms / BRIEF_PARTS, BRIEF_DOUBLED_MAX, now_ms);
    }

    fn rest(&mut self, kind: SchedulerKind, first_ms: u64, doubled_max: u32, now_ms: u64) {
        let rest = self.0.entry(kind).or_default();
        rest.until_ms = now_ms + (first_ms << rest.failures.min(doubled_max));
        rest.failures += 1;
    }

    /// How many milliseconds this scheduler has to wait; `None` if it need not.
    pub fn remaining_ms(&self, kind: SchedulerKind, now_ms: u64) -> Option<u64> {
        let delaying = self.0.iter().filter(|(failed, _)| **failed == kind || failed.priority() > kind.priority());
        delaying.map(|(_, rest)| rest.until_ms.saturating_sub(now_ms)).max().filter(|left| *left > 0)
    }

    /// Failures of all schedulers since the last success.
    pub fn failures(&self) -> u32 {
        self.0.values().map(|rest| rest.failures).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::SchedulerKind::{Drain, Leaders, Merge, Repair, Scatter};
    use super::*;

    #[test]
    fn the_rest_doubles_and_delays_only_its_scheduler_and_less_urgent_ones() {
        let mut rest = RegionBackoff::default();
        let left = |rest: &RegionBackoff, now_ms| {
            [Merge, Leaders, Scatter, Drain, Repair].map(|kind| rest.remaining_ms(kind, now_ms))
        };
        assert_eq!(left(&rest, 0), [None; 5]);
        rest.fail(Leaders, 10, 100);
        assert_eq!(left(&rest, 104), [Some(6), Some(6), None, None, None]);
        rest.fail(Scatter, 10, 105);
        assert_eq!(left(&rest, 105), [Some(10), Some(10), Some(10), None, None], "only its own failures double a rest");
        assert_eq!(left(&rest, 115), [None; 5]);
        rest.fail(Leaders, 10, 115);
        assert_eq!((left(&rest, 115), rest.failures()), ([Some(20), Some(20), None, None, None], 3));
        rest.fail(Repair, 10, 120);
        assert_eq!(left(&rest, 120), [Some(15), Some(15), Some(10), Some(10), Some(10)]);
        (0..99).for_each(|_| rest.fail(Merge, 10, 200));
        assert_eq!(left(&rest, 200), [Some(10 << DOUBLED_MAX), None, None, None, None]);
    }
}
