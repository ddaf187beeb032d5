//! When a pass over all regions is due. Pure.

use std::time::Duration;

use braid_proto::pb::CheckPass;

/// The longest wait for a pass if none is known, or the last one has left replicas out. It doubles while passes keep doing so.
const SOON: Duration = Duration::from_secs(60 * 60);

/// When replicas are compared. By default never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckSchedule {
    /// This long after the last pass has ended.
    pub interval: Option<Duration>,
    /// After a store has started again.
    pub after_start: bool,
    /// After a compaction, but no sooner than this after the last pass.
    pub after_compaction: Option<Duration>,
}

/// The times of what may call for a pass, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default)]
pub struct CheckTriggers {
    /// This member has started.
    pub opened_ms: u64,
    /// The last start of a store.
    pub started_ms: Option<u64>,
    /// The last compaction.
    pub compacted_ms: Option<u64>,
}

impl CheckSchedule {
    pub(crate) fn is_off(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn is_due(&self, last: Option<&CheckPass>, occasions: CheckTriggers, now_ms: u64) -> bool {
        // A clock that was far ahead must not put off all passes.
        let waited = Duration::from_millis(now_ms.abs_diff(last.map_or(occasions.opened_ms, |pass| pass.ended_ms)));
        let is_new = |at_ms: Option<u64>| {
            at_ms.is_some_and(|at_ms| at_ms <= now_ms && last.is_none_or(|pass| pass.began_ms < at_ms))
        };
        let is_owed = last.map_or(self.interval.is_some(), |pass| pass.skipped_regions > 0);
        let soon = SOON * 2_u32.saturating_pow(last.map_or(0, |pass| pass.repeats));
        self.interval.is_some_and(|interval| waited >= interval)
            || (is_owed && waited >= soon)
            || (self.after_start && is_new(occasions.started_ms))
            || (self.after_compaction.is_some_and(|pause| waited >= pause) && is_new(occasions.compacted_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60_000;

    #[test]
    fn passes_follow_time_starts_and_compactions() {
        let full = CheckPass { began_ms: 10 * MINUTE_MS, ended_ms: 20 * MINUTE_MS, ..Default::default() };
        let partial = CheckPass { skipped_regions: 1, ..full.clone() };
        // The first minute in which a pass is due, if a store has started and history was compacted in minute `at`.
        let due = |schedule: CheckSchedule, last: Option<&CheckPass>, at: u64| {
            let at_ms = Some(at * MINUTE_MS);
            let occasions = CheckTriggers { opened_ms: 0, started_ms: at_ms, compacted_ms: at_ms };
            (20..3_000_u64).find(|minute| schedule.is_due(last, occasions, minute * MINUTE_MS))
        };
        let off = CheckSchedule::default();
        assert_eq!(due(off, None, 15), None);
        let daily = CheckSchedule { interval: Some(SOON * 24), ..off };
        assert_eq!([None, Some(&partial), Some(&full)].map(|last| due(daily, last, 15)), [60, 80, 1_460].map(Some));
        let repeated = |repeats: u32| due(daily, Some(&CheckPass { repeats, ..partial.clone() }), 15);
        assert_eq!([2, 99].map(repeated), [260, 1_460].map(Some));
        let starts = CheckSchedule { after_start: true, ..off };
        assert_eq!([5, 15, 99].map(|at| due(starts, Some(&full), at)), [None, Some(20), Some(99)]);
        let compactions = CheckSchedule { after_compaction: Some(SOON), ..off };
        assert_eq!([5, 15, 99].map(|at| due(compactions, Some(&full), at)), [None, Some(80), Some(99)]);
    }
}
