//! Limits how many long scans use the CPU at the same time, so that they do not starve the threads that serve requests.
//!
//! A scan asks for a turn whenever it checks that it is still wanted, which is first after about a thousand records. So a page of the usual
//! size never queues. The others wait on their threads, in order of arrival, and queue again after each [`TURN`]. A new scan that finds
//! no free turn first gets a short one from a separate queue, so that one of milliseconds does not wait for a round of long ones.

use std::cell::Cell;
use std::sync::LazyLock;
use std::time::Duration;

use braid_world::resource_limits;
use futures::executor::block_on;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// So many long scans keep a core, or its share of the disk, fully busy.
const SCANS_PER_CORE: f64 = 4.0;
/// Most scans end within one turn, so few hold a partial result while they wait.
const TURN: Duration = Duration::from_millis(250);
const FIRST_TURN: Duration = Duration::from_millis(20);

/// How many scans of this process have a full turn at the same time. Half as many have a short one.
pub(super) static SCANS_MAX: LazyLock<usize> =
    LazyLock::new(|| (resource_limits::cores().ceil() * SCANS_PER_CORE) as usize);
static QUEUES: LazyLock<TurnQueues> = LazyLock::new(|| TurnQueues {
    first: (Semaphore::new(*SCANS_MAX / 2), FIRST_TURN),
    full: (Semaphore::new(*SCANS_MAX), TURN),
});

/// The turn of one scan. Dropping it ends the turn.
pub(super) struct ScanTurn<'a> {
    queues: &'a TurnQueues,
    /// With the time at which it ends. `None` before the first.
    held: Cell<Option<(SemaphorePermit<'a>, Instant)>>,
}

/// Each with the length of its turns.
struct TurnQueues {
    first: (Semaphore, Duration),
    full: (Semaphore, Duration),
}

impl Default for ScanTurn<'_> {
    fn default() -> Self {
        Self { queues: &QUEUES, held: Cell::new(None) }
    }
}

impl ScanTurn<'_> {
    /// Blocks the thread until the scan has a turn. If its last one is over, the scans that are waiting go first.
    pub(super) fn wait(&self) {
        let (last, TurnQueues { first, full }) = (self.held.take(), self.queues);
        let (turns, length) = if last.is_none() && full.0.available_permits() == 0 { first } else { full };
        let current = last.filter(|(_, end)| Instant::now() < *end);
        self.held.set(current.or_else(|| Some((block_on(turns.acquire()).ok()?, Instant::now() + *length))));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn queues(length: Duration) -> TurnQueues {
        TurnQueues { first: (Semaphore::new(1), length), full: (Semaphore::new(1), length) }
    }

    #[test]
    fn new_scan_passes_a_long_one_and_both_keep_their_turns_until_they_end() {
        let queues = queues(Duration::from_secs(3_600));
        let free = || [&queues.first, &queues.full].map(|(turns, _)| turns.available_permits());
        let [long, new] = [(); 2].map(|()| ScanTurn { queues: &queues, held: Cell::new(None) });
        (0..2).for_each(|_| long.wait());
        assert_eq!(free(), [1, 0]);
        (0..2).for_each(|_| new.wait());
        assert_eq!(free(), [0, 0]);
        drop((long, new));
        assert_eq!(free(), [1, 1]);
    }

    #[test]
    fn queued_scan_runs_between_two_turns_of_a_long_one() {
        let (queues, has_run) = (queues(Duration::ZERO), std::sync::OnceLock::new());
        let scan = ScanTurn { queues: &queues, held: Cell::new(None) };
        scan.wait();
        let mut queued = Box::pin(queues.full.0.acquire());
        assert!(queued.as_mut().now_or_never().is_none());
        std::thread::scope(|threads| {
            threads.spawn(|| {
                let _turn = block_on(queued);
                has_run.get_or_init(|| ());
            });
            scan.wait();
            assert!(has_run.get().is_some());
        });
    }
}
