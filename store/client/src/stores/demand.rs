//! Whether a connection has a task, and whether it is still used. One word holds both, so that a request that arrives while the task
//! stops either keeps that task or starts the next.

use std::sync::atomic::{AtomicU8, Ordering::SeqCst};

/// There is no task.
const STOPPED: u8 = 0;
/// There is one, and nothing has happened since it last checked.
const UNUSED: u8 = 1;
const USED: u8 = 2;

/// The demand for one connection. At first it has no task.
#[derive(Default)]
pub(super) struct Demand(AtomicU8);

impl Demand {
    /// Call this after a request was queued. True: the caller must start the task.
    pub(super) fn record_use(&self) -> bool {
        // Nearly all requests only read it.
        self.0.load(SeqCst) != USED && self.0.swap(USED, SeqCst) == STOPPED
    }

    /// For the task: whether the connection was used since the last call.
    pub(super) fn take_used(&self) -> bool {
        self.0.swap(UNUSED, SeqCst) == USED
    }

    /// For the task. False: the connection was used since [`Self::take_used`], so the task must go on.
    pub(super) fn try_stop(&self) -> bool {
        self.0.compare_exchange(UNUSED, STOPPED, SeqCst, SeqCst).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_keeps_the_stopping_task_or_starts_exactly_one() {
        let demand = Demand::default();
        assert_eq!([demand.record_use(), demand.record_use()], [true, false]);
        assert_eq!([demand.take_used(), demand.take_used()], [true, false]);
        assert!(!demand.record_use() && !demand.try_stop(), "it came just before the stop");
        assert!(demand.take_used() && demand.try_stop());
        assert_eq!([demand.record_use(), demand.record_use()], [true, false], "it came just after the stop");
    }
}
