//! Takes the frames of rejected calls out of a connection, and makes their answers. Pure.
//!
//! The library must not miss them:
//!
//! | What it shares with the client | How it stays right |
//! |---|---|
//! | The table of headers, which most clients change with every call | The last of a row of rejected calls is passed on as a *stand-in*, with what all of them have added. The library answers that one |
//! | Which streams have been used | The stand-in has the highest number |
//! | The windows | Dropped bytes are given back to the client from here |
//! | The table for responses | Answers neither use nor change it |
//!
//! After anything unusual, such as headers that fill several frames, the filter is off for that connection.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use braid_proto::error;
use http::HeaderMap;
use tonic::Status;

use super::hpack_table::{HeaderBlock, HpackTable, TABLE_BYTES};
use crate::port::http2::{
    self, DATA, END_HEADERS, END_STREAM, FRAME_HEAD, HEADERS, Http2FrameHeader, PAYLOAD_MAX, PREFACE, RESET, SETTINGS,
    WINDOW_UPDATE, hpack, put_frame,
};

/// The path of a stand-in. Its answer must be "too many requests".
pub const STAND_IN: &str = "/braid.Port/Refused";
/// So many rejected calls are remembered until their clients end them. The library rejects the frames of older ones.
const OPEN_MAX: usize = 16_384;
/// The setting by which a client limits the table for responses.
const TABLE_SETTING: [u8; 2] = [0, 1];

/// The headers of an answer. The first byte is only for clients without a table.
static ANSWER: LazyLock<Vec<u8>> = LazyLock::new(|| {
    // The table's size is 0; `:status: 200`, from the static table.
    let mut block = vec![0x20, 0x88];
    for (name, value) in Status::from(error::TOO_MANY_REQUESTS).into_http::<()>().headers() {
        block.push(0);
        hpack::put_text(&mut block, name.as_ref());
        hpack::put_text(&mut block, value.as_bytes());
    }
    block
});

/// Decides which calls are rejected.
pub trait ShedPolicy {
    /// Whether the connection floods. If not, no call is decoded.
    fn is_under_pressure(&self) -> bool;

    /// Whether a call is rejected. Of its headers, it has only the timeout and the token.
    fn rejects(&self, path: &str, headers: &HeaderMap) -> bool;

    /// Whether the connection has no backlog, and its next calls would have to wait in any case.
    fn may_rest(&self) -> bool;

    fn note_dropped(&self, bytes: usize);
}

#[derive(Default)]
pub struct ShedFilter {
    is_off: bool,
    /// How much of the preface has arrived.
    preface: usize,
    /// The beginning of a frame about which nothing can be decided yet.
    partial: Vec<u8>,
    /// How much of the current frame is still to come, and whether it is dropped.
    rest: (usize, bool),
    table: HpackTable,
    /// Whether the client keeps no table for responses.
    has_no_table: bool,
    /// The highest stream that the library has seen.
    passed: u32,
    /// The last rejected call, which has no answer yet.
    stand_in: Option<u32>,
    /// What the rejected calls since the last stand-in have added to the table.
    added: Vec<u8>,
    /// Rejected calls whose clients may send more.
    open: BTreeSet<u32>,
    /// Bytes of the connection's window that the client has yet to get back.
    window: usize,
    responses: Vec<u8>,
}

impl ShedFilter {
    /// Whether everything is passed on from now on.
    pub fn is_off(&self) -> bool {
        self.is_off
    }

    /// Takes the next bytes of the client, and appends to `out` what the library should read.
    pub fn feed(&mut self, input: &[u8], judge: &impl ShedPolicy, out: &mut Vec<u8>) {
        let mut joined = std::mem::take(&mut self.partial);
        let mut left = if joined.is_empty() {
            input
        } else {
            joined.extend_from_slice(input);
            &joined
        };
        let (is_pressed, kept) = (judge.is_under_pressure(), out.len() + left.len());
        out.reserve(left.len());
        while !left.is_empty()
            && let Some(used) = self.step(left, is_pressed.then_some(judge), out)
        {
            left = &left[used..];
        }
        judge.note_dropped((kept - left.len()).saturating_sub(out.len()));
        self.partial = left.to_vec();
    }

    /// Tells the library what it has missed. Call this before waiting for more bytes.
    pub fn settle(&mut self, out: &mut Vec<u8>) {
        let Some(stream) = self.stand_in.take() else { return };
        // `:method: POST`, `:scheme: http`, and a `:path` that is not added to the table.
        let mut block = vec![0x83, 0x86, 0x04];
        hpack::put_text(&mut block, STAND_IN.as_bytes());
        block.extend(std::mem::take(&mut self.added));
        put_frame(out, HEADERS, END_HEADERS | END_STREAM, stream, &block);
        self.passed = stream;
    }

    /// The stream of the newest call.
    pub fn newest(&self) -> u32 {
        self.stand_in.unwrap_or(self.passed)
    }

    /// The size of what waits to be sent to the client.
    pub fn response_bytes(&self) -> usize {
        self.responses.len()
    }

    /// Whole frames for the client.
    pub fn take_responses(&mut self) -> Vec<u8> {
        let window = std::mem::take(&mut self.window);
        self.give_back(0, window);
        std::mem::take(&mut self.responses)
    }

    /// Handles the beginning of `input`, and returns how much that was; `None` if more bytes are needed.
    fn step(&mut self, input: &[u8], judge: Option<&impl ShedPolicy>, out: &mut Vec<u8>) -> Option<usize> {
        if self.rest.0 == 0 && !self.is_off {
            self.rest = match &PREFACE[self.preface..] {
                [] => self.begin_frame(input, judge, out)?,
                expected => {
                    self.is_off = input[0] != expected[0];
                    self.preface += 1;
                    (1, false)
                }
            };
        }
        if self.is_off {
            self.settle(out);
            out.extend_from_slice(input);
            return Some(input.len());
        }
        let used = self.rest.0.min(input.len());
        self.rest.0 -= used;
        if !self.rest.1 {
            out.extend_from_slice(&input[..used]);
        }
        Some(used)
    }

    /// The size of the frame at the beginning of `input`, and whether it is dropped.
    fn begin_frame(
        &mut self,
        input: &[u8],
        judge: Option<&impl ShedPolicy>,
        out: &mut Vec<u8>,
    ) -> Option<(usize, bool)> {
        let head = Http2FrameHeader::read(input)?;
        let size = FRAME_HEAD + head.length;
        self.is_off = head.length > PAYLOAD_MAX;
        let is_unseen = head.stream > self.passed && head.stream <= self.newest();
        let is_dropped = match head.kind {
            _ if self.is_off => false,
            HEADERS => self.headers(head, input.get(..size)?, judge, out),
            DATA => self.data(head),
            RESET => {
                self.open.remove(&head.stream);
                is_unseen
            }
            // gRPC's C core sends one with each call.
            WINDOW_UPDATE => is_unseen,
            SETTINGS => {
                self.settings(input.get(FRAME_HEAD..size)?);
                false
            }
            _ => false,
        };
        // A stand-in cannot be put into the middle of a frame.
        if !is_dropped && (head.kind == HEADERS || head.stream > self.passed || size > input.len()) {
            self.settle(out);
        }
        if !is_dropped && head.kind == HEADERS {
            self.passed = self.passed.max(head.stream);
        }
        Some((size, is_dropped))
    }

    /// If a client makes its table for responses smaller, the next response has to confirm that. Only for an empty one is it safe that an
    /// answer from here does.
    fn settings(&mut self, payload: &[u8]) {
        for setting in payload.chunks_exact(6).filter(|setting| setting[..2] == TABLE_SETTING) {
            let size = u32::from_be_bytes([setting[2], setting[3], setting[4], setting[5]]) as usize;
            self.is_off |= self.has_no_table || (size < TABLE_BYTES && (size > 0 || self.passed > 0));
            self.has_no_table = size == 0;
        }
    }

    /// Whether a complete HEADERS frame is dropped.
    fn headers(
        &mut self,
        head: Http2FrameHeader,
        frame: &[u8],
        judge: Option<&impl ShedPolicy>,
        out: &mut Vec<u8>,
    ) -> bool {
        let is_new = head.stream % 2 == 1 && head.stream > self.newest();
        let judge = judge.filter(|_| is_new);
        let block = http2::block(frame).filter(|_| head.flags & END_HEADERS != 0);
        let Some(block) = block.and_then(|block| self.table.read(&frame[block], judge.is_some())) else {
            self.is_off = true;
            return false;
        };
        let HeaderBlock { path: Some(path), headers, added, is_droppable: true } = block else { return false };
        if !judge.zip(path.to_str().ok()).is_some_and(|(judge, path)| judge.rejects(path, &headers)) {
            return false;
        }
        if self.added.len() > TABLE_BYTES {
            self.settle(out);
        }
        if let Some(before) = self.stand_in.replace(head.stream) {
            let response = &ANSWER[usize::from(!self.has_no_table)..];
            put_frame(&mut self.responses, HEADERS, END_HEADERS | END_STREAM, before, response);
        }
        self.added.extend(added);
        if head.flags & END_STREAM == 0 && self.open.insert(head.stream) && self.open.len() > OPEN_MAX {
            self.open.pop_first();
        }
        true
    }

    /// Whether a DATA frame is dropped.
    fn data(&mut self, head: Http2FrameHeader) -> bool {
        if !self.open.contains(&head.stream) {
            return false;
        }
        self.window += head.length;
        if head.flags & END_STREAM == 0 {
            self.give_back(head.stream, head.length);
        } else {
            self.open.remove(&head.stream);
        }
        true
    }

    fn give_back(&mut self, stream: u32, bytes: usize) {
        if bytes > 0 {
            put_frame(
                &mut self.responses,
                WINDOW_UPDATE,
                0,
                stream,
                &(bytes.min(i32::MAX as usize) as u32).to_be_bytes(),
            );
        }
    }
}
