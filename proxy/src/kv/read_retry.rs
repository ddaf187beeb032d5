//! How a read waits whose response has found no room, in the budget or on its connection. The size of a response is not known in advance,
//! so the read is begun again after the wait (`context::retry`).

use std::sync::Arc;
use std::time::Duration;

use braid_common::budget::{UNCOUNTED_BYTES, wait_in};
use braid_proto::limits_reached;
use braid_proto::pb::ClientBound;
use braid_store_client::deadline::Timeouts;
use braid_store_client::trace::{self, RequestPhase};
use braid_world::batch;
use futures::future::BoxFuture;
use prost::Message;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep};
use tonic::{Request, Status};

use crate::admit::{Admitted, CallDemand, CallOrigin, deduct};
use crate::context::ProxyContext;
use crate::context::retry::MemoryRetry;
use crate::in_flight::unsent::UnsentTracker;

/// The limits of the time between two attempts, which doubles.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The attempts of one read with a request of type `R`. Reads are repeated one at a time: together, each would get a part of what it needs.
pub struct ReadRetry<'r, R> {
    request: &'r Request<R>,
    demand: fn(&R) -> CallDemand,
    /// `None` between attempts: a waiting read has no slot, and is admitted again.
    admitted: Option<Admitted>,
    /// When the last attempt began.
    begun: Instant,
    /// Whether the last attempt had a response, for which the connection had no room.
    is_connection_full: bool,
    /// Made by the first wait, because few reads wait.
    waiting: Option<Box<WaitingRead>>,
}

struct WaitingRead {
    /// The request's headers, with a timeout that is reduced by the time spent.
    headers: Request<()>,
    /// When the first attempt began.
    first_begun: Instant,
    /// Until when the client waits.
    deadline: Instant,
    first_of_connection: Option<OwnedMutexGuard<()>>,
    first_of_proxy: Option<OwnedMutexGuard<()>>,
    /// Whether the last attempt had the turn, and began while others held little.
    was_alone: bool,
    /// The time of such attempts and their pauses. Either the read is too large, or a remote store is short of memory, which may pass.
    spent_alone: Duration,
}

impl<'r, R> ReadRetry<'r, R> {
    /// Begins a read that was admitted with the `demand` of its request.
    pub fn new(request: &'r Request<R>, demand: fn(&R) -> CallDemand, admitted: Admitted) -> Self {
        let (admitted, begun) = (Some(admitted), batch::now());
        Self { request, demand, admitted, begun, is_connection_full: false, waiting: None }
    }

    /// Ends a read that was answered. The read keeps its turn until this value is dropped.
    pub fn finish(&mut self) {
        self.admitted.take().into_iter().for_each(Admitted::finish);
    }
}

impl<R: Sync, T: Message> MemoryRetry<T> for ReadRetry<'_, R> {
    fn has_room_for(&mut self, response: &T) -> bool {
        self.is_connection_full = self.waiting.as_ref().is_none_or(|waiting| waiting.first_of_connection.is_none())
            && CallOrigin::with(|origin| origin.client.unsent.allows_large_read()) == Some(false)
            && response.encoded_len() >= UNCOUNTED_BYTES;
        !self.is_connection_full
    }

    fn wait<'a>(
        &'a mut self,
        context: &'a ProxyContext,
        shortage: Status,
        timeouts: Timeouts,
    ) -> BoxFuture<'a, Result<Timeouts, Status>> {
        let Self { request, demand, admitted, begun, is_connection_full, waiting } = self;
        *admitted = None;
        let (demand, is_connection_full) = (demand(request.get_ref()), std::mem::take(is_connection_full));
        let waiting = waiting.get_or_insert_with(|| Box::new(WaitingRead::new(context, *request, *begun)));
        Box::pin(async move {
            if !waiting.wait_for_room(context, is_connection_full, *begun).await {
                limits_reached::reached(ClientBound::Memory);
                return Err(shortage);
            }
            deduct(waiting.headers.metadata_mut(), begun.elapsed());
            let next = admitted.insert(context.admit(&mut waiting.headers, demand).await?).timeouts;
            *begun = batch::now();
            Ok(if timeouts.pages_by.is_some() { next.reading(waiting.headers.metadata()) } else { next })
        })
    }
}

impl WaitingRead {
    fn new<R>(context: &ProxyContext, request: &Request<R>, first_begun: Instant) -> Self {
        Self {
            headers: Request::from_parts(request.metadata().clone(), request.extensions().clone(), ()),
            first_begun,
            deadline: context.timeouts(request.metadata()).client_deadline() - first_begun.elapsed(),
            first_of_connection: None,
            first_of_proxy: None,
            was_alone: false,
            spent_alone: Duration::ZERO,
        }
    }

    /// Waits after an attempt that was `begun` then. Returns false if the client's deadline has passed, or waiting would not help.
    async fn wait_for_room(&mut self, context: &ProxyContext, is_connection_full: bool, begun: Instant) -> bool {
        let (_wait, now) = (trace::wait(RequestPhase::Throttle), Instant::now());
        let (first_begun, deadline) = (self.first_begun, self.deadline);
        self.first_of_proxy = None;
        let was_alone = std::mem::take(&mut self.was_alone);
        match (is_connection_full, CallOrigin::with(|origin| Arc::clone(&origin.client.unsent))) {
            _ if context.in_flight.is_nearly_full() => false,
            (false, _) => {
                // Others may keep their memory, and still leave room for this read.
                let retry_at = now + (now - first_begun).clamp(PAUSE_MIN, PAUSE_MAX);
                (!was_alone || self.pause(context, now - begun, deadline).await)
                    && self.take_turn(context, retry_at, deadline).await
            }
            (true, Some(unsent)) if context.may_park() => {
                CallOrigin::release_user_slot();
                self.first_of_connection = wait_in(&unsent.reads, deadline, || unsent.allows_large_read()).await;
                self.first_of_connection.is_some()
            }
            _ => false,
        }
    }

    /// Pauses after an attempt that was alone, and `took` so long. Returns false if the read gives up.
    async fn pause(&mut self, context: &ProxyContext, took: Duration, deadline: Instant) -> bool {
        let pause = self.spent_alone.clamp(PAUSE_MIN, PAUSE_MAX);
        self.spent_alone += took + pause;
        if self.spent_alone >= context.config.request_timeout || Instant::now() + pause + took >= deadline {
            return false;
        }
        sleep(pause).await;
        true
    }

    /// Waits for the turn, and then until others hold little or `retry_at` has passed. Returns false at `deadline`.
    async fn take_turn(&mut self, context: &ProxyContext, retry_at: Instant, deadline: Instant) -> bool {
        let others_hold_little = || context.budget().held() <= context.budget().available() / 4;
        // The read with the turn may be stuck, for example at an unresponsive store. Then this one tries without it.
        let until = deadline.min(Instant::now() + context.config.request_timeout);
        self.first_of_proxy =
            wait_in(&context.rereads, until, || others_hold_little() || Instant::now() > retry_at).await;
        self.was_alone = self.first_of_proxy.is_some() && others_hold_little();
        Instant::now() < deadline
    }
}

/// Runs `read`, a step of a RangeStream, once its connection has room. While much memory is held, a connection runs one step at a time.
///
/// # Errors
/// The client has not read its earlier responses by `deadline`.
pub async fn retry_until_fits<T>(
    context: &ProxyContext,
    unsent: Option<&UnsentTracker>,
    deadline: Instant,
    read: impl Future<Output = T>,
) -> Result<T, Status> {
    let (budget, mut _first) = (context.budget(), None);
    if let Some(unsent) = unsent.filter(|_| budget.held() > budget.available() / 8) {
        let deadline = if context.may_park() || unsent.allows_large_read() { deadline } else { Instant::now() };
        _first = Some(
            wait_in(&unsent.reads, deadline, || unsent.allows_large_read()).await.ok_or_else(|| budget.rejection())?,
        );
    }
    Ok(read.await)
}
