//! How long a region, or a store, has not answered anyone in this process. Pure: the caller provides the time.
//!
//! An election, a restart and a loss look the same at first: the region rejects requests, or does not answer. The difference is how long
//! that lasts, over all requests. An answer ends it. So does a time without requests, because then nobody knows.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::retry;

/// Trouble that no request has met for this long may have ended. If there is trouble after that, it counts as new.
const OUTAGE_TTL: Duration = Duration::from_secs(3);
/// Pause between checks whether the region has recovered. They are made by requests that need not wait for it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The trouble of one region; none at first.
#[derive(Debug, Default)]
pub struct OutageTracker {
    /// Whether there is an `outage`. Most requests check only this.
    has_outage: AtomicBool,
    outage: Mutex<Option<OngoingOutage>>,
    refreshes: Mutex<RouteRefreshes>,
}

/// Trouble that has not ended.
#[derive(Debug)]
struct OngoingOutage {
    since: Instant,
    /// When a request was last not answered.
    last: Instant,
    /// Placement did not answer either, so the problem is in this process.
    is_partitioned: bool,
    /// When a request last checked whether it is over.
    checked_at: Instant,
}

/// Questions to placement about where the region is.
#[derive(Debug, Default)]
struct RouteRefreshes {
    last: Option<Instant>,
    /// How many there were in a row.
    count: u32,
}

impl OutageTracker {
    /// A request was not answered by the region, or by the store that was believed to lead it.
    pub fn record_failure(&self, now: Instant) {
        let mut episode = self.outage.lock();
        match &mut *episode {
            Some(episode) if now.saturating_duration_since(episode.last) < OUTAGE_TTL => episode.last = now,
            _ => *episode = Some(OngoingOutage { since: now, last: now, is_partitioned: false, checked_at: now }),
        }
        self.has_outage.store(true, Ordering::Relaxed);
    }

    pub fn record_success(&self) {
        if self.has_outage() {
            *self.outage.lock() = None;
            self.has_outage.store(false, Ordering::Relaxed);
        }
    }

    /// Whether there is any, as far as is known.
    pub fn has_outage(&self) -> bool {
        self.has_outage.load(Ordering::Relaxed)
    }

    /// How long it has lasted; `None`: there is none, or the problem seems to be in this process.
    pub fn outage_duration(&self, now: Instant) -> Option<Duration> {
        // Most regions have none, and this check costs nothing.
        if !self.has_outage() {
            return None;
        }
        let episode = self.outage.lock();
        episode
            .as_ref()
            .filter(|episode| !episode.is_partitioned)
            .map(|episode| now.saturating_duration_since(episode.since))
    }

    /// How long it has lasted, if requests still meet it.
    pub fn active_outage_duration(&self, now: Instant) -> Option<Duration> {
        let episode = self.outage.lock();
        let met = episode.as_ref().filter(|episode| now.saturating_duration_since(episode.last) < OUTAGE_TTL);
        met.map(|episode| now.saturating_duration_since(episode.since))
    }

    /// Records whether placement has answered a question about the region.
    pub fn record_placement_result(&self, answered: bool) {
        if let Some(episode) = &mut *self.outage.lock() {
            episode.is_partitioned = !answered;
        }
    }

    /// Whether placement may be asked again where the region is. All requests that wait for it share these questions, so that together they
    /// ask as often as a single one.
    pub fn may_refresh_route(&self, now: Instant) -> bool {
        let mut questions = self.refreshes.lock();
        match questions.last.map(|last| now.saturating_duration_since(last)) {
            Some(since) if since < retry::pause(questions.count) => return false,
            Some(since) if since < OUTAGE_TTL => questions.count += 1,
            _ => questions.count = 0,
        }
        questions.last = Some(now);
        true
    }

    /// Whether it is time to check if the region has recovered. If so, the caller must do it.
    pub fn may_check(&self, now: Instant) -> bool {
        let mut episode = self.outage.lock();
        let Some(episode) =
            episode.as_mut().filter(|episode| now.saturating_duration_since(episode.checked_at) >= CHECK_INTERVAL)
        else {
            return false;
        };
        episode.checked_at = now;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_lasts_until_an_answer_comes() {
        let (health, start) = (OutageTracker::default(), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(health.outage_duration(start), None);
        health.record_failure(start);
        health.record_failure(after(2));
        health.record_failure(after(4));
        assert_eq!(health.outage_duration(after(5)), Some(Duration::from_secs(5)));
        health.record_success();
        assert_eq!(health.outage_duration(after(5)), None);
        health.record_failure(after(6));
        assert_eq!(health.outage_duration(after(6)), Some(Duration::ZERO));
        assert_eq!(health.active_outage_duration(after(8)), Some(Duration::from_secs(2)));
        assert_eq!(health.active_outage_duration(after(9)), None, "nobody has asked since");
    }

    #[test]
    fn what_nobody_has_seen_for_a_while_begins_anew() {
        let (health, start) = (OutageTracker::default(), Instant::now());
        health.record_failure(start);
        health.record_failure(start + OUTAGE_TTL);
        assert_eq!(health.outage_duration(start + OUTAGE_TTL), Some(Duration::ZERO));
    }

    #[test]
    fn who_reaches_not_even_placement_blames_no_region() {
        let (health, start) = (OutageTracker::default(), Instant::now());
        health.record_failure(start);
        assert_eq!(health.outage_duration(start), Some(Duration::ZERO));
        health.record_placement_result(false);
        assert_eq!((health.outage_duration(start), health.has_outage()), (None, true));
        health.record_placement_result(true);
        assert_eq!(health.outage_duration(start), Some(Duration::ZERO));
    }

    #[test]
    fn all_requests_together_ask_placement_as_often_as_one() {
        let (health, start) = (OutageTracker::default(), Instant::now());
        assert!(health.may_refresh_route(start) && health.may_refresh_route(start), "the first ones come at once");
        let mut asked = 0;
        for millisecond in 0..5_000 {
            let now = start + Duration::from_millis(millisecond);
            asked += (0..10).filter(|_| health.may_refresh_route(now)).count();
        }
        assert!((15..25).contains(&asked), "{asked} times in five seconds");
    }

    #[test]
    fn one_checks_for_all() {
        let (health, start) = (OutageTracker::default(), Instant::now());
        assert!(!health.may_check(start), "there is nothing to look for");
        health.record_failure(start);
        assert!(!health.may_check(start), "the last check was just now");
        let later = start + CHECK_INTERVAL;
        assert!(health.may_check(later) && !health.may_check(later));
    }
}
