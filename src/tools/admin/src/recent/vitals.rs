//! `braid admin vitals`: what stores and other processes measure about themselves.

use braid_proto::id::StoreId;
use braid_proto::pb::{ProcessVitals, RoundTrip, StoreFigures, StoreVitals, ThreadCpu, VitalsResponse};
use serde::Serialize;

use super::coverage::CoverageView;
use super::{TIME_ROWS_MAX, clock, latency, percent, store_name};
use crate::output::CommandOutput;
use crate::store::list::StoreList;
use crate::store::view::StoreStateView;
use crate::table::{TextTable, size};

/// The newest figures of all processes that report.
#[derive(Serialize)]
pub struct VitalsList {
    coverage: CoverageView,
    stores: Vec<VitalsView>,
    /// Those without a store.
    processes: Vec<ProcessVitalsView>,
}

/// One store, now and over time.
#[derive(Serialize)]
pub struct StoreDetail {
    coverage: CoverageView,
    store: StoreStateView,
    /// `None` if it does not report.
    vitals: Option<VitalsView>,
    history: Vec<StoreFiguresView>,
}

#[derive(Serialize)]
struct VitalsView {
    id: u64,
    name: String,
    #[serde(flatten)]
    figures: StoreFiguresView,
    cpu_percent_limit: u32,
    memory_bytes_limit: u64,
    threads: Vec<ThreadView>,
    round_trips: Vec<RoundTripView>,
}

#[derive(Serialize)]
struct ProcessVitalsView {
    role: String,
    name: String,
    #[serde(flatten)]
    figures: StoreFiguresView,
    cpu_percent_limit: u32,
    memory_bytes_limit: u64,
}

/// See [`StoreFigures`].
#[derive(Serialize)]
struct StoreFiguresView {
    unix_ms: u64,
    cpu_percent: u32,
    memory_bytes: u64,
    disk_read_bytes_per_second: u64,
    disk_written_bytes_per_second: u64,
    sync_micros: u32,
    sync_micros_max: u32,
    late_micros: u32,
    wake_micros: u32,
    throttled_percent: u32,
    round_trip_micros: u32,
    cache_lookups: u32,
    cache_hits: u32,
}

#[derive(Serialize)]
struct ThreadView {
    name: String,
    threads: u32,
    cpu_percent: u32,
    busiest_percent: u32,
}

#[derive(Serialize)]
struct RoundTripView {
    store: u64,
    name: String,
    micros: u32,
}

impl VitalsList {
    /// Converts `answer`. `stores` has the names.
    pub fn new(answer: VitalsResponse, stores: &StoreList) -> Self {
        let stores = answer.stores.into_iter().map(|vitals| VitalsView::new(vitals, stores)).collect();
        let process = |ProcessVitals { role, name, vitals }| {
            let StoreVitals { figures, cpu_percent_limit, memory_bytes_limit, .. } = vitals.unwrap_or_default();
            ProcessVitalsView {
                role,
                name,
                figures: figures.unwrap_or_default().into(),
                cpu_percent_limit,
                memory_bytes_limit,
            }
        };
        let processes = answer.processes.into_iter().map(process).collect();
        Self { coverage: CoverageView::new(answer.coverage, false), stores, processes }
    }
}

impl StoreDetail {
    /// Converts the `answer` about `store`. `stores` has the names of the others.
    pub fn new(answer: VitalsResponse, store: StoreStateView, stores: &StoreList) -> Self {
        Self {
            coverage: CoverageView::new(answer.coverage, false),
            store,
            vitals: answer.stores.into_iter().next().map(|vitals| VitalsView::new(vitals, stores)),
            history: answer.history.into_iter().map(StoreFiguresView::from).collect(),
        }
    }
}

impl VitalsView {
    fn new(vitals: StoreVitals, stores: &StoreList) -> Self {
        let thread = |ThreadCpu { name, threads, cpu_percent, busiest_percent }| ThreadView {
            name,
            threads,
            cpu_percent,
            busiest_percent,
        };
        let trip = |trip: RoundTrip| RoundTripView {
            store: trip.store_id,
            name: store_name(stores, trip.store_id),
            micros: trip.micros,
        };
        Self {
            id: vitals.store_id,
            name: store_name(stores, vitals.store_id),
            figures: vitals.figures.unwrap_or_default().into(),
            cpu_percent_limit: vitals.cpu_percent_limit,
            memory_bytes_limit: vitals.memory_bytes_limit,
            threads: vitals.threads.into_iter().map(thread).collect(),
            round_trips: vitals.round_trips.into_iter().map(trip).collect(),
        }
    }

    fn add_to(&self, sheet: &mut TextTable) {
        let now = &self.figures;
        sheet.add_field("CPU", format_args!("{} % of {} %", now.cpu_percent, self.cpu_percent_limit));
        let thread = |ThreadView { name, threads, cpu_percent, busiest_percent }: &ThreadView| match threads {
            1 => format!("{name}: {cpu_percent} %"),
            _ => format!("{name}: {cpu_percent} % in {threads} threads, the busiest {busiest_percent} %"),
        };
        sheet.add_field_lines(
            "CPU by thread",
            self.threads.iter().filter(|one| one.cpu_percent > 0).map(thread),
            "all idle",
        );
        sheet.add_field(
            "wait for a CPU",
            format_args!("workers {}, raft {}", latency(now.wake_micros), latency(now.late_micros)),
        );
        if now.throttled_percent > 0 {
            sheet.add_field("CPU quota", format_args!("throttled in {} % of periods", now.throttled_percent));
        }
        sheet.add_field("memory", format_args!("{} of {}", size(now.memory_bytes), size(self.memory_bytes_limit)));
        let sync = format!("{}, at most {}", latency(now.sync_micros), latency(now.sync_micros_max));
        sheet.add_field_lines("sync of the log", (now.sync_micros > 0).then_some(sync), "none");
        sheet.add_field("cache hits", percent(now.cache_hits.into(), now.cache_lookups.into()));
        let trip =
            |trip: &RoundTripView| format!("{}: {}", StoreId(trip.store).with_name(&trip.name), latency(trip.micros));
        sheet.add_field_lines("round trips", self.round_trips.iter().map(trip), "none");
    }
}

impl From<StoreFigures> for StoreFiguresView {
    fn from(figures: StoreFigures) -> Self {
        Self {
            unix_ms: figures.unix_ms,
            cpu_percent: figures.cpu_percent,
            memory_bytes: figures.memory_bytes,
            disk_read_bytes_per_second: figures.disk_read_bytes_per_second,
            disk_written_bytes_per_second: figures.disk_written_bytes_per_second,
            sync_micros: figures.sync_micros,
            sync_micros_max: figures.sync_micros_max,
            late_micros: figures.late_micros,
            wake_micros: figures.wake_micros,
            throttled_percent: figures.throttled_percent,
            round_trip_micros: figures.round_trip_micros,
            cache_lookups: figures.cache_lookups,
            cache_hits: figures.cache_hits,
        }
    }
}

fn table(first: &'static str) -> TextTable {
    TextTable::new(&[first, "CPU", "CPU WAIT", "MEMORY", "READ/S", "WRITTEN/S", "SYNC", "ROUND TRIP", "CACHE HITS"])
}

/// A row of [`table`] with the highest figures of `steps`, and the cache hits of all of them.
fn row(first: String, steps: &[StoreFiguresView]) -> Vec<String> {
    let highest = |of: fn(&StoreFiguresView) -> u64| steps.iter().map(of).fold(0, u64::max);
    let sum = |of: fn(&StoreFiguresView) -> u32| steps.iter().map(of).map(u64::from).sum::<u64>();
    vec![
        first,
        format!("{} %", highest(|step| step.cpu_percent.into())),
        latency(highest(|step| step.wake_micros.into())),
        size(highest(|step| step.memory_bytes)),
        size(highest(|step| step.disk_read_bytes_per_second)),
        size(highest(|step| step.disk_written_bytes_per_second)),
        latency(highest(|step| step.sync_micros.into())),
        latency(highest(|step| step.round_trip_micros.into())),
        percent(sum(|step| step.cache_hits), sum(|step| step.cache_lookups)),
    ]
}

impl CommandOutput for VitalsList {
    fn text(&self) -> String {
        let mut table = table(if self.processes.is_empty() { "STORE" } else { "PROCESS" });
        for store in &self.stores {
            table.row(row(StoreId(store.id).with_name(&store.name), std::slice::from_ref(&store.figures)));
        }
        for ProcessVitalsView { role, name, figures, .. } in &self.processes {
            table.row(row(format!("{name} ({role})"), std::slice::from_ref(figures)));
        }
        self.coverage.gaps().iter().fold(table.to_string(), |text, gap| text + gap + "\n")
    }
}

impl CommandOutput for StoreDetail {
    fn text(&self) -> String {
        let mut sheet = self.store.details();
        match &self.vitals {
            Some(vitals) => vitals.add_to(&mut sheet),
            None => sheet.add_field("vitals", "not reported: the store has just started, or is unresponsive"),
        }
        if self.history.is_empty() {
            return sheet.to_string();
        }
        let mut table = table("PEAK FROM");
        for steps in self.history.chunks(self.history.len().div_ceil(TIME_ROWS_MAX)) {
            table.row(row(clock(steps[0].unix_ms), steps));
        }
        format!("{sheet}\n{table}\n{}", self.coverage.period())
    }
}
