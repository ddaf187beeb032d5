//! What is measured of a watch stream: the load of its watches, and etcd's metrics of the send loop.

use std::sync::{Arc, LazyLock};

use braid_insight::load::{RequestUsage, SampleLabels};
use braid_proto::key::KeyRange;
use prometheus::{Histogram, register_histogram};
use rustc_hash::FxHashMap;
use tokio::time::Instant;

use crate::auth::watch_authorizer::WatchAuthorizer;
use crate::metrics::call_metrics::etcd_buckets;
use crate::request_recorder::{ClientLoadRecorder, annotate};
use crate::user_range::user_range;
use crate::watch::SubscriptionId;
use crate::watch::batch::count_events;
use crate::watch::wire::WatchWireResponse;

/// A stream times one in so many responses with events. All threads share the histograms, and one put may go to thousands of watches.
const TIMED_EVERY: u8 = 16;

static HISTOGRAMS: LazyLock<[Histogram; 4]> = LazyLock::new(|| {
    [
        (
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
            "Seconds to send a response with events.",
        ),
        ("etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds", "Seconds to send an event."),
        (
            "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
            "Seconds to send a response to a request.",
        ),
        ("etcd_debugging_server_watch_send_loop_progress_duration_seconds", "Seconds to send a progress notification."),
    ]
    .map(|(name, text)| register_histogram!(name, text, etcd_buckets()).expect("the name is fine and taken once"))
});

/// Makes the histograms visible before anything is counted.
pub fn register() {
    LazyLock::force(&HISTOGRAMS);
}

/// Times responses from when the connection takes one until it asks for the next. That is long if the client reads slowly.
#[derive(Default)]
pub struct SendTimer {
    sending: Option<(Instant, WatchResponseKind)>,
    /// Responses with events since the last one that was timed.
    untimed: u8,
}

enum WatchResponseKind {
    Events(usize),
    Control,
    Progress,
}

impl SendTimer {
    /// The connection takes `response`.
    pub fn begin(&mut self, response: &WatchWireResponse) {
        let content = if !response.events.is_empty() {
            self.untimed = (self.untimed + 1) % TIMED_EVERY;
            if self.untimed != 1 {
                return;
            }
            WatchResponseKind::Events(
                response.more.iter().chain([&response.events]).map(|events| count_events(events)).sum(),
            )
        } else if response.created || response.canceled {
            WatchResponseKind::Control
        } else {
            WatchResponseKind::Progress
        };
        self.sending = Some((Instant::now(), content));
    }

    /// Records how long the last response took to send. Call this when the connection asks for the next response.
    pub fn end(&mut self) {
        let Some((begun, content)) = self.sending.take() else { return };
        let ([events, per_event, control, progress], seconds) = (&*HISTOGRAMS, begun.elapsed().as_secs_f64());
        match content {
            WatchResponseKind::Events(count) => {
                events.observe(seconds);
                per_event.observe(seconds / count as f64);
            }
            WatchResponseKind::Control => control.observe(seconds),
            WatchResponseKind::Progress => progress.observe(seconds),
        }
    }
}

/// Counts what the watches of a stream are sent.
pub struct WatchLoad {
    /// `None` if nothing is recorded.
    meter: Option<Arc<ClientLoadRecorder>>,
    viewer: Option<Arc<WatchAuthorizer>>,
    ranges: FxHashMap<SubscriptionId, Box<KeyRange>>,
}

impl WatchLoad {
    /// For the stream that the current call opens.
    pub fn new(viewer: Option<Arc<WatchAuthorizer>>) -> Self {
        Self { meter: annotate::meter(), viewer, ranges: FxHashMap::default() }
    }

    pub fn insert(&mut self, id: SubscriptionId, range: &KeyRange) {
        if self.meter.is_some() {
            self.ranges.insert(id, Box::new(range.clone()));
        }
    }

    pub fn remove(&mut self, id: SubscriptionId) {
        self.ranges.remove(&id);
    }

    /// Counts `seconds` in which the client has not read the stream, while `bytes` waited.
    pub fn count_unread(&self, seconds: u64, bytes: usize) {
        if let Some(meter) = &self.meter {
            let user = self.viewer.as_ref().and_then(|viewer| viewer.name());
            meter.add_unread(user.as_deref().unwrap_or_default(), seconds, bytes as u64);
        }
    }

    /// Counts what was queued for a watch, if it is sampled.
    pub fn count(&self, id: SubscriptionId, queued: RequestUsage) {
        let usage = RequestUsage { is_watch: true, ..queued };
        if usage.requests > 0
            && let Some(meter) = &self.meter
            && let Some(weight) = meter.sample(&usage)
            && let Some(range) = self.ranges.get(&id)
        {
            let ((key, range_end), user) = (user_range(range), self.viewer.as_ref().and_then(|viewer| viewer.name()));
            let (client, user) = (meter.host(), user.as_deref().unwrap_or_default());
            meter.add(
                &SampleLabels { client, user, method: "Watch", key: &key, range_end: &range_end },
                &[],
                &usage,
                weight,
            );
        }
    }
}
