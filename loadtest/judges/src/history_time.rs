//! Points in time in a history.

use std::ops::Add;
use std::time::Duration;

/// Time since the history began, in nanoseconds. One clock, real or simulated, measures all times of a history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryTime(pub u64);

impl HistoryTime {
    /// Later than every recorded moment.
    pub const NEVER: Self = Self(u64::MAX);

    /// How much later this is than another moment; zero if it is not later.
    pub fn after(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl From<Duration> for HistoryTime {
    fn from(since_the_beginning: Duration) -> Self {
        Self(u64::try_from(since_the_beginning.as_nanos()).unwrap_or(u64::MAX))
    }
}

impl Add<Duration> for HistoryTime {
    type Output = Self;

    fn add(self, more: Duration) -> Self {
        Self(self.0.saturating_add(Self::from(more).0))
    }
}
