//! When a run starts, and which part of it is measured.

use std::time::{Duration, Instant};

/// The times of a run.
#[derive(Debug, Clone, Copy)]
pub struct RunClock {
    /// Workers start.
    pub start: Instant,
    /// From here on, operations count.
    pub window_start: Instant,
    /// From here on, operations no longer count.
    pub end: Instant,
}

impl RunClock {
    /// A run that starts now.
    pub fn from_now(warmup: Duration, duration: Duration) -> Self {
        let start = Instant::now();
        Self { start, window_start: start + warmup, end: start + warmup + duration }
    }

    /// Whether an instant is in the window.
    pub fn counts(&self, instant: Instant) -> bool {
        (self.window_start..self.end).contains(&instant)
    }
}
