//! What `braid restore --follow` does between a failure and its next attempt.

use std::time::Duration;

use braid_world::backoff::Backoff;
use tokio::time::{Instant, sleep};

use crate::backup::warn;

const BACKOFF: Backoff = Backoff::from_millis(250, 8_000);
/// Shorter failures are not reported, because `braid backup follow` often replaces a backup that is being read.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// The same failure is printed again after this time.
const WARN_AGAIN: Duration = Duration::from_secs(60);

/// Failures in a row.
#[derive(Default)]
pub struct Failures {
    count: u32,
    since: Option<Instant>,
    /// The last warning, and its time.
    warned: Option<(String, Instant)>,
}

impl Failures {
    /// Notes the failure of an attempt that has `begun` then, and warns of it if it lasts. Returns whether it lasts.
    pub fn note(&mut self, why: &anyhow::Error, begun: Instant) -> bool {
        if self.since.get_or_insert(begun).elapsed() < REPORT_AFTER {
            return false;
        }
        let text = format!("{why:#}");
        if self.warned.as_ref().is_none_or(|(last, at)| *last != text || at.elapsed() >= WARN_AGAIN) {
            warn(format_args!("{text}; trying again"));
            self.warned = Some((text, Instant::now()));
        }
        true
    }

    /// Waits for a growing time, and at least `pause_min`.
    pub async fn pause(&mut self, pause_min: Duration) {
        sleep(BACKOFF.after(self.count).max(pause_min)).await;
        self.count = self.count.saturating_add(1);
    }
}
