//! Rejects the calls of a flood before our HTTP/2 library sees them.
//!
//! To receive a call and answer it costs the library a fifth of what a whole put costs, so a flood of five times the capacity would leave
//! no time for anything else. Here it costs about a tenth of that. Whatever is passed on is judged again by [`crate::admission`].
//!
//! ```text
//!   socket ─► `filter` ─► the library ─► its frames ─┬─► socket
//!                └───────── refusals ────────────────┘
//! ```
//!
//! Refusals are written when the library flushes, because then it is between two frames.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

mod filter;
mod hpack_table;
#[cfg(test)]
mod tests;

use filter::ShedFilter;
pub use filter::{STAND_IN, ShedPolicy};

/// Bytes per read.
const CHUNK: usize = 16 << 10;
/// Nothing more is read from a client that leaves this many bytes of refusals unread.
const ANSWERS_MAX: usize = 256 << 10;
/// A connection with many queued calls that has been read to its end rests this long. Each read costs system calls, a
/// packet and a stand-in, so it should be shared by many calls.
const REST: Duration = Duration::from_millis(40);

/// A connection without the calls that its policy rejects.
pub struct SheddingStream<S, J> {
    stream: S,
    policy: J,
    filter: ShedFilter,
    /// What the library has yet to read.
    passed: Bytes,
    /// Refusals that have begun to be written.
    sending: Bytes,
    /// The newest call when the socket was last empty. Only new calls begin a rest, or long messages and responses would be slowed.
    newest: u32,
    rest: Option<Pin<Box<Sleep>>>,
}

impl<S, J> SheddingStream<S, J> {
    pub fn new(stream: S, judge: J) -> Self {
        Self {
            stream,
            policy: judge,
            filter: ShedFilter::default(),
            passed: Bytes::new(),
            sending: Bytes::new(),
            newest: 0,
            rest: None,
        }
    }
}

impl<S: AsyncRead + Unpin, J: ShedPolicy + Unpin> AsyncRead for SheddingStream<S, J> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let me = self.get_mut();
        if me.passed.is_empty() {
            if me.filter.is_off() {
                return Pin::new(&mut me.stream).poll_read(context, into);
            }
            if let Some(rest) = &mut me.rest {
                ready!(rest.as_mut().poll(context));
                me.rest = None;
            }
            let (mut passed, mut has_ended) = (Vec::new(), false);
            while passed.is_empty() && !has_ended && me.filter.response_bytes() < ANSWERS_MAX {
                let mut chunk = [MaybeUninit::uninit(); CHUNK];
                let mut read = ReadBuf::uninit(&mut chunk);
                if Pin::new(&mut me.stream).poll_read(context, &mut read)?.is_pending() {
                    let rests =
                        std::mem::replace(&mut me.newest, me.filter.newest()) < me.newest && me.policy.may_rest();
                    me.rest = rests.then(|| Box::pin(sleep(REST)));
                    break;
                }
                has_ended = read.filled().is_empty();
                me.filter.feed(read.filled(), &me.policy, &mut passed);
            }
            me.filter.settle(&mut passed);
            if passed.is_empty() && !has_ended {
                return Poll::Pending;
            }
            me.passed = passed.into();
        }
        let bytes = me.passed.len().min(into.remaining());
        into.put_slice(&me.passed[..bytes]);
        advance(&mut me.passed, bytes);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin, J> SheddingStream<S, J> {
    fn poll_sent(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.sending.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.sending))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                wrote => advance(&mut self.sending, wrote),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin, J: Unpin> AsyncWrite for SheddingStream<S, J> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_sent(context))?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_sent(context))?;
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_sent(context))?;
        if self.filter.response_bytes() >= ANSWERS_MAX {
            // Reading has paused, and goes on now.
            context.waker().wake_by_ref();
        }
        self.sending = self.filter.take_responses().into();
        ready!(self.poll_sent(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Drops the first bytes of a buffer, and frees it after the last: most connections are idle.
fn advance(buffer: &mut Bytes, bytes: usize) {
    buffer.advance(bytes);
    if buffer.is_empty() {
        *buffer = Bytes::new();
    }
}
