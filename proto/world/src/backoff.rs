//! Pauses that double up to a limit, for everything that is tried again. Pure.

use std::time::Duration;

/// A series of growing pauses. Declare it as a constant. A loop takes a copy, and takes a new one to start again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    pause: Duration,
    longest: Duration,
}

impl Backoff {
    /// Begins with `first`, and doubles up to `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { pause: first, longest }
    }

    pub const fn from_millis(first: u64, longest: u64) -> Self {
        Self::new(Duration::from_millis(first), Duration::from_millis(longest))
    }

    pub const fn pause(self) -> Duration {
        self.pause
    }

    /// The limit of its pauses.
    pub const fn longest(self) -> Duration {
        self.longest
    }

    /// Returns the current pause, and doubles it for the next time.
    pub fn advance(&mut self) -> Duration {
        let next = self.after(1);
        std::mem::replace(&mut self.pause, next)
    }

    /// The pause after so many `doublings`, for callers that count their attempts anyway.
    pub fn after(self, doublings: u32) -> Duration {
        self.pause.saturating_mul(2_u32.saturating_pow(doublings)).min(self.longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest() {
        const BACKOFF: Backoff = Backoff::from_millis(200, 2_000);
        let mut backoff = BACKOFF;
        for (doublings, ms) in (0..).zip([200, 400, 800, 1_600, 2_000, 2_000]) {
            let pause = Duration::from_millis(ms);
            assert_eq!([BACKOFF.after(doublings), backoff.pause(), backoff.advance()], [pause; 3]);
        }
        assert_eq!(BACKOFF.after(u32::MAX), Duration::from_secs(2));
    }
}
