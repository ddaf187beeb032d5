//! Accepts clients that send an invalid `:authority`.
//!
//! etcd's client before 3.5 dials single endpoints (`endpoint status`, `defrag`, ...) with the whole URL as `:authority`:
//! `http://127.0.0.1:2379`. 3.5.0 sends `#initially=[...]`. gRPC's C core, on which the clients for C++, Python, Ruby and PHP are based,
//! sends all addresses that it was given: `10.0.0.1:2379,10.0.0.2:2379`. Go's server ignores the header. Our HTTP/2 library resets such a
//! request with PROTOCOL_ERROR before our code sees it, so the bytes are corrected as they arrive:
//!
//! 1. A connection that does not start with HTTP/2's preface is passed through.
//! 2. The first HEADERS frame decides: if it has no `:authority`, or a valid one, the rest of the connection is passed through at no
//!    further cost.
//! 3. Otherwise, invalid literals in this and all later HEADERS frames are replaced by literals of the same length, with a dash for every
//!    character that cannot be in a host name. The length must not change, because both sides count it in the size of their header table.
//!    Later requests refer to the literal by its index there and need no correction.
//!
//! Only literals are read, which requires no knowledge of the header table. Whatever cannot be parsed is left unchanged.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use http::uri::Authority;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::port::http2::{self, FRAME_HEAD, HEADERS, Http2FrameHeader, PAYLOAD_MAX, PREFACE, hpack};

/// Bytes per read while frames are examined.
const CHUNK: usize = 8192;

/// How far the examination of a connection is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RewriteStage {
    /// At most a part of the preface has arrived.
    Preface,
    /// Waiting for the first HEADERS frame.
    Undecided,
    /// The first `:authority` was invalid.
    Rewriting,
    /// The rest is passed through.
    PassThrough,
}

/// The result of examining a HEADERS frame.
enum RewriteOutcome {
    /// No literal `:authority`, or a valid one.
    Fine,
    /// An invalid one. This is the corrected frame.
    Rewritten(Vec<u8>),
}

/// Corrects the bytes of a connection.
#[derive(Debug)]
struct AuthorityRewriter {
    stage: RewriteStage,
    /// Received, but not examined yet.
    pending: BytesMut,
    /// Bytes of the current frame that need no examination.
    passing: usize,
    /// Ready to be passed on.
    ready: BytesMut,
}

impl AuthorityRewriter {
    fn new() -> Self {
        Self { stage: RewriteStage::Preface, pending: BytesMut::new(), passing: 0, ready: BytesMut::new() }
    }

    /// Moves everything that can be decided from `pending` to `ready`.
    fn advance(&mut self) {
        if self.stage == RewriteStage::Preface {
            let seen = self.pending.len().min(PREFACE.len());
            if self.pending[..seen] != PREFACE[..seen] {
                return self.let_through();
            }
            if seen < PREFACE.len() {
                return;
            }
            self.pass(PREFACE.len());
            self.stage = RewriteStage::Undecided;
        }
        while self.stage != RewriteStage::PassThrough && self.step() {}
    }

    /// Processes one frame, or a part of one. Returns false if more bytes are needed.
    fn step(&mut self) -> bool {
        if self.passing > 0 {
            let now = self.passing.min(self.pending.len());
            self.pass(now);
            self.passing -= now;
            return now > 0;
        }
        let Some(head) = Http2FrameHeader::read(&self.pending) else { return false };
        let whole = FRAME_HEAD + head.length;
        if head.kind != HEADERS {
            self.passing = whole;
            return true;
        }
        if whole > FRAME_HEAD + PAYLOAD_MAX {
            // The server will reject the frame.
            self.let_through();
            return false;
        }
        if self.pending.len() < whole {
            return false;
        }
        match examine_headers(&self.pending[..whole]) {
            RewriteOutcome::Fine if self.stage == RewriteStage::Undecided => {
                self.let_through();
                return false;
            }
            RewriteOutcome::Fine => self.pass(whole),
            RewriteOutcome::Rewritten(frame) => {
                self.stage = RewriteStage::Rewriting;
                self.ready.extend_from_slice(&frame);
                self.pending.advance(whole);
            }
        }
        true
    }

    fn pass(&mut self, bytes: usize) {
        let passed = self.pending.split_to(bytes);
        self.ready.unsplit(passed);
    }

    fn let_through(&mut self) {
        self.stage = RewriteStage::PassThrough;
        self.pass(self.pending.len());
    }
}

/// Examines a complete HEADERS frame.
fn examine_headers(frame: &[u8]) -> RewriteOutcome {
    let Some(block) = http2::block(frame) else { return RewriteOutcome::Fine };
    let from = block.start;
    let Some(literal) = hpack::authority(&frame[block]) else { return RewriteOutcome::Fine };
    if literal.value.is_empty() || Authority::try_from(&literal.value[..]).is_ok() {
        return RewriteOutcome::Fine;
    }
    let value: Vec<u8> = literal.value.iter().map(|byte| if is_host(*byte) { *byte } else { b'-' }).collect();
    let mut mended = frame[..from + literal.at.start].to_vec();
    hpack::put_text(&mut mended, &value);
    mended.extend_from_slice(&frame[from + literal.at.end..]);
    let payload = mended.len() - FRAME_HEAD;
    if payload > PAYLOAD_MAX {
        return RewriteOutcome::Fine;
    }
    mended[..3].copy_from_slice(&(payload as u32).to_be_bytes()[1..]);
    RewriteOutcome::Rewritten(mended)
}

fn is_host(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-')
}

/// A connection whose requests are corrected as they arrive.
#[derive(Debug)]
pub struct AuthorityRewriteStream<S> {
    stream: S,
    rewriter: AuthorityRewriter,
}

impl<S> AuthorityRewriteStream<S> {
    /// Corrects what is read from `stream`.
    pub fn new(stream: S) -> Self {
        Self { stream, rewriter: AuthorityRewriter::new() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityRewriteStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        loop {
            if !this.rewriter.ready.is_empty() {
                let now = this.rewriter.ready.len().min(buf.remaining());
                buf.put_slice(&this.rewriter.ready.split_to(now));
                if this.rewriter.stage == RewriteStage::PassThrough && this.rewriter.ready.is_empty() {
                    // Frees the buffers, which the connection no longer needs.
                    (this.rewriter.pending, this.rewriter.ready) = Default::default();
                }
                return Poll::Ready(Ok(()));
            }
            if this.rewriter.stage == RewriteStage::PassThrough {
                return Pin::new(&mut this.stream).poll_read(cx, buf);
            }
            let mut chunk = [0; CHUNK];
            let mut read = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut this.stream).poll_read(cx, &mut read))?;
            if read.filled().is_empty() {
                // End of the connection: the server handles the rest.
                this.rewriter.let_through();
            } else {
                this.rewriter.pending.extend_from_slice(read.filled());
                this.rewriter.advance();
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityRewriteStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests;
