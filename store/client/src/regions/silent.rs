//! Handles stores that fall silent before they have answered a request: they are frozen, cut off, or far too busy.
//!
//! A request that may be repeated is sent to another store at once, and the first answer counts: if the silent store is only busy, it has
//! already done most of the work. A write cannot be sent elsewhere, and only its store can tell what has become of it. So it waits, as in
//! etcd, until shortly after that store is [replaced](super::overdue).

use std::pin::pin;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::StoreId;
use braid_proto::pb::{RegionResponse, Unknown, refusal, region_request, region_response};
use braid_world::batch;
use futures::future::{BoxFuture, Either, select};
use tokio::time::{Instant, sleep_until};

use super::overdue::OVERDUE;
use super::{NoAnswer, RegionClient, refusal_for, result_of, unknown_store};
use crate::deadline::Timeouts;
use crate::retry::Kind;
use crate::route::Route;
use crate::stores::Word;
use crate::trace::{self, RequestPhase};

/// Pause between checks whether another store leads.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request to a region.
#[derive(Clone, Copy)]
pub(super) struct Question<'a> {
    /// A key in the region.
    pub key: &'a [u8],
    pub op: &'a region_request::Op,
    /// Whether it may be repeated.
    pub kind: Kind,
}

/// A request that a silent store may still answer, while others are asked.
pub(super) struct InHand {
    store: StoreId,
    answer: BoxFuture<'static, Option<RegionResponse>>,
}

impl RegionClient {
    /// Sends a request to the replica on `store`, and waits until it answers or falls silent. Returns the answer and who has sent it, which
    /// may be the store that still had the request `in_hand`.
    pub(super) async fn attempt(
        &self,
        route: &Route,
        store: StoreId,
        question: Question<'_>,
        in_hand: &mut Option<InHand>,
        timeouts: Timeouts,
    ) -> Result<(StoreId, region_response::Result), NoAnswer> {
        let Some(first) = in_hand else {
            return Ok((store, self.put(route, store, question, in_hand, timeouts).await?));
        };
        let (from, mut second) = (first.store, None);
        let asked = async {
            if from == store {
                let _wait = trace::wait(RequestPhase::Network);
                // Another request would only delay its answer to the first one.
                sleep_until(timeouts.deadline.min(Instant::now() + POLL_INTERVAL)).await;
                return Ok(silence());
            }
            self.put(route, store, question, &mut second, timeouts).await
        };
        let answer = match select(pin!(asked), &mut first.answer).await {
            Either::Left((answer, _)) => return Ok((store, answer?)),
            Either::Right((late, asked)) => match result_of(late) {
                Ok(region_response::Result::Refusal(_)) | Err(_) => asked.await,
                Ok(answer) => return Ok((from, answer)),
            },
        };
        *in_hand = second;
        Ok((store, answer?))
    }

    /// Sends a request to the replica on `store`. If the store falls silent, its answer may still arrive through `in_hand`.
    async fn put(
        &self,
        route: &Route,
        store: StoreId,
        question: Question<'_>,
        in_hand: &mut Option<InHand>,
        timeouts: Timeouts,
    ) -> Result<region_response::Result, NoAnswer> {
        let timeouts = timeouts.for_answer(question.op);
        let _wait = trace::wait_for_region(route.region, store, self.stores.is_local(store));
        let Some(answering) = self.send(route, store, question.op, timeouts) else { return Ok(unknown_store()) };
        let late = match answering.word(timeouts.deadline.min(batch::now() + plus_round_trips(OVERDUE))).await {
            Word::Answer(answer) => return result_of(Some(answer)),
            // Boxed, because few requests get here.
            word => Box::pin(self.await_late(word, store, question, in_hand, timeouts)),
        };
        late.await
    }

    /// Continues with a request that `store` has not answered soon.
    async fn await_late(
        &self,
        word: Word,
        store: StoreId,
        question: Question<'_>,
        in_hand: &mut Option<InHand>,
        timeouts: Timeouts,
    ) -> Result<region_response::Result, NoAnswer> {
        match self.await_overdue(word, question, store, timeouts).await? {
            Word::Answer(answer) => result_of(Some(answer)),
            Word::Silence(rest) => {
                *in_hand = Some(InHand { store, answer: Box::pin(rest.by(timeouts.deadline)) });
                Ok(silence())
            }
            Word::Overdue(_) => result_of(None),
        }
    }
}

/// The result if a store has fallen silent: nobody can tell whether it has executed the request.
fn silence() -> region_response::Result {
    refusal_for(refusal::Reason::Unknown(Unknown { why: "the store is unresponsive".to_owned() }))
}

#[cfg(test)]
mod tests;
