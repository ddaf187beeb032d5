//! Records which calls are slow or fail, which clients cause the load, and what each quota's keys are used for.
//!
//! The client port begins a [`CallRecording`] with each call, and lends it to the thread while the call is polled. Services [`annotate`] in
//! it what the call is about, and the regions' client where its time goes ([`trace`]). A call that is served, and neither slow nor
//! sampled ([`braid_insight::load`]), takes no lock here, and allocates only for a transaction with several keys.

pub mod annotate;
mod conflict;
pub mod quota_counters;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_insight::load::{self, LoadSketches, NAME_BYTES_MAX, RequestUsage, SampleLabels, cut, cut_text};
use braid_insight::slow_requests::{RequestPhase, SlowestRequests, fit};
use braid_proto::pb::{Failure, LoadSources, SlowRequest};
use braid_store_client::trace::{self, RequestTrace};
use braid_world::clocks::MonotonicTime;
use bytes::Bytes;
use parking_lot::Mutex;
use tonic::Code;

use crate::config::ProxyConfig;
use crate::metrics::call_metrics::{MeasuredCall, code_name};
use annotate::CallAnnotations;
use quota_counters::{QuotaCounters, QuotaUse};

/// What a proxy has recorded in the current step.
pub struct RequestRecorder {
    is_on: bool,
    slow_us_min: u64,
    slowest: Mutex<SlowestRequests>,
    sketches: Mutex<LoadSketches>,
    /// A copy of [`LoadSketches::stride`].
    stride: AtomicU64,
    connections: AtomicU64,
    quotas: Arc<QuotaCounters>,
}

impl RequestRecorder {
    /// Has recorded nothing yet.
    pub fn new(config: &ProxyConfig, quotas: Arc<QuotaCounters>) -> Arc<Self> {
        Arc::new(Self {
            is_on: config.record_requests,
            slow_us_min: u64::try_from(config.slow_request.as_micros()).unwrap_or(u64::MAX),
            slowest: Mutex::default(),
            sketches: Mutex::default(),
            stride: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            quotas,
        })
    }

    /// Takes the slowest requests and the busiest sources since the last call.
    pub fn take(&self) -> (Vec<SlowRequest>, LoadSources) {
        let slowest = std::mem::take(&mut *self.slowest.lock());
        let sketches = std::mem::take(&mut *self.sketches.lock());
        self.stride.store(0, Ordering::Relaxed);
        (slowest.into_requests(), sketches.into_sources())
    }

    /// The meter for a new connection; `None` if nothing is recorded.
    pub fn meter(self: &Arc<Self>, address: &str) -> Option<Arc<ClientLoadRecorder>> {
        self.is_on.then(|| {
            let serial = AtomicU64::new(self.connections.fetch_add(1 << 32, Ordering::Relaxed));
            let with_port = address.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
            let host = with_port.map_or(address, |(host, _)| host).to_owned();
            Arc::new(ClientLoadRecorder { requests: Arc::clone(self), host, serial })
        })
    }
}

/// Records the load of one connection.
pub struct ClientLoadRecorder {
    requests: Arc<RequestRecorder>,
    host: String,
    /// See [`load::weight`].
    serial: AtomicU64,
}

impl ClientLoadRecorder {
    /// The client's host. Its port is left out, because programs spread their calls over connections.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The weight of `usage`, if it is sampled.
    pub fn sample(&self, usage: &RequestUsage) -> Option<u64> {
        let serial = self.serial.fetch_add(1, Ordering::Relaxed);
        load::weight(usage.cost(), self.requests.stride.load(Ordering::Relaxed), serial)
    }

    /// Counts a sample. `other_keys` are those of a transaction, beside the one in `names`.
    pub fn add(&self, names: &SampleLabels<'_>, other_keys: &[Bytes], usage: &RequestUsage, weight: u64) {
        let mut sketches = self.requests.sketches.lock();
        sketches.add(names, usage, weight);
        other_keys.iter().for_each(|key| sketches.add_key(&SampleLabels { key, ..*names }, usage, weight));
        self.requests.stride.store(sketches.stride(), Ordering::Relaxed);
    }

    /// Counts a watch stream of `user` that was not read for `seconds`, in which `bytes` waited.
    pub fn add_unread(&self, user: &str, seconds: u64, bytes: u64) {
        let names = SampleLabels { client: &self.host, user, method: "Watch", ..SampleLabels::default() };
        self.requests.sketches.lock().add_unread(&names, seconds, bytes);
    }

    /// Counts a call that a limit turns away with `message`, before its request is read.
    pub fn add_rejected(&self, call: &MeasuredCall, message: &str) {
        call.explain(Code::ResourceExhausted, message, || Failure { client: self.host.clone(), ..Failure::default() });
    }
}

/// What is known about a call in progress. Empty if it is not recorded, or has ended.
#[derive(Default)]
pub struct CallRecording {
    trace: Option<RequestTrace>,
    annotations: Option<CallAnnotations>,
    /// The console's requests do not count as load, or they would top the list that it shows. Slow and failed ones are recorded.
    is_console: bool,
}

impl CallRecording {
    /// Begins to record `call`. Without a `meter` it is only traced, for admission control.
    pub fn begin(meter: Option<&Arc<ClientLoadRecorder>>, call: &MeasuredCall, is_console: bool) -> Self {
        let annotations = meter.map(|meter| CallAnnotations::new(Arc::clone(meter), call.name().1));
        Self { trace: Some(RequestTrace::new(call.begun())), annotations, is_console }
    }

    /// Runs a part of the call.
    pub fn enter<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let Self { trace, annotations, .. } = self;
        if trace.is_none() {
            return work();
        }
        trace::enter(trace, || annotate::enter(annotations, work))
    }

    /// The call has ended with `code` and `message`, or its stream of responses begins.
    pub fn end(&mut self, call: &MeasuredCall, code: Code, message: &str) {
        let (Some(trace), Some(annotations)) = (self.trace.take(), self.annotations.take()) else { return };
        let took_us = if call.is_mostly_idle() { 0 } else { trace.elapsed_us() };
        call.observe_request(annotations.is_write, code, took_us);
        call.explain(code, message, || Failure {
            client: annotations.meter.host.clone(),
            user: cut_text(annotations.user.as_deref().unwrap_or_default()),
            prefix: Bytes::copy_from_slice(load::prefix(&annotations.key)),
            is_mistake: annotations.is_over_quota,
            store_id: trace.longest.map_or(0, |(_, _, store)| store.0),
            ..Failure::default()
        });
        if !call.is_load() {
            return;
        }
        let usage = RequestUsage {
            requests: 1,
            keys: annotations.response.keys,
            further_puts: annotations.response.puts.saturating_sub(1),
            bytes: annotations.request_bytes + annotations.response.bytes,
            took_us,
            scan_us: if annotations.range_end.is_empty() { 0 } else { trace.phases.read_us },
            is_write: annotations.is_write,
            is_conflict: annotations.is_write
                && (annotations.has_failed_comparison || trace.phases.lock_us > took_us / 2),
            is_watch: false,
        };
        if !self.is_console {
            annotations.count(&usage);
        }
        let requests = &annotations.meter.requests;
        if annotations.is_permitted {
            let (received_bytes, sent_bytes) = (annotations.request_bytes, annotations.response.bytes);
            let failures = u64::from(!call.is_served(code));
            requests
                .quotas
                .add(annotations.quota_key(), QuotaUse { requests: 1, failures, received_bytes, sent_bytes });
        }
        if took_us > requests.slow_us_min {
            let details = || details(&annotations, &trace, took_us, code);
            let user = cut_text(annotations.user.as_deref().unwrap_or_default());
            requests.slowest.lock().offer(&annotations.meter.host, &user, annotations.method, took_us, details);
        }
    }
}

fn details(annotations: &CallAnnotations, trace: &RequestTrace, took_us: u64, code: Code) -> SlowRequest {
    let (region_id, store_id) = trace.longest.map_or((0, 0), |(_, region, store)| (region.0, store.0));
    SlowRequest {
        unix_ms: MonotonicTime::monotonic().0 / 1_000_000,
        phases: Some(fit(&trace.phases, took_us, RequestPhase::Proxy)),
        code: code_name(code).to_owned(),
        // Copies, because the keys share their memory with the values of the request.
        key: Bytes::copy_from_slice(cut(&annotations.key)),
        range_end: Bytes::copy_from_slice(cut(&annotations.range_end)),
        is_key_cut: annotations.key.len().max(annotations.range_end.len()) > NAME_BYTES_MAX,
        region_id,
        store_id,
        region_requests: trace.region_requests,
        response_keys: annotations.response.keys,
        response_bytes: annotations.response.bytes,
        ..SlowRequest::default()
    }
}
