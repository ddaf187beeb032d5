//! Clocks for tests, on which a stall of the machine triggers no timeout.
//!
//! - [`simulate_if_paused`] is for servers that are connected in memory. Time passes only when every task waits.
//! - [`ignore_stalls`] is for tests with real sockets or threads. Time passes in small steps, at most as fast as real time.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Once;
use std::time::Duration;
use std::{env, panic};

use braid_scripts::rng::TestRng;
use braid_world::world::{self, SimulatedEnv};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The simulated machine's clock at the start of a test.
const UPTIME: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The step of [`ignore_stalls`].
const TICK: Duration = Duration::from_millis(2);

thread_local! {
    /// Other simulations inject crashes as panics, and may share the process.
    static ABORTS_ON_TASK_PANIC: Cell<bool> = const { Cell::new(false) };
}

/// In a test with `start_paused = true`, puts raft's timers on tokio's clock too, and runs the work of raft hosts and other
/// background threads as tasks. Files stay real. A loop that never sleeps stops the clock.
pub fn simulate_if_paused() {
    if world::is_simulated() || !is_paused() {
        return;
    }
    let seed = env::var("BRAID_TEST_SEED").map_or(1, |seed| seed.parse().expect("BRAID_TEST_SEED is a number"));
    println!("BRAID_TEST_SEED={seed}");
    world::simulate(Some(Rc::new(TestWorld { started: Instant::now(), rng: RefCell::new(TestRng::new(seed)) })));
    abort_on_task_panic();
}

/// From now on, tokio's clock advances in small steps, and tasks run between any two. A stall counts as two steps at most. A clock that is
/// merely paused would jump to the next timer while a response is still on its way.
///
/// Does nothing if the clock is already paused, or if the runtime has several threads: tokio cannot pause that.
pub fn ignore_stalls() {
    if is_paused() || Handle::current().runtime_flavor() != RuntimeFlavor::CurrentThread {
        return;
    }
    tokio::time::pause();
    let (tick, mut ticks) = mpsc::channel::<()>(1);
    // A paused clock does not jump while a blocking task runs. This one ends when the runtime drops the receiver.
    tokio::task::spawn_blocking(move || {
        while tick.blocking_send(()).is_ok() {
            std::thread::sleep(TICK);
        }
    });
    tokio::spawn(async move {
        while ticks.recv().await.is_some() {
            tokio::time::advance(TICK).await;
        }
    });
}

struct TestWorld {
    started: Instant,
    rng: RefCell<TestRng>,
}

impl SimulatedEnv for TestWorld {
    fn clock(&self) -> u64 {
        (UPTIME + self.started.elapsed()).as_nanos() as u64
    }

    fn random_u64(&self) -> u64 {
        self.rng.borrow_mut().draw()
    }
}

/// Whether tokio's clock stands still while the real one advances. Tokio has no getter for this.
fn is_paused() -> bool {
    let (before, real) = (Instant::now(), std::time::Instant::now());
    while real.elapsed().is_zero() {}
    Instant::now() == before
}

/// A panic on a raft host's thread aborts the process. Tokio would swallow it, and the test could pass with the remaining replicas.
fn abort_on_task_panic() {
    static HOOK: Once = Once::new();
    ABORTS_ON_TASK_PANIC.set(true);
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            print(info);
            if ABORTS_ON_TASK_PANIC.get() && tokio::task::try_id().is_some() {
                std::process::abort();
            }
        }));
    });
}

#[cfg(test)]
mod tests {
    use braid_world::clocks::MonotonicTime;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn simulated_time_counts_sleeps_but_no_work() {
        simulate_if_paused();
        let (start, hour) = (MonotonicTime::monotonic(), Duration::from_secs(3_600));
        world::off_thread(|| std::thread::sleep(TICK)).await.unwrap();
        tokio::time::sleep(hour).await;
        assert_eq!(MonotonicTime::monotonic().since(start), hour);
    }

    #[tokio::test]
    async fn a_running_clock_is_not_simulated() {
        simulate_if_paused();
        assert!(!world::is_simulated());
    }

    #[tokio::test]
    async fn a_stall_is_not_made_up_for() {
        ignore_stalls();
        ignore_stalls();
        let start = Instant::now();
        std::thread::sleep(TICK * 20);
        tokio::time::sleep(TICK).await;
        assert!(start.elapsed() < TICK * 10, "{:?}", start.elapsed());
    }
}
