//! Whether this process coordinates so many transactions at once that their steps are likely to find others to share a commit group with.

use std::sync::atomic::{AtomicU32, Ordering};

/// The number of transactions in progress from which a process counts as busy.
const CROWD_MIN: u32 = 4;
/// For how many more transactions a crowd is remembered. Those that share a commit group end together, and their clients return one by one.
const REMEMBERED: u32 = 16;

#[derive(Debug, Default)]
pub struct TxnConcurrency {
    in_progress: AtomicU32,
    remembered: AtomicU32,
}

/// A transaction in progress.
pub struct TxnConcurrencyGuard<'a>(&'a TxnConcurrency);

impl TxnConcurrency {
    /// Counts a transaction until the result is dropped.
    pub fn enter(&self) -> TxnConcurrencyGuard<'_> {
        let is_crowd = self.in_progress.fetch_add(1, Ordering::Relaxed) + 1 >= CROWD_MIN;
        let remembered = if is_crowd { REMEMBERED } else { self.remembered.load(Ordering::Relaxed).saturating_sub(1) };
        self.remembered.store(remembered, Ordering::Relaxed);
        TxnConcurrencyGuard(self)
    }

    /// Whether there is a crowd, or was lately.
    pub fn is_high(&self) -> bool {
        self.remembered.load(Ordering::Relaxed) > 0
    }
}

impl Drop for TxnConcurrencyGuard<'_> {
    fn drop(&mut self) {
        self.0.in_progress.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_clients_are_no_crowd_and_one_that_has_left_is_forgotten() {
        let crowd = TxnConcurrency::default();
        let few: Vec<_> = (1..CROWD_MIN).map(|_| crowd.enter()).collect();
        assert!(!crowd.is_high());
        drop((crowd.enter(), few));
        for _ in 0..REMEMBERED {
            assert!(crowd.is_high());
            drop(crowd.enter());
        }
        assert!(!crowd.is_high());
    }
}
