//! Whether a connection floods: for some time, more than a third of its calls have been rejected. Pure.
//!
//! The calls of a burst may wait as long as their deadlines allow, because a burst ends. A flood does not end, so a long queue serves no more
//! of its calls than a short queue. They would only be nearly too late when they begin, and any delay would waste the work spent on them.
//!
//! But a closed loop that repeats what is rejected looks like a flood, although a longer queue would hold all of it. So the queue grows
//! again until a call is really too late.

use std::time::Duration;

use tokio::time::Instant;

use crate::admission::OVERLOAD_MEMORY;

/// A refusal adds this to the score, and any other call takes 1 off.
const REFUSAL: u32 = 2;
/// A connection floods from this score on.
const FLOOD: u32 = 256;
/// The highest score. Thousands of calls can get their turn at once, which must not end a flood.
const SCORE_MAX: u32 = 16 * FLOOD;
/// A flood has ended after this time without a refusal.
const CALM: Duration = Duration::from_millis(500);

/// Weighs a connection's rejected calls against its admitted calls.
#[derive(Debug, Default)]
pub struct FloodScore {
    score: u32,
    /// When a call was last rejected.
    rejected: Option<Instant>,
    /// When a call was last rejected for lack of time, rather than to keep the queue short.
    late: Option<Instant>,
}

impl FloodScore {
    /// Records a call that could not have been served in time.
    pub fn note_rejected(&mut self, now: Instant) {
        self.late = Some(now);
        self.note_shed(now);
    }

    /// Records a call that was rejected to keep the queue short.
    pub fn note_shed(&mut self, now: Instant) {
        self.score = (self.at(now) + REFUSAL).min(SCORE_MAX);
        self.rejected = Some(now);
    }

    /// Records a call that was admitted.
    pub fn note_begun(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    pub fn is_flood(&self, now: Instant) -> bool {
        self.at(now) >= FLOOD
    }

    /// The length of the connection's queue, as a multiple of the shortest length. The factor doubles at intervals while no call is too late.
    pub fn stretch(&self, now: Instant) -> usize {
        let doublings = self.late.map_or(0.0, |late| (now - late).div_duration_f64(OVERLOAD_MEMORY));
        1 << (doublings as u32).min(u16::BITS)
    }

    fn at(&self, now: Instant) -> u32 {
        if self.rejected.is_some_and(|refused| now - refused < CALM) { self.score } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_refusals_are_a_flood_until_they_end_and_some_are_none() {
        let now = Instant::now();
        let after = |begun_for_one| {
            let mut score = FloodScore::default();
            for _ in 0..1_000 {
                score.note_rejected(now);
                (0..begun_for_one).for_each(|_| score.note_begun());
            }
            score
        };
        assert_eq!([0, 1, 2, 9].map(|begun| after(begun).is_flood(now)), [true, true, false, false]);
        let mut ended = after(0);
        ended.note_rejected(now + CALM);
        assert!(!ended.is_flood(now + CALM));
    }

    #[test]
    fn the_queue_of_a_flood_grows_until_a_call_is_too_late() {
        let (now, mut score) = (Instant::now(), FloodScore::default());
        score.note_rejected(now);
        score.note_shed(now + OVERLOAD_MEMORY * 3);
        assert_eq!([0, 1, 3, 999].map(|times| score.stretch(now + OVERLOAD_MEMORY * times)), [1, 2, 8, 1 << u16::BITS]);
        score.note_rejected(now + OVERLOAD_MEMORY * 3);
        assert_eq!(score.stretch(now + OVERLOAD_MEMORY * 3), 1);
    }
}
