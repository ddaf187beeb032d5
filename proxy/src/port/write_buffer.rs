//! Combines many responses into a single write to the socket.
//!
//! The HTTP/2 library writes larger messages separately, each after its header, so a response may take a system call and a packet of its
//! own. This type holds back everything until the connection flushes, which it does when it has nothing more to send in the current poll.
//! The library also flushes early for messages that it does not copy: those of at least 1 KiB, or of at least 256 bytes if the stream
//! supports vectored writes. So this type does not report that it supports them.
//!
//! It also stops reading from a client whose socket takes nothing, because even rejections would pile up.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum number of bytes held back. Larger amounts are worth a separate write.
const HELD_MAX: usize = 16 << 10;
/// Larger buffers are freed when they are empty, because most connections are idle.
const KEPT_MAX: usize = 4 << 10;
/// How much is still read while the socket takes nothing, so that pings, window updates and keep-alives get through.
const READ_WHILE_BLOCKED_MAX: usize = 256 << 10;

/// A stream that buffers writes until it is flushed.
#[derive(Debug)]
pub struct WriteBuffer<S> {
    stream: S,
    held: Vec<u8>,
    /// How many of the held bytes were written.
    written: usize,
    /// Bytes read since the socket has stopped taking any.
    read_while_blocked: Option<usize>,
}

impl<S> WriteBuffer<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, held: Vec::new(), written: 0, read_while_blocked: None }
    }

    /// Records whether a write is blocked. The task that writes is also the one that reads.
    fn note_write<T>(&mut self, write: Poll<T>, context: &Context<'_>) -> Poll<T> {
        if write.is_pending() {
            self.read_while_blocked.get_or_insert(0);
        } else if self.read_while_blocked.take() >= Some(READ_WHILE_BLOCKED_MAX) {
            context.waker().wake_by_ref();
        }
        write
    }
}

impl<S: AsyncWrite + Unpin> WriteBuffer<S> {
    /// Writes everything that is held.
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.held.len() {
            let write = Pin::new(&mut self.stream).poll_write(context, &self.held[self.written..]);
            let wrote = ready!(self.note_write(write, context))?;
            if wrote == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += wrote;
        }
        self.forget();
        Poll::Ready(Ok(()))
    }

    /// Writes the held bytes and `bytes` together, without copying. Returns how many of `bytes` were written; after 0, nothing is held any
    /// more.
    fn poll_both(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        while self.written < self.held.len() {
            let held = &self.held[self.written..];
            let both = [io::IoSlice::new(held), io::IoSlice::new(bytes)];
            let write = Pin::new(&mut self.stream).poll_write_vectored(context, &both);
            let wrote = ready!(self.note_write(write, context))?;
            if wrote == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let more = wrote.saturating_sub(self.held.len() - self.written);
            self.written += wrote - more;
            if more > 0 {
                self.forget();
                return Poll::Ready(Ok(more));
            }
        }
        self.forget();
        Poll::Ready(Ok(0))
    }

    /// Clears the buffer after all of it was written.
    fn forget(&mut self) {
        self.written = 0;
        self.held.clear();
        if self.held.capacity() > KEPT_MAX {
            self.held = Vec::new();
        }
    }

    /// Whether `bytes` more fit into the buffer.
    fn has_room(&self, bytes: usize) -> bool {
        self.held.len() + bytes <= HELD_MAX
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteBuffer<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !self.has_room(bytes.len()) {
            let wrote = ready!(self.poll_both(context, bytes))?;
            if wrote > 0 {
                return Poll::Ready(Ok(wrote));
            }
        }
        if bytes.len() > HELD_MAX {
            let write = Pin::new(&mut self.stream).poll_write(context, bytes);
            return self.note_write(write, context);
        }
        self.held.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes = parts.iter().map(|part| part.len()).sum();
        if !self.has_room(bytes) {
            ready!(self.poll_drain(context))?;
        }
        if bytes > HELD_MAX {
            let write = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
            return self.note_write(write, context);
        }
        parts.iter().for_each(|part| self.held.extend_from_slice(part));
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        false
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteBuffer<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.read_while_blocked >= Some(READ_WHILE_BLOCKED_MAX) {
            return Poll::Pending;
        }
        let before = into.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, into);
        self.read_while_blocked = self.read_while_blocked.map(|bytes| bytes + into.filled().len() - before);
        read
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// Records each write. Accepts at most `most` bytes at a time and, if it `balks`, nothing every other time.
    #[derive(Debug)]
    struct Socket {
        writes: Vec<Vec<u8>>,
        most: usize,
        balks: bool,
        ready: bool,
    }

    impl AsyncWrite for Socket {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.ready = !self.ready;
            if self.balks && self.ready {
                return Poll::Pending;
            }
            let taken = bytes.len().min(self.most);
            self.writes.push(bytes[..taken].to_vec());
            Poll::Ready(Ok(taken))
        }

        fn poll_write_vectored(
            self: Pin<&mut Self>,
            context: &mut Context<'_>,
            parts: &[io::IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            self.poll_write(context, &parts.iter().flat_map(|part| part.iter().copied()).collect::<Vec<u8>>())
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    fn buffer(most: usize, balks: bool) -> WriteBuffer<Socket> {
        WriteBuffer::new(Socket { writes: Vec::new(), most, balks, ready: false })
    }

    fn write(buffer: &mut WriteBuffer<Socket>, bytes: &[u8]) -> Poll<usize> {
        let mut context = Context::from_waker(Waker::noop());
        Pin::new(buffer).poll_write(&mut context, bytes).map(|wrote| wrote.expect("written"))
    }

    fn flush(buffer: &mut WriteBuffer<Socket>) -> Poll<()> {
        let mut context = Context::from_waker(Waker::noop());
        Pin::new(buffer).poll_flush(&mut context).map(|flushed| flushed.expect("flushed"))
    }

    #[test]
    fn what_is_written_before_a_flush_leaves_in_one_write() {
        let mut buffer = buffer(usize::MAX, false);
        assert_eq!(flush(&mut buffer), Poll::Ready(()));
        for response in [&b"one "[..], b"two "] {
            assert_eq!(write(&mut buffer, response), Poll::Ready(4));
        }
        assert!(buffer.stream.writes.is_empty());
        let mut context = Context::from_waker(Waker::noop());
        let parts = [io::IoSlice::new(b"thr"), io::IoSlice::new(b"ee")];
        let wrote = Pin::new(&mut buffer).poll_write_vectored(&mut context, &parts);
        assert!(matches!(wrote, Poll::Ready(Ok(5))));
        assert_eq!(flush(&mut buffer), Poll::Ready(()));
        assert_eq!(buffer.stream.writes, [b"one two three"]);
        assert_eq!(write(&mut buffer, b"four"), Poll::Ready(4));
        assert_eq!(flush(&mut buffer), Poll::Ready(()));
        assert_eq!(buffer.stream.writes[1..], [b"four"]);
    }

    #[test]
    fn much_is_not_held_back_and_order_stays() {
        let mut buffer = buffer(usize::MAX, false);
        let (large, most) = (vec![b'L'; HELD_MAX + 1], vec![b'm'; HELD_MAX]);
        assert_eq!(write(&mut buffer, b"before"), Poll::Ready(6));
        assert_eq!(write(&mut buffer, &large), Poll::Ready(large.len()));
        assert_eq!(buffer.stream.writes, [[&b"before"[..], &large].concat()], "one write for both");
        assert_eq!(write(&mut buffer, &large), Poll::Ready(large.len()));
        assert_eq!(write(&mut buffer, &most), Poll::Ready(most.len()));
        assert_eq!(write(&mut buffer, b"after"), Poll::Ready(5));
        assert_eq!(buffer.stream.writes[1..], [large, [&most[..], b"after"].concat()]);
        assert!(buffer.held.capacity() <= KEPT_MAX, "what much needed is given back");
    }

    #[test]
    fn a_socket_that_takes_little_gets_everything_once() {
        let mut buffer = buffer(3, true);
        assert_eq!(write(&mut buffer, b"0123456789"), Poll::Ready(10));
        let mut polls = 0;
        while flush(&mut buffer).is_pending() {
            polls += 1;
            if polls == 3 {
                // More is written while the socket is full.
                assert_eq!(write(&mut buffer, b"abc"), Poll::Ready(3));
            }
            assert!(polls < 20);
        }
        assert_eq!(buffer.stream.writes.concat(), b"0123456789abc");
        let much: Vec<u8> = (0..=HELD_MAX).map(|at| at as u8).collect();
        let (mut buffer, mut sent) = (self::buffer(3_000, true), 0);
        assert_eq!(write(&mut buffer, b"before"), Poll::Ready(6));
        while sent < much.len() {
            if let Poll::Ready(taken) = write(&mut buffer, &much[sent..]) {
                assert!(taken > 0, "that would end the connection");
                sent += taken;
            }
        }
        while flush(&mut buffer).is_pending() {}
        assert_eq!(buffer.stream.writes.concat(), [b"before", &much[..]].concat());
    }

    #[tokio::test]
    async fn reading_pauses_while_the_socket_takes_nothing() {
        use futures::FutureExt as _;
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        let (socket, mut client) = tokio::io::duplex(1);
        let mut stream = WriteBuffer::new(tokio::io::join(tokio::io::repeat(0), socket));
        stream.write_all(b"ab").await.unwrap();
        assert!(stream.flush().now_or_never().is_none());
        stream.read_exact(&mut vec![0; READ_WHILE_BLOCKED_MAX]).await.unwrap();
        assert!(stream.read_u8().now_or_never().is_none());
        client.read_u8().await.unwrap();
        stream.flush().await.unwrap();
        assert!(stream.read_u8().now_or_never().is_some());
    }
}
