//! The rounds that confirm the leaders of all followed regions of a store at once (rule F1).
//!
//! 1. A flush pairs the newest revision that was heard with the host's next round.
//! 2. If a proxy waits, that round is sent to the supporters of all followed regions. There is one at a time.
//! 3. Once they have responded, flushes promise up to that revision: to quiescent regions without looking at them, and to every other
//!    region that the round confirms.
//!
//! While nothing new is heard, no round is needed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use braid_host::liveness::rounds::{Round, RoundStatus, Rounds, Supporters};
use braid_world::clocks::MonotonicTime;

/// A round, and a revision that was heard before it was sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct RevisionRound {
    pub revision: i64,
    pub round: Round,
}

#[derive(Default)]
pub struct FrontierRounds {
    /// Of all quiescent regions, and of others that have asked for a round.
    supporters: Supporters,
    next: RevisionRound,
    /// The newest that the supporters of all quiescent regions have responded to.
    confirmed: RevisionRound,
    wait: Arc<RoundWait>,
}

/// Shared with the callback of the round.
#[derive(Default)]
struct RoundWait {
    is_waiting: AtomicBool,
    has_failed: AtomicBool,
}

impl FrontierRounds {
    /// A flush begins, and has sampled `max_seen_revision`. Returns whether the supporters were dropped, because one has failed or the
    /// caller wants to `renew` them. No region is quiescent then.
    pub fn begin(&mut self, rounds: &Rounds, max_seen_revision: i64, renew: bool) -> bool {
        let is_waiting = self.wait.is_waiting.load(Ordering::SeqCst);
        let has_failed = self.wait.has_failed.swap(false, Ordering::SeqCst);
        let mut is_dropped = self.poll(rounds, renew || has_failed);
        if !is_waiting && max_seen_revision > self.next.revision {
            self.next = RevisionRound { revision: max_seen_revision, round: rounds.next_round() };
            is_dropped |= self.poll(rounds, false);
        }
        is_dropped
    }

    pub fn confirmed(&self) -> RevisionRound {
        self.confirmed
    }

    /// Later rounds wait for these too.
    pub fn rely_on(&mut self, supporters: &Supporters) {
        self.supporters.extend(supporters);
    }

    /// Sends the next round, unless one is in transit, and calls `ended` when another flush can make progress.
    pub fn request(&self, rounds: &Rounds, ended: impl FnOnce() + Send + 'static) {
        if self.wait.is_waiting.swap(true, Ordering::SeqCst) {
            return;
        }
        let wait = Arc::clone(&self.wait);
        let done = move |is_confirmed: bool| {
            wait.has_failed.fetch_or(!is_confirmed, Ordering::SeqCst);
            wait.is_waiting.store(false, Ordering::SeqCst);
            ended();
        };
        rounds.wait(self.supporters.clone(), self.next.round, MonotonicTime::monotonic(), Box::new(done));
    }

    /// Takes in the responses so far. Returns whether the supporters were dropped.
    fn poll(&mut self, rounds: &Rounds, drops: bool) -> bool {
        let status = if drops { RoundStatus::Ended } else { rounds.status(&self.supporters, self.next.round) };
        if status == RoundStatus::Ended {
            self.supporters = Supporters::default();
        }
        if status != RoundStatus::Pending {
            self.confirmed = self.next;
        }
        status == RoundStatus::Ended
    }
}
