//! Repeats a read whose response has found no room, in the budget or on its connection. The size of a response is not known in advance, so
//! this is how a read waits for memory.

use std::sync::Arc;
use std::time::Duration;

use braid_common::budget::{UNCOUNTED_BYTES, is_shortage, wait_in};
use braid_proto::limits_reached;
use braid_proto::pb::ClientBound;
use braid_store_client::trace::{self, RequestPhase};
use prost::Message;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::admit::{CallOrigin, deduct};
use crate::context::ProxyContext;
use crate::in_flight::unsent::UnsentTracker;

/// The limits of the time between two attempts, which doubles.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The attempts of one read. Reads are repeated one at a time: together, each would get a part of what it needs.
#[derive(Default)]
pub struct ReadRetry {
    /// When the first attempt began, and the deadline. Set by the first wait.
    span: Option<(Instant, Instant)>,
    first_of_connection: Option<OwnedMutexGuard<()>>,
    first_of_proxy: Option<OwnedMutexGuard<()>>,
    /// Whether the last attempt had the turn, and began while others held little.
    was_alone: bool,
    /// The time of such attempts and their pauses. Either the read is too large, or a remote store is short of memory, which may pass.
    spent_alone: Duration,
}

impl ReadRetry {
    /// Whether `response` can go to the client as it is.
    pub fn is_final(&self, response: &Result<impl Message, Status>) -> bool {
        match response {
            Ok(response) => {
                self.first_of_connection.is_some()
                    || CallOrigin::with(|origin| origin.client.unsent.allows_large_read()) != Some(false)
                    || response.encoded_len() < UNCOUNTED_BYTES
            }
            Err(status) => !is_shortage(status),
        }
    }

    /// Waits for the next attempt, after one that was `begun` then. Its `shortage` is `None` if the connection had no room.
    ///
    /// # Errors
    /// The client's deadline has passed, or waiting would not help.
    pub async fn wait(
        &mut self,
        context: &ProxyContext,
        shortage: Option<Status>,
        begun: Instant,
        metadata: &mut MetadataMap,
    ) -> Result<(), Status> {
        let (_wait, budget) = (trace::wait(RequestPhase::Throttle), context.budget());
        let now = Instant::now();
        let (first_begun, deadline) =
            *self.span.get_or_insert_with(|| (begun, context.timeouts(metadata).client_deadline() - (now - begun)));
        self.first_of_proxy = None;
        let was_alone = std::mem::take(&mut self.was_alone);
        let has_room = match (&shortage, CallOrigin::with(|origin| Arc::clone(&origin.client.unsent))) {
            _ if context.in_flight.is_nearly_full() => false,
            (Some(_), _) => {
                // Others may keep their memory, and still leave room for this read.
                let retry_at = now + (now - first_begun).clamp(PAUSE_MIN, PAUSE_MAX);
                (!was_alone || self.pause(context, now - begun, deadline).await)
                    && self.take_turn(context, retry_at, deadline).await
            }
            (None, Some(unsent)) if context.may_park() => {
                self.first_of_connection = wait_in(&unsent.reads, deadline, || unsent.allows_large_read()).await;
                self.first_of_connection.is_some()
            }
            _ => false,
        };
        if !has_room {
            limits_reached::reached(ClientBound::Memory);
            return Err(shortage.unwrap_or_else(|| budget.shortage().into()));
        }
        deduct(metadata, begun.elapsed());
        Ok(())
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
