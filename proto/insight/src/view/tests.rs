use std::time::Duration;

use braid_proto::pb::{
    CallsRequest, CallsResponse, ClusterEvent, EventsRequest, Failure, LoadRequest, LoadSource, Period,
    SlowRequestsRequest, StoreFigures, StoreVitals, ThreadCpu, VitalsRequest,
};

use super::*;
use crate::calls::{CallKind, CallRecorder, RecordedOutcome};
use crate::journal::InsightJournal;

const EPOCH_MS: u64 = 1_800_000_000_000;
const TICK_MS: u64 = 500;

/// Reporters with one monotonic clock, and wrong times of day.
struct Cluster {
    now_ms: u64,
    /// The leader's clock minus `now_ms`.
    offset_ms: u64,
    view: InsightView,
    expected: Vec<Reporter>,
    journals: Vec<InsightJournal>,
    /// What a reporter records in a step that ends at a time.
    record: fn(&Reporter, u64) -> InsightStep,
    /// Every n-th response is lost, after its report has arrived twice.
    lose_every: u64,
    is_cut_off: bool,
    reports: u64,
}

impl Cluster {
    fn new(proxies: u64, stores: u64) -> Self {
        let proxies = (1..=proxies).map(|id| Reporter { store_id: 0, member_id: id, name: format!("p{id}") });
        let stores = (1..=stores).map(|store_id| Reporter { store_id, ..Reporter::default() });
        let expected: Vec<Reporter> = proxies.chain(stores).collect();
        Self {
            now_ms: 0,
            offset_ms: EPOCH_MS,
            view: InsightView::new(1, EPOCH_MS),
            journals: expected.iter().map(|reporter| start(reporter, 0)).collect(),
            expected,
            record: one_put,
            lose_every: u64::MAX,
            is_cut_off: false,
            reports: 0,
        }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds * 1_000 / TICK_MS {
            self.now_ms += TICK_MS;
            (0..self.journals.len()).for_each(|at| self.tick(at));
        }
    }

    fn tick(&mut self, at: usize) {
        let (journal, now_ms) = (&mut self.journals[at], self.now_ms);
        if now_ms >= journal.step_due_ms() {
            journal.push((self.record)(&self.expected[at], now_ms), now_ms);
        }
        if self.is_cut_off || journal.report_due_ms().is_none_or(|due_ms| due_ms > now_ms) {
            return;
        }
        let report = journal.report(now_ms);
        let response = self.view.add(&report, now_ms + self.offset_ms);
        self.reports += 1;
        if self.reports.is_multiple_of(self.lose_every) {
            self.view.add(&report, now_ms + self.offset_ms);
            journal.forget_leader();
        } else {
            journal.on_response(response, now_ms, now_ms);
        }
    }

    fn elect(&mut self, offset_ms: u64) {
        self.offset_ms = offset_ms;
        self.view = InsightView::new(self.view.id + 1, self.now_ms + offset_ms);
    }

    fn answers(&self) -> InsightQueries<'_> {
        InsightQueries { view: &self.view, expected: &self.expected, now_ms: self.now_ms + self.offset_ms }
    }

    fn calls(&self) -> CallsResponse {
        self.answers().calls(&CallsRequest::default())
    }

    /// Requests by step, from the first step that has any.
    fn requests(&self) -> Vec<u64> {
        self.calls().series.remove(0).requests.into_iter().skip_while(|count| *count == 0).collect()
    }
}

fn start(reporter: &Reporter, now_ms: u64) -> InsightJournal {
    let envelope = InsightReportRequest { reporter: Some(reporter.clone()), life: now_ms, ..Default::default() };
    InsightJournal::new(envelope, now_ms, reporter.member_id * 700_000_000_003)
}

fn one_put(reporter: &Reporter, now_ms: u64) -> InsightStep {
    if reporter.store_id != 0 {
        let figures = Some(StoreFigures { cpu_percent: 50, sync_micros: 900, ..StoreFigures::default() });
        let threads = vec![ThreadCpu::default()];
        let vitals = StoreVitals { store_id: reporter.store_id, figures, threads, ..StoreVitals::default() };
        return InsightStep { vitals: Some(vitals), ..InsightStep::default() };
    }
    let calls = CallRecorder::default();
    calls.record(CallKind::Put, RecordedOutcome::Served(Some(Duration::from_millis(200))));
    let slow = SlowRequest { unix_ms: now_ms - 1, method: "Put".to_owned(), took_us: 200_000, ..Default::default() };
    InsightStep { calls: calls.take(), slow_requests: vec![slow], ..InsightStep::default() }
}

#[test]
fn nothing_is_counted_twice_or_lost_although_responses_are() {
    let mut cluster = Cluster::new(3, 0);
    cluster.lose_every = 7;
    cluster.run(1_005);
    assert_eq!(cluster.requests(), [3; 100]);
    cluster.elect(EPOCH_MS);
    cluster.run(30);
    assert_eq!(cluster.requests(), [3; 103]);
}

#[test]
fn calls_fail_until_a_report_says_otherwise() {
    let mut cluster = Cluster::new(1, 1);
    cluster.record = |reporter, now_ms| {
        let mut step = one_put(reporter, now_ms);
        step.calls.iter_mut().for_each(|puts| puts.failures = vec![Failure { calls: 1, ..Failure::default() }]);
        step
    };
    cluster.run(35);
    cluster.is_cut_off = true;
    cluster.run(10);
    assert!(cluster.answers().failing().is_some_and(|failing| failing.has_lasted));
    (cluster.is_cut_off, cluster.record) = (false, one_put);
    cluster.run(10);
    assert_eq!(cluster.answers().failing(), None);
}

#[test]
fn a_new_leader_gets_an_even_past_by_its_own_clock() {
    for offset_ms in [EPOCH_MS - 86_400_000, EPOCH_MS + 3_000, EPOCH_MS + 5_000, EPOCH_MS + 86_408_000] {
        let mut cluster = Cluster::new(3, 1);
        cluster.run(1_005);
        cluster.elect(offset_ms);
        assert_eq!(cluster.calls().coverage.unwrap().complete_from_ms, offset_ms + 1_005_000);
        cluster.run(30);
        assert_eq!(cluster.requests()[..100], [3; 100]);
        assert!(cluster.calls().coverage.unwrap().complete_from_ms < offset_ms + STEP_MS);
        let slow = cluster.answers().slow_requests(&SlowRequestsRequest { limit: 1_000, ..Default::default() });
        assert_eq!(slow.requests.last().unwrap().unix_ms, offset_ms + STEP_MS - 1);
        let store = cluster.answers().vitals(&VitalsRequest { store_id: 1, period: None });
        assert!(store.history.len() > 100 && store.stores[0].threads.len() == 1);
    }
}

#[test]
fn a_leader_whose_clock_is_a_little_behind_gets_no_extra_step() {
    let mut cluster = Cluster::new(1, 0);
    cluster.run(25);
    cluster.elect(EPOCH_MS - 500);
    cluster.run(30);
    assert_eq!(cluster.requests(), [1; 5]);
}

#[test]
fn a_restart_costs_the_past_only_when_the_leader_changes_too_and_the_answer_says_so() {
    let mut cluster = Cluster::new(2, 0);
    cluster.run(25);
    cluster.journals[0] = start(&cluster.expected[0], cluster.now_ms);
    cluster.run(20);
    assert_eq!(cluster.requests(), [2; 4]);
    cluster.elect(EPOCH_MS);
    cluster.run(10);
    assert_eq!(cluster.requests(), [1, 1, 2, 2, 2]);
    assert_eq!(cluster.calls().coverage.unwrap().complete_from_ms, EPOCH_MS + 20_000);
}

#[test]
fn reporters_that_were_cut_off_are_missing_and_then_fill_the_gap() {
    for seconds in [1_000, 3_580, 5_000] {
        let mut cluster = Cluster::new(1, 0);
        cluster.run(3_005);
        cluster.is_cut_off = true;
        cluster.run(seconds);
        assert_eq!(cluster.calls().coverage.unwrap().missing, cluster.expected);
        cluster.is_cut_off = false;
        cluster.run(10);
        assert_eq!(cluster.requests(), [1; 360]);
        assert_eq!(cluster.calls().coverage.unwrap().missing_count, 0);
        assert!(cluster.view.steps.len() <= 361, "the hour, and the step that is being reported");
    }
}

#[test]
fn answers_stay_small_with_a_thousand_proxies_and_stores() {
    let mut cluster = Cluster::new(1_000, 1_000);
    assert_eq!(cluster.calls().coverage.unwrap().missing.len(), 20);
    cluster.record = |reporter, now_ms| {
        let (mut step, id) = (one_put(reporter, now_ms), reporter.member_id);
        if id > 1 {
            let client = LoadSource { name: format!("{id:0256}").into(), cost: id, ..LoadSource::default() };
            step.load = Some(LoadSources { clients: vec![client], ..LoadSources::default() });
            step.slow_requests[0].method = "Range".to_owned();
            step.slow_requests[0].took_us = id * 1_000_000;
        }
        step
    };
    cluster.run(35);
    assert_eq!(cluster.requests(), [1_000; 3]);
    assert_eq!(cluster.reports, 2_000 * 4, "one at the start, and one for each step");
    let answers = cluster.answers();
    let slow = answers.slow_requests(&SlowRequestsRequest { slowest_first: true, ..Default::default() });
    assert_eq!((slow.requests[0].reporter.as_str(), slow.requests.len(), slow.omitted), ("p1000", 100, 44));
    let puts = answers.slow_requests(&SlowRequestsRequest { method: "put".to_owned(), ..Default::default() });
    assert_eq!(puts.requests.len(), 3, "slower lists do not hide them");
    let (load, vitals) = (answers.load(&LoadRequest::default()), answers.vitals(&VitalsRequest::default()));
    assert_eq!(vitals.stores.len(), 1_000);
    let sizes = [cluster.calls().encoded_len(), slow.encoded_len(), load.encoded_len(), vitals.encoded_len()];
    assert!(sizes.iter().all(|bytes| *bytes < 50_000), "{sizes:?}");
}

#[test]
fn a_thousand_stores_send_their_past_at_the_leaders_pace() {
    let mut cluster = Cluster::new(0, 1_000);
    cluster.run(105);
    cluster.elect(EPOCH_MS);
    cluster.run(7);
    for _ in 0..7 {
        let before = cluster.reports;
        cluster.run(1);
        assert!(cluster.reports - before <= 100, "{} reports in a second", cluster.reports - before);
    }
    cluster.run(16);
    assert!((1..=1_000).all(|store| cluster.view.stores.hour(store).len() == 13));
}

#[test]
fn any_period_is_cut_to_whole_steps_of_the_last_hour() {
    let mut cluster = Cluster::new(0, 0);
    cluster.run(35);
    let steps = |seconds, until_ms| {
        let request = CallsRequest { period: Some(Period { seconds, until_ms }) };
        cluster.answers().calls(&request).series[0].requests.len()
    };
    assert_eq!([steps(1, 0), steps(10, EPOCH_MS + 1), steps(u32::MAX, u64::MAX), steps(60, 1)], [1, 2, 360, 0]);
}

#[test]
fn events_of_a_store_come_newest_first_and_wait_for_no_step() {
    let mut cluster = Cluster::new(0, 0);
    cluster.run(35);
    let event =
        |(at_ms, store_id): (u64, u64)| ClusterEvent { at_ms, store_id, number: at_ms, ..ClusterEvent::default() };
    let all = [(1, 1), (EPOCH_MS, 1), (EPOCH_MS + 34_000, 1), (EPOCH_MS + 35_000, 2)].map(event);
    let found = cluster.answers().events(&EventsRequest { period: None, limit: 1, store_id: 1 }, all.to_vec());
    assert_eq!((found.events.as_slice(), found.omitted), (&all[2..3], 1));
    let after_restart = cluster.answers().events(&EventsRequest::default(), all[2..].to_vec());
    assert_eq!(after_restart.coverage.unwrap().complete_from_ms, EPOCH_MS + 34_000);
    let ever = EventsRequest { period: Some(Period { seconds: u32::MAX, until_ms: 0 }), ..Default::default() };
    assert_eq!(cluster.answers().events(&ever, all.to_vec()).events.len(), 4);
}
