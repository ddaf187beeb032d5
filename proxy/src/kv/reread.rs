//! Repeats a read whose response has found no room, in the budget or on its connection. The size of a response is not known in advance, so
//! this is how a read waits for memory.

use std::sync::Arc;

use braid_common::budget::{UNCOUNTED_BYTES, is_refusal, wait_in};
use braid_proto::limits_reached;
use braid_proto::pb::ClientBound;
use braid_store_client::trace::{self, Phase};
use prost::Message;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::in_flight::unsent::Unsent;
use crate::shared::Shared;
use crate::shared::admit::{Origin, deduct};

/// The attempts of one read. Reads are repeated one at a time: together, each would get a part of what it needs.
#[derive(Default)]
pub struct Reread {
    /// When the first attempt began, and the deadline. Set by the first wait.
    span: Option<(Instant, Instant)>,
    first_of_connection: Option<OwnedMutexGuard<()>>,
    first_of_proxy: Option<OwnedMutexGuard<()>>,
}

impl Reread {
    /// Whether `answer` can go to the client as it is.
    pub fn is_final(&self, answer: &Result<impl Message, Status>) -> bool {
        match answer {
            Ok(answer) => {
                self.first_of_connection.is_some()
                    || Origin::with(|origin| origin.client.unsent.allows_large_read()) != Some(false)
                    || answer.encoded_len() < UNCOUNTED_BYTES
            }
            Err(status) => !is_refusal(status),
        }
    }

    /// Waits for the next attempt, after one that was `begun` then. Its `refusal` is `None` if the connection had no room.
    ///
    /// # Errors
    /// The client's deadline has passed, or waiting would not help.
    pub async fn wait(
        &mut self,
        shared: &Shared,
        refusal: Option<Status>,
        begun: Instant,
        metadata: &mut MetadataMap,
    ) -> Result<(), Status> {
        let (_wait, budget) = (trace::wait(Phase::Throttle), shared.budget());
        let now = Instant::now();
        let (first_begun, deadline) =
            *self.span.get_or_insert_with(|| (begun, shared.timeouts(metadata).client_deadline() - (now - begun)));
        let was_repeated = self.first_of_proxy.take().is_some();
        // If others hold little, the read itself is too large.
        let others_hold_it = if was_repeated { budget.is_tight() } else { budget.held() > budget.limit() / 16 };
        let has_room = match (&refusal, Origin::with(|origin| Arc::clone(&origin.client.unsent))) {
            _ if shared.in_flight.is_nearly_full() => false,
            (Some(_), _) if others_hold_it => {
                // The budget may stay tight, and still have room for this read.
                let retry_at = now + (now - first_begun);
                self.first_of_proxy =
                    wait_in(&shared.rereads, deadline, || !budget.is_tight() || Instant::now() > retry_at).await;
                self.first_of_proxy.is_some()
            }
            (None, Some(unsent)) if shared.may_park() => {
                self.first_of_connection = wait_in(&unsent.reads, deadline, || unsent.allows_large_read()).await;
                self.first_of_connection.is_some()
            }
            _ => false,
        };
        if !has_room {
            let Some(refusal) = refusal else { return Err(budget.refusal().into()) };
            // A store in this process has counted its own refusal.
            if trace::with(|trace| trace.round_trip_us > 0) == Some(true) {
                limits_reached::reached(ClientBound::Memory);
            }
            return Err(refusal);
        }
        deduct(metadata, begun.elapsed());
        Ok(())
    }
}

/// Runs `read`, a step of a RangeStream, once its connection has room. While much memory is held, a connection runs one step at a time.
///
/// # Errors
/// The client has not read its earlier responses by `deadline`.
pub async fn with_room<T>(
    shared: &Shared,
    unsent: Option<&Unsent>,
    deadline: Instant,
    read: impl Future<Output = T>,
) -> Result<T, Status> {
    let (budget, mut _first) = (shared.budget(), None);
    if let Some(unsent) = unsent.filter(|_| budget.held() > budget.limit() / 8) {
        let deadline = if shared.may_park() || unsent.allows_large_read() { deadline } else { Instant::now() };
        _first = Some(
            wait_in(&unsent.reads, deadline, || unsent.allows_large_read()).await.ok_or_else(|| budget.refusal())?,
        );
    }
    Ok(read.await)
}
