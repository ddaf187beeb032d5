//! Writes the responses of a watch stream in chunks.
//!
//! tonic would copy each response as a whole, and keep a buffer of that size: one large value would take its size again for every client.
//! Here all clients share the encoded events, and a chunk is a slice of them. Only small responses are copied, so that many fit into one frame.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use braid_common::budget::{MemoryBudget, UNCOUNTED_BYTES};
use bytes::{BufMut as _, Bytes, BytesMut};
use futures::StreamExt as _;
use http::HeaderMap;
use parking_lot::Mutex;
use prost::Message as _;
use tonic::Status;

use super::stream::WatchStream;
use crate::in_flight::unsent::{ResponseQueue, SharedQueue, TIGHT_CHUNK_BYTES};
use crate::watch::wire::{FRAME_BYTES, WatchFrame};

/// Responses are combined into a chunk, or divided into several, of this size.
const CHUNK_BYTES: usize = 32 << 10;

/// The body of one stream.
#[derive(Clone)]
pub struct WatchBody(Arc<Mutex<WatchBodyState>>);

struct WatchBodyState {
    /// The watch stream; `None` once the stream has ended.
    stream: Option<Box<WatchStream>>,
    /// The events of the current response that are not written yet.
    rest: VecDeque<Bytes>,
    /// Why the stream has ended, until the client is told.
    end: Option<Status>,
    budget: MemoryBudget,
}

impl WatchBody {
    /// The body of `stream`, which charges its copies to `budget`.
    pub fn new(stream: WatchStream, budget: MemoryBudget) -> Self {
        let state = WatchBodyState { stream: Some(Box::new(stream)), rest: VecDeque::new(), end: None, budget };
        Self(Arc::new(Mutex::new(state)))
    }

    /// The events that wait for the client.
    pub fn queue(&self) -> SharedQueue {
        Arc::downgrade(&self.0) as SharedQueue
    }
}

impl ResponseQueue for Mutex<WatchBodyState> {
    fn bytes(&self) -> usize {
        let state = self.lock();
        state.rest.iter().map(Bytes::len).sum::<usize>() + state.stream.as_ref().map_or(0, |it| it.queued_bytes())
    }

    fn report_unread(&self, seconds: u64, bytes: usize) {
        self.lock().stream.iter().for_each(|stream| stream.count_unread(seconds, bytes));
    }
}

impl hyper::body::Body for WatchBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<hyper::body::Frame<Bytes>, Status>>> {
        let mut state = self.0.lock();
        let chunk = state.next_chunk(context);
        if !chunk.is_empty() {
            return Poll::Ready(Some(Ok(hyper::body::Frame::data(chunk))));
        }
        if state.stream.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(state.end.take().map(|status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).map(|()| hyper::body::Frame::trailers(trailers))
        }))
    }
}

impl WatchBodyState {
    /// What can be sent now. Empty if there is nothing.
    fn next_chunk(&mut self, context: &mut Context<'_>) -> Bytes {
        let mut chunk = BytesMut::new();
        // Short-circuits, because all threads write the budget's counters.
        let fits = |bytes: usize, bytes_max: usize, budget: &MemoryBudget| {
            bytes < TIGHT_CHUNK_BYTES || bytes < bytes_max && !budget.is_tight()
        };
        while fits(chunk.len(), CHUNK_BYTES, &self.budget) {
            match self.rest.pop_front() {
                Some(events) if fits(events.len(), UNCOUNTED_BYTES, &self.budget) => chunk.extend_from_slice(&events),
                Some(mut events) if chunk.is_empty() && events.len() > CHUNK_BYTES => {
                    let slice = events.split_to(CHUNK_BYTES);
                    self.rest.push_front(events);
                    return slice;
                }
                Some(events) if chunk.is_empty() => return events,
                Some(events) => {
                    self.rest.push_front(events);
                    break;
                }
                None => {
                    let Some(Poll::Ready(next)) = self.stream.as_mut().map(|it| it.poll_next_unpin(context)) else {
                        break;
                    };
                    match next.unwrap_or_else(|| Err(Status::ok(""))) {
                        Ok(frame) => self.begin(frame, &mut chunk),
                        Err(status) => (self.stream, self.end) = (None, Some(status)),
                    }
                }
            }
        }
        self.budget.take_anyway(chunk.capacity()).attach(chunk.freeze())
    }

    /// Writes a response up to its events.
    fn begin(&mut self, WatchFrame { header, response, together }: WatchFrame, chunk: &mut BytesMut) {
        let head = response.head(header);
        let is_copied =
            together <= TIGHT_CHUNK_BYTES || response.events.len() < UNCOUNTED_BYTES && !self.budget.is_tight();
        chunk.reserve(if is_copied { together.min(CHUNK_BYTES + FRAME_BYTES - chunk.len()) } else { FRAME_BYTES });
        chunk.put_u8(0);
        // The size of a revision is limited.
        chunk.put_u32((head.encoded_len() + response.events_len()) as u32);
        head.encode_raw(chunk);
        self.rest.extend([response.events].into_iter().chain(response.more).filter(|events| !events.is_empty()));
    }
}
