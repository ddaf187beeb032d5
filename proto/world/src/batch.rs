//! Lets requests that begin together share their costs. A batch is one poll of a client's connection, or one frame from a proxy.
//!
//! Its requests share a reading of the clock and a timer. Work that is cheaper for many at once is left for its end. A batch belongs to its
//! thread and never spans a wait, so nothing is held back for requests that have not arrived yet.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::task::Waker;

use futures::FutureExt as _;
use futures::future::Shared;
use tokio::time::{Instant, Sleep};

thread_local! {
    static OPEN: RefCell<Option<PollBatch>> = const { RefCell::new(None) };
}

#[derive(Default)]
struct PollBatch {
    now: Option<Instant>,
    timer: Option<(Instant, Shared<Sleep>)>,
    wakers: Vec<Waker>,
    at_end: Vec<fn()>,
}

/// Runs `requests` as a batch, or as part of the one that is open.
pub fn run<T>(requests: impl FnOnce() -> T) -> T {
    if is_open() {
        return requests();
    }
    OPEN.set(Some(PollBatch::default()));
    // After a panic, too, the other requests go on.
    let result = catch_unwind(AssertUnwindSafe(requests));
    let PollBatch { wakers, at_end, .. } = OPEN.take().unwrap_or_default();
    wakers.into_iter().for_each(Waker::wake);
    at_end.into_iter().for_each(|work| work());
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Whether this thread runs a batch.
pub fn is_open() -> bool {
    OPEN.with_borrow(Option::is_some)
}

fn with_open<T>(change: impl FnOnce(&mut PollBatch) -> T) -> Option<T> {
    OPEN.with_borrow_mut(|open| open.as_mut().map(change))
}

/// The time of the batch's first call of this function. That is good for timeouts, but too old for the deadline of a client's lease.
pub fn now() -> Instant {
    with_open(|batch| *batch.now.get_or_insert_with(Instant::now)).unwrap_or_else(Instant::now)
}

/// Waits until `deadline`. Requests of a batch that ask for the same one in a row share a timer.
pub fn sleep_until(deadline: Instant) -> Shared<Sleep> {
    let start = || tokio::time::sleep_until(deadline).shared();
    let shared = with_open(|batch| {
        batch.timer.take_if(|(at, _)| *at != deadline);
        batch.timer.get_or_insert_with(|| (deadline, start())).1.clone()
    });
    shared.unwrap_or_else(start)
}

/// Wakes a task at the end of the batch, so that it finds all requests at once. Outside of a batch that is now.
pub fn wake(task: Waker) {
    match is_open() {
        true => _ = with_open(|batch| batch.wakers.push(task)),
        false => task.wake(),
    }
}

/// Calls `work` at the end of the batch. Outside of a batch that is now.
pub fn at_end(work: fn()) {
    with_open(|batch| batch.at_end.push(work)).unwrap_or_else(work);
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use super::*;

    thread_local! {
        static DONE: Cell<u32> = const { Cell::new(0) };
    }

    fn count() {
        DONE.set(DONE.get() + 1);
    }

    #[test]
    fn work_waits_for_the_end_of_the_outermost_batch() {
        run(|| {
            run(|| at_end(count));
            assert_eq!(DONE.get(), 0);
        });
        assert_eq!(DONE.get(), 1);
        at_end(count);
        assert_eq!(DONE.get(), 2);
    }

    #[test]
    fn a_panic_ends_the_batch_and_loses_no_work() {
        let fails = || -> u32 {
            at_end(count);
            panic!("in a request")
        };
        assert!(catch_unwind(|| run(fails)).is_err());
        assert_eq!((DONE.get(), is_open()), (1, false));
    }

    #[tokio::test]
    async fn a_shared_timer_outlives_the_request_that_started_it() {
        let [mut first, second, later] =
            run(|| [5, 5, 3_600_000].map(|ms| sleep_until(now() + Duration::from_millis(ms))));
        assert!(first.ptr_eq(&second));
        _ = (&mut first).now_or_never();
        drop(first);
        second.await;
        assert_eq!(later.now_or_never(), None);
    }
}
