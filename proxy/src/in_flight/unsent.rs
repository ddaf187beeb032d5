//! Responses that the socket of a connection has not taken yet. Too many delay that connection's calls, so a client that does not read
//! leaves memory to others. If that is not enough, its [connection is closed](super::unread).

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use braid_common::budget::{MemoryCharge, SMALL_BYTES, UNCOUNTED_BYTES, WaitQueue};
use bytes::Bytes;
use futures::future::AbortHandle;
use futures::task::AtomicWaker;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

use super::unread::UnreadResponses;
use crate::admit::user_limits::SendingSlot;

/// What HTTP/2 holds for an unsent response, besides its message.
const STREAM_BYTES: usize = 1 << 10;
/// What HTTP/2 holds for an unsent chunk, besides its data.
const CHUNK_OVERHEAD_BYTES: usize = 256;
/// While memory is short, a response with a queue gives the connection no further chunk beyond this many unsent bytes. The budget does not
/// count small chunks, and HTTP/2 would collect hundreds of them for each stream.
pub const TIGHT_CHUNK_BYTES: usize = 1 << 10;

/// The unsent responses of one connection.
#[derive(Debug)]
pub struct UnsentTracker {
    /// The client's address.
    pub from: String,
    unread: Arc<UnreadResponses>,
    sums: Mutex<UnsentBytes>,
    close: Mutex<Option<AbortHandle>>,
    /// The calls that wait for [`Self::allows_call`].
    pub calls: WaitQueue,
    /// The reads that wait for [`Self::allows_large_read`].
    pub reads: WaitQueue,
}

#[derive(Debug, Default)]
struct UnsentBytes {
    /// Bytes of large reads, which can be dropped and repeated later.
    large_reads: usize,
    /// Bytes of all other responses.
    others: usize,
    /// The charge for `others`, because the budget does not count small responses one by one.
    charge: MemoryCharge,
}

/// Messages that wait behind the body of a streamed response, and grow while it is not read.
pub trait ResponseQueue: Send + Sync {
    /// The bytes that wait.
    fn bytes(&self) -> usize;

    /// Records that the client has not read for `seconds`, while `bytes` waited.
    fn report_unread(&self, seconds: u64, bytes: usize);
}

/// The extension of a response that has a [`ResponseQueue`]. Such a response charges its chunks to the budget itself.
pub type SharedQueue = Weak<dyn ResponseQueue>;

/// Counts one response until it is dropped.
#[derive(Debug)]
pub struct UnsentResponse {
    pub(super) connection: Arc<UnsentTracker>,
    large_reads: usize,
    others: usize,
    queue: Option<SharedQueue>,
    /// The memory of the chunks that the connection has taken and not sent.
    chunk_bytes: AtomicUsize,
    /// Whether the connection waits for the next chunk.
    is_awaited: AtomicBool,
    /// Whether a chunk was sent since [`Self::take_has_moved`].
    has_moved: AtomicBool,
    /// Woken when a chunk is sent, if the body waits for that.
    sent: AtomicWaker,
    /// Set if the call's user has a limit.
    slot: Option<SendingSlot>,
}

impl UnsentTracker {
    pub fn new(unread: &Arc<UnreadResponses>, from: String) -> Arc<Self> {
        let (sums, close, calls, reads) = Default::default();
        Arc::new(Self { from, unread: Arc::clone(unread), sums, close, calls, reads })
    }

    /// Sets the handle that closes the connection.
    pub fn set_close(&self, close: AbortHandle) {
        *self.close.lock() = Some(close);
    }

    /// Closes the connection, with all its calls.
    pub fn close(&self) {
        self.close.lock().iter().for_each(AbortHandle::abort);
    }

    /// Whether another call may begin.
    pub fn allows_call(&self) -> bool {
        self.sums.lock().others <= self.share() / 8
    }

    /// Whether the response of another large read may be kept.
    pub fn allows_large_read(&self) -> bool {
        self.sums.lock().large_reads <= self.share()
    }

    /// Counts a response of `bytes`. A response of unknown size has 0 bytes, and only its chunks count.
    pub fn add(self: &Arc<Self>, bytes: usize, is_write: bool) -> UnsentResponse {
        let (large_reads, others) = match bytes {
            0 => (0, 0),
            _ if is_write || bytes < UNCOUNTED_BYTES => (0, bytes + STREAM_BYTES),
            _ => (bytes, 0),
        };
        self.update(|sums| (sums.large_reads, sums.others) = (sums.large_reads + large_reads, sums.others + others));
        let (queue, chunk_bytes, is_awaited, has_moved, sent, slot) = Default::default();
        let connection = Arc::clone(self);
        UnsentResponse { connection, large_reads, others, queue, chunk_bytes, is_awaited, has_moved, sent, slot }
    }

    /// Counts a chunk of a RangeStream until it is dropped.
    pub fn count(self: &Arc<Self>, chunk: Bytes) -> Bytes {
        UnsentChunk::of(&Arc::new(self.add(chunk.len(), false)), chunk)
    }

    /// What the connection may hold: half of the free memory, so some is left however many connections stop reading.
    fn share(&self) -> usize {
        let budget = &self.unread.budget;
        budget.available().saturating_sub(budget.held()) / 2
    }

    fn update(&self, change: impl FnOnce(&mut UnsentBytes)) {
        let (mut sums, budget) = (self.sums.lock(), &self.unread.budget);
        change(&mut sums);
        // In steps, because all threads share the budget's counter. More than `allows_call` permits is a large response, and counted already.
        let bytes = sums.others.min(budget.limit() / 16) / SMALL_BYTES * SMALL_BYTES;
        budget.resize_anyway(&mut sums.charge, bytes);
    }
}

impl UnsentResponse {
    /// Keeps `slot` for as long as the response counts.
    pub fn holding(mut self, slot: Option<SendingSlot>) -> Self {
        self.slot = slot;
        self
    }

    /// Keeps counting until the last byte of `body` is dropped.
    pub fn attach(mut self, body: Body, queue: Option<SharedQueue>) -> Body {
        self.queue = queue;
        let mut body = UnsentBody { body, response: Arc::new(self), is_checked: false };
        let UnsentResponse { connection, large_reads, others, queue, .. } = &*body.response;
        // Small responses matter once a connection has many.
        if queue.is_some() || large_reads + others >= UNCOUNTED_BYTES || connection.sums.lock().others >= SMALL_BYTES {
            body.have_checked();
        }
        Body::new(body)
    }

    /// The memory that the response keeps because its client has not read it. 0 if the client waits for the server.
    pub(super) fn waiting_bytes(&self) -> usize {
        let chunk_bytes = self.chunk_bytes.load(Ordering::Relaxed);
        if chunk_bytes == 0 && self.is_awaited.load(Ordering::Relaxed) {
            return 0;
        }
        let queued = self.queue.as_ref().and_then(Weak::upgrade).map_or(0, |queue| queue.bytes());
        chunk_bytes.max(self.large_reads + self.others) + queued
    }

    /// Whether a chunk was sent since the last call.
    pub(super) fn take_has_moved(&self) -> bool {
        self.has_moved.swap(false, Ordering::Relaxed)
    }

    /// See [`ResponseQueue::report_unread`].
    pub(super) fn report_unread(&self, seconds: u64, bytes: usize) {
        self.queue.iter().filter_map(Weak::upgrade).for_each(|queue| queue.report_unread(seconds, bytes));
    }

    /// Whether the next chunk must wait until earlier ones are sent. See [`TIGHT_CHUNK_BYTES`].
    fn must_pause(&self, context: &Context<'_>) -> bool {
        let has_enough = || self.chunk_bytes.load(Ordering::SeqCst) >= TIGHT_CHUNK_BYTES;
        if self.queue.is_none() || !has_enough() || !self.connection.unread.budget.is_tight() {
            return false;
        }
        self.sent.register(context.waker());
        has_enough()
    }
}

impl Drop for UnsentResponse {
    fn drop(&mut self) {
        let Self { large_reads, others, .. } = *self;
        self.connection
            .update(|sums| (sums.large_reads, sums.others) = (sums.large_reads - large_reads, sums.others - others));
    }
}

/// The body of a response.
struct UnsentBody {
    body: Body,
    response: Arc<UnsentResponse>,
    /// Whether [`UnreadResponses`] has the response. Most responses are too small to be worth that.
    is_checked: bool,
}

impl UnsentBody {
    fn have_checked(&mut self) {
        if !std::mem::replace(&mut self.is_checked, true) {
            self.response.connection.unread.add(&self.response);
        }
    }
}

impl HttpBody for UnsentBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.response.must_pause(context) {
            return Poll::Pending;
        }
        let frame = Pin::new(&mut self.body).poll_frame(context);
        self.response.is_awaited.store(frame.is_pending(), Ordering::Relaxed);
        let frame = frame.map_ok(|frame| frame.map_data(|data| UnsentChunk::of(&self.response, data)));
        if self.response.chunk_bytes.load(Ordering::Relaxed) >= UNCOUNTED_BYTES {
            self.have_checked();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A part of a response's data. The connection drops it when the socket has taken it.
struct UnsentChunk(Bytes, Arc<UnsentResponse>);

impl UnsentChunk {
    fn of(response: &Arc<UnsentResponse>, data: Bytes) -> Bytes {
        response.chunk_bytes.fetch_add(data.len() + CHUNK_OVERHEAD_BYTES, Ordering::Relaxed);
        Bytes::from_owner(Self(data, Arc::clone(response)))
    }
}

impl AsRef<[u8]> for UnsentChunk {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for UnsentChunk {
    fn drop(&mut self) {
        let Self(data, response) = self;
        response.has_moved.store(true, Ordering::Relaxed);
        response.slot.iter().for_each(SendingSlot::note_progress);
        if response.chunk_bytes.fetch_sub(data.len() + CHUNK_OVERHEAD_BYTES, Ordering::SeqCst) >= TIGHT_CHUNK_BYTES {
            response.sent.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_common::budget::MemoryBudget;
    use futures::FutureExt as _;

    use super::*;

    struct EmptyQueue;

    impl ResponseQueue for EmptyQueue {
        fn bytes(&self) -> usize {
            0
        }

        fn report_unread(&self, _: u64, _: usize) {}
    }

    #[test]
    fn a_stream_piles_up_no_small_chunks_while_memory_is_short() {
        let (budget, queue) = (MemoryBudget::new(64 << 20), Arc::new(EmptyQueue));
        let tracker = UnsentTracker::new(&UnreadResponses::new(budget.clone()), String::new());
        let chunks = futures::stream::repeat_with(|| Ok::<_, Status>(Bytes::from_static(b"event")));
        let (body, queue): (_, SharedQueue) = (axum::body::Body::from_stream(chunks), Arc::downgrade(&queue) as _);
        let mut body = tracker.add(0, false).attach(Body::new(body), Some(queue));
        let mut take = || {
            let next = || std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).now_or_never();
            std::iter::from_fn(next).take(100).collect::<Vec<_>>()
        };
        assert_eq!(take().len(), 100);
        let _others = budget.take_anyway(60 << 20);
        let unsent = take();
        assert_eq!((unsent.len(), take().len()), (4, 0));
        drop(unsent);
        assert_eq!(take().len(), 4);
    }
}
