//! Tracks how far one side lags behind the other, for occasional messages and for the metrics.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::follow::FollowUntil;
use crate::backup::{now, say};
use crate::lag_metrics::LagMetrics;

/// Time between two messages.
const SAY_EVERY: Duration = Duration::from_secs(10);

pub struct ReplicationLag {
    behind: LagMetrics,
    /// When each revision was the newest, in seconds, for revisions that this side has not reached yet.
    ahead: VecDeque<(i64, i64)>,
    newest: Option<i64>,
    next: Instant,
    reported: Option<(i64, i64)>,
}

impl ReplicationLag {
    /// The first message is printed immediately.
    fn begin(behind: &LagMetrics) -> Self {
        Self { behind: behind.clone(), ahead: VecDeque::new(), newest: None, next: Instant::now(), reported: None }
    }

    /// The same, but a short catch-up to a given revision prints nothing.
    pub fn towards(goal: FollowUntil, behind: &LagMetrics) -> Self {
        let delay = if matches!(goal, FollowUntil::Revision(_)) { SAY_EVERY } else { Duration::ZERO };
        Self { next: Instant::now() + delay, ..Self::begin(behind) }
    }

    /// The newest revision of the other side, if known.
    pub fn newest(&self) -> Option<i64> {
        self.newest
    }

    /// The other side is now at `newest`.
    pub fn observe_newest(&mut self, newest: i64) {
        self.newest = self.newest.max(Some(newest));
        self.takes_in(newest, now());
    }

    fn takes_in(&mut self, newest: i64, time: i64) {
        // At most one entry per second and per revision.
        match self.ahead.back_mut().filter(|last| last.0 >= newest || last.1 == time) {
            Some(last) => *last = (last.0.max(newest), time),
            None => self.ahead.push_back((newest, time)),
        }
    }

    /// This side has everything up to `revision`. `side` is its name.
    pub fn tells(&mut self, side: &str, revision: i64) {
        if let Some((_, time)) = self.reached(revision) {
            self.behind.is_at(revision, time);
        }
        let Some(newest) = self.newest.filter(|_| self.next <= Instant::now()) else { return };
        self.next = Instant::now() + SAY_EVERY;
        // Prints nothing if nothing has changed.
        if self.reported.replace((revision, newest)) != Some((revision, newest)) {
            say(format_args!("{side} is at revision {revision}, {} behind", i64::max(newest - revision, 0)));
        }
    }

    fn reached(&mut self, revision: i64) -> Option<(i64, i64)> {
        let reached = self.ahead.iter().take_while(|(ahead, _)| *ahead <= revision).count();
        self.ahead.drain(..reached).next_back()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_side_is_as_old_as_the_last_moment_of_which_it_has_everything() {
        let mut distance = ReplicationLag::begin(&LagMetrics::begin());
        for (newest, time) in [(10, 100), (12, 101), (14, 101), (14, 102), (20, 104)] {
            distance.takes_in(newest, time);
        }
        assert_eq!(
            [9, 10, 13, 14, 19].map(|revision| distance.reached(revision)),
            [None, Some((10, 100)), None, Some((14, 102)), None]
        );
        distance.takes_in(20, 110);
        assert_eq!(distance.reached(20), Some((20, 110)), "nothing has happened since");
        assert!(distance.ahead.is_empty());
    }
}
