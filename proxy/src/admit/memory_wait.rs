//! How a call waits for memory after it has begun: the attempt fails with a shortage and releases what it has collected,
//! and `context::retry` begins the call again. Stores never wait for memory, because the other parts of a request would keep theirs meanwhile.
//!
//! Ranges and read-only transactions also take turns (`kv::read_retry`). Writes do not: each would have to wait for the commit of the one before.

use braid_common::budget::{MemoryCharge, Overhead, WRITE_COPIES, kv_bytes};
use braid_proto::etcd::etcdserverpb::RangeResponse;
use braid_proto::limits_reached;
use braid_proto::pb::{ClientBound, RefusalCause};
use braid_store_client::RequestContext;
use braid_store_client::deadline::Timeouts;
use braid_store_client::trace::{self, RequestPhase};
use braid_world::backoff::Backoff;
use braid_world::world;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt as _};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use crate::context::ProxyContext;
use crate::context::retry::MemoryRetry;

const BACKOFF: Backoff = Backoff::from_millis(20, 320);

/// The memory for a request in progress.
pub struct RequestMemory {
    bytes: usize,
    charges: [MemoryCharge; 2],
    pauses: MemoryWait,
}

/// The pauses between the attempts of one call.
#[derive(Default)]
pub struct MemoryWait {
    attempts: u32,
}

impl RequestMemory {
    /// Waits for the memory of a request of `bytes`.
    ///
    /// # Errors
    /// There was no room by `deadline`.
    pub async fn take(context: &ProxyContext, bytes: usize, deadline: Instant) -> Result<Self, Status> {
        // A request that is larger than the share takes most of it.
        let share = context.request_share.take_for_write(bytes.min(context.request_share.available() / 5), deadline);
        let share = share.await.map_err(|_| context.budget().shortage())?;
        let budget = context.budget();
        let mut charge = budget.take_for_write(bytes, deadline).await?;
        // A transaction must be able to read the values that it replaces. The share admits only one such request at a time.
        if bytes * WRITE_COPIES > budget.limit() / 2 {
            budget.resize_anyway(&mut charge, budget.limit() / 2);
        }
        Ok(Self { bytes, charges: [share, charge], pauses: MemoryWait::default() })
    }
}

/// A write counts as queued between its attempts.
impl<T> MemoryRetry<T> for RequestMemory {
    fn wait<'a>(
        &'a mut self,
        context: &'a ProxyContext,
        shortage: Status,
        timeouts: Timeouts,
    ) -> BoxFuture<'a, Result<Timeouts, Status>> {
        Box::pin(async move {
            let _queued = context.budget().take_overhead_anyway(Overhead::Message, self.bytes);
            drop(std::mem::take(&mut self.charges));
            self.pauses.after(shortage, timeouts.deadline).await?;
            self.charges = Self::take(context, self.bytes, timeouts.deadline).await?.charges;
            Ok(timeouts)
        })
    }
}

impl MemoryWait {
    /// Pauses after an attempt that has failed with `status`.
    ///
    /// # Errors
    /// `status`, if it is no shortage, or if `deadline` is too near for another attempt.
    pub async fn after(&mut self, status: Status, deadline: Instant) -> Result<(), Status> {
        if RefusalCause::of(&status) != RefusalCause::MemoryInUse {
            return Err(status);
        }
        let pause = BACKOFF.after(self.attempts);
        self.attempts += 1;
        if Instant::now() + 2 * pause >= deadline {
            limits_reached::reached(ClientBound::Memory);
            return Err(status);
        }
        let _wait = trace::wait(RequestPhase::Throttle);
        // With jitter, or calls that have failed together would collide again.
        let percent = 50 + (world::random_u64() % 50) as u32;
        sleep(pause * percent / 100).await;
        Ok(())
    }
}

/// Turns a shortage into a final refusal if the read's own parts exceed the budget, which no single store can tell. The caller has released
/// them, and `parts` reads them again one at a time. Any other `status` is returned unchanged.
pub async fn refuse_if_too_large(
    context: &ProxyContext,
    status: Status,
    mut parts: BoxStream<'_, Result<RangeResponse, Status>>,
    call: RequestContext,
) -> Status {
    if RefusalCause::of(&status) != RefusalCause::MemoryInUse {
        return status;
    }
    let Ok(_measuring) = context.measuring.try_lock() else { return status };
    // Abandoned scans need a moment to release their memory.
    sleep(BACKOFF.pause()).await;
    let (budget, now, mut bytes) = (context.budget(), Instant::now(), 0);
    if budget.is_tight() {
        return status;
    }
    // Half of the time is left for another attempt.
    let until = now + call.renewed().deadline().saturating_duration_since(now) / 2;
    while budget.fits_alone(bytes) {
        match timeout_at(until, parts.next()).await {
            Ok(Some(Ok(part))) => bytes += part.kvs.iter().map(kv_bytes).sum::<usize>(),
            Ok(Some(Err(refusal))) if RefusalCause::of(&refusal).is_memory() => return refusal,
            _ => return status,
        }
    }
    budget.rejection().into()
}
