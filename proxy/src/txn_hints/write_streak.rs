//! Whether a process's transactions over several regions usually write. While they do, it does not read their keys first to guess.

use std::sync::atomic::{AtomicU32, Ordering};

/// Writes after which the next transaction is expected to write, too. Needless locks cost about as much as this many guesses, so a
/// transaction that changes nothing cancels as many.
const TRUSTED: u32 = 8;
/// The most writes that count: a few failed compares are tolerated, and a run of them is noticed soon.
const CREDIT_MAX: u32 = 4 * TRUSTED;

/// Whether the recent transactions of a process have written, so that the next one is expected to write too.
#[derive(Default)]
pub struct WriteStreak(AtomicU32);

impl WriteStreak {
    /// Notes the result of a transaction whose compares decide whether it writes.
    pub fn note(&self, has_written: bool) {
        let credit = self.0.load(Ordering::Relaxed);
        let credit = if has_written { CREDIT_MAX.min(credit + 1) } else { credit.saturating_sub(TRUSTED) };
        self.0.store(credit, Ordering::Relaxed);
    }

    /// Whether the next one is expected to write.
    pub fn holds(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= TRUSTED
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occasional_failed_compare_keeps_the_streak_and_a_run_ends_it() {
        let streak = WriteStreak::default();
        (0..100).for_each(|_| streak.note(true));
        for number in 1..=109 {
            streak.note(number % 10 != 0);
            assert!(streak.holds());
        }
        (0..4).for_each(|_| streak.note(false));
        assert!(!streak.holds());
    }
}
