//! The responses of a stream that have not been sent yet: bounded, and in order.
//!
//! - Events are accepted while there is room. Responses to the client's own requests are always accepted, because no requests are read
//!   while there is no room.
//! - Consecutive historical events of the same watch share a response. So do later events when responses pile up.
//! - A response that is too large for the client is sent in fragments, directly after each other.
//! - While a report on all watches is being prepared, newer events wait behind it (*held*), so that the revisions a client sees never go
//!   back.

use std::collections::VecDeque;

use crate::watch::batch::EncodedWatchEvents;
use crate::watch::session::SessionLimits;
use crate::watch::wire::WatchWireResponse;

/// Maximum number of revisions in a response. A little more than etcd's 1,000, whose tests expect the newest revision in every
/// header of a history that is one longer.
pub const REVISIONS_MAX: u32 = 1_024;
/// If this many revisions are waiting for a watch, or this many responses for the client, revisions share responses.
pub const PILE: usize = 8;
/// Beyond this size, a response accepts no more revisions.
const JOINED_BYTES_MAX: usize = 256 << 10;
/// Bytes of events that may wait while memory is short.
const TIGHT_BYTES_MAX: usize = 32 << 10;

/// Events of one or more revisions for one watch.
pub struct WatchDelivery {
    pub watch_id: i64,
    /// The revision of the last event.
    pub revision: i64,
    pub revisions: u32,
    /// The encoded events; at least one.
    pub events: EncodedWatchEvents,
    /// Whether the client accepts fragments.
    pub fragment: bool,
    /// Whether the events may share a response with other revisions, because the watch is catching up.
    pub past: bool,
    /// Whether the watch was created after the report that is being prepared.
    pub late: bool,
}

struct QueuedResponse {
    response: WatchWireResponse,
    /// The number of revisions of the response's events; 0 if no more may be added.
    revisions: u32,
}

/// The responses to be sent.
pub struct WatchOutbox {
    limits: SessionLimits,
    /// Whether memory is short.
    pub is_tight: bool,
    queue: VecDeque<QueuedResponse>,
    /// Responses that wait behind a report.
    behind: VecDeque<QueuedResponse>,
    /// Events above this revision are held back.
    hold: Option<i64>,
    /// Bytes of events in both queues.
    bytes: usize,
    /// The highest revision of a response with events, or of a progress notification, in `queue`.
    newest: i64,
}

impl WatchOutbox {
    pub fn new(limits: SessionLimits) -> Self {
        Self {
            limits,
            is_tight: false,
            queue: VecDeque::new(),
            behind: VecDeque::new(),
            hold: None,
            bytes: 0,
            newest: 0,
        }
    }

    /// How many more responses a source may add.
    pub fn room(&self) -> usize {
        if self.bytes >= self.bytes_max() {
            return 0;
        }
        self.limits.responses_max.saturating_sub(self.queue.len() + self.behind.len())
    }

    /// Bytes of waiting events.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether enough has been sent for a source to offer again what did not fit.
    pub fn has_drained(&self) -> bool {
        self.bytes <= self.bytes_max() / 2 && self.room() >= self.limits.responses_max / 2
    }

    /// Adds a progress notification. Call this only while nothing is held. Later reports must not have a lower revision.
    pub fn push_progress(&mut self, response: WatchWireResponse) {
        self.newest = self.newest.max(response.revision);
        self.push_control(response);
    }

    /// The highest revision in responses with events, and in notifications, that precede a report made now.
    pub fn newest(&self) -> i64 {
        self.newest
    }

    /// From now on, events above `revision`, and answers, wait for [`WatchOutbox::release`].
    pub fn hold(&mut self, revision: i64) {
        self.hold = Some(revision);
    }

    /// Sends `report`, if there is one, and then what was held.
    pub fn release(&mut self, report: Option<WatchWireResponse>) {
        self.hold = None;
        self.queue.extend(report.map(|response| QueuedResponse { response, revisions: 0 }));
        for queued in &self.behind {
            self.newest = self.newest.max(newest_event(&queued.response));
        }
        self.queue.append(&mut self.behind);
    }

    /// Adds a response without events.
    pub fn push_control(&mut self, response: WatchWireResponse) {
        let queue = if self.hold.is_some() { &mut self.behind } else { &mut self.queue };
        queue.push_back(QueuedResponse { response, revisions: 0 });
    }

    /// Adds events.
    pub fn deliver(&mut self, delivery: WatchDelivery) {
        self.bytes += delivery.events.bytes.len();
        let held = self.hold.is_some_and(|revision| delivery.late || delivery.revision > revision);
        let queue = if held { &mut self.behind } else { &mut self.queue };
        if !held {
            self.newest = self.newest.max(delivery.revision);
        }
        if (delivery.past || queue.len() >= PILE)
            && let Some(last) = queue.back_mut()
            && last.takes(&delivery)
        {
            last.join(delivery);
            return;
        }
        let fragment_bytes = delivery.fragment.then_some(self.limits.fragment_bytes);
        let response = WatchWireResponse {
            watch_id: delivery.watch_id,
            revision: delivery.revision,
            events: delivery.events.bytes.clone(),
            ..Default::default()
        };
        match fragment_bytes {
            Some(bytes_max) if delivery.events.events > 1 && response.len_max() >= bytes_max => {
                queue.extend(fragments(response, delivery.events, bytes_max));
            }
            _ => queue.push_back(QueuedResponse { response, revisions: delivery.revisions }),
        }
    }

    /// Up to which size revisions may be combined into one response.
    pub fn joined_bytes_max(&self) -> usize {
        JOINED_BYTES_MAX.min(self.limits.fragment_bytes / 2)
    }

    pub fn next(&mut self) -> Option<WatchWireResponse> {
        let response = self.queue.pop_front()?.response;
        self.bytes -= response.events_len();
        Some(response)
    }

    fn bytes_max(&self) -> usize {
        if self.is_tight { self.limits.bytes_max.min(TIGHT_BYTES_MAX) } else { self.limits.bytes_max }
    }
}

impl QueuedResponse {
    fn takes(&self, delivery: &WatchDelivery) -> bool {
        self.revisions > 0
            && self.revisions + delivery.revisions <= REVISIONS_MAX
            && self.response.watch_id == delivery.watch_id
            && self.response.events_len() + delivery.events.bytes.len() <= JOINED_BYTES_MAX
    }

    fn join(&mut self, delivery: WatchDelivery) {
        self.revisions += delivery.revisions;
        self.response.revision = delivery.revision;
        self.response.more.push(delivery.events.bytes);
    }
}

fn newest_event(response: &WatchWireResponse) -> i64 {
    if response.events.is_empty() { 0 } else { response.revision }
}

fn fragments(whole: WatchWireResponse, mut rest: EncodedWatchEvents, bytes_max: usize) -> Vec<QueuedResponse> {
    let head = WatchWireResponse { fragment: true, events: bytes::Bytes::new(), ..whole };
    // Strictly below the limit, as in etcd.
    let events_max = bytes_max.saturating_sub(head.len_max() + 1);
    let mut queued = Vec::new();
    while rest.events > 0 {
        let events = rest.split_first(events_max).bytes;
        let response = WatchWireResponse { events, fragment: rest.events > 0, ..head.clone() };
        queued.push(QueuedResponse { response, revisions: 0 });
    }
    queued
}
