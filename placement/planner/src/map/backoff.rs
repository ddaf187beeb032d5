//! How long a region is left alone after a failure, longer each time.
//!
//! A region has three of these. If it cannot be split, it can still be moved: its leader must not stay on a store that is slow, full or
//! being drained. If no key divides its load, it can still be split by size.

use super::super::priority::PlanPriority;

/// How often the rest is doubled at most.
const DOUBLED_MAX: u32 = 6;
/// A brief rest begins at one part in this many of the usual one, and is doubled at most this often. By default that is 7.5 s, which is
/// less than the age of a leader's sample of keys.
const BRIEF_PARTS: u64 = 16;
const BRIEF_DOUBLED_MAX: u32 = 2;

/// The failures of one region, and the rest after them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionBackoff {
    until_ms: u64,
    /// The highest priority that has failed recently. More urgent operators need not wait.
    from: Option<PlanPriority>,
    /// Failures since the last success.
    failures: u32,
}

impl RegionBackoff {
    pub(super) fn fail(&mut self, priority: PlanPriority, rest_ms: u64, now_ms: u64) {
        self.rest(priority, rest_ms << self.failures.min(DOUBLED_MAX), now_ms);
    }

    /// The same for an attempt that is cheap, and whose obstacle may end at any time.
    pub(super) fn fail_briefly(&mut self, priority: PlanPriority, rest_ms: u64, now_ms: u64) {
        self.rest(priority, (rest_ms / BRIEF_PARTS) << self.failures.min(BRIEF_DOUBLED_MAX), now_ms);
    }

    fn rest(&mut self, priority: PlanPriority, rest_ms: u64, now_ms: u64) {
        if now_ms >= self.until_ms {
            self.from = None;
        }
        self.from = self.from.max(Some(priority));
        self.until_ms = now_ms + rest_ms;
        self.failures += 1;
    }

    /// How many milliseconds an operator of this priority has to wait; `None` if it need not.
    pub fn remaining_ms(&self, priority: PlanPriority, now_ms: u64) -> Option<u64> {
        let left = self.until_ms.saturating_sub(now_ms);
        (left > 0 && self.from >= Some(priority)).then_some(left)
    }

    /// Failures since the last success.
    pub fn failures(&self) -> u32 {
        self.failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_doubles_and_holds_up_nothing_that_is_more_urgent() {
        let mut rest = RegionBackoff::default();
        let left = |rest: &RegionBackoff, now_ms| {
            [PlanPriority::Low, PlanPriority::Balance, PlanPriority::Wanted].map(|p| rest.remaining_ms(p, now_ms))
        };
        assert_eq!(left(&rest, 0), [None; 3]);
        rest.fail(PlanPriority::Balance, 10, 100);
        assert_eq!(left(&rest, 104), [Some(6), Some(6), None]);
        rest.fail(PlanPriority::Low, 10, 105);
        assert_eq!(left(&rest, 105), [Some(20), Some(20), None], "balancing still has to wait");
        assert_eq!(left(&rest, 125), [None; 3]);
        rest.fail(PlanPriority::Low, 10, 125);
        assert_eq!(left(&rest, 125), [Some(40), None, None]);
        (0..99).for_each(|_| rest.fail(PlanPriority::Low, 10, 200));
        assert_eq!(rest.remaining_ms(PlanPriority::Low, 200), Some(10 << DOUBLED_MAX));
    }
}
