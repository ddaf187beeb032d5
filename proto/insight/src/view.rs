//! The cluster's last hour, as placement's leader merges it from reports. All times are of the leader's clock.
//!
//! Calls, slow requests and load are merged into their step on arrival, so their memory and the work of a question do not grow with the
//! number of proxies. A merge cannot be undone. So the view remembers which steps it has of each life of a reporter, and ignores repeats.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use braid_proto::pb::{InsightReportRequest, InsightReportResponse, InsightStep, LoadSources, Reporter, SlowRequest};
use prost::Message;

use crate::calls::CallSums;
use crate::vitals::{SlowStore, VitalsTable};
use crate::{STEP_MS, STEPS, journal, load};

mod queries;
#[cfg(test)]
mod tests;

pub use queries::InsightQueries;

/// A step counts as reported this long after its end.
pub const REPORTED_AFTER_MS: u64 = 2_000;
/// Slow requests that are kept of one step.
const SLOW_REQUESTS_MAX: usize = 48;
/// Each reporter adds this to the pause between reports of past steps. So the leader gets 100 of them a second at most.
const PAUSE_MS_PER_REPORTER: u64 = 10;

pub struct InsightView {
    id: u64,
    begun_ms: u64,
    /// Everything before this time is forgotten.
    horizon_ms: u64,
    /// By the time at which they begin.
    steps: BTreeMap<u64, MergedStep>,
    stores: VitalsTable,
    reporters: BTreeMap<ReporterId, ReporterContact>,
    lives: BTreeMap<(ReporterId, u64), ReceivedSteps>,
}

/// The store's id and the proxy's, of which one is 0.
type ReporterId = (u64, u64);

#[derive(Default)]
struct MergedStep {
    calls: CallSums,
    slow_requests: Vec<SlowRequest>,
    load: LoadSources,
}

struct ReporterContact {
    heard_ms: u64,
    /// When its oldest step here begins.
    oldest_ms: u64,
}

/// The steps of one life that were merged: from `first` to `last`, both inclusive.
#[derive(Clone, Copy, Default)]
struct ReceivedSteps {
    first: u64,
    last: u64,
    heard_ms: u64,
}

impl InsightView {
    /// An empty view. No other one may have this `id`, which is not 0.
    pub fn new(id: u64, now_ms: u64) -> Self {
        let (steps, stores, reporters, lives) = Default::default();
        Self { id, begun_ms: now_ms, horizon_ms: 0, steps, stores, reporters, lives }
    }

    /// Merges what is new in a report. The response lacks its header.
    pub fn add(&mut self, report: &InsightReportRequest, now_ms: u64) -> InsightReportResponse {
        self.expire(now_ms);
        let reporter = report.reporter.clone().unwrap_or_default();
        let id = id_of(&reporter);
        let mut received = self.lives.get(&(id, report.life)).copied().unwrap_or_default();
        let mut oldest_ms = self.reporters.get(&id).map_or(u64::MAX, |contact| contact.oldest_ms);
        let steps = if report.view == self.id { report.steps.as_slice() } else { &[] };
        for step in steps.iter().filter(|step| received.insert(step.number)) {
            // By its middle, because the steps of an earlier leader may have ended at other times.
            let from_ms = step_start(step.end_ms.saturating_sub(STEP_MS / 2));
            oldest_ms = oldest_ms.min(from_ms);
            if (self.horizon_ms..=now_ms).contains(&from_ms) {
                // A copy, because each key that is kept would otherwise keep the buffer of the whole report.
                self.merge(from_ms, journal::decode(&step.encode_to_vec()), &reporter);
            }
        }
        self.reporters.insert(id, ReporterContact { heard_ms: now_ms, oldest_ms });
        if received.last > 0 {
            self.lives.insert((id, report.life), ReceivedSteps { heard_ms: now_ms, ..received });
        }
        InsightReportResponse {
            header: None,
            view: self.id,
            now_ms,
            first_number: received.first,
            last_number: received.last,
            pause_ms: self.reporters.len() as u64 * PAUSE_MS_PER_REPORTER,
        }
    }

    /// Takes the planner's newest verdicts.
    pub fn set_slow_stores(&mut self, slow: Vec<SlowStore>) {
        self.stores.slow = slow;
    }

    fn merge(&mut self, from_ms: u64, reported: InsightStep, reporter: &Reporter) {
        if let Some(process) = reported.process {
            self.stores.add_process(from_ms, reporter, process);
        }
        if let Some(vitals) = reported.vitals {
            self.stores.add(from_ms, vitals);
        }
        let step = self.steps.entry(from_ms).or_default();
        reported.calls.iter().for_each(|counts| step.calls.add(counts));
        if let Some(sources) = &reported.load {
            load::merge(&mut step.load, sources);
        }
        let named =
            reported.slow_requests.into_iter().map(|slow| SlowRequest { reporter: reporter.name.clone(), ..slow });
        step.slow_requests.extend(named);
        if step.slow_requests.len() > SLOW_REQUESTS_MAX {
            keep_slowest(&mut step.slow_requests);
        }
    }

    /// Forgets what is older than an hour. Does its work once in a step.
    fn expire(&mut self, now_ms: u64) {
        let horizon_ms = hour_start(now_ms);
        if horizon_ms <= self.horizon_ms {
            return;
        }
        self.horizon_ms = horizon_ms;
        self.steps = self.steps.split_off(&horizon_ms);
        self.stores.forget_before(horizon_ms);
        self.reporters.retain(|_, contact| contact.heard_ms >= horizon_ms);
        // If such a life sends its steps again, they are too old to be merged.
        self.lives.retain(|_, received| received.heard_ms >= horizon_ms);
    }
}

impl ReceivedSteps {
    /// Returns whether the step is new.
    fn insert(&mut self, number: u64) -> bool {
        let is_new = !(self.first..=self.last).contains(&number);
        self.first = if self.last == 0 { number } else { self.first.min(number) };
        self.last = self.last.max(number);
        is_new
    }
}

/// Keeps the slowest requests of each method in turn, so that long lists do not hide slow puts.
fn keep_slowest(requests: &mut Vec<SlowRequest>) {
    requests.sort_by_key(|slow| Reverse(slow.took_us));
    let mut counts = BTreeMap::<String, usize>::new();
    let mut ranked = Vec::new();
    for slow in requests.drain(..) {
        let rank = counts.entry(slow.method.clone()).or_default();
        *rank += 1;
        ranked.push((*rank, slow));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    requests.extend(ranked.into_iter().take(SLOW_REQUESTS_MAX).map(|(_, slow)| slow));
    requests.shrink_to_fit();
}

fn id_of(reporter: &Reporter) -> ReporterId {
    (reporter.store_id, reporter.member_id)
}

fn step_start(at_ms: u64) -> u64 {
    at_ms - at_ms % STEP_MS
}

/// The end of the newest step that counts as reported.
fn reported_until(now_ms: u64) -> u64 {
    step_start(now_ms.saturating_sub(REPORTED_AFTER_MS))
}

fn hour_start(now_ms: u64) -> u64 {
    reported_until(now_ms).saturating_sub(STEPS * STEP_MS)
}
