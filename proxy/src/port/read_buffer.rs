//! Accounts for the read buffer of the HTTP library, which grows with what a connection reads at once, and never shrinks.
//!
//! With HTTP/1, the buffer doubles after each read that fills it, up to 400 KiB. So such a connection reads less than the buffer's initial
//! size at a time. With HTTP/2, the buffer grows at most to hold one frame. That is charged to the budget after the first large read.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use braid_common::budget::{MemoryBudget, Overhead, OverheadCharge};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::port::http2::PREFACE;

/// The most that is read at once without making the buffer grow. Its initial size is 8 KiB.
const SMALL_READ_BYTES: usize = (8 << 10) - 1;
/// By how much the buffer of an HTTP/2 connection grows for frames of 16 KiB.
const HTTP2_GROWTH_BYTES: usize = 24 << 10;

/// A connection whose reads are kept small, or are charged for.
pub struct ReadBufferLimit<S> {
    stream: S,
    budget: MemoryBudget,
    /// `None` until the first bytes have arrived.
    is_http2: Option<bool>,
    growth: Option<OverheadCharge>,
}

impl<S> ReadBufferLimit<S> {
    pub fn new(stream: S, budget: MemoryBudget) -> Self {
        Self { stream, budget, is_http2: None, growth: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadBufferLimit<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let me = self.get_mut();
        if me.is_http2 == Some(true) {
            let before = into.filled().len();
            ready!(Pin::new(&mut me.stream).poll_read(context, into))?;
            if me.growth.is_none() && into.filled().len() - before > SMALL_READ_BYTES {
                me.growth = Some(me.budget.take_overhead_anyway(Overhead::Connection, HTTP2_GROWTH_BYTES));
            }
            return Poll::Ready(Ok(()));
        }
        let mut chunk = [MaybeUninit::uninit(); SMALL_READ_BYTES];
        let mut read = ReadBuf::uninit(&mut chunk[..into.remaining().min(SMALL_READ_BYTES)]);
        ready!(Pin::new(&mut me.stream).poll_read(context, &mut read))?;
        me.is_http2
            .get_or_insert_with(|| read.filled().iter().zip(PREFACE.iter()).all(|(byte, wanted)| byte == wanted));
        into.put_slice(read.filled());
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadBufferLimit<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, repeat};

    use super::*;

    #[tokio::test]
    async fn large_reads_are_divided_with_http1_and_charged_once_with_http2() {
        let (budget, mut buffer) = (MemoryBudget::default(), vec![0; 64 << 10]);
        let cases: [(&[u8], _, _); 2] = [(b"POST /", SMALL_READ_BYTES, 0), (PREFACE, buffer.len(), HTTP2_GROWTH_BYTES)];
        for (start, read_bytes, charged) in cases {
            let mut stream = ReadBufferLimit::new(start.chain(repeat(0)), budget.clone());
            assert_eq!((stream.read(&mut buffer).await.unwrap(), budget.used()), (start.len(), 0));
            for _ in 0..2 {
                assert_eq!((stream.read(&mut buffer).await.unwrap(), budget.used()), (read_bytes, charged));
            }
        }
        assert_eq!(budget.used(), 0);
    }
}
