//! Where the time of a request goes, in a proxy or in a store.
//!
//! A request owns its [`RequestTrace`], and lends it to the thread while it is polled. Code that waits holds a [`TracedWait`], which does
//! nothing outside of a traced request. So no function passes a trace on, and nothing is allocated or locked.
//!
//! Waits may overlap, as when a request asks several regions. Each moment counts once, for the wait that ends first.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Waker;
use std::thread::LocalKey;

pub use braid_insight::slow_requests::RequestPhase;
use braid_insight::slow_requests::{fit, phases};
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{Phases, RegionResponse};
use tokio::time::Instant;

/// A store reports the phases of requests that took at least this long there. A slow call may consist of several.
pub const REPORTED_US_MIN: u64 = 10_000;

thread_local! {
    static CURRENT: RefCell<Option<RequestTrace>> = const { RefCell::new(None) };
}

/// The waits of one request.
#[derive(Debug)]
pub struct RequestTrace {
    /// The time of the waits that have ended.
    pub phases: Phases,
    pub region_requests: u32,
    /// The microseconds of the longest one, and where it went.
    pub longest: Option<(u64, RegionId, StoreId)>,
    /// Woken when the request begins to wait for a lock, in any store. Admission control then releases its slot.
    pub on_lock_wait: Option<Waker>,
    begun: Instant,
    /// Waits in progress.
    open: u32,
    /// When a wait last began or ended, counted from `begun`.
    changed_us: u64,
    /// Time up to then that was spent waiting, and is in no phase yet.
    unassigned_us: u64,
    /// The details of the wait that is about to end.
    reported: Option<Box<Phases>>,
}

impl RequestTrace {
    pub fn new(begun: Instant) -> Self {
        Self {
            phases: Phases::default(),
            region_requests: 0,
            longest: None,
            on_lock_wait: None,
            begun,
            open: 0,
            changed_us: 0,
            unassigned_us: 0,
            reported: None,
        }
    }

    /// Microseconds since the request arrived.
    pub fn elapsed_us(&self) -> u64 {
        self.begun.elapsed().as_micros() as u64
    }

    fn advance(&mut self) -> u64 {
        let now = self.elapsed_us();
        if self.open > 0 {
            self.unassigned_us += now.saturating_sub(self.changed_us);
        }
        self.changed_us = now;
        now
    }

    fn end(&mut self, wait: &TracedWait) {
        let took = self.advance().saturating_sub(wait.begun_us);
        let share = took.min(self.unassigned_us);
        self.unassigned_us -= share;
        self.open = self.open.saturating_sub(1);
        match self.reported.take() {
            Some(reported) => {
                for (phase, micros) in phases(&fit(&fit(&reported, took, wait.phase), share, wait.phase)) {
                    *phase.field(&mut self.phases) += micros;
                }
            }
            None => *wait.phase.field(&mut self.phases) += share,
        }
        if let Some((region, store)) = wait.target {
            self.region_requests += 1;
            self.longest = self.longest.max(Some((took, region, store)));
        }
    }
}

/// A wait of the current request. It ends when this is dropped.
pub struct TracedWait {
    phase: RequestPhase,
    /// When its trace began. The future of a store in this process may be dropped while the proxy's trace is the current one.
    trace: Instant,
    begun_us: u64,
    target: Option<(RegionId, StoreId)>,
}

impl Drop for TracedWait {
    fn drop(&mut self) {
        with(|trace| {
            if trace.begun == self.trace {
                trace.end(self);
            }
        });
    }
}

/// Begins a wait, if a request is being traced.
#[must_use = "the wait ends when this is dropped"]
pub fn wait(phase: RequestPhase) -> Option<TracedWait> {
    begin(phase, None)
}

/// Begins a wait for a region's answer.
pub(crate) fn wait_for_region(region: RegionId, store: StoreId, is_local: bool) -> Option<TracedWait> {
    begin(if is_local { RequestPhase::Store } else { RequestPhase::Network }, Some((region, store)))
}

/// Notes the phases in a region's answer, just before the wait for it ends.
pub(crate) fn record_response(reported: Option<Box<Phases>>) {
    if reported.is_some() {
        with(|trace| trace.reported = reported);
    }
}

/// Runs `work` with `trace` as the current one.
pub fn enter<T>(trace: &mut Option<RequestTrace>, work: impl FnOnce() -> T) -> T {
    with_swapped(&CURRENT, trace, work)
}

/// Has `value` in `slot` while `work` runs.
pub fn with_swapped<V: 'static, T>(slot: &'static LocalKey<RefCell<V>>, value: &mut V, work: impl FnOnce() -> T) -> T {
    struct SlotSwapGuard<'a, V: 'static>(&'static LocalKey<RefCell<V>>, &'a mut V);

    impl<V: 'static> SlotSwapGuard<'_, V> {
        fn swap(&mut self) {
            // A thread that is ending may still drop requests.
            _ = self.0.try_with(|slot| std::mem::swap(&mut *slot.borrow_mut(), &mut *self.1));
        }
    }

    impl<V: 'static> Drop for SlotSwapGuard<'_, V> {
        fn drop(&mut self) {
            self.swap();
        }
    }

    let mut loan = SlotSwapGuard(slot, value);
    loan.swap();
    work()
}

/// The current request's [`RequestTrace::on_lock_wait`].
pub fn on_lock_wait() -> Option<Waker> {
    with(|trace| trace.on_lock_wait.clone()).flatten()
}

/// Runs a future with a trace of its own, which inherits [`RequestTrace::on_lock_wait`]. The future is made here, because one that was
/// passed in would take its space twice.
pub fn traced<F: Future>(make: impl FnOnce() -> F) -> impl Future<Output = (F::Output, RequestTrace)> {
    let on_lock_wait = on_lock_wait();
    async move {
        let mut trace = Some(RequestTrace { on_lock_wait, ..RequestTrace::new(Instant::now()) });
        let mut work = pin!(make());
        let output = poll_fn(|context| enter(&mut trace, || work.as_mut().poll(context))).await;
        (output, trace.expect("it was only lent"))
    }
}

/// Calls `start`, which begins a request of another process. `on_lock_wait` is woken if that request waits for a lock.
pub fn reporting_lock_wait<T>(on_lock_wait: Waker, start: impl FnOnce() -> T) -> T {
    enter(
        &mut Some(RequestTrace { on_lock_wait: Some(on_lock_wait), ..RequestTrace::new(braid_world::batch::now()) }),
        start,
    )
}

/// Traces a store's work on a request. Unless that is quick, the response gets the phases, in addition to those that it has.
pub fn with_phases<F: Future<Output = RegionResponse>>(
    serve: impl FnOnce() -> F,
) -> impl Future<Output = RegionResponse> {
    futures::FutureExt::map(traced(serve), |(mut response, mut trace): (RegionResponse, RequestTrace)| {
        let took = trace.elapsed_us();
        if took >= REPORTED_US_MIN {
            for (phase, micros) in response.phases.as_deref().into_iter().flat_map(phases) {
                *phase.field(&mut trace.phases) += micros;
            }
            response.phases = Some(Box::new(fit(&trace.phases, took, RequestPhase::Store)));
        }
        response
    })
}

/// Sleeps until `deadline`, as a wait of the current request.
pub async fn sleep_until(phase: RequestPhase, deadline: Instant) {
    let _wait = wait(phase);
    tokio::time::sleep_until(deadline).await;
}

fn begin(phase: RequestPhase, target: Option<(RegionId, StoreId)>) -> Option<TracedWait> {
    with(|trace| {
        let begun_us = trace.advance();
        trace.open += 1;
        TracedWait { phase, trace: trace.begun, begun_us, target }
    })
}

/// Calls `change` with the trace of the current request, if it has one.
pub fn with<T>(change: impl FnOnce(&mut RequestTrace) -> T) -> Option<T> {
    CURRENT.try_with(|current| current.borrow_mut().as_mut().map(change)).ok().flatten()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    async fn spend(phase: RequestPhase, millis: u64) {
        sleep_until(phase, Instant::now() + Duration::from_millis(millis)).await;
    }

    async fn serve(phase: RequestPhase, millis: u64) -> RegionResponse {
        spend(phase, millis).await;
        RegionResponse::default()
    }

    async fn ask(region: u64, phase: RequestPhase, millis: u64) {
        let _wait = wait_for_region(RegionId(region), StoreId(1), false);
        record_response(with_phases(|| serve(phase, millis)).await.phases);
    }

    #[tokio::test(start_paused = true)]
    async fn overlapping_waits_count_once_and_name_the_slowest_region() {
        let request = || async {
            spend(RequestPhase::Number, 5).await;
            tokio::join!(ask(1, RequestPhase::Read, 20), ask(2, RequestPhase::Lock, 100));
            // Too quick for its store to say why.
            ask(3, RequestPhase::Read, 2).await;
        };
        let ((), trace) = traced(request).await;
        let expected =
            Phases { number_us: 5_000, read_us: 20_000, lock_us: 80_000, network_us: 2_000, ..Phases::default() };
        assert_eq!(trace.phases, expected);
        assert_eq!((trace.region_requests, trace.longest), (3, Some((100_000, RegionId(2), StoreId(1)))));
    }

    #[tokio::test(start_paused = true)]
    async fn requests_in_one_task_keep_their_own_waits() {
        let (((), first), ((), second), ()) = tokio::join!(
            traced(|| spend(RequestPhase::Lock, 3)),
            traced(|| spend(RequestPhase::Read, 7)),
            spend(RequestPhase::Retry, 5)
        );
        assert_eq!(first.phases, Phases { lock_us: 3_000, ..Phases::default() });
        assert_eq!(second.phases, Phases { read_us: 7_000, ..Phases::default() });
    }
}
