//! The one rule for clients that do not read: while memory is short, the connections with the most unmoved bytes are closed.
//!
//! A response is *unmoved* if it waits for its client, and the socket has taken none of its chunks for [`UNMOVED_MIN`]. hyper does not poll such
//! a response, and only closing the connection frees the chunks that hyper has. So a task checks the responses of all connections:
//!
//! 1. Memory is *short* if the budget is [tight](MemoryBudget::is_tight), or a request has found no room since the last check.
//! 2. A check closes the connections that hold half of all unmoved bytes, the largest first. Responses share bytes, such as the events of
//!    watches, so only the next check can tell whether that was enough.
//! 3. Nothing is closed while the unmoved bytes are too few to matter.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_proto::limits_reached;
use braid_proto::pb::ClientBound;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::unsent::{UnsentResponse, UnsentTracker};

/// The time between two checks while memory is short.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The seconds between two checks that report unread watch streams. These checks also take place if memory is not short.
const REPORT_SECONDS: u64 = 5;
/// How long checks must have found that a response does not move. The first of them comes up to a second after the last move.
const UNMOVED_MIN: Duration = Duration::from_secs(4);
/// Unmoved responses may always keep the available request memory divided by this.
const UNMOVED_SHARE: usize = 16;

/// The responses of a proxy that are large, or can become large.
#[derive(Debug)]
pub struct UnreadResponses {
    pub(super) budget: MemoryBudget,
    responses: Mutex<Vec<CheckedResponse>>,
}

#[derive(Debug)]
struct CheckedResponse {
    response: Weak<UnsentResponse>,
    /// The time of the first check since the response last moved. `None`: it does not wait for its client.
    waits_since: Option<Instant>,
}

/// The bytes that one connection has not sent.
struct ConnectionBytes {
    connection: Arc<UnsentTracker>,
    unsent: usize,
    unmoved: usize,
}

impl UnreadResponses {
    pub fn new(budget: MemoryBudget) -> Arc<Self> {
        Arc::new(Self { budget, responses: Mutex::default() })
    }

    /// Checks the responses for as long as their proxy exists.
    pub async fn run(this: Weak<Self>) {
        let mut known_shortages = 0;
        for second in (1..=REPORT_SECONDS).cycle() {
            sleep(CHECK_INTERVAL).await;
            let Some(this) = this.upgrade() else { return };
            let (shortages, reports) = (this.budget.shortages(), second == REPORT_SECONDS);
            let is_short = std::mem::replace(&mut known_shortages, shortages) != shortages || this.budget.is_tight();
            if is_short {
                this.close_largest(this.check(reports));
            } else if reports {
                this.check(reports);
            }
        }
    }

    /// Checks `response` until it is dropped.
    pub(super) fn add(&self, response: &Arc<UnsentResponse>) {
        let mut all = self.responses.lock();
        if all.len() == all.capacity() {
            all.retain(|checked| checked.response.strong_count() > 0);
            let live = all.len();
            all.reserve(live);
        }
        all.push(CheckedResponse { response: Arc::downgrade(response), waits_since: None });
    }

    /// Sums up the responses that wait for their clients, by connection.
    fn check(&self, reports: bool) -> Vec<ConnectionBytes> {
        // Without the lock, because a response can end here, which runs the code of its call.
        let (mut all, now) = (std::mem::take(&mut *self.responses.lock()), Instant::now());
        let (mut connections, mut positions) = (Vec::new(), HashMap::new());
        all.retain_mut(|checked| {
            let Some(response) = checked.response.upgrade() else { return false };
            let (waiting_bytes, has_moved) = (response.waiting_bytes(), response.take_has_moved());
            let earlier = checked.waits_since.filter(|_| !has_moved);
            checked.waits_since = (waiting_bytes > 0).then(|| earlier.unwrap_or(now));
            let Some(since) = checked.waits_since else { return true };
            if reports && since < now {
                response.report_unread(REPORT_SECONDS, waiting_bytes);
            }
            let position = *positions.entry(Arc::as_ptr(&response.connection)).or_insert_with(|| {
                let connection = Arc::clone(&response.connection);
                connections.push(ConnectionBytes { connection, unsent: 0, unmoved: 0 });
                connections.len() - 1
            });
            connections[position].unsent += waiting_bytes;
            connections[position].unmoved += if now - since >= UNMOVED_MIN { waiting_bytes } else { 0 };
            true
        });
        self.responses.lock().append(&mut all);
        connections
    }

    fn close_largest(&self, mut connections: Vec<ConnectionBytes>) {
        let allowed = self.budget.available() / UNMOVED_SHARE;
        if connections.iter().map(|bytes| bytes.unsent).sum::<usize>() > allowed
            && let Some(largest) = connections.iter().max_by_key(|bytes| bytes.unsent)
        {
            limits_reached::SLOWEST_READER.note(&largest.connection.from, largest.unsent);
        }
        let all: usize = connections.iter().map(|bytes| bytes.unmoved).sum();
        if all <= allowed {
            return;
        }
        connections.sort_by_key(|bytes| Reverse(bytes.unmoved));
        let (mut bytes, mut closed) = (0, 0);
        while bytes < all.div_ceil(2) {
            connections[closed].connection.close();
            bytes += connections[closed].unmoved;
            closed += 1;
        }
        limits_reached::reached(ClientBound::Memory);
        let largest = &connections[0].connection.from;
        tracing::warn!(closed, bytes, largest, "closed connections that do not read their responses: memory is short");
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use bytes::Bytes;
    use futures::future::AbortHandle;
    use hyper::body::{Body as _, Frame};
    use tonic::Status;
    use tonic::body::Body;

    use super::*;

    const MIB: usize = 1 << 20;

    fn start() -> Arc<UnreadResponses> {
        let unread = UnreadResponses::new(MemoryBudget::new(64 * MIB));
        tokio::spawn(UnreadResponses::run(Arc::downgrade(&unread)));
        unread
    }

    /// A connection with one response of `mib` chunks of 1 MiB. The connection has taken the first chunk.
    async fn respond(unread: &Arc<UnreadResponses>, mib: usize) -> (AbortHandle, Body, Frame<Bytes>) {
        let (tracker, (close, _)) = (UnsentTracker::new(unread, format!("client:{mib}")), AbortHandle::new_pair());
        tracker.set_close(close.clone());
        let chunks: Vec<_> = (0..mib).map(|_| Ok::<_, Status>(unread.budget.count(vec![0_u8; MIB].into()))).collect();
        let body = Body::new(axum::body::Body::from_stream(futures::stream::iter(chunks)));
        let mut body = tracker.add(mib * MIB, false).attach(body, None);
        let chunk = read(&mut body).await;
        (close, body, chunk)
    }

    async fn read(body: &mut Body) -> Frame<Bytes> {
        let frame = std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await;
        frame.expect("not the end").expect("a chunk")
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_largest_unread_connection_is_closed_and_only_while_memory_is_short() {
        let unread = start();
        let (small, large) = (respond(&unread, 5).await, respond(&unread, 20).await);
        sleep(Duration::from_millis(60_500)).await;
        assert!(!small.0.is_aborted() && !large.0.is_aborted());
        let _others = unread.budget.take_anyway(10 * MIB);
        sleep(CHECK_INTERVAL).await;
        assert!(!small.0.is_aborted() && large.0.is_aborted());
        drop(large);
        sleep(60 * CHECK_INTERVAL).await;
        assert!(!small.0.is_aborted(), "memory is no longer short");
        assert!(unread.budget.try_take(50 * MIB).is_none());
        sleep(CHECK_INTERVAL).await;
        assert!(small.0.is_aborted(), "a request has found no room");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_readers_and_small_unread_responses_outlast_a_shortage() {
        let unread = start();
        let _others = unread.budget.take_anyway(60 * MIB);
        let (small, (slow, mut body, mut _chunk)) = (respond(&unread, 2).await, respond(&unread, 20).await);
        for _ in 1..20 {
            sleep(UNMOVED_MIN * 9 / 10).await;
            _chunk = read(&mut body).await;
        }
        assert!(!small.0.is_aborted() && !slow.is_aborted());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_that_waits_for_the_server_is_not_unread() {
        let unread = start();
        let _others = unread.budget.take_anyway(60 * MIB);
        let (tracker, (close, _)) = (UnsentTracker::new(&unread, String::new()), AbortHandle::new_pair());
        tracker.set_close(close.clone());
        let (sender, chunks) = futures::channel::mpsc::unbounded::<Result<Bytes, Status>>();
        let mut body = tracker.add(0, false).attach(Body::new(axum::body::Body::from_stream(chunks)), None);
        sender.unbounded_send(Ok(vec![0; 8 * MIB].into())).expect("it is open");
        drop(read(&mut body).await);
        assert!(tokio::time::timeout(60 * CHECK_INTERVAL, read(&mut body)).await.is_err() && !close.is_aborted());
        sender.unbounded_send(Ok(vec![0; 8 * MIB].into())).expect("it is open");
        let _unsent = read(&mut body).await;
        assert!(tokio::time::timeout(2 * UNMOVED_MIN, read(&mut body)).await.is_err() && close.is_aborted());
    }
}
