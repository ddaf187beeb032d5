//! Tests of the judge of `health`, with answers and histories that are written out.

use super::*;

const NOTHING: [&str; 0] = [];
const NO_QUORUM: (&str, &str, &str) = ("error", "no_quorum", "bring n2 (s7) back, or see `braid admin recover`");
const NO_LEADER: (&str, &str, &str) = ("error", "no_region_leader", "2 regions have no known leader");
const DOWN: (&str, &str, &str) = ("error", "store_down", "n2 (s7) is down");
const FAILURES: (&str, &str, &str) = ("error", "calls_fail", "80 % of the calls fail");

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn sound() -> HealthTruth {
    HealthTruth {
        has_majority: true,
        is_steady: true,
        is_slow: false,
        has_new_leader: false,
        has_fault: false,
        harmed: BTreeSet::new(),
        calls: CallOutcomes::Served,
    }
}

/// The process n2, with the store s7, has a fault.
fn harmed() -> HealthTruth {
    HealthTruth { has_fault: true, harmed: ["n2", "s7"].map(str::to_owned).into(), ..sound() }
}

/// The properties that an answer violates. Each finding is its severity, kind and text.
fn judged(facts: &HealthTruth, said: &[(&str, &str, &str)]) -> Vec<&'static str> {
    let finding = |(severity, kind, text): &(&str, &str, &str)| HealthFinding {
        severity: (*severity).to_owned(),
        kind: (*kind).to_owned(),
        text: (*text).to_owned(),
    };
    let (notices, findings) = said.iter().map(finding).partition(|finding| finding.severity == "notice");
    let response = HealthResponse { findings, notices, ..HealthResponse::default() };
    judge(facts, &response).into_iter().map(|violation| violation.property).collect()
}

#[test]
fn advice_to_recover_is_false_whenever_a_majority_works() {
    for facts in
        [sound(), harmed(), HealthTruth { is_steady: false, is_slow: true, calls: CallOutcomes::Mixed, ..harmed() }]
    {
        assert_eq!(judged(&facts, &[NO_QUORUM]), ["false advice"], "{facts:?}");
    }
    assert_eq!(judged(&sound(), &[("warning", "store_damaged", NO_QUORUM.2)]), ["false advice"]);
    assert_eq!(judged(&HealthTruth { has_majority: false, ..harmed() }, &[NO_QUORUM]), NOTHING);
}

#[test]
fn a_cluster_that_serves_has_errors_only_about_what_was_harmed() {
    assert_eq!(judged(&sound(), &[]), NOTHING);
    assert_eq!(judged(&sound(), &[DOWN, NO_LEADER]), ["false alarm"; 2]);
    assert_eq!(judged(&harmed(), &[DOWN]), NOTHING);
    assert_eq!(judged(&harmed(), &[DOWN, NO_LEADER]), ["false alarm"]);
    assert_eq!(judged(&harmed(), &[("error", "store_down", "n21 (s70) is down")]), ["false alarm"]);
    assert_eq!(judged(&sound(), &[("warning", DOWN.1, DOWN.2)]), NOTHING);
}

#[test]
fn only_a_new_leader_of_placement_may_not_know_yet() {
    let unknown = [("error", "not_known_yet", "ask again")];
    assert_eq!(judged(&HealthTruth { has_new_leader: true, ..sound() }, &unknown), NOTHING);
    assert_eq!(judged(&sound(), &unknown), ["false alarm"]);
}

#[test]
fn an_error_may_be_true_without_a_majority_after_a_change_and_in_a_slow_cluster() {
    let unsure = [
        HealthTruth { has_majority: false, ..harmed() },
        HealthTruth { is_steady: false, ..harmed() },
        HealthTruth { is_slow: true, ..sound() },
    ];
    for facts in unsure {
        assert_eq!(judged(&facts, &[NO_LEADER]), NOTHING, "{facts:?}");
    }
}

#[test]
fn calls_are_said_to_fail_only_if_some_can_have_failed() {
    assert_eq!(judged(&sound(), &[FAILURES]), ["false alarm"]);
    assert_eq!(judged(&HealthTruth { calls: CallOutcomes::Mixed, ..sound() }, &[FAILURES]), NOTHING);
    let mut history = calls(|second| u64::from(second == 10));
    assert_eq!([57, 58].map(|now| history.calls(secs(now))), [CallOutcomes::Mixed, CallOutcomes::Served]);
    history.record_fault(1, 2, secs(20));
    assert_eq!(history.calls(secs(58)), CallOutcomes::Mixed);
}

#[test]
fn failing_calls_are_a_finding_that_names_a_harmed_process() {
    let failing = HealthTruth { calls: CallOutcomes::Failing, ..harmed() };
    assert_eq!(judged(&failing, &[]), ["missed outage"]);
    assert_eq!(judged(&failing, &[FAILURES]), ["missed outage"]);
    assert_eq!(judged(&failing, &[FAILURES, DOWN]), NOTHING);
    assert_eq!(judged(&failing, &[("error", "calls_fail", "calls fail, most at s7")]), NOTHING);
    assert_eq!(judged(&HealthTruth { is_steady: false, ..failing }, &[]), NOTHING, "it may just have been repaired");
    assert_eq!(judged(&HealthTruth { calls: CallOutcomes::Mixed, ..harmed() }, &[]), NOTHING);
}

#[test]
fn calls_that_fail_without_a_fault_need_no_name() {
    let rejected = HealthTruth { calls: CallOutcomes::Failing, ..sound() };
    assert_eq!(judged(&rejected, &[]), ["missed outage"]);
    assert_eq!(judged(&rejected, &[("notice", "calls_refused", "all calls are refused")]), NOTHING);
}

/// Five calls in each second of a minute, of which so many `fail`.
fn calls(fail: impl Fn(u64) -> u64) -> FaultHistory {
    let mut history = FaultHistory::default();
    for second in 0..60 {
        (0..5).for_each(|call| history.end_call(secs(second), call >= fail(second)));
    }
    history
}

#[test]
fn calls_are_failing_once_most_have_failed_for_thirty_seconds_without_a_break() {
    assert_eq!(calls(|_| 0).calls(secs(60)), CallOutcomes::Served);
    assert_eq!(calls(|_| 2).calls(secs(60)), CallOutcomes::Mixed);
    let from_ten = calls(|second| if second >= 10 { 4 } else { 0 });
    assert_eq!(
        [20, 39, 40].map(|now| from_ten.calls(secs(now))),
        [CallOutcomes::Mixed, CallOutcomes::Mixed, CallOutcomes::Failing]
    );
    assert_eq!(from_ten.calls(secs(65)), CallOutcomes::Mixed, "nobody has called lately");
    let with_break = calls(|second| if (40..45).contains(&second) { 0 } else { 5 });
    assert_eq!([40, 60].map(|now| with_break.calls(secs(now))), [CallOutcomes::Failing, CallOutcomes::Mixed]);
}

#[test]
fn a_broken_link_spares_each_of_its_ends_but_not_both() {
    let mut history = FaultHistory::default();
    history.record_fault(1, 2, secs(9));
    history.record_fault(3, 3, secs(5));
    history.record_fault(3, 3, secs(4));
    let is_spared = |copyset: &[ComputerId], since| history.has_spared(&copyset.iter().copied().collect(), secs(since));
    assert!(is_spared(&[1, 3], 6) && is_spared(&[2, 3], 6) && is_spared(&[1, 2, 3], 10));
    assert!(!is_spared(&[1, 2], 9) && !is_spared(&[1, 3], 5));
    assert_eq!([5, 6, 10].map(|since| history.harmed(secs(since)).len()), [3, 2, 0]);
}
