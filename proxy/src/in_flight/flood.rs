//! Whether a connection floods: for some time, more than a third of its calls have been refused. Pure.
//!
//! A burst may wait as long as its deadline allows, because it ends. A flood does not, so a long queue serves no more of it than a short one.
//! Its calls would only be nearly too late when they begin, and any hitch would waste what they have cost.

use std::time::Duration;

use tokio::time::Instant;

/// A refusal adds this to the score, and any other call takes 1 off.
const REFUSAL: u32 = 2;
/// From this score on it is a flood.
const FLOOD: u32 = 256;
/// Thousands of calls can get their turn at once, which must not end a flood.
const SCORE_MAX: u32 = 16 * FLOOD;
/// A flood has ended after this time without a refusal.
const CALM: Duration = Duration::from_millis(500);

/// See the module documentation.
#[derive(Debug, Default)]
pub struct FloodScore {
    score: u32,
    /// The last refusal.
    refused: Option<Instant>,
}

impl FloodScore {
    /// A call was refused.
    pub fn note_refused(&mut self, now: Instant) {
        self.score = (self.at(now) + REFUSAL).min(SCORE_MAX);
        self.refused = Some(now);
    }

    /// A call has got its turn.
    pub fn note_begun(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Whether it floods.
    pub fn is_flood(&self, now: Instant) -> bool {
        self.at(now) >= FLOOD
    }

    fn at(&self, now: Instant) -> u32 {
        if self.refused.is_some_and(|refused| now - refused < CALM) { self.score } else { 0 }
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
                score.note_refused(now);
                (0..begun_for_one).for_each(|_| score.note_begun());
            }
            score
        };
        assert_eq!([0, 1, 2, 9].map(|begun| after(begun).is_flood(now)), [true, true, false, false]);
        let mut ended = after(0);
        ended.note_refused(now + CALM);
        assert!(!ended.is_flood(now + CALM));
    }
}
