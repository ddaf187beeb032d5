//! Decides when time counts against unresponsive leaders. Pure.
//!
//! A follower starts an election because its leader's store is unresponsive. But silence proves nothing while this store itself could not
//! receive: its worker or its network side may have stalled (a burst of other work, a slow disk, a suspended machine), and the leader's
//! messages may still be waiting to be read. So election clocks pause after a time without ticks, and after a time in which no other store
//! was heard at all, until every store has had time to send something.
//!
//! 1. Not campaigning is always safe. Votes for others are not affected.
//! 2. A store that hears no other store could not win an election anyway.
//! 3. A store that stalls repeatedly must not leave a region without a leader, so there is at least one election timeout between two pauses
//!    for this reason.

use crate::config::HostTiming;
use crate::liveness::store_liveness::MonotonicTime;

/// Number of ticks that may be missed before it counts as a stall.
const MISSED_TICKS: u32 = 3;

#[derive(Debug)]
pub(super) struct ElectionClocks {
    last_tick: Option<MonotonicTime>,
    paused_until: MonotonicTime,
    /// End of the last pause caused by a stall.
    stall_ended: MonotonicTime,
}

impl ElectionClocks {
    pub fn new() -> Self {
        Self { last_tick: None, paused_until: MonotonicTime(0), stall_ended: MonotonicTime(0) }
    }

    /// Whether election clocks run in the tick at `now`. `heard` is when any other store was last heard.
    pub fn runs(&mut self, now: MonotonicTime, heard: MonotonicTime, timing: &HostTiming) -> bool {
        // Each store sends something once per interval. Twice that long covers ticks and one lost frame.
        let pause = timing.support.interval * 2;
        let deaf = now.since(heard) > pause + timing.tick;
        let last = self.last_tick.replace(now).unwrap_or(now);
        let stalled = now.since(last) > timing.tick * (MISSED_TICKS + 1);
        if deaf {
            self.paused_until = now.plus(pause);
        } else if stalled && now >= self.stall_ended.plus(timing.election()) {
            self.paused_until = now.plus(pause);
            self.stall_ended = self.paused_until;
            metrics::counter!("braid_raft_stalls_total").increment(1);
        }
        now >= self.paused_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Ticks every 100 ms from `from` (inclusive) to `to`. Returns the ticks in which the clocks ran.
    fn ticks(clocks: &mut ElectionClocks, from: u64, to: u64, heard: impl Fn(u64) -> u64) -> Vec<u64> {
        let timing = HostTiming::default();
        let at = (from..to).step_by(100);
        at.filter(|ms| clocks.runs(MonotonicTime(ms * MS), MonotonicTime(heard(*ms) * MS), &timing)).collect()
    }

    #[test]
    fn a_stall_counts_as_no_time_at_all() {
        let mut clocks = ElectionClocks::new();
        assert_eq!(ticks(&mut clocks, 10_000, 11_000, |now| now).len(), 10);
        // Two seconds without a tick. Others were heard just before, so receiving worked.
        assert_eq!(ticks(&mut clocks, 13_000, 13_800, |now| now), [13_500, 13_600, 13_700]);
    }

    #[test]
    fn stalls_without_end_leave_room_for_elections() {
        let mut clocks = ElectionClocks::new();
        let timing = HostTiming::default();
        let mut ran = 0;
        for round in 0..100 {
            ran += u32::from(clocks.runs(
                MonotonicTime((20_000 + round * 450) * MS),
                MonotonicTime((20_000 + round * 450) * MS),
                &timing,
            ));
        }
        assert!((50..95).contains(&ran), "{ran} of 100 ticks");
    }

    #[test]
    fn a_store_that_hears_nobody_waits_until_it_had_the_time_to() {
        let mut clocks = ElectionClocks::new();
        assert!(ticks(&mut clocks, 10_000, 10_600, |_| 10_000).len() == 6);
        assert!(ticks(&mut clocks, 10_700, 15_000, |_| 10_000).is_empty());
        // Other stores are heard again, but the first one may not be the leader's.
        assert_eq!(ticks(&mut clocks, 15_000, 15_600, |now| now), [15_400, 15_500]);
    }
}
