//! Limits how many long scans use the CPU at the same time, so that they do not starve the threads that serve requests.
//!
//! Scans wait on their threads, in order of arrival, and queue again after each [`TURN`]. A new scan that finds no free turn first gets a
//! short one from a separate queue, so that one of milliseconds does not wait for a round of long ones.
//!
//! The number of turns follows the CPU quota, which can change. Within a quota, the kernel gives each running scan as much time as a request
//! thread.

use std::cell::Cell;
use std::sync::LazyLock;
use std::time::Duration;

use braid_world::resource_limits;
use futures::executor::block_on;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// So many long scans keep a core, or its share of the disk, fully busy.
const SCANS_PER_CORE: f64 = 4.0;
/// Most scans end within one turn, so few hold a partial result while they wait.
const TURN: Duration = Duration::from_millis(250);
const FIRST_TURN: Duration = Duration::from_millis(20);
/// The permits of a queue, which its turns divide among themselves.
const PERMITS: u32 = 1 << 20;
/// How often the quota is read again while scans run.
const QUOTA_INTERVAL: Duration = Duration::from_secs(1);

/// So many long scans saturate the cores that this process had at its start.
pub(super) static SCANS_MAX: LazyLock<usize> =
    LazyLock::new(|| (resource_limits::cores().ceil() * SCANS_PER_CORE) as usize);
static QUEUES: TurnQueues = TurnQueues {
    first: TurnQueue::new(SCANS_PER_CORE / 2.0, FIRST_TURN),
    full: TurnQueue::new(SCANS_PER_CORE, TURN),
    cores,
};

/// The turn of one scan. Dropping it ends the turn.
pub(super) struct ScanTurn<'a> {
    queues: &'a TurnQueues,
    /// With the time at which it ends. `None` before the first.
    held: Cell<Option<(SemaphorePermit<'a>, Instant)>>,
}

struct TurnQueues {
    first: TurnQueue,
    full: TurnQueue,
    cores: fn() -> f64,
}

struct TurnQueue {
    permits: Semaphore,
    turns_per_core: f64,
    length: Duration,
}

impl Default for ScanTurn<'_> {
    fn default() -> Self {
        Self { queues: &QUEUES, held: Cell::new(None) }
    }
}

impl ScanTurn<'_> {
    /// Blocks the thread until the scan has a turn. If its last one is over, the scans that are waiting go first.
    pub(super) fn wait(&self) {
        let (last, TurnQueues { first, full, cores }) = (self.held.take(), self.queues);
        let is_new = last.is_none();
        let next = || {
            let cores = cores();
            let is_taken = full.permits.available_permits() < full.share(cores) as usize;
            let queue = if is_new && is_taken { first } else { full };
            Some((block_on(queue.permits.acquire_many(queue.share(cores))).ok()?, Instant::now() + queue.length))
        };
        self.held.set(last.filter(|(_, end)| Instant::now() < *end).or_else(next));
    }
}

impl TurnQueue {
    const fn new(turns_per_core: f64, length: Duration) -> Self {
        Self { permits: Semaphore::const_new(PERMITS as usize), turns_per_core, length }
    }

    /// The permits of one turn.
    fn share(&self, cores: f64) -> u32 {
        PERMITS / ((cores * self.turns_per_core).ceil() as u32).max(1)
    }
}

fn cores() -> f64 {
    static LAST: Mutex<Option<(f64, Instant)>> = Mutex::new(None);
    let mut last = LAST.lock();
    last.take_if(|(_, read_at)| read_at.elapsed() >= QUOTA_INTERVAL);
    last.get_or_insert_with(|| (resource_limits::cores(), Instant::now())).0
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn queues(length: Duration) -> TurnQueues {
        TurnQueues { first: TurnQueue::new(2.0, length), full: TurnQueue::new(4.0, length), cores: || 0.1 }
    }

    #[test]
    fn number_of_turns_follows_the_quota() {
        assert_eq!([0.04, 0.5, 1.0, 96.0].map(|cores| PERMITS / QUEUES.full.share(cores)), [1, 2, 4, 384]);
    }

    #[test]
    fn new_scan_passes_a_long_one_and_both_keep_their_turns_until_they_end() {
        let queues = queues(Duration::from_secs(3_600));
        let free = || [&queues.first, &queues.full].map(|queue| queue.permits.available_permits() / PERMITS as usize);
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
        let mut queued = Box::pin(queues.full.permits.acquire_many(PERMITS));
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
