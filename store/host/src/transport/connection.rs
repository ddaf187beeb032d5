//! The connection from one host to another: a bounded queue, and a task that keeps a `Stream` call open, which empties the queue.
//!
//! When the call ends or cannot be made, the connection is down: frames are dropped at once, so that raft learns immediately that the host
//! is not reached. After a pause, the call is made again, but only if frames are still sent: the host may have been removed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use braid_common::pool::{PeerName, ReconnectBackoff, explain};
use braid_common::version_tracker::{OWN_RELEASE, RELEASE_HEADER};
use braid_proto::id::ClusterId;
use braid_proto::pb::raft_client::RaftClient;
use braid_proto::pb::{Domain, RaftFrame, RaftMessage, RoundResponse, Support};
use futures::stream::{self, StreamExt as _};
use metrics::counter;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;
use tracing::{debug, info, warn};

use super::reachability::HostLink;
use super::{AddressBook, FRAME_BYTES, MESSAGE_BYTES_MAX, name};
use crate::metrics::SendMetrics;

/// Most messages that wait in a connection.
pub(super) const QUEUE_MESSAGES: usize = 8192;
/// Most bytes that wait in a connection; a single message may be larger.
pub(super) const QUEUE_BYTES: usize = 32 << 20;
/// Most messages in a frame, because a receiver handles a frame in one go.
const FRAME_MESSAGES: usize = 1024;
/// Bytes that a message counts for in addition to its payload.
const MESSAGE_OVERHEAD: usize = 128;
/// Longest pause before the next attempt to connect: half an election timeout.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The hosts at the two ends of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct RaftConnectionKey {
    pub(super) domain: Domain,
    pub(super) from: u64,
    pub(super) to: u64,
}

pub(super) struct RaftConnection {
    key: RaftConnectionKey,
    cluster: ClusterId,
    queue: Mutex<RaftSendQueue>,
    link: Arc<HostLink>,
    sent: SendMetrics,
    /// Notified of every frame, also of one that is dropped.
    wanted: Notify,
    is_unreachable: AtomicBool,
}

#[derive(Default)]
struct RaftSendQueue {
    is_down: bool,
    /// Incarnation of the sender. Messages of an older one are dropped.
    incarnation: u64,
    messages: VecDeque<RaftMessage>,
    bytes: usize,
    /// Not queued behind the messages, like the next two: support must not wait for a large append.
    support: Option<Support>,
    /// The newest round, whose response serves the earlier ones too; 0: none.
    round: u64,
    round_response: Option<RoundResponse>,
}

impl RaftConnection {
    pub(super) fn new(key: RaftConnectionKey, cluster: ClusterId, link: Arc<HostLink>) -> Self {
        let sent = SendMetrics::to(key.domain, key.to);
        RaftConnection {
            key,
            cluster,
            queue: Mutex::default(),
            link,
            sent,
            wanted: Notify::new(),
            is_unreachable: false.into(),
        }
    }

    /// Whether the last attempt to connect has failed.
    pub(super) fn is_unreachable(&self) -> bool {
        self.is_unreachable.load(Ordering::Relaxed)
    }

    /// Queues the frame's messages. False: they were dropped.
    pub(super) fn send(&self, frame: RaftFrame) -> bool {
        self.link.record_send_attempt();
        let queued = self.queue(frame);
        self.wanted.notify_one();
        if !queued {
            self.sent.failures.increment(1);
        }
        queued
    }

    fn queue(&self, frame: RaftFrame) -> bool {
        let size = frame.messages.iter().map(size).sum::<usize>();
        if frame.messages.iter().any(size_exceeds) {
            let [from, to] = [self.key.from, self.key.to].map(|host| name(self.key.domain, host));
            warn!(from, to, size, "a raft message is too large to send; dropped");
            return false;
        }
        let mut queue = self.queue.lock();
        !queue.is_down && queue.push(frame, size)
    }

    /// Runs the connection until this is dropped.
    pub(super) async fn run(self: Arc<Self>, book: AddressBook) {
        let RaftConnectionKey { domain, to, .. } = self.key;
        let (mut pause, mut has_failed) = (ReconnectBackoff::default(), false);
        // Held between attempts, so that its last DNS answer is kept.
        let mut held_name = None;
        while let Some(address) = book.get(domain, to) {
            let peer = &*held_name.insert(PeerName::of(&address));
            let started = Instant::now();
            let failure = tokio::select! {
                biased;
                why = self.call(peer, &address) => Some(why),
                () = book.moved(domain, to, &address) => None,
            };
            let has_stood = self.link.end();
            let Some(why) = failure else {
                info!(to = name(domain, to), from = %address, "host moved to another address");
                continue;
            };
            // It would not help to repeat this line twice a second while a host is down.
            match std::mem::replace(&mut has_failed, true) && !has_stood {
                false => warn!(to = name(domain, to), %address, why, "no connection"),
                true => debug!(to = name(domain, to), %address, why, "no connection"),
            }
            counter!("braid_raft_connections_lost_total").increment(1);
            *self.queue.lock() = RaftSendQueue { is_down: true, ..RaftSendQueue::default() };
            _ = timeout(pause.after(started.elapsed()).min(PAUSE_MAX), book.moved(domain, to, &address)).await;
            self.wanted.notified().await;
            self.queue.lock().is_down = false;
        }
    }

    /// Connects and serves one `Stream` call. Returns why it has ended.
    async fn call(self: &Arc<Self>, peer: &PeerName, address: &str) -> String {
        let connected = peer.connect().await;
        self.is_unreachable.store(connected.is_err(), Ordering::Relaxed);
        let channel = match connected {
            Ok(channel) => channel,
            Err(error) => return explain(&error),
        };
        self.link.begin();
        debug!(to = name(self.key.domain, self.key.to), address, "connected");
        // The connection's own task polls the body, which must not take from the queue once this has ended or is dropped.
        let (_lasts, ended) = oneshot::channel::<()>();
        let next = |connection: Arc<Self>| async move { Some((connection.next_frame().await, connection)) };
        let body = stream::unfold(Arc::clone(self), next).take_until(ended);
        let mut client = RaftClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        // This connection is not a `PeerChannel`, which would add the release and the credential.
        let mut request = Request::new(body);
        request.metadata_mut().insert(RELEASE_HEADER, AsciiMetadataValue::from_static(OWN_RELEASE));
        braid_common::peer_credential::present(request.metadata_mut().as_mut());
        match client.stream(request).await {
            Ok(_) => "the remote side closed the stream".into(),
            Err(status) => format!("{:?}: {}", status.code(), explain(&status)),
        }
    }

    async fn next_frame(&self) -> RaftFrame {
        loop {
            match self.take_frame() {
                Some(frame) => return frame,
                None => self.wanted.notified().await,
            }
        }
    }

    fn take_frame(&self) -> Option<RaftFrame> {
        let mut queue = self.queue.lock();
        let contents = queue.pop()?;
        let frame = RaftFrame {
            cluster_id: self.cluster.0,
            domain: self.key.domain as i32,
            from_host: self.key.from,
            to_host: self.key.to,
            from_incarnation: queue.incarnation,
            ..contents
        };
        self.sent.bytes.increment(frame.encoded_len() as u64);
        Some(frame)
    }
}

impl RaftSendQueue {
    fn push(&mut self, frame: RaftFrame, size: usize) -> bool {
        if self.incarnation != frame.from_incarnation {
            *self = RaftSendQueue { incarnation: frame.from_incarnation, ..RaftSendQueue::default() };
        }
        if let Some(support) = frame.support {
            self.support = Some(merge(self.support, support));
        }
        self.round = self.round.max(frame.round);
        self.round_response = frame.round_response.or(self.round_response);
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

    /// The contents of the next frame, if there are any.
    fn pop(&mut self) -> Option<RaftFrame> {
        let (support, round_response) = (self.support.take(), self.round_response.take());
        let (round, messages) = (std::mem::take(&mut self.round), self.pop_messages());
        let has_any = !messages.is_empty() || support.is_some() || round != 0 || round_response.is_some();
        has_any.then(|| RaftFrame { messages, support, round, round_response, ..RaftFrame::default() })
    }

    fn pop_messages(&mut self) -> Vec<RaftMessage> {
        if self.bytes <= FRAME_BYTES && self.messages.len() <= FRAME_MESSAGES {
            self.bytes = 0;
            return Vec::from(std::mem::take(&mut self.messages));
        }
        let (mut count, mut bytes) = (0, 0);
        for size in self.messages.iter().take(FRAME_MESSAGES).map(size) {
            if count > 0 && bytes + size > FRAME_BYTES {
                break;
            }
            (count, bytes) = (count + 1, bytes + size);
        }
        self.bytes -= bytes;
        self.messages.drain(..count).collect()
    }
}

/// Combines two messages about support. The newest request and the newest grant include what the older ones said.
fn merge(earlier: Option<Support>, later: Support) -> Support {
    let Some(earlier) = earlier else { return later };
    let grant = if later.grant_seq == 0 { earlier } else { later };
    Support { request_seq: earlier.request_seq.max(later.request_seq), fitness: later.fitness, ..grant }
}

fn size(message: &RaftMessage) -> usize {
    message.message.len() + message.start.len() + message.end.len() + MESSAGE_OVERHEAD
}

/// Whether the message alone exceeds the receiver's limit, which would end the call.
fn size_exceeds(message: &RaftMessage) -> bool {
    size(message) > MESSAGE_BYTES_MAX - 1024
}

#[cfg(test)]
mod tests;
