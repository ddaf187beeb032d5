//! When `spread` may act. Copying a replica takes CPU from stores that have none to spare, and distorts all measurements. So load is spread
//! in waves: split, measure, move by the shares that were measured, rest. Each rest is twice as long as the last, until stores join or leave.

use super::map::RegionMap;
use super::{By, Kind, Operators, Step};

/// The first rest, and how often it doubles.
const REST_MS: u64 = 30_000;
const DOUBLINGS_MAX: u32 = 4;
/// If no wave was needed for this long after a rest, the next rest is short again.
const FORGOTTEN_MS: u64 = 10 * 60_000;
/// A wave ends when nothing has moved for this long. The first one waits as long for more stores to join.
const STILL_MS: u64 = 4_000;
/// A longer wave would go by outdated shares.
const WAVE_MS_MAX: u64 = 10 * 60_000;

/// The state of the waves.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waves {
    /// Set during a wave: when its first move began.
    moving_since_ms: Option<u64>,
    moved_ms: u64,
    /// When a split was last in progress.
    pub split_ms: u64,
    /// Nothing is split or moved before this.
    pub rests_until_ms: u64,
    /// Waves that have ended since stores joined or left.
    pub ended: u32,
    stores: usize,
    /// Stores that may lead, but lead nothing.
    unused: usize,
}

impl Waves {
    /// Whether a wave of moves is in progress.
    pub fn is_moving(&self) -> bool {
        self.moving_since_ms.is_some()
    }

    /// Starts again if stores have joined or left, or one has lost all its leaders, as by a restart. Call it before the schedulers.
    pub(super) fn with_stores(self, map: &RegionMap, now_ms: u64) -> Self {
        let stores = map.stores().filter(|store| store.may_come_back() && store.draining.is_none()).count();
        let unused = map.leading().filter(|store| store.leaders.is_empty()).count();
        if stores == self.stores && (unused <= self.unused || self.is_moving()) {
            // A store that this wave leaves unused starts another.
            Self { unused: unused.min(self.unused), ..self }
        } else {
            Self { stores, unused, rests_until_ms: now_ms + STILL_MS, ..Self::default() }
        }
    }

    /// Forgets earlier waves. Moves that were made without strain must not delay the first relief.
    pub(super) fn calm(&mut self, now_ms: u64) {
        (self.moving_since_ms, self.ended) = (None, 0);
        self.rests_until_ms = self.rests_until_ms.min(now_ms + STILL_MS);
    }

    /// When the rest ends if a store has far more than its share, as after clients have turned to other keys.
    pub(super) fn short_rest_until_ms(&self) -> u64 {
        if self.ended > 1 { self.rests_until_ms.min(self.moved_ms + 2 * REST_MS) } else { self.rests_until_ms }
    }

    /// Notes what the hot scheduler is doing. Call it after the schedulers.
    pub(super) fn note(&mut self, operators: &Operators, now_ms: u64) {
        for operator in operators.active().filter(|operator| operator.plan.by == By::Scheduler(Kind::Hot)) {
            if matches!(operator.plan.steps[..], [Step::Split { .. }]) {
                self.split_ms = now_ms;
            } else {
                self.moved_ms = now_ms;
                self.moving_since_ms = self.moving_since_ms.or((operator.started_ms == now_ms).then_some(now_ms));
            }
        }
        if self.is_moving() && self.ended > 1 {
            self.rests_until_ms = self.rests_until_ms.min(now_ms);
        }
        match self.moving_since_ms {
            Some(since_ms) if now_ms >= (self.moved_ms + STILL_MS).min(since_ms + WAVE_MS_MAX) => {
                self.rests_until_ms = now_ms + (REST_MS << self.ended.min(DOUBLINGS_MAX));
                (self.moving_since_ms, self.ended) = (None, self.ended + 1);
            }
            None if now_ms >= self.rests_until_ms + FORGOTTEN_MS => self.ended = self.ended.min(1),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_rest_does_not_delay_urgent_relief() {
        let mut waves = Waves { ended: 5, rests_until_ms: 480_000, ..Waves::default() };
        assert_eq!(waves.short_rest_until_ms(), 60_000);
        waves.calm(1_000);
        waves.calm(2_000);
        assert_eq!((waves.ended, waves.rests_until_ms), (0, 1_000 + STILL_MS));
    }
}
