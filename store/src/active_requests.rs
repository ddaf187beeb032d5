//! The requests of one connection that are in progress here. Each ends when its caller has left, whatever it waits for, like a call within
//! this process. A caller that is paused or cut off cannot report that, so a request also ends when its time is up. One that waits for a
//! lost region would otherwise keep its place forever.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use braid_proto::pb::{RegionResponse, TaggedResponse};
use braid_proto::service::BoxFuture;
use braid_store_core::pipeline::unknown;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::Instant;

use crate::region::refusal;

/// How long a request continues here after its caller has given up.
const GRACE: Duration = Duration::from_secs(1);
/// Time between two checks for such requests.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub struct ActiveRequests {
    requests: FuturesUnordered<ActiveRequest>,
    checked_at: Instant,
}

struct ActiveRequest {
    id: u64,
    until: Instant,
    response: BoxFuture<RegionResponse>,
    /// Set while it waits.
    waker: Option<Waker>,
    over: bool,
}

impl ActiveRequests {
    pub fn new() -> Self {
        Self { requests: FuturesUnordered::new(), checked_at: Instant::now() }
    }

    pub fn len(&self) -> usize {
        self.requests.len()
    }

    /// Adds a request that arrived at `now`, and whose caller waits for `timeout_ms`.
    pub fn push(&mut self, id: u64, timeout_ms: u32, now: Instant, response: BoxFuture<RegionResponse>) {
        let until = now + Duration::from_millis(timeout_ms.into()) + GRACE;
        self.requests.push(ActiveRequest { id, until, response, waker: None, over: false });
    }

    /// The next answer; `None` if no request is in progress.
    pub async fn next(&mut self) -> Option<TaggedResponse> {
        self.requests.next().await
    }

    /// Ends the requests whose time is up at `now`. To be called when new ones arrive: until then nobody needs their places.
    pub fn expire(&mut self, now: Instant) {
        if now.saturating_duration_since(self.checked_at) < CHECK_INTERVAL {
            return;
        }
        self.checked_at = now;
        self.end(|request| request.until <= now);
    }

    /// Ends these requests, because their callers have left.
    pub fn cancel(&mut self, mut ids: Vec<u64>) {
        if !ids.is_empty() {
            ids.sort_unstable();
            self.end(|request| ids.binary_search(&request.id).is_ok());
        }
    }

    fn end(&mut self, is_over: impl Fn(&ActiveRequest) -> bool) {
        for request in self.requests.iter_mut().filter(|request| is_over(request)) {
            request.over = true;
            if let Some(waker) = request.waker.take() {
                waker.wake();
            }
        }
    }
}

impl Future for ActiveRequest {
    type Output = TaggedResponse;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<TaggedResponse> {
        let response = match self.response.as_mut().poll(context) {
            Poll::Ready(response) => response,
            // Its outcome is not known here, and nobody waits for it.
            Poll::Pending if self.over => refusal(unknown("the caller cancelled the request")),
            Poll::Pending => {
                // The waker stays the same as long as the request is in progress.
                self.waker.get_or_insert_with(|| context.waker().clone());
                return Poll::Pending;
            }
        };
        Poll::Ready(TaggedResponse { id: self.id, response: Some(response), ..TaggedResponse::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_nobody_waits_for_any_more_gives_its_place_back() {
        let mut in_progress = ActiveRequests::new();
        let start = Instant::now();
        in_progress.push(1, 500, start, Box::pin(std::future::pending()));
        in_progress.push(2, 60_000, start, Box::pin(std::future::pending()));
        in_progress.push(3, 500, start, Box::pin(std::future::ready(RegionResponse::default())));
        assert_eq!(in_progress.next().await.expect("an answer").id, 3);
        in_progress.expire(start + Duration::from_millis(1_400));
        assert!(tokio::time::timeout(Duration::from_secs(9), in_progress.next()).await.is_err(), "not yet");
        in_progress.expire(Instant::now());
        assert_eq!(in_progress.next().await.expect("given up").id, 1);
        assert_eq!(in_progress.len(), 1);
    }
}
