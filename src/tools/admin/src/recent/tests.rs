//! Tests the answers about the last hour as text.

use braid_control::pb::{HealthFinding, HealthResponse};
use braid_proto::pb::suspect::Kind;
use braid_proto::pb::*;

use super::{StoreList, calls, events, load, slow};
use crate::output::{CommandOutput, json};

/// Would set the title of a terminal, clear it, and turn the text round.
const HOSTILE: &str = "\x1b]0;x\x07\u{9b}2J\u{202e}\r";

fn words(answer: &impl CommandOutput) -> String {
    answer.text().split_whitespace().collect::<Vec<_>>().join(" ")
}

fn must_be_plain(answer: &impl CommandOutput) {
    let json = json(answer).unwrap();
    for text in [&answer.text(), &json] {
        assert!(text.contains("2J") && text.bytes().all(|byte| matches!(byte, b'\n' | b' '..=b'~')), "{text:?}");
    }
    assert_eq!(serde_json::from_str::<serde_json::Value>(&json).unwrap(), serde_json::to_value(answer).unwrap());
}

#[test]
fn the_text_of_others_stays_text() {
    let text = || HOSTILE.to_owned();
    let missing = vec![Reporter { name: text(), ..Default::default() }];
    let coverage = Some(Coverage { missing, missing_count: 1, ..Default::default() });
    let suspect = |kind: Kind| Suspect { kind: kind.into(), client: text(), key: text().into(), ..Default::default() };
    let suspects = vec![Suspect { key: "".into(), ..suspect(Kind::HeavyClient) }, suspect(Kind::ContendedKey)];
    must_be_plain(&calls::CallsReport::new(
        CallsResponse { coverage, suspects, ..Default::default() },
        &StoreList::default(),
    ));
    let requests = vec![SlowRequest { client: text(), user: text(), key: text().into(), ..Default::default() }];
    must_be_plain(&slow::SlowList::from(SlowRequestsResponse { requests, ..Default::default() }));
    let list = || vec![LoadSource { name: text().into(), client: text(), ..Default::default() }];
    let sources = Some(LoadSources { users: list(), prefixes: list(), ..Default::default() });
    must_be_plain(&load::LoadView::new(LoadResponse { sources, ..Default::default() }, 5));
    let events = vec![ClusterEvent { text: text(), ..Default::default() }];
    must_be_plain(&events::EventList::from(EventsResponse { events, ..Default::default() }));
}

#[test]
fn the_rows_of_the_load_add_up_to_the_total() {
    let source =
        |name: &'static str, cost| LoadSource { name: name.into(), cost, requests: cost, ..Default::default() };
    let (users, watches) = (vec![source("ann", 50), source("bob", 20)], vec![source("/w", 7)]);
    let (total, watch_total) = (Some(source("", 100)), Some(source("", 7)));
    let sources = Some(LoadSources { total, watch_total, users, watches, ..Default::default() });
    let view = load::LoadView::new(LoadResponse { sources, ..Default::default() }, 1);
    let json = serde_json::to_value(&view).expect("JSON");
    assert_eq!([&json["others"]["users"]["requests"], &json["others"]["watches"]["requests"]], [50, 0]);
    let text = words(&view);
    assert!(text.contains("(others) 50") && text.matches("(others)").count() == 1, "{text}");
}

#[test]
fn one_bad_step_shows_in_the_hour() {
    let mut all = CallSeries {
        kind: "all".to_owned(),
        requests: vec![1_000; 360],
        errors: vec![0; 360],
        refused: vec![0; 360],
        p50_micros: vec![500; 360],
        p99_micros: vec![20_000; 360],
        total: Some(CallSummary { requests: 360_000, errors: 7, refused: 0, p50_micros: 500, p99_micros: 20_000 }),
        ..Default::default()
    };
    (all.errors[40], all.p99_micros[40]) = (7, 2_500_000);
    let coverage = Some(Coverage { until_ms: 3_600_000, ..Default::default() });
    let answer = CallsResponse { coverage, step_ms: 10_000, series: vec![all], ..Default::default() };
    let text = words(&calls::CallsReport::new(answer, &StoreList::default()));
    for row in ["all 360000 7 0 0.50 ms 20 ms", "00:05:00 100 7 0 0.50 ms 2.5 s 00:10:00", "to 1970-01-01T01:00:00Z."] {
        assert!(text.contains(row), "{row} in {text}");
    }
}

#[test]
fn failures_are_told_with_their_client_and_prefix() {
    let [code, reason, client, user] = ["NotFound", "no lease", "10.0.0.1", "ann"].map(str::to_owned);
    let failure = Failure { code, reason, calls: 9, client, user, prefix: "/a/".into(), ..Default::default() };
    let total = Some(CallSummary { requests: 9, refused: 9, ..Default::default() });
    let series =
        |kind: &str| CallSeries { kind: kind.into(), total, failures: vec![failure.clone()], ..Default::default() };
    let answer = CallsResponse { series: ["all", "put"].map(series).to_vec(), ..Default::default() };
    let text = words(&calls::CallsReport::new(answer, &StoreList::default()));
    assert!(
        text.contains("put 9 0 9 - - CALL") && text.contains(r#"PREFIX put 9 NotFound no lease ann at 10.0.0.1 "/a/""#),
        "{text}"
    );

    let notices = vec![HealthFinding { kind: "calls_refused".into(), text: "refused".into(), ..Default::default() }];
    let mut health = HealthResponse { notices, failure: Some(failure), ..Default::default() };
    calls::name_callers(&mut health);
    assert_eq!(
        health.notices[0].text,
        r#"refused; most frequent client: ann at 10.0.0.1; most frequent prefix: "/a/""#
    );
}

#[test]
fn a_slow_request_names_its_longest_phases() {
    let phases = Some(Phases { lock_us: 30_000, log_sync_us: 160_000, proxy_us: 10_000, ..Default::default() });
    let request =
        SlowRequest { took_us: 200_000, phases, region_id: 7, store_id: 2, hidden: true, ..Default::default() };
    let phases = Some(Phases { network_us: 200_000, ..Default::default() });
    let starved = SlowRequest { phases, short_of_cpu: "x1".to_owned(), ..request.clone() };
    let answer = SlowRequestsResponse { requests: vec![starved, request], omitted: 3, ..Default::default() };
    let text = words(&slow::SlowList::from(answer));
    assert!(text.contains("200 ms log_sync 80 %, lock 15 % r7@s2 (hidden) (3 more"), "{text}");
    assert!(text.contains("200 ms network or CPU of x1 100 %"), "{text}");
}
