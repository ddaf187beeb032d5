//! Writes the responses of watch streams in small chunks. Reports streams that are not read, and ends them while memory is short.
//!
//! tonic would copy each response as a whole, and keep a buffer of that size: one large value would take its size again for every client.
//! Here all clients share the encoded events, and each has a copy of a chunk or two.
//!
//! A client that does not read keeps its events for as long as it likes, unless others need the memory. Then its stream ends with
//! UNAVAILABLE, after which etcd's clients watch again from their last revision.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use braid_common::budget::{MemoryBudget, UNCOUNTED_BYTES};
use braid_proto::limits_reached;
use braid_proto::pb::ClientBound;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::StreamExt as _;
use http::HeaderMap;
use parking_lot::Mutex;
use prost::Message as _;
use tonic::Status;

use super::stream::WatchStream;
use crate::watch::wire::{FRAME_BYTES, WatchFrame};

/// Responses are combined into a chunk, or divided into several, of this size.
const CHUNK_BYTES: usize = 32 << 10;
/// The time between two checks of the streams while memory is short.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The seconds between two checks that report unread streams. They also take place if memory is not short.
const REPORT_SECONDS: u64 = 5;
/// After so many checks without reading anything, a client loses its stream.
const UNREAD_CHECKS_MAX: u32 = 4;
/// The error for that client.
const UNREAD: &str = "braid: this watch stream was not read, and was closed to free memory; watch again from the last revision \
     received";

/// All streams of a service.
#[derive(Default)]
pub struct WatchBodies(Mutex<Vec<Weak<Mutex<WatchBodyState>>>>);

/// The body of one stream.
#[derive(Clone)]
pub struct WatchBody(Arc<Mutex<WatchBodyState>>);

#[derive(Default)]
struct WatchBodyState {
    /// The watch stream; `None` once the stream has ended.
    stream: Option<Box<WatchStream>>,
    /// The events of the current response that are not written yet.
    rest: VecDeque<Bytes>,
    /// Why the stream has ended, until the client is told.
    end: Option<Status>,
    /// How many checks have found that the connection has taken a chunk and not asked for the next. `None`: no chunk is outstanding.
    unread_checks: Option<u32>,
}

impl WatchBodies {
    /// Starts without streams, and checks them as long as the result exists.
    pub fn start(budget: MemoryBudget) -> Arc<Self> {
        let streams = Arc::<Self>::default();
        let weak = Arc::downgrade(&streams);
        tokio::spawn(async move {
            for second in (1..=REPORT_SECONDS).cycle() {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let Some(streams) = weak.upgrade() else { return };
                let reports = second == REPORT_SECONDS;
                if reports || budget.is_tight() {
                    streams.check(&budget, reports);
                }
            }
        });
        streams
    }

    pub fn add(&self, stream: WatchStream) -> WatchBody {
        let state =
            Arc::new(Mutex::new(WatchBodyState { stream: Some(Box::new(stream)), ..WatchBodyState::default() }));
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|state| state.strong_count() > 0);
            let live = all.len();
            all.reserve(live);
        }
        all.push(Arc::downgrade(&state));
        WatchBody(state)
    }

    fn check(&self, budget: &MemoryBudget, reports: bool) {
        let all: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        for state in all {
            let mut state = state.lock();
            state.unread_checks = state.unread_checks.map(|checks| checks.saturating_add(1));
            // The first check also finds streams that are being read.
            if reports
                && state.unread_checks > Some(1)
                && state.bytes() > 0
                && let Some(stream) = &state.stream
            {
                stream.count_unread(REPORT_SECONDS, state.bytes());
            }
            if state.unread_checks >= Some(UNREAD_CHECKS_MAX) && state.bytes() >= UNCOUNTED_BYTES && budget.is_tight() {
                limits_reached::reached(ClientBound::Memory);
                *state = WatchBodyState { end: Some(Status::unavailable(UNREAD)), ..WatchBodyState::default() };
            }
        }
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
        state.unread_checks = (!chunk.is_empty()).then_some(0);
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
        let mut chunk = BytesMut::with_capacity(if self.rest.is_empty() { 0 } else { CHUNK_BYTES });
        while chunk.len() < CHUNK_BYTES {
            if let Some(events) = self.rest.front_mut() {
                let length = events.len().min(CHUNK_BYTES - chunk.len());
                chunk.extend_from_slice(&events[..length]);
                events.advance(length);
                if events.is_empty() {
                    self.rest.pop_front();
                }
                continue;
            }
            let Some(Poll::Ready(next)) = self.stream.as_mut().map(|stream| stream.poll_next_unpin(context)) else {
                break;
            };
            match next.unwrap_or_else(|| Err(Status::ok(""))) {
                Ok(frame) => self.begin(frame, &mut chunk),
                Err(status) => (self.stream, self.end) = (None, Some(status)),
            }
        }
        chunk.freeze()
    }

    /// Writes a response up to its events.
    fn begin(&mut self, WatchFrame { header, response, together }: WatchFrame, chunk: &mut BytesMut) {
        let head = response.head(header);
        chunk.reserve(together.min(CHUNK_BYTES + FRAME_BYTES - chunk.len()));
        chunk.put_u8(0);
        // The size of a revision is limited.
        chunk.put_u32((head.encoded_len() + response.events_len()) as u32);
        head.encode_raw(chunk);
        self.rest.extend([response.events].into_iter().chain(response.more).filter(|events| !events.is_empty()));
    }

    fn bytes(&self) -> usize {
        self.rest.iter().map(Bytes::len).sum::<usize>() + self.stream.as_ref().map_or(0, |stream| stream.queued_bytes())
    }
}
