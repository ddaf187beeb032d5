//! Handles stores that become unresponsive before they have answered a request: they are frozen, cut off, or far too busy.
//!
//! A request that may be repeated is sent to another store at once, and the first answer counts: if the unresponsive store is only busy, it
//! has already done most of the work. A write cannot be sent elsewhere, and only its store can tell what has become of it. So it waits, as
//! in etcd, until shortly after that store is [replaced](super::stalled_leader).
//!
//! A store may read a [page](crate::deadline::is_page) for minutes. If it responds again after a pause, the request goes back to waiting
//! for it, until the page's own deadline.

use std::pin::pin;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::StoreId;
use braid_proto::pb::{RegionResponse, Unknown, refusal, region_request, region_response};
use braid_world::batch;
use futures::future::{BoxFuture, Either, select};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::stalled_leader::OVERDUE;
use super::{CallError, RegionClient, refusal_for, result_of, unknown_store};
use crate::RequestContext;
use crate::retry::RetryClass;
use crate::route_table::Route;
use crate::stores::CallEvent;
use crate::trace::{self, RequestPhase};

/// Pause between checks whether another store leads.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request to a region.
#[derive(Clone, Copy)]
pub(super) struct HedgedRequest<'a> {
    /// A key in the region.
    pub key: &'a [u8],
    pub op: &'a region_request::Op,
    /// Whether it may be repeated.
    pub kind: RetryClass,
}

/// A request that an unresponsive store may still answer, while others are asked.
pub(super) struct PendingCall {
    store: StoreId,
    response: BoxFuture<'static, Option<RegionResponse>>,
}

impl RegionClient {
    /// Sends a request to the replica on `store`, and waits until it answers or becomes unresponsive. Returns the answer and who has sent
    /// it, which may be the store that still had the request `pending_call`.
    pub(super) async fn attempt(
        &self,
        route: &Route,
        store: StoreId,
        hedged_request: HedgedRequest<'_>,
        pending_call: &mut Option<PendingCall>,
        call: RequestContext,
    ) -> Result<(StoreId, region_response::Result), CallError> {
        let Some(first) = pending_call else {
            return Ok((store, self.send_hedged(route, store, hedged_request, pending_call, call).await?));
        };
        let (from, mut second) = (first.store, None);
        let asked = async {
            if from == store {
                let _wait = trace::wait(RequestPhase::Network);
                // Another request would only delay its answer to the first one.
                sleep_until(call.deadline().min(Instant::now() + POLL_INTERVAL)).await;
                return Ok(unresponsive_result());
            }
            self.send_hedged(route, store, hedged_request, &mut second, call).await
        };
        let answer = match select(pin!(asked), &mut first.response).await {
            Either::Left((answer, _)) => return Ok((store, answer?)),
            Either::Right((late, asked)) => match result_of(late) {
                Ok(region_response::Result::Refusal(_)) | Err(_) => asked.await,
                Ok(answer) => return Ok((from, answer)),
            },
        };
        *pending_call = second;
        Ok((store, answer?))
    }

    /// Whether `store` is still reading the page of `pending_call`, as far as is known: it responds again, and was not replaced.
    pub(super) fn is_still_reading(
        &self,
        route: &Route,
        store: StoreId,
        op: &region_request::Op,
        pending_call: Option<&PendingCall>,
        call: RequestContext,
    ) -> bool {
        pending_call.is_some_and(|pending| pending.store == store)
            && call.timeouts.for_response(op).deadline > call.deadline()
            && self.may_lead(route, store)
    }

    /// Waits for the answer to `pending_call` again, until its store becomes unresponsive once more or is replaced.
    pub(super) async fn resume(
        &self,
        route: &Route,
        store: StoreId,
        key: &[u8],
        pending_call: &mut Option<PendingCall>,
    ) -> Result<(StoreId, region_response::Result), CallError> {
        let begun = Instant::now();
        let _wait = trace::wait_for_region(route.region, store, self.stores.is_local(store));
        // Otherwise several short pauses would add up to a lost region.
        route.health.record_success();
        while self.may_lead(self.router.find_cached(key).as_deref().unwrap_or(route), store)
            && let Some(pending) = pending_call
        {
            // The pending call ends by itself at the page's deadline.
            let check_at = Instant::now() + POLL_INTERVAL + begun.elapsed() / 8;
            if let Ok(answer) = timeout_at(check_at, &mut pending.response).await {
                *pending_call = None;
                return Ok((store, result_of(answer)?));
            }
            self.spawn_leader_check(key, store);
        }
        Ok((store, unresponsive_result()))
    }

    fn may_lead(&self, route: &Route, store: StoreId) -> bool {
        !self.stores.is_unresponsive(store) && route.leader().is_none_or(|leader| leader == store)
    }

    /// Sends a request to the replica on `store`. If the store becomes unresponsive, its answer may still arrive through `pending_call`.
    async fn send_hedged(
        &self,
        route: &Route,
        store: StoreId,
        hedged_request: HedgedRequest<'_>,
        pending_call: &mut Option<PendingCall>,
        call: RequestContext,
    ) -> Result<region_response::Result, CallError> {
        let call = call.with_timeouts(call.timeouts.for_response(hedged_request.op));
        let _wait = trace::wait_for_region(route.region, store, self.stores.is_local(store));
        let Some(answering) = self.send(route, store, hedged_request.op, call) else { return Ok(unknown_store()) };
        let late = match answering.next_event(call.deadline().min(batch::now() + plus_round_trips(OVERDUE))).await {
            CallEvent::Response(answer) => return result_of(Some(answer)),
            // Boxed, because few requests get here.
            call_event => Box::pin(self.await_late(call_event, store, hedged_request, pending_call, call)),
        };
        late.await
    }

    /// Continues with a request that `store` has not answered soon.
    async fn await_late(
        &self,
        call_event: CallEvent,
        store: StoreId,
        hedged_request: HedgedRequest<'_>,
        pending_call: &mut Option<PendingCall>,
        call: RequestContext,
    ) -> Result<region_response::Result, CallError> {
        match self.await_overdue(call_event, hedged_request, store, call).await? {
            CallEvent::Response(answer) => result_of(Some(answer)),
            CallEvent::Unresponsive(rest) => {
                *pending_call = Some(PendingCall { store, response: Box::pin(rest.wait_until(call.deadline())) });
                Ok(unresponsive_result())
            }
            CallEvent::Overdue(_) => result_of(None),
        }
    }
}

/// The result if a store has become unresponsive: nobody can tell whether it has executed the request.
fn unresponsive_result() -> region_response::Result {
    refusal_for(refusal::Reason::Unknown(Unknown { why: "the store is unresponsive".to_owned(), ..Default::default() }))
}

#[cfg(test)]
mod tests;
