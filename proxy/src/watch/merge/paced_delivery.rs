//! Delivers delayed events gradually.
//!
//! While a region has no leader, events in the other regions wait for it. Delivering all of them at once when it is back would be too much
//! for many clients: an API server closes the watches of clients that cannot keep up. So if a group could not deliver anything for a while,
//! it delivers what has accumulated in many small parts, in order. Progress reports only count what was delivered, so they stay correct.
//! Normally, nothing is delayed by this.

use std::time::Duration;

use super::EventMerger;
use super::watch_group::WatchGroup;

/// A group that could not deliver anything for this long delivers gradually. A planned change of leader takes less.
const HELD: Duration = Duration::from_millis(250);
/// Duration of the gradual delivery.
const PACING_TIME: Duration = Duration::from_millis(100);

/// A gradual delivery in progress.
#[derive(Clone, Copy, Debug)]
pub struct PacedDelivery {
    /// Time of the last part.
    last: Duration,
    /// Time by which everything is delivered.
    until: Duration,
}

impl EventMerger {
    /// Whether [`EventMerger::deliver_paced`] has anything to do.
    pub fn is_pacing(&self) -> bool {
        !self.paced_groups.is_empty()
    }

    /// Delivers the next part.
    pub fn deliver_paced(&mut self) {
        let names: Vec<u64> = self.paced_groups.iter().copied().collect();
        names.into_iter().for_each(|name| self.advance(name));
    }

    /// Delivers everything at once.
    pub(super) fn deliver_unpaced(&mut self, name: u64) {
        if let Some(group) = self.groups.get_mut(&name) {
            (group.idle_since, group.pacing) = (self.now, None);
            self.advance(name);
        }
    }

    /// The revision up to which a group delivers now, if its pieces have reached `reached`.
    pub(super) fn pace(&mut self, name: u64, reached: i64) -> i64 {
        let Some(group) = self.groups.get_mut(&name) else { return reached };
        let through = group.pace(self.now, reached, self.limits.at_once);
        if group.pacing.is_some() {
            self.paced_groups.insert(name);
        } else if !self.paced_groups.is_empty() {
            self.paced_groups.remove(&name);
        }
        through
    }
}

impl WatchGroup {
    fn pace(&mut self, now: Duration, reached: i64, at_once: usize) -> i64 {
        if self.first_waiting().is_none_or(|first| first > reached) {
            self.pacing = None;
            return reached;
        }
        let idle = now.saturating_sub(std::mem::replace(&mut self.idle_since, now));
        let pacing = match self.pacing {
            Some(pacing) => pacing,
            None if self.private || idle < HELD || self.waiting_events <= at_once => return reached,
            None => PacedDelivery { last: now, until: now + PACING_TIME },
        };
        let left = pacing.until.saturating_sub(pacing.last);
        if now >= pacing.until || left.is_zero() {
            self.pacing = None;
            return reached;
        }
        let share = now.saturating_sub(pacing.last).as_secs_f64() / left.as_secs_f64();
        #[allow(
            clippy::cast_precision_loss,
            clippy::cast_sign_loss,
            clippy::cast_possible_truncation,
            reason = "a part"
        )]
        let events = (self.waiting_events as f64 * share) as usize;
        let last = if events > 0 { now } else { pacing.last };
        self.pacing = Some(PacedDelivery { last, ..pacing });
        self.waits_until(events).min(reached)
    }
}
