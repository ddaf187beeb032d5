//! `braid admin calls`: requests, failures and latency over time, and likely causes of slowness.

use braid_control::pb::HealthResponse;
use braid_proto::id::StoreId;
use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{CallSeries, CallSummary, CallsResponse, Failure, Suspect};
use serde::Serialize;

use super::coverage::CoverageView;
use super::{TIME_ROWS_MAX, client_name, clock, keys, latency, rate, some_id, some_key};
use crate::output::CommandOutput;
use crate::store::list::StoreList;
use crate::table::{TextTable, plain};

#[derive(Serialize)]
pub struct CallsReport {
    pub coverage: CoverageView,
    step_ms: u64,
    /// First "all".
    kinds: Vec<CallKindView>,
    /// The likeliest first.
    pub suspects: Vec<SuspectView>,
}

#[derive(Serialize)]
struct CallKindView {
    kind: String,
    #[serde(flatten)]
    total: CallStatsView,
    steps: Vec<CallStatsView>,
    /// The most frequent first.
    failures: Vec<FailureView>,
}

/// The calls that failed for one reason, with their most frequent client, prefix and store.
#[derive(Serialize)]
struct FailureView {
    code: String,
    reason: String,
    is_mistake: bool,
    calls: u64,
    client: String,
    user: String,
    key: Option<String>,
    store: Option<u64>,
}

/// Of the period or step that begins at `unix_ms`.
#[derive(Serialize)]
struct CallStatsView {
    unix_ms: u64,
    requests: u64,
    errors: u64,
    refused: u64,
    p50_micros: u32,
    p99_micros: u32,
}

/// A likely cause of slowness.
#[derive(Serialize)]
pub struct SuspectView {
    kind: String,
    store: Option<u64>,
    /// Of a process without a store.
    role: String,
    process: String,
    client: String,
    user: String,
    key: Option<String>,
    evidence: String,
    /// For people, with the command that shows more.
    #[serde(skip)]
    pub sentence: String,
}

/// Adds the most frequent client and prefix to what `answer` says about failing calls.
pub fn name_callers(answer: &mut HealthResponse) {
    let first = answer.notices.iter_mut().chain(&mut answer.findings).find(|one| one.kind.starts_with("calls_"));
    let (Some(failure), Some(first)) = (&answer.failure, first) else { return };
    if !failure.client.is_empty() {
        first.text += &format!("; most frequent client: {}", client_name(&failure.user, &failure.client));
    }
    if let Some(prefix) = some_key(&failure.prefix) {
        first.text += &format!("; most frequent prefix: \"{prefix}\"");
    }
}

impl CallsReport {
    /// Converts `answer`. `stores` has the names of suspects.
    pub fn new(answer: CallsResponse, stores: &StoreList) -> Self {
        let (coverage, step_ms) = (CoverageView::new(answer.coverage, answer.redacted), answer.step_ms);
        let kinds =
            answer.series.into_iter().map(|series| CallKindView::new(series, coverage.from_ms, step_ms)).collect();
        let suspects = answer.suspects.into_iter().map(|suspect| SuspectView::new(suspect, stores)).collect();
        Self { coverage, step_ms, kinds, suspects }
    }

    /// One row for each kind of call that had requests.
    pub fn by_kind(&self) -> TextTable {
        let mut table = TextTable::new(&["CALL", "REQUESTS", "ERRORS", "REFUSED", "P50", "P99"]);
        for CallKindView { kind, total, .. } in self.used() {
            let [requests, errors, refused] = [total.requests, total.errors, total.refused].map(|it| it.to_string());
            table.row(vec![
                kind.clone(),
                requests,
                errors,
                refused,
                latency(total.p50_micros),
                latency(total.p99_micros),
            ]);
        }
        table
    }

    /// For each row of [`Self::by_kind`], whether it has errors or refusals.
    pub fn have_errors(&self) -> impl Iterator<Item = bool> {
        self.used().map(|kind| kind.total.errors > 0 || kind.total.refused > 0)
    }

    fn used(&self) -> impl Iterator<Item = &CallKindView> {
        self.kinds.iter().filter(|kind| kind.total.requests > 0)
    }

    /// One row for each kind of call and reason; nothing if all calls were served.
    fn by_reason(&self) -> String {
        let mut table = TextTable::new(&["CALL", "FAILED", "CODE", "REASON", "MOSTLY FROM", "PREFIX"]);
        let kinds = || self.kinds.iter().skip(1);
        for CallKindView { kind, failures, .. } in kinds() {
            for FailureView { code, reason, calls, client, user, key, .. } in failures {
                let (client, prefix) = (client_name(user, client), keys(key.as_deref(), None, false));
                table.row(vec![kind.clone(), calls.to_string(), code.clone(), reason.clone(), client, prefix]);
            }
        }
        if kinds().all(|kind| kind.failures.is_empty()) { String::new() } else { format!("{table}\n") }
    }

    /// From the first request on. Percentiles cannot be added up, so a row has those of its worst step.
    fn over_time(&self, steps: &[CallStatsView]) -> TextTable {
        let steps = &steps[steps.iter().position(|step| step.requests > 0).unwrap_or(0)..];
        let mut table = TextTable::new(&["UTC", "REQUESTS/S", "ERRORS", "REFUSED", "WORST P50", "WORST P99"]);
        for steps in steps.chunks(steps.len().div_ceil(TIME_ROWS_MAX).max(1)) {
            table.row(vec![
                clock(steps[0].unix_ms),
                rate(steps.iter().map(|step| step.requests).sum(), steps.len() as u64 * self.step_ms),
                steps.iter().map(|step| step.errors).sum::<u64>().to_string(),
                steps.iter().map(|step| step.refused).sum::<u64>().to_string(),
                latency(steps.iter().map(|step| step.p50_micros).fold(0, u32::max)),
                latency(steps.iter().map(|step| step.p99_micros).fold(0, u32::max)),
            ]);
        }
        table
    }
}

impl CallKindView {
    fn new(series: CallSeries, from_ms: u64, step_ms: u64) -> Self {
        let step = |at: usize| {
            Some(CallStatsView {
                unix_ms: from_ms + at as u64 * step_ms,
                requests: *series.requests.get(at)?,
                errors: *series.errors.get(at)?,
                refused: *series.refused.get(at)?,
                p50_micros: *series.p50_micros.get(at)?,
                p99_micros: *series.p99_micros.get(at)?,
            })
        };
        let steps = (0..series.requests.len()).map_while(step).collect();
        let CallSummary { requests, errors, refused, p50_micros, p99_micros } = series.total.unwrap_or_default();
        let total = CallStatsView { unix_ms: from_ms, requests, errors, refused, p50_micros, p99_micros };
        Self { kind: series.kind, total, steps, failures: series.failures.into_iter().map(FailureView::from).collect() }
    }
}

impl From<Failure> for FailureView {
    fn from(Failure { code, reason, is_mistake, calls, client, user, prefix, store_id }: Failure) -> Self {
        Self { code, reason, is_mistake, calls, client, user, key: some_key(&prefix), store: some_id(store_id) }
    }
}

impl SuspectView {
    fn new(suspect: Suspect, stores: &StoreList) -> Self {
        let (kind, id, key) = (suspect.kind(), suspect.store_id, some_key(&suspect.key));
        let store = stores.title_of(StoreId(id));
        let process = match suspect.role.as_str() {
            "" => format!("Store {store}"),
            "proxy" => format!("Proxy {}", suspect.process),
            _ => format!("Placement member {}", suspect.process),
        };
        let client = client_name(&suspect.user, &suspect.client);
        let what = match kind {
            Kind::SlowDisk => format!("Store {store} has a slow disk"),
            Kind::SlowNetwork if suspect.may_be_cpu => format!("Store {store} has a slow network or lacks CPU"),
            Kind::SlowNetwork => format!("Store {store} has a slow network"),
            Kind::ShortOfCpu => format!("{process} is short of CPU"),
            Kind::ShortOfMemory => format!("{process} is short of memory"),
            Kind::HeavyClient if key.is_some() || suspect.client.is_empty() => {
                format!("Requests for {} cause much of the load", keys(key.as_deref(), None, true))
            }
            Kind::HeavyClient => format!("Client {client} causes much of the load"),
            Kind::UnreadWatches => format!("Client {client} does not read its watches"),
            Kind::ContendedKey => format!("Clients contend for the key {}", keys(key.as_deref(), None, true)),
            Kind::Unknown => "Cause unknown to this version of braid".to_owned(),
        };
        let command = match id {
            0 if suspect.role.is_empty() => "load".to_owned(),
            0 => "vitals".to_owned(),
            _ => format!("vitals {}", StoreId(id)),
        };
        Self {
            sentence: plain(&format!("{what}: {}. See `braid admin {command}`.", suspect.evidence)),
            kind: kind.as_str_name().to_lowercase(),
            store: some_id(id),
            role: suspect.role,
            process: suspect.process,
            client: suspect.client,
            user: suspect.user,
            key,
            evidence: suspect.evidence,
        }
    }
}

impl CommandOutput for CallsReport {
    fn text(&self) -> String {
        let suspects = match self.suspects.is_empty() {
            true => "No store, client or key stands out at the moment.\n".to_owned(),
            false => self.suspects.iter().fold(String::new(), |text, suspect| text + &suspect.sentence + "\n"),
        };
        let tables = match self.used().next() {
            Some(all) => format!("{}\n{}{}", self.by_kind(), self.by_reason(), self.over_time(&all.steps)),
            None => "No requests were reported.\n".to_owned(),
        };
        format!("{suspects}\n{tables}{}", self.coverage.footer())
    }
}
