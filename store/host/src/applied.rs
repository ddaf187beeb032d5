//! How far a peer has applied its log, for callers that read it or wait for it.
//!
//! `tests/interleavings` runs all interleavings.

use tokio::sync::oneshot;

use crate::sync::Mutex;
use crate::sync::atomic::{AtomicU64, Ordering};

/// The highest applied index. Inclusive; never decreases. Advanced by the apply thread.
#[derive(Debug)]
pub(crate) struct AppliedIndex {
    index: AtomicU64,
    /// The waiting callers and their indexes. Bounded by the requests in progress: the next caller that waits removes those that gave up.
    waiting: Mutex<Vec<(u64, oneshot::Sender<()>)>>,
}

impl AppliedIndex {
    pub fn new(index: u64) -> Self {
        Self { index: AtomicU64::new(index), waiting: Mutex::new(Vec::new()) }
    }

    pub fn get(&self) -> u64 {
        self.index.load(Ordering::Acquire)
    }

    /// Advances it, and wakes the callers that have waited for that.
    pub fn set(&self, index: u64) {
        self.index.store(index, Ordering::Release);
        // A caller that holds the lock at this moment checks the index once more before it waits.
        let mut waiting = self.waiting.lock();
        if !waiting.is_empty() {
            for (_, wake) in waiting.extract_if(.., |(wanted, _)| *wanted <= index) {
                // The caller may have given up.
                _ = wake.send(());
            }
        }
    }

    pub fn is_awaited(&self) -> bool {
        self.waiting.lock().iter().any(|(_, wake)| !wake.is_closed())
    }

    /// Waits until `index` is applied. If the peer is removed first, this never returns, so the caller must set a deadline. `hurry` is
    /// called once if it has to wait.
    pub async fn wait_for(&self, index: u64, hurry: impl FnOnce()) {
        let (wake, woken) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            if self.get() >= index {
                return;
            }
            waiting.retain(|(_, wake)| !wake.is_closed());
            waiting.push((index, wake));
        }
        hurry();
        // The sender is dropped only after it was used, or together with this very value.
        _ = woken.await;
    }

    /// The number of callers that wait, or gave up and are not removed yet.
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        self.waiting.lock().len()
    }
}
