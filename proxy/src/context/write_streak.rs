//! Whether a process's transactions over several regions usually write. While they do, it does not read their keys first to guess.

use std::sync::atomic::{AtomicU32, Ordering};

/// Transactions in a row after which the next one is expected to write, too. Needless locks cost about as much as this many guesses.
const TRUSTED: u32 = 8;

/// See the module's documentation.
#[derive(Default)]
pub struct WriteStreak(AtomicU32);

impl WriteStreak {
    /// Notes the result of a transaction whose compares decide whether it writes.
    pub fn note(&self, has_written: bool) {
        let streak = if has_written { self.0.load(Ordering::Relaxed).saturating_add(1) } else { 0 };
        self.0.store(streak, Ordering::Relaxed);
    }

    /// Whether the next one is expected to write.
    pub fn holds(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= TRUSTED
    }
}
