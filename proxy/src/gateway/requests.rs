//! Converts the JSON in a request's body to the body of a gRPC call.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use braid_common::budget::{MemoryBudget, MemoryCharge, WRITE_COPIES};
use braid_gateway::{GatewayRoute, JsonScanner, MalformedJson, read};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use hyper::body::{Body, Frame};
use tonic::Status;

use super::HEAD_BYTES;

/// After the limit is exceeded, up to this many times as much is read and discarded, because clients only read the error after sending
/// everything.
const OVERRUN_FACTOR: usize = 4;

/// The messages in a body. For a method that takes a single message, the rest of the body is ignored, and an empty body is an empty
/// message.
pub struct JsonRequestBody<B> {
    body: B,
    route: &'static GatewayRoute,
    scan: JsonScanner,
    /// What has arrived, without the messages that were returned.
    text: BytesMut,
    /// Its maximum size.
    text_max: usize,
    budget: MemoryBudget,
    /// For `text`, and what is made of it.
    charge: MemoryCharge,
    /// Bytes received beyond the maximum, or since there was no memory.
    overrun: usize,
    /// Whether it was the latter.
    lacks_memory: bool,
    /// The only message, until the body ends.
    found: Option<Bytes>,
    /// Whether to return it before the body ends.
    at_once: bool,
    is_read: bool,
    is_over: bool,
}

impl<B> JsonRequestBody<B>
where
    B: Body<Data = Bytes, Error: fmt::Display> + Unpin,
{
    /// Reads requests for the method of `route` from `body`, with messages of at most `text_max` bytes.
    pub fn new(body: B, route: &'static GatewayRoute, text_max: usize, budget: MemoryBudget) -> Self {
        Self {
            body,
            route,
            scan: JsonScanner::default(),
            text: BytesMut::new(),
            text_max,
            budget,
            charge: MemoryCharge::default(),
            overrun: 0,
            lacks_memory: false,
            found: None,
            at_once: false,
            is_read: false,
            is_over: false,
        }
    }

    /// For bodies that do not end before the client has received the response.
    pub fn answered_at_once(self) -> Self {
        Self { at_once: true, ..self }
    }

    /// The next message in what has arrived.
    fn message(&mut self) -> Result<Option<Bytes>, MalformedJson> {
        let Some(value) = self.scan.next(&self.text, self.is_read)? else { return Ok(None) };
        let message = read(self.route.schema, self.route.request, &self.text[value.clone()])?;
        self.text.advance(value.end);
        if self.text.is_empty() && self.route.is_client_streaming {
            (self.text, self.charge) = Default::default();
        }
        Ok(Some(framed(&message)))
    }

    fn take(&mut self, data: &[u8]) {
        if self.found.is_some() {
            return;
        }
        let bytes = self.text.len() + data.len();
        let is_too_long = self.overrun > 0 || bytes > self.text_max;
        if is_too_long || !self.budget.resize(&mut self.charge, bytes * WRITE_COPIES) {
            self.overrun += data.len();
            self.lacks_memory |= !is_too_long;
            (self.text, self.charge) = Default::default();
        } else {
            self.text.extend_from_slice(data);
        }
    }

    fn next(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let malformed = |error: MalformedJson| Status::invalid_argument(error.0);
        loop {
            if self.overrun == 0 && self.found.is_none() {
                match self.message().map_err(malformed)? {
                    Some(message) if self.route.is_client_streaming || self.at_once => {
                        return Poll::Ready(Ok(Some(message)));
                    }
                    found => self.found = found,
                }
            }
            if self.overrun > 0 && (self.is_read || self.overrun > self.text_max.saturating_mul(OVERRUN_FACTOR)) {
                if self.lacks_memory {
                    return Poll::Ready(Err(self.budget.rejection().into()));
                }
                let most = self.text_max;
                return Poll::Ready(Err(Status::resource_exhausted(format!(
                    "braid: the request has more than {most} bytes; send a smaller request, or raise --max-request-bytes"
                ))));
            }
            if self.is_read {
                self.is_over = true;
                let empty = (!self.route.is_client_streaming).then(|| framed(&[]));
                return Poll::Ready(Ok(self.found.take().or(empty)));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => _ = frame.into_data().map(|data| self.take(&data)),
                Some(Err(error)) => {
                    return Poll::Ready(Err(Status::cancelled(format!("the body ended early: {error}"))));
                }
                None => self.is_read = true,
            }
        }
    }
}

fn framed(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(HEAD_BYTES + message.len());
    frame.put_u8(0);
    frame.put_u32(message.len() as u32);
    frame.put_slice(message);
    frame.freeze()
}

impl<B> Body for JsonRequestBody<B>
where
    B: Body<Data = Bytes, Error: fmt::Display> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let next = ready!(self.next(context));
        self.is_over |= next.is_err() || (self.at_once && !self.route.is_client_streaming);
        Poll::Ready(next.transpose().map(|message| message.map(Frame::data)))
    }
}
