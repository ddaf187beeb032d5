//! When the events of a group cause nudges.
//!
//! An event waits for a frontier from every store of its group. Nudging them all costs two messages for each, so a busy group does not:
//!
//! 1. An event nudges at once if its group has few events, if none has lately found an older one waiting, or if its piece has only just
//!    joined. In a busy group, the second reason holds only for [`LONE_EVENTS_MAX`] events in a row.
//! 2. Any other event waits for a time that grows with the number of stores. Meanwhile many of them send frontiers with their own events.
//! 3. Then the stores that have neither reached its revision nor been asked for it are asked for the newest one that is waiting. So a store
//!    is nudged at most once in that time, and less often the more events it has.
//!
//! Progress requests and follows that join do not wait.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_proto::id::StoreId;

use super::feed_state::FeedState;
use super::{EventMerger, MergerEffect};

/// How long an event waits, for each store of its group. It limits a busy group to 2,000 nudges a second.
const DELAY_PER_STORE: Duration = Duration::from_micros(500);
/// The longest wait, which 24 stores reach.
pub(super) const DELAY_MAX: Duration = Duration::from_millis(12);
/// After so many events that found no older one waiting, a busy group defers one. Only that shows whether their writer waits for each. If
/// it does not, the next ones find that one waiting.
pub(super) const LONE_EVENTS_MAX: u32 = 256;

/// The highest revision that a group needs frontiers for, by the time at which its stores are asked and the group. Times are whole
/// milliseconds, so there are only a few entries for each busy group. Those of removed groups stay until they are due.
pub(super) type DeferredNudges = BTreeMap<(Duration, u64), i64>;

impl EventMerger {
    /// The time at which [`EventMerger::send_due_nudges`] has something to do.
    pub fn next_nudge_at(&self) -> Option<Duration> {
        self.deferred_nudges.first_key_value().map(|((due, _), _)| *due)
    }

    /// Asks for the frontiers that events have waited for long enough.
    pub fn send_due_nudges(&mut self) {
        while let Some(first) = self.deferred_nudges.first_entry()
            && first.key().0 <= self.now
        {
            let ((_, name), overdue) = first.remove_entry();
            let Some(group) = self.groups.get(&name) else { continue };
            let Some(newest) = group.last_waiting() else { continue };
            for store in group.tiling.stores() {
                let feed = self.feeds.entry(store).or_default();
                if feed.lacks(overdue)
                    && let Some(revision) = feed.want(newest)
                {
                    self.effects.push(MergerEffect::Nudge { store, revision });
                }
            }
        }
    }

    /// The piece at `index` has received events of `revision` from `store`. Asks the other stores for frontiers, now or later.
    pub(super) fn nudge_for_event(&mut self, name: u64, index: usize, store: StoreId, revision: i64) {
        let Some(group) = self.groups.get_mut(&name) else { return };
        let stores = u32::try_from(group.tiling.store_count()).unwrap_or(u32::MAX);
        if stores <= 1 {
            return;
        }
        let delay = DELAY_PER_STORE.saturating_mul(stores).min(DELAY_MAX);
        let is_busy = group.event_rate.record(self.now, delay, self.limits.prompt_events);
        if group.first_waiting().is_some_and(|first| first < revision) {
            group.event_rate.overlaps_until = self.now + delay;
        }
        let is_lone = self.now >= group.event_rate.overlaps_until;
        let is_prompt = is_lone && group.event_rate.lone_events < LONE_EVENTS_MAX;
        group.event_rate.lone_events = if is_busy && is_prompt { group.event_rate.lone_events + 1 } else { 0 };
        let is_deferred = is_busy && !is_prompt && group.tiling.pieces()[index].is_settled(&self.feeds);
        if !is_deferred {
            return self.nudge_stores(name, revision, Some(store), FeedState::want);
        }
        let due = Duration::from_millis((self.now + delay).as_millis() as u64);
        let overdue = self.deferred_nudges.entry((due, name)).or_default();
        *overdue = revision.max(*overdue);
    }
}

/// A leaky bucket for the events of a group.
#[derive(Default)]
pub struct EventRate {
    empty_at: Duration,
    /// See [`LONE_EVENTS_MAX`].
    lone_events: u32,
    /// Events count as concurrent until then, also if a probe or a progress request has had all of them delivered.
    overlaps_until: Duration,
}

impl EventRate {
    /// Counts an event. Returns whether there are more than `events_max` in each `period`. It is empty two periods after the last.
    fn record(&mut self, now: Duration, period: Duration, events_max: u32) -> bool {
        let Some(step) = period.checked_div(events_max) else { return true };
        self.empty_at = (self.empty_at.max(now) + step).min(now + 2 * period);
        self.empty_at > now + period
    }
}
