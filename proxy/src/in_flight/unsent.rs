//! Responses that the socket of a connection has not taken yet. Too many delay that connection's calls, so a client that does not read
//! harms only itself.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use braid_common::budget::{MemoryBudget, MemoryCharge, SMALL_BYTES, UNCOUNTED_BYTES, WaitQueue};
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

/// What HTTP/2 holds for an unsent response, besides its message.
const STREAM_BYTES: usize = 1 << 10;

#[derive(Debug)]
pub struct UnsentTracker {
    budget: MemoryBudget,
    sums: Mutex<UnsentBytes>,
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

/// Counts one response until it is dropped.
pub struct UnsentResponse {
    of: Arc<UnsentTracker>,
    large_reads: usize,
    others: usize,
}

impl UnsentTracker {
    pub fn new(budget: MemoryBudget) -> Arc<Self> {
        Arc::new(Self { budget, sums: Mutex::default(), calls: Arc::default(), reads: Arc::default() })
    }

    /// Whether another call may begin.
    pub fn allows_call(&self) -> bool {
        self.sums.lock().others <= self.share() / 8
    }

    /// Whether the response of another large read may be kept.
    pub fn allows_large_read(&self) -> bool {
        self.sums.lock().large_reads <= self.share()
    }

    /// Counts a response of `bytes`.
    pub fn add(self: &Arc<Self>, bytes: usize, is_write: bool) -> UnsentResponse {
        let (large_reads, others) =
            if is_write || bytes < UNCOUNTED_BYTES { (0, bytes + STREAM_BYTES) } else { (bytes, 0) };
        self.update(|sums| (sums.large_reads, sums.others) = (sums.large_reads + large_reads, sums.others + others));
        UnsentResponse { of: Arc::clone(self), large_reads, others }
    }

    /// Counts a chunk of a RangeStream until it is dropped.
    pub fn count(self: &Arc<Self>, chunk: Bytes) -> Bytes {
        let response = Arc::new(self.add(chunk.len(), false));
        Bytes::from_owner(CountedUnsent(chunk, response))
    }

    /// What the connection may hold: half of the free memory, so some is left however many connections stop reading.
    fn share(&self) -> usize {
        self.budget.available().saturating_sub(self.budget.held()) / 2
    }

    fn update(&self, change: impl FnOnce(&mut UnsentBytes)) {
        let mut sums = self.sums.lock();
        change(&mut sums);
        // In steps, because all threads share the budget's counter. More than `allows_call` permits is a large response, and counted already.
        let bytes = sums.others.min(self.budget.limit() / 16) / SMALL_BYTES * SMALL_BYTES;
        self.budget.resize_anyway(&mut sums.charge, bytes);
    }
}

impl UnsentResponse {
    /// Whether the response and its connection hold enough memory to be worth an [expiry](super::expiry).
    pub fn should_expire(&self) -> bool {
        if self.large_reads == 0 && self.others < UNCOUNTED_BYTES + STREAM_BYTES {
            return false;
        }
        let sums = self.of.sums.lock();
        sums.large_reads + sums.others > SMALL_BYTES
    }

    /// Counts at most `bytes` from now on.
    pub fn shrink_to(&mut self, bytes: usize) {
        let (large_reads, others) = (self.large_reads.saturating_sub(bytes), self.others.saturating_sub(bytes));
        self.large_reads -= large_reads;
        self.others -= others;
        self.of.update(|sums| (sums.large_reads, sums.others) = (sums.large_reads - large_reads, sums.others - others));
    }

    /// Keeps counting until the last byte of `body` is dropped.
    pub fn attach(self, body: Body) -> Body {
        Body::new(CountedUnsent(body, Arc::new(self)))
    }
}

impl Drop for UnsentResponse {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// A response's body, or a part of its data.
struct CountedUnsent<T>(T, Arc<UnsentResponse>);

impl AsRef<[u8]> for CountedUnsent<Bytes> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl HttpBody for CountedUnsent<Body> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.0).poll_frame(context);
        frame.map_ok(|frame| frame.map_data(|data| Bytes::from_owner(CountedUnsent(data, Arc::clone(&self.1)))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}
