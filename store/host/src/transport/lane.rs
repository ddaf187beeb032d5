//! The connection from one host to another: a bounded queue, and a task that keeps a `Stream` call open, which empties the queue.
//!
//! ```text
//!   idle ── first frame ──► connecting ── connected ──► up ── call ended ──► down ── pause, then a frame ──► connecting
//!                                └───────────── failed ─────────────────────►─┘
//! ```
//! While a lane is `down`, frames are dropped at once, so that raft learns immediately that the host is not reached. After the pause, the
//! next frame makes the lane connect again. That frame is dropped, too, and repeated by raft.

use std::collections::VecDeque;
use std::error::Error as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use braid_proto::id::ClusterId;
use braid_proto::pb::raft_client::RaftClient;
use braid_proto::pb::{Domain, RaftFrame, RaftMessage, Support};
use braid_proto::pool::Peer;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_stream::Stream;
use tracing::{debug, info, warn};

use super::links::Link;
use super::{AddressBook, FRAME_BYTES, MESSAGE_BYTES_MAX, explain, name};
use crate::meters::SendMeters;

/// Most messages that wait in a lane.
pub(super) const QUEUE_MESSAGES: usize = 8192;
/// Most bytes that wait in a lane; a single message may be larger.
pub(super) const QUEUE_BYTES: usize = 32 << 20;
/// Most messages in a frame, because a receiver handles a frame in one go.
const FRAME_MESSAGES: usize = 1024;
/// Bytes that a message counts for in addition to its payload.
const MESSAGE_OVERHEAD: usize = 128;

/// First pause after a failure; doubles up to [`PAUSE_MAX`].
const PAUSE: Duration = Duration::from_millis(50);
/// Longest pause: half an election timeout.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// After a call that lasted this long, the next pause is short again.
const GOOD: Duration = Duration::from_secs(5);

/// The hosts that a lane connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) domain: Domain,
    pub(super) from: u64,
    pub(super) to: u64,
}

pub(super) struct Lane {
    key: Key,
    cluster: ClusterId,
    queue: Mutex<Queue>,
    link: Arc<Link>,
    sent: SendMeters,
    /// Notified when an idle or rested lane has to connect, and when it is closed.
    wanted: Notify,
}

#[derive(Default)]
struct Queue {
    state: State,
    /// Incarnation of the sender. Messages of an older one are dropped.
    incarnation: u64,
    messages: VecDeque<RaftMessage>,
    bytes: usize,
    /// Not queued behind the messages: a lease must not wait for a large append.
    support: Option<Support>,
    /// The call that may take from the queue. Request bodies of earlier calls end.
    call: u64,
    /// The call's request body, if it waits for more.
    body: Option<Waker>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// Nothing has been sent yet.
    #[default]
    Idle,
    Connecting,
    Up,
    Down,
    /// The pause is over; the next frame connects.
    Rested,
    Closed,
}

impl Lane {
    pub(super) fn new(key: Key, cluster: ClusterId, link: Arc<Link>) -> Self {
        let sent = SendMeters::to(key.domain, key.to);
        Lane { key, cluster, queue: Mutex::default(), link, sent, wanted: Notify::new() }
    }

    /// Queues the frame's messages. False: they were dropped.
    pub(super) fn send(&self, frame: RaftFrame) -> bool {
        self.link.want();
        let queued = self.queue(frame);
        if !queued {
            self.sent.failures.increment(1);
        }
        queued
    }

    fn queue(&self, frame: RaftFrame) -> bool {
        let size = frame.messages.iter().map(size).sum::<usize>();
        if frame.messages.iter().any(size_exceeds) {
            warn!(from = self.key.from, to = self.key.to, size, "a raft message is too large to send; dropped");
            return false;
        }
        let mut queue = self.queue.lock();
        match queue.state {
            State::Down | State::Closed => return false,
            State::Rested => {
                queue.state = State::Connecting;
                drop(queue);
                self.wanted.notify_one();
                return false;
            }
            State::Idle => {
                queue.state = State::Connecting;
                self.wanted.notify_one();
            }
            State::Connecting | State::Up => {}
        }
        if !queue.push(frame, size) {
            return false;
        }
        let body = queue.body.take();
        drop(queue);
        if let Some(body) = body {
            body.wake();
        }
        true
    }

    /// Ends the lane and its task.
    pub(super) fn close(&self) {
        self.change(State::Closed);
        self.wanted.notify_one();
    }

    /// Runs the lane until it is closed. `unreachable` is called whenever the connection was lost or could not be made.
    pub(super) async fn run(self: Arc<Self>, book: AddressBook, unreachable: impl Fn()) {
        let Key { domain, to, .. } = self.key;
        let mut pause = PAUSE;
        loop {
            while !matches!(self.state(), State::Connecting | State::Closed) {
                self.wanted.notified().await;
            }
            let Some(address) = book.get(domain, to) else { return self.close() };
            let started = Instant::now();
            let ended = tokio::select! {
                biased;
                ended = self.call(&address) => ended,
                () = book.moved(domain, to, &address) => Ended::Moved,
                () = self.closed() => return,
            };
            match ended {
                Ended::Moved => {
                    info!(to = name(domain, to), from = %address, "host moved to another address");
                    self.change(State::Connecting);
                    pause = PAUSE;
                    continue;
                }
                // It would not help to repeat this line twice a second while a host is down.
                Ended::Failed(why) if pause == PAUSE => warn!(to = name(domain, to), %address, why, "no connection"),
                Ended::Failed(why) => debug!(to = name(domain, to), %address, why, "no connection"),
            }
            if !self.change(State::Down) {
                return;
            }
            unreachable();
            if started.elapsed() >= GOOD {
                pause = PAUSE;
            }
            tokio::select! {
                biased;
                () = tokio::time::sleep(pause) => {}
                () = book.moved(domain, to, &address) => {}
                () = self.closed() => return,
            }
            pause = (pause * 2).min(PAUSE_MAX);
            self.change(State::Rested);
        }
    }

    /// Connects and serves one `Stream` call to its end.
    async fn call(self: &Arc<Self>, address: &str) -> Ended {
        let channel = match Peer::at(address).connect().await {
            Ok(channel) => channel,
            Err(error) => return Ended::Failed(explain(&error)),
        };
        if !self.change(State::Up) {
            return Ended::Failed("closed".into());
        }
        debug!(to = name(self.key.domain, self.key.to), address, "connected");
        let body = Body { lane: Arc::clone(self), call: self.queue.lock().call };
        let mut client = RaftClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        match client.stream(body).await {
            Ok(_) => Ended::Failed("the other side ended the call".into()),
            Err(status) => {
                let why = status.source().map_or_else(String::new, |cause| format!(": {}", explain(cause)));
                Ended::Failed(format!("{:?}: {}{why}", status.code(), status.message()))
            }
        }
    }

    fn state(&self) -> State {
        self.queue.lock().state
    }

    /// Enters `state` and ends the request body of the previous call. The queue is kept, unless the lane is down or closed. False: the lane
    /// is closed, and stays closed.
    fn change(&self, state: State) -> bool {
        let mut queue = self.queue.lock();
        if queue.state == State::Closed {
            return false;
        }
        queue.state = state;
        queue.call += 1;
        match state {
            State::Up => self.link.begin(),
            _ => self.link.end(),
        }
        if matches!(state, State::Down | State::Closed) {
            queue.clear();
        }
        let body = queue.body.take();
        drop(queue);
        if let Some(body) = body {
            body.wake();
        }
        true
    }

    async fn closed(&self) {
        while self.state() != State::Closed {
            self.wanted.notified().await;
        }
    }
}

enum Ended {
    Moved,
    Failed(String),
}

impl Queue {
    fn push(&mut self, frame: RaftFrame, size: usize) -> bool {
        if self.incarnation != frame.from_incarnation {
            self.clear();
            self.incarnation = frame.from_incarnation;
        }
        if let Some(support) = frame.support {
            self.support = Some(merge(self.support, support));
        }
        let full = !self.messages.is_empty()
            && (self.bytes + size > QUEUE_BYTES || self.messages.len() + frame.messages.len() > QUEUE_MESSAGES);
        if full && !frame.messages.is_empty() {
            return false;
        }
        self.bytes += size;
        if self.messages.is_empty() {
            self.messages = VecDeque::from(frame.messages);
        } else {
            self.messages.extend(frame.messages);
        }
        true
    }

    fn clear(&mut self) {
        self.messages.clear();
        self.bytes = 0;
        self.support = None;
    }

    /// The messages and the support of the next frame, if there are any.
    fn pop(&mut self) -> Option<(Vec<RaftMessage>, Option<Support>)> {
        let support = self.support.take();
        if self.bytes <= FRAME_BYTES && self.messages.len() <= FRAME_MESSAGES {
            self.bytes = 0;
            let messages = Vec::from(std::mem::take(&mut self.messages));
            return (!messages.is_empty() || support.is_some()).then_some((messages, support));
        }
        let (mut count, mut bytes) = (0, 0);
        for size in self.messages.iter().take(FRAME_MESSAGES).map(size) {
            if count > 0 && bytes + size > FRAME_BYTES {
                break;
            }
            (count, bytes) = (count + 1, bytes + size);
        }
        self.bytes -= bytes;
        Some((self.messages.drain(..count).collect(), support))
    }
}

/// Combines two messages about support. The newest request and the newest grant include what the older ones said.
fn merge(earlier: Option<Support>, later: Support) -> Support {
    let Some(earlier) = earlier else { return later };
    let grant = if later.grant_seq == 0 { earlier } else { later };
    Support { request_seq: earlier.request_seq.max(later.request_seq), ..grant }
}

fn size(message: &RaftMessage) -> usize {
    message.message.len() + message.start.len() + message.end.len() + MESSAGE_OVERHEAD
}

/// Whether the message alone exceeds the receiver's limit, which would end the call.
fn size_exceeds(message: &RaftMessage) -> bool {
    size(message) > MESSAGE_BYTES_MAX - 1024
}

/// The request body of one call.
struct Body {
    lane: Arc<Lane>,
    call: u64,
}

impl Stream for Body {
    type Item = RaftFrame;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<RaftFrame>> {
        let Lane { key, cluster, queue, sent, .. } = &*self.lane;
        let mut queue = queue.lock();
        if queue.call != self.call {
            return Poll::Ready(None);
        }
        let Some((messages, support)) = queue.pop() else {
            queue.body = Some(context.waker().clone());
            return Poll::Pending;
        };
        let frame = RaftFrame {
            cluster_id: cluster.0,
            domain: key.domain as i32,
            from_host: key.from,
            to_host: key.to,
            from_incarnation: queue.incarnation,
            messages,
            support,
        };
        sent.bytes.increment(frame.encoded_len() as u64);
        Poll::Ready(Some(frame))
    }
}

#[cfg(test)]
mod tests;
