//! A clock for tests that depend on short timeouts.
//!
//! The proxy answers only 100 ms before its client's deadline, and a busy machine stalls a thread for longer than that. A clock that is
//! merely paused would not do: it jumps to the next timer while an answer is still on its way through a socket.

use std::time::Duration;

use tokio::sync::mpsc;

const TICK: Duration = Duration::from_millis(5);

/// From now on, the time of this runtime passes in small steps, and its tasks run between any two. A stall counts as two steps at most.
/// Call this only once in a test.
pub fn ignore_stalls() {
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
