//! Long reads. They do not run on the thread that serves connections, they end when nobody waits for them any more, and their callers get
//! an answer in time. Only some of them get a thread, because other work needs threads too, such as heartbeats and the reads of
//! watches that catch up. Still fewer [scan at the same time](super::scan_turn).
//!
//! Every read pays for what it collects ([`braid_common::budget`]). One that finds no room gives back what it has, and its proxy repeats
//! it.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use braid_common::budget::RunningCharge;
use braid_proto::error;
use braid_proto::key::KeyRange;
use braid_proto::pb::{RegionResponse, region_response};
use braid_rows::WouldBlockReason;
use braid_store_client::deadline::{in_time_for, request_timeout};
use braid_store_client::trace::{self, RequestPhase};
use braid_store_core::pipeline::{memory_in_use, timed_out};
use braid_world::world;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::cache_miss;
use super::scan_turn::{SCANS_MAX, ScanTurn};
use crate::engine::{EngineReadError, ReadView, ScanLimit};
use crate::region::{RegionPeer, etcd_error, refusal};
use crate::request_scope::{RequestScope, ScopedReadError};

/// Limits how many long reads have a thread. The runtime has 512 threads for work that blocks, also for short reads from the
/// disk ([`cache_miss`]).
static PLACES: Semaphore = Semaphore::const_new(PERMITS_MAX);
const PERMITS_MAX: usize = 384;

/// Whether further long reads would have to queue.
pub fn are_scans_saturated() -> bool {
    // Simulated servers share the places, and must not depend on this machine's cores.
    !world::is_simulated() && PERMITS_MAX - PLACES.available_permits() >= PERMITS_MAX.min(*SCANS_MAX)
}

/// Reads what is `asked`: here if that is quick, otherwise on another thread, for a caller who waits for this long.
///
/// It is not known in advance how long a read takes. So it starts here, and moves to another thread if it has read more than a quick one
/// may, or would have to wait for the disk.
///
/// # Errors
/// See [`RegionPeer::with_read_view`]. Also: there is no memory for the answer.
pub async fn read_or_offload<T: Send + 'static>(
    region: &Arc<RegionPeer>,
    asked: RequestScope<'_>,
    waits: Duration,
    read: impl Fn(&ReadView<'_>, &[KeyRange], ScanLimit<'_>) -> Result<T, EngineReadError> + Send + 'static,
) -> Result<T, ScopedReadError> {
    let _wait = trace::wait(RequestPhase::Read);
    let quick = region.with_read_view(asked, |view| {
        match cache_miss::without_waiting(region, || {
            read(&view.charged_to(&running_charge(region)), asked.keys, ScanLimit::Quick)
        }) {
            Ok(found) => found.map(Some),
            Err(WouldBlockReason::Files) => Ok(None),
            Err(WouldBlockReason::Deletes) => Err(EngineReadError::LimitExceeded),
        }
    });
    let is_cold = match quick {
        Ok(Some(found)) => return Ok(found),
        Ok(None) => true,
        Err(ScopedReadError::LimitExceeded) => false,
        Err(why) => return Err(why),
    };
    // Boxed, because most reads do not need it.
    Box::pin(offload(region, asked, waits, is_cold, read)).await
}

/// Reads on other threads. If it `is_cold`, the read may still be a short one, which must not queue behind long ones.
async fn offload<T: Send + 'static>(
    region: &Arc<RegionPeer>,
    asked: RequestScope<'_>,
    mut waits: Duration,
    is_cold: bool,
    mut read: impl Fn(&ReadView<'_>, &[KeyRange], ScanLimit<'_>) -> Result<T, EngineReadError> + Send + 'static,
) -> Result<T, ScopedReadError> {
    let (region, epoch, keys) = (Arc::clone(region), asked.epoch, asked.keys.to_vec());
    if is_cold {
        let (begun, keys) = (Instant::now(), keys.clone());
        let quickly = move |region: &RegionPeer| {
            let asked = RequestScope { epoch, keys: &keys };
            (
                region.with_read_view(asked, |view| {
                    read(&view.charged_to(&running_charge(region)), &keys, ScanLimit::Quick)
                }),
                read,
            )
        };
        match cache_miss::from_disk(&region, waits, quickly).await? {
            (Err(ScopedReadError::LimitExceeded), unfinished) => {
                (read, waits) = (unfinished, waits.saturating_sub(begun.elapsed()))
            }
            (done, _) => return done,
        }
    }
    let cancel_guard = CancelGuard::default();
    let waits_on = cancel_guard.is_wanted_fn();
    let slowly = move || {
        let (asked, running_charge) = (RequestScope { epoch, keys: &keys }, running_charge(&region));
        let turn = ScanTurn::default();
        let may_continue = || {
            // A simulation has one thread, which must not block.
            if waits_on() && !world::is_simulated() {
                turn.wait();
            }
            waits_on()
        };
        // A scan that waits for the disk uses little CPU. It needs no turn until its first check, after about a thousand records.
        if !is_cold && !may_continue() {
            return Err(ScopedReadError::LimitExceeded);
        }
        let found = region.context().read_time.measure(|| {
            region.with_read_view(asked, |view| {
                read(&view.charged_to(&running_charge), &keys, ScanLimit::While(&may_continue))
            })
        });
        let (Err(ScopedReadError::LimitExceeded), Some(bytes)) = (&found, running_charge.lacked()) else {
            return found;
        };
        let budget = region.context().cluster.budget();
        Err(ScopedReadError::from(match budget.may_fit(bytes) {
            true => refusal(memory_in_use()),
            false => RegionResponse { result: Some(region_response::Result::Error(budget.rejection())), phases: None },
        }))
    };
    spawn_with_timeout(waits, slowly).await?
}

fn running_charge(region: &RegionPeer) -> RunningCharge<'_> {
    RunningCharge::new(region.context().cluster.budget())
}

/// Runs `read` on another thread, for a caller who waits for this long.
///
/// # Errors
/// It takes longer, and continues. The caller gets etcd's timeout error; without an answer it would consider the region lost.
pub async fn spawn_with_timeout<T: Send + 'static>(
    waits: Duration,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, RegionResponse> {
    spawn_with_permit(&PLACES, waits, read, world::off_thread).await
}

/// Runs `read` like [`spawn_with_timeout`], once one of `permits` is free. `start` finds the thread.
pub(super) async fn spawn_with_permit<T: Send + 'static, E: Display, Done: Future<Output = Result<T, E>>>(
    permits: &'static Semaphore,
    waits: Duration,
    read: impl FnOnce() -> T + Send + 'static,
    start: impl FnOnce(Box<dyn FnOnce() -> T + Send>) -> Done,
) -> Result<T, RegionResponse> {
    let done = async move {
        // Pages have minutes for reading. If they could queue for as long, no other long read would get a place in time.
        let place = timeout(request_timeout(), permits.acquire()).await?;
        let work = move || {
            let _place = place;
            read()
        };
        Ok(start(Box::new(work)).await)
    };
    match timeout(in_time_for(waits), done).await.and_then(|done| done) {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(error)) => Err(refusal(timed_out(&format!("the read failed: {error}")))),
        Err(_) => Err(etcd_error(error::TIMEOUT)),
    }
}

/// The caller of a read on another thread. It is dropped together with the request's future, when the caller gives up.
pub struct CancelGuard(Arc<AtomicBool>);

impl Default for CancelGuard {
    fn default() -> Self {
        Self(Arc::new(AtomicBool::new(true)))
    }
}

impl CancelGuard {
    /// For the thread that reads: whether anybody still waits.
    pub fn is_wanted_fn(&self) -> impl Fn() -> bool + Send + use<> {
        let waits = Arc::clone(&self.0);
        move || waits.load(Ordering::Relaxed)
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_caller_of_a_long_read_hears_that_it_takes_longer() {
        braid_test_clock::ignore_stalls();
        let (end, ended) = mpsc::channel::<()>();
        let (sender, receiver) = mpsc::channel();
        let late = spawn_with_timeout(Duration::from_millis(50), move || {
            _ = ended.recv();
            _ = sender.send("it went on");
        });
        let response = late.await.expect_err("nobody has ended it");
        let Some(region_response::Result::Error(why)) = response.result else { panic!("{response:?}") };
        assert_eq!(why.message, error::TIMEOUT.message);
        drop(end);
        assert_eq!(receiver.recv(), Ok("it went on"));
        assert_eq!(spawn_with_timeout(Duration::from_secs(60), || 7).await.ok(), Some(7));
    }

    #[tokio::test]
    async fn a_long_read_keeps_its_place_until_it_ends() {
        braid_test_clock::ignore_stalls();
        static ONE: Semaphore = Semaphore::const_new(1);
        let (end, ended) = mpsc::channel::<()>();
        let first = spawn_with_permit(&ONE, Duration::from_millis(50), move || _ = ended.recv(), world::off_thread);
        assert!(first.await.is_err(), "nobody has ended it");
        let second = spawn_with_permit::<(), _, _>(
            &ONE,
            Duration::from_millis(50),
            || unreachable!("the first one still reads"),
            world::off_thread,
        );
        assert!(second.await.is_err());
        drop(end);
        assert_eq!(spawn_with_permit(&ONE, Duration::from_secs(60), || 7, world::off_thread).await.ok(), Some(7));
    }
}
