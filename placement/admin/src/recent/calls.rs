//! `braid admin calls`: requests, errors and latency over time, and likely causes of slowness.

use braid_proto::id::StoreId;
use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{CallSeries, CallSummary, CallsResponse, Suspect};
use serde::Serialize;

use super::coverage::CoverageView;
use super::{TIME_ROWS_MAX, clock, keys, latency, rate, some_id, some_key};
use crate::answer::Answer;
use crate::store::list::StoreList;
use crate::table::{Table, plain};

/// The calls of a period.
#[derive(Serialize)]
pub struct Calls {
    pub coverage: CoverageView,
    step_ms: u64,
    /// First "all".
    kinds: Vec<KindView>,
    /// The likeliest first.
    pub suspects: Vec<SuspectView>,
}

#[derive(Serialize)]
struct KindView {
    kind: String,
    #[serde(flatten)]
    total: Figures,
    steps: Vec<Figures>,
}

/// Of the period or step that begins at `unix_ms`.
#[derive(Serialize)]
struct Figures {
    unix_ms: u64,
    requests: u64,
    errors: u64,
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
    key: Option<String>,
    evidence: String,
    /// For people, with the command that shows more.
    #[serde(skip)]
    pub sentence: String,
}

impl Calls {
    /// Converts `answer`. `stores` has the names of suspects.
    pub fn new(answer: CallsResponse, stores: &StoreList) -> Self {
        let (coverage, step_ms) = (CoverageView::new(answer.coverage, answer.redacted), answer.step_ms);
        let kinds = answer.series.into_iter().map(|series| KindView::new(series, coverage.from_ms, step_ms)).collect();
        let suspects = answer.suspects.into_iter().map(|suspect| SuspectView::new(suspect, stores)).collect();
        Self { coverage, step_ms, kinds, suspects }
    }

    /// One row for each kind of call that had requests.
    pub fn by_kind(&self) -> Table {
        let mut table = Table::new(&["CALL", "REQUESTS", "ERRORS", "P50", "P99"]);
        for KindView { kind, total, .. } in self.used() {
            let (requests, errors) = (total.requests.to_string(), total.errors.to_string());
            table.row(vec![kind.clone(), requests, errors, latency(total.p50_micros), latency(total.p99_micros)]);
        }
        table
    }

    /// For each row of [`Self::by_kind`], whether it has errors.
    pub fn have_errors(&self) -> impl Iterator<Item = bool> {
        self.used().map(|kind| kind.total.errors > 0)
    }

    fn used(&self) -> impl Iterator<Item = &KindView> {
        self.kinds.iter().filter(|kind| kind.total.requests > 0)
    }

    /// From the first request on. Percentiles cannot be added up, so a row has those of its worst step.
    fn over_time(&self, steps: &[Figures]) -> Table {
        let steps = &steps[steps.iter().position(|step| step.requests > 0).unwrap_or(0)..];
        let mut table = Table::new(&["UTC", "REQUESTS/S", "ERRORS", "WORST P50", "WORST P99"]);
        for steps in steps.chunks(steps.len().div_ceil(TIME_ROWS_MAX).max(1)) {
            table.row(vec![
                clock(steps[0].unix_ms),
                rate(steps.iter().map(|step| step.requests).sum(), steps.len() as u64 * self.step_ms),
                steps.iter().map(|step| step.errors).sum::<u64>().to_string(),
                latency(steps.iter().map(|step| step.p50_micros).fold(0, u32::max)),
                latency(steps.iter().map(|step| step.p99_micros).fold(0, u32::max)),
            ]);
        }
        table
    }
}

impl KindView {
    fn new(series: CallSeries, from_ms: u64, step_ms: u64) -> Self {
        let step = |at: usize| {
            Some(Figures {
                unix_ms: from_ms + at as u64 * step_ms,
                requests: *series.requests.get(at)?,
                errors: *series.errors.get(at)?,
                p50_micros: *series.p50_micros.get(at)?,
                p99_micros: *series.p99_micros.get(at)?,
            })
        };
        let steps = (0..series.requests.len()).map_while(step).collect();
        let CallSummary { requests, errors, p50_micros, p99_micros } = series.total.unwrap_or_default();
        Self { kind: series.kind, total: Figures { unix_ms: from_ms, requests, errors, p50_micros, p99_micros }, steps }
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
        let what = match kind {
            Kind::SlowDisk => format!("Store {store} has a slow disk"),
            Kind::SlowNetwork => format!("Store {store} has a slow network"),
            Kind::ShortOfCpu => format!("{process} is short of CPU"),
            Kind::ShortOfMemory => format!("{process} is short of memory"),
            Kind::HeavyClient if key.is_some() || suspect.client.is_empty() => {
                format!("Lists of {} cause much of the load", keys(key.as_deref(), None, true))
            }
            Kind::HeavyClient => format!("Client {} causes much of the load", suspect.client),
            Kind::ContendedKey => format!("Clients contend for the key {}", keys(key.as_deref(), None, true)),
            Kind::Unknown => "A cause that this version of braid does not know".to_owned(),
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
            key,
            evidence: suspect.evidence,
        }
    }
}

impl Answer for Calls {
    fn text(&self) -> String {
        let suspects = match self.suspects.is_empty() {
            true => "No store, client or key stands out at the moment.\n".to_owned(),
            false => self.suspects.iter().fold(String::new(), |text, suspect| text + &suspect.sentence + "\n"),
        };
        let tables = match self.used().next() {
            Some(all) => format!("{}\n{}", self.by_kind(), self.over_time(&all.steps)),
            None => "No requests were reported.\n".to_owned(),
        };
        format!("{suspects}\n{tables}{}", self.coverage.footer())
    }
}
