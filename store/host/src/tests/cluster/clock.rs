//! The clock of a test's hosts. It is simulated unless the test calls [`use_threads`]: hosts then run on the test's thread, and only while
//! it waits in [`sleep`], in `eventually`, or on a channel of [`super::mpsc`].

use std::cell::OnceCell;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

thread_local! {
    /// `None`: real threads.
    static RUNTIME: OnceCell<Option<&'static Runtime>> = const { OnceCell::new() };
}

/// Runs this test's hosts on real threads and the real clock. For tests of races, and those that block a thread.
pub fn use_threads() {
    assert!(RUNTIME.with(|runtime| runtime.get_or_init(|| None).is_none()), "the test already has simulated hosts");
}

/// Starts the simulated clock, unless the test already has a clock.
pub fn start() {
    let simulate = || {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        // The thread stays in the runtime's context until the test ends.
        let runtime: &Runtime = Box::leak(Box::new(runtime));
        std::mem::forget(runtime.enter());
        braid_test_clock::simulate_if_paused();
        Some(runtime)
    };
    RUNTIME.with(|runtime| _ = runtime.get_or_init(simulate));
}

/// Lets the hosts run for `time`.
pub fn sleep(time: Duration) {
    match RUNTIME.with(|runtime| runtime.get().copied().flatten()) {
        Some(runtime) => runtime.block_on(tokio::time::sleep(time)),
        None => std::thread::sleep(time),
    }
}
