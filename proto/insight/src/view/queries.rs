//! Answers administrators' questions about a period. Only the list of stores grows with the cluster, by some 50 bytes for each.

use std::cmp::Reverse;
use std::ops::Range;

use braid_proto::pb::{
    CallsRequest, CallsResponse, ClusterEvent, Coverage, EventsRequest, EventsResponse, LoadRequest, LoadResponse,
    LoadSources, Period, Reporter, SlowRequest, SlowRequestsRequest, SlowRequestsResponse, StoreVitals, Suspect,
    VitalsRequest, VitalsResponse,
};

use super::{InsightView, hour_start, id_of, reported_until, step_start};
use crate::vitals::ProxySaturation;
use crate::{STEP_MS, STEPS, calls, events, load, slow_causes};

const HOUR_MS: u64 = STEPS * STEP_MS;
/// A reporter is missing after this time, in which two reports were due.
const MISSING_AFTER_MS: u64 = STEP_MS * 5 / 2;
/// How many missing reporters an answer names.
const MISSING_MAX: usize = 20;
/// The length of a list, unless the question asks for another, and the most that it can ask for.
const LIMIT: usize = 100;
const LIMIT_MAX: usize = 1_000;

/// A view at one moment. Its responses lack their headers.
pub struct InsightQueries<'a> {
    /// What was reported.
    pub view: &'a InsightView,
    /// All proxies and stores of the cluster.
    pub expected: &'a [Reporter],
    /// The leader's time.
    pub now_ms: u64,
}

impl InsightQueries<'_> {
    /// The series of calls, and the suspects.
    pub fn calls(&self, request: &CallsRequest) -> CallsResponse {
        let period = self.period(request.period, HOUR_MS);
        let starts = period.clone().step_by(STEP_MS as usize);
        let steps: Vec<_> = starts.map(|from_ms| self.view.steps.get(&from_ms).map(|step| &step.calls)).collect();
        CallsResponse {
            coverage: Some(self.coverage(&period)),
            step_ms: STEP_MS,
            series: calls::series(&steps),
            suspects: self.suspects(),
            ..CallsResponse::default()
        }
    }

    /// The calls that fail at present, if they are many.
    pub fn failing(&self) -> Option<calls::HighFailureRate> {
        let Range { start, end } = self.period(None, slow_causes::WINDOW_MS);
        // An overloaded proxy may report late. Its silence must not look like the end of its failures.
        let proxies = self.expected.iter().filter(|reporter| reporter.store_id == 0 && self.is_reporting(reporter));
        let mut contacts = proxies.filter_map(|proxy| self.view.reporters.get(&id_of(proxy)));
        let is_late = contacts.any(|contact| contact.heard_ms + STEP_MS / 2 < end);
        let back_ms = if is_late { STEP_MS } else { 0 };
        let steps = self.view.steps.range(start.saturating_sub(back_ms)..end.saturating_sub(back_ms));
        calls::failure_rate::find(&steps.map(|(_, step)| &step.calls).collect::<Vec<_>>())
    }

    /// The proxies that are saturated at present.
    pub fn proxy_saturation(&self) -> ProxySaturation {
        self.view.stores.proxy_saturation(self.now_ms)
    }

    pub fn slow_requests(&self, request: &SlowRequestsRequest) -> SlowRequestsResponse {
        let period = self.period(request.period, HOUR_MS);
        let mut found = self.slow_in(&period);
        found.retain(|slow| request.store_id == 0 || slow.store_id == request.store_id);
        found.retain(|slow| request.method.is_empty() || slow.method.eq_ignore_ascii_case(&request.method));
        found.sort_by_key(|slow| Reverse(if request.slowest_first { slow.took_us } else { slow.unix_ms }));
        let omitted = found.len().saturating_sub(limit(request.limit)) as u32;
        let marked = |slow: &SlowRequest| SlowRequest {
            short_of_cpu: self.view.stores.short_of_cpu(slow, self.expected),
            ..slow.clone()
        };
        let requests = found.into_iter().take(limit(request.limit)).map(marked).collect();
        SlowRequestsResponse { coverage: Some(self.coverage(&period)), requests, omitted, ..Default::default() }
    }

    /// The busiest sources of load.
    pub fn load(&self, request: &LoadRequest) -> LoadResponse {
        let period = self.period(request.period, slow_causes::WINDOW_MS);
        let (coverage, sources) = (Some(self.coverage(&period)), Some(self.load_in(&period)));
        LoadResponse { coverage, sources, ..LoadResponse::default() }
    }

    /// Chooses among `events`. They come from placement itself, so they wait for no report, and may be older than an hour.
    pub fn events(&self, request: &EventsRequest, mut events: Vec<ClusterEvent>) -> EventsResponse {
        let Period { seconds, until_ms } = request.period.unwrap_or_default();
        let end_ms = if until_ms == 0 { self.now_ms } else { until_ms.min(self.now_ms) };
        let period = end_ms.saturating_sub(length_ms(seconds, HOUR_MS))..end_ms;
        // Every leader records its election, so the oldest event is the beginning of the log.
        let complete_from_ms = events.iter().map(|event| event.at_ms).min().unwrap_or(self.now_ms);
        events.retain(|event| event.at_ms >= period.start && (until_ms == 0 || event.at_ms <= until_ms));
        events.retain(|event| [0, event.store_id, event.other_store_id].contains(&request.store_id));
        let omitted = events.len().saturating_sub(limit(request.limit)) as u32;
        let events = events::newest(events, limit(request.limit));
        let coverage = Some(Coverage { complete_from_ms, ..self.coverage(&period) });
        EventsResponse { header: None, coverage, events, omitted }
    }

    /// The newest figures of all processes, or all about one store.
    pub fn vitals(&self, request: &VitalsRequest) -> VitalsResponse {
        let period = self.period(request.period, HOUR_MS);
        let mut response = VitalsResponse { coverage: Some(self.coverage(&period)), ..VitalsResponse::default() };
        let reporting = self.expected.iter().filter(|reporter| self.is_reporting(reporter));
        let newest = reporting.filter_map(|reporter| self.view.stores.newest(reporter.store_id));
        if request.store_id == 0 {
            let brief = |all: &StoreVitals| StoreVitals { threads: Vec::new(), round_trips: Vec::new(), ..*all };
            response.stores = newest.map(brief).collect();
            response.stores.sort_by_key(|vitals| vitals.store_id);
            response.processes = self.view.stores.processes(self.now_ms);
        } else {
            response.stores = newest.filter(|vitals| vitals.store_id == request.store_id).cloned().collect();
            response.history = self.view.stores.hour(request.store_id);
            response.history.retain(|figures| period.contains(&figures.unix_ms));
        }
        response
    }

    /// The user whose load slows the other users at present. `has_limit` says whether a user has a request limit.
    pub fn heavy_user(&self, has_limit: impl Fn(&str) -> bool) -> Option<Suspect> {
        let period = self.period(None, slow_causes::WINDOW_MS);
        let slow: Vec<SlowRequest> = self.slow_in(&period).into_iter().cloned().collect();
        slow_causes::heavy_user(&self.view.stores, self.now_ms, &slow, &self.load_in(&period), has_limit)
    }

    fn suspects(&self) -> Vec<Suspect> {
        let period = self.period(None, slow_causes::WINDOW_MS);
        let slow: Vec<SlowRequest> = self.slow_in(&period).into_iter().cloned().collect();
        slow_causes::find(&self.view.stores, self.now_ms, &slow, &self.load_in(&period), slow_causes::WINDOW_MS / 1_000)
    }

    fn slow_in(&self, period: &Range<u64>) -> Vec<&SlowRequest> {
        self.view.steps.range(period.clone()).flat_map(|(_, step)| &step.slow_requests).collect()
    }

    fn load_in(&self, period: &Range<u64>) -> LoadSources {
        let mut sources = LoadSources::default();
        self.view.steps.range(period.clone()).for_each(|(_, step)| load::merge(&mut sources, &step.load));
        sources
    }

    /// The reported steps of the last hour that `asked` touches.
    fn period(&self, asked: Option<Period>, default_ms: u64) -> Range<u64> {
        let Period { seconds, until_ms } = asked.unwrap_or_default();
        let (oldest, newest) = (hour_start(self.now_ms), reported_until(self.now_ms));
        let until_ms = if until_ms == 0 { newest } else { until_ms.clamp(oldest, newest) };
        let length_ms = length_ms(seconds, default_ms);
        step_start(until_ms.saturating_sub(length_ms)).max(oldest)..until_ms.next_multiple_of(STEP_MS)
    }

    fn coverage(&self, period: &Range<u64>) -> Coverage {
        let missing: Vec<&Reporter> = self.expected.iter().filter(|reporter| !self.is_reporting(reporter)).collect();
        let proxies = self.expected.iter().filter(|reporter| reporter.store_id == 0);
        let oldest = proxies.map(|proxy| self.view.reporters.get(&id_of(proxy)).map_or(u64::MAX, |it| it.oldest_ms));
        Coverage {
            now_ms: self.now_ms,
            from_ms: period.start,
            until_ms: period.end,
            reporting: (self.expected.len() - missing.len()) as u32,
            missing_count: missing.len() as u32,
            missing: missing.into_iter().take(MISSING_MAX).cloned().collect(),
            complete_from_ms: oldest.max().unwrap_or(0).min(self.view.begun_ms),
        }
    }

    fn is_reporting(&self, reporter: &Reporter) -> bool {
        let contact = self.view.reporters.get(&id_of(reporter));
        contact.is_some_and(|contact| self.now_ms < contact.heard_ms + MISSING_AFTER_MS)
    }
}

fn length_ms(seconds: u32, default_ms: u64) -> u64 {
    if seconds == 0 { default_ms } else { u64::from(seconds) * 1_000 }
}

fn limit(asked: u32) -> usize {
    if asked == 0 { LIMIT } else { LIMIT_MAX.min(asked as usize) }
}
