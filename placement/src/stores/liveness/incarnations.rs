//! Decides which process speaks for a store if two do, because one of them uses a copy of the other's directory. Pure.
//!
//! 1. A later start counts at once. Usually the earlier one has ended, and sends nothing any more.
//! 2. If the earlier one continues to send heartbeats, it has not ended. Then the later one has the copy, and the earlier one counts again.
//! 3. An earlier start that was silent and comes back has been replaced, until the later one is silent.
//!
//! Messages that are in transit when a process ends arrive once, at one moment. So a process counts as running only if it is heard at two
//! moments.

use std::time::Duration;

use braid_proto::id::Incarnation;
use tokio::time::Instant;

use super::DISCONNECTED;

/// Time between two heartbeats that prove that a process has not ended.
pub(super) const GOES_ON: Duration = Duration::from_millis(1_500);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStart {
    /// Counted by the directory. A copy continues from the same number.
    pub incarnation: u64,
    /// A random number of the process.
    pub life: u64,
}

/// What happens to a process's heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IncarnationVerdict {
    /// It is accepted.
    Accepted,
    /// It is ignored and not answered, because it may have been in transit for long.
    Late,
    /// A later start speaks for the store: this process must stop.
    Replaced(Incarnation),
    /// Another process speaks for the store. It has the original directory, and this one a copy.
    Copy,
}

/// The starts of one store that have sent heartbeats.
#[derive(Debug, Default)]
pub struct IncarnationTracker {
    /// The start that counts, and its last heartbeat.
    counts: Option<(StoreStart, Instant)>,
    before: Option<PreviousStart>,
    /// A start that has a copy.
    copy: Option<StoreStart>,
}

#[derive(Clone, Copy, Debug)]
struct PreviousStart {
    start: StoreStart,
    last: Instant,
    /// Its first heartbeat since another one counts.
    again: Option<Instant>,
}

impl IncarnationTracker {
    /// Judges a heartbeat of `start`. This leader has received heartbeats since `since`.
    pub fn check_heartbeat(&mut self, start: StoreStart, now: Instant, since: Instant) -> IncarnationVerdict {
        let Some((counts, last)) = self.counts.filter(|(_, last)| now.saturating_duration_since(*last) <= DISCONNECTED)
        else {
            return self.begin(start, now);
        };
        if start == counts {
            self.counts = Some((start, now));
            return IncarnationVerdict::Accepted;
        }
        if start.incarnation == counts.incarnation || self.copy == Some(start) {
            self.copy = Some(start);
            return IncarnationVerdict::Copy;
        }
        if start.incarnation > counts.incarnation {
            self.before = Some(PreviousStart { start: counts, last, again: None });
            return self.begin(start, now);
        }
        let unheard = PreviousStart { start, last: since, again: None };
        let before = self.before.filter(|before| before.start == start).unwrap_or(unheard);
        if now.saturating_duration_since(before.last) > DISCONNECTED {
            return IncarnationVerdict::Replaced(Incarnation(counts.incarnation));
        }
        let again = before.again.unwrap_or(now);
        if now.saturating_duration_since(again) < GOES_ON {
            self.before = Some(PreviousStart { last: now, again: Some(again), ..before });
            return IncarnationVerdict::Late;
        }
        (self.copy, self.before) = (Some(counts), None);
        self.begin(start, now)
    }

    fn begin(&mut self, start: StoreStart, now: Instant) -> IncarnationVerdict {
        self.counts = Some((start, now));
        IncarnationVerdict::Accepted
    }

    /// Whether `life` is the only process that speaks for the store. `None`: not known yet, but within seconds.
    pub fn is_sole_process(&self, life: u64, now: Instant) -> Option<bool> {
        let speaks = |last: Instant| now.saturating_duration_since(last) <= DISCONNECTED;
        if self.copy.is_some_and(|copy| copy.life == life) {
            return Some(!self.counts.is_some_and(|(_, last)| speaks(last)));
        }
        match self.counts.filter(|(_, last)| speaks(*last)) {
            Some((counts, _)) if counts.life != life => None,
            _ => self
                .before
                .is_none_or(|before| now.saturating_duration_since(before.last) > 2 * GOES_ON)
                .then_some(true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000;

    /// The verdicts on heartbeats at these times in milliseconds, each from a start with this incarnation and life.
    fn judged(words: &[(u64, (u64, u64))]) -> Vec<IncarnationVerdict> {
        let (mut starts, since) = (IncarnationTracker::default(), Instant::now());
        let judge = |(at, (incarnation, life)): &(u64, (u64, u64))| {
            starts.check_heartbeat(
                StoreStart { incarnation: *incarnation, life: *life },
                since + Duration::from_millis(*at),
                since,
            )
        };
        words.iter().map(judge).collect()
    }

    #[test]
    fn a_restarted_store_counts_at_once_and_late_words_of_the_one_before_harm_nothing() {
        let (old, new) = ((1, 71), (2, 72));
        let words = [(10 * S, old), (10 * S + 400, new), (10 * S + 500, old), (10 * S + 600, old), (11 * S, new)];
        assert_eq!(
            judged(&words),
            [
                IncarnationVerdict::Accepted,
                IncarnationVerdict::Accepted,
                IncarnationVerdict::Late,
                IncarnationVerdict::Late,
                IncarnationVerdict::Accepted
            ]
        );
    }

    #[test]
    fn a_second_process_with_the_same_folder_is_refused_whichever_comes_second() {
        let (one, other) = ((2, 71), (2, 72));
        assert_eq!(
            judged(&[(0, one), (S, other), (S, one), (2 * S, other)])[1..],
            [IncarnationVerdict::Copy, IncarnationVerdict::Accepted, IncarnationVerdict::Copy]
        );
        assert_eq!(judged(&[(0, other), (S, one)])[1], IncarnationVerdict::Copy);
    }

    /// The directory of a running store was copied: the copy's start is the later one.
    #[test]
    fn a_store_that_goes_on_speaking_counts_again_and_the_copy_is_refused() {
        let (store, copy, restarted) = ((5, 71), (6, 72), (6, 73));
        let words = [(20 * S, store), (20 * S + 500, copy), (21 * S, store), (21 * S + 500, copy), (22 * S, store)];
        assert_eq!(
            judged(&words)[1..],
            [
                IncarnationVerdict::Accepted,
                IncarnationVerdict::Late,
                IncarnationVerdict::Accepted,
                IncarnationVerdict::Late
            ]
        );
        let more =
            [(23 * S, store), (23 * S + 500, copy), (24 * S, restarted), (24 * S + 500, copy), (25 * S, restarted)];
        let all = judged(&[&words[..], &more].concat());
        assert_eq!(
            all[5..],
            [
                IncarnationVerdict::Accepted,
                IncarnationVerdict::Copy,
                IncarnationVerdict::Accepted,
                IncarnationVerdict::Copy,
                IncarnationVerdict::Accepted
            ]
        );
    }

    #[test]
    fn a_store_that_comes_back_after_a_silence_is_replaced_as_long_as_the_later_one_speaks() {
        let (frozen, next) = ((5, 71), (6, 72));
        let words = [(0, frozen), (20 * S, next), (21 * S, frozen), (22 * S, next), (23 * S, frozen), (30 * S, frozen)];
        let replaced = IncarnationVerdict::Replaced(Incarnation(6));
        assert_eq!(
            judged(&words)[1..],
            [
                IncarnationVerdict::Accepted,
                replaced,
                IncarnationVerdict::Accepted,
                replaced,
                IncarnationVerdict::Accepted
            ]
        );
    }

    #[test]
    fn a_move_to_another_address_waits_until_nobody_else_speaks() {
        let (mut starts, since) = (IncarnationTracker::default(), Instant::now());
        let at = |ms| since + Duration::from_millis(ms);
        let start = |incarnation, life| StoreStart { incarnation, life };
        assert_eq!(starts.is_sole_process(72, at(0)), Some(true), "no process was heard");
        starts.check_heartbeat(start(1, 71), at(0), since);
        assert_eq!(starts.is_sole_process(72, at(500)), None);
        starts.check_heartbeat(start(2, 72), at(600), since);
        assert_eq!((starts.is_sole_process(72, at(700)), starts.is_sole_process(72, at(4_000))), (None, Some(true)));
        for ms in [1_000, 2_000, 3_000] {
            starts.check_heartbeat(start(1, 71), at(ms), since);
        }
        assert_eq!(
            (starts.is_sole_process(72, at(3_100)), starts.is_sole_process(71, at(3_100))),
            (Some(false), Some(true))
        );
    }
}
