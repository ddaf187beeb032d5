//! Limits how many bytes a connection reads per poll, so that its requests can process what has arrived before more is read.
//!
//! Our HTTP/2 library reads as long as the socket has data. It closes the connection if too much has accumulated by then: too many small
//! frames that no request has consumed (some 8,700 keep-alives), or too many requests that were cancelled before they were accepted. A
//! client that has sent these while the proxy was busy or frozen has done nothing wrong, but would lose everything else on the connection
//! too, including its watches. So a connection reads only a limited amount, and then its requests are polled
//! ([`crate::port::connection_executor`]).

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use metrics::{Counter, counter};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::admission::FlowKey;
use crate::admit::SocketBacklog;

/// Bytes per poll: some 2,600 keep-alives.
const POLL_BYTES: usize = 64 << 10;
/// A poll may read this many times as much of calls that are rejected at once.
const DROPPED_FACTOR: usize = 8;
/// A poll drops rejected calls for at most this long. With little CPU, admitted calls would otherwise wait for seconds at each of their steps.
const DROP_TIME_MAX: Duration = Duration::from_millis(20);
/// The age at which a backlog counts as new again. Rejecting all its calls has not ended it, because the client retries them too fast.
const BACKLOG_AGE_MAX: Duration = Duration::from_secs(4);
/// Size of the smallest request with its cancellation: a HEADERS frame with three fields from HTTP/2's table, and a reset.
const CANCELLED_BYTES: usize = 9 + 3 + 9 + 4;
/// Maximum number of requests cancelled before they were accepted. That is more than one poll can bring, including what the library reads
/// ahead.
pub const CANCELLED_MAX: usize = 2 * POLL_BYTES / CANCELLED_BYTES;

/// How far a connection is with reading.
#[derive(Clone, Debug, Default)]
pub struct PollBudget(Arc<PollBudgetState>);

#[derive(Debug, Default)]
struct PollBudgetState {
    /// Bytes in the current poll.
    bytes: AtomicUsize,
    /// When the current poll first dropped a call.
    first_drop: Mutex<Option<Instant>>,
    /// See [`PollBudget::count_call`].
    calls: Mutex<Vec<((FlowKey, bool), usize)>>,
    /// See [`PollBudget::behind_since`].
    behind: watch::Sender<Option<Instant>>,
}

impl PollBudget {
    /// Since when the connection has had more to read after each poll. This starts again after `BACKLOG_AGE_MAX`.
    pub fn behind_since(&self) -> Option<Instant> {
        *self.0.behind.borrow()
    }

    /// The backlog of a call that is read now, if the connection is behind.
    pub(crate) fn backlog(&self) -> Option<SocketBacklog> {
        self.behind_since().map(|since| SocketBacklog { age: since.elapsed(), end: self.0.behind.subscribe() })
    }

    /// Counts a call of a flow and method, if there is `room`. That is asked once per poll, because calls reach the queue only at its end.
    pub(crate) fn count_call(&self, key: (FlowKey, bool), room: impl FnOnce() -> usize) -> bool {
        let mut calls = self.0.calls.lock();
        let at = calls.iter().position(|(known, _)| *known == key).unwrap_or_else(|| {
            calls.push((key, room()));
            calls.len() - 1
        });
        let fits = calls[at].1 > 0;
        calls[at].1 -= usize::from(fits);
        fits
    }

    /// So many of the bytes of this poll were dropped, which is far less work than processing them.
    pub fn note_dropped(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let has_time = self.0.first_drop.lock().get_or_insert_with(Instant::now).elapsed() < DROP_TIME_MAX;
        let used = self.0.bytes.load(Ordering::Relaxed).saturating_sub(bytes - bytes / DROPPED_FACTOR);
        self.0.bytes.store(if has_time { used } else { POLL_BYTES }, Ordering::Relaxed);
    }

    fn set_behind(&self, is_behind: bool) {
        let since = self.behind_since();
        if since.is_some() != is_behind || since.is_some_and(|since| since.elapsed() >= BACKLOG_AGE_MAX) {
            self.0.behind.send_replace(is_behind.then(Instant::now));
        }
    }

    /// Runs `connection`. Each poll may read about `POLL_BYTES`, if what was read before `is_processed`.
    pub async fn run<T>(self, connection: impl Future<Output = T>, is_processed: impl Fn() -> bool) -> T {
        let mut connection = pin!(connection);
        poll_fn(|context| {
            if is_processed() {
                self.0.bytes.store(0, Ordering::Relaxed);
                self.0.calls.lock().clear();
                self.0.first_drop.lock().take();
            }
            connection.as_mut().poll(context)
        })
        .await
    }
}

/// A connection with a limit per poll. It also counts its bytes, in metrics with etcd's names.
pub struct ReadLimited<S> {
    stream: S,
    budget: PollBudget,
    received: Counter,
    sent: Counter,
}

impl<S> ReadLimited<S> {
    pub fn new(stream: S, budget: PollBudget) -> Self {
        let received = counter!("etcd_network_client_grpc_received_bytes_total");
        let sent = counter!("etcd_network_client_grpc_sent_bytes_total");
        Self { stream, budget, received, sent }
    }

    fn wrote(&self, wrote: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = wrote {
            self.sent.increment(bytes as u64);
        }
        wrote
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadLimited<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.budget.0.bytes.load(Ordering::Relaxed) >= POLL_BYTES {
            self.budget.set_behind(true);
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = into.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, into);
        let bytes = into.filled().len() - before;
        // Most polls read nothing, and all connections share the counter.
        if bytes > 0 {
            self.budget.0.bytes.fetch_add(bytes, Ordering::Relaxed);
            self.received.increment(bytes as u64);
        }
        if read.is_pending() {
            self.budget.set_behind(false);
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadLimited<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.wrote(wrote)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.wrote(wrote)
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
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, repeat};
    use tokio::time::advance;

    use super::*;

    fn may_read(budget: &PollBudget) -> bool {
        ReadLimited::new(repeat(0), budget.clone()).read(&mut [0; 1_000]).now_or_never().is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn a_poll_drops_calls_for_a_limited_time() {
        let budget = PollBudget::default();
        for _ in 0..2 {
            budget.clone().run(async {}, || true).await;
            budget.note_dropped(100);
            assert!(may_read(&budget));
            advance(DROP_TIME_MAX).await;
            budget.note_dropped(100);
            assert!(!may_read(&budget));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_endless_backlog_does_not_stay_too_old_to_be_served() {
        let budget = PollBudget::default();
        while may_read(&budget) {}
        for age in [BACKLOG_AGE_MAX / 2, Duration::ZERO] {
            advance(BACKLOG_AGE_MAX / 2).await;
            assert!(!may_read(&budget));
            assert_eq!(budget.backlog().unwrap().age, age);
        }
    }

    #[tokio::test]
    async fn a_poll_reads_a_limited_amount_and_nothing_is_lost() {
        let all: Vec<u8> = (0..3 * POLL_BYTES).map(|at| at as u8).collect();
        let budget = PollBudget::default();
        let mut limited = ReadLimited::new(io::Cursor::new(all.clone()), budget.clone());
        let (mut got, mut pauses) = (Vec::new(), Vec::new());
        let connection = poll_fn(|context| {
            loop {
                let mut chunk = [0; 1_000];
                let mut into = ReadBuf::new(&mut chunk);
                // The library retries within a poll after it has accepted a request.
                let paused = (0..2).all(|_| Pin::new(&mut limited).poll_read(context, &mut into).is_pending());
                match into.filled() {
                    [] if paused => {
                        pauses.push(got.len());
                        return Poll::Pending;
                    }
                    [] => return Poll::Ready(()),
                    read => got.extend_from_slice(read),
                }
            }
        });
        budget.run(connection, || true).await;
        assert_eq!(got, all);
        assert_eq!(pauses.len(), 2, "{pauses:?}");
    }
}
