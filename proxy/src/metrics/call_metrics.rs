//! Counts gRPC calls by service, method and code, with the metric names that etcd's dashboards use, and with the names of codes in Go's
//! gRPC. If the client cancels a call, its code is `Canceled`. Messages are counted as well.
//!
//! - Counters are looked up once and kept, so a call costs two map lookups and a few atomic additions. Calls of unknown methods share their
//!   counters, so that clients cannot fill the memory with invented names.
//! - Durations are also counted in place, because there could be millions of samples between two scrapes.
//! - A rate does not show a counter that appears with the value 1. So the counters in alert rules exist from the start, with 0: the codes
//!   in [`WATCHED`], for calls that clients commonly make. All others appear when they are first needed.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use braid_common::budget;
use braid_insight::calls::{CallKind, CallRecorder, RecordedOutcome};
use braid_proto::error;
use braid_proto::pb::Failure;
use braid_store_client::deadline::timeout_of;
use http::{HeaderMap, HeaderName, HeaderValue};
use metrics::{Counter, Label};
use prometheus::{Histogram, HistogramVec, register_histogram_vec};
use tokio::time::Instant;
use tonic::{Code, Status};

const STARTED: &str = "grpc_server_started_total";
/// Calls that have ended.
const HANDLED: &str = "grpc_server_handled_total";
/// Messages from clients and to clients. A call without streams has one of each, unless it fails.
const RECEIVED: &str = "grpc_server_msg_received_total";
const SENT: &str = "grpc_server_msg_sent_total";
/// Calls that were started, by whether they have streams, and by the version of the client.
const BY_CLIENT: &str = "etcd_server_client_requests_total";
/// The metadata in which etcd's Go client sends its version.
static CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");
/// The values of its label. etcd takes any text, with which clients can fill its memory.
const VERSIONS: [&str; 11] = ["unknown", "3.0", "3.1", "3.2", "3.3", "3.4", "3.5", "3.6", "3.7", "3.8", "3.9"];
/// Duration of calls, from their headers to the end of the response. The buckets are the same as etcd's.
static HANDLING: LazyLock<HistogramVec> = LazyLock::new(|| {
    let text = "Latency of gRPC calls in seconds, from request headers to the end of the response.";
    let registered = register_histogram_vec!("grpc_server_handling_seconds", text, &LABELS);
    registered.expect("the name is fine and taken once")
});
/// The same for the calls that etcd applies to its data, by its names for them.
static REQUESTS: LazyLock<HistogramVec> = LazyLock::new(|| {
    let (name, text) = ("etcd_server_request_duration_seconds", "Request latency in seconds.");
    register_histogram_vec!(name, text, &["type", "success"], etcd_buckets()).expect("the name is fine and taken once")
});
const LABELS: [&str; 3] = ["grpc_service", "grpc_method", "grpc_type"];
/// The names of codes 0 to 16 in Go's gRPC.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
/// Success, and the codes that etcd's alert rules count as failures.
const WATCHED: [Code; 8] = [
    Code::Ok,
    Code::Unknown,
    Code::DeadlineExceeded,
    Code::ResourceExhausted,
    Code::FailedPrecondition,
    Code::Internal,
    Code::Unavailable,
    Code::DataLoss,
];
/// A client that gives up sooner, or allows less time, cannot expect an answer.
const CLIENT_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// Services that clients commonly call; of all others, only these methods.
const USUAL: [&str; 5] =
    ["etcdserverpb.KV", "etcdserverpb.Watch", "etcdserverpb.Lease", "v3lockpb.Lock", "v3electionpb.Election"];
const USUAL_METHODS: [&str; 2] = ["MemberList", "Status"];

/// Calls that are idle most of the time, waiting for events.
const RESTING: [&str; 5] = ["Watch", "LeaseKeepAlive", "Observe", "Lock", "Campaign"];

/// Calls that wait for their turn under load. Watches, keep-alives, locks and diagnostics do not.
const QUEUED: [&str; 9] = [
    "Range",
    "RangeStream",
    "Put",
    "DeleteRange",
    "Txn",
    "LeaseGrant",
    "LeaseRevoke",
    "LeaseTimeToLive",
    "LeaseLeases",
];

/// Methods of the services on the client port.
const METHODS: [(&str, &[&str]); 9] = [
    ("etcdserverpb.KV", &["Range", "RangeStream", "Put", "DeleteRange", "Txn", "Compact"]),
    ("etcdserverpb.Watch", &["Watch"]),
    ("etcdserverpb.Lease", &["LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"]),
    ("etcdserverpb.Cluster", &["MemberAdd", "MemberRemove", "MemberUpdate", "MemberList", "MemberPromote"]),
    (
        "etcdserverpb.Maintenance",
        &["Alarm", "Status", "Defragment", "Hash", "HashKV", "Snapshot", "MoveLeader", "Downgrade"],
    ),
    (
        "etcdserverpb.Auth",
        &[
            "AuthEnable",
            "AuthDisable",
            "AuthStatus",
            "Authenticate",
            "UserAdd",
            "UserGet",
            "UserList",
            "UserDelete",
            "UserChangePassword",
            "UserGrantRole",
            "UserRevokeRole",
            "RoleAdd",
            "RoleGet",
            "RoleList",
            "RoleDelete",
            "RoleGrantPermission",
            "RoleRevokePermission",
        ],
    ),
    ("v3lockpb.Lock", &["Lock", "Unlock"]),
    ("v3electionpb.Election", &["Campaign", "Proclaim", "Leader", "Observe", "Resign"]),
    (
        "braid.Admin",
        &[
            "StoreList",
            "StoreSet",
            "StoreRemove",
            "RegionList",
            "RegionSplit",
            "RegionTransferLeader",
            "RegionPlan",
            "DryRun",
            "Scatter",
            "SchedulerList",
            "SchedulerSet",
            "QuotaList",
            "OperatorList",
            "OperatorCancel",
            "Balance",
            "Heat",
            "Calls",
            "SlowRequests",
            "Load",
            "Events",
            "Vitals",
            "Health",
            "Status",
        ],
    ),
];

pub struct CallMetrics {
    methods: Vec<MethodMetrics>,
    /// Indexes into `methods`, by path.
    paths: HashMap<String, usize>,
    /// By the index into [`VERSIONS`], and by whether the call has streams.
    by_client: [[OnceLock<Counter>; 2]; VERSIONS.len()],
    /// The current step of the last hour.
    pub recent: CallRecorder,
}

/// A call in progress. It is counted once: with its code or, if this is dropped, as cancelled.
pub struct MeasuredCall {
    all: Arc<CallMetrics>,
    method: usize,
    begun: Instant,
    /// How long its client waits.
    timeout: Option<Duration>,
    ended: bool,
}

/// The index of the method that stands for all unknown ones.
const UNKNOWN: usize = 0;

struct MethodMetrics {
    service: &'static str,
    name: &'static str,
    kind: StreamingKind,
    /// Its series in the last hour.
    series: Option<CallKind>,
    /// See [`MeasuredCall::is_mostly_idle`].
    is_mostly_idle: bool,
    /// See [`MeasuredCall::is_queued`].
    is_queued: bool,
    /// See [`MeasuredCall::is_load`].
    is_load: bool,
    /// By whether the call writes, and whether it succeeded.
    requests: [[OnceLock<Option<Histogram>>; 2]; 2],
    started: OnceLock<Counter>,
    received: OnceLock<Counter>,
    sent: OnceLock<Counter>,
    handling: OnceLock<Histogram>,
    handled: [OnceLock<Counter>; CODES.len()],
}

impl CallMetrics {
    /// Metrics that have counted nothing yet.
    pub fn new() -> Self {
        let mut methods = vec![MethodMetrics::new("unknown", "unknown")];
        let mut paths = HashMap::new();
        for (service, names) in METHODS {
            for name in names {
                paths.insert(format!("/{service}/{name}"), methods.len());
                methods.push(MethodMetrics::new(service, name));
            }
        }
        methods.iter().filter(|method| method.is_usual()).for_each(MethodMetrics::register);
        let all = Self { methods, paths, by_client: Default::default(), recent: CallRecorder::default() };
        [false, true].into_iter().for_each(|streams| all.by_client(None, streams).increment(0));
        all
    }

    /// The same, but no call goes into the last hour unless `is_recorded`.
    pub fn with_series(mut self, is_recorded: bool) -> Self {
        self.methods.iter_mut().for_each(|method| method.series = method.series.filter(|_| is_recorded));
        self
    }

    /// Whether calls of `path` wait for their turn under load.
    pub fn is_queued(&self, path: &str) -> bool {
        self.paths.get(path).is_some_and(|index| self.methods[*index].is_queued)
    }

    pub fn start(self: &Arc<Self>, path: &str, headers: &HeaderMap) -> MeasuredCall {
        let index = self.paths.get(path).copied().unwrap_or(UNKNOWN);
        let method = &self.methods[index];
        method.started().increment(1);
        self.by_client(headers.get(&CLIENT_VERSION), method.kind != StreamingKind::Unary).increment(1);
        if method.kind != StreamingKind::BothStream {
            method.received().increment(1);
        }
        MeasuredCall {
            all: Arc::clone(self),
            method: index,
            begun: Instant::now(),
            timeout: timeout_of(headers),
            ended: false,
        }
    }

    fn by_client(&self, version: Option<&HeaderValue>, streams: bool) -> &Counter {
        let version = match version.map(HeaderValue::as_bytes) {
            Some([b'3', b'.', minor @ b'0'..=b'9']) => 1 + usize::from(minor - b'0'),
            _ => 0,
        };
        self.by_client[version][usize::from(streams)].get_or_init(|| {
            let kind = if streams { "stream" } else { "unary" };
            metrics::counter!(BY_CLIENT, "client_api_version" => VERSIONS[version], "type" => kind)
        })
    }
}

impl MeasuredCall {
    pub fn end(mut self, code: Code) {
        self.count(code);
    }

    pub fn begun(&self) -> Instant {
        self.begun
    }

    /// Whether it is the work of an application, rather than that of an operator.
    pub fn is_load(&self) -> bool {
        self.all.methods[self.method].is_load
    }

    /// Counts it in `etcd_server_request_duration_seconds`, if etcd would.
    pub fn observe_request(&self, is_write: bool, code: Code, took_us: u64) {
        let (method, success) = (&self.all.methods[self.method], code == Code::Ok);
        let histogram = method.requests[usize::from(is_write)][usize::from(success)].get_or_init(|| {
            let name = method.request_type(is_write)?;
            Some(REQUESTS.with_label_values(&[name.as_str(), if success { "true" } else { "false" }]))
        });
        if let Some(histogram) = histogram {
            histogram.observe(took_us as f64 / 1e6);
        }
    }

    /// Tells the last hour why it ends with `code` and `message`, unless it was served. `names` has its client, prefix and store,
    /// and may blame the client.
    pub fn explain(&self, code: Code, message: &str, names: impl FnOnce() -> Failure) {
        let method = &self.all.methods[self.method];
        let Some(series) = method.series.filter(|_| !method.is_served(code)) else { return };
        let reason = reason(code, message).to_owned();
        let is_hasty = self.timeout.is_some_and(|timeout| timeout < CLIENT_TIMEOUT_MIN);
        let is_impatient = is_hasty || (code == Code::Cancelled && self.took() < CLIENT_TIMEOUT_MIN);
        let names = names();
        let is_mistake = names.is_mistake || is_client_error(code, message, is_impatient);
        let failure = Failure { code: code_name(code).to_owned(), reason, is_mistake, calls: 1, ..names };
        self.all.recent.explain(series, failure);
    }

    /// Whether it has succeeded if it ends with `code`.
    pub fn is_served(&self, code: Code) -> bool {
        self.all.methods[self.method].is_served(code)
    }

    /// The time since its start.
    pub fn took(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Its service and method.
    pub fn name(&self) -> (&'static str, &'static str) {
        let method = &self.all.methods[self.method];
        (method.service, method.name)
    }

    /// Whether its response is a stream, which may end long after it has begun.
    pub fn streams(&self) -> bool {
        self.all.methods[self.method].kind != StreamingKind::Unary
    }

    /// Counts the client's messages; `None` if there is only one, which is already counted.
    pub fn received(&self) -> Option<Counter> {
        let method = &self.all.methods[self.method];
        (method.kind == StreamingKind::BothStream).then(|| method.received().clone())
    }

    /// Counts the messages of a response that is a stream.
    pub fn sent(&self) -> Counter {
        self.all.methods[self.method].sent().clone()
    }

    /// Whether it waits for its turn under load.
    pub fn is_queued(&self) -> bool {
        self.all.methods[self.method].is_queued
    }

    /// Whether it is idle most of the time.
    pub fn is_mostly_idle(&self) -> bool {
        self.all.methods[self.method].is_mostly_idle
    }

    fn count(&mut self, code: Code) {
        self.ended = true;
        let method = &self.all.methods[self.method];
        method.handled(code).increment(1);
        if code == Code::Ok && method.kind == StreamingKind::Unary {
            method.sent().increment(1);
        }
        let took = self.took();
        method.handling().observe(took.as_secs_f64());
        if let Some(series) = method.series {
            let outcome = if method.is_served(code) {
                RecordedOutcome::Served((!method.is_mostly_idle).then_some(took))
            } else if code == Code::Cancelled || WATCHED.contains(&code) {
                RecordedOutcome::Error
            } else {
                RecordedOutcome::Rejected
            };
            self.all.recent.record(series, outcome);
        }
    }
}

impl Drop for MeasuredCall {
    fn drop(&mut self) {
        if !self.ended {
            self.count(Code::Cancelled);
        }
    }
}

impl Default for CallMetrics {
    fn default() -> Self {
        Self::new()
    }
}

/// The name of `code` in Go's gRPC.
pub fn code_name(code: Code) -> &'static str {
    CODES[code as usize % CODES.len()]
}

/// What may be shown of an error's message. Only fixed texts are, because others may contain keys.
fn reason(code: Code, message: &str) -> &str {
    match message.split_once(": ") {
        Some(("etcdserver", text)) => text,
        Some(("election" | "mutex", _)) => message,
        _ if lacks_memory(code, message) => "not enough memory",
        _ => "",
    }
}

fn lacks_memory(code: Code, message: &str) -> bool {
    message.starts_with("braid: ") && budget::is_rejection(&Status::new(code, message))
}

/// Whether the client is at fault for a call that has failed. The code alone does not say so.
fn is_client_error(code: Code, message: &str, is_impatient: bool) -> bool {
    match code {
        Code::Cancelled | Code::DeadlineExceeded => is_impatient,
        Code::Unavailable => is_impatient && message == error::TIMEOUT.message,
        // Unless the server lacks space, time or memory, this client asks for too much at once.
        Code::ResourceExhausted => !message.starts_with("etcdserver: ") && !lacks_memory(code, message),
        // As in etcd, this is also the code of routine answers, such as that an election has no leader.
        Code::Unknown => !message.starts_with("etcdserver: ") && !message.starts_with("braid: "),
        Code::Internal => message.starts_with("failed to decode Protobuf message"),
        Code::DataLoss => false,
        _ => true,
    }
}

/// The buckets of most of etcd's histograms: from a millisecond to eight seconds.
pub fn etcd_buckets() -> Vec<f64> {
    (0..14).map(|doublings| 0.001 * 2_f64.powi(doublings)).collect()
}

/// Which sides send a stream of messages instead of one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamingKind {
    Unary,
    ServerStreams,
    BothStream,
}

impl StreamingKind {
    fn of(method: &str) -> Self {
        match method {
            "Watch" | "LeaseKeepAlive" => Self::BothStream,
            "RangeStream" | "Snapshot" | "Observe" => Self::ServerStreams,
            _ => Self::Unary,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::ServerStreams => "server_stream",
            Self::BothStream => "bidi_stream",
        }
    }
}

impl MethodMetrics {
    fn new(service: &'static str, name: &'static str) -> Self {
        let (kind, rests) = (StreamingKind::of(name), RESTING.contains(&name));
        let (is_load, requests) = (USUAL.contains(&service) || name == "Authenticate", Default::default());
        let (started, received, sent, handling) = Default::default();
        let series = CallKind::of(service, name);
        Self {
            service,
            name,
            kind,
            series,
            is_mostly_idle: rests,
            is_queued: QUEUED.contains(&name),
            is_load,
            requests,
            started,
            received,
            sent,
            handling,
            handled: Default::default(),
        }
    }

    /// etcd's name for its requests.
    fn request_type(&self, is_write: bool) -> Option<String> {
        let name = match self.name {
            "Txn" if !is_write => "ReadonlyTxn",
            "Compact" => "Compaction",
            "Range" | "Put" | "DeleteRange" | "Txn" | "LeaseGrant" | "LeaseRevoke" | "Alarm" => self.name,
            name if name.starts_with("Auth") => name,
            name if self.service == "etcdserverpb.Auth" => return Some(format!("Auth{name}")),
            _ => return None,
        };
        Some(name.to_owned())
    }

    /// Watches end by being cancelled, and so do waits for locks.
    fn is_served(&self, code: Code) -> bool {
        code == Code::Ok || (self.is_mostly_idle && matches!(code, Code::Cancelled | Code::DeadlineExceeded))
    }

    fn is_usual(&self) -> bool {
        USUAL.contains(&self.service) || USUAL_METHODS.contains(&self.name) && self.service.starts_with("etcdserverpb.")
    }

    /// Makes its counters visible before anything is counted.
    fn register(&self) {
        [self.started(), self.received(), self.sent()].into_iter().for_each(|counter| counter.increment(0));
        WATCHED.into_iter().for_each(|code| self.handled(code).increment(0));
    }

    fn started(&self) -> &Counter {
        self.started.get_or_init(|| metrics::counter!(STARTED, self.labels().to_vec()))
    }

    fn received(&self) -> &Counter {
        self.received.get_or_init(|| metrics::counter!(RECEIVED, self.labels().to_vec()))
    }

    fn sent(&self) -> &Counter {
        self.sent.get_or_init(|| metrics::counter!(SENT, self.labels().to_vec()))
    }

    fn handling(&self) -> &Histogram {
        self.handling.get_or_init(|| HANDLING.with_label_values(&[self.service, self.name, self.kind.label()]))
    }

    fn handled(&self, code: Code) -> &Counter {
        let code = code as usize % CODES.len();
        self.handled[code].get_or_init(|| {
            let mut labels = self.labels().to_vec();
            labels.push(Label::from_static_parts("grpc_code", CODES[code]));
            metrics::counter!(HANDLED, labels)
        })
    }

    fn labels(&self) -> [Label; 3] {
        let values = [self.service, self.name, self.kind.label()];
        std::array::from_fn(|at| Label::from_static_parts(LABELS[at], values[at]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn knows_the_methods_and_shares_one_counter_for_the_rest() {
        let calls = Arc::new(CallMetrics::new());
        let name = |path| {
            let method = &calls.methods[calls.start(path, &HeaderMap::new()).method];
            (method.service, method.name)
        };
        assert_eq!(name("/etcdserverpb.KV/Put"), ("etcdserverpb.KV", "Put"));
        assert_eq!(name("/braid.Admin/RegionSplit"), ("braid.Admin", "RegionSplit"));
        assert_eq!(name("/etcdserverpb.KV/Invented"), ("unknown", "unknown"));
    }

    #[test]
    fn the_last_hour_counts_errors_and_refusals_apart_and_times_neither() {
        let calls = Arc::new(CallMetrics::new());
        for code in [Code::Ok, Code::PermissionDenied, Code::Unavailable, Code::Cancelled] {
            calls.start("/etcdserverpb.KV/Put", &HeaderMap::new()).end(code);
        }
        drop(calls.start("/etcdserverpb.Watch/Watch", &HeaderMap::new()));
        calls.start("/braid.Admin/Calls", &HeaderMap::new()).end(Code::Ok);
        let counted = calls.recent.take().into_iter().map(|it| (it.requests, it.errors, it.refused, it.buckets));
        assert_eq!(counted.collect::<Vec<_>>(), [(4, 2, 1, vec![1]), (1, 0, 0, vec![])]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_says_who_is_at_fault() {
        let calls = Arc::new(CallMetrics::new());
        let of = |error: error::EtcdStatus| (error.code, error.message);
        let no_memory = "braid: not enough memory for this request: the server's limit for all requests is 16 MiB";
        for (method, (code, message), took_ms, expected) in [
            ("KV/Put", (Code::Ok, ""), 0, None),
            ("Watch/Watch", (Code::Cancelled, ""), 5_000, None),
            ("KV/Put", (Code::Cancelled, ""), 5_000, Some(("", false))),
            ("KV/Put", (Code::Cancelled, ""), 5, Some(("", true))),
            ("KV/Put", of(error::TIMEOUT), 5_000, Some(("request timed out", false))),
            ("KV/Put", of(error::TIMEOUT), 5, Some(("request timed out", false))),
            ("KV/Txn", of(error::TIMEOUT), 5, Some(("request timed out", true))),
            ("KV/Put", of(error::NO_LEADER), 0, Some(("no leader", false))),
            ("KV/Put", of(error::TOO_MANY_REQUESTS), 0, Some(("too many requests", false))),
            ("KV/Put", (Code::ResourceExhausted, "grpc: received message larger than max"), 0, Some(("", true))),
            ("KV/Put", (Code::ResourceExhausted, no_memory), 0, Some(("not enough memory", false))),
            ("KV/Put", (Code::Unknown, "election: no leader"), 0, Some(("election: no leader", true))),
            ("KV/Put", (Code::Unknown, "braid: the outcome is not known"), 0, Some(("", false))),
            ("KV/Put", of(error::INVALID_AUTH_TOKEN), 0, Some(("invalid auth token", true))),
            ("Lease/LeaseGrant", of(error::LEASE_EXISTS), 0, Some(("lease already exists", true))),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", HeaderValue::from_static(if method == "KV/Txn" { "5m" } else { "5S" }));
            let call = calls.start(&format!("/etcdserverpb.{method}"), &headers);
            tokio::time::advance(Duration::from_millis(took_ms)).await;
            call.explain(code, message, Failure::default);
            call.end(code);
            let failures = calls.recent.take().remove(0).failures;
            let found = failures.first().map(|failure| (failure.reason.as_str(), failure.is_mistake));
            assert_eq!(found, expected, "{method}, {code:?} after {took_ms} ms");
        }
    }

    #[test]
    fn codes_are_spelled_as_in_go() {
        // Where the two differ, and the ends of the list.
        let spelled = [(Code::Ok, "OK"), (Code::Cancelled, "Canceled"), (Code::Unauthenticated, "Unauthenticated")];
        assert!(spelled.into_iter().all(|(code, text)| CODES[code as usize] == text));
        let others = (2..CODES.len() as i32).map(|code| format!("{:?}", Code::from(code)));
        assert_eq!(others.collect::<Vec<_>>(), CODES[2..]);
    }

    #[test]
    fn messages_are_counted_where_there_is_one_and_left_to_streams() {
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let rendered = recorder.handle();
        metrics::with_local_recorder(&recorder, || {
            let calls = Arc::new(CallMetrics::new());
            let put = calls.start("/etcdserverpb.KV/Put", &HeaderMap::new());
            assert!(put.received().is_none());
            put.end(Code::Ok);
            calls.start("/etcdserverpb.KV/Put", &HeaderMap::new()).end(Code::Unavailable);
            let watch = calls.start("/etcdserverpb.Watch/Watch", &HeaderMap::new());
            watch.received().expect("it is a stream").increment(3);
            watch.sent().increment(4);
            watch.end(Code::Ok);
        });
        let page = rendered.render();
        for (name, labels, count) in [
            (RECEIVED, r#"grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_type="unary""#, 2),
            (SENT, r#"grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_type="unary""#, 1),
            (RECEIVED, r#"grpc_service="etcdserverpb.Watch",grpc_method="Watch",grpc_type="bidi_stream""#, 3),
            (SENT, r#"grpc_service="etcdserverpb.Watch",grpc_method="Watch",grpc_type="bidi_stream""#, 4),
        ] {
            let line = format!("{name}{{{labels}}} {count}");
            assert!(page.lines().any(|have| have == line), "{line} is missing in {page}");
        }
    }

    #[test]
    fn calls_are_counted_by_the_version_of_their_client() {
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            let calls = Arc::new(CallMetrics::new());
            for (method, version) in [("KV/Put", "3.5"), ("KV/Range", "3.5"), ("Watch/Watch", "3.7"), ("KV/Put", "x")] {
                let headers = HeaderMap::from_iter([(CLIENT_VERSION.clone(), HeaderValue::from_static(version))]);
                calls.start(&format!("/etcdserverpb.{method}"), &headers).end(Code::Ok);
            }
            calls.start("/etcdserverpb.KV/Put", &HeaderMap::new()).end(Code::Ok);
        });
        let page = recorder.handle().render();
        let mut series: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix(BY_CLIENT)).collect();
        series.sort_unstable();
        let expect = [
            r#"{client_api_version="3.5",type="unary"} 2"#,
            r#"{client_api_version="3.7",type="stream"} 1"#,
            r#"{client_api_version="unknown",type="stream"} 0"#,
            r#"{client_api_version="unknown",type="unary"} 2"#,
        ];
        assert_eq!(series, expect);
    }

    #[test]
    fn what_alerts_look_at_is_there_before_it_happens() {
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let rendered = recorder.handle();
        let text = metrics::with_local_recorder(&recorder, || {
            let calls = Arc::new(CallMetrics::new());
            let before = rendered.render();
            calls.start("/etcdserverpb.KV/Put", &HeaderMap::new()).end(Code::Unavailable);
            drop(calls.start("/etcdserverpb.KV/Put", &HeaderMap::new()));
            [before, rendered.render()]
        });
        let put = |code: &str, count: u32| {
            let labels = r#"grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_type="unary""#;
            format!("grpc_server_handled_total{{{labels},grpc_code=\"{code}\"}} {count}")
        };
        let has = |text: &str, line: &str| text.lines().any(|have| have == line);
        assert!(has(&text[0], &put("OK", 0)) && has(&text[0], &put("Unavailable", 0)), "{}", text[0]);
        assert!(has(&text[1], &put("Unavailable", 1)) && has(&text[1], &put("Canceled", 1)), "{}", text[1]);
        let series = text[0].lines().filter(|line| line.starts_with("grpc_server_")).count();
        assert!(series < 250, "{series} series of calls that nobody has made");
    }
}
