//! How long a request is tried, according to its metadata.
//!
//! The timeout of a request is meant for waiting: for leaders, the sequencer and earlier writes. Reading can take longer than that. A sort
//! walks all keys of its range, and a page of a busy API server has tens of megabytes. If that were cut off, the client would
//! repeat it, and the store would never catch up. So a [page](is_page) may take as long as its client allows, as in etcd. Proxy and store
//! still limit each wait for it to [`request_timeout`]. A write may wait as long for a large delete, [while that
//! advances](Timeouts::prolonged).

use std::time::Duration;

use braid_proto::election_timing;
use braid_proto::etcd::etcdserverpb::{RangeRequest, TxnRequest, request_op};
use braid_proto::pb::{ReadRequest, region_request};
use braid_proto::range::{Fetch, fetch};
use braid_world::batch;
use tokio::time::Instant;
use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::metadata::MetadataMap;

/// A request is answered this long before its caller's own timeout, so that the caller gets the reason instead of its own "deadline
/// exceeded". It is a twentieth of the timeout, but never more than this.
const MARGIN_MAX: Duration = Duration::from_millis(100);
/// See [`request_timeout`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// The longest time for a page, if its client has no deadline.
const READING_MAX: Duration = Duration::from_secs(300);
/// See [`lost_after`].
const LOST_AFTER: Duration = Duration::from_secs(5);
/// See [`Timeouts::when_partitioned`].
const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_millis(500);

/// The header with the time for which a client waits.
static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The time limit of a request. As in etcd, it is 5 s plus two election timeouts.
pub fn request_timeout() -> Duration {
    election_timing::plus_elections(REQUEST_TIMEOUT)
}

/// Whether `range` may be read for as long as its client waits. The memory budget limits its size. Serializable ranges divide their time
/// among the replicas that they try, so they may only if they sort or filter under a limit.
pub fn is_page(range: &RangeRequest) -> bool {
    !range.range_end.is_empty() && (!range.serializable || range.limit > 0 && fetch(range) == Fetch::All)
}

/// Whether `txn` reads a page or compares a range, and otherwise only reads pages and single keys.
pub fn reads_pages(txn: &TxnRequest) -> bool {
    let mut has_page = txn.compare.iter().any(|compare| !compare.range_end.is_empty());
    let is_limited = txn.success.iter().chain(&txn.failure).all(|op| {
        let Some(request_op::Request::RequestRange(range)) = &op.request else { return false };
        has_page |= is_page(range);
        range.range_end.is_empty() || is_page(range)
    });
    is_limited && has_page
}

/// A region that has not answered anyone for this long counts as lost, and requests stop waiting for it. Elections take less, even on a
/// busy machine.
pub fn lost_after() -> Duration {
    election_timing::plus_elections(LOST_AFTER)
}

/// How long something may take if its caller waits for `timeout`, and should still get the answer.
pub fn in_time_for(timeout: Duration) -> Duration {
    timeout.saturating_sub((timeout / 20).min(MARGIN_MAX))
}

/// A request's deadline, and the other limits on its waits. Permissions are in the request's [context](crate::RequestContext).
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// When the request must have been answered.
    pub deadline: Instant,
    /// Metadata `hasleader`: without a leader the error is "no leader" instead of a timeout.
    pub require_leader: bool,
    /// See [`Self::when_partitioned`].
    pub leader_by: Option<Instant>,
    /// See [`Self::reading`].
    pub pages_by: Option<Instant>,
    /// See [`Self::renewed`].
    pub step_ms: u32,
    /// How long the client waits beyond the deadline.
    pub spare_ms: u32,
}

impl Timeouts {
    /// The limits of a request that has just arrived: the client's `grpc-timeout` or `timeout_max`, whichever is shorter.
    pub fn of(metadata: &MetadataMap, timeout_max: Duration) -> Self {
        let client = client_timeout(metadata).unwrap_or(Duration::MAX);
        let timeout = client.min(timeout_max);
        let require_leader = metadata.get("hasleader").is_some_and(|value| value == "true");
        Self { require_leader, step_ms: millis(timeout), spare_ms: millis(client - timeout), ..Self::within(timeout) }
    }

    /// The limits of work that begins in this process.
    pub fn within(timeout: Duration) -> Self {
        let deadline = batch::now() + timeout;
        Self { deadline, require_leader: false, leader_by: None, pages_by: None, step_ms: 0, spare_ms: 0 }
    }

    /// Lets a store that reads a page take as long as the client with this `metadata` waits.
    pub fn reading(self, metadata: &MetadataMap) -> Self {
        let pages_by = Some(Instant::now() + client_timeout(metadata).unwrap_or(READING_MAX));
        Self { pages_by, step_ms: self.left_ms(), ..self }
    }

    /// Gives the request all its time again, as far as the client waits. Call this when the awaited work has advanced.
    pub fn prolonged(self) -> Self {
        let overdue_ms = millis(batch::now().saturating_duration_since(self.deadline));
        let more = self.step_ms.saturating_add(overdue_ms).saturating_sub(self.left_ms()).min(self.spare_ms);
        let deadline = self.deadline + Duration::from_millis(more.into());
        Self { deadline, spare_ms: self.spare_ms - more, ..self }
    }

    /// Lets the request be [prolonged](Self::prolonged) without limit. The caller must drop the request when its client leaves.
    pub fn prolongable(self) -> Self {
        Self { step_ms: self.left_ms(), spare_ms: u32::MAX, ..self }
    }

    /// Gives a request that reads pages all its time for waiting again. Earlier steps may have spent that time on reading.
    pub fn renewed(self) -> Self {
        match self.pages_by {
            Some(by) => Self { deadline: by.min(Instant::now() + Duration::from_millis(self.step_ms.into())), ..self },
            None => self,
        }
    }

    /// Adds the time that a store `took` for a page before it rejected the page or became unresponsive. Reading is not waiting.
    pub fn after_reading(self, took: Duration) -> Self {
        self.pages_by.map_or(self, |by| Self { deadline: by.min(self.deadline + took), ..self })
    }

    /// The limits for a store's answer to `op`.
    pub fn for_response(self, op: &region_request::Op) -> Self {
        match (self.pages_by, op) {
            (Some(deadline), region_request::Op::Read(ReadRequest { range: Some(range), .. })) if is_page(range) => {
                Self { deadline, ..self }
            }
            (Some(deadline), region_request::Op::Txn(txn)) if reads_pages(txn) => Self { deadline, ..self },
            _ => self,
        }
    }

    /// The limits in a process that most likely does not reach the others. Each step of the request looks for a leader only for a moment,
    /// so that the client can soon try another server. A leader that does respond may take as long as before.
    pub fn when_partitioned(self) -> Self {
        Self { leader_by: Some(Instant::now() + election_timing::plus_round_trips(LEADER_SEARCH_TIMEOUT)), ..self }
    }

    /// The limits for the next step of the request. [When partitioned](Self::when_partitioned), each step has its own moment to look for a
    /// leader. Otherwise the limits are [renewed](Self::renewed).
    pub fn for_next_step(self) -> Self {
        if self.leader_by.is_some() { self.when_partitioned() } else { self.renewed() }
    }

    /// Until when a read may wait to begin: the client's own deadline, if it has one.
    pub fn client_deadline(&self) -> Instant {
        self.deadline
            + if self.spare_ms == u32::MAX { READING_MAX } else { Duration::from_millis(self.spare_ms.into()) }
    }

    /// Until when the request waits for leaders, and for placement.
    pub fn leader_deadline(&self) -> Instant {
        self.leader_by.map_or(self.deadline, |by| by.min(self.deadline))
    }

    /// Whether the request no longer waits for leaders and placement.
    pub fn is_leader_overdue(&self) -> bool {
        Instant::now() >= self.leader_deadline()
    }

    /// Milliseconds left, but at least 1, because a store takes 0 as "no time at all".
    pub fn left_ms(&self) -> u32 {
        millis(self.deadline.saturating_duration_since(batch::now())).max(1)
    }

    pub fn is_over(&self) -> bool {
        Instant::now() >= self.deadline
    }
}

fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

/// The time within which the client needs its answer, if it has a deadline. At most 49 days, which timers and messages can hold.
fn client_timeout(metadata: &MetadataMap) -> Option<Duration> {
    Some(in_time_for(timeout_of(metadata.as_ref())?).min(Duration::from_millis(u32::MAX.into())))
}

/// For how long the client of a call with these headers waits, if it has a deadline.
pub fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    grpc_timeout(headers.get(&TIMEOUT)?.to_str().ok()?)
}

/// Sets the timeout in `headers`. A timeout of more than a day does not fit into the header as milliseconds, so the header stays unchanged.
pub fn set_timeout(headers: &mut HeaderMap, timeout: Duration) {
    if let Some(text) = Some(format!("{}m", timeout.as_millis())).filter(|text| grpc_timeout(text).is_some()) {
        headers.insert(TIMEOUT.clone(), text.try_into().expect("digits and a letter"));
    }
}

/// Parses gRPC's timeout header: up to eight digits and a unit. `None` if it is malformed; gRPC says to ignore it then.
fn grpc_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_every_unit_and_ignores_what_is_malformed() {
        assert_eq!(grpc_timeout("2H"), Some(Duration::from_secs(7200)));
        assert_eq!(grpc_timeout("3M"), Some(Duration::from_secs(180)));
        assert_eq!(grpc_timeout("5S"), Some(Duration::from_secs(5)));
        assert_eq!(grpc_timeout("99999999m"), Some(Duration::from_millis(99_999_999)));
        assert_eq!(grpc_timeout("7u"), Some(Duration::from_micros(7)));
        assert_eq!(grpc_timeout("8n"), Some(Duration::from_nanos(8)));
        for malformed in ["", "S", "5", "5s", "123456789S", "-1S", "1 S", "1ü"] {
            assert_eq!(grpc_timeout(malformed), None, "{malformed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn writes_are_prolonged_and_pages_are_read_for_as_long_as_the_client_waits() {
        let (mut metadata, end) = (MetadataMap::new(), Instant::now() + in_time_for(Duration::from_secs(600)));
        metadata.insert("grpc-timeout", "10M".parse().expect("ASCII"));
        let mut timeouts = Timeouts::of(&metadata, REQUEST_TIMEOUT);
        let sorted =
            RangeRequest { range_end: "z".into(), limit: 1, sort_order: 2, serializable: true, ..Default::default() };
        let mut txn = TxnRequest { success: vec![Default::default()], ..Default::default() };
        txn.success[0].request = Some(request_op::Request::RequestRange(sorted));
        assert_eq!(timeouts.reading(&metadata).for_response(&region_request::Op::Txn(txn)).deadline, end);
        while !timeouts.is_over() {
            timeouts = timeouts.prolonged();
            assert_eq!(timeouts.deadline, end.min(Instant::now() + REQUEST_TIMEOUT));
            tokio::time::advance(Duration::from_secs(5)).await;
        }
        assert_eq!(timeouts.deadline, end);
    }

    /// A step may have prolonged only its own copy while it waited.
    #[tokio::test(start_paused = true)]
    async fn a_long_overdue_request_is_prolonged_from_now() {
        let timeouts = Timeouts::of(&MetadataMap::new(), REQUEST_TIMEOUT);
        tokio::time::advance(5 * REQUEST_TIMEOUT).await;
        assert!(timeouts.prolonged().left_ms() >= millis(REQUEST_TIMEOUT) - 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_shorter_timeout_wins_and_leaves_time_to_answer() {
        let now = Instant::now();
        let allowed = |timeout: &'static str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", timeout.parse().expect("ASCII"));
            Timeouts::of(&metadata, Duration::from_secs(7)).deadline - now
        };
        assert_eq!(allowed("1S"), Duration::from_millis(950));
        assert_eq!(allowed("5S"), Duration::from_millis(4900));
        assert_eq!(allowed("1M"), Duration::from_secs(7));
        assert_eq!(Timeouts::of(&MetadataMap::new(), Duration::from_secs(7)).deadline - now, Duration::from_secs(7));
    }
}
