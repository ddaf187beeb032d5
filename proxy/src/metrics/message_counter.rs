//! Counts the gRPC messages in the body of a stream.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use metrics::Counter;

/// A message starts with a flag for compression, and its length in four bytes.
const PREFIX_BYTES: usize = 5;

/// A body whose messages are counted.
pub struct MessageCounter<B> {
    body: B,
    counter: Counter,
    prefixes: GrpcPrefixScanner,
}

impl<B> MessageCounter<B> {
    pub fn new(body: B, counter: Counter) -> Self {
        Self { body, counter, prefixes: GrpcPrefixScanner::default() }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for MessageCounter<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            let count = self.prefixes.count(data);
            self.counter.increment(count);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Finds the prefixes of messages in a stream of bytes.
#[derive(Default)]
pub struct GrpcPrefixScanner {
    prefix: [u8; PREFIX_BYTES],
    /// Bytes of `prefix` that have been read.
    read: usize,
    /// Bytes that the current message still has.
    left: usize,
}

impl GrpcPrefixScanner {
    /// The length of the current message, if some of it is still to come.
    pub fn incomplete(&self) -> Option<usize> {
        let [_, length @ ..] = self.prefix;
        (self.left > 0).then_some(u32::from_be_bytes(length) as usize)
    }

    /// The number of prefixes that are complete with `data`, the next part of the stream.
    pub fn count(&mut self, mut data: &[u8]) -> u64 {
        let mut count = 0;
        loop {
            let skipped = self.left.min(data.len());
            self.left -= skipped;
            data = &data[skipped..];
            if data.is_empty() {
                return count;
            }
            let taken = (PREFIX_BYTES - self.read).min(data.len());
            self.prefix[self.read..self.read + taken].copy_from_slice(&data[..taken]);
            self.read += taken;
            data = &data[taken..];
            if self.read == PREFIX_BYTES {
                let [_, length @ ..] = self.prefix;
                (self.read, self.left) = (0, u32::from_be_bytes(length) as usize);
                count += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_found_wherever_the_stream_is_cut() {
        let lengths = [0, 1, 7, 300, 0];
        let message = |length: u32| [&[0], &length.to_be_bytes()[..], &vec![1; length as usize]].concat();
        let stream = lengths.map(message).concat();
        for part in [1, 2, 5, 6, 299, stream.len()] {
            let mut prefixes = GrpcPrefixScanner::default();
            let count: u64 = stream.chunks(part).map(|data| prefixes.count(data)).sum();
            assert_eq!(count, lengths.len() as u64, "in parts of {part} bytes");
        }
    }
}
