//! One HTTP/2 connection (RFC 9113) for gRPC calls of one method, without its socket: bytes come in and go out.
//!
//! 1. `call` queues a request. It is sent as soon as the server's limits allow: the number of streams, and the windows of the connection
//!    and of the stream. A caller with a queue of its own uses `has_room` and `start` instead, and can `cancel` the call.
//! 2. `receive` reads the server's frames, and returns the calls that have ended.
//! 3. The server may send as much as it wants: the windows that it is given are larger than all responses that are under way.
//!
//! Frames that a gRPC server does not send (padding, pushes, headers in several frames) are errors, and so is the end of the connection.

use std::borrow::Cow;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use tonic::{Code, Status};

use super::hpack;

/// What a client sends first.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PUSH_PROMISE: u8 = 5;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 0x1;
/// Of `SETTINGS` and `PING`.
const ACK: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

const HEADER_TABLE_SIZE: u16 = 1;
const ENABLE_PUSH: u16 = 2;
const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE: u16 = 4;
const MAX_FRAME_SIZE: u16 = 5;

/// Error code of `RST_STREAM`.
const CANCEL: u32 = 8;

/// Bytes of a frame before its payload.
const FRAME_HEADER: usize = 9;
/// The window of a connection or a stream before anything else is agreed.
const WINDOW_AT_FIRST: u32 = 65_535;
/// The window that the server gets for the connection and for each stream.
const WINDOW: u32 = 1 << 30;
/// Bytes of the header table that requests rely on: the server's default.
const TABLE_BYTES: u32 = 4096;
/// The largest payload of a frame unless the receiver allows more. This client does not.
pub const FRAME_BYTES_MAX: usize = 16_384;
/// With this many bytes in `out`, there is no room for another call.
const OUT_BYTES_MAX: usize = 64 << 10;
/// How many header blocks are remembered with their status.
const STATUSES_MAX: usize = 8;

/// How a call ended. Calls share their errors, because most calls of a flood end with the same one.
type Http2Outcome = Result<(), Arc<Status>>;

/// The connection.
pub struct Http2Connection {
    /// Bytes for the server. The sender removes them.
    pub out: Vec<u8>,
    /// The method streams in both directions. A request then leaves its stream open, and the call is cancelled at the first message.
    pub is_streaming: bool,
    /// Headers of the first request.
    first: Vec<u8>,
    /// Id of the next stream.
    next: u32,
    /// Requests without a stream, with their callers.
    queue: VecDeque<(usize, Vec<u8>)>,
    streams: HashMap<u32, Http2Stream>,
    /// Streams whose requests have not been sent completely, in order.
    sending: Vec<u32>,
    /// Set by the server's first settings. No stream is opened before.
    streams_max: Option<usize>,
    /// What the server allows on a new stream.
    stream_window: i64,
    /// What the server still allows on all streams together.
    window: i64,
    frame_bytes_max: usize,
    /// Bytes of responses that the server's window has not been refilled for.
    received: u32,
    /// The latest header blocks that ended calls, with what they said. Usually the next one is among them.
    statuses: VecDeque<(Vec<u8>, Http2Outcome)>,
}

struct Http2Stream {
    caller: usize,
    /// Empty once it has been sent.
    request: Vec<u8>,
    sent: usize,
    /// What the server has added to the stream's window.
    granted: i64,
    response: Vec<u8>,
}

/// A call that has ended.
#[derive(Debug)]
pub struct EndedCall {
    /// Who called.
    pub caller: usize,
    response: Result<Vec<u8>, Arc<Status>>,
}

impl EndedCall {
    /// A call that has ended with an empty message, or with an error.
    #[cfg(test)]
    pub fn with(caller: usize, status: Result<(), Status>) -> Self {
        Self { caller, response: status.map(|()| request(|_| ())).map_err(Arc::new) }
    }

    /// The response, if the call succeeded.
    pub fn message(&self) -> Result<&[u8], Status> {
        let response = self.response.as_ref().map_err(|status| Status::clone(status))?;
        match first_message(response) {
            Some((message, [])) => Ok(message),
            _ => Err(Status::internal("the server did not send exactly one message")),
        }
    }

    /// The error that ended the call, without a copy.
    pub fn error(&self) -> Option<&Status> {
        self.response.as_ref().err().map(Arc::as_ref)
    }
}

/// The first message of a response, and what follows it; none if it has not arrived completely.
fn first_message(response: &[u8]) -> Option<(&[u8], &[u8])> {
    match response.split_first_chunk::<PREFIX>()? {
        ([0, length @ ..], rest) => rest.split_at_checked(u32::from_be_bytes(*length) as usize),
        _ => None,
    }
}

/// Bytes that gRPC puts before a message: whether it is compressed, and its length.
const PREFIX: usize = 5;

/// A request for `Http2Connection::call`, whose message is appended by `write`.
pub fn request(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut request = vec![0; PREFIX];
    write(&mut request);
    let length = (request.len() - PREFIX) as u32;
    request[1..PREFIX].copy_from_slice(&length.to_be_bytes());
    request
}

impl Http2Connection {
    /// A new connection, on which every request calls the method `path`.
    pub fn new(path: &str, authority: &str) -> Self {
        let mut out = PREFACE.to_vec();
        let settings = [(HEADER_TABLE_SIZE, 0), (ENABLE_PUSH, 0), (INITIAL_WINDOW_SIZE, WINDOW)];
        let settings = settings.map(|(name, value)| [&name.to_be_bytes()[..], &value.to_be_bytes()].concat());
        put_frame(&mut out, SETTINGS, 0, 0, &settings.concat());
        put_frame(&mut out, WINDOW_UPDATE, 0, 0, &(WINDOW - WINDOW_AT_FIRST).to_be_bytes());
        Self {
            out,
            is_streaming: false,
            first: hpack::first(path, authority),
            next: 1,
            queue: VecDeque::new(),
            streams: HashMap::new(),
            sending: Vec::new(),
            streams_max: None,
            stream_window: WINDOW_AT_FIRST.into(),
            window: WINDOW_AT_FIRST.into(),
            frame_bytes_max: FRAME_BYTES_MAX,
            received: 0,
            statuses: VecDeque::new(),
        }
    }

    /// Sends a request (see `request`) as soon as the server allows.
    pub fn call(&mut self, caller: usize, request: Vec<u8>) {
        self.queue.push_back((caller, request));
        self.send();
    }

    /// Whether a request would leave at once: the server allows another stream, and nothing much waits to be sent.
    pub fn has_room(&self) -> bool {
        self.has_free_stream() && self.sending.is_empty() && self.out.len() < OUT_BYTES_MAX
    }

    /// Opens a stream for a request, for which there must be room, and tells the server the timeout. Returns the stream's id.
    pub fn start(&mut self, caller: usize, request: Vec<u8>, timeout: Duration) -> u32 {
        let id = self.open(caller, request, Some(timeout));
        self.send();
        id
    }

    /// Cancels a call. False if it has ended before.
    pub fn cancel(&mut self, id: u32) -> bool {
        if self.streams.remove(&id).is_none() {
            return false;
        }
        put_frame(&mut self.out, RST_STREAM, 0, id, &CANCEL.to_be_bytes());
        self.send();
        true
    }

    /// The number of calls that have a stream.
    pub fn calls(&self) -> usize {
        self.streams.len()
    }

    /// Reads all frames that have arrived completely, and adds the calls that have ended to `ended`. Returns how many bytes were read; the
    /// others must be passed again, with those that follow.
    pub fn receive(&mut self, bytes: &[u8], ended: &mut Vec<EndedCall>) -> anyhow::Result<usize> {
        let mut rest = bytes;
        while let Some((frame, after)) = Http2Frame::read(rest)? {
            self.take(frame, ended)?;
            rest = after;
        }
        if self.received >= WINDOW / 2 {
            put_frame(&mut self.out, WINDOW_UPDATE, 0, 0, &self.received.to_be_bytes());
            self.received = 0;
        }
        self.send();
        Ok(bytes.len() - rest.len())
    }

    fn take(&mut self, frame: Http2Frame<'_>, ended: &mut Vec<EndedCall>) -> anyhow::Result<()> {
        let Http2Frame { kind, flags, stream, payload } = frame;
        let plain = match kind {
            DATA => flags & PADDED == 0,
            HEADERS => flags & (PADDED | PRIORITY | END_HEADERS) == END_HEADERS,
            _ => !matches!(kind, PUSH_PROMISE | CONTINUATION),
        };
        ensure!(plain, "the server sent a frame that this client does not support: type {kind}, flags {flags:#x}");
        match kind {
            DATA => {
                self.received += payload.len() as u32;
                let Some(Http2Stream { response, .. }) = self.streams.get_mut(&stream) else { return Ok(()) };
                response.extend_from_slice(payload);
                if self.is_streaming
                    && let Some((message, _)) = first_message(response)
                {
                    response.truncate(PREFIX + message.len());
                    self.end(stream, Ok(()), ended);
                } else if flags & END_STREAM != 0 {
                    self.end(stream, Err(without_status().into()), ended);
                }
            }
            HEADERS | RST_STREAM if !self.streams.contains_key(&stream) => {}
            HEADERS if flags & END_STREAM != 0 => {
                let status = self.status(payload);
                self.end(stream, status, ended);
            }
            RST_STREAM => {
                let status = Status::unavailable(format!("the server reset the stream: error {}", number(payload)));
                self.end(stream, Err(status.into()), ended);
            }
            SETTINGS if flags & ACK == 0 => self.apply_settings(payload)?,
            PING if flags & ACK == 0 => put_frame(&mut self.out, PING, ACK, 0, payload),
            GOAWAY => bail!("the server ends the connection: error {}", number(payload.get(4..).unwrap_or_default())),
            WINDOW_UPDATE if stream == 0 => self.window += i64::from(number(payload)),
            WINDOW_UPDATE => {
                if let Some(stream) = self.streams.get_mut(&stream) {
                    stream.granted += i64::from(number(payload));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Applies the server's settings.
    fn apply_settings(&mut self, settings: &[u8]) -> anyhow::Result<()> {
        self.streams_max.get_or_insert(usize::MAX);
        for setting in settings.chunks_exact(6) {
            let value = number(&setting[2..]);
            match u16::from_be_bytes([setting[0], setting[1]]) {
                HEADER_TABLE_SIZE => {
                    ensure!(
                        value >= TABLE_BYTES,
                        "the server's header table has {value} bytes, less than {TABLE_BYTES}"
                    );
                }
                MAX_CONCURRENT_STREAMS => self.streams_max = Some(value as usize),
                INITIAL_WINDOW_SIZE => self.stream_window = value.into(),
                MAX_FRAME_SIZE => self.frame_bytes_max = value as usize,
                _ => {}
            }
        }
        put_frame(&mut self.out, SETTINGS, ACK, 0, &[]);
        Ok(())
    }

    /// The status in the last header block of a call.
    fn status(&mut self, block: &[u8]) -> Http2Outcome {
        if let Some((_, ending)) = self.statuses.iter().find(|(known, _)| known == block) {
            return ending.clone();
        }
        let fields = hpack::read(block);
        let status = fields.and_then(|fields| Status::from_header_map(&fields)).unwrap_or_else(without_status);
        let ending = if status.code() == Code::Ok { Ok(()) } else { Err(Arc::new(status)) };
        self.statuses.truncate(STATUSES_MAX - 1);
        self.statuses.push_front((block.to_vec(), ending.clone()));
        ending
    }

    fn end(&mut self, id: u32, status: Http2Outcome, ended: &mut Vec<EndedCall>) {
        let Some(stream) = self.streams.remove(&id) else { return };
        if self.is_streaming || !stream.request.is_empty() {
            put_frame(&mut self.out, RST_STREAM, 0, id, &CANCEL.to_be_bytes());
        }
        ended.push(EndedCall { caller: stream.caller, response: status.map(|()| stream.response) });
    }

    fn has_free_stream(&self) -> bool {
        self.streams.len() < self.streams_max.unwrap_or(0)
    }

    /// Sends the headers of a request. Returns the id of its stream.
    fn open(&mut self, caller: usize, request: Vec<u8>, timeout: Option<Duration>) -> u32 {
        let id = self.next;
        assert!(id <= i32::MAX as u32, "a connection has no more than a billion streams");
        self.next += 2;
        let mut headers = Cow::from(if id == 1 { &self.first[..] } else { &hpack::NEXT[..] });
        if let Some(timeout) = timeout {
            hpack::put_timeout(headers.to_mut(), timeout);
        }
        put_frame(&mut self.out, HEADERS, END_HEADERS, id, &headers);
        self.streams.insert(id, Http2Stream { caller, request, sent: 0, granted: 0, response: Vec::new() });
        self.sending.push(id);
        id
    }

    /// Sends as much of the requests as the server allows.
    fn send(&mut self) {
        while self.has_free_stream()
            && let Some((caller, request)) = self.queue.pop_front()
        {
            self.open(caller, request, None);
        }
        let mut sending = std::mem::take(&mut self.sending);
        sending.retain(|&id| self.send_from(id));
        self.sending = sending;
    }

    /// Sends as much of a stream's request as the server allows. Returns whether some of it is left.
    fn send_from(&mut self, id: u32) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        while stream.sent < stream.request.len() {
            let rest = &stream.request[stream.sent..];
            let window = self.window.min(self.stream_window + stream.granted - stream.sent as i64);
            let piece = rest.len().min(self.frame_bytes_max).min(usize::try_from(window).unwrap_or(0));
            if piece == 0 {
                return true;
            }
            let flags = if piece == rest.len() && !self.is_streaming { END_STREAM } else { 0 };
            put_frame(&mut self.out, DATA, flags, id, &rest[..piece]);
            stream.sent += piece;
            self.window -= piece as i64;
        }
        stream.request = Vec::new();
        false
    }
}

fn without_status() -> Status {
    Status::internal("the server sent a response without a status")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Http2Frame<'a> {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: &'a [u8],
}

impl<'a> Http2Frame<'a> {
    /// The first frame, and what follows it; none if it has not arrived completely.
    fn read(bytes: &'a [u8]) -> anyhow::Result<Option<(Self, &'a [u8])>> {
        let Some((header, rest)) = bytes.split_first_chunk::<FRAME_HEADER>() else { return Ok(None) };
        let [a, b, c, kind, flags, stream @ ..] = *header;
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        ensure!(length <= FRAME_BYTES_MAX, "the server sent a frame of {length} bytes, more than allowed");
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
        Ok(rest.split_at_checked(length).map(|(payload, rest)| (Self { kind, flags, stream, payload }, rest)))
    }
}

fn put_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// The number that a payload begins with; 0 if it is shorter.
fn number(payload: &[u8]) -> u32 {
    payload.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests;
