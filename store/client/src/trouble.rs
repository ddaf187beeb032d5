//! How long a region, or a store, has not answered anyone in this process. Pure: the caller provides the time.
//!
//! An election, a restart and a loss look the same at first: the region refuses requests, or does not answer. The difference is how long
//! that lasts, over all requests. An answer ends it. So does a time without requests, because then nobody knows.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::retry;

/// Trouble that no request has met for this long may have ended. If there is trouble after that, it counts as new.
const FORGOTTEN: Duration = Duration::from_secs(3);
/// Pause between checks whether the region has recovered. They are made by requests that need not wait for it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The trouble of one region; none at first.
#[derive(Debug, Default)]
pub struct Trouble {
    /// Whether there is an `episode`. Most requests check only this.
    any: AtomicBool,
    episode: Mutex<Option<Episode>>,
    questions: Mutex<Questions>,
}

/// Trouble that has not ended.
#[derive(Debug)]
struct Episode {
    since: Instant,
    /// When a request was last not answered.
    last: Instant,
    /// Placement did not answer either, so the problem is in this process.
    cut_off: bool,
    /// When a request last checked whether it is over.
    checked_at: Instant,
}

/// Questions to placement about where the region is.
#[derive(Debug, Default)]
struct Questions {
    last: Option<Instant>,
    /// How many there were in a row.
    count: u32,
}

impl Trouble {
    /// A request was not answered by the region, or by the store that was believed to lead it.
    pub fn unanswered(&self, now: Instant) {
        let mut episode = self.episode.lock();
        match &mut *episode {
            Some(episode) if now.saturating_duration_since(episode.last) < FORGOTTEN => episode.last = now,
            _ => *episode = Some(Episode { since: now, last: now, cut_off: false, checked_at: now }),
        }
        self.any.store(true, Ordering::Relaxed);
    }

    pub fn answered(&self) {
        if self.any() {
            *self.episode.lock() = None;
            self.any.store(false, Ordering::Relaxed);
        }
    }

    /// Whether there is any, as far as is known.
    pub fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// How long it has lasted; `None`: there is none, or the problem seems to be in this process.
    pub fn lasts(&self, now: Instant) -> Option<Duration> {
        // Most regions have none, and this check costs nothing.
        if !self.any() {
            return None;
        }
        let episode = self.episode.lock();
        episode.as_ref().filter(|episode| !episode.cut_off).map(|episode| now.saturating_duration_since(episode.since))
    }

    /// How long it has lasted, if requests still meet it.
    pub fn still_lasts(&self, now: Instant) -> Option<Duration> {
        let episode = self.episode.lock();
        let met = episode.as_ref().filter(|episode| now.saturating_duration_since(episode.last) < FORGOTTEN);
        met.map(|episode| now.saturating_duration_since(episode.since))
    }

    /// Records whether placement has answered a question about the region.
    pub fn placement_answered(&self, answered: bool) {
        if let Some(episode) = &mut *self.episode.lock() {
            episode.cut_off = !answered;
        }
    }

    /// Whether placement may be asked again where the region is. All requests that wait for it share these questions, so that together they
    /// ask as often as a single one.
    pub fn may_ask(&self, now: Instant) -> bool {
        let mut questions = self.questions.lock();
        match questions.last.map(|last| now.saturating_duration_since(last)) {
            Some(since) if since < retry::pause(questions.count) => return false,
            Some(since) if since < FORGOTTEN => questions.count += 1,
            _ => questions.count = 0,
        }
        questions.last = Some(now);
        true
    }

    /// Whether it is time to check if the region has recovered. If so, the caller must do it.
    pub fn may_check(&self, now: Instant) -> bool {
        let mut episode = self.episode.lock();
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
        let (trouble, start) = (Trouble::default(), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(trouble.lasts(start), None);
        trouble.unanswered(start);
        trouble.unanswered(after(2));
        trouble.unanswered(after(4));
        assert_eq!(trouble.lasts(after(5)), Some(Duration::from_secs(5)));
        trouble.answered();
        assert_eq!(trouble.lasts(after(5)), None);
        trouble.unanswered(after(6));
        assert_eq!(trouble.lasts(after(6)), Some(Duration::ZERO));
        assert_eq!(trouble.still_lasts(after(8)), Some(Duration::from_secs(2)));
        assert_eq!(trouble.still_lasts(after(9)), None, "nobody has asked since");
    }

    #[test]
    fn what_nobody_has_seen_for_a_while_begins_anew() {
        let (trouble, start) = (Trouble::default(), Instant::now());
        trouble.unanswered(start);
        trouble.unanswered(start + FORGOTTEN);
        assert_eq!(trouble.lasts(start + FORGOTTEN), Some(Duration::ZERO));
    }

    #[test]
    fn who_reaches_not_even_placement_blames_no_region() {
        let (trouble, start) = (Trouble::default(), Instant::now());
        trouble.unanswered(start);
        assert_eq!(trouble.lasts(start), Some(Duration::ZERO));
        trouble.placement_answered(false);
        assert_eq!((trouble.lasts(start), trouble.any()), (None, true));
        trouble.placement_answered(true);
        assert_eq!(trouble.lasts(start), Some(Duration::ZERO));
    }

    #[test]
    fn all_requests_together_ask_placement_as_often_as_one() {
        let (trouble, start) = (Trouble::default(), Instant::now());
        assert!(trouble.may_ask(start) && trouble.may_ask(start), "the first ones come at once");
        let mut asked = 0;
        for millisecond in 0..5_000 {
            let now = start + Duration::from_millis(millisecond);
            asked += (0..10).filter(|_| trouble.may_ask(now)).count();
        }
        assert!((15..25).contains(&asked), "{asked} times in five seconds");
    }

    #[test]
    fn one_checks_for_all() {
        let (trouble, start) = (Trouble::default(), Instant::now());
        assert!(!trouble.may_check(start), "there is nothing to look for");
        trouble.unanswered(start);
        assert!(!trouble.may_check(start), "the last check was just now");
        let later = start + CHECK_INTERVAL;
        assert!(trouble.may_check(later) && !trouble.may_check(later));
    }
}
