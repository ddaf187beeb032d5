//! Limits how many long scans use the CPU at the same time, so that they do not starve the threads that serve requests.
//!
//! A scan asks for a turn whenever it checks that it is still wanted, which is first after about a thousand records. So a page of the usual
//! size never queues. The others wait on their threads, in order of arrival. A turn ends after [`TURN`], so that a scan that takes minutes
//! does not block one that takes milliseconds.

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

/// How many scans of this process have a turn at the same time.
pub(super) static SCANS_MAX: LazyLock<usize> =
    LazyLock::new(|| (resource_limits::cores().ceil() * SCANS_PER_CORE) as usize);
static TURNS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*SCANS_MAX));

/// The turn of one scan. Dropping it ends the turn.
pub(super) struct ScanTurn<'a> {
    turns: &'a Semaphore,
    length: Duration,
    /// With the time at which it ends.
    held: Cell<Option<(SemaphorePermit<'a>, Instant)>>,
}

impl Default for ScanTurn<'_> {
    fn default() -> Self {
        Self { turns: &TURNS, length: TURN, held: Cell::new(None) }
    }
}

impl ScanTurn<'_> {
    /// Blocks the thread until the scan has a turn. If its last one is over, the scans that are waiting go first.
    pub(super) fn wait(&self) {
        let current = self.held.take().filter(|(_, end)| Instant::now() < *end);
        let next = || Some((block_on(self.turns.acquire()).ok()?, Instant::now() + self.length));
        self.held.set(current.or_else(next));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn scan_keeps_its_turn_until_it_ends() {
        let turns = Semaphore::new(1);
        let scan = ScanTurn { turns: &turns, length: Duration::from_secs(3_600), held: Cell::new(None) };
        scan.wait();
        let mut queued = pin!(turns.acquire());
        assert!(queued.as_mut().now_or_never().is_none());
        scan.wait();
        assert!(queued.as_mut().now_or_never().is_none());
        drop(scan);
        assert!(queued.now_or_never().is_some());
    }

    #[test]
    fn queued_scan_runs_between_two_turns_of_a_long_one() {
        let (turns, has_run) = (Semaphore::new(1), std::sync::OnceLock::new());
        let scan = ScanTurn { turns: &turns, length: Duration::ZERO, held: Cell::new(None) };
        scan.wait();
        let mut queued = Box::pin(turns.acquire());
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
