//! Drops responses that are still unread after their deadline. A client cancels such calls itself, unless it is frozen or cut off.
//!
//! hyper does not poll a body while the socket or the flow-control window is blocked, so a task checks the responses of a connection:
//!
//! 1. It drops the body of an overdue response that is not being read. The stream is reset if the client reads again.
//! 2. Up to two chunks of each response are already in hyper, and only closing the connection frees them. That fails the client's other
//!    calls too, so it happens only if the chunks take much memory, or memory is short.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use braid_common::budget::{MemoryBudget, SMALL_BYTES};
use bytes::Bytes;
use futures::future::AbortHandle;
use hyper::body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::body::Body;

use super::unsent::UnsentResponse;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An overdue response is dropped after this many checks without a read. The first one also finds responses that are being read.
const CHECKS_UNTIL_DROP: u32 = 2;
/// After this many checks without a read, the chunks of an overdue response count against its connection.
const CHECKS_UNTIL_CLOSE: u32 = 5;
/// Unless memory is short, a connection may keep the budget divided by this in such chunks.
const STUCK_SHARE: usize = 16;

/// The responses of one connection that can expire.
#[derive(Debug)]
pub struct ResponseExpiry {
    budget: MemoryBudget,
    /// A task checks them exactly while this is not empty.
    responses: Mutex<Vec<Weak<ExpiringResponse>>>,
    connection: Mutex<Option<AbortHandle>>,
}

/// A response with a deadline, which exists until its body and all its chunks are dropped.
struct ExpiringResponse {
    deadline: Instant,
    /// The size of the response's chunks that hyper holds.
    chunk_bytes: AtomicUsize,
    state: Mutex<ExpiryState>,
}

struct ExpiryState {
    /// The response's body. `None` once that is dropped.
    body: Option<Body>,
    unsent: Option<UnsentResponse>,
    /// Checks after the deadline since hyper last took a chunk. `None` while hyper waits for the body.
    unread_checks: Option<u32>,
}

struct ExpiringBody(Arc<ExpiringResponse>);

struct ExpiringChunk(Bytes, Arc<ExpiringResponse>);

impl ResponseExpiry {
    pub fn new(budget: MemoryBudget) -> Arc<Self> {
        Arc::new(Self { budget, responses: Mutex::default(), connection: Mutex::default() })
    }

    /// Sets the handle that closes the connection.
    pub fn set_connection(&self, connection: AbortHandle) {
        *self.connection.lock() = Some(connection);
    }

    /// Closes the connection, with all its calls.
    pub fn close_connection(&self) {
        self.connection.lock().iter().for_each(AbortHandle::abort);
    }

    /// Makes `body` expire at `deadline`. `unsent` is kept until the response is sent or dropped.
    pub fn add(self: &Arc<Self>, body: Body, unsent: Option<UnsentResponse>, deadline: Instant) -> Body {
        let state = Mutex::new(ExpiryState { body: Some(body), unsent, unread_checks: Some(0) });
        let response = Arc::new(ExpiringResponse { deadline, chunk_bytes: AtomicUsize::new(0), state });
        let mut responses = self.responses.lock();
        if responses.is_empty() {
            tokio::spawn(Arc::clone(self).run());
        }
        responses.push(Arc::downgrade(&response));
        Body::new(ExpiringBody(response))
    }

    async fn run(self: Arc<Self>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let (responses, now) = (self.remove_ended(), Instant::now());
            if responses.is_empty() {
                return;
            }
            let stuck_bytes: usize = responses.iter().map(|response| response.check(now)).sum();
            let stuck_bytes_max = if self.budget.is_tight() { SMALL_BYTES } else { self.budget.limit() / STUCK_SHARE };
            if stuck_bytes > stuck_bytes_max {
                self.close_connection();
            }
        }
    }

    /// Returns the responses that are left.
    fn remove_ended(&self) -> Vec<Arc<ExpiringResponse>> {
        let mut responses = self.responses.lock();
        let left: Vec<_> = responses.iter().filter_map(Weak::upgrade).collect();
        *responses = left.iter().map(Arc::downgrade).collect();
        left
    }
}

impl ExpiringResponse {
    /// Drops the body if it has expired. Returns the bytes that count against the connection.
    fn check(&self, now: Instant) -> usize {
        if now < self.deadline {
            return 0;
        }
        let mut state = self.state.lock();
        state.unread_checks = state.unread_checks.map(|checks| checks.saturating_add(1));
        let chunk_bytes = self.chunk_bytes.load(Ordering::Relaxed);
        if state.unread_checks >= Some(CHECKS_UNTIL_DROP) {
            state.body = None;
            // The chunks stay counted, or a client that keeps sending would get its share again.
            if let Some(unsent) = &mut state.unsent {
                unsent.shrink_to(chunk_bytes);
            }
        }
        if state.unread_checks >= Some(CHECKS_UNTIL_CLOSE) { chunk_bytes } else { 0 }
    }
}

impl HttpBody for ExpiringBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let response = &self.0;
        let mut state = response.state.lock();
        let Some(body) = &mut state.body else {
            let status = Status::deadline_exceeded("braid: the response was not read before its deadline");
            return Poll::Ready(Some(Err(status)));
        };
        let frame = Pin::new(body).poll_frame(context);
        state.unread_checks = frame.is_ready().then_some(0);
        frame.map_ok(|frame| {
            frame.map_data(|data| {
                response.chunk_bytes.fetch_add(data.len(), Ordering::Relaxed);
                Bytes::from_owner(ExpiringChunk(data, Arc::clone(response)))
            })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.0.state.lock().body.as_ref().is_some_and(HttpBody::is_end_stream)
    }
}

impl Drop for ExpiringBody {
    /// A chunk can outlive a cancelled call, and must not keep the rest of its response.
    fn drop(&mut self) {
        self.0.state.lock().body = None;
    }
}

impl AsRef<[u8]> for ExpiringChunk {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for ExpiringChunk {
    fn drop(&mut self) {
        self.1.chunk_bytes.fetch_sub(self.0.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::in_flight::unsent::UnsentTracker;

    const CHUNK_BYTES: usize = 2 * SMALL_BYTES;
    const CHUNKS: usize = 20;
    const TIMEOUT: Duration = Duration::from_secs(10);

    /// A connection with one response.
    fn respond() -> (MemoryBudget, AbortHandle, Body) {
        let (budget, (connection, _)) = (MemoryBudget::new(64 << 20), AbortHandle::new_pair());
        let expiry = ResponseExpiry::new(budget.clone());
        expiry.set_connection(connection.clone());
        let chunks = [(); CHUNKS].map(|()| Ok::<_, Status>(budget.count(vec![0_u8; CHUNK_BYTES].into())));
        let body = Body::new(axum::body::Body::from_stream(futures::stream::iter(chunks)));
        (budget, connection, expiry.add(body, None, Instant::now() + TIMEOUT))
    }

    async fn read(body: &mut Body) -> Result<Frame<Bytes>, Status> {
        std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await.expect("not the end")
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_response_is_dropped_and_its_connection_closed_only_when_memory_is_short() {
        let (budget, connection, mut body) = respond();
        let _chunk = read(&mut body).await.expect("a chunk");
        sleep(TIMEOUT).await;
        assert_eq!(budget.held(), CHUNKS * CHUNK_BYTES);
        sleep(TIMEOUT).await;
        assert_eq!((budget.held(), connection.is_aborted()), (CHUNK_BYTES, false));
        let _others = budget.take_anyway(budget.limit() / 2);
        sleep(2 * CHECK_INTERVAL).await;
        assert!(connection.is_aborted());
        assert_eq!(read(&mut body).await.expect_err("dropped").code(), Code::DeadlineExceeded);
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_that_is_being_read_outlasts_its_deadline() {
        let (_, _, mut body) = respond();
        for _ in 0..CHUNKS {
            sleep(CHECK_INTERVAL * 9 / 10).await;
            read(&mut body).await.expect("a chunk");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_chunks_of_a_dropped_response_count_against_its_client() {
        for (limit, allows_read) in [(CHUNK_BYTES, false), (4 * CHUNK_BYTES, true)] {
            let unsent = UnsentTracker::new(MemoryBudget::new(limit));
            let counted = unsent.add(CHUNKS * CHUNK_BYTES, false);
            let body = Body::new(axum::body::Body::from(vec![0_u8; CHUNK_BYTES]));
            let mut body = ResponseExpiry::new(MemoryBudget::default()).add(body, Some(counted), Instant::now());
            let _chunk = read(&mut body).await.expect("a chunk");
            sleep(TIMEOUT).await;
            assert_eq!(unsent.allows_large_read(), allows_read);
        }
    }

    #[tokio::test]
    async fn a_chunk_does_not_keep_a_cancelled_response() {
        let (budget, _, mut body) = respond();
        let _chunk = read(&mut body).await.expect("a chunk");
        drop(body);
        assert_eq!(budget.held(), CHUNK_BYTES);
    }
}
