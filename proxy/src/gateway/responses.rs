//! The responses of a gRPC call, as messages or as lines of JSON.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use braid_common::budget::MemoryBudget;
use braid_gateway::{GatewayRoute, JsonWriter, error_text};
use bytes::{Buf as _, Bytes, BytesMut};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::HeaderMap;
use hyper::body::Frame;
use tokio::time::{Instant, sleep_until};
use tonic::body::Body;
use tonic::{Code, Status};

use super::{HEAD_BYTES, PART_BYTES};
use crate::admit::user_limits::SendingSlot;
use crate::port::dispatch::ClientServiceFuture;

/// The messages in a call's response.
pub struct GrpcResponses {
    /// Set until the response begins.
    call: Option<ClientServiceFuture>,
    body: Body,
    /// Completes when the client's timeout is over.
    late: BoxFuture<'static, ()>,
    /// The start of an incomplete message.
    begun: BytesMut,
    /// The result of the call.
    end: Option<Result<(), Status>>,
    budget: MemoryBudget,
    /// Set once the response begins, if the call's user has a limit.
    pub slot: Option<SendingSlot>,
}

impl GrpcResponses {
    /// The messages of `call`, which is cancelled at `deadline`.
    pub fn new(call: ClientServiceFuture, deadline: Option<Instant>, budget: MemoryBudget) -> Self {
        let late = match deadline {
            Some(deadline) => sleep_until(deadline).boxed(),
            None => std::future::pending().boxed(),
        };
        Self { call: Some(call), body: Body::empty(), late, begun: BytesMut::new(), end: None, budget, slot: None }
    }

    /// The next message. If the call fails, the error comes last.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if let Some(message) = self.message() {
                return Poll::Ready(Some(Ok(message)));
            }
            if let Some(end) = &mut self.end {
                return Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err));
            }
            if self.late.poll_unpin(context).is_ready() {
                (self.call, self.body) = (None, Body::empty());
                self.end = Some(Err(Status::deadline_exceeded("context deadline exceeded")));
                continue;
            }
            if let Some(call) = &mut self.call {
                let Ok(mut response) = ready!(Pin::new(call).poll(context));
                (self.end, self.slot) = (end(response.headers()), response.extensions_mut().remove());
                (self.call, self.body) = (None, response.into_body());
                continue;
            }
            match ready!(hyper::body::Body::poll_frame(Pin::new(&mut self.body), context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.begun.extend_from_slice(&data),
                    Err(frame) => self.end = frame.trailers_ref().and_then(end),
                },
                Some(Err(status)) => self.end = Some(Err(status)),
                None => self.end = Some(Err(Status::unknown("braid: a call ended without a status"))),
            }
        }
    }

    fn message(&mut self) -> Option<Bytes> {
        let length = self.begun.get(1..HEAD_BYTES)?.try_into().map(u32::from_be_bytes).ok()? as usize;
        if self.begun.len() < HEAD_BYTES + length {
            // Allocates the whole message at once.
            self.begun.reserve(HEAD_BYTES + length - self.begun.len());
            return None;
        }
        self.begun.advance(HEAD_BYTES);
        let message = self.begun.split_to(length).freeze();
        if self.begun.is_empty() {
            // It would keep the message's memory.
            self.begun = BytesMut::new();
        }
        Some(self.budget.count(message))
    }
}

fn end(headers: &HeaderMap) -> Option<Result<(), Status>> {
    let status = Status::from_header_map(headers)?;
    Some(if status.code() == Code::Ok { Ok(()) } else { Err(status) })
}

/// The messages as JSON, with one line each.
pub struct JsonLines {
    route: &'static GatewayRoute,
    /// The first message, which was read before the response began.
    first: Option<Option<Result<Bytes, Status>>>,
    responses: GrpcResponses,
    /// The rest of the current line.
    text: Option<JsonChunks>,
    is_over: bool,
}

impl JsonLines {
    /// Returns `first` and then the rest.
    pub fn new(route: &'static GatewayRoute, first: Option<Result<Bytes, Status>>, responses: GrpcResponses) -> Self {
        Self { route, first: Some(first), responses, text: None, is_over: false }
    }
}

impl hyper::body::Body for JsonLines {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(part) = self.text.as_mut().and_then(JsonChunks::next) {
            return Poll::Ready(Some(Ok(Frame::data(part))));
        }
        if self.is_over {
            return Poll::Ready(None);
        }
        let next = match self.first.take() {
            Some(first) => first,
            None => ready!(self.responses.poll_next(context)),
        };
        self.is_over = !matches!(next, Some(Ok(_)));
        self.text = next.map(|next| JsonChunks::new(self.route, next, self.responses.budget.clone()).ending_a_line());
        Poll::Ready(self.text.as_mut().and_then(JsonChunks::next).map(|part| Ok(Frame::data(part))))
    }
}

/// A message or an error as JSON, in parts. The whole text of a large message would take more memory than the message.
pub struct JsonChunks {
    /// What comes first; `None` once it is returned.
    begun: Option<Vec<u8>>,
    writer: Option<JsonWriter<'static>>,
    /// What comes last.
    end: Vec<u8>,
    budget: MemoryBudget,
}

impl JsonChunks {
    /// The text of `answer`. In a stream, it is wrapped in an object that says whether it is a result or an error.
    pub fn new(route: &'static GatewayRoute, answer: Result<Bytes, Status>, budget: MemoryBudget) -> Self {
        let name = if answer.is_ok() { "result" } else { "error" };
        let (mut begun, end) = match route.is_server_streaming {
            true => (format!("{{\"{name}\":").into_bytes(), b"}".to_vec()),
            false => (Vec::new(), Vec::new()),
        };
        if let Err(status) = &answer {
            begun.extend(error_text(status.code() as i32, status.message()));
        }
        let writer = answer.ok().map(|message| JsonWriter::new(route.schema, route.response, message));
        Self { begun: Some(begun), writer, end, budget }
    }

    /// Whether there is no part left.
    pub fn is_over(&self) -> bool {
        self.begun.is_none() && self.writer.is_none()
    }

    fn ending_a_line(mut self) -> Self {
        self.end.push(b'\n');
        self
    }
}

impl Iterator for JsonChunks {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if self.is_over() {
            return None;
        }
        let mut part = self.begun.take().unwrap_or_else(|| Vec::with_capacity(PART_BYTES));
        if !self.writer.as_mut().is_some_and(|writer| writer.next(&mut part, PART_BYTES)) {
            self.writer = None;
            part.append(&mut self.end);
        }
        Some(self.budget.count(part.into()))
    }
}
