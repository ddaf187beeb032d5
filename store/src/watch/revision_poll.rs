//! When to ask the sequencer for the newest revision, so that a frontier can reach what a proxy is waiting for. Pure.
//!
//! A nudge usually brings the news with it. Otherwise the store has to ask, and it asks again for as long as something above the
//! newest revision that it has heard is due: a question can be lost on the way, or because the sequencer has died.

use std::time::Duration;

use braid_world::backoff::Backoff;

use super::advance_frontier::TICK;

const BACKOFF: Backoff = Backoff::new(TICK, TICK.saturating_mul(8));

#[derive(Debug, Default)]
pub struct RevisionPoll {
    /// The newest due revision that was asked for; 0 if everything that was due has been heard since.
    requested: i64,
    retries: u32,
    /// Time since the last request, counted in whole ticks.
    waited: Duration,
}

impl RevisionPoll {
    /// Whether to ask now. `due` is the newest revision for which a frontier is wanted, and `max_seen_revision` the newest that was heard.
    /// `ticked`: a tick has passed.
    pub fn should_poll(&mut self, due: i64, max_seen_revision: i64, ticked: bool) -> bool {
        if due <= max_seen_revision {
            if self.requested <= max_seen_revision {
                *self = Self::default();
            }
            return false;
        }
        if due > self.requested {
            *self = Self { requested: due, ..Self::default() };
            return true;
        }
        self.waited += TICK * u32::from(ticked);
        if self.waited < BACKOFF.after(self.retries) {
            return false;
        }
        (self.retries, self.waited) = (self.retries + 1, Duration::ZERO);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_due_is_asked_for_until_it_is_heard_of() {
        let mut revision_poll = RevisionPoll::default();
        assert!(!revision_poll.should_poll(7, 7, false));
        assert!(revision_poll.should_poll(9, 7, false));
        assert!(!revision_poll.should_poll(9, 7, false), "the question is on its way");
        let asked: Vec<usize> = (1..=40).filter(|_| revision_poll.should_poll(9, 7, true)).collect();
        assert_eq!(asked, [1, 3, 7, 15, 23, 31, 39]);
        assert!(!revision_poll.should_poll(9, 9, true));
        assert!(revision_poll.should_poll(11, 9, true), "at once again");
    }
}
