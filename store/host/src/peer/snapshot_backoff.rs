//! Delays between attempts to send a raft snapshot to the same peer. They grow with each failure.
//!
//! Making a snapshot reads a whole region and sends it. So it must not be repeated all the time if the cause of a failure does not
//! go away by itself (a damaged block, a full disk on either side). Only the receiver shows whether a snapshot has arrived, by having more
//! of the log than before: it may still reject a delivered file.

use std::time::Duration;

use braid_world::backoff::Backoff;

use crate::liveness::store_liveness::MonotonicTime;

/// Ticks before the second attempt. Doubled after each failure.
const PAUSE_TICKS: u32 = 2;
/// Longest pause between two attempts, in ticks: two minutes.
const PAUSE_TICKS_MAX: u32 = 1_200;

/// A leader's attempts in its term.
#[derive(Default)]
pub(super) struct SnapshotBackoff(Vec<SnapshotAttempt>);

struct SnapshotAttempt {
    to: u64,
    /// How much of the log the receiver had.
    matched: u64,
    tries: u32,
    /// When the next attempt may begin.
    next: MonotonicTime,
    /// Why the last one failed, if that is known.
    why: Option<String>,
    /// The index of the snapshot that was sent, as long as the log after it is kept.
    sent: Option<u64>,
    /// The same, for the rest of the term.
    index: u64,
}

impl SnapshotBackoff {
    /// Whether a raft snapshot may be made now for `to`, which has the log up to `matched`.
    pub fn may_begin(&self, to: u64, matched: u64, now: MonotonicTime) -> bool {
        self.0.iter().find(|attempt| attempt.to == to).is_none_or(|last| matched > last.matched || now >= last.next)
    }

    /// A snapshot is being made.
    pub fn begin(&mut self, to: u64, matched: u64, now: MonotonicTime, tick: Duration) {
        let before = self.0.iter().position(|attempt| attempt.to == to).map(|at| self.0.swap_remove(at));
        let before = before.filter(|last| matched <= last.matched);
        let discarded =
            |index: u64| (index > 0).then(|| "the receiver did not install it; see the receiver's log".to_owned());
        let (tries, why) = before.map_or((0, None), |last| (last.tries, last.why.or_else(|| discarded(last.index))));
        self.0.push(SnapshotAttempt { to, matched, tries: tries + 1, next: now, why, sent: None, index: 0 });
        self.end(to, now, tick);
    }

    /// The snapshot with this index is on its way.
    pub fn send(&mut self, to: u64, index: u64) {
        if let Some(attempt) = self.of(to) {
            (attempt.sent, attempt.index) = (Some(index), index);
        }
    }

    /// The index of the last snapshot for `to`; 0 if there was none.
    pub fn last_index(&self, to: u64) -> u64 {
        self.0.iter().find(|attempt| attempt.to == to).map_or(0, |attempt| attempt.index)
    }

    /// The index after which receivers of snapshots still need the log. `present` has the peers that are not away, each with how much of
    /// the log it has. Nothing more is kept for any others, nor for one that has taken entries up to `nearly_all`. The snapshot alone
    /// does not count, because it is acknowledged before it is installed.
    pub fn needed_after(&mut self, present: &[(u64, u64)], nearly_all: u64) -> Option<u64> {
        let needs = self.0.iter_mut().filter_map(|attempt| {
            let matched = present.iter().find(|(peer, _)| *peer == attempt.to).map(|(_, matched)| *matched);
            let behind = attempt.sent.zip(matched).filter(|(sent, matched)| matched <= sent || *matched < nearly_all);
            attempt.sent = behind.map(|(sent, matched)| sent.max(matched));
            attempt.sent
        });
        needs.min()
    }

    /// The snapshot was sent or given up. The pause begins now.
    pub fn end(&mut self, to: u64, now: MonotonicTime, tick: Duration) {
        if let Some(attempt) = self.of(to) {
            attempt.next = now.plus(Backoff::new(tick * PAUSE_TICKS, tick * PAUSE_TICKS_MAX).after(attempt.tries - 1));
        }
    }

    /// The attempt failed because of `why`. Returns whether this reason is new.
    pub fn fail(&mut self, to: u64, why: &str) -> bool {
        let Some(attempt) = self.of(to) else { return true };
        let is_news = attempt.why.as_deref() != Some(why);
        (attempt.why, attempt.sent) = (Some(why.to_owned()), None);
        is_news
    }

    /// Peers that still have no more of the log than before, and why the last raft snapshot for them failed.
    pub fn failed(&self, matched: impl Fn(u64) -> Option<u64>) -> Vec<(u64, String)> {
        let lacks = |attempt: &&SnapshotAttempt| matched(attempt.to).is_some_and(|matched| matched <= attempt.matched);
        self.0.iter().filter(lacks).filter_map(|attempt| Some((attempt.to, attempt.why.clone()?))).collect()
    }

    fn of(&mut self, to: u64) -> Option<&mut SnapshotAttempt> {
        self.0.iter_mut().find(|attempt| attempt.to == to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    /// The ticks in which attempts begin for a peer that never receives anything.
    fn begun(attempts: &mut SnapshotBackoff, until: u64) -> Vec<u64> {
        let at = |tick: u64| MonotonicTime(1).plus(TICK * tick as u32);
        let tries = (0..until).filter(|tick| {
            let begins = attempts.may_begin(12, 5, at(*tick));
            if begins {
                attempts.begin(12, 5, at(*tick), TICK);
                attempts.fail(12, "no room");
                attempts.end(12, at(*tick), TICK);
            }
            begins
        });
        tries.collect()
    }

    #[test]
    fn each_attempt_that_comes_to_nothing_doubles_the_pause_up_to_two_minutes() {
        let begun = begun(&mut SnapshotBackoff::default(), 10_000);
        let pauses: Vec<u64> = begun.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert_eq!(pauses[..10], [2, 4, 8, 16, 32, 64, 128, 256, 512, 1_024]);
        assert!(pauses[10..].iter().all(|pause| *pause == 1_200) && pauses.len() > 12, "{pauses:?}");
    }

    #[test]
    fn the_log_after_a_snapshot_is_needed_until_its_receiver_has_caught_up() {
        let mut attempts = SnapshotBackoff::default();
        attempts.begin(12, 0, MonotonicTime(1), TICK);
        attempts.send(12, 100);
        let steps = [(0, 90), (100, 90), (200, 500), (510, 500), (520, 900)];
        let needed = steps.map(|(matched, nearly_all)| attempts.needed_after(&[(12, matched)], nearly_all));
        assert_eq!(needed, [Some(100), Some(100), Some(200), None, None]);
    }

    #[test]
    fn a_snapshot_that_was_delivered_and_is_needed_again_has_failed() {
        let mut attempts = SnapshotBackoff::default();
        attempts.begin(12, 0, MonotonicTime(1), TICK);
        attempts.send(12, 100);
        assert_eq!(attempts.failed(|_| Some(0)), []);
        attempts.begin(12, 0, MonotonicTime(1), TICK);
        assert_eq!(attempts.failed(|_| Some(0)).len(), 1);
    }

    #[test]
    fn who_has_got_something_waits_for_nothing_and_others_never_did() {
        let mut attempts = SnapshotBackoff::default();
        begun(&mut attempts, 100);
        assert!(attempts.may_begin(13, 5, MonotonicTime(1)) && !attempts.may_begin(12, 5, MonotonicTime(1)));
        assert_eq!(attempts.failed(|_| Some(5)), [(12, "no room".to_owned())]);
        assert!(!attempts.fail(12, "no room") && attempts.fail(12, "damaged"));
        assert!(attempts.may_begin(12, 900, MonotonicTime(1)));
        assert_eq!(attempts.failed(|_| Some(900)), []);
        attempts.begin(12, 900, MonotonicTime(1), TICK);
        assert!(attempts.may_begin(12, 900, MonotonicTime(1).plus(TICK * 2)), "it begins anew");
    }
}
